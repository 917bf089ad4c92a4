//! The store of the tests: in memory, or the one that `PENSTOCK_KV` names: `embedded` (on disk),
//! `fdb` (FoundationDB, or the substitute for its client library in `tests/fdb`), or `counting`
//! (`round_trips`). For each of these three, a test runs all others on it.
//!
//! Most tests run in simulated time, which tokio advances whenever all tasks wait. It must not
//! advance while a store works on threads of its own. tokio stops the clock while a blocking task
//! runs, so such a task runs beside each call.

mod round_trips;

use std::{
    process::Command,
    sync::{Arc, mpsc},
    task::Poll,
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use common::{env::Env, shutdown::Shutdown};
use futures::{FutureExt, future::BoxFuture, poll};
use kv::{
    CommitVersion, ConflictSets, KeyRange, Kv, KvError, RangeOptions, RangePage, ReadMode, Reads,
    Transaction,
    embedded::{EmbeddedConfig, EmbeddedKv},
    mem::MemKv,
    remote::{
        Answer, CommitRequest, Database, Priority, ReadVersion, RemoteKv,
        simulated::{Behaviour, SimulatedDb},
    },
};
use tempfile::TempDir;

pub(crate) const VARIABLE: &str = "PENSTOCK_KV";

#[test]
fn all_other_tests_pass_on_the_embedded_store() {
    run_all_other_tests("embedded", &[]);
}

#[test]
fn all_other_tests_pass_on_foundationdb() {
    run_all_other_tests("fdb", &[]);
}

#[test]
fn all_other_tests_pass_on_a_store_that_counts_round_trips() {
    // Each directory of a path needs round trips, and so does each one that a cache evicts as a
    // part of another one (protocol TR15).
    run_all_other_tests(
        "counting",
        &[
            "--skip",
            "from_the_inside_out",
            "--skip",
            "a_renamed_directory_that_needs_many",
        ],
    );
}

fn run_all_other_tests(store: &str, options: &[&str]) {
    let mut suite = Command::new(std::env::current_exe().unwrap());
    // The substitute for FoundationDB makes one in 50 commits fail or have an unknown result.
    suite
        .args(["--quiet", "--skip", "budgets::"])
        .args(["--skip", "all_other_tests_pass_on"])
        .args(options)
        .env(VARIABLE, store)
        .env("PENSTOCK_FDB_FAULTS", "50");
    let ended = suite.output().unwrap();
    let said = String::from_utf8_lossy(&ended.stdout);
    assert!(ended.status.success(), "{store}: {said}");
}

/// An empty store.
pub(crate) fn open() -> Arc<dyn Kv> {
    match std::env::var(VARIABLE).as_deref() {
        Err(_) | Ok("mem") => MemKv::new(),
        Ok("embedded") => Arc::new(Threaded::on_disk()),
        Ok("fdb") => fdb(),
        Ok("counting") => counting(),
        Ok(other) => {
            panic!("PENSTOCK_KV is `{other}`; there are `mem`, `embedded`, `fdb` and `counting`")
        }
    }
}

/// A store that works on threads of its own.
#[derive(Debug)]
struct Threaded {
    inner: Arc<dyn Kv>,
    /// Dropped after the store, which uses this directory.
    _dir: TempDir,
}

impl Threaded {
    fn on_disk() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let config = EmbeddedConfig {
            short_lived: meta::store::short_lived(),
            queues: meta::store::queues(),
            ..EmbeddedConfig::default()
        };
        let signal = Shutdown::new().signal();
        Self {
            inner: EmbeddedKv::open(&Env::real(), dir.path(), config, signal).unwrap(),
            _dir: dir,
        }
    }
}

fn counting() -> Arc<dyn Kv> {
    let (env, zero) = (Env::real(), Duration::ZERO);
    let database = SimulatedDb::new(
        &env,
        Behaviour {
            read: zero,
            commit: zero,
            key: zero,
            ..Behaviour::default()
        },
    );
    RemoteKv::new(&env, Arc::new(round_trips::Counting(Arc::new(database))))
}

/// Uses a prefix that no other test has.
fn fdb() -> Arc<dyn Kv> {
    let (env, file) = (
        Env::real(),
        std::env::var_os("FDB_CLUSTER_FILE").unwrap_or_default(),
    );
    let prefix = format!("penstock-test-{:032x}/", env.random_u128());
    let database = kv_fdb::Fdb::open(file.as_ref(), prefix.as_bytes()).unwrap();
    RemoteKv::new(&env, Arc::new(ThreadedDatabase(database)))
}

/// The clock stops only for the library, because rounds have timers.
#[derive(Debug)]
struct ThreadedDatabase(Arc<dyn Database>);

impl Database for ThreadedDatabase {
    fn read_version(&self, priority: Priority) -> Answer<Arc<dyn ReadVersion>> {
        let version = with_stopped_clock(self.0.read_version(priority));
        Box::pin(
            async move { Ok(Arc::new(ThreadedVersion(version.await?)) as Arc<dyn ReadVersion>) },
        )
    }

    fn commit(&self, request: &CommitRequest, priority: Priority) -> Answer<CommitVersion> {
        with_stopped_clock(self.0.commit(request, priority)).boxed()
    }
}

struct ThreadedVersion(Arc<dyn ReadVersion>);

impl ReadVersion for ThreadedVersion {
    fn number(&self) -> CommitVersion {
        self.0.number()
    }

    fn get(&self, key: &[u8]) -> Answer<Option<Bytes>> {
        with_stopped_clock(self.0.get(key)).boxed()
    }

    fn page(&self, range: &KeyRange, options: RangeOptions) -> Answer<RangePage> {
        with_stopped_clock(self.0.page(range, options)).boxed()
    }
}

/// Runs `work` while the simulated clock is stopped.
async fn with_stopped_clock<T>(mut work: BoxFuture<'_, T>) -> T {
    // This poll passes the waker of this task. The answer may arrive between this poll and the next
    // one, and the future of FoundationDB wakes the task that polled it first.
    if let Poll::Ready(done) = poll!(&mut work) {
        return done;
    }
    let (done, is_done) = mpsc::channel::<()>();
    let env = Env::real();
    let blocking = env.clone();
    let keeper = env.spawn("keeper", async move {
        // An error means that the work is done.
        blocking.blocking(move || is_done.recv().is_err()).await
    });
    let result = work.await;
    drop(done);
    keeper.join().await;
    result
}

#[async_trait]
impl Kv for Threaded {
    fn begin(&self) -> Box<dyn Transaction> {
        Box::new(ThreadedTransaction(self.inner.begin()))
    }

    async fn sync(&self) -> Result<(), KvError> {
        with_stopped_clock(self.inner.sync().boxed()).await
    }
}

struct ThreadedTransaction(Box<dyn Transaction>);

#[async_trait]
impl Transaction for ThreadedTransaction {
    fn get<'a>(&'a mut self, key: &'a [u8], mode: ReadMode) -> kv::Read<'a> {
        kv::Read::later(with_stopped_clock(Box::pin(self.0.get(key, mode))))
    }

    fn is_remote(&self) -> bool {
        self.0.is_remote()
    }

    async fn prefetch(&mut self, reads: Reads) -> Result<(), KvError> {
        with_stopped_clock(self.0.prefetch(reads)).await
    }

    fn rehearsal(&mut self) -> Option<Box<dyn Transaction>> {
        self.0.rehearsal()
    }

    fn batch_size(&mut self, most: usize) -> usize {
        self.0.batch_size(most)
    }

    fn bytes(&self) -> usize {
        self.0.bytes()
    }

    async fn get_range(
        &mut self,
        range: KeyRange,
        options: RangeOptions,
        mode: ReadMode,
    ) -> Result<RangePage, KvError> {
        with_stopped_clock(self.0.get_range(range, options, mode)).await
    }

    fn set(&mut self, key: &[u8], value: &[u8]) {
        self.0.set(key, value);
    }

    fn clear(&mut self, key: &[u8]) {
        self.0.clear(key);
    }

    fn clear_range(&mut self, range: KeyRange) {
        self.0.clear_range(range);
    }

    fn atomic_add(&mut self, key: &[u8], delta: i64) {
        self.0.atomic_add(key, delta);
    }

    fn atomic_max(&mut self, key: &[u8], value: u64) {
        self.0.atomic_max(key, value);
    }

    fn set_versionstamped_key(&mut self, prefix: &[u8], suffix: &[u8], value: &[u8]) {
        self.0.set_versionstamped_key(prefix, suffix, value);
    }

    fn add_read_conflict(&mut self, range: KeyRange) {
        self.0.add_read_conflict(range);
    }

    fn add_write_conflict(&mut self, range: KeyRange) {
        self.0.add_write_conflict(range);
    }

    fn conflicts(&self) -> ConflictSets {
        self.0.conflicts()
    }

    async fn commit(&mut self) -> Result<CommitVersion, KvError> {
        with_stopped_clock(self.0.commit()).await
    }
}
