//! One lock for each chunk, so that updates of a chunk run one after the other (protocol W3). A
//! lock exists only while it is held or waited for.

use std::collections::{BTreeMap, VecDeque, btree_map::Entry};

use common::sync::Mutex;
use tokio::sync::oneshot;
use types::{chunk::ChunkId, id::InodeId};

/// The chunk locks of one target. Waiters get a lock in the order in which they asked for it.
#[derive(Debug, Default)]
pub(crate) struct ChunkLocks(Mutex<BTreeMap<ChunkId, Waiters>>);

/// Those who wait for a lock that is held.
type Waiters = VecDeque<oneshot::Sender<()>>;

/// The right to change one chunk, until it is dropped.
#[derive(Debug)]
pub(crate) struct ChunkLock<'a> {
    locks: &'a ChunkLocks,
    id: ChunkId,
}

/// A place in the queue of a lock. It may be dropped at any time.
struct Waiter<'a> {
    locks: &'a ChunkLocks,
    id: ChunkId,
    handover: oneshot::Receiver<()>,
}

impl ChunkLocks {
    /// Takes the lock of a chunk if it is free.
    pub(crate) fn try_take(&self, id: ChunkId) -> Option<ChunkLock<'_>> {
        let mut locks = self.0.lock();
        let Entry::Vacant(free) = locks.entry(id) else {
            return None;
        };
        free.insert(Waiters::new());
        Some(ChunkLock { locks: self, id })
    }

    /// Waits for the lock of a chunk.
    pub(crate) async fn take(&self, id: ChunkId) -> ChunkLock<'_> {
        let (sender, handover) = oneshot::channel();
        match self.0.lock().entry(id) {
            Entry::Vacant(free) => {
                free.insert(Waiters::new());
                return ChunkLock { locks: self, id };
            }
            Entry::Occupied(held) => {
                let waiters = held.into_mut();
                // Before the queue grows, so that those who gave up cannot fill the memory.
                if waiters.len() == waiters.capacity() {
                    waiters.retain(|it| !it.is_closed());
                }
                waiters.push_back(sender);
            }
        }
        let locks = self;
        let mut waiter = Waiter {
            locks,
            id,
            handover,
        };
        let handover = (&mut waiter.handover).await;
        handover.expect("a queue keeps the sender of each waiter");
        ChunkLock { locks, id }
    }

    /// Passes a lock on to the first one who still waits, or removes it.
    fn release(&self, id: ChunkId) {
        let mut locks = self.0.lock();
        let Entry::Occupied(mut held) = locks.entry(id) else {
            unreachable!("a lock that is held has an entry");
        };
        while let Some(waiter) = held.get_mut().pop_front() {
            if waiter.send(()).is_ok() {
                return;
            }
        }
        held.remove();
    }

    /// The chunks of a file whose locks are held or waited for.
    pub(crate) fn of_file(&self, inode: InodeId) -> Vec<ChunkId> {
        let (locks, chunks) = (
            self.0.lock(),
            ChunkId { inode, index: 0 }..ChunkId::marker(inode),
        );
        locks.range(chunks).map(|(chunk, _)| *chunk).collect()
    }

    #[cfg(test)]
    fn len(&self) -> usize {
        self.0.lock().len()
    }
}

impl Drop for ChunkLock<'_> {
    fn drop(&mut self) {
        self.locks.release(self.id);
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.handover.close();
        // It has got the lock, and has not noticed that.
        if self.handover.try_recv().is_ok() {
            self.locks.release(self.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use common::env::Env;
    use types::id::InodeId;

    use super::*;

    fn id(index: u32) -> ChunkId {
        ChunkId {
            inode: InodeId(1),
            index,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn updates_of_one_chunk_wait_for_each_other_and_others_do_not() {
        let (env, locks) = (Env::seeded(1), ChunkLocks::default());
        let first = locks.take(id(1)).await;
        let _other = locks.take(id(2)).await;
        let wait = env.timeout(Duration::from_secs(1), locks.take(id(1))).await;
        assert!(wait.is_err());
        drop(first);
        let second = env.timeout(Duration::from_secs(1), locks.take(id(1))).await;
        assert!(second.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn no_lock_is_left_by_holders_or_waiters_that_gave_up() {
        let (env, locks) = (Env::seeded(1), ChunkLocks::default());
        let held = locks.take(id(1)).await;
        let gave_up = env.timeout(Duration::from_millis(1), locks.take(id(1)));
        assert!(gave_up.await.is_err());
        assert_eq!(locks.len(), 1);
        drop(held);
        assert_eq!(locks.len(), 0);
    }

    #[tokio::test]
    async fn a_waiter_that_gives_up_at_its_turn_passes_the_lock_on() {
        let locks = ChunkLocks::default();
        let held = locks.try_take(id(1)).unwrap();
        let [mut first, mut second] = [(); 2].map(|()| Box::pin(locks.take(id(1))));
        assert!(futures::poll!(&mut first).is_pending());
        assert!(futures::poll!(&mut second).is_pending());
        drop(held);
        assert!(futures::poll!(&mut second).is_pending() && locks.try_take(id(1)).is_none());
        drop(first);
        assert!(futures::poll!(&mut second).is_ready());
        assert_eq!(locks.len(), 0);
    }
}
