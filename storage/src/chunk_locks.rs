//! One lock for each chunk, so that updates of a chunk run one after the other (protocol W3). A
//! lock exists only while it is held or waited for.

use std::{collections::BTreeMap, sync::Arc};

use common::sync::Mutex;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};
use types::{chunk::ChunkId, id::InodeId};

type Locks = Arc<Mutex<BTreeMap<ChunkId, Arc<AsyncMutex<()>>>>>;

/// The chunk locks of one target. Waiters get a lock in the order in which they asked for it.
#[derive(Clone, Debug, Default)]
pub(crate) struct ChunkLocks(Locks);

/// The right to change one chunk, until it is dropped.
#[derive(Debug)]
pub(crate) struct ChunkLock {
    // Dropped before the user, which checks whether anything else still needs the lock.
    _held: OwnedMutexGuard<()>,
    _user: User,
}

/// A task that holds the lock or waits for it. The last one removes the lock, also when it gives up
/// waiting.
#[derive(Debug)]
struct User {
    id: ChunkId,
    locks: Locks,
    lock: Option<Arc<AsyncMutex<()>>>,
}

impl ChunkLocks {
    /// Waits for the lock of a chunk.
    pub(crate) async fn take(&self, id: ChunkId) -> ChunkLock {
        let lock = self.0.lock().entry(id).or_default().clone();
        let user = User {
            id,
            locks: self.0.clone(),
            lock: Some(lock.clone()),
        };
        let held = lock.lock_owned().await;
        ChunkLock {
            _held: held,
            _user: user,
        }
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

impl Drop for User {
    fn drop(&mut self) {
        let mut locks = self.locks.lock();
        self.lock = None;
        if locks
            .get(&self.id)
            .is_some_and(|lock| Arc::strong_count(lock) == 1)
        {
            locks.remove(&self.id);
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
}
