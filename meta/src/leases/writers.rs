//! The write leases of 0.3.0 that this server assumes (protocol CL17). A mount with such a lease
//! keeps what it writes, also after a close, until a server asks for it.
//!
//! **A lease ends only when its client has ended or given back each of its sessions, or is gone**.
//! While it lasts, no other client has a session that writes the file.

use std::collections::{BTreeMap, HashMap, hash_map::Entry};

use common::env::Instant;
use types::id::{ClientId, InodeId, SessionId};

use crate::leases::Opened;

/// The number of a term.
pub(super) type TermId = u64;

/// The most sessions of a lease.
const SESSIONS_MAX: usize = 1024;
/// Inodes share this number of slots by their ids.
const SLOTS: u64 = 4096;

/// A write lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Writer {
    pub(super) client: ClientId,
    /// The sessions with which the client has got the lease, each with the term in which it was
    /// asked to give it back. Each open has another session, so neither a late copy of a request
    /// nor an open that fails can end the lease of another one.
    pub(super) sessions: Vec<(SessionId, Option<TermId>)>,
    /// Since when others wait for the client.
    recalled: Option<Instant>,
}

/// The write leases that this server assumes, by file.
#[derive(Debug)]
pub(super) struct Writers {
    files: HashMap<InodeId, Writer>,
    /// The clients whose sessions of these files are being committed.
    opening: HashMap<InodeId, Vec<ClientId>>,
    /// The clients that were asked for a lease and have given back none since then.
    unanswered: BTreeMap<ClientId, Instant>,
    /// How many leases have ended, and the last ones for each slot. A transaction that began before
    /// may have read the file as it was before the client has reported its writes.
    ended: u64,
    last_ended: Vec<Ended>,
    /// The number with which leases of the previous server have ended for the last time. Their
    /// files are not known.
    ended_earlier: u64,
}

impl Default for Writers {
    fn default() -> Self {
        Self {
            files: HashMap::new(),
            opening: HashMap::new(),
            unanswered: BTreeMap::new(),
            ended: 0,
            last_ended: (0..SLOTS).map(|_| Ended::default()).collect(),
            ended_earlier: 0,
        }
    }
}

/// The leases of a slot that have ended.
#[derive(Clone, Copy, Debug, Default)]
struct Ended {
    /// The number of the last one, and the client that had it.
    last: (u64, ClientId),
    /// The number of the last one of another client.
    other: u64,
}

fn slot(inode: InodeId) -> usize {
    usize::try_from(inode.0 % SLOTS).unwrap_or_default()
}

impl Writers {
    /// The client that has the lease, unless it is this one.
    pub(super) fn other(&self, inode: InodeId, client: ClientId) -> Option<ClientId> {
        let writer = self.files.get(&inode).map(|writer| writer.client);
        writer.filter(|writer| *writer != client)
    }

    /// Notes a lease that protects data which the client has already. Returns false if another
    /// client has the lease or is opening the file.
    pub(super) fn assume(&mut self, client: ClientId, Opened { inode, session }: Opened) -> bool {
        let mut opening = self.opening.get(&inode).into_iter().flatten();
        let writer = match self.files.entry(inode) {
            Entry::Occupied(found) => found.into_mut(),
            Entry::Vacant(_) if opening.any(|other| *other != client) => return false,
            Entry::Vacant(free) => free.insert(Writer {
                client,
                sessions: Vec::new(),
                recalled: None,
            }),
        };
        if writer.client != client || writer.sessions.len() >= SESSIONS_MAX {
            return false;
        }
        if writer.sessions.iter().all(|(id, _)| *id != session) {
            writer.sessions.push((session, None));
        }
        true
    }

    /// Takes a session out of a lease. The lease ends with the last one.
    pub(super) fn end(&mut self, client: ClientId, Opened { inode, session }: Opened) {
        let writer = self.files.get_mut(&inode);
        let Some(writer) = writer.filter(|writer| writer.client == client) else {
            return;
        };
        writer.sessions.retain(|(id, _)| *id != session);
        if writer.sessions.is_empty() {
            self.files.remove(&inode);
            self.answered(client);
            self.ended += 1;
            let ended = &mut self.last_ended[slot(inode)];
            if ended.last.1 != client {
                ended.other = ended.last.0;
            }
            ended.last = (self.ended, client);
        }
    }

    /// Ends all leases of the clients that are gone. They have reported nothing, so no transaction
    /// has to run again.
    pub(super) fn end_all(&mut self, is_gone: impl Fn(ClientId) -> bool) {
        self.files.retain(|_, writer| !is_gone(writer.client));
        self.unanswered.retain(|client, _| !is_gone(*client));
    }

    /// Notes that another client wants to use a file. Returns its lease, and since when others wait
    /// for its client.
    pub(super) fn recall(
        &mut self,
        inode: InodeId,
        now: Instant,
    ) -> Option<(&mut Writer, Instant)> {
        let writer = self.files.get_mut(&inode)?;
        let first = *self.unanswered.entry(writer.client).or_insert(now);
        let since = *writer.recalled.get_or_insert(first);
        Some((writer, since))
    }

    /// Notes that a client has given back a lease, or has come back.
    pub(super) fn answered(&mut self, client: ClientId) {
        self.unanswered.remove(&client);
    }

    /// No other client gets the lease of this file until `note_open` is called.
    pub(super) fn opens(&mut self, inode: InodeId, client: ClientId) {
        self.opening.entry(inode).or_default().push(client);
    }

    pub(super) fn note_open(&mut self, inode: InodeId, client: ClientId) {
        if let Entry::Occupied(mut opening) = self.opening.entry(inode) {
            if let Some(index) = opening.get().iter().position(|it| *it == client) {
                opening.get_mut().swap_remove(index);
            }
            if opening.get().is_empty() {
                opening.remove();
            }
        }
    }

    /// Counts the end of all leases that a client had from the previous server.
    pub(super) fn end_earlier(&mut self) {
        self.ended += 1;
        self.ended_earlier = self.ended;
    }

    /// Whether another client has the write lease of one of these files, or had it when `ended`
    /// returned this number.
    pub(super) fn were_written(&self, inodes: &[InodeId], client: ClientId, number: u64) -> bool {
        let was_written = |inode: &InodeId| {
            self.other(*inode, client).is_some() || self.has_ended_since(*inode, client, number)
        };
        inodes.iter().any(was_written)
    }

    /// To be called before a transaction reads. See `has_ended_since`.
    pub(super) fn ended(&self) -> u64 {
        self.ended
    }

    /// Whether another client may have had the lease of a file since `ended` returned this number.
    pub(super) fn has_ended_since(&self, inode: InodeId, client: ClientId, number: u64) -> bool {
        let ended = &self.last_ended[slot(inode)];
        let last = if ended.last.1 == client {
            ended.other
        } else {
            ended.last.0
        };
        last.max(self.ended_earlier) > number
    }
}

#[cfg(test)]
mod tests {
    use common::env::Env;

    use super::*;

    const FILE: InodeId = InodeId(5);
    const ONE: ClientId = ClientId(1);
    const OTHER: ClientId = ClientId(2);

    fn opened(session: u128) -> Opened {
        Opened {
            inode: FILE,
            session: SessionId(session),
        }
    }

    #[test]
    fn a_lease_ends_with_the_last_of_its_sessions() {
        for order in [[10, 11], [11, 10]] {
            let mut writers = Writers::default();
            assert!(writers.assume(ONE, opened(10)) && !writers.assume(OTHER, opened(20)));
            assert!(writers.assume(ONE, opened(11)));
            for _late_copy in 0..2 {
                writers.end(ONE, opened(order[0]));
                writers.end(OTHER, opened(order[1]));
            }
            assert_eq!(writers.other(FILE, OTHER), Some(ONE));
            assert_eq!(writers.other(FILE, ONE), None);
            writers.end(ONE, opened(order[1]));
            assert!(writers.assume(OTHER, opened(20)));
            writers.end_all(|client| client == OTHER);
            assert_eq!(writers.other(FILE, ONE), None);
        }
    }

    #[test]
    fn a_transaction_learns_of_leases_that_have_ended_since_it_began() {
        let now = Env::seeded(1).now();
        let mut writers = Writers::default();
        let before = writers.ended();
        assert!(writers.assume(ONE, opened(10)) && !writers.has_ended_since(FILE, OTHER, before));
        assert!(writers.recall(FILE, now).is_some());
        writers.end(ONE, opened(10));
        assert!(writers.has_ended_since(FILE, OTHER, before));
        assert!(!writers.has_ended_since(FILE, OTHER, writers.ended()));
        // Its own leases do not concern a client.
        assert!(!writers.has_ended_since(FILE, ONE, before));
    }

    #[test]
    fn a_file_that_another_client_is_opening_has_no_lease() {
        let mut writers = Writers::default();
        writers.opens(FILE, OTHER);
        writers.opens(FILE, OTHER);
        writers.note_open(FILE, OTHER);
        assert!(!writers.assume(ONE, opened(10)));
        writers.note_open(FILE, OTHER);
        assert!(writers.assume(ONE, opened(10)));
    }
}
