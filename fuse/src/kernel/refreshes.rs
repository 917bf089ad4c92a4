//! Refreshing the kernel's cache after writes that have bypassed it. Writes to one file that end at
//! about the same time share a notification of the kernel.

use std::{
    collections::hash_map::Entry,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use common::sync::{Mutex, Sharded};
use rustc_hash::FxHashMap;
use types::id::InodeId;

/// The files that are being refreshed.
#[derive(Debug, Default)]
pub(crate) struct Refreshes(Sharded<Mutex<FxHashMap<InodeId, Arc<Refresh>>>>);

#[derive(Debug, Default)]
struct Refresh {
    /// How many writes have ended.
    ended: AtomicU64,
    /// How many of them had ended when the last complete refresh began. Locked during a refresh.
    covered: tokio::sync::Mutex<u64>,
}

impl Refreshes {
    /// Returns when a refresh of the file has ended that began after this call. `refresh` is run if
    /// no other call has done so.
    pub(crate) async fn share(&self, inode: InodeId, refresh: impl Future<Output = ()>) {
        let shard = self.0.of(inode.0);
        let known = shard.lock().entry(inode).or_default().clone();
        let number = known.ended.fetch_add(1, Ordering::SeqCst) + 1;
        let mut covered = known.covered.lock().await;
        if *covered < number {
            let ended = known.ended.load(Ordering::SeqCst);
            refresh.await;
            *covered = ended;
        }
        drop(covered);
        drop(known);
        let mut all = shard.lock();
        if let Entry::Occupied(known) = all.entry(inode)
            && Arc::strong_count(known.get()) == 1
        {
            known.remove();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use common::env::Env;
    use futures::future::join_all;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn writes_that_end_during_a_refresh_share_the_next_one() {
        let (env, refreshes, count) = (Env::seeded(1), Refreshes::default(), AtomicU64::new(0));
        let refresh = || async {
            count.fetch_add(1, Ordering::Relaxed);
            env.sleep(Duration::from_secs(1)).await;
        };
        let file = InodeId(5);
        join_all((0..9).map(|_| refreshes.share(file, refresh()))).await;
        // The first refresh began when the other writes had not ended.
        assert_eq!(count.load(Ordering::Relaxed), 2);
        refreshes.share(file, refresh()).await;
        assert_eq!(count.load(Ordering::Relaxed), 3);
        assert!(refreshes.0.all().all(|it| it.lock().is_empty()));
    }
}
