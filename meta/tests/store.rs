//! The store of the tests: in memory, or the one that `PENSTOCK_KV` names: `embedded` (on disk), or `fdb` (FoundationDB,
//! or the substitute for its client library in `tests/fdb`). One test runs all others on each of these two.
//!
//! Most tests run in simulated time, which tokio advances whenever all tasks wait. It must not advance while a store
//! works on threads of its own. tokio stops the clock while a blocking task runs, so such a task runs beside each call.

use std::{
    process::Command,
    sync::{Arc, mpsc},
    task::Poll,
};

use async_trait::async_trait;
use bytes::Bytes;
use common::{env::Env, shutdown::Shutdown};
use futures::{FutureExt, future::BoxFuture, poll};
use kv::{
    CommitVersion, ConflictSets, KeyRange, Kv, KvError, RangeOptions, RangePage, ReadMode,
    Transaction,
    embedded::{EmbeddedConfig, EmbeddedKv},
    mem::MemKv,
};
use tempfile::TempDir;

pub(crate) const VARIABLE: &str = "PENSTOCK_KV";

/// Names the client library of FoundationDB.
const LIBRARY: &str = "PENSTOCK_FDB_LIBRARY";

#[test]
fn all_other_tests_pass_on_the_other_stores() {
    for store in ["embedded", "fdb"] {
        let mut suite = this_suite();
        // The substitute for FoundationDB makes one in 50 commits fail or have an unknown result.
        suite
            .args([
                "--quiet",
                "--skip",
                "all_other_tests_pass_on_the_other_stores",
            ])
            .env(VARIABLE, store)
            .env("PENSTOCK_FDB_FAULTS", "50");
        let ended = suite.output().unwrap();
        let said = String::from_utf8_lossy(&ended.stdout);
        assert!(ended.status.success(), "{store}: {said}");
    }
}

/// This program as a process of its own. It uses the substitute for FoundationDB, which cargo has put into the search
/// path, unless a variable names another library.
pub(crate) fn this_suite() -> Command {
    let mut suite = Command::new(std::env::current_exe().unwrap());
    if std::env::var_os(LIBRARY).is_none() {
        suite.env(LIBRARY, "libfdb_substitute.so");
    }
    suite
}

/// An empty store.
pub(crate) fn open() -> Arc<dyn Kv> {
    match std::env::var(VARIABLE).as_deref() {
        Err(_) | Ok("mem") => MemKv::new(),
        Ok("embedded") => Arc::new(Threaded::on_disk()),
        Ok("fdb") => Arc::new(Threaded::fdb()),
        Ok(other) => panic!("PENSTOCK_KV is `{other}`; there are `mem`, `embedded` and `fdb`"),
    }
}

/// A store that works on threads of its own.
#[derive(Debug)]
struct Threaded {
    inner: Arc<dyn Kv>,
    /// Dropped after the store, which uses this directory.
    _dir: Option<TempDir>,
}

impl Threaded {
    fn on_disk() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let config = EmbeddedConfig {
            short_lived: meta::store::short_lived(),
            ..EmbeddedConfig::default()
        };
        let signal = Shutdown::new().signal();
        Self {
            inner: EmbeddedKv::open(&Env::real(), dir.path(), config, signal).unwrap(),
            _dir: Some(dir),
        }
    }

    /// Uses a prefix that no other test has.
    fn fdb() -> Self {
        let file = std::env::var_os("FDB_CLUSTER_FILE").unwrap_or_default();
        let env = Env::real();
        let prefix = format!("penstock-test-{:032x}/", env.random_u128());
        let inner = kv::fdb::FdbKv::open(&env, file.as_ref(), prefix.as_bytes());
        Self {
            inner: inner.unwrap(),
            _dir: None,
        }
    }
}

/// Runs `work` while the simulated clock is stopped.
async fn with_stopped_clock<T>(mut work: BoxFuture<'_, T>) -> T {
    // This poll passes the waker of this task. The answer may arrive between this poll and the next one, and the future
    // of FoundationDB wakes the task that polled it first.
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
    async fn get(&mut self, key: &[u8], mode: ReadMode) -> Result<Option<Bytes>, KvError> {
        with_stopped_clock(self.0.get(key, mode)).await
    }

    fn is_remote(&self) -> bool {
        self.0.is_remote()
    }

    async fn prefetch(&mut self, keys: Vec<Vec<u8>>) -> Result<(), KvError> {
        with_stopped_clock(self.0.prefetch(keys)).await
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
