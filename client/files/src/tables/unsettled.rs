//! The files and directories with a change whose program has ended before its outcome was known.
//! Later operations on them wait, because that change could otherwise undo theirs (protocol HM6).

use std::{collections::BTreeSet, sync::Arc};

use common::sync::Mutex;
use tokio::sync::Notify;
use types::id::InodeId;

/// Has an inode once for each such change.
#[derive(Debug, Default)]
pub(crate) struct Unsettled {
    inodes: Mutex<Vec<InodeId>>,
    settled: Notify,
    /// The writes of rings under a lock, which are numbered in their order, and the last number.
    locked: Mutex<(BTreeSet<(InodeId, u64)>, u64)>,
}

/// Later operations on an inode wait until this is dropped.
#[derive(Debug)]
pub struct HeldBack(Arc<Unsettled>, InodeId);

/// No lock of a file is released until this is dropped.
#[derive(Debug)]
pub struct LockedWrite(Arc<Unsettled>, (InodeId, u64));

impl Unsettled {
    pub(crate) fn add_locked(self: &Arc<Self>, inode: InodeId) -> LockedWrite {
        let (writes, last) = &mut *self.locked.lock();
        *last += 1;
        writes.insert((inode, *last));
        LockedWrite(self.clone(), (inode, *last))
    }

    /// Waits for the writes under a lock that have begun so far.
    pub(crate) async fn until_written(&self, inode: InodeId) {
        let last = self.locked.lock().1;
        loop {
            let settled = self.settled.notified();
            if self.first_locked(inode).is_none_or(|first| first > last) {
                return;
            }
            settled.await;
        }
    }

    /// The number of the oldest write under a lock.
    pub(crate) fn first_locked(&self, inode: InodeId) -> Option<u64> {
        Some(
            self.locked
                .lock()
                .0
                .range((inode, 0)..=(inode, u64::MAX))
                .next()?
                .1,
        )
    }

    pub(crate) fn add(self: &Arc<Self>, inode: InodeId) -> HeldBack {
        self.inodes.lock().push(inode);
        HeldBack(self.clone(), inode)
    }

    pub(crate) fn has(&self, inode: InodeId) -> bool {
        self.inodes.lock().contains(&inode)
    }

    pub(crate) async fn until_settled(&self, inode: InodeId) {
        loop {
            let settled = self.settled.notified();
            if !self.has(inode) {
                return;
            }
            settled.await;
        }
    }
}

impl Drop for HeldBack {
    fn drop(&mut self) {
        let mut inodes = self.0.inodes.lock();
        let index = inodes.iter().position(|it| *it == self.1);
        inodes.swap_remove(index.expect("each one has an entry"));
        self.0.settled.notify_waiters();
    }
}

impl Drop for LockedWrite {
    fn drop(&mut self) {
        self.0.locked.lock().0.remove(&self.1);
        self.0.settled.notify_waiters();
    }
}
