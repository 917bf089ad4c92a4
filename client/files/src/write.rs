//! Write-behind: `write` returns when the bytes are in a buffer of this process, and they are sent
//! to the chains soon after (protocol B1 to B6).
//!
//! **If this process dies and no other one takes over, bytes that were not sent yet are lost.**
//! `fsync`, `close` and all else by which programs make sure that others see their data wait for
//! the chains first (`write_back`), and then for the length. If no other client locks the file,
//! locks do not wait (protocol LE9).
//!
//! A complete segment is sent at once, several in parallel. A task that runs while there is data
//! sends the rest after a short time. An update is repeated until its outcome is known, so the
//! bytes stay in the buffer during an outage, and writers wait for space in it.

pub(crate) mod append;
pub(crate) mod append_border;
pub(crate) mod begin;
pub(crate) mod direct;
pub(crate) mod free_space;
pub(crate) mod old_data;
pub(crate) mod outages;
mod sending;
pub(crate) mod settling;

use std::{
    collections::BTreeMap,
    ops::Range,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use client::{Origin, Requester, check_end};
use common::{
    buf::RegisteredBuf,
    config::memory::{enlarged, scaled},
    sync::Mutex,
    trace::{self, Subject},
};
use discovery::OPERATION_LIMIT;
use types::{
    id::InodeId,
    inode::Modified,
    status::{Status, StatusCode},
};

use self::free_space::SpaceCheck;
use crate::{
    context::Context,
    locks::requests::LockRequests,
    metrics, operation,
    reports::Reports,
    tables::{
        open_file::OpenFile,
        write_buffer::{Memory, Source},
    },
    write::outages::Outages,
};

/// The most memory that the data of one file uses.
const FILE_BYTES_MAX: usize = 64 << 20;
/// The most memory that the data of all files uses.
const TOTAL_BYTES_MAX: usize = 256 << 20;

/// How bytes get into a buffer.
#[derive(Clone, Copy)]
pub(crate) struct Taken<'a> {
    pub(crate) offset: u64,
    /// What `SessionClock::losses` has returned before.
    pub(crate) losses: u64,
    pub(crate) appends: bool,
    /// The operation that writes them.
    pub(crate) origin: Option<&'a Origin>,
    /// A program has changed them through a mapping, maybe under a lock that it has released since.
    pub(crate) is_mapped: bool,
}

/// The buffered data of all files.
#[derive(Debug, Default)]
pub(crate) struct WriteBehind {
    memory: AtomicUsize,
    files: Mutex<Buffered>,
}

/// The files that have buffered data.
#[derive(Debug, Default)]
struct Buffered {
    files: BTreeMap<InodeId, Arc<OpenFile>>,
    /// Whether the task that checks their age runs.
    is_watched: bool,
}

impl WriteBehind {
    /// Whether a file that uses `memory` may take `bytes` more.
    ///
    /// It may never have more than the space that is left for all others. So files whose chains are
    /// away cannot use up the buffer, however many they are.
    fn admits(&self, memory: usize, bytes: usize) -> bool {
        let left = scaled(TOTAL_BYTES_MAX).saturating_sub(self.memory.load(Ordering::Relaxed));
        memory + bytes <= enlarged(FILE_BYTES_MAX).min(left)
    }

    /// The memory of one file has changed.
    fn count(&self, before: usize, now: usize) {
        if now >= before {
            self.memory.fetch_add(now - before, Ordering::Relaxed)
        } else {
            self.memory.fetch_sub(before - now, Ordering::Relaxed)
        };
        metrics::buffered_bytes(self.memory.load(Ordering::Relaxed));
    }

    /// The files that have buffered data.
    pub(crate) fn files(&self) -> Vec<Arc<OpenFile>> {
        self.files.lock().files.values().cloned().collect()
    }
}

/// Buffers what programs write, and sends it to the chains in the background.
#[derive(Debug)]
pub(crate) struct Writes {
    ctx: Arc<Context>,
    space: Arc<SpaceCheck>,
    reports: Arc<Reports>,
    lock_requests: Arc<LockRequests>,
    behind: WriteBehind,
    outages: Outages,
}

impl Writes {
    pub(crate) fn new(
        ctx: &Arc<Context>,
        lock_requests: &Arc<LockRequests>,
        space: &Arc<SpaceCheck>,
        reports: &Arc<Reports>,
    ) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            lock_requests: lock_requests.clone(),
            space: space.clone(),
            reports: reports.clone(),
            behind: WriteBehind::default(),
            outages: Outages::default(),
        })
    }

    /// The memory for the buffer of a file.
    pub(crate) fn memory_for(&self, inode: InodeId, request: u64) -> Memory<'_> {
        Memory {
            pool: self.ctx.buffers(),
            handover: &self.ctx.client.handover,
            inode,
            request,
            seen_ns: 0,
        }
    }

    /// Takes bytes into the buffer of a file. Returns them if there is no space, or if the range is
    /// invalid.
    pub(crate) fn buffer<'a>(
        self: &Arc<Self>,
        file: &Arc<OpenFile>,
        how: Taken<'_>,
        source: Source<'a>,
    ) -> Result<(), Source<'a>> {
        let Taken {
            offset,
            losses,
            appends,
            origin,
            is_mapped,
        } = how;
        let request = origin.map_or(0, Origin::number);
        let (behind, bytes) = (&self.behind, source.len());
        let mut space = self.memory_for(file.inode, request);
        // Made before the lock is taken, which other writers need.
        let appended = origin.filter(|_| appends).map(Origin::appended);
        // A snapshot waits for buffered data only if the server knows that the file is written
        // (protocol LY6).
        if check_end(&file.layout, offset, bytes).is_err()
            || !file.layout.is_valid()
            || file.top().is_none()
        {
            return Err(source);
        }
        let version = file.truncate_version();
        let changes_holes = if appends {
            file.append_changes_holes()
        } else {
            file.changes_holes(offset)
        };
        let locks = &self.lock_requests.table;
        let is_locked = locks.has(file.inode) || is_mapped && locks.manages_any(file.inode);
        let now;
        (now, space.seen_ns) = if is_mapped {
            self.mapped_at(file)
        } else {
            (self.ctx.env().now(), file.seen_ns())
        };
        let (was_empty, has_ready) = {
            let mut buffer = file.buffer.lock();
            let (was_empty, memory) = (buffer.is_empty(), buffer.memory());
            if !buffer.accepts(bytes, appends) || !behind.admits(memory, bytes) {
                return Err(source);
            }
            if appends {
                let is_kept = buffer.append(space, offset, source, now);
                // While the buffer is locked, its bytes cannot be sent. So the next process finds
                // either this or the bytes.
                if let Some(appended) = appended.filter(|_| is_kept) {
                    appended.set(bytes as u64);
                }
            } else {
                buffer.write(space, offset, source, now);
            }
            if changes_holes {
                buffer.changes_holes = true;
            }
            if was_empty {
                file.buffered_at.store(losses, Ordering::Relaxed);
                file.buffered_version.store(version.0, Ordering::Relaxed);
            }
            if was_empty || is_locked {
                file.was_locked.store(is_locked, Ordering::Relaxed);
            }
            self.note_time(file);
            behind.count(memory, buffer.memory());
            (was_empty, buffer.has_ready())
        };
        if was_empty {
            self.watch(file);
        }
        if has_ready {
            self.send_ready(file);
        }
        Ok(())
    }

    /// The buffered bytes of a range, and which parts of the range they are. `None` if there are
    /// none.
    pub(crate) fn buffered(
        &self,
        file: &OpenFile,
        offset: u64,
        length: usize,
    ) -> Option<(RegisteredBuf, Vec<Range<usize>>)> {
        let buffer = file.buffer.lock();
        if buffer.end() <= offset {
            return None;
        }
        let mut bytes = self.ctx.buffers().allocate(length);
        let parts = buffer.read(offset, &mut bytes);
        (!parts.is_empty()).then_some((bytes, parts))
    }

    /// Checks the free space while programs write.
    pub(crate) async fn look_at_space(&self) {
        if !self.behind.files.lock().files.is_empty() {
            self.space.ask_for_space().await;
        }
    }

    /// The memory of a buffer has changed.
    pub(crate) fn count_buffered(&self, before: usize, now: usize) {
        self.behind.count(before, now);
    }

    /// Waits until everything that was written to a file before this call is on the chains, or has
    /// failed.
    ///
    /// # Errors
    /// When that takes longer than the operation may, or the key of this client is not accepted.
    /// The data stays in the buffer.
    pub(crate) async fn write_back(self: &Arc<Self>, file: &Arc<OpenFile>) -> Result<(), Status> {
        if file.buffer.lock().is_empty() {
            return Ok(());
        }
        let _step = trace::step("buffered data", of(file));
        let gives_up = || file.is_unlisted.load(Ordering::Relaxed);
        let is_sent = self
            .wait_for_data(file, pin!(self.until_sent(file, gives_up)))
            .await?;
        is_sent.then_some(()).ok_or_else(|| too_late(file))
    }

    /// Waits for buffered data as long as the operation may. Only an outage is waited for without a
    /// limit (protocol HM2).
    pub(crate) async fn wait_for_data<F: Future + Unpin>(
        &self,
        file: &OpenFile,
        mut sent: F,
    ) -> Result<F::Output, Status> {
        const LOOK_EVERY: Duration = Duration::from_secs(2);
        let (env, deadline) = (
            self.ctx.env(),
            operation::deadline(self.ctx.env(), self.ctx.time_limit())?,
        );
        let mut refused = Duration::ZERO;
        loop {
            let look = deadline.min(env.now() + LOOK_EVERY);
            match env
                .timeout_at(look, Requester::unless_left(&mut sent))
                .await
            {
                Ok(Some(output)) => return Ok(output),
                Err(_) if look < deadline && refused < OPERATION_LIMIT => {}
                Ok(None) | Err(_) => return Err(too_late(file)),
            }
            let is_refused =
                self.ctx.client.storage.is_refused(file.inode) && !Requester::current().is_buffered;
            refused = if is_refused {
                refused + LOOK_EVERY
            } else {
                Duration::ZERO
            };
        }
    }

    /// Like `write_back`, but without a time limit.
    pub(crate) async fn written_back(self: &Arc<Self>, file: &Arc<OpenFile>) {
        self.until_sent(file, || false).await;
    }

    /// Returns false if the caller has given up.
    async fn until_sent(
        self: &Arc<Self>,
        file: &Arc<OpenFile>,
        gives_up: impl Fn() -> bool,
    ) -> bool {
        let number = file.buffer.lock().rush();
        self.send_ready(file);
        loop {
            let mut progress = pin!(file.progress.notified());
            progress.as_mut().enable();
            if file.buffer.lock().has_sent(number) {
                return true;
            }
            if gives_up() {
                return false;
            }
            progress.await;
        }
    }

    /// To be called for each write, before the next report.
    pub(crate) fn note_time(&self, file: &OpenFile) {
        // Without leases, `stat` asks the server anyway, whose clock all clients share.
        let now_ns = self
            .ctx
            .leases()
            .are_granted()
            .then(|| self.ctx.env().wall().0);
        file.state.apply(|state| match now_ns {
            Some(now_ns) => state.modified_at(now_ns),
            None => state.set_modified(Modified::Now),
        });
    }
}

pub(crate) fn of(file: &OpenFile) -> Subject {
    Subject::Numbers(&["inode"], [file.inode.0, 0, 0])
}

/// The error for an operation that does not wait for buffered data any longer.
pub(crate) fn too_late(file: &OpenFile) -> Status {
    if file.is_unlisted.load(Ordering::Relaxed) {
        let message = format!(
            "buffered data of inode {} cannot be written, because the key of this client is not accepted; `penstock admin access list` shows who may connect",
            file.inode
        );
        return Status::new(StatusCode::NotListed, message);
    }
    let message = format!(
        "buffered data of inode {} could not be written in time; it will be written when its chains are back",
        file.inode
    );
    Status::new(StatusCode::DeadlineExceeded, message)
}
