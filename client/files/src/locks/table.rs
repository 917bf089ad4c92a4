//! Which locks were taken through this client, so that they end with the process or the open file
//! that took them. Also tells whether locks have ended because the client was cut off from the
//! cluster. What was written under them must not reach the chains any more. `managed` has the locks
//! that no server knows.

mod managed;
mod unanswered;

use std::collections::{BTreeMap, BTreeSet};

use common::{
    env::Instant,
    sync::{Idle, Skippable},
};
use handover::{Field, Found, Handover, HandoverRecord, Kind};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use types::{
    id::{InodeId, LockOwner},
    lock::{FileLock, MANAGER, OwnedLocks},
};

pub(crate) use self::managed::{LocalLock, Return, Unlocking, Wanted};
pub(crate) use self::unanswered::LockRequest;
use self::{managed::Managed, unanswered::Unanswered};
use crate::tables::handles::HandleId;

/// An owner of locks on a file.
pub(crate) type OwnerOnFile = (InodeId, LockOwner);

/// The locks that programs have taken through this client, by file and owner.
#[derive(Debug, Default)]
pub(crate) struct LockTable {
    table: Skippable<Table>,
    /// Notified when locks were released that this client manages, or when it does not manage those
    /// of a file any more.
    pub(crate) released: Notify,
}

#[derive(Debug, Default)]
struct Table {
    handover: Handover,
    /// An entry of a holder that has no locks is harmless.
    holders: BTreeMap<OwnerOnFile, HeldLocks>,
    /// The files whose locks this client manages by itself (`managed`).
    managed: BTreeMap<InodeId, Managed>,
    /// When another client has last used locks of these files, so that the server manages them.
    contended: BTreeMap<InodeId, Instant>,
    /// How many locks programs are releasing at the server.
    unlocking: BTreeMap<InodeId, usize>,
    /// The number of the last request for a lock.
    requests: u64,
    /// Holders whose locks are being released. The kernel uses the number of an owner again,
    /// possibly at once for the next open file.
    ending: BTreeMap<OwnerOnFile, HandoverRecord>,
    /// Those of them that `take_ending` must not return any more.
    releasing: BTreeSet<OwnerOnFile>,
    /// How many of them have ended.
    ended: u64,
}

impl Idle for Table {
    /// A close has no locks to end then.
    fn is_idle(&self) -> bool {
        self.holders.is_empty() && self.managed.is_empty()
    }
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
    holder: OwnerOnFile,
    handles: Vec<HandleId>,
    held: Held,
    is_stored: bool,
    unanswered: Vec<FileLock>,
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
    unanswered: Unanswered,
    /// The server may know some of the locks.
    is_stored: bool,
}

/// What a holder has locked.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Held {
    locks: OwnedLocks,
    /// What `SessionClock::losses` returned when the oldest of them, or of the unanswered ones, was
    /// requested.
    losses: u64,
}

impl HeldLocks {
    /// The locks that the holder has, or may have at the server.
    fn possible(&self) -> impl Iterator<Item = FileLock> {
        let held = self.held.locks.ranges().iter().copied();
        held.chain(self.unanswered.locks())
    }

    fn is_empty(&self) -> bool {
        self.possible().next().is_none()
    }

    /// Keeps the locks for the next process.
    fn keep(&mut self, handover: &Handover, holder: OwnerOnFile) {
        if handover.is_kept() {
            let locks = LocksRecord {
                holder,
                handles: self.handles.iter().copied().collect(),
                held: self.held.clone(),
                is_stored: self.is_stored,
                unanswered: self.unanswered.locks().collect(),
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
                unanswered: Unanswered::of(content.unanswered),
                is_stored: content.is_stored,
            };
            table.holders.insert(content.holder, held);
        }
        Self {
            table: Skippable::new(table),
            released: Notify::new(),
        }
    }

    /// What `SessionClock::losses` returned when the oldest lock of a file was requested. `None` if
    /// it is not locked.
    pub(crate) fn losses(&self, inode: InodeId) -> Option<u64> {
        let table = self.table.lock_unless_idle()?;
        table.locks(inode).map(|held| held.losses).min()
    }

    /// The files that programs have locked.
    pub(crate) fn files(&self) -> BTreeSet<InodeId> {
        let table = self.table.lock();
        table.holders.keys().map(|(inode, _)| *inode).collect()
    }

    /// When this process has taken over the locks of another one: returns the holders whose locks
    /// were being released, and those none of whose handles is open. The caller releases their
    /// locks.
    pub(crate) fn end_closed(
        &self,
        is_open: impl Fn(HandleId) -> bool,
        is_used: impl Fn(InodeId) -> bool,
    ) -> Vec<OwnerOnFile> {
        let table = &mut *self.table.lock();
        let is_over = |held: &HeldLocks| {
            held.kept.get(LocksRecord::IS_ENDING)
                || !held.handles.iter().any(|handle| is_open(*handle))
        };
        let left = table.holders.iter().filter(|(_, held)| is_over(held));
        let left: Vec<OwnerOnFile> = left.map(|(holder, _)| *holder).collect();
        let mut left: Vec<OwnerOnFile> = left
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

    /// Keeps a lock that this client takes for itself, so that the next process releases it. The
    /// lock counts until the result is dropped.
    pub(crate) fn keep_own(&self, holder: OwnerOnFile) -> HandoverRecord {
        let locks = LocksRecord {
            holder,
            handles: Vec::new(),
            held: Held::default(),
            is_stored: true,
            unanswered: Vec::new(),
        };
        self.table.lock().handover.keep(Kind::Locks, &locks)
    }

    /// Notes that a holder requests a lock from the server. `losses` is what `SessionClock::losses`
    /// returns now. Returns `None` if this client decides about the lock.
    pub(crate) fn request(
        &self,
        holder: OwnerOnFile,
        handle: HandleId,
        lock: FileLock,
        losses: u64,
    ) -> Option<LockRequest> {
        let table = &mut *self.table.lock();
        if table.is_managed(holder.0) && !table.must_ask(holder, &lock) {
            return None;
        }
        Some(table.change(holder, handle, losses, |held| {
            held.is_stored = true;
            held.unanswered.begin(lock)
        }))
    }

    /// Notes that the server has given a lock to a holder, which may have closed another handle of
    /// the file since its request.
    pub(crate) fn taken(
        &self,
        holder: OwnerOnFile,
        handle: HandleId,
        request: LockRequest,
        losses: u64,
    ) {
        self.table.lock().change(holder, handle, losses, |held| {
            held.is_stored = true;
            held.held.locks.lock(held.unanswered.end(request));
        });
        // A shared lock may have replaced an exclusive one.
        self.released.notify_waiters();
    }

    /// Notes that the server has refused a lock.
    pub(crate) fn refused(&self, holder: OwnerOnFile, request: LockRequest) {
        let table = &mut *self.table.lock();
        if let Some(held) = table.holders.get_mut(&holder) {
            held.unanswered.end(request);
            held.keep(&table.handover, holder);
        }
        self.released.notify_waiters();
    }

    /// Notes that a holder has released its locks from one byte to another.
    pub(crate) fn released(&self, holder: OwnerOnFile, first: u64, last: u64) {
        let table = &mut *self.table.lock();
        if let Some(held) = table.holders.get_mut(&holder) {
            held.held.locks.unlock(first, last);
            held.unanswered.unlock(first, last);
            // From now on the server knows nothing of this holder.
            held.is_stored &= !held.is_empty();
            held.keep(&table.handover, holder);
        }
        self.released.notify_waiters();
    }

    /// Whether a file is locked through this client.
    pub(crate) fn has(&self, inode: InodeId) -> bool {
        let table = self.table.lock();
        table.locks(inode).next().is_some()
    }

    /// Whether a lock of the file has ended that was taken through this client, because its session
    /// was not renewed in time, and the holder has not released it. It may use the file through any
    /// handle. `losses` returns what `SessionClock::losses` returns now.
    pub(crate) fn has_lost(&self, inode: InodeId, losses: impl FnOnce() -> u64) -> bool {
        let Some(table) = self.table.lock_unless_idle() else {
            return false;
        };
        let mut locks = table.locks(inode).peekable();
        if locks.peek().is_none() {
            return false;
        }
        let now = losses();
        locks.any(|held| held.losses != now)
    }

    /// Whether this holder may have locks.
    pub(crate) fn has_any(&self, holder: OwnerOnFile) -> bool {
        let table = self.table.lock_unless_idle();
        table.is_some_and(|table| table.holders.contains_key(&holder))
    }

    /// Whether the server may know locks of this holder, or soon does.
    pub(crate) fn has_stored(&self, holder: OwnerOnFile) -> bool {
        let table = self.table.lock();
        let held = table.holders.get(&holder);
        held.is_some_and(|held| held.is_stored || table.is_returning(holder.0))
    }

    /// The number of the holder's last request; `None` if it has no locks.
    pub(crate) fn last_request(&self, holder: OwnerOnFile) -> Option<u64> {
        let table = self.table.lock();
        table.holders.get(&holder).map(|held| held.last_request)
    }

    /// Notes that a holder has closed the file. Returns true if it may have locks: then the caller
    /// releases them and calls `ended`.
    pub(crate) fn end(&self, holder: OwnerOnFile) -> bool {
        let must_release = self.table.lock().end(holder);
        self.released.notify_waiters();
        must_release
    }

    /// Notes that a handle is closed. Returns the holders that locked through no other handle: the
    /// caller releases their locks.
    pub(crate) fn end_handle(&self, handle: HandleId) -> Vec<OwnerOnFile> {
        let Some(mut table) = self.table.lock_unless_idle() else {
            return Vec::new();
        };
        let (table, mut left) = (&mut *table, Vec::new());
        for (holder, held) in &mut table.holders {
            if !held.handles.remove(&handle) {
                continue;
            }
            if held.handles.is_empty() {
                left.push(*holder)
            } else {
                held.keep(&table.handover, *holder)
            }
        }
        left.retain(|holder| table.end(*holder));
        self.released.notify_waiters();
        left
    }

    /// Returns all holders, at the end of the file system: the caller releases their locks.
    pub(crate) fn end_all(&self) -> Vec<OwnerOnFile> {
        let table = &mut *self.table.lock();
        let holders: Vec<OwnerOnFile> = table.holders.keys().copied().collect();
        let mut left: Vec<OwnerOnFile> = holders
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
    pub(crate) fn ended(&self, holder: OwnerOnFile) {
        let table = &mut *self.table.lock();
        table.ending.remove(&holder);
        table.releasing.remove(&holder);
        table.ended += 1;
    }

    /// How many holders had closed a file and have lost their locks. `None` while this is under way
    /// for a file.
    pub(crate) fn ended_before(&self, inode: InodeId) -> Option<u64> {
        let table = self.table.lock();
        let all = (inode, LockOwner(0))..=(inode, LockOwner(u64::MAX));
        let is_quiet = table.ending.range(all).next().is_none();
        is_quiet.then_some(table.ended)
    }

    /// Takes over the locks of this holder that are still to be released, with the duty to release
    /// them. Returns nothing if there are none, or if their release has begun.
    pub(crate) fn take_ending(&self, holder: OwnerOnFile) -> Option<HandoverRecord> {
        let table = &mut *self.table.lock();
        if table.releasing.contains(&holder) {
            None
        } else {
            table.ending.remove(&holder)
        }
    }

    /// Notes that the locks of this holder are being released, and that `take_ending` cannot return
    /// them any more. Returns false if that has happened already. The caller releases them and
    /// calls `ended`.
    pub(crate) fn begin_release(&self, holder: OwnerOnFile) -> bool {
        let table = &mut *self.table.lock();
        table.ending.contains_key(&holder) && table.releasing.insert(holder)
    }

    /// Whether older locks of this holder are still being released.
    pub(crate) fn is_ending(&self, holder: OwnerOnFile) -> bool {
        self.table.lock().ending.contains_key(&holder)
    }
}

impl Table {
    /// Returns whether the caller has to release the locks of a holder. The next process finds them
    /// until they are released.
    fn end(&mut self, holder: OwnerOnFile) -> bool {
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

    /// An item for each holder that may have locks of a file.
    fn locks(&self, inode: InodeId) -> impl Iterator<Item = &Held> {
        let holders = self.holders_of(inode).filter(|(_, held)| !held.is_empty());
        holders.map(|(_, held)| &held.held)
    }

    fn holders_of(&self, inode: InodeId) -> impl Iterator<Item = (&OwnerOnFile, &HeldLocks)> {
        let all = (inode, LockOwner(0))..=(inode, LockOwner(u64::MAX));
        self.holders.range(all)
    }

    /// Lets `add` add a lock or a request to a holder.
    fn change<T>(
        &mut self,
        holder: OwnerOnFile,
        handle: HandleId,
        losses: u64,
        add: impl FnOnce(&mut HeldLocks) -> T,
    ) -> T {
        self.requests += 1;
        let held = self.holders.entry(holder).or_default();
        held.handles.insert(handle);
        held.last_request = self.requests;
        if held.is_empty() {
            held.held.losses = losses;
        }
        let result = add(held);
        held.keep(&self.handover, holder);
        result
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
            locks.request(holder(owner), HandleId(handle), lock(0, 9), 0);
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
        locks.request(holder, handle, lock(0, 9), 0);
        assert!(locks.has(file) && !locks.has(other) && !has_lost(0));
        // Another lock does not bring the first one back.
        locks.request(holder, handle, lock(5, 20), 1);
        assert!(has_lost(1) && !locks.has_lost(other, || 1));
        locks.released(holder, 0, 7);
        locks.released(holder, 9, u64::MAX);
        assert!(has_lost(1));
        locks.released(holder, 8, 8);
        assert!(!locks.has(file) && !has_lost(1));
        locks.request(holder, handle, lock(0, u64::MAX), 1);
        assert!(!has_lost(1) && has_lost(2));
        assert!(locks.end(holder) && !has_lost(2));
    }

    #[test]
    fn a_refused_lock_does_not_count() {
        let locks = LockTable::default();
        let (file, handle) = (InodeId(5), HandleId(1));
        let holder = (file, LockOwner(1));
        let request = locks.request(holder, handle, lock(0, 9), 0).unwrap();
        locks.refused(holder, request);
        assert!(!locks.has(file) && locks.last_request(holder).is_some());
        let request = locks.request(holder, handle, lock(0, 9), 1).unwrap();
        locks.request(holder, handle, lock(20, 29), 1);
        // Another thread has taken a lock meanwhile.
        locks.refused(holder, request);
        assert!(locks.has(file) && !locks.has_lost(file, || 1));
        locks.released(holder, 20, 29);
        assert!(!locks.has(file));
    }

    /// The table of the next process, after the present one was killed.
    fn after_a_kill(handover: &Handover) -> LockTable {
        let memory = handover.descriptor().unwrap().try_clone_to_owned().unwrap();
        LockTable::new(&Handover::take_over(memory, Vec::new()).unwrap())
    }

    /// Protocol HD3. Two programs have asked for the same lock, and the server has given it to the
    /// second one.
    #[test]
    fn only_the_server_answers_the_requests_of_the_previous_process() {
        let (file, handle, wanted) = (InodeId(5), HandleId(1), lock(0, 9));
        let [first, second, third] = [1, 2, 3].map(|owner| (file, LockOwner(owner)));
        let handover = Handover::create().unwrap();
        let killed = LockTable::new(&handover);
        let _requests = [first, second].map(|holder| killed.request(holder, handle, wanted, 0));
        let locks = after_a_kill(&handover);
        let right = Right {
            losses: 0,
            term: Some(1),
        };
        assert!(locks.ask_to_manage(file, 0, common::env::Env::seeded(1).now()));
        locks.manages(file, right.term);
        let take = |holder| locks.lock_locally(holder, handle, wanted, right);
        assert_eq!(
            [first, second, third].map(take),
            [LocalLock::Asks, LocalLock::Asks, LocalLock::InTheWay]
        );
        assert_eq!(locks.all(file), []);
        let repeat = |holder| locks.request(holder, handle, wanted, 0).unwrap();
        locks.refused(first, repeat(first));
        locks.taken(second, handle, repeat(second), 0);
        assert_eq!(take(first), LocalLock::InTheWay);
        assert_eq!(locks.all(file), [(second, wanted)]);
        locks.released(second, 0, 9);
        assert_eq!(take(third), LocalLock::Done);
    }
}
