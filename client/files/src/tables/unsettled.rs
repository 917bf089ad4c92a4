//! The files and directories with a change whose program has ended before its outcome was known.
//! Later operations on them wait, because that change could otherwise undo theirs (protocol HM6).

use std::{collections::BTreeSet, sync::Arc};

use common::sync::Mutex;
use tokio::sync::{Notify, mpsc, oneshot};
use types::id::InodeId;

/// Has an inode once for each such change.
#[derive(Debug, Default)]
pub(crate) struct Unsettled {
    inodes: Mutex<Vec<InodeId>>,
    settled: Notify,
    /// The writes that were taken from rings, which are numbered, and the last number.
    writes: Mutex<(BTreeSet<(InodeId, u64)>, u64)>,
}

/// Later operations on an inode wait until this is dropped.
#[derive(Debug)]
pub struct HeldBack(Arc<Unsettled>, InodeId);

/// No lock of a file is released until this is dropped.
#[derive(Debug)]
pub struct RingWrite(Arc<Unsettled>, (InodeId, u64));

/// The rings through which one program writes.
#[derive(Debug, Default)]
pub struct WriteRings(Mutex<Vec<mpsc::Sender<Barrier>>>);

/// A ring drops this when it has begun all requests that it had on receiving it, or has ended.
pub type Barrier = oneshot::Sender<()>;

impl WriteRings {
    /// Adds a ring, until the result is closed.
    pub fn add(&self) -> mpsc::Receiver<Barrier> {
        let ((sender, barriers), mut rings) = (mpsc::channel(256), self.0.lock());
        rings.retain(|ring| !ring.is_closed());
        rings.push(sender);
        barriers
    }

    /// Waits until each write that is in a ring now has its [`RingWrite`], or will never begin.
    pub(crate) async fn until_begun(&self) {
        let rings = self.0.lock().clone();
        for ring in rings {
            let (barrier, dropped) = oneshot::channel();
            if ring.send(barrier).await.is_ok() {
                let _dropped = dropped.await;
            }
        }
    }
}

impl Unsettled {
    pub(crate) fn add_write(self: &Arc<Self>, inode: InodeId) -> RingWrite {
        let (writes, last) = &mut *self.writes.lock();
        *last += 1;
        writes.insert((inode, *last));
        RingWrite(self.clone(), (inode, *last))
    }

    /// Waits for the writes of rings that have begun so far.
    pub(crate) async fn until_written(&self, inode: InodeId) {
        let last = self.writes.lock().1;
        loop {
            let settled = self.settled.notified();
            if self.first_write(inode).is_none_or(|first| first > last) {
                return;
            }
            settled.await;
        }
    }

    /// The number of the oldest write of a ring.
    fn first_write(&self, inode: InodeId) -> Option<u64> {
        Some(
            self.writes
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

impl Drop for RingWrite {
    fn drop(&mut self) {
        self.0.writes.lock().0.remove(&self.1);
        self.0.settled.notify_waiters();
    }
}
