//! A database in memory that takes as long as FoundationDB does, for simulations and tests. On
//! request, it also throttles, ends pages early, is late, hides the results of commits, and is
//! away.
//!
//! Timers have a resolution of 1 ms. For shorter delays, use an `Env` whose clock is slow
//! (`Env::with_drift`).

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use common::{
    env::{Env, Instant},
    sync::Mutex,
};
use futures::FutureExt as _;

use super::{Answer, CommitRequest, Database, Priority, ReadVersion};
use crate::{
    key::KeyRange,
    mem::{MemKv, MemSnapshot},
    optimistic::{Backend as _, Snapshot as _},
    transaction::{CommitVersion, RangeOptions, RangePage},
};

/// A page ends with the item that reaches this size.
const PAGE_BYTES: usize = 80_000;
/// With more keys in the table of busy ones, those that are free again are removed.
const BUSY_MAX: usize = 100_000;
/// See `Behaviour::late` and `Behaviour::unknown`.
const LATE_MAX: Duration = Duration::from_millis(500);
const UNKNOWN_MAX: Duration = Duration::from_secs(4);

/// How the database behaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Behaviour {
    /// The time for a read, and for a read version.
    pub read: Duration,
    /// The time for a commit.
    pub commit: Duration,
    /// Each of these takes up to this much longer, at random.
    pub jitter: Duration,
    /// So many of 1,000 requests and answers are late, by up to half a second. Commits wait for
    /// disks, so three times as many of their answers are.
    pub late: u64,
    /// So many of 1,000 commits get an unknown result at once, because the connection breaks for up
    /// to half a second. They arrive up to 4 s later.
    pub unknown: u64,
    /// For how long a read or write occupies its key.
    pub key: Duration,
    /// The time between two read versions that are not urgent. Zero unless the database throttles.
    pub throttle: Duration,
    /// A page has at most so many items, as if a shard ended there.
    pub shard_items: usize,
}

impl Default for Behaviour {
    /// What FoundationDB's manual says of a healthy cluster ("Performance").
    fn default() -> Self {
        Self {
            read: Duration::from_micros(750),
            commit: Duration::from_millis(3),
            jitter: Duration::ZERO,
            late: 0,
            unknown: 0,
            key: Duration::from_micros(50),
            throttle: Duration::ZERO,
            shard_items: usize::MAX,
        }
    }
}

/// What the database has done so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Read versions.
    pub read_versions: u64,
    /// Reads of keys and pages.
    pub reads: u64,
    /// Commits, including refused ones.
    pub commits: u64,
    /// Refused commits.
    pub conflicts: u64,
}

/// A connection to the database. Clones are the same connection.
#[derive(Clone, Debug)]
pub struct SimulatedDb {
    cluster: Arc<Cluster>,
    /// Until then, nothing passes through this connection.
    away_until: Arc<Mutex<Instant>>,
}

#[derive(Debug)]
struct Cluster {
    env: Env,
    store: Arc<MemKv>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    behaviour: Behaviour,
    counts: Counts,
    /// Until when keys are occupied.
    busy: BTreeMap<Bytes, Instant>,
    /// When the last throttled read version is given.
    throttled: Instant,
}

impl SimulatedDb {
    /// An empty database.
    pub fn new(env: &Env, behaviour: Behaviour) -> Self {
        let state = State {
            behaviour,
            counts: Counts::default(),
            busy: BTreeMap::new(),
            throttled: env.now(),
        };
        let cluster = Cluster {
            env: env.clone(),
            store: MemKv::with_clock(env),
            state: Mutex::new(state),
        };
        Self {
            cluster: Arc::new(cluster),
            away_until: Arc::new(Mutex::new(env.now())),
        }
    }

    /// Another connection to the same database.
    #[must_use]
    pub fn connect(&self) -> Self {
        Self {
            cluster: self.cluster.clone(),
            away_until: Arc::new(Mutex::new(self.cluster.env.now())),
        }
    }

    /// Changes the behaviour for all connections.
    pub fn change(&self, change: impl FnOnce(&mut Behaviour)) {
        change(&mut self.cluster.state.lock().behaviour);
    }

    /// Holds back the requests and answers of this connection for a while. A commit that was sent
    /// can take effect after that.
    pub fn cut_for(&self, duration: Duration) {
        let until = &mut *self.away_until.lock();
        *until = (*until).max(self.cluster.env.now() + duration);
    }

    /// What all connections have done.
    pub fn counts(&self) -> Counts {
        self.cluster.state.lock().counts
    }

    /// One way between client and database, in a round trip of this duration.
    async fn travel(&self, duration: impl Fn(&Behaviour) -> Duration) {
        let (env, behaviour) = (&self.cluster.env, self.cluster.state.lock().behaviour);
        let jitter = u64::try_from(behaviour.jitter.as_micros()).unwrap_or(u64::MAX);
        let jitter = Duration::from_micros(env.random_below(jitter.saturating_add(1)));
        let late = self
            .draw_delay(behaviour.late, LATE_MAX)
            .unwrap_or_default();
        self.wait_until(env.now() + (duration(&behaviour) + jitter) / 2 + late)
            .await;
        loop {
            let until = *self.away_until.lock();
            if until <= env.now() {
                return;
            }
            self.wait_until(until).await;
        }
    }

    /// A delay in so many of 1,000 calls. Each order of magnitude is as likely as the next.
    fn draw_delay(&self, per_thousand: u64, longest: Duration) -> Option<Duration> {
        let env = &self.cluster.env;
        (per_thousand > 0 && env.random_below(1000) < per_thousand).then(|| {
            let longest = longest / (1 << env.random_below(8));
            longest / 2 + longest / 2000 * u32::try_from(env.random_below(1000)).unwrap_or(0)
        })
    }

    async fn wait_for(&self, delay: Option<Duration>) {
        self.wait_until(self.cluster.env.now() + delay.unwrap_or_default())
            .await;
    }

    async fn wait_until(&self, time: Instant) {
        if time > self.cluster.env.now() {
            self.cluster.env.sleep_until(time).await;
        }
    }

    /// Waits until these keys are free, and occupies them.
    async fn occupy(&self, keys: Vec<Bytes>) {
        let now = self.cluster.env.now();
        let mut free = now;
        {
            let State {
                behaviour, busy, ..
            } = &mut *self.cluster.state.lock();
            if busy.len() > BUSY_MAX {
                busy.retain(|_, until| *until > now);
            }
            for key in keys {
                let until = busy.entry(key).or_insert(now);
                free = free.max(*until);
                *until = now.max(*until) + behaviour.key;
            }
        }
        self.wait_until(free).await;
    }

    async fn pass_throttle(&self, priority: Priority) {
        let turn = {
            let (mut state, now) = (self.cluster.state.lock(), self.cluster.env.now());
            state.counts.read_versions += 1;
            if priority == Priority::Urgent || state.behaviour.throttle.is_zero() {
                return;
            }
            state.throttled = now.max(state.throttled) + state.behaviour.throttle;
            state.throttled
        };
        self.wait_until(turn).await;
    }

    /// The round trip of a read.
    async fn read<T>(&self, key: Bytes, read: impl Future<Output = T>) -> T {
        self.cluster.state.lock().counts.reads += 1;
        self.travel(|it| it.read).await;
        self.occupy(vec![key]).await;
        let found = read.await;
        self.travel(|it| it.read).await;
        found
    }
}

impl Database for SimulatedDb {
    fn read_version(&self, priority: Priority) -> Answer<Arc<dyn ReadVersion>> {
        let db = self.clone();
        Box::pin(async move {
            db.travel(|it| it.read).await;
            db.pass_throttle(priority).await;
            let snapshot = Arc::new(db.cluster.store.0.snapshot()?);
            db.travel(|it| it.read).await;
            Ok(Arc::new(SimulatedVersion { db, snapshot }) as Arc<dyn ReadVersion>)
        })
    }

    fn commit(&self, request: &CommitRequest, priority: Priority) -> Answer<CommitVersion> {
        let (mut db, request) = (self.clone(), request.clone());
        let unknown = self.cluster.state.lock().behaviour.unknown;
        let delay = self.draw_delay(unknown, UNKNOWN_MAX);
        if delay.is_some() {
            db = self.connect();
            self.cut_for(self.draw_delay(500, LATE_MAX).unwrap_or_default());
        }
        // A task, because a commit that was sent takes effect also if its sender stops waiting.
        let committing = self.cluster.env.spawn("simulated-commit", async move {
            db.wait_for(delay).await;
            db.travel(|it| it.commit).await;
            if request.read_version.is_none() {
                db.pass_throttle(priority).await;
            }
            let keys = request.writes.points().map(|(key, _)| key.clone());
            db.occupy(keys.collect()).await;
            let committed = db.cluster.store.0.commit(None, request).await;
            {
                let counts = &mut db.cluster.state.lock().counts;
                counts.commits += 1;
                counts.conflicts += u64::from(committed.is_err());
            }
            let late = 2 * db.cluster.state.lock().behaviour.late;
            db.wait_for(db.draw_delay(late, LATE_MAX)).await;
            db.travel(|it| it.commit).await;
            committed
        });
        let unknown = Err(crate::KvError::CommitUnknown);
        match delay {
            Some(_) => std::future::ready(unknown).boxed(),
            None => committing.join().map(|it| it.unwrap_or(unknown)).boxed(),
        }
    }
}

struct SimulatedVersion {
    db: SimulatedDb,
    snapshot: Arc<MemSnapshot>,
}

impl ReadVersion for SimulatedVersion {
    fn number(&self) -> CommitVersion {
        self.snapshot.version
    }

    fn get(&self, key: &[u8]) -> Answer<Option<Bytes>> {
        let (db, snapshot, key) = (
            self.db.clone(),
            self.snapshot.clone(),
            Bytes::copy_from_slice(key),
        );
        Box::pin(async move { db.read(key.clone(), snapshot.get(&key)).await })
    }

    fn page(&self, range: &KeyRange, mut options: RangeOptions) -> Answer<RangePage> {
        let (db, snapshot, range) = (self.db.clone(), self.snapshot.clone(), range.clone());
        options.limit = options
            .limit
            .min(db.cluster.state.lock().behaviour.shard_items);
        Box::pin(async move {
            let mut page = db
                .read(range.begin.clone(), snapshot.page(&range, options))
                .await?;
            let (count, mut bytes) = (page.items.len(), 0);
            page.items.retain(|(key, value)| {
                let before = bytes;
                bytes += key.len() + value.len();
                before < PAGE_BYTES
            });
            page.more |= page.items.len() < count || count == options.limit;
            Ok(page)
        })
    }
}
