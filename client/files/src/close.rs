//! Closing files (protocol CL11 and CL12). A close has two steps, as in the kernel:
//!
//! - **Flush**, for each close(2) of a descriptor: waits until the chains have the data and the
//!   metadata server has the length. **So a file that was closed without an error is stored.**
//!   Only a file that other hosts cannot see yet is stored later (`deferred`).
//! - **Release**, after the last use of a handle: ends its session in the background (`sessions`).
//!   Until then a program can write through a duplicate, a child, a mapping or a ring, so a release
//!   first stores such writes.
//!
//! Which step a file has reached is its `Phase`, in the pure `InodeState`.

mod sessions;
mod unfinished;
mod upgrade;

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use common::env::{Instant, Mistake};
use tokio::sync::Semaphore;
use types::{
    id::{InodeId, LockOwner},
    status::Status,
    timeouts::is_unlimited,
};

use crate::{
    cache::inode::{InodeState, Phase},
    context::Context,
    deferred::Deferring,
    locks::Locks,
    operation,
    reports::Reports,
    tables::{
        handles::{FileHandle, HandleId},
        open_file::OpenFile,
    },
    write::Writes,
};

/// The most sessions that a client ends at a time. A program that ends may close 100,000 files at
/// once, and each request needs several kilobytes of memory.
const ENDING_MAX: usize = 1024;

/// How often a client that ends logs the files for which it waits.
const LOG_EVERY: Duration = Duration::from_secs(10);
/// The most files in such a message.
const LOGGED_MAX: usize = 20;

/// Closes files: stores their data and lengths, and ends their sessions and locks.
#[derive(Debug)]
pub(crate) struct Closes {
    ctx: Arc<Context>,
    reports: Arc<Reports>,
    writes: Arc<Writes>,
    deferring: Arc<Deferring>,
    locks: Arc<Locks>,
    /// The right to end a session.
    ending: Semaphore,
}

impl Closes {
    pub(crate) fn new(
        ctx: &Arc<Context>,
        reports: &Arc<Reports>,
        writes: &Arc<Writes>,
        deferring: &Arc<Deferring>,
        locks: &Arc<Locks>,
    ) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            reports: reports.clone(),
            writes: writes.clone(),
            deferring: deferring.clone(),
            locks: locks.clone(),
            ending: Semaphore::new(ENDING_MAX),
        })
    }

    /// See `FileSystem::flush`.
    pub(crate) async fn flush(&self, id: HandleId, owner: LockOwner) -> Result<(), Status> {
        let handle = self.ctx.handles.file(id)?;
        let (file, holder) = (&handle.file, (handle.file.inode, owner));
        Self::begin_flush(&handle);
        self.flush_completion(&handle).await;
        let has_locks = self.locks.table.has_stored(holder);
        let awaits_rings = has_locks
            && operation::wait(self.ctx.env(), self.ctx.until_rings_written(file.inode))
                .await
                .is_err();
        let stored = if handle.can_write && !self.ctx.env().makes_mistake(Mistake::CloseEarly) {
            self.store(file).await
        } else if has_locks {
            // This close ends the locks of the process, which may have written through another
            // handle.
            self.writes.report_writes_for(&handle).await
        } else {
            Ok(())
        };
        let released = if awaits_rings || stored.is_err() && file.is_dirty() {
            // Only when the data is on the chains. Otherwise it could overwrite what the next
            // owner writes.
            self.locks.release_locks_when_written(holder);
            Ok(())
        } else {
            self.locks.release_locks_of(holder).await
        };
        self.end_flush(&handle, stored).and(released)
    }

    /// See `FileSystem::try_flush`.
    pub(crate) fn try_flush(&self, id: HandleId, owner: LockOwner) -> Option<Result<(), Status>> {
        let handle = self.ctx.handles.file(id).ok()?;
        let (file, completion) = (&handle.file, &handle.completion);
        if self.locks.table.has_any((file.inode, owner))
            || completion.is_unfinished.load(Ordering::Relaxed)
        {
            return None;
        }
        Self::begin_flush(&handle);
        (!handle.can_write || self.deferring.flush(file)).then(|| self.end_flush(&handle, Ok(())))
    }

    fn begin_flush(handle: &FileHandle) {
        handle.file.state.apply(InodeState::begin_flush);
        let unflushed = &handle.completion.has_unflushed_writes;
        unflushed.store(false, Ordering::Relaxed);
    }

    /// Returns the result for the program, given that of storing the file.
    fn end_flush(&self, handle: &FileHandle, stored: Result<(), Status>) -> Result<(), Status> {
        let written = self.ctx.errors.closed(handle.file.inode, &handle.errors);
        let flushed = Phase::Flushed {
            handle: handle.id.0,
            at: self.ctx.env().now(),
        };
        handle.file.state.apply(|it| it.enter(flushed));
        let result = stored.and(written);
        if handle.can_write {
            self.ctx.delegations.check_handle(handle.id)?;
            // The release reports this, and the file has a session until then.
            let is_unfinished = &handle.completion.is_unfinished;
            is_unfinished.fetch_or(result.is_err(), Ordering::Relaxed);
        }
        result
    }

    async fn store(&self, file: &Arc<OpenFile>) -> Result<(), Status> {
        if self.deferring.flush(file) {
            return Ok(());
        }
        self.writes.write_back_at_close(file).await?;
        file.state.apply(InodeState::recount_holes);
        self.reports.report_sent(file).await?;
        file.check_kept()
    }

    /// Releases a handle. What needs a server is done in the background.
    pub(crate) fn release_later(self: &Arc<Self>, handle: Arc<FileHandle>) {
        let has_session = if handle.can_write {
            handle.completion.is_unfinished.load(Ordering::Relaxed)
                || !self.deferring.release(&handle)
        } else {
            handle.runs.is_some()
        };
        if !has_session {
            return self.release_file(&handle);
        }
        let this = self.clone();
        self.ctx.start_release(handle.file.inode, async move {
            this.release(&handle).await;
        });
    }

    async fn release(self: &Arc<Self>, handle: &FileHandle) {
        let (file, identity) = (&handle.file, &handle.identity);
        // This waits for the writes under way. One that ended after the last report would be
        // acknowledged although its length is lost.
        let session = handle.session.write().await.take();
        if let Some(session) = session {
            file.state.apply(InodeState::begin_flush);
            file.reservation.ends(session);
            self.release_completion(handle, session).await;
            self.writes.written_back(file).await;
            Box::pin(self.reports.until_edits_end(file)).await;
            let _exchange = file.exchange.lock().await;
            // While other sessions go on, the end of this one does not make the metadata server ask
            // the chains for the length or the holes.
            if file
                .draft()
                .is_some_and(|it| it.report.ask_chains || it.report.count_holes)
                && let Err(status) = Box::pin(self.reports.report(file)).await
            {
                tracing::debug!(inode = file.inode.0, %status, "the close reports the length");
            }
            self.end_session(identity, file.inode, session, Some(file))
                .await;
            file.state.apply(|it| it.remove_session(session));
            self.ctx.recently_closed.add(file.inode);
        }
        if let Some(session) = handle.runs {
            self.end_session(identity, file.inode, session, None).await;
        }
        self.release_file(handle);
    }

    /// Ends the use of its file by a handle that has no session any more.
    fn release_file(self: &Arc<Self>, FileHandle { file, identity, .. }: &FileHandle) {
        for session in self.ctx.files.release(file.inode) {
            if file.has_offered_hold.load(Ordering::Relaxed) {
                self.end_again_later(identity, file.inode, session.id);
            }
            self.end_kept_later(identity, file.inode, session);
        }
        self.release_unused_locks(file.inode);
    }

    /// Gives back the right to manage the locks of a file after its last use.
    pub(crate) fn release_unused_locks(&self, inode: InodeId) {
        if self.ctx.files.get(inode).is_none() {
            let unused = self.locks.table.end_unused(inode);
            self.locks.release_locks_later(unused.into_iter().collect());
        }
    }

    /// Releases all handles and locks, because the client ends. Returns when that is done, or at
    /// the deadline. A client without a time limit goes on while it has data (protocol CL15).
    pub(crate) async fn release_all(self: &Arc<Self>, deadline: Instant) {
        let ctx = &*self.ctx;
        // The data of the previous process is not in the buffers before that.
        self.wait_while_unwritten(ctx.resuming.files.idle(), deadline)
            .await;
        self.locks.release_locks_later(self.locks.table.end_all());
        for handle in ctx.handles.remove_all() {
            let completion = &handle.completion;
            if completion.has_unflushed_writes.load(Ordering::Relaxed) {
                completion.is_unfinished.store(true, Ordering::Relaxed);
            }
            self.release_later(handle);
        }
        self.wait_while_unwritten(ctx.background.idle(), deadline)
            .await;
        self.wait_while_unwritten(ctx.end_log(), deadline).await;
    }

    async fn wait_while_unwritten(&self, done: impl Future<Output = ()>, deadline: Instant) {
        let (ctx, env, mut done) = (&*self.ctx, self.ctx.env(), std::pin::pin!(done));
        let is_hard = is_unlimited(ctx.time_limit());
        loop {
            let mut until = env.now() + LOG_EVERY;
            if env.now() < deadline {
                until = until.min(deadline);
            }
            if env.timeout_at(until, &mut done).await.is_ok() {
                return;
            }
            let has_data = |it: &OpenFile| it.is_dirty() || it.resuming.try_read().is_err();
            let mut unwritten = ctx.delegations.unstored();
            unwritten.extend(ctx.files.matching(has_data).iter().map(|it| it.inode));
            let goes_on = is_hard && !unwritten.is_empty() && ctx.check_connected().is_ok();
            if !goes_on && env.now() >= deadline {
                return tracing::error!(
                    "gave up closing files at the metadata servers; their sessions will expire"
                );
            }
            if goes_on {
                let names = unwritten.iter().take(LOGGED_MAX);
                let names: Vec<_> = names.map(|it| ctx.describe(*it)).collect();
                tracing::warn!(
                    count = unwritten.len(),
                    files = ?names,
                    "the mount ends when the cluster has taken the data of these files; SIGKILL ends it now, and loses the data"
                );
            }
        }
    }
}
