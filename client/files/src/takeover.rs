//! Takes over what the previous process has left behind: open files and directories, locks,
//! sessions, and data that programs have written.
//!
//! For each file, this first finishes the updates of chunks that the previous process has begun,
//! because a storage node may still run them. Then the data that was not sent goes into the buffer
//! of this process. Only after that programs can use the file again.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use client::{AppendRecord, BegunUpdate};
use common::{backoff::Backoff, buf::RegisteredBuf, env::Instant};
use futures::{StreamExt as _, future, stream};
use handover::{Found, Handover, Kind};
use tokio::sync::OwnedRwLockWriteGuard;
use types::{
    id::InodeId,
    status::{Outcome, Retry, Status, StatusCode},
    timeouts::SEND_LIMIT,
    user::Identity,
};

use crate::{
    cache::{edits::Edits, inode::InodeState, record::LengthRecord},
    close::Closes,
    context::Context,
    deferred::Sender,
    locks::Locks,
    reports::Reports,
    tables::{
        dir_stream::DirStream,
        handles::{DirectoryRecord, FileHandle, FileRecord, HandleId},
        open_file::{HeldSession, OpenFile, SessionRecord},
        write_buffer::{Batch, Memory, Reason, RunRecord, SegmentId, Source},
        write_errors::WriteErrors,
    },
    write::Writes,
};

/// Files whose attributes are requested at the same time.
const PARALLEL: usize = 64;
/// Pauses between attempts to find out the length of a file.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// What is known of the updates of the previous process.
#[derive(Debug, Default)]
struct Finished {
    /// How many bytes appends have written, by the number of their record.
    appended: BTreeMap<u64, u64>,
    /// The appends of which this is unknown.
    unknown: BTreeMap<u64, Status>,
}

/// An open file or directory of the previous process.
#[derive(Clone, Copy, Debug)]
pub struct Resumed {
    /// Its number, which is the same as before.
    pub handle: HandleId,
    /// The inode.
    pub inode: InodeId,
    /// Whether it is a directory.
    pub is_directory: bool,
    /// See [`FileSystem::set_open_flags`](crate::FileSystem::set_open_flags).
    pub flags: u64,
}

/// A file that is being taken over. Other operations wait for the guards.
struct Left {
    file: Arc<OpenFile>,
    handles: Vec<Arc<FileHandle>>,
    /// The handles that were closed.
    closed: Vec<Arc<FileHandle>>,
    updates: Vec<BegunUpdate>,
    runs: Vec<Found<RunRecord>>,
    /// When their data counts as written. This is from before the first term, so that it lies
    /// before a cut that the server reports then.
    written: Instant,
    _resuming: Option<OwnedRwLockWriteGuard<()>>,
    truncation: Option<OwnedRwLockWriteGuard<()>>,
}

impl Left {
    fn new(file: Arc<OpenFile>, written: Instant) -> Self {
        Self {
            written,
            _resuming: file.resuming.clone().try_write_owned().ok(),
            truncation: file.truncation.clone().try_write_owned().ok(),
            file,
            handles: Vec::new(),
            closed: Vec::new(),
            updates: Vec::new(),
            runs: Vec::new(),
        }
    }
}

/// Continues the open files, locks, sessions and unsent data of the previous process.
#[derive(Debug)]
pub(crate) struct Takeover {
    ctx: Arc<Context>,
    reports: Arc<Reports>,
    writes: Arc<Writes>,
    sender: Arc<Sender>,
    locks: Arc<Locks>,
    closes: Arc<Closes>,
}

impl Takeover {
    pub(crate) fn new(
        ctx: &Arc<Context>,
        reports: &Arc<Reports>,
        writes: &Arc<Writes>,
        sender: &Arc<Sender>,
        locks: &Arc<Locks>,
        closes: &Arc<Closes>,
    ) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            reports: reports.clone(),
            writes: writes.clone(),
            sender: sender.clone(),
            locks: locks.clone(),
            closes: closes.clone(),
        })
    }

    /// See `FileSystem::resume`.
    pub(crate) fn resume(
        self: &Arc<Self>,
        repeated: &BTreeSet<u64>,
        duplicates: &[(HandleId, HandleId)],
    ) -> Vec<Resumed> {
        self.ctx.client.meta.origins().resume(repeated);
        let (mut resumed, mut left) = (Vec::new(), BTreeMap::new());
        self.resume_files(repeated, duplicates, &mut resumed, &mut left);
        self.resume_directories(&mut resumed);
        self.resume_sessions();
        let is_open = |handle| self.ctx.handles.file(handle).is_ok();
        let is_used = |inode| self.ctx.files.get(inode).is_some();
        let locks = self.locks.table.end_closed(is_open, is_used);
        self.locks.release_locks_later(locks);
        for inode in self.locks.table.returning() {
            self.locks.store_locks_later(inode, true);
        }
        let mut orphans = Vec::new();
        self.sender.resume(repeated);
        let begun = self.ctx.client.storage.begun().into_iter();
        for update in begun.filter_map(|it| self.sender.adopt(it)) {
            match left.get_mut(&update.inode()) {
                Some(left) => left.updates.push(update),
                None => orphans.push(update),
            }
        }
        let handover = &self.ctx.client.handover;
        for run in handover.found::<RunRecord>(Kind::Written) {
            match left.get_mut(&run.content.inode) {
                Some(left) => left.runs.push(run),
                None => tracing::error!(
                    inode = run.content.inode.0,
                    "written data of a file is lost, because the file is not open"
                ),
            }
        }
        for length in handover.found::<LengthRecord>(Kind::Length) {
            if let Some(left) = left.get(&length.content.inode) {
                left.file.state.resume(length);
            }
        }
        for edits in handover.found::<(InodeId, Edits)>(Kind::Attributes) {
            if let Some(left) = left.get(&edits.content.0) {
                left.file.state.resume_edits(edits);
                self.reports.commit_edits_soon(&left.file);
            }
        }
        let this = self.clone();
        let resuming = &self.ctx.resuming.files;
        resuming.start(self.ctx.env(), "finish-updates", async move {
            this.finish(&orphans).await;
        });
        self.take_over(left, repeated);
        resumed
    }

    fn resume_files(
        &self,
        repeated: &BTreeSet<u64>,
        duplicates: &[(HandleId, HandleId)],
        resumed: &mut Vec<Resumed>,
        left: &mut BTreeMap<InodeId, Left>,
    ) {
        let handover = &self.ctx.client.handover;
        for found in handover.found::<FileRecord>(Kind::File) {
            let (open, note) = (found.content, found.kept.get(FileRecord::WRITER));
            let flags = found.kept.get(FileRecord::FLAGS);
            // The kernel does not know this handle. The file is opened again with the same session.
            if repeated.contains(&open.origin) {
                continue;
            }
            let Some(file) = self
                .ctx
                .files
                .acquire(&open.inode, self.ctx.leases().inherited_at())
            else {
                continue;
            };
            file.layer_state.doubt();
            // Another handle may be older than this one.
            (file.pages_seen_ns).fetch_min(open.inode.written_ns(), Ordering::Relaxed);
            let errors = WriteErrors::resumed(open.failures);
            let handle = open.handle;
            let added = self
                .ctx
                .add_handle(file.clone(), &open, note, errors, found.kept);
            let Ok(open) = added else { continue };
            let left = left
                .entry(file.inode)
                .or_insert_with(|| Left::new(file.clone(), self.ctx.leases().inherited_at()));
            let others = duplicates.iter().filter(|(_, first)| *first == handle);
            for (other, _) in others {
                self.ctx.handles.add_number(*other, &open);
            }
            if note.is_closed() {
                match self.ctx.handles.remove(handle) {
                    Some(closed) => left.closed.push(closed),
                    None => left.handles.push(open),
                }
                continue;
            }
            left.handles.push(open);
            resumed.push(Resumed {
                handle,
                inode: file.inode,
                is_directory: false,
                flags,
            });
        }
    }

    fn resume_directories(&self, resumed: &mut Vec<Resumed>) {
        let handover = &self.ctx.client.handover;
        for found in handover.found::<DirectoryRecord>(Kind::Directory) {
            let DirectoryRecord {
                handle,
                identity,
                stream,
            } = found.content;
            let stream = DirStream::resume(stream, self.ctx.leases().asks());
            resumed.push(Resumed {
                handle,
                inode: stream.inode,
                is_directory: true,
                flags: 0,
            });
            let handles = &self.ctx.handles;
            handles.put_dir(handle, identity, stream, found.kept);
        }
    }

    /// Sessions that keep removed files end with the last use of their file, and all others now.
    fn resume_sessions(&self) {
        let handover = &self.ctx.client.handover;
        for found in handover.found::<SessionRecord>(Kind::Session) {
            let SessionRecord { inode, id } = found.content;
            let session = HeldSession {
                id,
                kept: found.kept,
            };
            if let Err(session) = self.ctx.files.hold(inode, session) {
                let own = Identity::of_client();
                self.closes.end_kept_later(&own, inode, session);
            }
        }
    }

    fn take_over(self: &Arc<Self>, left: BTreeMap<InodeId, Left>, repeated: &BTreeSet<u64>) {
        if left.is_empty() {
            return;
        }
        let resuming = &self.ctx.resuming;
        resuming.is_active.store(true, Ordering::Release);
        let (busy, idle): (Vec<_>, Vec<_>) = left
            .into_values()
            .partition(|left| !(left.updates.is_empty() && left.runs.is_empty()));
        let repeated = Arc::new(repeated.clone());
        for left in busy {
            let (this, repeated) = (self.clone(), repeated.clone());
            resuming.files.start(self.ctx.env(), "resume", async move {
                this.take_over_file(left, &repeated).await;
            });
        }
        let this = self.clone();
        resuming.files.start(self.ctx.env(), "resume", async move {
            let (this, repeated) = (&this, &repeated);
            stream::iter(idle)
                .for_each_concurrent(PARALLEL, |left| async move {
                    this.take_over_file(left, repeated).await;
                })
                .await;
        });
        let this = self.clone();
        let _task = self.ctx.env().spawn("resumed", async move {
            let resuming = &this.ctx.resuming;
            resuming.files.idle().await;
            resuming.is_active.store(false, Ordering::Release);
            tracing::info!("all open files are taken over from the previous process");
        });
    }

    async fn take_over_file(&self, mut left: Left, repeated: &BTreeSet<u64>) {
        let file = left.file.clone();
        // If the locks of the file are lost, everything that was written under them is given up
        // (protocol M7).
        let losses = self.locks.table.losses(file.inode);
        let losses = losses.unwrap_or_else(|| self.ctx.losses());
        file.buffered_at.store(losses, Ordering::Relaxed);
        // Unknown if this client manages the locks.
        let was_locked = self.locks.table.manages_any(file.inode);
        file.was_locked.store(was_locked, Ordering::Relaxed);
        let updates = std::mem::take(&mut left.updates).into_iter();
        let (appends, others): (Vec<_>, Vec<_>) = updates.partition(|it| it.appended().is_some());
        let finished = self.finish_updates(&left, &appends, &others).await;
        let runs = std::mem::take(&mut left.runs);
        for run in &runs {
            if let Some(done) = finished.appended.get(&run.order) {
                run.kept.set(AppendRecord::DONE, *done);
            }
        }
        // Only now, because the records count what they have done.
        drop((appends, others));
        let (appended, written): (Vec<_>, Vec<_>) =
            runs.into_iter().partition(|run| run.content.appends);
        for run in appended {
            self.take_over_appended(&file, run, repeated, &finished)
                .await;
        }
        self.take_over_written(&file, written, left.written);
        for handle in &left.handles {
            self.closes.restore_session(handle).await;
        }
        self.take_over_length(&left).await;
        drop(left.truncation.take());
        if !file.buffer.lock().is_empty() {
            self.writes.watch(&file);
        }
        for handle in std::mem::take(&mut left.closed) {
            self.closes.release_later(handle);
        }
    }

    /// Finishes the updates of a file, except those that would replace newer data.
    async fn finish_updates(
        &self,
        left: &Left,
        appends: &[BegunUpdate],
        others: &[BegunUpdate],
    ) -> Finished {
        let (file, mut finished) = (&left.file, Finished::default());
        // They replace nothing. Only their tags say whether they have run, so without them the
        // bytes could be appended twice.
        let appending = self.writes.while_locked(file, async {
            finished = self.finish(appends).await;
            Ok(())
        });
        let writing = self.writes.while_locked(file, async {
            self.finish(others).await;
            Ok(())
        });
        let writing = self.writes.while_current(file, left.written, 0, writing);
        let (appended, written) = future::join(appending, writing).await;
        if let Err(status) = appended.and(written)
            && !(appends.is_empty() && others.is_empty())
        {
            tracing::warn!(inode = file.inode.0, %status, "updates of the previous process are given up");
        }
        finished
    }

    /// Finishes updates of the previous process.
    async fn finish(&self, updates: &[BegunUpdate]) -> Finished {
        let storage = &self.ctx.client.storage;
        let results = updates.iter();
        let results = results.map(|update| storage.finish(update, SEND_LIMIT));
        let results = future::join_all(results).await;
        let (origins, mut finished) = (self.ctx.client.meta.origins(), Finished::default());
        for (update, result) in updates.iter().zip(results) {
            match (result, update.appended()) {
                (Ok(()), Some((record, bytes))) => {
                    if !origins.note_appended(record, bytes) {
                        let done = finished.appended.entry(record).or_insert(0);
                        *done = bytes.max(*done);
                    }
                }
                (Err(status), Some((record, _))) if status.outcome == Outcome::Unknown => {
                    finished.unknown.insert(record, status);
                }
                (Ok(()), None) => {}
                (Err(status), _) => {
                    let inode = update.inode().0;
                    tracing::debug!(inode, %status, "an update of the previous process has failed");
                }
            }
        }
        finished
    }

    /// # Errors
    /// When the buffers of the previous process are not here.
    fn load_run(&self, run: &Found<RunRecord>) -> Result<RegisteredBuf, Status> {
        let (location, length) = run.content.location(run.kept.get(RunRecord::EXTENT));
        let handover = &self.ctx.client.handover;
        let loaded = handover.load(self.ctx.buffers(), location, length);
        loaded.map_err(|error| {
            let message = format!("the data of the previous process cannot be read: {error}");
            Status::new(StatusCode::Internal, message)
        })
    }

    /// Sends the rest of appended bytes. They keep their record until they are in the file, because
    /// they must not be there twice.
    async fn take_over_appended(
        &self,
        file: &Arc<OpenFile>,
        run: Found<RunRecord>,
        repeated: &BTreeSet<u64>,
        finished: &Finished,
    ) {
        let note = run.kept.get(RunRecord::EXTENT);
        if let Some(last) = repeated.iter().find(|request| note.is_last(**request)) {
            self.ctx.client.meta.origins().note_taken(*last);
        }
        if run.kept.get(AppendRecord::DONE) > 0 {
            file.state.apply(InodeState::resume_append);
        }
        let loaded = self.load_run(&run);
        let bytes = loaded.as_ref().map_or(0, |bytes| bytes.len());
        let batch = Batch {
            segment_id: SegmentId::End,
            reason: Reason::Now,
            written: self.ctx.env().now(),
            seen_ns: 0,
            runs: loaded.map_or_else(
                |_| Vec::new(),
                |bytes| vec![(run.content.offset, bytes.freeze())],
            ),
            records: vec![Arc::new(run.kept)],
        };
        let sent = match finished.unknown.get(&run.order) {
            // With another attempt it could be in the file twice.
            Some(status) => Err(status.clone()),
            None if bytes == 0 => Err(Status::new(StatusCode::Internal, "its buffer is missing")),
            None => {
                let sending = self.writes.send_appended(file, &batch);
                self.writes.while_locked(file, sending).await
            }
        };
        if let Err(status) = sent {
            self.writes.lose(file, &batch, status);
        }
    }

    /// Takes written bytes into the buffer of this process.
    ///
    /// The old records stay valid until all new ones are. If this process dies before that, the
    /// next process applies both in their order, and the result is the same.
    fn take_over_written(
        &self,
        file: &Arc<OpenFile>,
        runs: Vec<Found<RunRecord>>,
        written: Instant,
    ) {
        static NO_RECORDS: Handover = Handover::NONE;
        if runs.is_empty() {
            return;
        }
        let space = self.writes.memory_for(file.inode, 0);
        let mut buffer = file.buffer.lock();
        let before = buffer.memory();
        for run in &runs {
            match self.load_run(run) {
                Ok(bytes) => {
                    let without_records = Memory {
                        handover: &NO_RECORDS,
                        seen_ns: run.kept.get(RunRecord::SEEN_NS),
                        ..space
                    };
                    let source = Source::Borrowed(&bytes);
                    buffer.write(without_records, run.content.offset, source, written);
                }
                Err(status) => {
                    let name = self.ctx.describe(file.inode);
                    tracing::error!(file = name, %status, "data that a program has written is lost");
                    self.ctx.errors.add(file.inode, status);
                }
            }
        }
        buffer.changes_holes = true;
        buffer.keep(space);
        self.writes.count_buffered(before, buffer.memory());
        drop(runs);
    }

    /// Finds out the present length of a file.
    async fn take_over_length(&self, left: &Left) {
        let file = &left.file;
        let mut all = left.handles.iter().chain(&left.closed);
        let writer = all.clone().find(|handle| handle.can_write);
        let Some(any) = writer.or_else(|| all.next()) else {
            return;
        };
        let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
        loop {
            let known = async {
                if file.state.get(InodeState::is_unsure) {
                    self.reports.reported(&any.identity, file).await
                } else {
                    self.ctx.fetch(&any.identity, file).await
                }
            };
            match known.await {
                Err(status)
                    if status.retry() != Retry::Never && self.ctx.check_connected().is_ok() =>
                {
                    tracing::warn!(inode = file.inode.0, %status, "the length of an open file is not known yet");
                    backoff.wait(self.ctx.env()).await;
                }
                // If the file was removed, its last known length is as good as any.
                _ => return,
            }
        }
    }

    /// See `FileSystem::all_resumed`.
    pub(crate) async fn all_resumed(&self) {
        self.ctx.resuming.files.idle().await;
    }
}
