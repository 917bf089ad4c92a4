//! The garbage collector does the work that transactions have queued for later (`store::garbage`).
//!
//! Removed files: the inode is gone, and nothing can bring it back. So the collector removes the
//! chunks first, and then the entry that says where they are. Each step can be repeated. After a
//! crash between them the entry is still there, and the next round starts again. The files of a
//! round share the transaction that clears their entries, because each commit can delay one that a
//! program waits for.
//!
//! The collector runs when an operation of this server has queued something, and every few seconds
//! for the entries of other servers. Each server collects its own shards (`duty`).

mod ages;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use common::{
    backoff::Backoff,
    collect::CollectTree as _,
    env::Instant,
    shutdown::ShutdownSignal,
    sync::Mutex,
    worker::{Next, Worker},
};
use futures::{FutureExt, StreamExt, future::BoxFuture, stream};
use kv::{Kv, RangeOptions, ReadMode, transact};
use types::{
    id::{ChainId, InodeId},
    layout::Layout,
    routing::RoutingInfo,
    rpc::storage::Removal,
    status::{Status, StatusCode},
};

use self::ages::Ages;
use crate::{
    error::MetaError,
    metrics,
    ops::trees::remove_tree,
    remote::chunks::chains_of,
    service::Namespace,
    store::{
        self,
        filesets::references,
        garbage::{Entry, Garbage, SHARDS},
    },
};

/// How many other entries are processed at once.
const OTHERS_AT_ONCE: usize = 16;
/// How many transactions one round spends on emptying a directory. The files that were in it, and
/// other garbage, have to be collected as well.
const TREE_STEPS: usize = 8;
/// The most entries in one round.
const ROUND_MAX: usize = 1024;
/// How many entries are read in one transaction.
const PAGE: usize = 256;
/// How long new entries are gathered before the queue is read, if the grace period is not shorter.
const GATHER: Duration = Duration::from_secs(1);
/// The time limit of a transaction.
const TRANSACTION_TIME: Duration = Duration::from_secs(10);
/// Garbage that has been due for this long is reported by `penstock status`.
const LATE: Duration = Duration::from_secs(600);
/// Grace period for truncates: the request that started a truncate normally finishes it.
const TRUNCATE_GRACE: Duration = Duration::from_secs(5);
/// While clients send requests, the collector pauses after each round for this many times the
/// duration of the round.
const CLIENTS_SHARE: u32 = 4;
/// The collector begins when no mount has sent a batch for the first time, or after the second.
const BURST_GAP: Duration = Duration::from_millis(200);
const BURST_MAX: Duration = Duration::from_secs(3);
/// Longer rounds have mostly waited for chains, so the time above this does not count as work.
const WORK_MAX: Duration = Duration::from_millis(500);
/// The pause gets shorter as garbage gets older, and is zero at this age. Otherwise the queue could
/// grow without bound.
const GARBAGE_AGE_MAX: Duration = Duration::from_secs(60);
/// The first and the longest pause after a failure. Unavailable storage often returns within
/// seconds.
const RETRY_FIRST: Duration = Duration::from_millis(200);
const RETRY_MAX: Duration = Duration::from_secs(30);
/// Pauses above one second are extended to the next multiple of this, so that one round retries
/// many entries.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// When the collector runs.
#[derive(Clone, Copy, Debug)]
pub struct CollectorTiming {
    /// How long the chunks of a removed file are kept for readers on other clients.
    pub grace: Duration,
    /// How often the queue is read when nothing has woken the collector.
    pub scan: Duration,
}

/// The background worker.
#[derive(Debug)]
pub struct Collector {
    namespace: Arc<Namespace>,
    shutdown: ShutdownSignal,
    timing: CollectorTiming,
    /// The shard that the next round starts with, so that no shard is starved.
    first_shard: u8,
    ages: Ages,
    positions: Positions,
    failed: BTreeMap<Entry, Failed>,
    /// The reason of the last failure, and when failures were last logged.
    reason: String,
    reported: Option<Instant>,
    removed: u64,
    backlog: usize,
    /// The pause until the next round. It is set between two rounds.
    wait: Option<Duration>,
}

/// The last name that was removed from each directory that is being emptied (protocol GW5).
type Positions = Mutex<BTreeMap<InodeId, Vec<u8>>>;

const POSITIONS_MAX: usize = 65_536;

#[derive(Debug)]
struct Failed {
    retry_at: Instant,
    backoff: Backoff,
}

/// A removed file.
#[derive(Debug)]
struct Removed {
    entry: Entry,
    /// The layout of the file, which says where its chunks are.
    layout: Layout,
    /// No attempt of this server to remove it has failed yet.
    is_new: bool,
}

/// The entries to process in a round.
#[derive(Debug, Default)]
struct Due {
    files: Vec<Removed>,
    truncates: Vec<Entry>,
    trees: Vec<Entry>,
}

impl Due {
    fn count(&self) -> usize {
        self.files.len() + self.truncates.len() + self.trees.len()
    }
}

/// The result of reading the queue.
#[derive(Debug, Default)]
struct Round {
    due: Due,
    /// The age of the oldest entry that is due.
    age: Duration,
    /// For how long the oldest entry has been past its grace period.
    overdue: Duration,
    /// The time until the next entry is due, if there is one.
    wait: Option<Duration>,
    seen: usize,
    failed: BTreeMap<Entry, Failed>,
    /// The shard that the next round starts with.
    next_shard: u8,
}

impl Collector {
    /// Collects the garbage of `namespace` until shutdown.
    pub fn new(
        namespace: Arc<Namespace>,
        timing: CollectorTiming,
        shutdown: ShutdownSignal,
    ) -> Self {
        Self {
            namespace,
            shutdown,
            timing,
            first_shard: 0,
            failed: BTreeMap::new(),
            ages: Ages::default(),
            positions: Positions::default(),
            reason: String::new(),
            reported: None,
            removed: 0,
            backlog: 0,
            wait: None,
        }
    }

    /// Processes all entries that are due. Returns how long to wait before the next look at the
    /// queue.
    pub async fn collect(&mut self) -> Duration {
        self.yield_to_batches().await;
        loop {
            let round = match self.read_queue().await {
                Ok(round) => round,
                Err(error) => {
                    tracing::warn!(%error, "cannot read the garbage queue");
                    return self.timing.scan;
                }
            };
            self.failed = round.failed;
            self.first_shard = round.next_shard;
            self.backlog = round.seen;
            metrics::garbage_backlog(self.backlog);
            self.report_delay(round.overdue);
            if round.due.count() == 0 {
                let wait = round.wait.unwrap_or(self.timing.scan);
                return wait.clamp(Duration::from_millis(1), self.timing.scan);
            }
            let (began, served) = (self.namespace.env.now(), self.namespace.served());
            self.process(round.due).await;
            if self.shutdown.is_triggered() {
                return Duration::ZERO;
            }
            if self.namespace.served() != served {
                let env = &self.namespace.env;
                let took = env.now().saturating_duration_since(began);
                let mut shutdown = self.shutdown.clone();
                tokio::select! {
                    () = env.sleep(pause(took, round.age)) => {}
                    () = shutdown.wait() => {}
                }
            }
        }
    }

    /// Lets a burst of changes, such as the removal of a tree, end before its garbage is collected.
    async fn yield_to_batches(&self) {
        let env = &self.namespace.env;
        let latest = env.now() + BURST_MAX;
        loop {
            let last = *self.namespace.last_batch.lock();
            let end = last.map(|it| latest.min(it + BURST_GAP));
            match end.map(|it| it.saturating_duration_since(env.now())) {
                Some(left) if !left.is_zero() => env.sleep(left).await,
                _ => return,
            }
        }
    }

    fn report_delay(&self, overdue: Duration) {
        let late = (overdue > LATE).then(|| {
            let why = format!(
                "some have waited for {} min ({})",
                overdue.as_secs() / 60,
                self.status()
            );
            MetaError::from(Status::new(StatusCode::Overloaded, why))
        });
        let (work, now) = ("freeing removed files".to_owned(), self.namespace.env.now());
        self.namespace.failures.note(work, None, late.as_ref(), now);
    }

    async fn process(&mut self, due: Due) {
        let namespace = &*self.namespace;
        let unavailable = &unavailable_chains(&namespace.cluster.routing());
        let mut others: Vec<BoxFuture<'_, EntryResult>> = Vec::new();
        for entry in due.truncates {
            others.push(finish_truncate(namespace, entry, unavailable).boxed());
        }
        for entry in due.trees {
            others.push(remove_tree(namespace, entry, &self.positions).boxed());
        }
        let files = stream::once(remove(namespace, &due.files, unavailable).boxed());
        let others = stream::iter(others).buffer_unordered(OTHERS_AT_ONCE);
        let mut results = stream::select(files.flat_map(stream::iter), others);
        let mut failures = 0;
        while let Some((entry, result)) = results.next().await {
            match result {
                Ok(is_done) => {
                    self.removed += u64::from(is_done);
                    self.failed.remove(&entry);
                    if is_done {
                        metrics::garbage_done();
                    }
                }
                Err(error) => {
                    failures += 1;
                    self.reason = error.to_string();
                    note_failure(&self.namespace, &mut self.failed, entry);
                }
            }
        }
        let now = namespace.env.now();
        if failures > 0 && self.reported.is_none_or(|last| now - last >= RETRY_MAX) {
            self.reported = Some(now);
            let reason = &self.reason;
            tracing::info!(entries = failures, %reason, "some garbage could not be collected, will retry");
        }
    }

    /// Reads the queue.
    async fn read_queue(&mut self) -> Result<Round, MetaError> {
        self.ages
            .forget_old(self.namespace.env.now(), self.timing.grace);
        let mut round = Round::default();
        let mut known = std::mem::take(&mut self.failed);
        let finished = self.read_shards(&mut round, &mut known).await;
        if !matches!(finished, Ok(true)) {
            // Entries that were not reached keep their pauses. Those that are no longer in the
            // queue are done.
            round.failed.append(&mut known);
        }
        if let Err(error) = finished {
            self.failed = round.failed;
            return Err(error);
        }
        Ok(round)
    }

    /// Reads this server's shards. Returns false when it stopped early because the round is full.
    async fn read_shards(
        &self,
        round: &mut Round,
        known: &mut BTreeMap<Entry, Failed>,
    ) -> Result<bool, MetaError> {
        let all = (self.first_shard..SHARDS).chain(0..self.first_shard);
        let mine = all.filter(|shard| self.namespace.is_in_charge(*shard));
        for shard in mine {
            let mut left = Some(store::garbage::range(shard));
            while let Some(range) = left {
                let mut txn = self.namespace.kv.begin();
                let options = RangeOptions {
                    limit: PAGE,
                    reverse: false,
                };
                let page = txn
                    .get_range(range.clone(), options, ReadMode::Snapshot)
                    .await?;
                for (key, value) in &page.items {
                    let entry = match store::garbage::read(key) {
                        Ok(entry) => entry,
                        Err(error) => {
                            tracing::warn!(%error, "skipped a garbage entry of an unknown kind");
                            continue;
                        }
                    };

                    if !self.is_due(round, known, entry) {
                        continue;
                    }
                    let due = &mut round.due;
                    match entry.garbage {
                        Garbage::Remove | Garbage::Layer => {
                            match store::garbage::layout_of(entry, value) {
                                Ok(layout) => due.files.push(Removed {
                                    entry,
                                    layout,
                                    is_new: !round.failed.contains_key(&entry),
                                }),
                                Err(error) => {
                                    tracing::warn!(%error, "cannot remove the chunks of a file");
                                    note_failure(&self.namespace, &mut round.failed, entry);
                                }
                            }
                        }
                        Garbage::Truncate => due.truncates.push(entry),
                        Garbage::Tree => due.trees.push(entry),
                    }
                }
                left = page.rest(&range, false);
                round.next_shard = (shard + 1) % SHARDS;
                if round.due.count() >= ROUND_MAX {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Whether an entry is due. If not, the round remembers when it will be.
    fn is_due(&self, round: &mut Round, known: &mut BTreeMap<Entry, Failed>, entry: Entry) -> bool {
        round.seen += 1;
        let env = &self.namespace.env;
        let grace = match entry.garbage {
            Garbage::Remove | Garbage::Layer => self.timing.grace,
            Garbage::Tree => Duration::ZERO,
            Garbage::Truncate => TRUNCATE_GRACE,
        };
        let age = self.ages.of(env, entry);
        let mut wait = grace.saturating_sub(age);
        round.overdue = round.overdue.max(age.saturating_sub(grace));
        if let Some(failed) = known.remove(&entry) {
            wait = wait.max(failed.retry_at.saturating_duration_since(env.now()));
            round.failed.insert(entry, failed);
        }
        if wait.is_zero() {
            // Entries that failed count as well: when their chains are back, requests of clients
            // must not delay them further.
            round.age = round.age.max(age);
            return true;
        }
        round.wait = Some(round.wait.map_or(wait, |known| known.min(wait)));
        false
    }
}

/// How long the collector pauses after a round while clients send requests.
fn pause(took: Duration, age: Duration) -> Duration {
    let timing = GARBAGE_AGE_MAX.saturating_sub(age).as_secs_f64() / GARBAGE_AGE_MAX.as_secs_f64();
    (took.min(WORK_MAX) * CLIENTS_SHARE).mul_f64(timing)
}

impl Worker for Collector {
    fn name(&self) -> &'static str {
        "garbage-collector"
    }

    /// A round and the pause after it are separate steps, so that the status is updated in between.
    async fn step(&mut self) -> Next {
        let Some(wait) = self.wait.take() else {
            self.wait = Some(self.collect().await);
            return Next::Again;
        };
        let (env, mut shutdown) = (&self.namespace.env, self.shutdown.clone());
        let woken = async {
            self.namespace.garbage.notified().await;
            // Programs that remove many files wake the collector for each of them, and chunks have
            // a grace period anyway.
            env.sleep(self.timing.grace.min(GATHER)).await;
        };
        tokio::select! {
            () = woken => {}
            () = env.sleep(wait) => {}
            () = shutdown.wait() => {}
        }
        Next::Again
    }

    fn status(&self) -> String {
        let mut text = format!("{} collected, {} in the queue", self.removed, self.backlog);
        if !self.failed.is_empty() {
            let (count, reason) = (self.failed.len(), &self.reason);
            text.push_str(&format!(", {count} failed, one because {reason}"));
        }
        text
    }
}

fn note_failure(namespace: &Namespace, failed: &mut BTreeMap<Entry, Failed>, entry: Entry) {
    let env = &namespace.env;
    let failed = failed.entry(entry).or_insert_with(|| Failed {
        retry_at: env.now(),
        backoff: Backoff::new(RETRY_FIRST, RETRY_MAX),
    });
    let mut delay = failed.backoff.next_delay(env);
    if delay > Duration::from_secs(1) {
        let until = Duration::from_nanos(env.wall().0) + delay;
        let over = until.as_nanos() % RETRY_INTERVAL.as_nanos();
        delay += RETRY_INTERVAL - Duration::from_nanos(u64::try_from(over).unwrap_or_default());
    }
    failed.retry_at = env.now() + delay;
}

/// The chains that have no serving target.
fn unavailable_chains(map: &RoutingInfo) -> BTreeSet<ChainId> {
    let headless = map.chains.values().filter(|chain| chain.head().is_none());
    headless.map(|chain| chain.id).collect_tree()
}

/// The result for an entry: whether its work is finished.
type EntryResult = (Entry, Result<bool, MetaError>);

async fn finish_truncate(
    namespace: &Namespace,
    entry: Entry,
    unavailable: &BTreeSet<ChainId>,
) -> EntryResult {
    let finish = async {
        if !unavailable.is_empty() {
            let txn = &mut *namespace.kv.begin();
            let found = store::inode::require(txn, entry.inode, ReadMode::Snapshot).await?;
            let chains = found
                .layout()
                .map(|layout| chains_of(&namespace.cluster.routing(), layout));
            if let Some(missing) = chains.unwrap_or_default().intersection(unavailable).next() {
                return Err(chain_unavailable(*missing).into());
            }
        }
        namespace
            .truncates
            .finish(entry.inode, Some(entry), None)
            .await
    };
    let done = match finish.await {
        Ok(_inode) => Ok(()),
        // The file was removed meanwhile, so there is nothing to cut.
        Err(MetaError::Stale { .. }) => clear_entries(namespace, &[entry]).await,
        Err(error) => Err(error),
    };
    (entry, done.map(|()| true))
}

async fn remove_tree(namespace: &Namespace, entry: Entry, positions: &Positions) -> EntryResult {
    let mut after = positions.lock().remove(&entry.inode).unwrap_or_default();
    let done = empty_tree(namespace, entry, &mut after).await;
    if !matches!(done, Ok(true)) {
        let mut positions = positions.lock();
        // Those of trees that another server has finished would stay.
        if positions.len() >= POSITIONS_MAX {
            positions.clear();
        }
        positions.insert(entry.inode, after);
    }
    let work = format!("emptying the removed directory {}", entry.inode);
    let path = if done.is_err() {
        namespace.path_of(entry.inode).await
    } else {
        None
    };
    namespace
        .failures
        .note(work, path, done.as_ref().err(), namespace.env.now());
    (entry, done)
}

/// Removes some names from a removed directory, and the directory itself when it is empty. The
/// entry is kept until then. Subdirectories get entries of their own.
async fn empty_tree(
    namespace: &Namespace,
    entry: Entry,
    after: &mut Vec<u8>,
) -> Result<bool, MetaError> {
    for _ in 0..TREE_STEPS {
        let (until, from) = (namespace.env.now() + TRANSACTION_TIME, after.clone());
        let step = namespace.run_own(until, move |txn, ctx| {
            Box::pin(remove_tree::empty(txn, ctx, entry.inode, from.clone()))
        });
        match step.await? {
            Some(last) => *after = last,
            None => return clear_entries(namespace, &[entry]).await.map(|()| true),
        }
    }
    Ok(false)
}

/// Removes chunks of some files, and clears the entries of those that have none left. The next
/// round continues with the others. Nothing waits for an unavailable chain.
async fn remove(
    namespace: &Namespace,
    files: &[Removed],
    unavailable: &BTreeSet<ChainId>,
) -> Vec<EntryResult> {
    let (map, mut removals, mut results) = (namespace.cluster.routing(), Vec::new(), Vec::new());
    for (index, file) in files.iter().enumerate() {
        let (inode, is_layer, chains) = (
            file.entry.inode,
            file.entry.garbage != Garbage::Remove,
            chains_of(&map, &file.layout),
        );
        let missing = chains.intersection(unavailable).next();
        // The other chains can free their space at once.
        let reachable = chains
            .difference(unavailable)
            .filter(|_| file.is_new || missing.is_none());
        removals.extend(reachable.map(|&chain| {
            (
                index,
                Removal {
                    chain,
                    inode,
                    is_layer,
                },
            )
        }));
        results.push((
            file.entry,
            match missing {
                Some(chain) => Err(chain_unavailable(*chain).into()),
                None if chains.is_empty() => Err(Status::new(
                    StatusCode::NotReady,
                    "the map lacks the chain table of the file",
                )
                .into()),
                None => Ok(true),
            },
        ));
    }
    let (indices, removals): (Vec<_>, Vec<_>) = removals.into_iter().unzip();
    for (index, removed) in indices
        .into_iter()
        .zip(namespace.chunks.remove(&removals).await)
    {
        metrics::garbage_chunks(removed.as_ref().map_or(0, |it| it.chunks));
        match (removed, &mut results[index].1) {
            (Ok(removed), result) if !removed.is_done => *result = Ok(false),
            (Err(status), result @ Ok(true)) => *result = Err(status.into()),
            _ => {}
        }
    }
    for page in results.chunks_mut(PAGE) {
        let done = Vec::from_iter(
            page.iter()
                .filter(|it| matches!(it.1, Ok(true)))
                .map(|it| it.0),
        );
        if let Err(error) = clear_entries(namespace, &done).await {
            page.iter_mut().for_each(|it| it.1 = Err(error.clone()));
        }
    }
    results
}

fn chain_unavailable(chain: ChainId) -> Status {
    let why = format!("no replica of chain {chain} serves now");
    Status::new(StatusCode::Unreachable, why)
}

/// Removes entries from the queue. What a removed layer has replaced goes too (protocol HI8).
async fn clear_entries(namespace: &Namespace, entries: &[Entry]) -> Result<(), MetaError> {
    let env = &namespace.env;
    let kv: &dyn Kv = &namespace.kv;
    transact(env, kv, env.now() + TRANSACTION_TIME, |txn| {
        Box::pin(async move {
            let layers = Vec::from_iter(entries.iter().filter(|it| it.garbage == Garbage::Layer));
            kv::rehearse(txn, &layers, |txn, it| {
                Box::pin(references::release_replaced(txn, it.inode, it.queued_ns))
            })
            .await;
            for it in layers {
                references::release_replaced(txn, it.inode, it.queued_ns).await?;
            }
            for entry in entries {
                store::garbage::clear(txn, *entry);
            }
            Ok(())
        })
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_for_clients_ends_when_garbage_is_old() {
        let took = Duration::from_millis(100);
        assert_eq!(pause(took, Duration::ZERO), took * 4);
        assert_eq!(pause(took, GARBAGE_AGE_MAX / 2), took * 2);
        assert_eq!(pause(took, GARBAGE_AGE_MAX * 2), Duration::ZERO);
    }
}
