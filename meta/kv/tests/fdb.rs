//! Runs the suite on FoundationDB, or on the substitute for its client library (`tests/fdb`).
//!
//! The client library can be started only once in a process. So each test starts this program again
//! with only itself, and does its work there.

use std::{
    process::{Command, Output},
    sync::Arc,
};

use common::env::Env;
use kv::{KeyRange, Kv, ReadMode, remote::RemoteKv};
use kv_fdb::Fdb;

use crate::conformance;

/// Set in the process of a single test, to what the test should do there.
const TASK: &str = "PENSTOCK_TEST_FDB_TASK";

/// What this process should do. `None` in the process of all tests.
fn task() -> Option<String> {
    std::env::var(TASK).ok()
}

/// Runs a test of this file in a process of its own.
fn run_alone(test: &str, task: &str) -> Output {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", &format!("fdb::{test}")]);
    command.env(TASK, task);
    let ended = command.output().unwrap();
    let said = String::from_utf8_lossy(&ended.stdout);
    assert!(said.contains("running 1 test"), "{test}: {said}");
    ended
}

/// Uses a prefix that no other test has, with the maximum length.
fn open_empty() -> (Arc<dyn Kv>, Arc<Fdb>) {
    let mut prefix = format!("penstock-test-{:032x}", Env::real().random_u128());
    while prefix.len() < kv::limits::PREFIX_BYTES_MAX {
        prefix.push('/');
    }
    let file = std::env::var_os("FDB_CLUSTER_FILE").unwrap_or_default();
    let database = Fdb::open(file.as_ref(), prefix.as_bytes()).unwrap();
    (RemoteKv::new(&Env::real(), database.clone()), database)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn foundationdb_conforms() {
    if task().is_none() {
        let ended = run_alone("foundationdb_conforms", "run");
        assert!(ended.status.success(), "{ended:?}");
        return;
    }
    let (kv, _) = open_empty();
    conformance::run_all(&Env::real(), &kv).await;
    let mut txn = kv.begin();
    txn.clear_range(KeyRange::new(Vec::new(), vec![0xff]));
    txn.commit().await.unwrap();
}

/// The client library crashes when its thread is not stopped before the exit.
#[tokio::test]
async fn a_process_that_used_foundationdb_exits_without_a_crash() {
    let Some(ends) = task() else {
        for ends in ["closed", "open", "failed"] {
            let test = "a_process_that_used_foundationdb_exits_without_a_crash";
            let ended = run_alone(test, ends);
            // 101 is the test harness's code for a failed test.
            let expected = if ends == "failed" { 101 } else { 0 };
            assert_eq!(ended.status.code(), Some(expected), "{ends}: {ended:?}");
        }
        return;
    };
    let (kv, database) = open_empty();
    let mut txn = kv.begin();
    txn.get(b"any", ReadMode::Snapshot).await.unwrap();
    txn.commit().await.unwrap();
    if ends == "closed" {
        let (other, last) = open_empty();
        database.close(&Env::real()).await;
        assert!(kv.begin().get(b"any", ReadMode::Snapshot).await.is_err());
        // The library keeps running for the other open store.
        let found = other.begin().get(b"any", ReadMode::Snapshot).await;
        assert_eq!(found, Ok(None));
        last.close(&Env::real()).await;
        let again = Fdb::open("".as_ref(), b"");
        assert!(matches!(again, Err(kv::KvError::Closed)), "{again:?}");
    }
    assert_ne!(ends, "failed");
}
