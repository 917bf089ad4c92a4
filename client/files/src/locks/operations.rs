//! The operations of programs on locks. The parent module says how they work.

use common::{env::Mistake, trace};
use futures::future::BoxFuture;
use types::{
    id::{InodeId, LockOwner},
    inode::Inode,
    lock::FileLock,
    rpc::meta::{GetLock, GetLockRequest, LockChange},
    status::{Status, StatusCode},
    user::Identity,
};

use super::{
    OnConflict,
    managed::{locked, too_many},
    table::LocalLock,
};
use crate::{FileSystem, operation, tables::handles::HandleId};

/// How often a lock that must not wait is tried again because the program that had it has closed
/// the file.
const CLOSES_MAX: u32 = 3;

/// The last byte that programs can lock (OFFSET_MAX of Linux).
const LAST_BYTE: u64 = i64::MAX.unsigned_abs();

impl FileSystem {
    /// Takes a lock for `owner` on the file of an open handle. From then on, reads find what other
    /// clients have written before. Returns the attributes of the file from after that moment, if a
    /// server was asked.
    ///
    /// The lock ends with `unlock`, when the owner closes the file (`flush`), or when the last
    /// handle is closed through which the owner took locks.
    ///
    /// # Errors
    /// `Locked`, `Cancelled`, `LockLimit`; `BadSession` when the handle is closed; `Stale` when an
    /// earlier lock of the file has ended because this client was cut off from the cluster, and the
    /// program that had it, which can be another one, has not released it.
    pub fn lock<'a>(
        &'a self,
        handle: HandleId,
        owner: LockOwner,
        lock: FileLock,
        on_conflict: OnConflict<'a>,
    ) -> BoxFuture<'a, Result<Option<Inode>, Status>> {
        Box::pin(async move {
            let (id, handle) = (handle, self.parts.locks.to_lock(handle)?);
            let (waits, requests) = (&self.parts.locks, &self.parts.lock_requests);
            let lock = lockable(lock);
            let (locks, holder) = (&self.parts.locks.table, (handle.file.inode, owner));
            waits.until_ended(id, holder, on_conflict).await?;
            let local = waits.lock_locally(id, &handle, holder, lock, on_conflict);
            if local.await? {
                // The last holder has released it without waiting for its rings (protocol HM6).
                operation::wait(self.env(), self.ctx.until_rings_written(holder.0)).await?;
                return Ok(None);
            }
            let had_locks = locks.last_request(holder).is_some();
            // The new lock may replace an exclusive one, under which this data was written.
            let deadline = self.env().now() + self.ctx.time_limit();
            let visible = async {
                if had_locks {
                    let collected = waits.collect_writes(handle.identity.uid, holder.0);
                    operation::wait(self.env(), collected).await?;
                }
                self.parts.writes.report_writes_for(&handle).await
            };
            operation::run(deadline, visible).await?;
            let (mut queued, mut after_closes) = (None, 0..CLOSES_MAX);
            loop {
                let ended = locks.ended_before(holder.0);
                // Noted before each attempt: the process may have closed another handle of the file
                // while it waited, and the server may grant the lock although its answer is lost.
                let Some(request) = locks.request(holder, id, lock, self.ctx.losses()) else {
                    // This client has begun to manage the locks of the file.
                    drop(queued);
                    return self.lock(id, owner, lock, on_conflict).await;
                };
                let change = LockChange::Lock(lock);
                let fails = matches!(on_conflict, OnConflict::Fail);
                let changed = requests
                    .set_lock(&handle.identity, holder, change, fails)
                    .await;
                match changed.as_ref().map_err(|status| status.code) {
                    Ok(()) => locks.taken(holder, id, request, self.ctx.losses()),
                    Err(StatusCode::Locked | StatusCode::LockLimit) => {
                        locks.refused(holder, request)
                    }
                    Err(_) => drop(request),
                }
                match (changed, on_conflict) {
                    (Ok(()), _) => break,
                    (Err(status), OnConflict::Wait(_)) if status.code == StatusCode::Locked => {
                        trace::waits_for_program();
                        // A program that has locks may be what the others in the queue wait for.
                        if queued.is_none() && !had_locks {
                            let turn = waits.queue_for_lock(id, holder.0, &lock, on_conflict);
                            queued = Some(turn.await?);
                        } else {
                            let free = waits.await_lock(id, &handle, holder, &lock, on_conflict);
                            free.await?;
                        }
                    }
                    (Err(status), OnConflict::Fail)
                        if status.code == StatusCode::Locked
                            && after_closes.next().is_some()
                            && waits.until_closed(holder.0, ended).await => {}
                    (Err(status), _) => return Err(status),
                }
            }
            drop(queued);
            // With a time limit of its own, so that there is time left to release the lock after a
            // failure.
            let deadline = self.env().now() + self.ctx.time_limit();
            let seen = operation::run(deadline, waits.see_changes(&handle)).await;
            // An earlier lock may cover buffered data. It ends when the file is closed.
            if seen.is_err() && !(had_locks && handle.file.is_dirty()) {
                let change = LockChange::Unlock(lock.first, lock.last);
                requests
                    .change_lock(&handle.identity, holder, change)
                    .await?;
            }
            seen.map(Some)
        })
    }

    /// Releases the locks of `owner` from byte `first` to byte `last`, after everything that was
    /// written is on the chains and reported, so that the next owner sees it.
    ///
    /// If data cannot be written in time, this fails, and the locks are released when the data is
    /// written. Otherwise the data could overwrite what the next owner writes.
    ///
    /// # Errors
    /// `BadSession` when the handle is not open; `Stale` when the file is lost.
    pub fn unlock<'a>(
        &'a self,
        handle: HandleId,
        owner: LockOwner,
        first: u64,
        last: u64,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let handle = self.ctx.handles.file(handle)?;
            let (holder, locks) = ((handle.file.inode, owner), &self.parts.locks.table);
            loop {
                match locks.unlock_locally(holder, first, last) {
                    LocalLock::Done => return Ok(()),
                    LocalLock::Returning => self.parts.locks.until_returned(holder.0).await,
                    _ => break,
                }
            }
            let visible = async {
                operation::wait(
                    self.env(),
                    self.parts
                        .locks
                        .collect_writes(handle.identity.uid, holder.0),
                )
                .await?;
                if self.env().makes_mistake(Mistake::UnlockEarly) {
                    return Ok(());
                }
                self.parts.writes.report_writes_for(&handle).await
            };
            let reported = match operation::deadline(self.env(), self.ctx.time_limit()) {
                Ok(deadline) => operation::run(deadline, visible).await,
                Err(status) => Err(status),
            };
            let change = LockChange::Unlock(first, last);
            let is_late = |status: &Status| status.code == StatusCode::DeadlineExceeded;
            if reported.as_ref().is_err_and(is_late)
                || (reported.is_err() && handle.file.is_dirty())
            {
                self.parts.locks.unlock_later(&handle, holder, change);
                return reported;
            }
            let releasing = self
                .parts
                .lock_requests
                .change_lock(&handle.identity, holder, change);
            let deadline = self
                .ctx
                .deadline()
                .unwrap_or(self.env().now())
                .min(self.env().now() + self.ctx.time_limit());
            let released = operation::run(deadline, releasing).await;
            if released
                .as_ref()
                .is_err_and(|status| status.retry() != types::status::Retry::Never)
            {
                self.parts.locks.unlock_later(&handle, holder, change);
            }
            released.and(reported)
        })
    }

    /// A lock of another owner that conflicts with this one.
    ///
    /// # Errors
    /// `Stale` when the file was removed.
    pub fn find_lock<'a>(
        &'a self,
        identity: &'a Identity,
        inode: InodeId,
        owner: LockOwner,
        lock: FileLock,
    ) -> BoxFuture<'a, Result<Option<FileLock>, Status>> {
        Box::pin(async move {
            let found = self.parts.locks.table.find_locally(
                (inode, owner),
                &lock,
                self.parts.locks.right(),
            );
            if let Ok(found) = found {
                return Ok(found);
            }
            let request = GetLockRequest { inode, owner, lock };
            self.ctx.ask::<GetLock>(identity, &request).await
        })
    }

    /// Does the same as [`lock`](Self::lock) if that needs no waiting and no server. Returns `None`
    /// if it does.
    pub fn try_lock(
        &self,
        handle: HandleId,
        owner: LockOwner,
        lock: FileLock,
    ) -> Option<Result<(), Status>> {
        let open = self.parts.locks.to_lock(handle).ok()?;
        let (locks, holder) = (&self.parts.locks.table, (open.file.inode, owner));
        if locks.is_ending(holder) {
            return None;
        }
        *open.file.locked_at.lock() = self.env().now();
        match locks.lock_locally(holder, handle, lockable(lock), self.parts.locks.right()) {
            LocalLock::Done if !open.file.rings.lock().is_empty() => None,
            LocalLock::Done => Some(Ok(())),
            LocalLock::InTheWay if self.ctx.awaits_release(&open.file) => None,
            LocalLock::InTheWay => Some(Err(locked())),
            LocalLock::TooMany => Some(Err(too_many())),
            LocalLock::Returning | LocalLock::Asks | LocalLock::Unsure => None,
        }
    }

    /// Does the same as [`unlock`](Self::unlock) if that needs no waiting and no server. Returns
    /// false if it does.
    pub fn try_unlock(&self, handle: HandleId, owner: LockOwner, first: u64, last: u64) -> bool {
        let open = self.ctx.handles.file(handle);
        open.is_ok_and(|open| {
            let holder = (open.file.inode, owner);
            self.parts.locks.table.unlock_locally(holder, first, last) == LocalLock::Done
        })
    }
}

/// Without bytes that programs cannot lock.
pub(crate) fn lockable(lock: FileLock) -> FileLock {
    let last = if lock.first > LAST_BYTE {
        lock.last
    } else {
        lock.last.min(LAST_BYTE)
    };
    FileLock { last, ..lock }
}
