//! Runs the conformance suite on every store.

use std::{sync::Arc, time::Duration};

use common::env::Env;
use kv::{
    KeyRange, Kv, KvError, ReadMode,
    embedded::{EmbeddedConfig, SyncPolicy},
    faulty::FaultyKv,
    limits,
    mem::MemKv,
};

use crate::{
    conformance::{self, HistoryOptions},
    support,
};

#[tokio::test]
async fn the_store_in_memory_conforms() {
    let kv: Arc<dyn Kv> = MemKv::new();
    conformance::run_all(&Env::seeded(1), &kv).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn the_store_in_memory_is_serializable_on_many_threads() {
    let kv: Arc<dyn Kv> = MemKv::new();
    let options = HistoryOptions {
        transactions: 500,
        ..HistoryOptions::default()
    };
    let (committed, refused) =
        conformance::random_history_is_serializable(&Env::real(), &kv, options).await;
    assert!(committed > 100 && refused > 0, "{committed}, {refused}");
}

#[tokio::test]
async fn unknown_results_keep_the_history_serializable() {
    let env = Env::seeded(2);
    let faulty = FaultyKv::new(&env, MemKv::new(), 4);
    // The first transaction of the check itself must succeed.
    faulty.script([None]);
    let kv: Arc<dyn Kv> = faulty;
    let options = HistoryOptions::default();
    let (committed, _refused) =
        conformance::random_history_is_serializable(&env, &kv, options).await;
    assert!(committed > 100, "{committed}");
}

#[tokio::test(start_paused = true)]
async fn a_transaction_becomes_too_old() {
    let (env, kv) = (Env::seeded(1), MemKv::new());
    let mut txn = kv.begin();
    assert_eq!(txn.get(b"a", ReadMode::Serializable).await, Ok(None));
    txn.set(b"b", b"");
    env.sleep(limits::TRANSACTION_AGE_MAX).await;
    assert_eq!(txn.get(b"a", ReadMode::Serializable).await, Ok(None));
    env.sleep(Duration::from_millis(1)).await;
    let late = txn.get(b"a", ReadMode::Serializable).await;
    assert_eq!(late, Err(KvError::TooOld));
    assert_eq!(txn.commit().await, Err(KvError::TooOld));
    let mut blind = kv.begin();
    blind.set(b"b", b"");
    env.sleep(limits::TRANSACTION_AGE_MAX * 2).await;
    assert!(blind.commit().await.is_ok(), "it has read nothing");
}

async fn embedded(sync: SyncPolicy) {
    let dir = tempfile::tempdir().unwrap();
    // These ranges split the keys of some checks, so that their range reads cover both trees.
    let short_lived = [
        ("history/k003", "history/k006"),
        ("overlay/b", "overlay/d"),
        ("pages/1", "pages/2"),
        ("phantom/b", "phantom/c"),
    ];
    let config = EmbeddedConfig {
        sync,
        queues: vec![KeyRange::all()],
        short_lived: short_lived
            .map(|(begin, end)| KeyRange::new(begin, end))
            .into(),
        ..EmbeddedConfig::default()
    };
    let store = support::open_with(dir.path(), config).unwrap();
    let kv: Arc<dyn Kv> = store.clone();
    conformance::run_all(&Env::real(), &kv).await;
    store.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn the_embedded_store_conforms() {
    embedded(SyncPolicy::Chains).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn the_embedded_store_conforms_when_it_always_syncs() {
    embedded(SyncPolicy::Always).await;
}

/// Checks protocol NL2.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_logged_store_conforms_and_its_log_makes_an_equal_cache() {
    let (env, dir) = (Env::real(), tempfile::tempdir().unwrap());
    let store = support::open_with(dir.path(), EmbeddedConfig::default()).unwrap();
    let (logged, follower) = (kv::logged::LoggedKv::new(&env), MemKv::new());
    let mut commits = store.as_cache().serve(&logged);
    let kv: Arc<dyn Kv> = logged;
    let read = async || kv.begin().get(b"a", ReadMode::Snapshot).await;
    assert!(matches!(read().await, Err(KvError::Unavailable { .. })));
    commits.set_valid_until(env.now() + Duration::from_secs(3600));
    let logging = async {
        for position in 0..=u64::MAX {
            let (batch, position) = (commits.next().await, position.to_le_bytes());
            follower
                .as_cache()
                .apply(&[batch.entry().into()], &position)
                .await
                .unwrap();
            commits.apply(batch, &position).await.unwrap();
        }
    };
    tokio::select! {
        () = logging => {}
        () = conformance::run_all(&env, &kv) => {}
    }
    let all = async |kv: &dyn Kv| {
        let records = kv::read_all(&mut *kv.begin(), KeyRange::all(), ReadMode::Snapshot)
            .await
            .unwrap();
        (
            records,
            kv::logged::position(&*kv.freeze().unwrap().unwrap())
                .await
                .unwrap()
                .unwrap(),
        )
    };
    assert!(all(&*kv).await == all(&*follower).await);
    drop(commits);
    assert_eq!(read().await, Err(KvError::Closed));
}
