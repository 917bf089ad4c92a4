//! The files and directories with a change whose program has ended before its outcome was known.
//! Later operations on them wait, because that change could otherwise undo theirs (protocol HM6).

use std::sync::Arc;

use common::sync::Mutex;
use tokio::sync::Notify;
use types::id::InodeId;

/// Has an inode once for each such change.
#[derive(Debug, Default)]
pub(crate) struct Unsettled {
    inodes: Mutex<Vec<InodeId>>,
    settled: Notify,
}

/// Later operations on an inode wait until this is dropped.
#[derive(Debug)]
pub struct HeldBack(Arc<Unsettled>, InodeId);

impl Unsettled {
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
