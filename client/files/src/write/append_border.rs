//! The right to append where one chunk ends and the next one begins.
//!
//! A chain takes an append only at the end of the chunk, so appends of several clients inside of a
//! chunk never mix. A record that crosses a border is written with two updates, and another client
//! could append to the new chunk between them. So each client that appends across a border, or at a
//! border, first takes a lock at the metadata server. It lies behind all bytes that programs can
//! lock. Its holder renews it, and the server ends it if that stops (protocol HI10).

use std::{sync::Arc, time::Duration};

use tokio::sync::watch;
use types::{
    lock::{BORDER, BORDER_OWNER},
    rpc::meta::LockChange,
    status::{Status, StatusCode},
    user::Identity,
};

use crate::{
    locks::{requests::LockRequests, table::OwnerOnFile},
    tables::open_file::OpenFile,
};

const TAKE: LockChange = LockChange::Lock(BORDER);
/// The server ends the lock after five such periods without a renewal.
const RENEW_EVERY: Duration = Duration::from_secs(1);
/// The pause before the lock is requested again.
const PAUSE: Duration = Duration::from_millis(20);

/// The lock that lets one client at a time append across the border of two chunks. The lock is
/// released in the background when this is dropped.
#[derive(Debug)]
pub(crate) struct Border<'a> {
    locks: &'a Arc<LockRequests>,
    pub(crate) file: &'a OpenFile,
    /// Set once the lock is requested. It tells the task that keeps the lock whether it was
    /// granted.
    is_held: Option<watch::Sender<bool>>,
}

impl<'a> Border<'a> {
    pub(crate) fn new(locks: &'a Arc<LockRequests>, file: &'a OpenFile) -> Self {
        Self {
            locks,
            file,
            is_held: None,
        }
    }

    /// Takes the lock if `length` bytes at `end` need it.
    ///
    /// # Errors
    /// When the lock is not granted within the time limit of the operation.
    pub(crate) async fn lock(&mut self, end: u64, length: usize) -> Result<(), Status> {
        if self.is_held.is_some() || !needs_lock(end, length, self.file.layout.chunk_size) {
            return Ok(());
        }
        let (locks, holder) = (self.locks, (self.file.inode, BORDER_OWNER));
        let (env, table) = (locks.ctx.env(), &locks.table);
        let turn = self.file.border.clone().lock_owned().await;
        // A previous process may have left the lock. Then this append takes it over, unless its
        // release has begun.
        let mut left = table.take_ending(holder);
        while left.is_none() && table.is_ending(holder) {
            env.sleep(PAUSE).await;
            left = table.take_ending(holder);
        }
        let record = left.unwrap_or_else(|| table.keep_own(holder));
        let is_held = self.is_held.insert(watch::Sender::new(false));
        let keeping = keep(locks.clone(), holder, is_held.subscribe());
        locks
            .ctx
            .background
            .start(env, "append-border", async move {
                keeping.await;
                drop((turn, record));
            });
        loop {
            match locks
                .change_lock(&Identity::of_client(), holder, TAKE)
                .await
            {
                Err(status) if status.code == StatusCode::Locked => env.sleep(PAUSE).await,
                taken => return taken.map(|()| is_held.send_modify(|it| *it = true)),
            }
        }
    }
}

/// Renews the lock until its append has ended, and then releases it. One task does both, so that no
/// renewal follows the release.
async fn keep(locks: Arc<LockRequests>, holder: OwnerOnFile, mut is_held: watch::Receiver<bool>) {
    if is_held.changed().await.is_ok() {
        while locks
            .ctx
            .env()
            .timeout(RENEW_EVERY, is_held.changed())
            .await
            .is_err()
        {
            if let Err(status) = locks
                .change_lock(&Identity::of_client(), holder, TAKE)
                .await
            {
                tracing::warn!(inode = %holder.0, %status, "cannot renew the lock of an append, so appends of other clients may split it");
            }
        }
    }
    locks
        .release(holder, LockChange::Unlock(BORDER.first, BORDER.last))
        .await;
}

/// Whether one chunk ends at this offset and the next one begins.
pub(crate) fn is_border(offset: u64, chunk_size: u32) -> bool {
    offset > 0 && offset.is_multiple_of(u64::from(chunk_size.max(1)))
}

/// Whether an append touches the border between two chunks.
fn needs_lock(end: u64, length: usize, chunk_size: u32) -> bool {
    let size = u64::from(chunk_size.max(1));
    is_border(end, chunk_size) || end % size + length as u64 > size
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn appends_inside_of_a_chunk_need_no_lock() {
        let needs = |end, length| needs_lock(end, length, 100);
        assert!(!needs(0, 100) && !needs(1, 99) && !needs(150, 50));
        assert!(needs(0, 101) && needs(1, 100) && needs(100, 1) && needs(150, 51));
    }
}
