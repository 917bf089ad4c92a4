//! Transactions on a remote store that begin together share a snapshot and a commit
//! (protocol RO1 and RO2).

use std::{sync::Arc, time::Duration};

use common::env::Env;
use futures::future::{join, join_all};
use kv::{
    KeyRange, Kv, KvError, ReadMode,
    remote::{
        RemoteKv,
        simulated::{Behaviour, SimulatedDb},
    },
};

use crate::conformance::{self, HistoryOptions};

/// A clock on which timers have a resolution of 10 us.
fn fine(seed: u64) -> Env {
    Env::seeded(seed).with_drift(10_000)
}

fn open(env: &Env, behaviour: Behaviour) -> (Arc<dyn Kv>, SimulatedDb) {
    let database = SimulatedDb::new(env, behaviour);
    (RemoteKv::new(env, Arc::new(database.clone())), database)
}

/// Reads a key that all read, writes one of its own, and counts.
async fn create(kv: &dyn Kv, number: u32) -> Result<(), KvError> {
    let (mut txn, own) = (kv.begin(), number.to_be_bytes());
    txn.prefetch(vec![b"directory".to_vec(), own.to_vec()].into())
        .await?;
    txn.get(b"directory", ReadMode::Serializable).await?;
    txn.get(&own, ReadMode::Serializable).await?;
    txn.set(&own, b"");
    txn.atomic_add(b"count", 1);
    txn.commit().await.map(drop)
}

#[tokio::test(start_paused = true)]
async fn a_remote_store_with_short_pages_and_delays_conforms() {
    for seed in 1..=5 {
        let behaviour = Behaviour {
            shard_items: 2,
            jitter: Duration::from_micros(300 * seed),
            ..Behaviour::default()
        };
        let (env, options) = (
            fine(seed),
            HistoryOptions {
                tasks: 24,
                keys: 64,
                transactions: 40,
            },
        );
        let (kv, database) = open(&env, behaviour);
        conformance::run_all(&env, &kv).await;
        let before = database.counts().read_versions;
        conformance::random_history_is_serializable(&env, &kv, options).await;
        let rounds = database.counts().read_versions - before;
        assert!(
            rounds < options.tasks * options.transactions * 2 / 3,
            "{rounds}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn many_clients_share_reads_and_commits_and_one_client_does_not_wait() {
    let (env, behaviour) = (fine(1), Behaviour::default());
    let (kv, database) = open(&env, behaviour);
    for number in 0..3 {
        let begun = env.now();
        create(&*kv, number).await.unwrap();
        let waited = env.now() - begun - (2 * behaviour.read + behaviour.commit);
        assert!(waited < Duration::from_micros(100), "{waited:?}");
    }
    let clients = (1..=256).map(|client| {
        let (env, kv) = (&env, &kv);
        async move {
            for number in 0..20 {
                env.sleep(Duration::from_micros(env.random_below(2000)))
                    .await;
                create(&**kv, client * 100 + number).await.unwrap();
            }
        }
    });
    join_all(clients).await;
    let (counts, creates) = (database.counts(), 3 + 256 * 20);
    assert!(
        counts.commits * 10 < creates && counts.reads * 10 < creates * 11,
        "{counts:?}"
    );
    let count = kv.begin().get(b"count", ReadMode::Snapshot).await.unwrap();
    assert_eq!(count.unwrap(), creates.to_le_bytes()[..]);
}

#[tokio::test(start_paused = true)]
async fn only_the_transaction_of_a_shared_commit_that_conflicts_fails() {
    let env = fine(1);
    let (kv, database) = open(&env, Behaviour::default());
    // The second one has read what the first one writes.
    let results = join_all([1, 1, 2].map(|number| create(&*kv, number))).await;
    assert_eq!(results, [Ok(()), Err(KvError::Conflict), Ok(())]);
    // Another server writes what the first one has read.
    let other = RemoteKv::new(&env, Arc::new(database.connect()));
    let mut txn = other.begin();
    txn.set(&3_u32.to_be_bytes(), b"");
    let (results, _) = join(
        join_all([3, 4].map(|number| create(&*kv, number))),
        txn.commit(),
    )
    .await;
    assert_eq!(results, [Err(KvError::Conflict), Ok(())]);
}

/// FoundationDB once throttled to 60 read versions a second, and 256 threads got errors.
#[tokio::test(start_paused = true)]
async fn throttling_makes_rounds_larger_and_does_not_delay_urgent_transactions() {
    let (env, throttle) = (fine(1), Duration::from_secs(1) / 60);
    let (kv, _) = open(
        &env,
        Behaviour {
            throttle,
            ..Behaviour::default()
        },
    );
    let load = join_all((0..2000).map(|number| {
        let (env, kv) = (&env, &kv);
        async move {
            env.sleep(Duration::from_micros(env.random_below(1_000_000)))
                .await;
            let begun = env.now();
            create(&**kv, number).await.unwrap();
            assert!(env.now() - begun < 10 * throttle);
        }
    }));
    let urgent = async {
        env.sleep(Duration::from_millis(500)).await;
        let begun = env.now();
        kv.begin_urgent()
            .get(b"key", ReadMode::Snapshot)
            .await
            .unwrap();
        assert!(env.now() - begun < Duration::from_millis(2));
    };
    join(load, urgent).await;
}

#[tokio::test(start_paused = true)]
async fn a_batch_is_halved_until_it_is_not_too_old_and_grows_again() {
    let env = Env::seeded(1);
    let (kv, database) = open(
        &env,
        Behaviour {
            read: Duration::from_millis(100),
            ..Behaviour::default()
        },
    );
    let mut sizes = Vec::new();
    let mut run = async || {
        let deadline = env.now() + Duration::from_secs(60);
        let batch = kv::transact(&env, &*kv, deadline, |txn| {
            let size = txn.batch_size(128);
            sizes.push(size);
            Box::pin(async move {
                for key in 0..size {
                    txn.get(key.to_string().as_bytes(), ReadMode::Serializable)
                        .await?;
                }
                txn.clear_range(KeyRange::single(b"0"));
                Ok::<_, KvError>(())
            })
        });
        batch.await.unwrap();
    };
    run().await;
    // Protocol FD1: another job is not halved, and does not undo the halving.
    assert_eq!(kv.begin().batch_size(128), 128);
    database.change(|it| it.read = Duration::from_millis(2));
    for _ in 0..3 {
        run().await;
    }
    assert_eq!(sizes, [128, 64, 32, 32, 64, 128]);
}
