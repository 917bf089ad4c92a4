//! Locks on ranges of files (fcntl(2), flock(2)), which apply to all clients (protocol N9). A
//! program that gets a lock sees everything that was written under earlier locks, and can append to
//! it. That includes changes of mapped files (mmap(2)): they are written back before a lock is
//! released.
//!
//! Many programs on one machine may wait for the same lock. One of them asks the metadata server,
//! which answers when the lock is free, and the others wait for that one.
//!
//! | module | contents |
//! | --- | --- |
//! | `operations` | what programs call |
//! | `table` | which locks this client has; no I/O |
//! | `requests` | changes of locks at the metadata server |
//! | `managed` | locks that this client manages by itself |
//! | `upkeep` | the regular work in the background |

mod managed;
mod operations;
pub(crate) mod requests;
pub(crate) mod table;
pub(crate) mod upkeep;

use std::{collections::BTreeMap, fmt, pin::pin, sync::Arc, time::Duration};

use client::Requester;
use common::{backoff::Backoff, sync::Mutex, trace};
use futures::future::BoxFuture;
use tokio::sync::{OwnedMutexGuard, Semaphore};
use types::{
    id::InodeId,
    inode::Inode,
    lock::{BORDER_OWNER, FileLock, LockMode},
    rpc::meta::{AwaitLock, GetLockRequest, LockChange},
    status::{Status, StatusCode},
    user::Identity,
};

use self::{
    requests::{ALL, LockRequests},
    table::{LockTable, OwnerOnFile},
};
use crate::{
    context::Context,
    operation,
    reports::Reports,
    tables::{
        handles::{FileHandle, HandleId},
        open_file::OpenFile,
    },
};

/// Pauses between attempts to take a lock that another owner holds.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// How long it then waits until the locks of the closed file are released. The data of the file
/// must be written before.
const CLOSE_LIMIT: Duration = Duration::from_secs(1);
/// A byte that programs cannot lock with fcntl(2). A lock on it stands for one on the whole file
/// (flock(2)).
pub const WHOLE_FILE: u64 = u64::MAX - 1;
/// How often a waiting program is asked whether it still waits.
const CANCEL_CHECK: Duration = Duration::from_millis(250);
/// The most requests that wait at the metadata servers. Others ask again and again.
const AWAITED_MAX: usize = 256;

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
    /// Wait until the lock is free. The function is called again and again. If it returns true, the
    /// program no longer waits, and the call fails with `Cancelled`.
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

/// The buffered writes, for which locks wait. They lie above this module, because appends take
/// locks themselves.
pub(crate) trait BufferedData: fmt::Debug + Send + Sync {
    /// Waits until the chains have what was written to a file, as long as the operation may.
    fn write_back<'a>(&'a self, file: &'a Arc<OpenFile>) -> BoxFuture<'a, Result<(), Status>>;

    /// Waits without a time limit until other clients can see what was written to a file.
    fn until_visible<'a>(&'a self, file: &'a Arc<OpenFile>) -> BoxFuture<'a, ()>;
}

/// Takes and releases locks on ranges of files, so that each owner sees what earlier ones have
/// written.
#[derive(Debug)]
pub(crate) struct Locks {
    ctx: Arc<Context>,
    reports: Arc<Reports>,
    lock_requests: Arc<LockRequests>,
    pub(crate) table: Arc<LockTable>,
    writes: Box<dyn BufferedData>,
    lock_queues: LockQueues,
}

impl Locks {
    pub(crate) fn new(
        ctx: &Arc<Context>,
        reports: &Arc<Reports>,
        lock_requests: &Arc<LockRequests>,
        writes: Box<dyn BufferedData>,
    ) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            reports: reports.clone(),
            lock_requests: lock_requests.clone(),
            table: lock_requests.table.clone(),
            writes,
            lock_queues: LockQueues::default(),
        })
    }

    /// Like `writable`, for a file that a program is about to lock (protocol DG10).
    fn to_lock(&self, handle: HandleId) -> Result<Arc<FileHandle>, Status> {
        self.writable(handle)
            .inspect(|it| self.ctx.delegations.note_durable(it.file.inode))
    }

    /// An open file through which a program is about to write.
    ///
    /// # Errors
    /// `BadSession` when the handle is not open; `Stale` when a lock of the file has ended on which
    /// a program may rely.
    pub(crate) fn writable(&self, handle: HandleId) -> Result<Arc<FileHandle>, Status> {
        self.ctx.client.meta.check_admitted()?;
        let open = self.ctx.handles.file(handle)?;
        self.ctx.delegations.check_handle(open.id)?;

        let losses = || self.ctx.losses();
        if self.table.has_lost(open.file.inode, losses) {
            Err(lock_has_ended(&open.file))
        } else {
            Ok(open)
        }
    }

    /// Waits until older locks of a holder are released.
    pub(crate) async fn until_ended(
        &self,
        handle: HandleId,
        holder: OwnerOnFile,
        on_conflict: OnConflict<'_>,
    ) -> Result<(), Status> {
        let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
        let deadline = self.ctx.env().now() + self.ctx.time_limit();
        while self.table.is_ending(holder) {
            if self.ctx.env().now() >= deadline && matches!(on_conflict, OnConflict::Fail) {
                let message =
                    "an earlier lock is released only after the data of the file is written";
                return Err(Status::new(StatusCode::Locked, message));
            }
            self.pause(&mut backoff, handle, on_conflict).await?;
        }
        Ok(())
    }

    /// A program may close a file, whose locks are released only after that, and lock it again at
    /// once. This waits until they are released. Returns false if there were none since `ended`.
    pub(crate) async fn until_closed(&self, inode: InodeId, ended: Option<u64>) -> bool {
        self.ctx.until_released(inode).await;
        let deadline = self.ctx.env().now() + CLOSE_LIMIT;
        let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
        loop {
            let now = self.table.ended_before(inode);
            if now.is_some() || self.ctx.env().now() >= deadline {
                return now != ended;
            }
            backoff.wait(self.ctx.env()).await;
        }
    }

    /// Waits until no other program of this client asks for the same lock.
    pub(crate) async fn queue_for_lock(
        &self,
        handle: HandleId,
        inode: InodeId,
        lock: &FileLock,
        on_conflict: OnConflict<'_>,
    ) -> Result<OwnedMutexGuard<()>, Status> {
        let queue = self.lock_queues.of(inode, lock);
        let waits = async { Ok(queue.lock_owned().await) };
        self.unless_cancelled(handle, on_conflict, waits).await
    }

    /// Waits until another owner may have released a lock that conflicts with this one.
    pub(crate) async fn await_lock(
        &self,
        id: HandleId,
        handle: &FileHandle,
        (inode, owner): OwnerOnFile,
        lock: &FileLock,
        on_conflict: OnConflict<'_>,
    ) -> Result<(), Status> {
        let request = GetLockRequest {
            inode,
            owner,
            lock: *lock,
        };
        let waits = async {
            let permit = self.lock_queues.awaited.try_acquire();
            let asked = match &permit {
                Ok(_) => {
                    let asked = self
                        .ctx
                        .ask_owner::<AwaitLock>(&handle.identity, inode, &request);
                    trace::untraced(pin!(asked)).await
                }
                Err(_) => Ok(false),
            };
            if permit.is_err() || asked.is_err() {
                // The next attempt to take the lock returns the error, if it lasts.
                self.ctx.env().sleep(PAUSE_MAX).await;
            }
            Ok(())
        };
        self.unless_cancelled(id, on_conflict, waits).await
    }

    /// Waits for `waits`. Fails when the handle was closed, which `disconnect` does too, or when
    /// the program no longer waits.
    pub(crate) async fn unless_cancelled<T>(
        &self,
        handle: HandleId,
        on_conflict: OnConflict<'_>,
        waits: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let mut waits = pin!(waits);
        loop {
            if let Ok(done) = self.ctx.env().timeout(CANCEL_CHECK, &mut waits).await {
                return done;
            }
            self.check_waiting(handle, on_conflict)?;
        }
    }

    /// After this, reads through this client find what other clients have written before.
    pub(crate) async fn see_changes(&self, handle: &FileHandle) -> Result<Inode, Status> {
        let (file, identity) = (&handle.file, &handle.identity);
        self.writes.write_back(file).await?;
        let inode = if handle.can_write {
            self.reports.reported(identity, file).await?
        } else {
            self.reports.reported_if_allowed(identity, file).await?
        };
        let invalidated = self.ctx.invalidate_pages(identity.uid, file.inode);
        operation::wait(self.ctx.env(), invalidated).await?;
        Ok(inode)
    }

    /// Makes the page cache write back what programs have changed in mappings of a file, and waits
    /// for the writes in their rings.
    pub(crate) async fn collect_writes(&self, user: u32, inode: InodeId) {
        self.ctx.until_rings_written(inode).await;
        self.ctx.write_mapped_of(user, inode).await;
    }

    /// Releases some locks when other clients can see what was written, unless the owner has
    /// requested a lock by then.
    pub(crate) fn unlock_later(
        self: &Arc<Self>,
        handle: &Arc<FileHandle>,
        holder: OwnerOnFile,
        change: LockChange,
    ) {
        let (this, handle) = (self.clone(), handle.clone());
        let request = self.table.last_request(holder);
        let background = &self.ctx.background;
        background.start(self.ctx.env(), "unlock", async move {
            this.collect_writes(handle.identity.uid, holder.0).await;
            this.writes.until_visible(&handle.file).await;
            if this.table.last_request(holder) == request {
                this.lock_requests.release(holder, change).await;
            }
        });
    }

    /// Releases all locks that an owner may have on a file, because it has closed the file. If the
    /// first attempt fails, others follow in the background.
    pub(crate) async fn release_locks_of(
        self: &Arc<Self>,
        holder: OwnerOnFile,
    ) -> Result<(), Status> {
        if !self.table.end(holder) {
            return Ok(());
        }
        let this = self.clone();
        let work = async move {
            match this
                .lock_requests
                .change_lock(&Identity::of_client(), holder, ALL)
                .await
            {
                Ok(()) => this.table.ended(holder),
                Err(_) => this.release_locks_later(vec![holder]),
            }
            Ok(())
        };
        // If the caller stopped this halfway, the owner could never lock the file again.
        self.ctx.run_to_end("unlock", work).await
    }

    /// Releases the locks of an owner in the background, once the data of the file is on the
    /// chains.
    pub(crate) fn release_locks_when_written(self: &Arc<Self>, holder: OwnerOnFile) {
        if self.table.end(holder) {
            self.release_locks_later(vec![holder]);
        }
    }

    /// Releases all locks of these holders in the background. The lock table has marked them as
    /// ending.
    pub(crate) fn release_locks_later(self: &Arc<Self>, holders: Vec<OwnerOnFile>) {
        for holder in holders {
            let this = self.clone();
            self.ctx.start_release(holder.0, async move {
                this.release_locks(holder).await;
            });
        }
    }

    async fn release_locks(&self, holder: OwnerOnFile) {
        let file = self.ctx.files.get(holder.0);
        if let Some(file) = &file {
            // What a previous process has written must be in the buffer.
            drop(file.resuming.read().await);
        }
        if holder.1 == BORDER_OWNER {
            return self.lock_requests.release_border(holder).await;
        }
        if let Some(file) = &file {
            self.ctx.until_rings_written(holder.0).await;
            self.writes.until_visible(file).await;
        }
        self.lock_requests.release(holder, ALL).await;
        self.table.ended(holder);
    }

    /// Waits a little, and then calls `check_waiting`.
    async fn pause(
        &self,
        backoff: &mut Backoff,
        handle: HandleId,
        on_conflict: OnConflict<'_>,
    ) -> Result<(), Status> {
        backoff.wait(self.ctx.env()).await;
        self.check_waiting(handle, on_conflict)
    }

    /// Fails when the handle was closed, which `disconnect` does too, or when the program no longer
    /// waits.
    fn check_waiting(&self, handle: HandleId, on_conflict: OnConflict<'_>) -> Result<(), Status> {
        self.ctx.handles.file(handle)?;
        self.ctx.check_connected()?;
        if Requester::has_left() {
            return Err(Status::abandoned());
        }
        match on_conflict {
            OnConflict::Wait(is_cancelled) if is_cancelled() => {
                let message = "the program no longer waits for the lock";
                Err(Status::new(StatusCode::Cancelled, message))
            }
            OnConflict::Wait(_) | OnConflict::Fail => Ok(()),
        }
    }
}

pub(crate) fn lock_has_ended(file: &OpenFile) -> Status {
    let message = format!(
        "a lock on inode {} has ended, because this client was cut off from the cluster; unlock the file and lock it again",
        file.inode
    );
    Status::new(StatusCode::Stale, message).refused()
}
