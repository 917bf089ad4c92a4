//! Files that only this client writes (protocol LE10). It knows their length and times better than the metadata server.

use std::sync::atomic::Ordering;

use client::{Leases, Since};
use common::env::Instant;
use types::{
    id::SessionId,
    inode::{Inode, InodeData, Modified, signed},
    lease::Fact,
    rpc::meta::AttrChange,
};

use super::OpenFile;

/// A write lease.
#[derive(Debug)]
pub(super) struct Lent {
    /// The session with which this client got it.
    session: SessionId,
    since: Since,
    /// The attributes at that time.
    from: Inode,
    /// The session is being closed, and with it the lease ends at the server. Until another client changes the file, which this client is
    /// told first, the attributes here are still right.
    is_ending: bool,
    /// The server has ended it.
    is_over: bool,
    /// How often another request has changed the attributes, and its reply did not have them.
    outdated: u64,
    /// The same number when the request for the newest attributes was sent.
    refreshed: u64,
}

impl Lent {
    fn is_valid(&self, leases: &Leases) -> bool {
        let lease = Fact::Written(self.from.id, self.session);
        !leases.left(&lease, self.since).is_zero()
    }
}

impl OpenFile {
    /// Notes that this client has got the write lease when it opened the file with this session.
    pub(crate) fn lent(&self, session: SessionId, since: Since, from: &Inode) {
        let lent = Lent {
            session,
            since,
            from: from.clone(),
            is_ending: false,
            is_over: false,
            outdated: 0,
            refreshed: 0,
        };
        *self.used.lock() = since.asked;
        let mut view = self.view.lock();
        view.alone = Some(Box::new(lent));
        view.lent_sessions.push(session);
    }

    /// The sessions with which the server has given this client the write lease.
    pub(crate) fn lent_sessions(&self) -> Vec<SessionId> {
        self.view.lock().lent_sessions.clone()
    }

    /// The write lease is about to be given back for these sessions.
    pub(crate) fn gives_back(&self, sessions: &[SessionId]) {
        let mut view = self.view.lock();
        view.alone = None;
        view.lent_sessions.retain(|lent| !sessions.contains(lent));
    }

    /// A session for writing is about to end. The program has closed it at `closed`. The write lease may belong to it, also if this client
    /// has noted another session: the replies to two opens may have arrived in another order.
    pub(crate) fn ends_lease(&self, closed: Instant) {
        if let Some(lent) = &mut self.view.lock().alone {
            lent.is_ending |= lent.since.asked <= closed;
        }
    }

    /// The session has ended, and with it the lease.
    pub(crate) fn lease_ended(&self) {
        if let Some(lent) = &mut self.view.lock().alone {
            lent.is_over = true;
        }
    }

    /// The session has ended. Returns the attributes that the file had when the lease began, if it was valid until now.
    pub(crate) fn has_ended(&self, leases: &Leases) -> Option<Inode> {
        let alone = &mut self.view.lock().alone;
        let ended = alone.take_if(|lent| lent.is_ending)?;
        ended.is_valid(leases).then_some(ended.from)
    }

    /// The write lease ends.
    pub(crate) fn is_shared(&self) {
        self.view.lock().alone = None;
    }

    /// Whether the metadata server asks this client before another one uses the file, also while the last session is ending.
    pub(crate) fn is_lent(&self, leases: &Leases) -> bool {
        let view = self.view.lock();
        let alone = view.alone.as_ref().filter(|lent| !lent.is_over);
        alone.is_some_and(|lent| lent.is_valid(leases))
    }

    /// Whether the file may have other holes than before. The metadata server counts them when the last session ends, and programs look for
    /// the result.
    pub(crate) fn has_new_holes(&self) -> bool {
        self.had_new_holes.load(Ordering::Relaxed) || self.buffer.lock().changes_holes
    }

    /// Whether no other client uses the file without this client knowing it.
    pub(crate) fn is_alone(&self, leases: &Leases) -> bool {
        let view = self.view.lock();
        // A write removes these bits, and the metadata server does it with the report.
        let has_privileges = |inode: &Inode| inode.mode & 0o6000 != 0;
        let alone = view.alone.as_ref().filter(|lent| !lent.is_ending);
        alone.is_some_and(|lent| lent.is_valid(leases))
            && !view.attributes.as_ref().is_some_and(has_privileges)
    }

    /// The newest attributes from the metadata server.
    pub(crate) fn known(&self) -> Option<Inode> {
        self.view.lock().attributes.clone()
    }

    /// Notes a write. If this client alone writes the file, `now_ns` is the modification time: programs see it at once, and the next report
    /// contains it.
    pub(crate) fn modified(&self, now_ns: Option<u64>) {
        let mut view = self.view.lock();
        let Some(now_ns) = now_ns else {
            view.set_modified(Modified::Now);
            return view.keep(self.inode);
        };
        let known = view.attributes.as_ref().map(|inode| inode.times);
        // The clock of the server may be ahead. The number is even, as in `KeptLength`.
        let now_ns = now_ns.max(known.map_or(0, |times| times.ctime_ns)) | 1;
        let now_ns = now_ns.saturating_add(1) & !1;
        // If a program has set a time in the future, the server says what the time is now.
        let is_later = known.is_none_or(|times| times.mtime_ns <= signed(now_ns));
        view.set_modified(match is_later {
            true => Modified::At(now_ns),
            false => Modified::Now,
        });
        view.keep(self.inode);
    }

    /// A program has changed attributes after it wrote. The next report must not undo this.
    pub(crate) fn attributes_set(&self, change: &AttrChange) {
        if change.mtime.is_some() {
            let mut view = self.view.lock();
            view.set_modified(Modified::Before);
            view.keep(self.inode);
        }
    }

    /// Another request has changed the attributes, and its reply did not have them.
    pub(crate) fn is_outdated(&self) {
        if let Some(lent) = &mut self.view.lock().alone {
            lent.outdated += 1;
        }
    }

    /// To be called before a request for the attributes. `refreshed` takes the result.
    pub(crate) fn outdated(&self) -> u64 {
        let view = self.view.lock();
        view.alone.as_ref().map_or(0, |lent| lent.outdated)
    }

    /// The reply has the attributes.
    pub(crate) fn refreshed(&self, outdated: u64) {
        if let Some(lent) = &mut self.view.lock().alone {
            lent.refreshed = lent.refreshed.max(outdated);
        }
    }

    /// The attributes for programs, if no server has to be asked: this client alone writes the file.
    /// Also returns since when this client has the lease.
    pub(crate) fn own_attributes(&self, leases: &Leases) -> Option<(Inode, Since)> {
        self.view.lock().alone.as_ref()?;
        *self.used.lock() = leases.now();
        let (buffered, changes_holes) = {
            let buffer = self.buffer.lock();
            let end = buffer.end().max(buffer.appended_end().unwrap_or_default());
            ((end, !buffer.is_empty()), buffer.changes_holes)
        };
        let view = self.view.lock();
        let is_known = !changes_holes
            && !view.holes
            && !view.unsure
            && !view.is_lost
            && view.unended_truncate.is_none();
        let lent = view.alone.as_ref();
        let lent = lent.filter(|lent| lent.outdated == lent.refreshed && lent.is_valid(leases))?;
        let since = lent.since;
        let mut inode = view.attributes.clone().filter(|_| is_known)?;
        if let InodeData::File { length, .. } = &mut inode.data {
            *length = (*length).max(view.length).max(view.end).max(buffered.0);
        }
        if buffered.1 || view.written != view.reported {
            match view.modified {
                // It was written before the client had the lease.
                Modified::Now => return None,
                Modified::At(ns) => inode.times.reported(view.modified, ns),
                Modified::Before => inode.times.reported(view.modified, 0),
            }
        }
        Some((inode, since))
    }
}
