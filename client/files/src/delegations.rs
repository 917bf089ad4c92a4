//! The write-back log of a mount, and its delegations (protocol DG1 to DG21). `deferred` fills and
//! empties this log.
//!
//! **A deferred change is in the log and in the cache when its call returns.** The cache may forget
//! it, so each request waits until the changes that concern it are committed.
//!
//! | module | job |
//! | --- | --- |
//! | `state` with `log`, `units`, `ids` | the pure state: entries, delegations, reserved ids |
//! | `order` | says what each request has to wait for; `context::ordering` does the waiting |
//! | `records` | what the next process finds |
//!
//! Locks, taken in this order: the state here, the table of open files, a buffer, the cache.

mod ids;
pub(crate) mod log;
pub(crate) mod order;
pub(crate) mod records;
pub(crate) mod state;
mod units;

use std::sync::atomic::{
    AtomicBool, AtomicU64,
    Ordering::{Acquire, Release},
};

use client::{Client, MetaLeases};
use common::{
    env::Env,
    sync::{Mutex, MutexGuard},
};
use tokio::sync::Notify;
use types::{id::InodeId, lease::Unit, rpc::meta::LogEntry, status::Status};

pub(crate) use self::order::{Order, Ordered};
use self::{log::Entry, records::Records, state::State};

/// The write-back log of a client, and its delegations.
#[derive(Debug)]
pub(crate) struct Delegations {
    env: Env,
    leases: MetaLeases,
    state: Mutex<State>,
    pub(crate) records: Records,
    /// Whether this client asks for delegations.
    is_enabled: AtomicBool,
    /// Nothing has to wait for the log. Reads and writes look at this without the lock.
    pub(crate) is_idle: AtomicBool,
    /// Handles with lower numbers cannot write (protocol DG21).
    pub(crate) first_handle: AtomicU64,
    /// Wakes the sender when it may have to take entries, and when it may have a batch.
    pub(crate) may_take: Notify,
    pub(crate) may_send: Notify,
    /// Notified when entries are committed, refused data is stored, or the mount is fenced.
    pub(crate) progress: Notify,
    /// Notified when the cache was dropped, so that open files need leases again.
    pub(crate) forgot: Notify,
}

/// The locked state. When it is dropped, its new entries have records and the sender knows of them.
pub(crate) struct Locked<'a> {
    of: &'a Delegations,
    state: MutexGuard<'a, State>,
}

impl std::ops::Deref for Locked<'_> {
    type Target = State;

    fn deref(&self) -> &State {
        &self.state
    }
}

impl std::ops::DerefMut for Locked<'_> {
    fn deref_mut(&mut self) -> &mut State {
        &mut self.state
    }
}

impl Locked<'_> {
    /// Makes the records of the entries that have none yet. The last one belongs to `origin`.
    pub(crate) fn keep_new(&mut self, origin: u64) -> Option<&Entry> {
        let (records, mut last) = (&self.of.records, None);
        for entry in self.state.log.new_entries() {
            let origin = if matches!(entry.content, LogEntry::Change(_)) {
                origin
            } else {
                0
            };
            records.keep(entry, origin);
            last = Some(&*entry);
        }
        last
    }
}

impl Drop for Locked<'_> {
    fn drop(&mut self) {
        self.keep_new(0);
        let (of, state) = (self.of, &mut *self.state);
        if state.take_must_forget() {
            of.leases.forget_all();
            of.forgot.notify_one();
        }
        if let Some(is_delegated) = state.take_delegated_change() {
            of.leases.set_delegated(is_delegated);
        }
        if state.log.take_news() {
            of.may_take.notify_one();
        }
        of.is_idle.store(state.is_idle(), Release);
    }
}

impl Delegations {
    pub(crate) fn new(client: &Client) -> Self {
        let records = Records::new(&client.handover);
        let state = records.resume(client);
        Self {
            env: client.env.clone(),
            leases: client.leases.clone(),
            is_enabled: AtomicBool::new(false),
            is_idle: AtomicBool::new(state.is_idle()),
            first_handle: AtomicU64::new(records.first_handle()),
            state: Mutex::new(state),
            records,
            may_take: Notify::new(),
            may_send: Notify::new(),
            progress: Notify::new(),
            forgot: Notify::new(),
        }
    }

    pub(crate) fn lock(&self) -> Locked<'_> {
        Locked {
            of: self,
            state: self.state.lock(),
        }
    }

    /// From now on, this client asks for delegations, or does not.
    pub(crate) fn enable(&self, is_enabled: bool) {
        self.is_enabled.store(is_enabled, Release);
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.is_enabled.load(Acquire)
    }

    /// Takes the notice that another request needs a unit (protocol DG3).
    pub(crate) fn recall(&self, unit: Unit) {
        self.lock().recall(unit, self.env.now());
    }

    /// Notes that a program relies on a file, so that its removal is durable when it returns
    /// (protocol DG10).
    pub(crate) fn note_durable(&self, inode: InodeId) {
        if self.is_enabled() {
            self.lock().units.note_durable(inode, self.env.now());
        }
    }

    /// Notes that an ordinary request has linked or renamed an inode (protocol DG4).
    pub(crate) fn forget_quotas(&self, inode: InodeId) {
        if self.is_enabled() {
            self.lock().forget_quotas(inode, self.env.now());
        }
    }

    /// Holds the create of a file back no longer, because a request is about to wait for it.
    pub(crate) fn let_go(&self, file: InodeId) {
        if !self.is_idle() {
            self.lock().log.let_go(file, self.env.now());
        }
    }

    /// Returns when the cache was dropped without a new term.
    pub(crate) async fn until_forgotten(&self) {
        self.forgot.notified().await;
    }

    /// Lets programs make changes again, but not through handles below `first_handle`
    /// (protocol DG21). Returns the cause of the fence, and whether all files are saved. Otherwise
    /// the fence stays.
    pub(crate) fn lift_fence(&self, first_handle: u64) -> Option<(Status, bool)> {
        let mut state = self.lock();
        let (status, is_saved) = (state.fence.as_ref()?.cause(), state.log.is_empty());
        if is_saved {
            state.fence = None;
            self.records.lift_fence(first_handle);
            self.first_handle.store(first_handle, Release);
        }
        Some((status, is_saved))
    }
}

#[cfg(test)]
mod tests;
