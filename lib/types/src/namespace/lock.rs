//! Advisory locks on ranges of a file, as set by fcntl(2) and flock(2) (protocol N9).

use serde::{Deserialize, Serialize};

use crate::{codec::Versioned, id::LockOwner};

/// The most locked ranges of one owner in one file.
pub const RANGES_MAX: usize = 1024;

/// The owner of the lock with which a client manages the locks of a file by itself (protocol LE9).
/// It does not conflict with other locks of this client.
pub const MANAGER: LockOwner = LockOwner(u64::MAX - 1);

/// That lock. It leaves out the last byte, with which clients order their appends.
pub const MANAGED: FileLock = FileLock {
    first: 0,
    last: u64::MAX - 1,
    mode: LockMode::Exclusive,
    pid: 0,
};

/// The owner of the lock for appends across the border of two chunks (protocol HI10). The appends
/// of one client take turns.
pub const BORDER_OWNER: LockOwner = LockOwner(u64::MAX);

/// That lock. No process holds it, so the server uses `pid` to count the seconds for which another
/// client has waited since it was taken or renewed.
pub const BORDER: FileLock = FileLock {
    first: u64::MAX,
    last: u64::MAX,
    mode: LockMode::Exclusive,
    pid: 0,
};

/// Whether other owners can lock the same range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockMode {
    /// F_RDLCK, LOCK_SH: other owners can have shared locks.
    Shared,
    /// F_WRLCK, LOCK_EX: no other owner can have a lock.
    Exclusive,
}

/// A locked range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileLock {
    /// The first byte.
    pub first: u64,
    /// The last byte. It can be beyond the end of the file.
    pub last: u64,
    /// Shared or exclusive.
    pub mode: LockMode,
    /// The pid of the process that took the lock, on its own machine.
    pub pid: u32,
}

impl FileLock {
    /// Whether two owners cannot hold these locks at the same time.
    pub fn conflicts(&self, other: &Self) -> bool {
        let exclusive = self.mode == LockMode::Exclusive || other.mode == LockMode::Exclusive;
        exclusive && self.first <= other.last && other.first <= self.last
    }
}

/// The locks of one owner on one file. The ranges are sorted and do not overlap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnedLocks(Vec<FileLock>);

impl Versioned for OwnedLocks {
    const VERSION: u16 = 1;
}

impl OwnedLocks {
    /// The ranges.
    pub fn ranges(&self) -> &[FileLock] {
        &self.0
    }

    /// Adds a lock. It replaces the owner's locks in its range.
    pub fn lock(&mut self, lock: FileLock) {
        self.unlock(lock.first, lock.last);
        let position = self.0.partition_point(|held| held.first < lock.first);
        self.0.insert(position, lock);
        // Adjacent locks with the same mode and pid are merged.
        self.0.dedup_by(|next, held| {
            let joins = held.last.checked_add(1) == Some(next.first)
                && (held.mode, held.pid) == (next.mode, next.pid);
            if joins {
                held.last = next.last;
            }
            joins
        });
    }

    /// Releases a range. Parts of locks outside of it are kept.
    pub fn unlock(&mut self, first: u64, last: u64) {
        let mut left = Vec::with_capacity(self.0.len() + 1);
        for held in self.0.drain(..) {
            if held.last < first || last < held.first {
                left.push(held);
                continue;
            }
            if held.first < first {
                let last = first - 1;
                left.push(FileLock { last, ..held });
            }
            if last < held.last {
                let first = last + 1;
                left.push(FileLock { first, ..held });
            }
        }
        self.0 = left;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn lock(first: u64, last: u64, mode: LockMode) -> FileLock {
        FileLock {
            first,
            last,
            mode,
            pid: 1,
        }
    }

    /// Tries every sequence of three changes on a file of five bytes, and compares the result with
    /// one mode per byte.
    #[test]
    fn ranges_match_a_model_with_one_mode_per_byte() {
        const BYTES: u64 = 5;
        let modes = [None, Some(LockMode::Shared), Some(LockMode::Exclusive)];
        let ranges = (0..BYTES).flat_map(|first| (first..BYTES).map(move |last| (first, last)));
        let changes: Vec<_> = ranges
            .flat_map(|(first, last)| modes.map(|mode| (first, last, mode)))
            .collect();
        let count = changes.len();
        for number in 0..count.pow(3) {
            let mut locks = OwnedLocks::default();
            let mut bytes = BTreeMap::new();
            for position in 0..3 {
                let (first, last, mode) = changes[number / count.pow(position) % count];
                match mode {
                    Some(mode) => locks.lock(lock(first, last, mode)),
                    None => locks.unlock(first, last),
                }
                bytes.extend((first..=last).map(|byte| (byte, mode)));
            }
            bytes.retain(|_, mode| mode.is_some());
            let held = locks.ranges().iter();
            let found =
                held.flat_map(|held| (held.first..=held.last).map(|byte| (byte, Some(held.mode))));
            assert!(found.eq(bytes), "{locks:?}");
            let joins = |pair: &[FileLock]| {
                pair[0].last + 1 == pair[1].first && pair[0].mode == pair[1].mode
            };
            assert!(!locks.ranges().windows(2).any(joins), "{locks:?}");
        }
    }

    #[test]
    fn a_lock_can_end_at_the_highest_offset() {
        let mut locks = OwnedLocks::default();
        locks.lock(lock(0, u64::MAX, LockMode::Shared));
        locks.lock(lock(10, u64::MAX, LockMode::Exclusive));
        locks.unlock(0, 3);
        let expected = [
            lock(4, 9, LockMode::Shared),
            lock(10, u64::MAX, LockMode::Exclusive),
        ];
        assert_eq!(locks.ranges(), expected);
    }

    #[test]
    fn only_shared_locks_share() {
        let (shared, exclusive) = (LockMode::Shared, LockMode::Exclusive);
        assert!(!lock(0, 9, shared).conflicts(&lock(0, 9, shared)));
        assert!(lock(0, 9, shared).conflicts(&lock(9, 9, exclusive)));
        assert!(lock(9, 20, exclusive).conflicts(&lock(0, 9, shared)));
        assert!(!lock(0, 9, exclusive).conflicts(&lock(10, 20, exclusive)));
    }
}
