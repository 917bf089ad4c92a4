//! Batches on a database with long round trips and short pages, as FoundationDB has them on a busy
//! day.

use std::{sync::Arc, time::Duration};

use common::env::Env;
use kv::remote::{
    RemoteKv,
    simulated::{Behaviour, SimulatedDb},
};
use types::{
    limit::LimitKind,
    rpc::meta::{AddDataSet, CacheUse, NoteUses, RemoveTree, SetCache, StatFs},
};

use crate::{
    check::check,
    data_sets,
    limits::{MIB, bytes, request},
    support::{ROOT, World, named},
};

pub(crate) const READ: Duration = Duration::from_millis(20);
const ITEMS: u32 = 250;

pub(crate) async fn world(read: Duration, shard_items: usize) -> (World, SimulatedDb) {
    let env = Env::seeded(1);
    let database = SimulatedDb::new(
        &env,
        Behaviour {
            read,
            commit: read,
            key: Duration::ZERO,
            shard_items,
            ..Behaviour::default()
        },
    );
    (
        World::on(RemoteKv::new(&env, Arc::new(database.clone()))).await,
        database,
    )
}

/// Checks that `work` waits for far fewer round trips than it has items.
async fn expect_few_waits<T>(world: &World, what: &str, work: impl Future<Output = T>) -> T {
    let begun = world.env.now();
    let result = work.await;
    let waits = (world.env.now() - begun).div_duration_f32(READ);
    eprintln!("{what}: {waits:.0} round trips");
    assert!(waits < ITEMS as f32 / 2.0, "{what}: {waits}");
    result
}

fn deep_bucket(etag: &str) -> data_sets::Bucket {
    (0..ITEMS)
        .map(|number| {
            (
                format!("{number:03}/a/b/c/d/e/f/object"),
                (etag.to_owned(), 1),
            )
        })
        .collect()
}

#[tokio::test(start_paused = true)]
async fn no_batch_reads_key_after_key() {
    let (world, _) = world(READ, usize::MAX).await;
    let (cache, quota) = (
        world.limited("c", LimitKind::Cache, bytes(MIB)).await,
        world.limited("q", LimitKind::Quota, bytes(MIB)).await,
    );
    let (tree, mut uses) = (world.mkdir(quota, "tree").await, Vec::new());
    for name in (0..ITEMS).map(|number| number.to_string()) {
        uses.push((
            world.put(cache, &name, 10).await.unwrap(),
            CacheUse { hits: 1, misses: 0 },
        ));
        world.put(tree, &name, 10).await.unwrap();
    }
    world.run::<RemoveTree>(named(quota, "tree")).await.unwrap();
    expect_few_waits(&world, "remove-tree", world.collect()).await;
    expect_few_waits(&world, "uses", world.run::<NoteUses>(uses))
        .await
        .unwrap();
    world
        .run::<SetCache>(request(cache, bytes(1)))
        .await
        .unwrap();
    expect_few_waits(&world, "eviction", world.trim()).await;
    assert!(world.names(cache).await.is_empty() && world.shown(quota).await.used.bytes == 0);

    let set = world
        .run::<AddDataSet>(data_sets::request("/data"))
        .await
        .unwrap();
    let set = expect_few_waits(
        &world,
        "import",
        world.import(set, &deep_bucket("1"), ITEMS as usize),
    )
    .await;
    expect_few_waits(
        &world,
        "replace",
        world.import(set, &deep_bucket("2"), ITEMS as usize),
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn sums_include_all_pages() {
    let (world, database) = world(Duration::ZERO, usize::MAX).await;
    let set = world
        .run::<AddDataSet>(data_sets::request("/data"))
        .await
        .unwrap();
    world.import(set, &deep_bucket("1"), 50).await;
    world
        .write(|txn| {
            (1..5).for_each(|node| {
                meta::store::server::counters::count(txn, types::id::NodeId(node), 0)
            })
        })
        .await;
    world.file(ROOT, "file").await;
    let sums = async || {
        (
            world.run::<StatFs>(()).await.unwrap(),
            world
                .run::<types::rpc::meta::ListDataSets>(())
                .await
                .unwrap(),
        )
    };
    let whole = sums().await;
    database.change(|it| it.shard_items = 1);
    assert_eq!(
        (sums().await, whole.0.inode_count),
        (whole.clone(), u64::from(ITEMS) * 8 + 3)
    );
    database.change(|it| it.shard_items = usize::MAX);
    check(&*world.kv).await;
}
