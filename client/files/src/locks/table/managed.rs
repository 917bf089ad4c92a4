//! Files whose locks this client manages by itself (protocol LE9). The server has one lock for all
//! of them, and asks for the others when another client needs a lock of the file.

use std::time::Duration;

use common::env::Instant;
use handover::{Field, HandoverRecord, Kind, Word};
use types::{
    id::{InodeId, LockOwner},
    lock::{FileLock, MANAGER, RANGES_MAX},
};

use super::{Held, LockTable, LocksRecord, OwnerOnFile, Right, Table};
use crate::tables::handles::HandleId;

/// After another client has used locks of a file, the server manages them for this long.
const CONTENDED: Duration = Duration::from_secs(10);
/// With more such files, the oldest are forgotten.
const CONTENDED_MAX: usize = 10_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// The server was asked.
    Asked,
    /// The client manages the locks.
    Granted,
    /// It is storing them at the server.
    Returning,
}

impl Word for State {
    fn encode(self) -> u64 {
        self as u64
    }

    fn decode(bits: u64) -> Self {
        let mut known = [Self::Granted, Self::Returning].into_iter();
        known.find(|it| it.encode() == bits).unwrap_or(Self::Asked)
    }
}

impl LocksRecord {
    const STATE: Field<State> = Field::SECOND;
}

#[derive(Debug)]
pub(super) struct Managed {
    kept: HandoverRecord,
    /// A task waits until the locks can be stored.
    is_wanted: bool,
    /// What `SessionClock::losses` returned before the server was asked.
    losses: u64,
    /// What `MetaLeases::term` returned then.
    term: Option<u64>,
    state: State,
}

impl Managed {
    /// What the previous process has left.
    pub(super) fn resume(kept: HandoverRecord, losses: u64) -> Self {
        let state = if kept.get(LocksRecord::IS_ENDING) {
            State::Asked
        } else {
            kept.get(LocksRecord::STATE)
        };
        Self {
            kept,
            is_wanted: false,
            losses,
            term: None,
            state,
        }
    }

    fn set(&mut self, state: State) {
        self.kept.set(LocksRecord::STATE, state);
        self.state = state;
    }

    fn is_granted(&self) -> bool {
        self.state == State::Granted
    }

    /// Whether the server may not have agreed.
    pub(super) fn is_asked(&self) -> bool {
        self.state == State::Asked
    }
}

/// What to do when another client needs a lock of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wanted {
    /// The locks have to be stored at the server.
    Now,
    /// A task does this already, or will find out.
    Soon,
    /// This client does not manage the locks. The server has a lock of it that is left over, and
    /// the caller releases it.
    Never,
}

/// The result of a change of locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LocalLock {
    /// It is made.
    Done,
    /// Another program of this client has a conflicting lock.
    InTheWay,
    /// The owner has too many locks.
    TooMany,
    /// The locks are being stored at the server. Try again after the next notification.
    Returning,
    /// The server has to be asked.
    Asks,
    /// This client managed the locks in an earlier term, and has to ask whether it still does.
    Unsure,
}

/// Whether the locks of a file can be stored at the server now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Return {
    /// Until the end, they do not change.
    Begun,
    /// A program is changing one of them at the server. Try again after the next notification.
    Busy,
    /// This client does not manage them.
    Nothing,
}

/// A program is releasing a lock that the server knows, until this is dropped.
#[derive(Debug)]
pub(crate) struct Unlocking<'a>(&'a LockTable, InodeId);

impl Drop for Unlocking<'_> {
    fn drop(&mut self) {
        let unlocking = &mut self.0.table.lock().unlocking;
        if let Some(count) = unlocking.get_mut(&self.1) {
            *count -= 1;
            if *count == 0 {
                unlocking.remove(&self.1);
            }
        }
        self.0.released.notify_waiters();
    }
}

impl Table {
    /// Whether this client manages the locks of a file.
    pub(super) fn is_managed(&self, inode: InodeId) -> bool {
        let managed = self.managed.get(&inode);
        managed.is_some_and(|managed| managed.state != State::Asked)
    }

    pub(super) fn is_returning(&self, inode: InodeId) -> bool {
        let managed = self.managed.get(&inode);
        managed.is_some_and(|managed| managed.state == State::Returning)
    }

    /// Whether the server decides about a lock even if this client manages the file, because it may
    /// have granted it already.
    pub(super) fn must_ask(&self, holder: OwnerOnFile, lock: &FileLock) -> bool {
        let held = self.holders.get(&holder);
        held.is_some_and(|held| held.unanswered.has(lock)) && !self.is_returning(holder.0)
    }

    /// The state of a file for a change of its locks.
    fn state(&self, inode: InodeId, losses: u64, term: Option<u64>) -> Result<(), LocalLock> {
        match self.managed.get(&inode) {
            Some(managed) if managed.state == State::Returning => Err(LocalLock::Returning),
            Some(managed) if managed.is_granted() && managed.losses == losses => {
                let is_sure = term.is_some() && managed.term == term;
                if is_sure {
                    Ok(())
                } else {
                    Err(LocalLock::Unsure)
                }
            }
            _ => Err(LocalLock::Asks),
        }
    }

    /// A lock of another holder that conflicts with this one.
    fn in_the_way(&self, holder: OwnerOnFile, lock: &FileLock) -> Option<FileLock> {
        let others = self
            .holders_of(holder.0)
            .filter(|(other, _)| **other != holder);
        let mut locks = others.flat_map(|(_, held)| held.possible());
        locks.find(|held| held.conflicts(lock))
    }

    fn manages_not(&mut self, inode: InodeId, now: Instant) {
        self.managed.remove(&inode);
        if self.contended.len() >= CONTENDED_MAX {
            self.contended.retain(|_, since| *since + CONTENDED > now);
        }
        if self.contended.len() < CONTENDED_MAX {
            self.contended.insert(inode, now);
        }
    }

    /// The lock at the server has to be released. Returns its holder, whose release the caller
    /// begins.
    pub(super) fn end_managed(&mut self, inode: InodeId) -> Option<OwnerOnFile> {
        let managed = self.managed.remove(&inode)?;
        managed.kept.set(LocksRecord::IS_ENDING, true);
        let manager = (inode, MANAGER);
        self.ending.insert(manager, managed.kept);
        Some(manager)
    }
}

impl LockTable {
    /// The holders whose records at the server protect something. `has_data` says whether a file
    /// has unsent data.
    pub(crate) fn relied_on(
        &self,
        losses: u64,
        has_data: impl Fn(InodeId) -> bool,
    ) -> Vec<OwnerOnFile> {
        let table = self.table.lock();
        let managed = table
            .managed
            .iter()
            .filter(|(_, it)| !it.is_asked() && it.losses == losses);
        let managed: Vec<_> = managed.map(|(inode, _)| (*inode, MANAGER)).collect();
        let held = table.holders.iter().filter(|(_, it)| {
            it.is_stored && it.held.losses == losses && !it.held.locks.ranges().is_empty()
        });
        let (held, ending) = (
            Vec::from_iter(held.map(|(holder, _)| *holder)),
            Vec::from_iter(table.ending.keys().copied()),
        );
        drop(table);
        let stored = ending.into_iter().filter(|it| has_data(it.0)).chain(held);
        stored
            .filter(|it| managed.binary_search(&(it.0, MANAGER)).is_err())
            .chain(managed.iter().copied())
            .collect()
    }

    /// Notes that the server is about to be asked for the right to manage the locks of a file.
    /// Returns false if it must not be asked now.
    pub(crate) fn ask_to_manage(&self, inode: InodeId, losses: u64, now: Instant) -> bool {
        let table = &mut *self.table.lock();
        let contended = table.contended.get(&inode);
        let is_contended = contended.is_some_and(|since| *since + CONTENDED > now);
        let is_ending = table.ending.contains_key(&(inode, MANAGER));
        if is_contended || is_ending || table.managed.contains_key(&inode) {
            return false;
        }
        let locks = LocksRecord {
            holder: (inode, MANAGER),
            handles: Vec::new(),
            held: Held {
                losses,
                ..Held::default()
            },
            is_stored: true,
            unanswered: Vec::new(),
        };
        let managed = Managed {
            kept: table.handover.keep(Kind::Locks, &locks),
            is_wanted: false,
            losses,
            term: None,
            state: State::Asked,
        };
        table.managed.insert(inode, managed);
        true
    }

    /// The server has agreed. `term` is from before it was asked.
    pub(crate) fn manages(&self, inode: InodeId, term: Option<u64>) {
        let table = &mut *self.table.lock();
        let managed = table.managed.get_mut(&inode);
        // While the locks are being stored, none may be added.
        if let Some(managed) = managed.filter(|managed| managed.state != State::Returning) {
            managed.term = term;
            managed.set(State::Granted);
        }
    }

    /// Another client has got locks of a file that this one has managed. So the locks here are
    /// lost, unless they were stored at the server while it was asked. `right` is from before that.
    pub(crate) fn lose(&self, inode: InodeId, right: Right, now: Instant) {
        let table = &mut *self.table.lock();
        if table.state(inode, right.losses, right.term) != Err(LocalLock::Unsure) {
            return;
        }
        let all = (inode, LockOwner(0))..=(inode, LockOwner(u64::MAX));
        for (holder, held) in table.holders.range_mut(all) {
            held.held.losses = u64::MAX;
            held.keep(&table.handover, *holder);
        }
        table.manages_not(inode, now);
        self.released.notify_waiters();
    }

    /// Notes that a program releases a lock that the server knows. `None` while the locks of the
    /// file are being stored.
    pub(crate) fn begin_unlock(&self, inode: InodeId) -> Option<Unlocking<'_>> {
        let table = &mut *self.table.lock();
        if table.is_returning(inode) {
            return None;
        }
        *table.unlocking.entry(inode).or_default() += 1;
        Some(Unlocking(self, inode))
    }

    /// The server has refused, because another client uses locks of the file.
    pub(crate) fn manages_not(&self, inode: InodeId, now: Instant) {
        self.table.lock().manages_not(inode, now);
        self.released.notify_waiters();
    }

    /// This client does not manage the locks of a file any more. Returns the holder that the caller
    /// has to release.
    pub(crate) fn end_managed(&self, inode: InodeId) -> Option<OwnerOnFile> {
        let ended = self.table.lock().end_managed(inode);
        self.released.notify_waiters();
        ended
    }

    /// Like `end_managed`, but only if no program has locks of the file.
    pub(crate) fn end_unused(&self, inode: InodeId) -> Option<OwnerOnFile> {
        let table = &mut *self.table.lock_unless_idle()?;
        let is_used = table.holders_of(inode).next().is_some();
        let is_managed = table.managed.get(&inode).is_some_and(Managed::is_granted);
        (is_managed && !is_used).then(|| table.end_managed(inode))?
    }

    /// Whether this client manages the locks of a file, and there are none.
    pub(crate) fn is_unused(&self, inode: InodeId) -> bool {
        let table = self.table.lock();
        let is_managed = table.managed.get(&inode).is_some_and(Managed::is_granted);
        is_managed && table.locks(inode).next().is_none()
    }

    /// Whether the right to manage the locks of a file was lost, because this client was cut off
    /// from the cluster.
    pub(crate) fn has_lost_management(&self, inode: InodeId, losses: u64) -> bool {
        let table = self.table.lock();
        let managed = table.managed.get(&inode);
        managed.is_some_and(|managed| managed.is_granted() && managed.losses != losses)
    }

    /// Takes a lock without asking the server, if this client manages the locks of the file.
    pub(crate) fn lock_locally(
        &self,
        holder: OwnerOnFile,
        handle: HandleId,
        lock: FileLock,
        Right { losses, term }: Right,
    ) -> LocalLock {
        let table = &mut *self.table.lock();
        if let Err(result) = table.state(holder.0, losses, term) {
            return result;
        }
        if table.must_ask(holder, &lock) {
            return LocalLock::Asks;
        }
        if table.in_the_way(holder, &lock).is_some() {
            return LocalLock::InTheWay;
        }
        let held = table.holders.get(&holder);
        if held.is_some_and(|held| held.held.locks.ranges().len() >= RANGES_MAX - 1) {
            return LocalLock::TooMany;
        }
        table.change(holder, handle, losses, |held| held.held.locks.lock(lock));
        // A shared lock may have replaced an exclusive one.
        self.released.notify_waiters();
        LocalLock::Done
    }

    /// Releases locks without asking the server, if it does not know them.
    pub(crate) fn unlock_locally(&self, holder: OwnerOnFile, first: u64, last: u64) -> LocalLock {
        let table = &mut *self.table.lock();
        if table.is_returning(holder.0) {
            return LocalLock::Returning;
        }
        let held = table.holders.get_mut(&holder);
        let Some(held) = held.filter(|held| !held.is_stored) else {
            return LocalLock::Asks;
        };
        let mut left = held.held.locks.clone();
        left.unlock(first, last);
        if left.ranges().len() > RANGES_MAX {
            return LocalLock::TooMany;
        }
        held.held.locks = left;
        held.keep(&table.handover, holder);
        self.released.notify_waiters();
        LocalLock::Done
    }

    /// A lock of another program that conflicts with this one. `Err` if the server has to be asked.
    pub(crate) fn find_locally(
        &self,
        holder: OwnerOnFile,
        lock: &FileLock,
        Right { losses, term }: Right,
    ) -> Result<Option<FileLock>, LocalLock> {
        let table = self.table.lock();
        let found = table.in_the_way(holder, lock);
        match table.state(holder.0, losses, term) {
            // The server does not know this lock yet.
            Err(LocalLock::Unsure | LocalLock::Returning) if found.is_some() => Ok(found),
            Err(result) => Err(result),
            Ok(()) => Ok(found),
        }
    }

    /// Begins to store the locks of a file at the server.
    pub(crate) fn begin_return(&self, inode: InodeId) -> Return {
        let table = &mut *self.table.lock();
        let is_busy = table.unlocking.contains_key(&inode)
            || table
                .holders_of(inode)
                .any(|(_, held)| held.unanswered.is_any_under_way());
        match table.managed.get_mut(&inode) {
            Some(managed) if managed.is_granted() && is_busy => Return::Busy,
            Some(managed) if managed.is_granted() => {
                managed.set(State::Returning);
                Return::Begun
            }
            _ => Return::Nothing,
        }
    }

    /// The files whose locks the previous process was storing.
    pub(crate) fn returning(&self) -> Vec<InodeId> {
        let table = self.table.lock();
        let managed = table.managed.iter();
        let returning = managed.filter(|(_, managed)| managed.state == State::Returning);
        returning.map(|(inode, _)| *inode).collect()
    }

    /// Whether this client manages the locks of a file, or programs have locked it.
    pub(crate) fn manages_any(&self, inode: InodeId) -> bool {
        let table = self.table.lock();
        table.is_managed(inode) || table.locks(inode).next().is_some()
    }

    /// Another client needs a lock of a file.
    pub(crate) fn wants_return(&self, inode: InodeId) -> Wanted {
        let table = &mut *self.table.lock();
        match table.managed.get_mut(&inode) {
            Some(managed) if managed.is_asked() || managed.is_wanted => Wanted::Soon,
            Some(managed) => {
                managed.is_wanted = true;
                Wanted::Now
            }
            None if table.ending.contains_key(&(inode, MANAGER)) => Wanted::Soon,
            None => {
                table
                    .ending
                    .insert((inode, MANAGER), HandoverRecord::default());
                Wanted::Never
            }
        }
    }

    /// The locks could not be stored, and the server still has the lock of this client.
    pub(crate) fn keep_managing(&self, inode: InodeId) {
        if let Some(managed) = self.table.lock().managed.get_mut(&inode) {
            managed.set(State::Granted);
        }
        self.released.notify_waiters();
    }

    /// Whether the locks of a file are being stored.
    pub(crate) fn is_returning(&self, inode: InodeId) -> bool {
        self.table.lock().is_returning(inode)
    }

    /// All locks of a file.
    pub(crate) fn all(&self, inode: InodeId) -> Vec<(OwnerOnFile, FileLock)> {
        let table = self.table.lock();
        let holders = table.holders_of(inode);
        let locks = holders.flat_map(|(holder, held)| {
            let locks = held.held.locks.ranges().iter();
            locks.map(|lock| (*holder, *lock))
        });
        locks.collect()
    }

    /// The server knows the locks of a holder now.
    pub(crate) fn stored(&self, holder: OwnerOnFile) {
        let table = &mut *self.table.lock();
        if let Some(held) = table.holders.get_mut(&holder) {
            held.is_stored = true;
            held.keep(&table.handover, holder);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use common::env::Env;
    use types::{id::LockOwner, lock::LockMode};

    use super::*;

    const FILE: InodeId = InodeId(5);
    const TERM: Option<u64> = Some(3);

    fn right(losses: u64, term: Option<u64>) -> Right {
        Right { losses, term }
    }

    fn lock(first: u64, last: u64, mode: LockMode) -> FileLock {
        FileLock {
            first,
            last,
            mode,
            pid: 1,
        }
    }

    #[test]
    fn a_client_manages_locks_until_another_one_needs_them() {
        let (locks, now) = (LockTable::default(), Env::seeded(1).now());
        let holder = |owner| (FILE, LockOwner(owner));
        let take =
            |owner, lock| locks.lock_locally(holder(owner), HandleId(owner), lock, right(0, TERM));
        let (shared, exclusive) = (LockMode::Shared, LockMode::Exclusive);
        assert_eq!(take(1, lock(0, 9, shared)), LocalLock::Asks);
        assert!(locks.ask_to_manage(FILE, 0, now) && !locks.ask_to_manage(FILE, 0, now));
        // Meanwhile, another program has asked the server.
        let request = locks.request(holder(3), HandleId(3), lock(50, 59, exclusive), 0);
        locks.manages(FILE, TERM);
        assert!(
            locks
                .request(holder(4), HandleId(4), lock(60, 69, exclusive), 0)
                .is_none()
        );
        assert_eq!(take(1, lock(0, 9, shared)), LocalLock::Done);
        assert_eq!(take(2, lock(5, 5, shared)), LocalLock::Done);
        for (first, last) in [(9, 20), (50, 50)] {
            let taken = take(2, lock(first, last, exclusive));
            assert_eq!(taken, LocalLock::InTheWay);
        }
        assert_eq!(
            locks.find_locally(holder(2), &lock(0, 0, exclusive), right(0, TERM)),
            Ok(Some(lock(0, 9, shared)))
        );
        assert_eq!(locks.unlock_locally(holder(1), 0, 4), LocalLock::Done);
        // The server knows this one.
        assert_eq!(locks.unlock_locally(holder(3), 50, 59), LocalLock::Asks);
        // After this client was cut off, it must not rely on its right.
        assert!(locks.has_lost_management(FILE, 1) && !locks.has_lost_management(FILE, 0));
        assert_eq!(
            locks.lock_locally(
                holder(2),
                HandleId(2),
                lock(70, 70, exclusive),
                right(1, TERM)
            ),
            LocalLock::Asks
        );

        // The server may have given the right away before a new term.
        for term in [None, Some(4)] {
            let locked = locks.lock_locally(
                holder(2),
                HandleId(2),
                lock(70, 70, exclusive),
                right(0, term),
            );
            assert_eq!(locked, LocalLock::Unsure);
            // The server does not know it yet.
            let found = locks.find_locally(holder(2), &lock(5, 5, exclusive), right(0, term));
            assert_eq!(found, Ok(Some(lock(5, 9, shared))));
        }

        assert_eq!(locks.begin_return(FILE), Return::Busy);
        locks.taken(holder(3), HandleId(3), request.unwrap(), 0);
        let unlocking = locks.begin_unlock(FILE).unwrap();
        assert_eq!(locks.begin_return(FILE), Return::Busy);
        drop(unlocking);
        assert_eq!(locks.begin_return(FILE), Return::Begun);
        assert_eq!(locks.begin_return(FILE), Return::Nothing);
        assert!(locks.begin_unlock(FILE).is_none());
        // The answers to questions from before that change nothing.
        locks.manages(FILE, Some(4));
        locks.lose(FILE, right(0, Some(4)), now);
        assert_eq!(take(1, lock(30, 30, exclusive)), LocalLock::Returning);
        assert_eq!(locks.unlock_locally(holder(1), 0, 9), LocalLock::Returning);
        let all = locks.all(FILE);
        assert_eq!(all.len(), 3);
        all.iter().for_each(|(holder, _)| locks.stored(*holder));
        locks.manages_not(FILE, now);
        assert_eq!(take(1, lock(30, 30, exclusive)), LocalLock::Asks);
        assert!(locks.end(holder(1)) && locks.is_ending(holder(1)));
        assert!(!locks.ask_to_manage(FILE, 0, now + CONTENDED - Duration::from_secs(1)));
        assert!(locks.ask_to_manage(FILE, 0, now + CONTENDED));
    }

    #[test]
    fn locks_are_lost_if_another_client_has_got_some() {
        let (locks, now) = (LockTable::default(), Env::seeded(1).now());
        let holder = (FILE, LockOwner(1));
        assert!(locks.ask_to_manage(FILE, 0, now));
        locks.manages(FILE, TERM);
        let all = lock(0, u64::MAX, LockMode::Exclusive);
        let take = |term| locks.lock_locally(holder, HandleId(1), all, right(0, term));
        assert_eq!(
            (take(TERM), take(Some(4))),
            (LocalLock::Done, LocalLock::Unsure)
        );
        locks.lose(FILE, right(0, TERM), now);
        assert_eq!(take(Some(4)), LocalLock::Unsure);
        locks.lose(FILE, right(0, Some(4)), now);
        assert_eq!(take(Some(4)), LocalLock::Asks);
    }

    #[test]
    fn a_program_that_ends_leaves_nothing_for_the_server() {
        let (locks, now) = (LockTable::default(), Env::seeded(1).now());
        let (holder, handle) = ((FILE, LockOwner(1)), HandleId(7));
        assert!(locks.ask_to_manage(FILE, 0, now));
        locks.manages(FILE, TERM);
        let all = lock(0, u64::MAX, LockMode::Exclusive);
        assert_eq!(
            locks.lock_locally(holder, handle, all, right(0, TERM)),
            LocalLock::Done
        );
        assert_eq!(locks.end_unused(FILE), None);
        assert_eq!(locks.end_handle(handle), []);
        assert!(!locks.is_ending(holder) && locks.manages_any(FILE));
        assert_eq!(locks.end_unused(FILE), Some((FILE, MANAGER)));
        // Until the server knows it.
        assert!(!locks.ask_to_manage(FILE, 0, now));
        locks.ended((FILE, MANAGER));
        assert!(locks.ask_to_manage(FILE, 0, now) && !locks.manages_any(FILE));
        assert_eq!(locks.end_all(), [(FILE, MANAGER)]);
    }
}
