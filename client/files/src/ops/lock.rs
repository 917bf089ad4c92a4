//! Locks on ranges of files (fcntl(2), flock(2)), which apply to all clients (protocol N9). A program that gets a lock
//! sees everything that was written under earlier locks, and can append to it. That includes changes of mapped files
//! (mmap(2)): they are written back before a lock is released.
//!
//! Many programs on one machine may wait for the same lock. One of them asks the metadata server, which answers when the
//! lock is free, and the others wait for that one.

mod managed;

use std::{collections::BTreeMap, fmt, pin::pin, sync::Arc, time::Duration};

use common::{backoff::Backoff, sync::Mutex, trace};
use discovery::OPERATION_LIMIT;
use futures::future::BoxFuture;
use tokio::sync::{OwnedMutexGuard, Semaphore};
use types::{
    id::{InodeId, LockOwner},
    inode::Inode,
    lock::{FileLock, LockMode, MANAGER},
    rpc::meta::{AwaitLock, GetLock, GetLockRequest, LockChange, SetLock, SetLockRequest},
    status::{Status, StatusCode},
    user::Identity,
};

use crate::{
    FileSystem,
    handles::{FileHandle, HandleId},
    lock_table::{Alone, Holder},
    open_file::OpenFile,
    ops::append_border,
    time_limit,
};

/// Pauses between attempts to take a lock that another owner holds.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// The longest pause between reports of a length for which the release of a lock waits.
const REPORT_PAUSE_MAX: Duration = Duration::from_secs(5);
/// The maximum number of attempts to release a lock. Each attempt lasts for the whole time limit of a request.
const RELEASES_MAX: u32 = 10;
/// How often a lock that must not wait is tried again because the program that had it has closed the file.
const CLOSES_MAX: u32 = 3;
/// How long it then waits until the locks of the closed file are released. The data of the file must be written before.
const CLOSE_LIMIT: Duration = Duration::from_secs(1);
/// Everything that can be locked.
const ALL: LockChange = LockChange::Unlock(0, u64::MAX);
/// The last byte that programs can lock (OFFSET_MAX of Linux).
const LAST_BYTE: u64 = i64::MAX.unsigned_abs();
/// A byte that programs cannot lock with fcntl(2). A lock on it stands for one on the whole file (flock(2)).
pub const WHOLE_FILE: u64 = u64::MAX - 1;
/// How often a waiting program is asked whether it still waits.
const CANCEL_CHECK: Duration = Duration::from_millis(250);
/// The most requests that wait at the metadata servers. Others ask again and again.
const AWAITED_MAX: usize = 256;

/// Without bytes that programs cannot lock.
fn lockable(lock: FileLock) -> FileLock {
    let last = match lock.first > LAST_BYTE {
        true => lock.last,
        false => lock.last.min(LAST_BYTE),
    };
    FileLock { last, ..lock }
}

/// The programs of this client that wait for a lock, by the range and mode of the lock.
#[derive(Debug)]
pub(crate) struct LockQueues {
    queues: Mutex<BTreeMap<LockKey, Arc<tokio::sync::Mutex<()>>>>,
    awaited: Semaphore,
}

/// File, first and last byte, and whether the lock is exclusive.
type LockKey = (InodeId, u64, u64, bool);

impl Default for LockQueues {
    fn default() -> Self {
        Self {
            queues: Mutex::default(),
            awaited: Semaphore::new(AWAITED_MAX),
        }
    }
}

impl LockQueues {
    fn of(&self, inode: InodeId, lock: &FileLock) -> Arc<tokio::sync::Mutex<()>> {
        let key = (
            inode,
            lock.first,
            lock.last,
            lock.mode == LockMode::Exclusive,
        );
        let mut queues = self.queues.lock();
        if let Some(queue) = queues.get(&key) {
            return queue.clone();
        }
        // Queues that nothing uses are removed when another one is needed.
        queues.retain(|_, queue| Arc::strong_count(queue) > 1);
        queues.entry(key).or_default().clone()
    }
}

/// What to do when another owner holds a conflicting lock.
#[derive(Clone, Copy)]
pub enum OnConflict<'a> {
    /// Fail with `Locked`.
    Fail,
    /// Wait until the lock is free. The function is called again and again. If it returns true, the program no longer
    /// waits, and the call fails with `Cancelled`.
    Wait(&'a (dyn Fn() -> bool + Send + Sync)),
}

impl fmt::Debug for OnConflict<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Fail => "Fail",
            Self::Wait(_) => "Wait",
        })
    }
}

impl FileSystem {
    /// Takes a lock for `owner` on the file of an open handle. From then on, reads find what other clients have written
    /// before. Returns the attributes of the file from after that moment, if a server was asked.
    ///
    /// The lock ends with `unlock`, when the owner closes the file (`flush`), or when the last handle is closed through
    /// which the owner took locks.
    ///
    /// # Errors
    /// `Locked`, `Cancelled`, `LockLimit`; `BadSession` when the handle is closed; `Stale` when an earlier lock of the
    /// file has ended because this client was cut off from the cluster, and the program that had it, which can be another
    /// one, has not released it.
    pub fn lock<'a>(
        &'a self,
        handle: HandleId,
        owner: LockOwner,
        lock: FileLock,
        on_conflict: OnConflict<'a>,
    ) -> BoxFuture<'a, Result<Option<Inode>, Status>> {
        Box::pin(async move {
            let id = handle;
            let handle = self.writable(id)?;
            let lock = lockable(lock);
            let (locks, holder) = (&self.shared.locks, (handle.file.inode, owner));
            self.until_ended(id, holder, on_conflict).await?;
            let alone = self.lock_alone((id, &handle), holder, lock, on_conflict);
            if alone.await? {
                return Ok(None);
            }
            let had_locks = locks.last_request(holder).is_some();
            // The new lock may replace an exclusive one, under which this data was written.
            let deadline = self.env().now() + OPERATION_LIMIT;
            let visible = async {
                if had_locks {
                    time_limit::wait(self.env(), self.write_mapped(&handle)).await?;
                }
                self.report_writes_for(&handle).await
            };
            time_limit::run(deadline, visible).await?;
            let (mut queued, mut after_closes) = (None, 0..CLOSES_MAX);
            loop {
                let ended = locks.ended_before(holder.0);
                // Noted before each attempt: the process may have closed another handle of the file while it waited, and
                // the server may grant the lock although its answer is lost.
                let Some(before) = locks.add(holder, id, lock, self.losses()) else {
                    // This client has begun to manage the locks of the file.
                    drop(queued);
                    return self.lock(id, owner, lock, on_conflict).await;
                };
                let change = LockChange::Lock(lock);
                let fails = matches!(on_conflict, OnConflict::Fail);
                let changed = self.set_lock(&handle.identity, holder, change, fails).await;
                let is_refused = |status: &Status| status.code == StatusCode::Locked;
                if changed.as_ref().is_err_and(is_refused) {
                    locks.refused(holder, before);
                }
                match (changed, on_conflict) {
                    (Ok(()), _) => break,
                    (Err(status), OnConflict::Wait(_)) if status.code == StatusCode::Locked => {
                        trace::waits_for_program();
                        // A program that has locks may be what the others in the queue wait for.
                        if queued.is_none() && !had_locks {
                            queued = Some(
                                self.queue_for_lock(id, holder.0, &lock, on_conflict)
                                    .await?,
                            );
                        } else {
                            self.await_lock((id, &handle), holder, &lock, on_conflict)
                                .await?;
                        }
                    }
                    (Err(status), OnConflict::Fail)
                        if status.code == StatusCode::Locked
                            && after_closes.next().is_some()
                            && self.until_closed(holder.0, ended).await => {}
                    (Err(status), _) => return Err(status),
                }
            }
            drop(queued);
            // Noted again: if the process has closed another handle since, that has removed the note.
            locks.taken(holder, id, lock, self.losses());
            // With a time limit of its own, so that there is time left to release the lock after a failure.
            let deadline = self.env().now() + OPERATION_LIMIT;
            let seen = time_limit::run(deadline, self.see_changes(&handle)).await;
            // An earlier lock may cover buffered data. It ends when the file is closed.
            if seen.is_err() && !(had_locks && handle.file.is_dirty()) {
                let change = LockChange::Unlock(lock.first, lock.last);
                self.change_lock(&handle.identity, holder, change).await?;
            }
            seen.map(Some)
        })
    }

    /// Waits until older locks of a holder are released.
    async fn until_ended(
        &self,
        handle: HandleId,
        holder: Holder,
        on_conflict: OnConflict<'_>,
    ) -> Result<(), Status> {
        let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
        let deadline = self.env().now() + OPERATION_LIMIT;
        while self.shared.locks.is_ending(holder) {
            if self.env().now() >= deadline && matches!(on_conflict, OnConflict::Fail) {
                let message =
                    "an earlier lock is released only after the data of the file is written";
                return Err(Status::new(StatusCode::Locked, message));
            }
            self.pause(&mut backoff, handle, on_conflict).await?;
        }
        Ok(())
    }

    /// A program may close a file, whose locks are released only after that, and lock it again at once. This waits until
    /// they are released. Returns false if there were none since `ended`.
    async fn until_closed(&self, inode: InodeId, ended: Option<u64>) -> bool {
        self.until_released(inode).await;
        let deadline = self.env().now() + CLOSE_LIMIT;
        let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
        loop {
            let now = self.shared.locks.ended_before(inode);
            if now.is_some() || self.env().now() >= deadline {
                return now != ended;
            }
            backoff.wait(self.env()).await;
        }
    }

    /// Waits until no other program of this client asks for the same lock.
    async fn queue_for_lock(
        &self,
        handle: HandleId,
        inode: InodeId,
        lock: &FileLock,
        on_conflict: OnConflict<'_>,
    ) -> Result<OwnedMutexGuard<()>, Status> {
        let queue = self.shared.lock_queues.of(inode, lock);
        let waits = async { Ok(queue.lock_owned().await) };
        self.unless_cancelled(handle, on_conflict, waits).await
    }

    /// Waits until another owner may have released a lock that conflicts with this one.
    async fn await_lock(
        &self,
        (id, handle): (HandleId, &FileHandle),
        (inode, owner): Holder,
        lock: &FileLock,
        on_conflict: OnConflict<'_>,
    ) -> Result<(), Status> {
        let request = GetLockRequest {
            inode,
            owner,
            lock: *lock,
        };
        let waits = async {
            let permit = self.shared.lock_queues.awaited.try_acquire();
            let asked = match &permit {
                Ok(_) => {
                    let asked = self.ask_owner::<AwaitLock>(&handle.identity, inode, &request);
                    trace::untraced(pin!(asked)).await
                }
                Err(_) => Ok(false),
            };
            if permit.is_err() || asked.is_err() {
                // The next attempt to take the lock returns the error, if it lasts.
                self.env().sleep(PAUSE_MAX).await;
            }
            Ok(())
        };
        self.unless_cancelled(id, on_conflict, waits).await
    }

    /// Waits for `waits`. Fails when the handle was closed, which `disconnect` does too, or when the program no longer
    /// waits.
    async fn unless_cancelled<T>(
        &self,
        handle: HandleId,
        on_conflict: OnConflict<'_>,
        waits: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let mut waits = pin!(waits);
        loop {
            if let Ok(done) = self.env().timeout(CANCEL_CHECK, &mut waits).await {
                return done;
            }
            self.check_waiting(handle, on_conflict)?;
        }
    }

    /// After this, reads through this client find what other clients have written before.
    async fn see_changes(&self, handle: &FileHandle) -> Result<Inode, Status> {
        let (file, identity) = (&handle.file, &handle.identity);
        self.write_back(file).await?;
        let inode = match handle.can_write {
            true => self.reported(identity, file).await?,
            false => self.reported_if_allowed(identity, file).await?,
        };
        let invalidated = self.invalidate_pages(identity.uid, file.inode);
        time_limit::wait(self.env(), invalidated).await?;
        Ok(inode)
    }

    /// Releases the locks of `owner` from byte `first` to byte `last`, after everything that was written is on the
    /// chains and reported, so that the next owner sees it.
    ///
    /// If data cannot be written in time, this fails, and the locks are released when the data is written. Otherwise the
    /// data could overwrite what the next owner writes.
    ///
    /// # Errors
    /// `BadSession` when the handle is not open; `Stale` when the file is lost.
    pub fn unlock<'a>(
        &'a self,
        handle: HandleId,
        owner: LockOwner,
        (first, last): (u64, u64),
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let handle = self.shared.handles.file(handle)?;
            let (holder, locks) = ((handle.file.inode, owner), &self.shared.locks);
            loop {
                match locks.unlock_alone(holder, (first, last)) {
                    Alone::Done => return Ok(()),
                    Alone::Returning => self.until_returned(holder.0).await,
                    _ => break,
                }
            }
            let visible = async {
                time_limit::wait(self.env(), self.write_mapped(&handle)).await?;
                if self.env().makes_mistake("unlock-early") {
                    return Ok(());
                }
                self.report_writes_for(&handle).await
            };
            let reported = match time_limit::deadline(self.env()) {
                Ok(deadline) => time_limit::run(deadline, visible).await,
                Err(status) => Err(status),
            };
            let change = LockChange::Unlock(first, last);
            let is_late = |status: &Status| status.code == StatusCode::DeadlineExceeded;
            if reported.as_ref().is_err_and(is_late)
                || (reported.is_err() && handle.file.is_dirty())
            {
                self.unlock_later(&handle, holder, change);
                return reported;
            }
            self.change_lock(&handle.identity, holder, change).await?;
            reported
        })
    }

    /// Makes the page cache write back what programs have changed in mappings of a file.
    async fn write_mapped(&self, handle: &FileHandle) {
        self.write_mapped_of(handle.identity.uid, handle.file.inode)
            .await;
    }

    pub(crate) async fn write_mapped_of(&self, user: u32, inode: InodeId) {
        if let Some(cache) = &self.shared.page_cache {
            cache.write_back(user, inode).await;
        }
    }

    /// Releases some locks when other clients can see what was written, unless the owner has requested a lock by then.
    fn unlock_later(&self, handle: &Arc<FileHandle>, holder: Holder, change: LockChange) {
        let (files, handle) = (self.clone(), handle.clone());
        let request = self.shared.locks.last_request(holder);
        let background = &self.shared.background;
        background.start(self.env(), "unlock", async move {
            files.write_mapped(&handle).await;
            files.until_visible(&handle.file).await;
            if files.shared.locks.last_request(holder) == request {
                files.release(holder, change).await;
            }
        });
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
            let found = self
                .shared
                .locks
                .find_alone((inode, owner), &lock, self.right());
            if let Ok(found) = found {
                return Ok(found);
            }
            let request = GetLockRequest { inode, owner, lock };
            self.ask::<GetLock>(identity, &request).await
        })
    }

    /// Releases all locks that an owner may have on a file, because it has closed the file. If the first attempt fails,
    /// others follow in the background.
    pub(crate) async fn release_locks_of(&self, holder: Holder) -> Result<(), Status> {
        if !self.shared.locks.end(holder) {
            return Ok(());
        }
        let files = self.clone();
        let work = async move {
            match files.change_lock(&Identity::of_client(), holder, ALL).await {
                Ok(()) => files.shared.locks.ended(holder),
                Err(_) => files.release_locks_later(vec![holder]),
            }
            Ok(())
        };
        // If the caller stopped this halfway, the owner could never lock the file again.
        self.run_to_end("unlock", work).await
    }

    /// Does the same in the background, once the data of the file is on the chains.
    pub(crate) fn release_locks_when_written(&self, holder: Holder) {
        if self.shared.locks.end(holder) {
            self.release_locks_later(vec![holder]);
        }
    }

    /// Releases all locks of these holders in the background. The lock table has marked them as ending.
    pub(crate) fn release_locks_later(&self, holders: Vec<Holder>) {
        for holder in holders {
            let files = self.clone();
            self.start_closing(holder.0, async move {
                files.release_locks(holder).await;
            });
        }
    }

    async fn release_locks(&self, holder: Holder) {
        let file = self.shared.files.get(holder.0);
        if let Some(file) = &file {
            // What a previous process has written must be in the buffer.
            drop(file.resuming.read().await);
        }
        if append_border::is_own(holder) {
            return self.release_border(holder).await;
        }
        if let Some(file) = &file {
            self.until_visible(file).await;
        }
        self.release(holder, ALL).await;
        self.shared.locks.ended(holder);
    }

    /// Releases the lock that an append of a previous process has left, unless another append has taken it over.
    async fn release_border(&self, holder: Holder) {
        if self.shared.locks.begin_release(holder) {
            self.release(holder, ALL).await;
            self.shared.locks.ended(holder);
        }
    }

    /// Repeated until it succeeds, because other clients wait for a lock that is not released until this client ends.
    pub(crate) async fn release(&self, holder: Holder, change: LockChange) {
        for _ in 0..RELEASES_MAX {
            let Err(status) = self
                .change_lock(&Identity::of_client(), holder, change)
                .await
            else {
                break;
            };
            tracing::warn!(inode = %holder.0, %status, "cannot release a lock yet");
        }
    }

    /// Waits without a time limit until other clients can see everything that was written to a file.
    pub(crate) async fn until_visible(&self, file: &Arc<OpenFile>) {
        if self.env().makes_mistake("return-early") {
            return;
        }
        let mut backoff = Backoff::new(PAUSE_MAX, REPORT_PAUSE_MAX);
        loop {
            self.written_back(file).await;
            // If the file was removed, there is nothing to report.
            if self.report_sent(file).await.is_ok() || !file.has_unreported() {
                return;
            }
            if self.check_connected().is_err() {
                return;
            }
            backoff.wait(self.env()).await;
        }
    }

    pub(crate) fn change_lock(
        &self,
        identity: &Identity,
        holder: Holder,
        change: LockChange,
    ) -> impl Future<Output = Result<(), Status>> {
        self.set_lock(identity, holder, change, false)
    }

    async fn set_lock(
        &self,
        identity: &Identity,
        (inode, owner): Holder,
        change: LockChange,
        is_last_attempt: bool,
    ) -> Result<(), Status> {
        let is_of_program = owner != MANAGER && !append_border::is_own((inode, owner));
        let _unlocking = match change {
            // Otherwise the lock could be stored after its release.
            LockChange::Unlock(..) if is_of_program => Some(self.begin_unlock(inode).await),
            _ => None,
        };
        let request = SetLockRequest {
            inode,
            owner,
            change,
            is_last_attempt,
        };
        self.ask_owner::<SetLock>(identity, inode, &request).await?;
        if let LockChange::Unlock(first, last) = change {
            self.shared.locks.released((inode, owner), (first, last));
        }
        Ok(())
    }

    /// Waits a little, and then calls `check_waiting`.
    async fn pause(
        &self,
        backoff: &mut Backoff,
        handle: HandleId,
        on_conflict: OnConflict<'_>,
    ) -> Result<(), Status> {
        backoff.wait(self.env()).await;
        self.check_waiting(handle, on_conflict)
    }

    /// Fails when the handle was closed, which `disconnect` does too, or when the program no longer waits.
    fn check_waiting(&self, handle: HandleId, on_conflict: OnConflict<'_>) -> Result<(), Status> {
        self.shared.handles.file(handle)?;
        match on_conflict {
            OnConflict::Wait(is_cancelled) if is_cancelled() => {
                let message = "the program no longer waits for the lock";
                Err(Status::new(StatusCode::Cancelled, message))
            }
            OnConflict::Wait(_) | OnConflict::Fail => Ok(()),
        }
    }
}
