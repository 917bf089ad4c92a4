//! Which locks were taken through this client, so that they end with the process or the open file that took them. Also
//! tells whether locks have ended because the client was cut off from the cluster. What was written under them must not
//! reach the chains any more. `managed` has the locks that no server knows.

mod managed;

use std::collections::{BTreeMap, BTreeSet};

use common::{env::Instant, sync::Mutex};
use handover::{Field, Found, Handover, HandoverRecord, Kind};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use types::{
    id::{InodeId, LockOwner},
    lock::{FileLock, MANAGER, OwnedLocks},
};

use self::managed::Managed;
pub(crate) use self::managed::{LocalLock, Return, Unlocking, Wanted};
use super::handles::HandleId;

/// An owner of locks on a file.
pub(crate) type Holder = (InodeId, LockOwner);

/// See the module documentation.
#[derive(Debug, Default)]
pub(crate) struct LockTable {
    table: Mutex<Table>,
    /// Notified when locks were released that this client manages, or when it does not manage those of a file any more.
    pub(crate) released: Notify,
}

#[derive(Debug, Default)]
struct Table {
    handover: Handover,
    /// An entry of a holder that has no locks is harmless.
    holders: BTreeMap<Holder, HeldLocks>,
    /// The files whose locks this client manages by itself (`managed`).
    managed: BTreeMap<InodeId, Managed>,
    /// When another client has last used locks of these files, so that the server manages them.
    contended: BTreeMap<InodeId, Instant>,
    /// How many locks programs are releasing at the server.
    unlocking: BTreeMap<InodeId, usize>,
    /// The number of the last request for a lock.
    requests: u64,
    /// Holders whose locks are being released. The kernel uses the number of an owner again, possibly at once for the
    /// next open file.
    ending: BTreeMap<Holder, HandoverRecord>,
    /// Those of them that `take_ending` must not return any more.
    releasing: BTreeSet<Holder>,
    /// How many of them have ended.
    ended: u64,
}

/// What the right to manage locks depends on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Right {
    /// See `SessionClock::losses`.
    pub(crate) losses: u64,
    /// See `MetaLeases::term`.
    pub(crate) term: Option<u64>,
}

/// The locks of a holder as the next process finds them.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct LocksRecord {
    holder: Holder,
    handles: Vec<HandleId>,
    held: Held,
    is_stored: bool,
}

impl LocksRecord {
    /// They have to be released. The second field belongs to `managed`.
    const IS_ENDING: Field<bool> = Field::FIRST;
}

#[derive(Debug, Default)]
struct HeldLocks {
    /// See `LocksRecord`.
    kept: HandoverRecord,
    /// The handles through which the holder locked.
    handles: BTreeSet<HandleId>,
    last_request: u64,
    held: Held,
    /// The server may know some of the locks.
    is_stored: bool,
}

/// What a holder may have locked.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Held {
    locks: OwnedLocks,
    /// What `SessionClock::losses` returned when the oldest of them was requested.
    losses: u64,
}

/// What a holder had locked before a request.
#[derive(Debug)]
pub(crate) struct Before {
    request: u64,
    held: Held,
}

impl Held {
    fn add(&mut self, lock: FileLock, losses: u64) {
        if self.locks.ranges().is_empty() {
            self.losses = losses;
        }
        self.locks.lock(lock);
    }
}

impl HeldLocks {
    /// Keeps the locks for the next process.
    fn keep(&mut self, handover: &Handover, holder: Holder) {
        if handover.is_kept() {
            let locks = LocksRecord {
                holder,
                handles: self.handles.iter().copied().collect(),
                held: self.held.clone(),
                is_stored: self.is_stored,
            };
            self.kept = handover.keep_instead(Kind::Locks, &locks, &self.kept);
        }
    }
}

impl LockTable {
    /// With the locks that the previous process has left.
    pub(crate) fn new(handover: &Handover) -> Self {
        let mut table = Table {
            handover: handover.clone(),
            ..Table::default()
        };
        for Found { content, kept, .. } in handover.found::<LocksRecord>(Kind::Locks) {
            let (inode, owner) = content.holder;
            if owner == MANAGER {
                let managed = Managed::resume(kept, content.held.losses);
                table.managed.insert(inode, managed);
                continue;
            }
            let held = HeldLocks {
                kept,
                handles: content.handles.into_iter().collect(),
                last_request: 0,
                held: content.held,
                is_stored: content.is_stored,
            };
            table.holders.insert(content.holder, held);
        }
        Self {
            table: Mutex::new(table),
            released: Notify::new(),
        }
    }

    /// What `SessionClock::losses` returned when the oldest lock of a file was requested. `None` if it is not locked.
    pub(crate) fn losses(&self, inode: InodeId) -> Option<u64> {
        let table = self.table.lock();
        table.locks(inode).map(|held| held.losses).min()
    }

    /// The files that programs have locked.
    pub(crate) fn files(&self) -> BTreeSet<InodeId> {
        let table = self.table.lock();
        table.holders.keys().map(|(inode, _)| *inode).collect()
    }

    /// When this process has taken over the locks of another one: returns the holders whose locks were being released, and
    /// those none of whose handles is open. The caller releases their locks.
    pub(crate) fn end_closed(
        &self,
        is_open: impl Fn(HandleId) -> bool,
        is_used: impl Fn(InodeId) -> bool,
    ) -> Vec<Holder> {
        let table = &mut *self.table.lock();
        let is_over = |held: &HeldLocks| {
            held.kept.get(LocksRecord::IS_ENDING)
                || !held.handles.iter().any(|handle| is_open(*handle))
        };
        let left = table.holders.iter().filter(|(_, held)| is_over(held));
        let left: Vec<Holder> = left.map(|(holder, _)| *holder).collect();
        let mut left: Vec<Holder> = left
            .into_iter()
            .filter(|holder| table.end(*holder))
            .collect();
        let managed = table.managed.iter();
        let unused = managed.filter(|(inode, managed)| managed.is_asked() || !is_used(**inode));
        let unused: Vec<InodeId> = unused.map(|(inode, _)| *inode).collect();
        left.extend(
            unused
                .into_iter()
                .filter_map(|inode| table.end_managed(inode)),
        );
        left
    }

    /// Keeps a lock that this client takes for itself, so that the next process releases it. The lock counts until the result is
    /// dropped.
    pub(crate) fn keep_own(&self, holder: Holder) -> HandoverRecord {
        let locks = LocksRecord {
            holder,
            handles: Vec::new(),
            held: Held::default(),
            is_stored: true,
        };
        self.table.lock().handover.keep(Kind::Locks, &locks)
    }

    /// Notes that a holder requests a lock from the server. `losses` is what `SessionClock::losses` returns now. Returns `None` if this
    /// client manages the locks of the file.
    pub(crate) fn add(
        &self,
        holder: Holder,
        handle: HandleId,
        lock: FileLock,
        losses: u64,
    ) -> Option<Before> {
        let table = &mut *self.table.lock();
        if table.is_managed(holder.0) {
            return None;
        }
        let before = table.add(holder, handle, lock, losses, true);
        Some(before)
    }

    /// Notes that the server has given a lock to a holder.
    pub(crate) fn taken(&self, holder: Holder, handle: HandleId, lock: FileLock, losses: u64) {
        let table = &mut *self.table.lock();
        let _before = table.add(holder, handle, lock, losses, true);
    }

    /// Notes that a request was refused. If the holder has made another one since, it may have more locks.
    pub(crate) fn refused(&self, holder: Holder, before: Before) {
        let table = &mut *self.table.lock();
        let held = table.holders.get_mut(&holder);
        if let Some(held) = held.filter(|held| held.last_request == before.request) {
            held.held = before.held;
            held.keep(&table.handover, holder);
        }
        self.released.notify_waiters();
    }

    /// Notes that a holder has released its locks from one byte to another.
    pub(crate) fn released(&self, holder: Holder, first: u64, last: u64) {
        let table = &mut *self.table.lock();
        if let Some(held) = table.holders.get_mut(&holder) {
            held.held.locks.unlock(first, last);
            // From now on the server knows nothing of this holder.
            held.is_stored &= !held.held.locks.ranges().is_empty();
            held.keep(&table.handover, holder);
        }
        self.released.notify_waiters();
    }

    /// Whether a file is locked through this client.
    pub(crate) fn has(&self, inode: InodeId) -> bool {
        let table = self.table.lock();
        table.locks(inode).next().is_some()
    }

    /// Whether a lock of the file has ended that was taken through this client, because its session was not renewed in
    /// time, and the holder has not released it. It may use the file through any handle. `losses` returns what
    /// `SessionClock::losses` returns now.
    pub(crate) fn has_lost(&self, inode: InodeId, losses: impl FnOnce() -> u64) -> bool {
        let table = self.table.lock();
        let mut locks = table.locks(inode).peekable();
        if locks.peek().is_none() {
            return false;
        }
        let now = losses();
        locks.any(|held| held.losses != now)
    }

    /// Whether the server may know locks of this holder, or soon does.
    pub(crate) fn has_stored(&self, holder: Holder) -> bool {
        let table = self.table.lock();
        let held = table.holders.get(&holder);
        held.is_some_and(|held| held.is_stored || table.is_returning(holder.0))
    }

    /// The number of the holder's last request; `None` if it has no locks.
    pub(crate) fn last_request(&self, holder: Holder) -> Option<u64> {
        let table = self.table.lock();
        table.holders.get(&holder).map(|held| held.last_request)
    }

    /// Notes that a holder has closed the file. Returns true if it may have locks: then the caller releases them and
    /// calls `ended`.
    pub(crate) fn end(&self, holder: Holder) -> bool {
        let must_release = self.table.lock().end(holder);
        self.released.notify_waiters();
        must_release
    }

    /// Notes that a handle is closed. Returns the holders that locked through no other handle: the caller releases
    /// their locks.
    pub(crate) fn end_handle(&self, handle: HandleId) -> Vec<Holder> {
        let table = &mut *self.table.lock();
        let mut left = Vec::new();
        for (holder, held) in &mut table.holders {
            if !held.handles.remove(&handle) {
                continue;
            }
            match held.handles.is_empty() {
                true => left.push(*holder),
                false => held.keep(&table.handover, *holder),
            }
        }
        left.retain(|holder| table.end(*holder));
        self.released.notify_waiters();
        left
    }

    /// Returns all holders, at the end of the file system: the caller releases their locks.
    pub(crate) fn end_all(&self) -> Vec<Holder> {
        let table = &mut *self.table.lock();
        let holders: Vec<Holder> = table.holders.keys().copied().collect();
        let mut left: Vec<Holder> = holders
            .into_iter()
            .filter(|holder| table.end(*holder))
            .collect();
        let managed: Vec<InodeId> = table.managed.keys().copied().collect();
        left.extend(
            managed
                .into_iter()
                .filter_map(|inode| table.end_managed(inode)),
        );
        left
    }

    /// The locks of a holder are released.
    pub(crate) fn ended(&self, holder: Holder) {
        let table = &mut *self.table.lock();
        table.ending.remove(&holder);
        table.releasing.remove(&holder);
        table.ended += 1;
    }

    /// How many holders had closed a file and have lost their locks. `None` while this is under way for a file.
    pub(crate) fn ended_before(&self, inode: InodeId) -> Option<u64> {
        let table = self.table.lock();
        let all = (inode, LockOwner(0))..=(inode, LockOwner(u64::MAX));
        let is_quiet = table.ending.range(all).next().is_none();
        is_quiet.then_some(table.ended)
    }

    /// Takes over the locks of this holder that are still to be released, with the duty to release them. Returns nothing if there are
    /// none, or if their release has begun.
    pub(crate) fn take_ending(&self, holder: Holder) -> Option<HandoverRecord> {
        let table = &mut *self.table.lock();
        match table.releasing.contains(&holder) {
            true => None,
            false => table.ending.remove(&holder),
        }
    }

    /// Notes that the locks of this holder are being released, and that `take_ending` cannot return them any more. Returns false if that has
    /// happened already. The caller releases them and calls `ended`.
    pub(crate) fn begin_release(&self, holder: Holder) -> bool {
        let table = &mut *self.table.lock();
        table.ending.contains_key(&holder) && table.releasing.insert(holder)
    }

    /// Whether older locks of this holder are still being released.
    pub(crate) fn is_ending(&self, holder: Holder) -> bool {
        self.table.lock().ending.contains_key(&holder)
    }
}

impl Table {
    /// Returns whether the caller has to release the locks of a holder. The next process finds them until they are released.
    fn end(&mut self, holder: Holder) -> bool {
        let Some(held) = self.holders.remove(&holder) else {
            return false;
        };
        if !held.is_stored && !self.is_returning(holder.0) {
            return false;
        }
        held.kept.set(LocksRecord::IS_ENDING, true);
        let before = self.ending.insert(holder, held.kept);
        before.is_none()
    }

    /// What each holder has locked of a file.
    fn locks(&self, inode: InodeId) -> impl Iterator<Item = &Held> {
        let held = self.holders_of(inode).map(|(_, held)| &held.held);
        held.filter(|held| !held.locks.ranges().is_empty())
    }

    fn holders_of(&self, inode: InodeId) -> impl Iterator<Item = (&Holder, &HeldLocks)> {
        let all = (inode, LockOwner(0))..=(inode, LockOwner(u64::MAX));
        self.holders.range(all)
    }

    /// Notes a lock of a holder.
    fn add(
        &mut self,
        holder: Holder,
        handle: HandleId,
        lock: FileLock,
        losses: u64,
        is_stored: bool,
    ) -> Before {
        self.requests += 1;
        let held = self.holders.entry(holder).or_default();
        held.handles.insert(handle);
        held.last_request = self.requests;
        let before = Before {
            request: self.requests,
            held: held.held.clone(),
        };
        held.held.add(lock, losses);
        held.is_stored |= is_stored;
        held.keep(&self.handover, holder);
        before
    }
}

#[cfg(test)]
mod tests {
    use types::lock::LockMode;

    use super::*;

    fn lock(first: u64, last: u64) -> FileLock {
        FileLock {
            first,
            last,
            mode: LockMode::Exclusive,
            pid: 1,
        }
    }

    #[test]
    fn locks_end_with_their_process_or_with_their_last_handle() {
        let locks = LockTable::default();
        let holder = |owner| (InodeId(5), LockOwner(owner));
        for (owner, handle) in [(1, 10), (1, 11), (2, 11), (3, 12), (4, 13)] {
            locks.add(holder(owner), HandleId(handle), lock(0, 9), 0);
        }
        assert_eq!(locks.last_request(holder(1)), Some(2));
        assert_eq!(locks.last_request(holder(5)), None);
        assert!(locks.end(holder(3)) && !locks.end(holder(3)));
        assert!(locks.is_ending(holder(3)));
        locks.ended(holder(3));
        assert!(!locks.is_ending(holder(3)));
        assert_eq!(locks.end_handle(HandleId(10)), []);
        assert_eq!(locks.end_handle(HandleId(11)), [holder(1), holder(2)]);
        assert_eq!(locks.end_all(), [holder(4)]);
        assert_eq!(locks.end_all(), []);
    }

    #[test]
    fn a_lost_lock_counts_until_its_holder_releases_it() {
        let locks = LockTable::default();
        let (file, other, handle) = (InodeId(5), InodeId(6), HandleId(1));
        let holder = (file, LockOwner(1));
        let has_lost = |losses| locks.has_lost(file, || losses);
        assert!(!locks.has(file) && !has_lost(9));
        locks.add(holder, handle, lock(0, 9), 0);
        assert!(locks.has(file) && !locks.has(other) && !has_lost(0));
        // Another lock does not bring the first one back.
        locks.add(holder, handle, lock(5, 20), 1);
        assert!(has_lost(1) && !locks.has_lost(other, || 1));
        locks.released(holder, 0, 7);
        locks.released(holder, 9, u64::MAX);
        assert!(has_lost(1));
        locks.released(holder, 8, 8);
        assert!(!locks.has(file) && !has_lost(1));
        locks.add(holder, handle, lock(0, u64::MAX), 1);
        assert!(!has_lost(1) && has_lost(2));
        assert!(locks.end(holder) && !has_lost(2));
    }

    #[test]
    fn a_refused_lock_does_not_count() {
        let locks = LockTable::default();
        let (file, handle) = (InodeId(5), HandleId(1));
        let holder = (file, LockOwner(1));
        let before = locks.add(holder, handle, lock(0, 9), 0).unwrap();
        locks.refused(holder, before);
        assert!(!locks.has(file) && locks.last_request(holder).is_some());
        let before = locks.add(holder, handle, lock(0, 9), 1).unwrap();
        locks.add(holder, handle, lock(20, 29), 1);
        // Another thread has taken a lock meanwhile.
        locks.refused(holder, before);
        assert!(locks.has(file) && !locks.has_lost(file, || 1));
    }
}
