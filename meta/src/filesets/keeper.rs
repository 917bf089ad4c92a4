//! Does the tasks of filesets and layers when they are due (`store::filesets::tasks`).
//!
//! A task is removed after its work, so a crash only repeats it. One that takes long gives way to
//! the others after a while.

pub mod cache_trimmer;
pub(crate) mod conversions;
mod convert;
pub(crate) mod eviction;
mod maintain;
mod merge;
pub(crate) mod reclaiming;

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use common::{
    env::Instant,
    shutdown::ShutdownSignal,
    sync::Mutex,
    worker::{Next, Worker},
};
use futures::{StreamExt as _, future::BoxFuture, stream};
use kv::{Kv as _, ReadMode, Transaction, transact};
use types::{
    dentry::Name,
    fileset::SnapshotId,
    id::InodeId,
    limit::{Amount, LimitId},
};

use super::{clones, limits::count, removal, snapshots, space};
use crate::{
    error::MetaError,
    operation::{Context, batch},
    rules::free_space::Unreported,
    service::{Namespace, duty},
    store::{
        self,
        filesets::{
            fileset, past,
            references::{self, ReferenceHolder},
            snapshot,
            tasks::{self, Lane, Task},
            trash,
        },
    },
};

/// The tasks that are read at once.
const PAGE: usize = 64;

/// The time limit of a transaction, or of a snapshot of a schedule. A silent client keeps its write
/// lease for less.
const STEP_TIME: Duration = Duration::from_secs(30);

/// How long a task works before others get their turn.
const SLICE: Duration = Duration::from_secs(1);

/// The pause before a task that has failed is repeated.
const RETRY: Duration = Duration::from_secs(10);

/// How many records one transaction passes on or removes.
const BATCH: usize = 128;

/// When the tasks run.
#[derive(Clone, Copy, Debug)]
pub struct KeeperTiming {
    /// How often the tasks are read when nothing has woken the worker.
    pub scan: Duration,
    /// How long work waits that only saves space: merges, the fills of clones whose snapshot is
    /// gone, and measurements.
    pub delay: Duration,
    /// Smaller files are not coded.
    pub coded_bytes_min: u64,
    /// How long rewrites keep the layers that a backup needs.
    pub backup_window: Duration,
}

/// The background worker of one lane.
#[derive(Debug)]
pub struct Keeper {
    namespace: Arc<Namespace>,
    lane: Lane,
    timing: KeeperTiming,
    shutdown: ShutdownSignal,
    done: u64,
    /// Why the last task has failed that did.
    failure: Option<String>,
    /// When this worker has started.
    started_ns: u64,
    /// The layers that this round converts, each with the file whose task does it.
    converting: Mutex<BTreeMap<InodeId, InodeId>>,
    /// The bytes of the rewrites that are under way, and of those that have just ended.
    written: Mutex<(u64, Unreported)>,
}

/// When a task is due again, in nanoseconds since 1970. `None` if it is done.
type Again = Result<Option<u64>, MetaError>;

impl Keeper {
    /// Works on the tasks of `namespace` until shutdown.
    pub fn new(
        namespace: Arc<Namespace>,
        lane: Lane,
        timing: KeeperTiming,
        shutdown: ShutdownSignal,
    ) -> Self {
        Self {
            started_ns: namespace.env.wall().0,
            namespace,
            lane,
            timing,
            shutdown,
            done: 0,
            failure: None,
            converting: Mutex::default(),
            written: Mutex::default(),
        }
    }

    /// Runs some tasks that are due. Returns how long to wait before the next call.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn work(&mut self) -> Result<Duration, MetaError> {
        let (duty, at_once) = match self.lane {
            Lane::Merges => (duty::MERGES, 2),
            Lane::Filesets => (duty::FILESETS, 8),
            Lane::Conversions => (duty::CONVERSIONS, 8),
        };
        if !self.namespace.is_in_charge(duty) {
            return Ok(self.timing.scan);
        }
        let (now_ns, mut due) = (
            self.now_ns(),
            tasks::list(&mut *self.namespace.kv.begin(), self.lane, PAGE).await?,
        );
        let first = due
            .first()
            .map(|(due_ns, _)| Duration::from_nanos(due_ns.saturating_sub(now_ns)));
        due.retain(|(due_ns, _)| *due_ns <= now_ns);
        self.converting.lock().clear();
        // A task that is there twice would conflict with itself.
        let mut times = BTreeMap::<Task, Vec<u64>>::new();
        due.into_iter()
            .for_each(|(due_ns, task)| times.entry(task).or_default().push(due_ns));
        let runs = Vec::from_iter(times.into_iter().map(|(task, times)| self.run(task, times)));
        for result in stream::iter(runs)
            .buffer_unordered(at_once)
            .collect::<Vec<_>>()
            .await
        {
            self.done += 1;
            self.failure = result?.or(self.failure.take());
        }
        Ok(first.map_or(self.timing.scan, |first| first.min(self.timing.scan)))
    }

    /// Returns why the task has failed.
    async fn run(&self, task: Task, times: Vec<u64>) -> Result<Option<String>, MetaError> {
        let done = self.perform(task).await;
        let Namespace { env, failures, .. } = &*self.namespace;
        let work = task.describe();
        let path = if done.is_err() {
            self.path_of(task).await
        } else {
            None
        };
        failures.note(work, path, done.as_ref().err(), env.now());
        let (again, failure) = match done {
            Ok(again) => (again, None),
            Err(error) => {
                tracing::info!(?task, %error, "a background task has failed, will retry");
                (
                    Some(tasks::next(self.now_ns(), RETRY)),
                    Some(error.to_string()),
                )
            }
        };
        let (namespace, times) = (&self.namespace, &times);
        let ended = transact(&namespace.env, &namespace.kv, self.deadline(), |txn| {
            times
                .iter()
                .for_each(|due_ns| tasks::clear(txn, task, *due_ns));
            again.inspect(|due_ns| tasks::add(txn, task, *due_ns));
            Box::pin(async { Ok::<_, MetaError>(()) })
        });
        ended.await.map(|()| failure)
    }

    async fn perform(&self, task: Task) -> Again {
        let namespace = &*self.namespace;
        match task {
            Task::Merge(file) => self.merge(file).await,
            Task::Sweep(id) => self.sweep(id).await,
            Task::Convert(file) => self.convert(file).await,
            Task::WatchMerge { file, layer } => {
                self.while_due(move |txn, ctx| Box::pin(merge::watch(txn, ctx, file, layer)))
                    .await
            }
            Task::Walk(id) => {
                self.repeat(|| Box::pin(namespace.walk(id, self.deadline())))
                    .await
            }
            Task::Maintain(id) => self.maintain(id).await,
            Task::Drop(id) => self.drop_snapshot(id).await,
            Task::FillClones(id, since_ns) => self.fill_clones(id, since_ns).await,
            Task::WatchClone(top) => {
                self.while_due(move |txn, ctx| Box::pin(clones::watch(txn, ctx, top)))
                    .await
            }
            Task::EmptyTrash(id) => {
                self.repeat_own(move |txn, ctx| Box::pin(empty_trash(txn, ctx, id)))
                    .await
            }
            Task::Count(id) => {
                self.while_due(move |txn, ctx| Box::pin(count::take_over(txn, ctx, id)))
                    .await
            }
            Task::EndSnapshot(top) => {
                self.while_due(move |txn, ctx| Box::pin(snapshots::end(txn, ctx, top)))
                    .await
            }
            Task::Measure(id) => namespace.measure(id).await.map(|()| None),
            Task::TrimTrash(top) => {
                self.repeat_own(move |txn, ctx| Box::pin(reclaiming::trim(txn, ctx, top)))
                    .await
            }
            Task::ReleaseReplaced(layer) => namespace
                .run_own(self.deadline(), move |txn, ctx| {
                    Box::pin(references::release_replaced(txn, layer, ctx.now_ns))
                })
                .await
                .map(|()| None),
        }
    }

    /// Runs transactions that say when the next one is due, for at most `SLICE`.
    async fn while_due(
        &self,
        step: impl for<'a> Fn(&'a mut dyn Transaction, &'a Context<'a>) -> BoxFuture<'a, Again> + Sync,
    ) -> Again {
        let until = self.namespace.env.now() + SLICE;
        loop {
            let due_ns = self.namespace.run_own(self.deadline(), &step).await?;
            if due_ns.is_none_or(|it| it > self.now_ns()) || self.namespace.env.now() >= until {
                return Ok(due_ns);
            }
            // With a store in memory, nothing else lets requests run.
            tokio::task::yield_now().await;
        }
    }

    /// Like `repeat`, for steps that are one transaction each.
    async fn repeat_own(
        &self,
        step: impl for<'a> Fn(
            &'a mut dyn Transaction,
            &'a Context<'a>,
        ) -> BoxFuture<'a, Result<bool, MetaError>>
        + Sync,
    ) -> Again {
        self.repeat(|| Box::pin(self.namespace.run_own(self.deadline(), &step)))
            .await
    }

    /// Removes a snapshot that has no reference (protocol SN7).
    async fn drop_snapshot(&self, id: SnapshotId) -> Again {
        let namespace = &*self.namespace;
        // Only after this, no operation saves a record under it any more.
        namespace
            .run_own(self.deadline(), move |txn, ctx| {
                Box::pin(forget_snapshot(txn, ctx, id))
            })
            .await?;
        let (mut last, until) = (None, namespace.env.now() + SLICE);
        // In a full cluster the first records may have to stay, so the position must not be lost.
        while namespace.env.now() < until || namespace.kv.is_short() {
            last = namespace
                .run_own(self.deadline(), move |txn, ctx| {
                    Box::pin(pass_on(txn, ctx, id, last.clone()))
                })
                .await?;
            if last.is_none() {
                let left = past::listed(&mut *namespace.kv.begin(), id.number, None, 1).await?;
                return Ok((!left.is_empty()).then(|| tasks::next(self.now_ns(), RETRY)));
            }
            tokio::task::yield_now().await;
        }
        Ok(Some(self.now_ns()))
    }

    /// Runs steps while they say that there is more to do, for at most `SLICE`.
    async fn repeat<'a>(&self, step: impl Fn() -> BoxFuture<'a, Result<bool, MetaError>>) -> Again {
        let until = self.namespace.env.now() + SLICE;
        while step().await? {
            // With a store in memory, nothing else lets requests run.
            tokio::task::yield_now().await;
            if self.namespace.env.now() >= until {
                return Ok(Some(self.now_ns()));
            }
        }
        Ok(None)
    }

    /// Fills the directories that need a snapshot without a name, so that it can go (protocol CL4).
    async fn fill_clones(&self, id: SnapshotId, since_ns: u64) -> Again {
        let due_ns = since_ns
            .saturating_add(u64::try_from(self.timing.delay.as_nanos()).unwrap_or(u64::MAX));
        let (namespace, until) = (&*self.namespace, self.namespace.env.now() + SLICE);
        let (mut last, mut has_filled) = (ReferenceHolder::present(InodeId(0)), false);
        loop {
            let holders =
                references::of_snapshot(&mut *namespace.kv.begin(), id.number, last, BATCH).await?;
            match holders.last() {
                None if has_filled => return Ok(Some(self.now_ns())),
                // A holder can come back from the trash, or pass its origin on to a clone.
                None => {
                    return Ok((last.inode != InodeId(0))
                        .then(|| tasks::next(self.now_ns(), self.timing.delay.max(RETRY))));
                }
                Some(_) if self.now_ns() < due_ns => return Ok(Some(due_ns)),
                Some(holder) => last = *holder,
            }
            // The others are in snapshots or in the trash, and go with these.
            for holder in holders.into_iter().filter(|it| it.copy == 0) {
                let found = store::inode::load(
                    &mut *namespace.kv.begin(),
                    holder.inode,
                    ReadMode::Snapshot,
                )
                .await?;
                if found.is_some_and(|it| {
                    it.nlink > 0 && it.origin().is_some_and(|it| it.whole.is_none())
                }) {
                    namespace.fill(holder.inode, self.deadline()).await?;
                    has_filled = true;
                }
                if has_filled && namespace.env.now() >= until {
                    return Ok(Some(self.now_ns()));
                }
            }
        }
    }

    /// The path of the directory for which a task works, for operators.
    async fn path_of(&self, task: Task) -> Option<String> {
        let top = match task {
            Task::Walk(id)
            | Task::Maintain(id)
            | Task::Sweep(id)
            | Task::Measure(id)
            | Task::Drop(SnapshotId { fileset: id, .. })
            | Task::FillClones(SnapshotId { fileset: id, .. }, _) => {
                fileset::load(&mut *self.namespace.kv.begin(), id)
                    .await
                    .ok()??
                    .top?
            }
            Task::Count(LimitId { top, .. })
            | Task::TrimTrash(top)
            | Task::WatchClone(top)
            | Task::EndSnapshot(top) => top,
            _ => return None,
        };
        self.namespace.path_of(top).await
    }

    fn now_ns(&self) -> u64 {
        self.namespace.env.wall().0
    }

    fn deadline(&self) -> Instant {
        self.namespace.env.now() + STEP_TIME
    }
}

async fn forget_snapshot(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    id: SnapshotId,
) -> Result<(), MetaError> {
    if let Some(mut record) = fileset::load(txn, id.fileset)
        .await?
        .filter(|it| it.newest == id.number)
    {
        record.newest = snapshot::before(txn, id.fileset, id.number).await?;
        fileset::store(txn, id.fileset, &record);
        if record.top.is_none() {
            ctx.add_task(txn, Task::Maintain(id.fileset));
        }
    }
    snapshot::clear(txn, id);
    Ok(())
}

/// Passes on some records of a removed snapshot that follow `last`. Returns the last of them.
async fn pass_on(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    id: SnapshotId,
    last: Option<Vec<u8>>,
) -> Result<Option<Vec<u8>>, MetaError> {
    let limit = txn.batch_size(BATCH);
    ctx.queued.store(true, Ordering::Relaxed);
    let listed = past::listed(txn, id.number, last.as_deref(), limit).await?;
    if listed.is_empty() {
        space::estimate(txn, id.fileset, None, Amount::default()).await?;
        if fileset::state(txn, id.fileset).await?.is_above_quota {
            ctx.add_task(txn, Task::Measure(id.fileset));
        }
    }
    let passed = batch::each(txn, ctx, &listed, |txn, ctx, key| {
        Box::pin(past::pass_on(txn, ctx.env, key, ctx.now_ns, ctx.is_short))
    })
    .await?;
    Ok(listed[..passed.len()].last().cloned())
}

async fn empty_trash(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    directory: InodeId,
) -> Result<bool, MetaError> {
    let limit = txn.batch_size(BATCH);
    let entries = trash::list(txn, Name::new(directory, b""), limit).await?;
    removal::purge_some(txn, ctx, &entries).await?;
    Ok(!entries.is_empty())
}

impl Worker for Keeper {
    fn name(&self) -> &'static str {
        match self.lane {
            Lane::Merges => "layer-merger",
            Lane::Filesets => "fileset-keeper",
            Lane::Conversions => "file-converter",
        }
    }

    async fn step(&mut self) -> Next {
        let (namespace, mut shutdown, lane, scan) = (
            self.namespace.clone(),
            self.shutdown.clone(),
            self.lane,
            self.timing.scan,
        );
        let round = async {
            let wait = self.work().await.inspect_err(
                |error| tracing::info!(%error, "cannot work on background tasks now, will retry"),
            );
            let wait = wait.unwrap_or(scan);
            if !wait.is_zero() {
                let _is_woken = namespace
                    .env
                    .timeout(wait, namespace.tasks[lane as usize].notified())
                    .await
                    .is_ok();
            }
        };
        tokio::select! {
            () = round => {}
            () = shutdown.wait() => {}
        }
        Next::Again
    }

    fn status(&self) -> String {
        match &self.failure {
            Some(reason) => format!("{} tasks run, one has failed because {reason}", self.done),
            None => format!("{} tasks run", self.done),
        }
    }
}
