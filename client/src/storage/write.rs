//! Updates of chunks. Each goes to the head of its chunk's chain and is repeated until its outcome
//! is known.
//!
//! Updates for one head share a request (`write_request`) and run in parallel there. Each update
//! has a channel of its own, so it runs exactly once independently of the others: an update that
//! failed is repeated under its tag, and when a reply is lost, all updates of the request are. An
//! update takes its channel before its permit to send, so that updates never wait for each other in
//! a circle.

use std::{collections::VecDeque, fmt, pin::pin, sync::Arc, time::Duration};

use common::{
    buf::{Payload, ProgramBuf, SharedBuf},
    env::{Instant, Mistake},
};
use discovery::{Retries, is_outage};
use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use types::{
    capability::Right,
    checksum::Checksum,
    chunk::{ChunkId, Update, UpdateTag},
    id::InodeId,
    layout::{ChunkRange, Layout},
    rpc::{
        Rpc,
        storage::{Guard, UpdateChunks, UpdateDone},
    },
    status::{Detail, Outcome, Status, StatusCode},
    timeouts::SEND_LIMIT,
};

use crate::{
    metrics,
    requester::Requester,
    storage::{
        Shared, StorageClient,
        batch_limit::BatchLimit,
        begun::AppendRecord,
        channel::CHANNELS_MAX,
        write_request::{Job, NotDone},
    },
    stripe,
};

/// Updates of one call that run at a time. Each holds a channel, and other calls need some as well.
const BEGUN_MAX: usize = CHANNELS_MAX / 4;

/// Bytes for a range of a file.
#[derive(Debug)]
pub struct WriteRange<'a> {
    /// The file.
    pub inode: InodeId,
    /// Where its chunks are.
    pub layout: &'a Layout,
    /// Where the first byte goes.
    pub offset: u64,
    /// The bytes.
    pub data: SharedBuf,
}

impl WriteRange<'_> {
    /// The part that belongs to the first chunk.
    fn first_part(&self) -> Result<ChunkRange, Status> {
        check_range(self.layout, self.offset, self.data.len())?;
        let mut parts = self
            .layout
            .split(self.inode, self.offset, self.data.len() as u64);
        let empty = || Status::new(StatusCode::InvalidArgument, "an append has no bytes").refused();
        parts.next().ok_or_else(empty)
    }
}

/// The result of writing a range.
#[derive(Debug)]
pub struct RangeWritten {
    /// Its position among the ranges of the call.
    pub index: usize,
    /// On success the range is durable and committed on every serving replica. On failure parts of
    /// it may be written, unless `Status::outcome` says that it was refused.
    pub result: Result<(), Status>,
}

/// Many writes under way. The outcome of those that are not done when this is dropped stays
/// unknown.
pub struct Writes<'a> {
    shared: &'a Arc<Shared>,
    deadline: Instant,
    ranges: Vec<Unfinished>,
    ended: VecDeque<RangeWritten>,
    /// Updates that have not started, each with the index of its range.
    left: VecDeque<(usize, Job<'a>)>,
    limit: BatchLimit,
    /// Updates that run. Each returns the index of its range.
    running: FuturesUnordered<BoxFuture<'a, (usize, Result<(), Status>)>>,
}

impl fmt::Debug for Writes<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let missing = self.ranges.iter().filter(|range| range.missing > 0);
        write!(f, "Writes({} under way)", missing.count())
    }
}

/// A range whose updates have not all ended.
struct Unfinished {
    length: usize,
    missing: usize,
    /// Some of its updates have run, or may have.
    changed: bool,
    /// The first failure.
    result: Result<(), Status>,
}

impl StorageClient {
    /// Writes `data` at `offset` of a file. On success it is durable and committed on every serving
    /// replica.
    ///
    /// # Errors
    /// `NoSpace` is returned at once, any other error only after the deadline. Parts may have been
    /// written, unless `Status::outcome` says that the write was refused.
    pub async fn write(
        &self,
        inode: InodeId,
        layout: &Layout,
        offset: u64,
        data: SharedBuf,
    ) -> Result<(), Status> {
        if let Some(chunk) = stripe::only_chunk(inode, layout, offset, data.len()) {
            let length = data.len();
            let job = Job::write(layout, chunk, data);
            self.shared
                .update(&job, None, None, self.deadline())
                .await?;
            metrics::bytes_written(length);
            return Ok(());
        }
        let range = WriteRange {
            inode,
            layout,
            offset,
            data,
        };
        let done = self.write_many(vec![range]).next().await;
        done.expect("one range has one end").result
    }

    /// Like `write`, for a range of one chunk, from sealed memory of a program (protocol ZC6). If
    /// the bytes change meanwhile or may not be read, this fails, and the loan says that the write
    /// is withdrawn. It has then run completely or not at all.
    ///
    /// # Errors
    /// As `write`, and `InvalidArgument` if the range is not inside of one chunk.
    pub async fn write_from(
        &self,
        inode: InodeId,
        layout: &Layout,
        offset: u64,
        from: ProgramBuf,
    ) -> Result<(), Status> {
        let length = from.len();
        let chunk = stripe::one_chunk(inode, layout, offset, length).map_err(Status::refused)?;
        let Some(checksum) = from.load(0..length, Checksum::of) else {
            return Err(withdraw(&from).refused());
        };
        let job = Job::write_with(layout, chunk, checksum, Payload::Program(from));
        self.shared
            .update(&job, None, None, self.deadline())
            .await?;
        metrics::bytes_written(length);
        Ok(())
    }

    /// Writes as much of `data` at `offset` as belongs to one chunk, if `guard` holds there.
    /// Returns how many bytes that were. `record` counts them.
    ///
    /// # Errors
    /// Those of the guard; else as `write`.
    pub async fn append(
        &self,
        range: WriteRange<'_>,
        guard: Guard,
        mut record: AppendRecord<'_>,
    ) -> Result<usize, Status> {
        self.append_counting(range, guard, Some(&mut record)).await
    }

    /// Like `append` with `Guard::AtEnd`, for a process that keeps no handover records.
    ///
    /// # Errors
    /// See `append`.
    pub async fn append_at_end(&self, range: WriteRange<'_>) -> Result<usize, Status> {
        self.append_counting(range, Guard::AtEnd, None).await
    }

    async fn append_counting(
        &self,
        range: WriteRange<'_>,
        guard: Guard,
        record: Option<&mut AppendRecord<'_>>,
    ) -> Result<usize, Status> {
        let first = range.first_part()?;
        let length = first.length as usize;
        let job = Job {
            guard,
            ..Job::write(range.layout, first, range.data.slice(0..length))
        };
        let updated = self.shared.update(&job, record, None, self.deadline());
        updated.await?;
        metrics::bytes_written(length);
        Ok(length)
    }

    /// Creates the first chunk of a range without bytes, unless it exists. Returns a guard for
    /// `append` that holds until the chunk is changed or removed (protocol L8).
    ///
    /// # Errors
    /// `NotAtEnd` if the chunk has bytes in the range or behind it; else as `write`.
    pub async fn prepare_append(&self, range: &WriteRange<'_>) -> Result<Guard, Status> {
        let first = range.first_part()?;
        let job = Job::without_payload(range.layout, first.chunk, Update::Extend { length: 0 });
        let found = self
            .shared
            .update(&job, None, None, self.deadline())
            .await?;
        if found.length > first.offset {
            let why = "another client has written where the append was to begin";
            return Err(Status::new(StatusCode::NotAtEnd, why).refused());
        }
        Ok(Guard::Until(found.commit_version))
    }

    /// Writes many ranges of many files, each as `write` does. They have no order: each range
    /// starts and ends as soon as it can. Where two ranges overlap, either may win, and not the
    /// same one in each chunk.
    pub fn write_many<'a>(&'a self, ranges: Vec<WriteRange<'a>>) -> Writes<'a> {
        let mut writes = Writes::new(&self.shared, self.deadline());
        ranges.into_iter().for_each(|range| writes.add_range(range));
        writes
    }

    /// Cuts a chunk to at most `length` bytes. Succeeds when there is no such chunk.
    ///
    /// # Errors
    /// When it did not succeed before the deadline.
    pub async fn truncate_chunk(
        &self,
        layout: &Layout,
        chunk: ChunkId,
        length: u32,
    ) -> Result<(), Status> {
        stripe::check_layout(layout).map_err(Status::refused)?;
        let job = Job::without_payload(layout, chunk, Update::Truncate { length });
        match self.shared.update(&job, None, None, self.deadline()).await {
            Ok(_) => Ok(()),
            Err(status) if status.code == StatusCode::ChunkNotFound => Ok(()),
            Err(status) => Err(status),
        }
    }
}

impl<'a> Writes<'a> {
    pub(super) fn new(shared: &'a Arc<Shared>, deadline: Instant) -> Self {
        Self {
            shared,
            deadline,
            ranges: Vec::new(),
            ended: VecDeque::new(),
            left: VecDeque::new(),
            limit: BatchLimit::default(),
            running: FuturesUnordered::new(),
        }
    }

    /// Adds a range of this length with its updates, which run as soon as fewer than `BEGUN_MAX`
    /// others do. A range that is empty or invalid has none, and ends here.
    pub(super) fn add(&mut self, length: usize, jobs: Result<Vec<Job<'a>>, Status>) {
        let (index, missing) = (self.ranges.len(), jobs.as_ref().map_or(0, Vec::len));
        self.ranges.push(Unfinished {
            length,
            missing,
            changed: false,
            result: Ok(()),
        });
        match jobs {
            Ok(jobs) if missing > 0 => self.left.extend(jobs.into_iter().map(|it| (index, it))),
            none => {
                let result = none.map(drop);
                self.ended.push_back(RangeWritten { index, result });
            }
        }
        self.begin_some();
    }

    fn begin_some(&mut self) {
        while self.running.len() < BEGUN_MAX
            && let Some((range, job)) = self.left.pop_front()
        {
            let (shared, limit, deadline) = (self.shared, self.limit.clone(), self.deadline);
            let ended = async move {
                let done = shared.update(&job, None, Some(&limit), deadline).await;
                (range, done.map(|_| ()))
            };
            self.running.push(ended.boxed());
        }
    }

    /// The range that ends next; `None` when all have ended. Updates make progress only while the
    /// caller waits here. Nothing is lost when the returned future is dropped.
    pub async fn next(&mut self) -> Option<RangeWritten> {
        loop {
            if let Some(ended) = self.ended.pop_front() {
                return Some(ended);
            }
            let (range, result) = self.running.next().await?;
            self.end(range, result);
            self.begin_some();
        }
    }

    /// Adds a range, with one update for each of its chunks.
    pub(super) fn add_range(&mut self, range: WriteRange<'a>) {
        let WriteRange {
            inode,
            layout,
            offset,
            data,
        } = range;
        let mut at = 0;
        let job = |range: ChunkRange| {
            let payload = data.slice(at..at + range.length as usize);
            at += range.length as usize;
            Job::write(layout, range, payload)
        };
        let jobs = check_range(layout, offset, data.len()).map(|()| {
            layout
                .split(inode, offset, data.len() as u64)
                .map(job)
                .collect()
        });
        self.add(data.len(), jobs);
    }

    /// An update of a range has ended. The range ends with its last update, even when one has
    /// failed: the outcome of an update that is abandoned would be unknown.
    fn end(&mut self, index: usize, result: Result<(), Status>) {
        let range = &mut self.ranges[index];
        range.missing -= 1;
        range.changed |= !matches!(&result, Err(status) if status.outcome == Outcome::Refused);
        if let Err(status) = result
            && range.result.is_ok()
        {
            range.result = Err(status);
        }
        if range.missing > 0 {
            return;
        }
        let mut result = std::mem::replace(&mut range.result, Ok(()));
        if range.changed {
            result = result.map_err(Status::unknown);
        }
        if result.is_ok() {
            metrics::bytes_written(range.length);
        }
        self.ended.push_back(RangeWritten { index, result });
    }
}

/// Refuses a range that no file can have.
fn check_range(layout: &Layout, offset: u64, length: usize) -> Result<(), Status> {
    stripe::check_layout(layout)
        .and_then(|()| stripe::check_end(layout, offset, length))
        .map_err(Status::refused)
}

fn withdraw(from: &ProgramBuf) -> Status {
    from.withdraw();
    let why = "the memory of the program has changed during a write, or cannot be read now";
    Status::new(StatusCode::Cancelled, why)
}

/// The pause between two attempts while cached chunks are evicted. Each attempt sends the data.
const EVICTION_PAUSE: Duration = Duration::from_millis(100);

/// The disk will have space again, so buffered data has to be kept as if the chain did not answer
/// (protocol DS11).
fn waiting_for_space(refusal: Status) -> Status {
    let message = format!(
        "{}; a mover has to evict chunks of data sets",
        refusal.message
    );
    Status::new(StatusCode::Overloaded, message).refused()
}

fn channels_in_use() -> Status {
    let why = "too many updates of this client are under way, for this chain or in total";
    Status::new(StatusCode::DeadlineExceeded, why).refused()
}

impl Shared {
    /// Makes updates without payload, each exactly once; returns how many. All run to their end,
    /// even when one has failed.
    ///
    /// # Errors
    /// The first failure. It is a refusal only when none of the updates has run.
    pub(super) async fn change(
        self: &Arc<Self>,
        layout: &Layout,
        changes: Vec<(ChunkId, Update, Guard)>,
        deadline: Instant,
    ) -> Result<u64, Status> {
        let count = changes.len();
        let jobs = changes.into_iter().map(|(chunk, update, guard)| Job {
            guard,
            ..Job::without_payload(layout, chunk, update)
        });
        let mut changing = Writes::new(self, deadline);
        changing.add(0, Ok(jobs.collect()));
        let ended = changing.next().await.expect("one range has one end");
        ended.result.map(|()| count as u64)
    }

    /// Runs one update exactly once. `append` counts its bytes if it is a part of an append. It
    /// waits while chunks of data sets take its space.
    ///
    /// # Errors
    /// `Status::outcome` says whether the update may have run.
    pub(super) async fn update(
        self: &Arc<Self>,
        job: &Job<'_>,
        mut append: Option<&mut AppendRecord<'_>>,
        limit: Option<&BatchLimit>,
        deadline: Instant,
    ) -> Result<UpdateDone, Status> {
        let mut room_by = None;
        loop {
            // A tag that was refused stays refused.
            match self
                .update_with_new_tag(job, append.as_deref_mut(), limit, deadline)
                .await
            {
                Err(status)
                    if status.detail == Detail::Evicting && status.outcome == Outcome::Refused =>
                {
                    self.note_refusal(job.file());
                    if self.env.now() + 2 * EVICTION_PAUSE
                        >= *room_by.get_or_insert_with(|| self.limited(deadline))
                    {
                        return Err(waiting_for_space(status));
                    }
                    Box::pin(self.env.sleep(EVICTION_PAUSE)).await;
                }
                result => return result,
            }
        }
    }

    async fn update_with_new_tag(
        self: &Arc<Self>,
        job: &Job<'_>,
        append: Option<&mut AppendRecord<'_>>,
        limit: Option<&BatchLimit>,
        deadline: Instant,
    ) -> Result<UpdateDone, Status> {
        let chain = job.chain(&self.routing.current());
        let channel = self.channels.take(chain.ok());
        let channel = Requester::unless_left(pin!(self.env.timeout_at(deadline, channel))).await;
        let channel = channel
            .ok_or_else(Status::abandoned)?
            .map_err(|_| channels_in_use())?;
        let tag = channel.tag(self.client);
        let mut kept = self.keep(job, tag, append.as_deref());
        let repeated = self.repeat(job, tag, None, limit, deadline);
        let (mut result, mut is_known) = repeated.await;
        let damaged = job.program().filter(|from| from.was_damaged());
        if !is_known && (damaged.is_some() || Requester::has_left()) {
            let cancellation = job.cancellation();
            kept = self.keep(&cancellation, tag, None);
            let cancelled =
                Box::pin(self.repeat(&cancellation, tag, Some(Duration::ZERO), None, deadline));
            (result, is_known) = Requester::default().run(cancelled).await;
            // The write may have run before, and so may have made the file longer.
            result = result
                .and_then(|_| Err(damaged.map_or_else(Status::abandoned, withdraw)))
                .map_err(Status::unknown);
        }
        if let (Ok(_), Some(append), Update::Write { length, .. }) = (&result, append, job.update) {
            append.add(length);
        }
        // Only now, so that the next process counts the bytes of an append once.
        drop(kept);
        // Last, because the next process could not repeat an update whose channel was used again.
        if is_known {
            channel.finish()
        } else {
            // The channel rests: it is dropped without `finish`.
            drop(channel)
        }
        result
    }

    /// Checks that another attempt may be sent. Only a guard keeps an old update from running
    /// twice.
    fn may_repeat(&self, job: &Job<'_>, is_old: bool) -> Result<(), Status> {
        if Requester::has_left() && !self.env.makes_mistake(Mistake::RepeatAbandoned) {
            return Err(Status::abandoned());
        }
        if is_old && job.guard == Guard::None && job.update != job.cancellation().update {
            return Err(Status::new(
                StatusCode::DeadlineExceeded,
                "the outcome of an update has been unknown for an hour",
            ));
        }
        self.check_admitted()
    }

    fn note_failure(&self, job: &Job<'_>, failure: &NotDone, retries: &mut Retries<'_>) {
        if let NotDone::NotRun(status) | NotDone::Unknown(status) = failure
            && !is_outage(status.code)
        {
            self.note_refusal(job.file());
            if Requester::current().is_buffered {
                retries.keep_buffered();
            }
        }
    }

    /// Sends an update under its tag until its outcome is known. Also returns whether it is.
    /// `sent` says how long ago it was first sent, if it was.
    pub(super) async fn repeat(
        self: &Arc<Self>,
        job: &Job<'_>,
        tag: UpdateTag,
        sent: Option<Duration>,
        limit: Option<&BatchLimit>,
        deadline: Instant,
    ) -> (Result<UpdateDone, Status>, bool) {
        let mut map = self.routing.current();
        let mut chain = job.chain(&map);
        let mut retries = None;
        let (inode, mut may_have_run) = (job.chunk.inode, sent.is_some());
        // The replicas may have forgotten the tag by then (protocol HM3). This clock counts
        // suspends.
        let now = || Duration::from_nanos(self.env.wall().0);
        let mut first = now().saturating_sub(sent.unwrap_or_default());
        let is_old = |first| now().saturating_sub(first) >= SEND_LIMIT;
        loop {
            let allowed = match self.may_repeat(job, may_have_run && is_old(first)) {
                Ok(()) => self.capability(inode, Right::Write, deadline).await,
                Err(status) => Err(status),
            };
            let shown = match allowed {
                Ok(capability) => capability,
                // The head says so too, and knows whether the update has run before.
                Err(status) if status.code == StatusCode::Sealed => None,
                Err(status) if may_have_run => return (Err(status.unknown()), false),
                Err(status) => return (Err(status.refused()), true),
            };
            let place = BatchLimit::pass(limit, job.payload.as_ref().map_or(0, |p| p.len())).await;
            let newest = self.routing.current();
            if !Arc::ptr_eq(&newest, &map) {
                (chain, map) = (job.chain(&newest), newest);
            }
            let result = match &chain {
                Ok(chain) => {
                    let attempt =
                        job.attempt(tag, may_have_run.then(|| now().saturating_sub(first)));
                    self.update_once(&map, *chain, job, attempt, shown, deadline)
                        .await
                }
                Err(status) => Err(NotDone::NotRun(status.clone())),
            };
            drop(place);
            let not_done = match result {
                Ok(done) => return (Ok(done), true),
                Err(not_done) => not_done,
            };
            let retries = retries.get_or_insert_with(|| self.retries(UpdateChunks::NAME, deadline));
            self.note_failure(job, &not_done, retries);
            let waited = match not_done {
                // The guard may have failed because of this very update.
                NotDone::Refused(status) if may_have_run && is_old(first) => {
                    let code = StatusCode::Abandoned;
                    return (Err(Status { code, ..status }.unknown()), true);
                }
                NotDone::Refused(status) => return (Err(status), true),
                // A repetition would not have the same bytes.
                NotDone::NotRun(status) | NotDone::Unknown(status)
                    if job.program().is_some_and(ProgramBuf::was_damaged) =>
                {
                    return (Err(status.unknown()), false);
                }
                NotDone::NotRun(status) => retries.wait(status, map.version).await,
                NotDone::Unknown(status) => {
                    may_have_run = true;
                    self.failed_with(shown, inode, &status);
                    retries.wait_when_unknown(status, map.version).await
                }
            };
            match waited {
                Ok(()) if may_have_run => {}
                Ok(()) => first = now(),
                Err(status) if may_have_run => return (Err(status.unknown()), false),
                Err(status) => return (Err(status.refused()), true),
            }
        }
    }
}
