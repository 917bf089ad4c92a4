//! Which clients may know what, and what they have been told. Pure: the caller passes the time.
//!
//! **A client that may use a fact is in `holders`,** until it has confirmed a notice about the
//! whole lease, or its term is over. A change is committed only when each holder besides its author
//! has confirmed the notice, or its term is over.

mod holders;

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use common::env::Instant;
use tokio::sync::{Notify, futures::OwnedNotified};
use types::{
    id::{ClientId, InodeId, ProcessId, SessionId},
    lease::{Fact, TERM},
    rpc::meta::{Away, FollowReply, FollowRequest},
};

pub(crate) use self::holders::Granted;
use self::holders::LeaseHolder;
use super::{
    busy::Busy,
    earlier::Earlier,
    grace::{Grace, RETURN_TIME},
    marks::Marks,
    recent::Recent,
    silence::{Heard, Silence},
    writers::{TermId, Writers},
};
use crate::{config::LEASES_MAX, leases::Opened, store::server::leased::Home};

/// How often the write leases of clients that are gone are removed, if no other client wants them.
const SWEEP_EVERY: Duration = Duration::from_secs(5);
/// A client with more notices that it has not confirmed gets no further term.
const WAITING_MAX: usize = 10_000;

#[derive(Debug)]
struct Notice {
    number: u64,
    fact: Fact,
    sent: Instant,
}

#[derive(Debug)]
struct Term {
    client: ClientId,
    /// The client uses nothing after this time, unless it polls again.
    until: Instant,
    /// When the client was heard for the last time.
    heard: Heard,
    /// It is not prolonged any more.
    is_last: bool,
    /// The client has ended it.
    has_ended: bool,
    /// The notices that are not confirmed.
    notices: VecDeque<Notice>,
    /// The number of the last notice.
    last: u64,
    /// Its leases, in the order in which they were last granted.
    leases: BTreeMap<u64, Fact>,
    /// The keys of those that end because it has too many, and the last notice about them.
    surplus: (Vec<u64>, u64),
    /// Wakes the changes that wait for this client.
    confirmed: Arc<Notify>,
    /// Wakes a `Follow` that waits for notices.
    wake: Arc<Notify>,
}

impl Term {
    fn new(client: ClientId, until: Instant, heard: Heard) -> Self {
        Self {
            client,
            until,
            heard,
            is_last: false,
            has_ended: false,
            notices: VecDeque::new(),
            last: 0,
            leases: BTreeMap::new(),
            surplus: (Vec::new(), 0),
            confirmed: Arc::default(),
            wake: Arc::default(),
        }
    }

    fn notify(&mut self, fact: Fact, now: Instant) -> u64 {
        self.last += 1;
        self.notices.push_back(Notice {
            number: self.last,
            fact: fact.for_client(),
            sent: now,
        });
        self.is_last |= self.notices.len() > WAITING_MAX;
        self.wake.notify_one();
        self.last
    }

    fn has_confirmed(&self, number: u64) -> bool {
        let first = self.notices.front();
        first.is_none_or(|first| first.number > number)
    }

    fn confirm(&mut self, number: u64, now: Instant) {
        while self
            .notices
            .front()
            .is_some_and(|first| first.number <= number)
        {
            self.notices.pop_front();
        }
        // A client that polls and does not confirm would delay changes for ever.
        self.is_last |= self
            .notices
            .front()
            .is_some_and(|first| first.sent + TERM <= now);
        self.confirmed.notify_waiters();
    }
}

/// What this server knows of the record of a client for which it answers (`homes`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Known {
    pub(super) home: Home,
    /// It is certain that the store has this record, or a newer one.
    pub(super) is_stored: bool,
}

/// Notices that a change waits for, with the terms of the clients.
pub(super) type Notified = Vec<(TermId, u64)>;

/// Write leases that a request waits for.
#[derive(Clone, Copy, Debug)]
pub(super) struct Awaited {
    /// One of the files, and the client that has its lease.
    pub(super) inode: InodeId,
    pub(super) client: ClientId,
    /// Since when others wait for this client. No other one was asked later.
    pub(super) since: Instant,
}

/// The begin of a `Follow`.
#[derive(Debug)]
pub(super) struct Begun {
    /// The answer if there is nothing to wait for.
    pub(super) reply: FollowReply,
    /// Set if the client can wait for notices.
    pub(super) wake: Option<Arc<Notify>>,
}

/// The terms of the clients, their leases, and the notices that they have to confirm.
#[derive(Debug)]
pub(super) struct Table {
    pub(super) recent: Recent,
    terms: BTreeMap<TermId, Term>,
    /// The last term of each client.
    current: BTreeMap<ClientId, TermId>,
    holders: HashMap<Fact, BTreeMap<TermId, LeaseHolder>>,
    pub(super) held: usize,
    pub(super) held_max: usize,
    /// The number of leases that were ever granted.
    granted: u64,
    /// No term is over before this time.
    first_end: Instant,
    /// The terms that are over, but whose leases are still in `holders`.
    ended: BTreeMap<TermId, holders::Ended>,
    pub(super) writers: Writers,

    silence: Silence,
    /// When the write leases of clients that are gone were last removed.
    swept: Instant,
    pub(super) earlier: Earlier,
    busy: Busy,
    /// `None` if no other server uses the store.
    pub(super) marks: Option<Marks>,
    /// This server in the records of the store. `None` while it must not write any.
    pub(super) process: Option<ProcessId>,
    /// No term is begun or prolonged after this time.
    pub(super) valid_until: Option<Instant>,
    /// Set when it was last prolonged too late.
    grace: Option<Grace>,
    /// The server is about to end, and grants no leases.
    pub(super) is_ending: bool,
    pub(super) homes: BTreeMap<ClientId, Known>,
}

impl Table {
    pub(super) fn new(process: ProcessId, now: Instant) -> Self {
        Self {
            recent: Recent::default(),
            terms: BTreeMap::new(),
            current: BTreeMap::new(),
            holders: HashMap::new(),
            held: 0,
            held_max: LEASES_MAX,
            granted: 0,
            first_end: now,
            ended: BTreeMap::new(),
            writers: Writers::default(),

            silence: Silence::new(now),
            swept: now,
            earlier: Earlier::new(BTreeMap::new(), now),
            busy: Busy::default(),
            marks: None,
            process: Some(process),
            valid_until: None,
            grace: None,
            is_ending: false,
            homes: BTreeMap::new(),
        }
    }

    /// Prolongs the time in which terms are granted.
    pub(super) fn renew(&mut self, until: Instant, now: Instant) {
        if self.valid_until.replace(until).is_some_and(|it| it <= now) {
            let clients = || self.homes.keys().copied().collect();
            self.grace = Some(Grace::begin(self.marks.is_none().then(clients), now));
        }
    }

    /// Until when a removal that has waited since `began` waits for clients that may have lost
    /// their terms because this server could not grant any.
    pub(super) fn grace_end(&self, began: Instant, now: Instant) -> Option<Instant> {
        // On a shared store, they may have turned to other servers.
        let has_clients = self.marks.is_some() || !self.homes.is_empty();
        let end = if self.valid_until.filter(|_| has_clients)? <= now {
            began + RETURN_TIME
        } else {
            self.grace.as_ref()?.end()?
        };
        (end > now).then_some(end)
    }

    /// Whether removals wait until this client says that it has asked for its open files.
    pub(super) fn awaits(&self, client: ClientId, now: Instant) -> bool {
        self.earlier.awaits(client, now) || self.grace.iter().any(|it| it.awaits(client, now))
    }

    /// Until when the removal of these files waits for holders that may be turning to another
    /// server.
    pub(super) fn missed_until(
        &mut self,
        facts: &[Fact],
        now: impl FnOnce() -> Instant,
    ) -> Option<Instant> {
        let now = (self.marks.is_some() && super::removes(facts)).then(now)?;
        self.forget_ended(now);
        let files = facts.iter().filter(|fact| matches!(fact, Fact::File(_)));
        let ends =
            files.filter_map(|fact| holders::missed(&self.holders, &self.ended, &fact.lease()));
        ends.max().filter(|end| *end > now)
    }

    /// Takes what a client confirms, and prolongs its term until `until`, or begins the term `new`.
    /// `now_ns` is the time of the server's clock.
    pub(super) fn poll(
        &mut self,
        client: ClientId,
        request: &FollowRequest,
        now: Instant,
        until: Instant,
        new: TermId,
        now_ns: u64,
    ) -> Begun {
        let heard = self.hears(now);
        self.first_end = self.first_end.min(if request.ends { now } else { until });
        if request.ends {
            // The client sends no data any more.
            self.end_write_leases(client);
        }
        let current = self.current.get(&client).copied();
        let term = current.filter(|term| *term == request.term);
        if let Some(id) = term
            && let Some(term) = self.terms.get_mut(&id)
        {
            self.silence.forget(client);
            if request.has_reported && self.earlier.forget(client) {
                self.writers.end_earlier();
            }
            if request.has_asked {
                self.earlier.note_asked(client);
            }
            term.confirm(request.confirmed, now);
            if let Some(grace) = &mut self.grace
                && (request.ends || request.has_asked && !term.is_last)
            {
                grace.note_returned(client);
            }
            if request.ends {
                (term.until, term.has_ended) = (now, true);
                self.forget_ended(now);
                self.silence.forget(client);
                return Begun {
                    reply: FollowReply::default(),
                    wake: None,
                };
            }
            if !term.is_last {
                (term.until, term.heard) = (until, heard);
                let wake = term.wake.clone();
                self.end_surplus(id, now);
                let reply = self.notices(id);
                let wake = reply.notices.is_empty().then_some(wake);
                return Begun { reply, wake };
            }
        }
        let mut away = None;
        if !request.ends {
            away = self.silence.away(client, current.is_some());
            self.writers.answered(client);
            // What the client knew in an earlier term counts until that term is over.
            self.terms.insert(new, Term::new(client, until, heard));
            self.current.insert(client, new);
        }
        let reply = FollowReply {
            away: away.map(|away| Away {
                ms: u64::try_from(away.as_millis()).unwrap_or(u64::MAX),
                now_ns,
            }),
            ..self.notices(new)
        };
        Begun { reply, wake: None }
    }

    /// Whether a request confirms notices for the first time. Otherwise its answers are old,
    /// because it is a copy.
    pub(super) fn confirms(&self, client: ClientId, request: &FollowRequest) -> bool {
        let term = self.terms.get(&request.term);
        let first = term
            .filter(|term| term.client == client)
            .and_then(|term| term.notices.front());
        first.is_some_and(|first| first.number <= request.confirmed)
    }

    /// Lets a lease go on whose end the client is about to confirm, because the client has one of
    /// its files open.
    pub(super) fn go_on(&mut self, term: TermId, inode: InodeId) {
        let lease = Fact::Inode(inode).lease();
        if self
            .holders
            .get(&lease)
            .is_some_and(|it| it.contains_key(&term))
        {
            self.hold(term, lease);
        }
    }

    /// What to tell the client in this term.
    pub(super) fn notices(&self, id: TermId) -> FollowReply {
        let Some(term) = self.terms.get(&id) else {
            return FollowReply::default();
        };
        FollowReply {
            term: id,
            notices: term
                .notices
                .iter()
                .map(|notice| notice.fact.clone())
                .collect(),
            last: term.last,
            away: None,
        }
    }

    /// Removes the terms that are over, and some of their leases.
    fn forget_ended(&mut self, now: Instant) {
        if self.first_end <= now {
            let has_others = self.current.len() > 1;
            for (id, term) in self.terms.extract_if(.., |_, term| term.until <= now) {
                if self.current.get(&term.client) == Some(&id) {
                    self.current.remove(&term.client);
                    self.silence.term_ended(term.client, term.heard, has_others);
                }
                self.held -= term.leases.len();
                let missed_until =
                    (self.marks.is_some() && !term.has_ended).then_some(term.until + RETURN_TIME);
                self.ended.insert(
                    id,
                    holders::Ended {
                        missed_until,
                        leases: term.leases,
                    },
                );
            }
            self.first_end = self
                .terms
                .values()
                .map(|term| term.until)
                .min()
                .unwrap_or(now);
        }
        self.drop_ended(holders::STEP, now);
    }

    /// Notes that a client is heard, and removes what is over.
    fn hears(&mut self, now: Instant) -> Heard {
        let heard = self.silence.hears(now);
        self.forget_ended(now);
        if self.swept + SWEEP_EVERY <= now {
            self.sweep(now);
        }
        heard
    }

    /// Ends the write leases of the clients that are gone.
    fn sweep(&mut self, now: Instant) {
        self.swept = now;
        self.busy.prune(now);

        // Other servers may hear these clients. Their records decide (`homes`).
        if self.marks.is_some() {
            return;
        }
        let is_gone = |client| !self.current.contains_key(&client) && self.silence.is_gone(client);
        self.writers.end_all(is_gone);
        let gone: Vec<ClientId> = self.earlier.writers().filter(|it| is_gone(*it)).collect();
        for client in gone {
            self.earlier.forget(client);
        }
    }

    /// Ends the write leases of a client, or leaves them to another server.
    pub(super) fn end_write_leases(&mut self, client: ClientId) {
        self.writers.end_all(|writer| writer == client);
        self.earlier.forget(client);
    }

    /// Whether this server has heard nothing from a client for so long that its write leases end.
    pub(super) fn is_silent(&self, client: ClientId) -> bool {
        !self.current.contains_key(&client) && self.silence.is_gone(client)
    }

    /// For how long this server has not heard a client. Zero while the client has a term.
    pub(super) fn silence_of(&mut self, client: ClientId, now: Instant) -> Duration {
        self.hears(now);
        if self.current.contains_key(&client) {
            Duration::ZERO
        } else {
            self.silence.of(client)
        }
    }

    /// Prolongs the present term of a client no more.
    pub(super) fn end_term(&mut self, client: ClientId) {
        if let Some(term) = self
            .current
            .get(&client)
            .and_then(|id| self.terms.get_mut(id))
        {
            term.is_last = true;
        }
    }

    /// Notes that this server answers for a client from now on. `before` is its record until now.
    pub(super) fn arrived(&mut self, client: ClientId, before: Option<Home>, now: Instant) {
        if before.is_some_and(|home| Some(home.process) == self.process)
            && self.homes.get(&client).is_some_and(|it| it.is_stored)
        {
            return;
        }
        // Without other servers, `earlier` has had all clients since the start.
        if self.marks.is_some() {
            self.silence.arrived(client, before.is_none(), now);
            if before.is_some() {
                self.earlier.add_writer(client);
            }
        }
    }

    /// Whether the store says that a client has come here with this request.
    pub(super) fn is_home(&self, client: ClientId, moves: u64) -> bool {
        let known = self.homes.get(&client).filter(|known| known.is_stored);
        known.is_some_and(|known| {
            Some(known.home.process) == self.process && known.home.moves == moves
        })
    }

    /// Makes this server begin as another process (protocol MS7). The terms of the old one are not
    /// prolonged.
    pub(super) fn retire(&mut self) {
        (self.process, self.marks) = (None, Some(Marks::default()));
        self.terms.values_mut().for_each(|term| term.is_last = true);
    }

    /// How many clients have a term.
    pub(super) fn client_count(&self, now: Instant) -> usize {
        self.current
            .keys()
            .filter(|client| self.has_term(**client, now))
            .count()
    }

    pub(super) fn has_term(&self, client: ClientId, now: Instant) -> bool {
        let term = self
            .current
            .get(&client)
            .and_then(|term| self.terms.get(term));
        term.is_some_and(|term| term.until > now)
    }

    /// Tells one client. Returns false if it has no term, so that it does not hear it.
    pub(super) fn notify_client(&mut self, client: ClientId, facts: &[Fact], now: Instant) -> bool {
        let term = self.current.get(&client).copied();
        let term = term.and_then(|term| self.terms.get_mut(&term));
        let Some(term) = term.filter(|term| term.until > now) else {
            return false;
        };
        for fact in facts {
            term.notify(fact.clone(), now);
        }
        true
    }

    /// Asks the other clients that have the write leases of these files for them. `None` if there
    /// are none.
    pub(super) fn recall(
        &mut self,
        client: ClientId,
        inodes: &[InodeId],
        now: Instant,
    ) -> Option<Awaited> {
        self.hears(now);
        let mut awaited: Option<Awaited> = None;
        for inode in inodes.iter().copied() {
            let Some(client) = self.writers.other(inode, client) else {
                continue;
            };
            let id = self.current.get(&client).copied();
            if self.is_silent(client) {
                self.sweep(now);
            }
            let Some((writer, since)) = self.writers.recall(inode, now) else {
                continue;
            };
            if let Some(term) = id.and_then(|id| self.terms.get_mut(&id)) {
                // The notices of an earlier term may be lost.
                for (session, notified) in writer.sessions.iter_mut().filter(|it| it.1 != id) {
                    term.notify(Fact::Written(inode, *session), now);
                    *notified = id;
                }
            }
            if awaited.is_none_or(|awaited| awaited.since < since) {
                awaited = Some(Awaited {
                    inode,
                    client,
                    since,
                });
            }
        }
        awaited
    }

    /// Whether other clients than this one may have write leases of the previous server.
    pub(super) fn has_earlier(&mut self, client: ClientId, now: impl FnOnce() -> Instant) -> bool {
        let has_others = |table: &Self| table.earlier.writers().any(|other| other != client);
        if has_others(self) {
            // Otherwise clients that are gone would stay while no client polls.
            self.hears(now());
        }
        has_others(self)
    }

    /// Notes that the only client that has a file open for writing may have got its lease from the
    /// previous server. No client has the session `fresh`: a close that was sent before does not
    /// have everything that was written, so it must not end the lease.
    pub(super) fn assume_earlier(&mut self, client: ClientId, inode: InodeId, fresh: SessionId) {
        if let Some(assumed) = self.earlier.assumed(client)
            && !assumed.contains(&inode)
            && self.writers.assume(
                client,
                Opened {
                    inode,
                    session: fresh,
                },
            )
        {
            assumed.insert(inode);
        }
    }

    /// Whether `assume_earlier` cannot note a lease of one of these files, because another client
    /// has one here. That client may have closed the file long ago, at another server or with
    /// another session, and it may be the one that reads now.
    pub(super) fn hides_earlier(&mut self, client: ClientId, inodes: &[InodeId]) -> bool {
        let has_other = |inode: &InodeId| self.writers.other(*inode, client).is_some();
        inodes.iter().any(has_other) && self.earlier.assumed(client).is_some()
    }

    /// Removes notices from the end of the list until one has to be waited for. Returns the end of
    /// its term, and what ends with the next poll of its client.
    pub(super) fn still_waits(
        &self,
        notified: &mut Notified,
        now: Instant,
    ) -> Option<(Instant, OwnedNotified)> {
        loop {
            let &(id, number) = notified.last()?;
            if let Some(term) = self.awaited(id, number, now) {
                return Some((term.until, term.confirmed.clone().notified_owned()));
            }
            notified.pop();
        }
    }

    fn awaited(&self, id: TermId, notice: u64, now: Instant) -> Option<&Term> {
        self.terms
            .get(&id)
            .filter(|term| term.until > now && !term.has_confirmed(notice))
    }

    /// The last term of a client.
    #[cfg(test)]
    pub(super) fn term_of(&self, client: ClientId) -> Option<TermId> {
        self.current.get(&client).copied()
    }

    /// The number of leases, as counted and as stored.
    #[cfg(test)]
    pub(super) fn counts(&self) -> (usize, usize) {
        (self.held, self.holders.values().map(BTreeMap::len).sum())
    }
}
