//! Locks that a holder has requested from the server, without an answer: the request is under way,
//! has timed out, or was made by the previous process (protocol HD3). The server may have granted
//! them, so this client gives no conflicting lock to another program. But the holder does not have
//! them, and only the server can say whether it gets them.

use std::sync::Arc;

use types::lock::{FileLock, OwnedLocks};

/// A request that is under way. If it is dropped, its lock stays unanswered.
#[derive(Debug)]
pub(crate) struct LockRequest(Arc<FileLock>);

/// The locks that one owner has requested, and that the server may or may not have granted. Each
/// `LockRequest` has a reference to its entry.
#[derive(Debug, Default)]
pub(super) struct Unanswered(Vec<Arc<FileLock>>);

fn is_under_way(entry: &Arc<FileLock>) -> bool {
    Arc::strong_count(entry) > 1
}

/// Processes that share an open file are one holder, so their ids do not count.
fn is_same(one: &FileLock, other: &FileLock) -> bool {
    (one.first, one.last, one.mode) == (other.first, other.last, other.mode)
}

impl Unanswered {
    pub(super) fn of(locks: Vec<FileLock>) -> Self {
        Self(locks.into_iter().map(Arc::new).collect())
    }

    pub(super) fn locks(&self) -> impl Iterator<Item = FileLock> {
        self.0.iter().map(|entry| **entry)
    }

    pub(super) fn has(&self, lock: &FileLock) -> bool {
        self.0.iter().any(|entry| is_same(entry, lock))
    }

    pub(super) fn is_any_under_way(&self) -> bool {
        self.0.iter().any(is_under_way)
    }

    /// The new request replaces those for the same lock that were given up.
    pub(super) fn begin(&mut self, lock: FileLock) -> LockRequest {
        self.0
            .retain(|entry| is_under_way(entry) || !is_same(entry, &lock));
        let entry = Arc::new(lock);
        self.0.push(entry.clone());
        LockRequest(entry)
    }

    /// The server has answered. Returns the lock of the request.
    pub(super) fn end(&mut self, LockRequest(own): LockRequest) -> FileLock {
        self.0.retain(|entry| !Arc::ptr_eq(entry, &own));
        *own
    }

    /// The server has released a range. A request that is under way may still lock it.
    pub(super) fn unlock(&mut self, first: u64, last: u64) {
        for entry in Vec::from_iter(self.0.extract_if(.., |entry| !is_under_way(entry))) {
            let mut left = OwnedLocks::default();
            left.lock(*entry);
            left.unlock(first, last);
            self.0.extend(left.ranges().iter().copied().map(Arc::new));
        }
    }
}
