//! Sends buffered data to the chains: a complete segment at once, the rest when it is old enough.
//! An update is repeated until its outcome is known.

use std::{
    ops::Range,
    pin::pin,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use client::{AppendRecord, Requester, StorageClient};
use common::{
    backoff::Backoff,
    buf::{Payload, SharedBuf},
    trace,
};
use types::{
    status::{Outcome, Status, StatusCode},
    timeouts::SEND_LIMIT,
    user::Identity,
};

use crate::{
    cache::inode::InodeState,
    context::layers::Outdated,
    operation,
    reports::is_forbidden,
    tables::{
        open_file::{OpenFile, Top},
        write_buffer::{Batch, Reason, SegmentId},
    },
    write::Writes,
};

/// For a batch of at most this size, the thread that found it also starts to send it.
const SMALL_BYTES: usize = 64 << 10;
/// How often the age of the data is checked.
const TICK: Duration = Duration::from_millis(10);
/// The task that does this ends after this many checks without data.
const IDLE_TICKS: u32 = 100;
/// Pauses after a server has reported an internal error.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// The result of each run.
type Results = Vec<Result<(), Status>>;

impl Writes {
    /// Sends the data of a file when it is old enough.
    pub(crate) fn watch(self: &Arc<Self>, file: &Arc<OpenFile>) {
        let must_start = {
            let mut buffered = self.behind.files.lock();
            buffered.files.insert(file.inode, file.clone());
            !std::mem::replace(&mut buffered.is_watched, true)
        };
        if must_start {
            let this = self.clone();
            let _task = self.ctx.env().spawn("write-behind", async move {
                this.send_old().await;
            });
        }
    }

    /// Runs while there is buffered data, and a little longer.
    async fn send_old(self: &Arc<Self>) {
        let (behind, mut idle) = (&self.behind, 0);
        loop {
            self.ctx.env().sleep(TICK).await;
            let files: Vec<_> = {
                let mut buffered = behind.files.lock();
                buffered
                    .files
                    .retain(|_, file| !file.buffer.lock().is_empty());
                idle = if buffered.files.is_empty() {
                    idle + 1
                } else {
                    0
                };
                if idle > IDLE_TICKS {
                    buffered.is_watched = false;
                    return;
                }
                buffered.files.values().cloned().collect()
            };
            let now = self.ctx.env().now();
            for file in files {
                file.buffer.lock().tick(now);
                self.send_ready(&file);
            }
        }
    }

    /// Starts to send what has to be sent.
    pub(crate) fn send_ready(self: &Arc<Self>, file: &Arc<OpenFile>) {
        loop {
            let batch = {
                let mut buffer = file.buffer.lock();
                let before = buffer.memory();
                let batch = buffer.next(self.memory_for(file.inode, 0));
                self.behind.count(before, buffer.memory());
                batch
            };
            let Some(batch) = batch else {
                return;
            };
            let (this, file) = (self.clone(), file.clone());
            let counted = self.ctx.background.count();
            let bytes: usize = batch.runs.iter().map(|(_, bytes)| bytes.len()).sum();
            let task = async move {
                let request = trace::Request::new(this.ctx.env(), "write-behind");
                let sent =
                    pin!(Requester::background(file.user()).run(this.send_batch(&file, batch)));
                trace::watch(this.ctx.env(), request, sent).await;
                drop(counted);
            };
            // Sending begins with the checksum of the bytes.
            if bytes <= SMALL_BYTES {
                self.ctx.env().spawn_detached("write-behind", task)
            } else {
                drop(self.ctx.env().spawn("write-behind", task))
            }
        }
    }

    /// Sends a batch. Returns when it is on the chains, or when it is given up.
    async fn send_batch(self: &Arc<Self>, file: &Arc<OpenFile>, batch: Batch) {
        let (segment_id, reason) = (batch.segment_id, batch.reason);
        let allowed = self.until_sendable(file).await;
        let sent = match segment_id {
            _ if allowed.is_err() => allowed,
            SegmentId::Segment(_) => {
                // Pinned here, because each wrapper would hold the future twice.
                let runs = pin!(self.send_runs(file, &batch));
                let sending = pin!(self.while_locked(file, runs));
                self.while_current(file, batch.written, batch.seen_ns, sending)
                    .await
            }
            // It replaces nothing, however old it is.
            SegmentId::End => {
                let sending = self.send_appended(file, &batch);
                self.while_locked(file, sending).await
            }
        };
        let is_lost = sent.is_err();
        if let Err(status) = sent {
            self.lose(file, &batch, status);
        }
        // The memory is free from here on.
        drop(batch);
        {
            let mut buffer = file.buffer.lock();
            let before = buffer.memory();
            buffer.sent(segment_id);
            self.behind.count(before, buffer.memory());
        }
        file.is_unlisted.store(false, Ordering::Relaxed);
        file.progress.notify_waiters();
        self.send_ready(file);
        if is_lost {
            // The page cache has the lost bytes.
            self.invalidate_later(file);
        }
        if reason == Reason::Age {
            file.wants_report.store(true, Ordering::SeqCst);
            self.report_aged(file).await;
        }
    }

    /// Waits for the write-back log. Refused data of the file can take any time (protocol DG15).
    async fn until_sendable(&self, file: &OpenFile) -> Result<(), Status> {
        loop {
            match self.ctx.until_writable(file.inode).await {
                Err(_)
                    if self.ctx.delegations.fence().is_none()
                        && self.ctx.check_connected().is_ok() =>
                {
                    self.ctx.env().sleep(PAUSE_MIN).await
                }
                result => return result,
            }
        }
    }

    /// Reports the length soon, for other clients that follow the file. One task does this for all
    /// batches of a file.
    async fn report_aged(&self, file: &Arc<OpenFile>) {
        while file.wants_report.load(Ordering::SeqCst)
            && !file.is_reporting.swap(true, Ordering::SeqCst)
        {
            file.wants_report.store(false, Ordering::SeqCst);
            let reported = self.reports.report_sent(file).await;
            file.is_reporting.store(false, Ordering::SeqCst);
            if let Err(status) = reported {
                tracing::debug!(inode = file.inode.0, %status, "the length is reported later");
                return;
            }
        }
    }

    /// # Errors
    /// When some of the bytes cannot be written.
    async fn send_runs(&self, file: &OpenFile, batch: &Batch) -> Result<(), Status> {
        let began = file.truncate_version();
        let (mut left, mut result) = (batch.runs.clone(), Ok(()));
        let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
        while !left.is_empty() {
            self.ctx.check_connected()?;
            let age = self
                .ctx
                .env()
                .now()
                .saturating_duration_since(batch.written);
            // This is a new update. The earlier one may have run, and another client may have
            // written the same bytes after it.
            if age >= SEND_LIMIT {
                let age_ns = u64::try_from(age.as_nanos()).unwrap_or(u64::MAX);
                let since_ns = self
                    .ctx
                    .env()
                    .wall()
                    .0
                    .saturating_sub(age_ns)
                    .max(batch.seen_ns);
                Box::pin(self.check_unchanged(file, since_ns)).await?;
            }
            let deadline = self.ctx.env().now() + SEND_LIMIT;
            let storage = self.ctx.client.storage.until(deadline);
            let (mut ends, mut again) = (Vec::new(), Vec::new());
            let results = self.write_all(&storage, file, &left).await;
            for ((offset, data), written) in left.iter().zip(results) {
                match written {
                    Ok(()) => ends.push(offset + data.len() as u64),
                    Err(status) if status.is_final_refusal() => result = Err(status),
                    Err(status) => {
                        // Thousands of runs can share one update.
                        if again.is_empty() {
                            let file_name = self.ctx.describe(file.inode);
                            tracing::warn!(file = file_name, offset, %status, "written data waits for its chain");
                        }
                        note_failure(file, &status);
                        again.push((*offset, data.clone()));
                    }
                }
            }
            if let Some(end) = ends.into_iter().max() {
                if file.buffer_changes_holes() {
                    file.state.apply(InodeState::changed_holes);
                }
                // Before the bytes leave the buffer, so that the file never looks shorter.
                file.state.apply(|it| it.wrote(end, began));
            }
            left = again;
            if !left.is_empty() {
                backoff.wait(self.ctx.env()).await;
                file.is_unlisted.store(false, Ordering::Relaxed);
            }
        }
        result
    }

    /// # Errors
    /// When some of the bytes are not in the file, or when this is unknown: they are not sent
    /// again, because they would be in the file twice.
    pub(crate) async fn send_appended(
        self: &Arc<Self>,
        file: &Arc<OpenFile>,
        batch: &Batch,
    ) -> Result<(), Status> {
        let identity = Identity::of_client();
        let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
        for ((expected, bytes), record) in batch.runs.iter().zip(&batch.records) {
            // The previous process may have sent a part.
            let done = usize::try_from(record.get(AppendRecord::DONE)).unwrap_or(usize::MAX);
            let (mut done, mut end) = (done.min(bytes.len()), 0);
            while done < bytes.len() {
                let rest = bytes.slice(done..bytes.len());
                let record = AppendRecord::new(record, done as u64);
                let appended = self.append_at_end(&identity, file, rest, record);
                let appended = operation::run(
                    self.ctx.env().now() + SEND_LIMIT.max(self.ctx.time_limit()),
                    appended,
                );
                let appended = Box::pin(appended).await;
                (done, end) = (done + appended.written, appended.end);
                let Err(status) = appended.result else {
                    continue;
                };
                if status.outcome != Outcome::Refused || status.is_final_refusal() {
                    return Err(status);
                }
                self.ctx.check_connected()?;
                let file_name = self.ctx.describe(file.inode);
                tracing::warn!(file = file_name, %status, "appended data waits for its chains");
                note_failure(file, &status);
                backoff.wait(self.ctx.env()).await;
                file.is_unlisted.store(false, Ordering::Relaxed);
            }
            if end != expected + bytes.len() as u64 {
                self.invalidate_later(file);
            }
        }
        Ok(())
    }

    /// Writes runs to the top layer, and those that a seal refuses to the next one.
    pub(super) async fn write_all(
        &self,
        storage: &StorageClient,
        file: &OpenFile,
        runs: &[(u64, SharedBuf)],
    ) -> Results {
        let top = match self.ctx.top_of(file, None).await {
            Ok(top) => top,
            Err(status) => return fail_all(runs, &status),
        };
        let mut results = write_to(storage, &top, runs).await;
        let mut outdated = runs.iter().zip(&mut results).filter_map(|(run, result)| {
            let mut failed = None;
            Outdated::note(&mut failed, &top, result).then_some((run, result, failed))
        });
        // The first one finds the next layer, and the others share their updates there.
        if let Some(((offset, data), result, failed)) = outdated.next() {
            let (others, earlier): (Vec<_>, Vec<_>) =
                outdated.map(|it| (it.0.clone(), it.1)).unzip();
            let data = Payload::Buffer(data.clone());
            *result = Box::pin(self.ctx.write_content(storage, file, *offset, data, failed)).await;
            let later = match &*result {
                Ok(()) if !others.is_empty() => {
                    Box::pin(self.write_all(storage, file, &others)).await
                }
                Ok(()) => Vec::new(),
                Err(status) => fail_all(&others, status),
            };
            for (earlier, later) in earlier.into_iter().zip(later) {
                let has_run = matches!(earlier, Err(it) if it.outcome == Outcome::Unknown);
                *earlier = later.map_err(|it| if has_run { it.unknown() } else { it });
            }
        }
        results
    }

    /// Data that a program has written is lost.
    pub(crate) fn lose(&self, file: &OpenFile, batch: &Batch, status: Status) {
        let bytes: usize = batch.runs.iter().map(|(_, bytes)| bytes.len()).sum();
        let range = range_of(batch);
        let (offset, file_name) = (range.start, self.ctx.describe(file.inode));
        tracing::error!(
            file = file_name, offset, bytes, %status,
            "data that a program has written is lost"
        );
        self.space.note_space(file, &range, 0, Err(&status));
        // Also if none of these bytes were written: other bytes behind them leave a hole. But a
        // client that may not write cannot report.
        if status.outcome != Outcome::Refused || !is_forbidden(&status) {
            file.state.apply(InodeState::doubt_length);
        }
        self.ctx.errors.add(file.inode, status);
    }

    /// In the background, because the page cache may hold pages locked until a write is answered.
    pub(crate) fn invalidate_later(self: &Arc<Self>, file: &OpenFile) {
        let (this, inode, user) = (self.clone(), file.inode, file.user());
        let background = &self.ctx.background;
        background.start(self.ctx.env(), "invalidate", async move {
            this.ctx.invalidate_pages(user, inode).await;
        });
    }
}

/// Lets programs stop waiting if the key of this client was removed. The data is kept, because a
/// single server with an old list gives the same answer.
fn note_failure(file: &OpenFile, status: &Status) {
    let is_unlisted = status.code == StatusCode::NotListed;
    file.is_unlisted.store(is_unlisted, Ordering::Relaxed);
    if is_unlisted {
        file.progress.notify_waiters();
    }
}

async fn write_to(storage: &StorageClient, top: &Top<'_>, runs: &[(u64, SharedBuf)]) -> Results {
    for (offset, data) in runs {
        if let Err(status) = top.prepare(storage, *offset, data.len()).await {
            return fail_all(runs, &status);
        }
    }
    storage.write_runs(top.id, top.layout(), runs).await
}

fn fail_all(runs: &[(u64, SharedBuf)], status: &Status) -> Results {
    vec![Err(status.clone()); runs.len()]
}

/// From the first byte of a batch to the last.
fn range_of(batch: &Batch) -> Range<u64> {
    let start = batch.runs.first().map_or(0, |(at, _)| *at);
    let end = batch.runs.last();
    start..end.map_or(start, |(at, bytes)| at + bytes.len() as u64)
}
