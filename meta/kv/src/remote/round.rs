//! Transactions that begin together share one snapshot, and read each key once (protocol RO1).
//!
//! Invariant: **the version of a round is requested after its last member has joined.** So each
//! transaction sees all commits that were acknowledged before it began.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Arc, Weak,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use common::{
    env::{Instant, Mistake},
    sync::Mutex,
};
use futures::{
    FutureExt as _,
    future::{Shared, try_join, try_join_all},
};
use tokio::sync::Semaphore;

use super::{Answer, CommitRequest, Lane, ReadVersion, commits::Commits};
use crate::{
    error::KvError,
    key::KeyRange,
    limits, metrics,
    optimistic::{Job, Snapshot},
    transaction::{CommitVersion, RangeOptions, RangePage, Reads},
};

/// The most transactions of a round.
const MEMBERS_MAX: usize = 256;
/// While a round is under way, the next one begins this long after it for each server, so that no
/// key is read more than 10,000 times a second.
const GAP_PER_SERVER: Duration = Duration::from_micros(100);
/// Fewer servers use the gap of so many.
const SERVERS_MIN: usize = 10;
/// The most read versions that are requested at a time. When the database throttles, further rounds
/// grow instead of filling its queue.
const REQUESTS_MAX: usize = 4;
/// After a batch that has taken less than this, the next one is twice as large.
const FAST_BATCH: Duration = Duration::from_secs(1);
/// No batch has so many items that it could be halved more often.
const HALVINGS_MAX: u32 = 12;

/// The rounds of one priority.
#[derive(Debug)]
pub(super) struct Rounds {
    latest: Mutex<Latest>,
    requests: Semaphore,
    /// How many servers use the database.
    pub(super) servers: AtomicUsize,
}

impl Default for Rounds {
    fn default() -> Self {
        Self {
            latest: Mutex::default(),
            requests: Semaphore::new(REQUESTS_MAX),
            servers: AtomicUsize::new(1),
        }
    }
}

#[derive(Debug, Default)]
struct Latest {
    round: Weak<Round>,
    /// The number of this round.
    number: u64,
    /// How many further transactions may join it. 0 once its version is requested.
    free: usize,
    /// When a version was last requested.
    requested: Option<Instant>,
}

/// A read that all members can wait for.
type Read<T> = Shared<Answer<T>>;

/// A version, and when it has arrived.
type Version = (Arc<dyn ReadVersion>, Instant);

struct Round {
    lane: Arc<Lane>,
    version: Read<Version>,
    values: Mutex<BTreeMap<Vec<u8>, Read<Option<Bytes>>>>,
    pages: Mutex<BTreeMap<(KeyRange, RangeOptions), Read<RangePage>>>,
    commits: Commits,
}

impl fmt::Debug for Round {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Round").finish_non_exhaustive()
    }
}

/// A transaction in a round.
pub(super) struct RoundMember {
    round: Arc<Round>,
    /// The shared commit waits for this transaction.
    is_awaited: bool,
    /// See `Transaction::batch_size`.
    job: Option<Job>,
}

impl RoundMember {
    /// Joins the round that has not begun yet, or makes one.
    pub(super) fn join(lane: &Arc<Lane>) -> Self {
        let mut latest = lane.rounds.latest.lock();
        let last = latest.round.upgrade();
        let is_in_use = last.is_some();
        let is_open = latest.free > 0 || lane.env.makes_mistake(Mistake::ReuseSnapshot);
        let round = last.filter(|_| is_open).unwrap_or_else(|| {
            let requested = latest.requested.filter(|_| is_in_use);
            (latest.number, latest.free) = (latest.number + 1, MEMBERS_MAX);
            let version = request_version(lane.clone(), latest.number, requested);
            Arc::new(Round {
                lane: lane.clone(),
                version: version.boxed().shared(),
                values: Mutex::default(),
                pages: Mutex::default(),
                commits: Commits::default(),
            })
        });
        (latest.round, latest.free) = (Arc::downgrade(&round), latest.free.saturating_sub(1));
        round.commits.expect();
        Self {
            round,
            is_awaited: true,
            job: None,
        }
    }

    pub(super) async fn commit(mut self, request: CommitRequest) -> Result<CommitVersion, KvError> {
        if self.age() > limits::TRANSACTION_AGE_MAX {
            return Err(KvError::TooOld);
        }
        let is_awaited = std::mem::take(&mut self.is_awaited);
        assert!(is_awaited, "a rehearsal is not committed");
        self.round.commits.commit(&self.round.lane, request).await
    }

    /// The time since the version has arrived.
    fn age(&self) -> Duration {
        match self.round.version.peek() {
            Some(Ok((_, arrived))) => self.round.lane.env.now().duration_since(*arrived),
            Some(Err(_)) | None => Duration::ZERO,
        }
    }

    fn value(&self, version: &Arc<dyn ReadVersion>, key: &[u8]) -> Read<Option<Bytes>> {
        let mut values = self.round.values.lock();
        if let Some(read) = values.get(key) {
            return read.clone();
        }
        let (lane, asked) = (self.round.lane.clone(), version.get(key));
        let read = async move { lane.answer(asked).await }.boxed().shared();
        values.insert(key.to_vec(), read.clone());
        read
    }

    fn items(
        &self,
        version: &Arc<dyn ReadVersion>,
        range: KeyRange,
        options: RangeOptions,
    ) -> Read<RangePage> {
        let mut pages = self.round.pages.lock();
        // A prefetched range serves reads with any limit.
        let whole = RangeOptions {
            limit: usize::MAX,
            ..options
        };
        if let Some(read) = pages.get(&(range.clone(), whole)) {
            return read.clone();
        }
        let read = pages.entry((range.clone(), options)).or_insert_with(|| {
            let (lane, version) = (self.round.lane.clone(), version.clone());
            fill_page(lane, version, range, options).boxed().shared()
        });
        read.clone()
    }

    async fn read_version(&self) -> Result<Arc<dyn ReadVersion>, KvError> {
        Ok(self.round.version.clone().await?.0)
    }
}

impl Drop for RoundMember {
    fn drop(&mut self) {
        if self.is_awaited {
            self.round.commits.leave();
        }
        if let Some(job) = self.job {
            let (age, mut all) = (self.age(), self.round.lane.halvings.lock());
            let halvings = all.entry(job).or_default();
            if age >= limits::TRANSACTION_AGE_MAX {
                *halvings = HALVINGS_MAX.min(*halvings + 1);
            } else if age < FAST_BATCH {
                *halvings = halvings.saturating_sub(1);
            }
        }
    }
}

impl Snapshot for RoundMember {
    async fn version(&self) -> Result<CommitVersion, KvError> {
        Ok(self.read_version().await?.number())
    }

    async fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        self.value(&self.read_version().await?, key).await
    }

    async fn page(&self, range: &KeyRange, options: RangeOptions) -> Result<RangePage, KvError> {
        let version = self.read_version().await?;
        let mut page = self.items(&version, range.clone(), options).await?;
        page.more |= page.items.len() > options.limit;
        page.items.truncate(options.limit);
        Ok(page)
    }

    async fn prefetch(&self, Reads { keys, ranges }: Reads) -> Result<(), KvError> {
        let version = self.read_version().await?;
        let values = keys.iter().map(|key| self.value(&version, key));
        let ranges = ranges.into_iter().filter(|range| !range.is_empty());
        let pages = ranges.map(|range| self.items(&version, range, RangeOptions::default()));
        try_join(try_join_all(values), try_join_all(pages))
            .await
            .map(drop)
    }

    fn rehearsal(&self) -> Option<Self> {
        Some(Self {
            round: self.round.clone(),
            is_awaited: false,
            job: None,
        })
    }

    fn batch_size(&mut self, job: Job, most: usize) -> usize {
        self.job = Some(job);
        (most >> self.round.lane.halvings.lock().get(job).unwrap_or(&0)).max(1)
    }
}

/// Closes the round with this number, and gets its version. `before` is when the version of a round
/// was requested that is still in use.
async fn request_version(
    lane: Arc<Lane>,
    number: u64,
    before: Option<Instant>,
) -> Result<Version, KvError> {
    let (env, rounds) = (&lane.env, &lane.rounds);
    let servers = rounds.servers.load(Relaxed).max(SERVERS_MIN);
    let gap = GAP_PER_SERVER.saturating_mul(u32::try_from(servers).unwrap_or(u32::MAX));
    if let Some(begin) = before
        .map(|before| before + gap)
        .filter(|it| *it > env.now())
    {
        env.sleep_until(begin).await;
    }
    let _permit = rounds.requests.acquire().await;
    let requested = env.now();
    {
        let mut latest = rounds.latest.lock();
        latest.requested = Some(requested);
        if latest.number == number {
            latest.free = 0;
        }
    }
    let version = lane
        .answer(lane.database.read_version(lane.priority))
        .await?;
    let arrived = env.now();
    metrics::count_read_version(arrived.duration_since(requested));
    Ok((version, arrived))
}

/// Reads until a page is as full as those of the other stores. FoundationDB ends its pages after
/// 80 KB, and at each border of a shard.
async fn fill_page(
    lane: Arc<Lane>,
    version: Arc<dyn ReadVersion>,
    range: KeyRange,
    mut options: RangeOptions,
) -> Result<RangePage, KvError> {
    let (mut items, mut bytes, mut left) = (Vec::new(), 0, Some(range));
    while let Some(range) = &left
        && options.limit > 0
        && bytes < limits::PAGE_BYTES_MAX
    {
        let page = lane.answer(version.page(range, options)).await?;
        left = page
            .rest(range, options.reverse)
            .filter(|rest| !rest.is_empty());
        options.limit = options.limit.saturating_sub(page.items.len());
        let sizes = page
            .items
            .iter()
            .map(|(key, value)| key.len() + value.len());
        bytes += sizes.sum::<usize>();
        items.extend(page.items);
    }
    let more = left.is_some();
    Ok(RangePage { items, more })
}
