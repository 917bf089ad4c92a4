//! The right to append where one chunk ends and the next one begins.
//!
//! A chain takes an append only at the end of the chunk, so appends of several clients inside of a
//! chunk never mix. A record that crosses a border is written with two updates, and another client
//! could append to the new chunk between them. So each client that appends across a border, or at a
//! border, first takes a lock at the metadata server. It lies behind all bytes that programs can
//! lock. If the client dies, the lock ends with its session.

use std::{sync::Arc, time::Duration};

use handover::HandoverRecord;
use tokio::sync::OwnedMutexGuard;
use types::{
    lock::{FileLock, LockMode},
    rpc::meta::{AwaitLock, GetLockRequest, LockChange},
    status::{Status, StatusCode},
    user::Identity,
};

use crate::{
    lock_requests::{BORDER_OWNER, LockRequests},
    tables::{lock_table::OwnerOnFile, open_file::OpenFile},
};

/// The byte that is locked.
const BYTE: u64 = u64::MAX;
const LOCK: FileLock = FileLock {
    first: BYTE,
    last: BYTE,
    mode: LockMode::Exclusive,
    pid: 0,
};
/// If the lock is not free after this time, the client that holds it has probably died. Then the
/// append does without the lock: it is better that one record may be split than that programs on
/// all other hosts wait for minutes.
const LOCK_LIMIT: Duration = Duration::from_secs(2);
/// The pause after the metadata server could not tell when the lock is free.
const PAUSE: Duration = Duration::from_millis(20);

/// The lock that lets one client at a time append across the border of two chunks. The lock is
/// released in the background when this is dropped.
#[derive(Debug)]
pub(crate) struct Border<'a> {
    locks: &'a Arc<LockRequests>,
    pub(crate) file: &'a OpenFile,
    /// Set while the lock is held, or may be.
    lock: Option<(OwnedMutexGuard<()>, HandoverRecord)>,
}

impl<'a> Border<'a> {
    pub(crate) fn new(locks: &'a Arc<LockRequests>, file: &'a OpenFile) -> Self {
        Self {
            locks,
            file,
            lock: None,
        }
    }

    /// Takes the lock if `length` bytes at `end` need it.
    ///
    /// # Errors
    /// When the metadata server does not answer in time.
    pub(crate) async fn lock(&mut self, end: u64, length: usize) -> Result<(), Status> {
        if self.lock.is_some() || !needs_lock(end, length, self.file.layout.chunk_size) {
            return Ok(());
        }
        let (locks, own, holder) = (self.locks, Identity::of_client(), self.holder());
        let turn = self.file.border.clone().lock_owned().await;
        // A previous process may have left the lock. Then this append takes it over, unless its
        // release has begun.
        let mut left = locks.ctx.lock_table.take_ending(holder);
        while left.is_none() && locks.ctx.lock_table.is_ending(holder) {
            locks.ctx.env().sleep(PAUSE).await;
            left = locks.ctx.lock_table.take_ending(holder);
        }
        let kept = left.unwrap_or_else(|| locks.ctx.lock_table.keep_own(holder));
        self.lock = Some((turn, kept));
        let until = locks.ctx.env().now() + LOCK_LIMIT;
        loop {
            let locked = locks.change_lock(&own, holder, LockChange::Lock(LOCK));
            match locked.await {
                Err(status) if status.code == StatusCode::Locked => {}
                locked => return locked,
            }
            if locks.ctx.env().now() >= until {
                return Ok(());
            }
            let request = GetLockRequest {
                inode: self.file.inode,
                owner: BORDER_OWNER,
                lock: LOCK,
            };
            let free = locks
                .ctx
                .ask_owner::<AwaitLock>(&own, self.file.inode, &request);
            if let Ok(Err(_)) = locks.ctx.env().timeout_at(until, free).await {
                locks.ctx.env().sleep(PAUSE).await;
            }
        }
    }

    fn holder(&self) -> OwnerOnFile {
        (self.file.inode, BORDER_OWNER)
    }
}

impl Drop for Border<'_> {
    fn drop(&mut self) {
        if let Some(lock) = self.lock.take() {
            let (locks, holder) = (self.locks.clone(), self.holder());
            let background = &self.locks.ctx.background;
            background.start(self.locks.ctx.env(), "append-border", async move {
                locks.release(holder, LockChange::Unlock(BYTE, BYTE)).await;
                drop(lock);
            });
        }
    }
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
