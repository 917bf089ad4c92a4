//! A wrapper that injects faults into another store, for tests.
//!
//! The faults are those that a real store can show at a commit. After an unknown result the commit
//! may or may not have taken effect, so there is a fault for each case. The caller's process can
//! also crash at a commit: then the store answers nothing any more, and the test continues with a
//! new `FaultyKv` on the same inner store.
//!
//! Before each read other tasks can run, so that transactions really overlap.

use std::{
    collections::{BTreeSet, VecDeque},
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use async_trait::async_trait;
use common::{
    env::{Env, yield_to_ready_tasks},
    sync::Mutex,
};
use tokio::sync::watch;

use crate::{
    error::KvError,
    key::KeyRange,
    transaction::{
        CommitVersion, ConflictSets, Frozen, Kv, RangeOptions, RangePage, ReadMode, Reads,
        Transaction,
    },
};

/// A fault at a commit that writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The commit is refused with `Conflict`.
    Conflict,
    /// The commit is refused with `TooOld`.
    TooOld,
    /// The commit takes effect, and the caller gets `CommitUnknown`.
    UnknownCommitted,
    /// The commit does not take effect, and the caller gets `CommitUnknown`.
    UnknownLost,
    /// The commit takes effect, and the caller's process crashes.
    CrashCommitted,
    /// The commit does not take effect, and the caller's process crashes.
    CrashLost,
}

const FAULTS: [Fault; 4] = [
    Fault::Conflict,
    Fault::TooOld,
    Fault::UnknownCommitted,
    Fault::UnknownLost,
];
const CRASHES: [Fault; 2] = [Fault::CrashCommitted, Fault::CrashLost];

/// A store with injected faults.
#[derive(Debug)]
pub struct FaultyKv {
    inner: Arc<dyn Kv>,
    plan: Arc<Plan>,
}

#[derive(Debug)]
struct Plan {
    env: Env,
    /// One commit in this many fails at random; 0 means none.
    one_in: u64,
    /// The process crashes at one commit in this many; 0 means never.
    crash_one_in: u64,
    /// The faults of the next commits; `None` is a commit without a fault.
    script: Mutex<VecDeque<Option<Fault>>>,
    fault_count: AtomicU64,
    reads: AtomicU64,
    round_trips: AtomicU64,
    commits: AtomicU64,
    has_crashed: watch::Sender<bool>,
}

impl FaultyKv {
    /// Wraps `inner`. One commit in `one_in` has a random fault, drawn from `env`; 0 means none.
    pub fn new(env: &Env, inner: Arc<dyn Kv>, one_in: u64) -> Arc<Self> {
        Self::with_crashes(env, inner, one_in, 0)
    }

    /// Like `new`. In addition, the process crashes at one commit in `crash_one_in`; 0 means never.
    pub fn with_crashes(
        env: &Env,
        inner: Arc<dyn Kv>,
        one_in: u64,
        crash_one_in: u64,
    ) -> Arc<Self> {
        let plan = Plan {
            env: env.clone(),
            one_in,
            crash_one_in,
            script: Mutex::default(),
            fault_count: AtomicU64::new(0),
            reads: AtomicU64::new(0),
            round_trips: AtomicU64::new(0),
            commits: AtomicU64::new(0),
            has_crashed: watch::Sender::new(false),
        };
        Arc::new(Self {
            inner,
            plan: Arc::new(plan),
        })
    }

    /// How many commits had a fault.
    pub fn fault_count(&self) -> u64 {
        self.plan.fault_count.load(Ordering::Relaxed)
    }

    /// How many keys and ranges were read.
    pub fn reads(&self) -> u64 {
        self.plan.reads.load(Ordering::Relaxed)
    }

    /// How many round trips the reads would take if the store were remote. Keys that are prefetched
    /// together take one.
    pub fn round_trips(&self) -> u64 {
        self.plan.round_trips.load(Ordering::Relaxed)
    }

    /// How many commits wrote something. Versions cannot tell this, because those of FoundationDB
    /// advance with time.
    pub fn commits(&self) -> u64 {
        self.plan.commits.load(Ordering::Relaxed)
    }

    /// Waits until the process crashes.
    pub async fn crashed(&self) {
        let mut has_crashed = self.plan.has_crashed.subscribe();
        // An error is not possible, because the sender lives as long as this store.
        let _gone = has_crashed
            .wait_for(|has_crashed| *has_crashed)
            .await
            .is_err();
    }

    /// The process crashes now: no request to the store is answered any more.
    pub fn crash(&self) {
        self.plan.has_crashed.send_replace(true);
    }

    /// Sets the faults of the next commits that write. After these, faults are random again.
    pub fn script(&self, faults: impl IntoIterator<Item = Option<Fault>>) {
        self.plan.script.lock().extend(faults);
    }

    fn wrap(&self, inner: Box<dyn Transaction>) -> Box<dyn Transaction> {
        Box::new(FaultyTransaction {
            inner,
            plan: self.plan.clone(),
            prefetched: BTreeSet::new(),
        })
    }
}

impl Plan {
    fn next(&self) -> Option<Fault> {
        if let Some(scripted) = self.script.lock().pop_front() {
            return scripted;
        }
        self.draw(self.crash_one_in, &CRASHES)
            .or_else(|| self.draw(self.one_in, &FAULTS))
    }

    /// Returns one of `faults`, in one of `one_in` calls.
    fn draw(&self, one_in: u64, faults: &[Fault]) -> Option<Fault> {
        if one_in == 0 || self.env.random_below(one_in) != 0 {
            return None;
        }
        let choice = self.env.random_below(faults.len() as u64);
        let choice = usize::try_from(choice).ok()?;
        faults.get(choice).copied()
    }

    /// Never returns after a crash.
    async fn answer(&self) {
        yield_to_ready_tasks().await;
        if *self.has_crashed.borrow() {
            pending::<()>().await;
        }
    }

    async fn answer_read(&self, is_prefetched: bool) {
        self.reads.fetch_add(1, Ordering::Relaxed);
        if !is_prefetched {
            self.round_trips.fetch_add(1, Ordering::Relaxed);
        }
        self.answer().await;
    }

    async fn crash_now(&self) -> ! {
        self.has_crashed.send_replace(true);
        pending::<()>().await;
        unreachable!("a crashed process does not continue")
    }
}

#[async_trait]
impl Kv for FaultyKv {
    fn begin(&self) -> Box<dyn Transaction> {
        self.wrap(self.inner.begin())
    }

    fn begin_urgent(&self) -> Box<dyn Transaction> {
        self.wrap(self.inner.begin_urgent())
    }

    fn set_server_count(&self, count: usize) {
        self.inner.set_server_count(count);
    }

    async fn sync(&self) -> Result<(), KvError> {
        self.plan.answer().await;
        self.inner.sync().await
    }

    fn freeze(&self) -> Result<Option<Arc<dyn Frozen>>, KvError> {
        self.inner.freeze()
    }

    fn is_full(&self) -> bool {
        self.inner.is_full()
    }
}

struct FaultyTransaction {
    inner: Box<dyn Transaction>,
    plan: Arc<Plan>,
    prefetched: BTreeSet<Vec<u8>>,
}

impl FaultyTransaction {
    async fn write(&mut self) -> Result<CommitVersion, KvError> {
        let version = self.inner.commit().await?;
        self.plan.commits.fetch_add(1, Ordering::Relaxed);
        Ok(version)
    }
}

#[async_trait]
impl Transaction for FaultyTransaction {
    fn get<'a>(&'a mut self, key: &'a [u8], mode: ReadMode) -> crate::transaction::Read<'a> {
        crate::transaction::Read::later(async move {
            self.plan.answer_read(self.prefetched.contains(key)).await;
            self.inner.get(key, mode).await
        })
    }

    /// Makes callers behave as they do with a remote store.
    fn is_remote(&self) -> bool {
        true
    }

    async fn prefetch(&mut self, reads: Reads) -> Result<(), KvError> {
        let begins = reads.ranges.iter().map(|range| range.begin.to_vec());
        let before = self.prefetched.len();
        self.prefetched
            .extend(begins.chain(reads.keys.iter().cloned()));
        if self.prefetched.len() > before {
            self.plan.round_trips.fetch_add(1, Ordering::Relaxed);
        }
        self.plan.answer().await;
        self.inner.prefetch(reads).await
    }

    fn rehearsal(&mut self) -> Option<Box<dyn Transaction>> {
        self.inner.rehearsal()
    }

    fn batch_size(&mut self, most: usize) -> usize {
        self.inner.batch_size(most)
    }

    fn bytes(&self) -> usize {
        self.inner.bytes()
    }

    async fn get_range(
        &mut self,
        range: KeyRange,
        options: RangeOptions,
        mode: ReadMode,
    ) -> Result<RangePage, KvError> {
        self.plan
            .answer_read(self.prefetched.contains(&*range.begin))
            .await;
        self.inner.get_range(range, options, mode).await
    }

    fn set(&mut self, key: &[u8], value: &[u8]) {
        self.inner.set(key, value);
    }

    fn clear(&mut self, key: &[u8]) {
        self.inner.clear(key);
    }

    fn clear_range(&mut self, range: KeyRange) {
        self.inner.clear_range(range);
    }

    fn atomic_add(&mut self, key: &[u8], delta: i64) {
        self.inner.atomic_add(key, delta);
    }

    fn atomic_max(&mut self, key: &[u8], value: u64) {
        self.inner.atomic_max(key, value);
    }

    fn set_versionstamped_key(&mut self, prefix: &[u8], suffix: &[u8], value: &[u8]) {
        self.inner.set_versionstamped_key(prefix, suffix, value);
    }

    fn add_read_conflict(&mut self, range: KeyRange) {
        self.inner.add_read_conflict(range);
    }

    fn add_write_conflict(&mut self, range: KeyRange) {
        self.inner.add_write_conflict(range);
    }

    fn conflicts(&self) -> ConflictSets {
        self.inner.conflicts()
    }

    async fn commit(&mut self) -> Result<CommitVersion, KvError> {
        self.plan.answer().await;
        if self.inner.conflicts().writes.is_empty() {
            return self.inner.commit().await;
        }
        let fault = self.plan.next();
        self.plan
            .fault_count
            .fetch_add(u64::from(fault.is_some()), Ordering::Relaxed);
        match fault {
            None => self.write().await,
            Some(Fault::Conflict) => Err(KvError::Conflict),
            Some(Fault::TooOld) => Err(KvError::TooOld),
            Some(Fault::UnknownLost) => Err(KvError::CommitUnknown),
            Some(Fault::UnknownCommitted) => {
                self.write().await?;
                Err(KvError::CommitUnknown)
            }
            Some(Fault::CrashLost) => self.plan.crash_now().await,
            Some(Fault::CrashCommitted) => {
                self.write().await?;
                self.plan.crash_now().await
            }
        }
    }
}
