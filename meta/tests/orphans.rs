//! Chunks that no inode owns are removed if the store has had their inode, and kept otherwise.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use common::env::Env;
use kv::{KeyRange, Transaction, mem::MemKv};
use meta::{
    background::orphans::OrphanRemover, service::inode_ids::InodeIds, store::server::id_block,
};
use types::{
    id::{InodeId, ROOT_INODE},
    layout::Layout,
};

use crate::{
    check::scan,
    support::{FakeCluster, ROOT, World},
};

/// A file of one chunk.
async fn file(world: &World, name: &str) -> (InodeId, Layout) {
    let file = world.file(ROOT, name).await;
    let layout = file.layout().unwrap().clone();
    world.chunks.write(file.id, &layout, 100);
    (file.id, layout)
}

/// Runs one complete search.
async fn sweep(world: &World) {
    let mut remover = OrphanRemover::new(world.namespace(), Duration::from_secs(1));
    while remover.look().await.unwrap() {}
}

#[tokio::test]
async fn chunks_written_after_the_removal_of_their_file_are_removed() {
    let world = World::new().await;
    let mut left = Vec::new();
    for number in 0..20 {
        left.push(file(&world, &number.to_string()).await);
    }
    for number in 0..10 {
        world.unlink(ROOT, &number.to_string()).await.unwrap();
    }
    world.collect().await;
    // Two writers continue after a pause. One of them writes to the newest file, whose id the store
    // may not have noted yet.
    let (late, newest) = (left[3].clone(), file(&world, "newest").await);
    world.unlink(ROOT, "newest").await.unwrap();
    world.collect().await;
    assert_eq!(world.chunks.count(), 10);
    for (inode, layout) in [&late, &newest] {
        world.chunks.write(*inode, layout, 300_000);
    }
    sweep(&world).await;
    assert!(world.chunks.bytes_of(late.0) > 0, "no ids were noted yet");
    world.note_ids().await;
    // Files in the garbage queue are left to the collector, because clients may still read them.
    world.unlink(ROOT, "19").await.unwrap();
    sweep(&world).await;
    assert_eq!(world.chunks.count(), 10);
    assert_eq!(world.chunks.bytes_of(left[19].0), 100);
    assert!(
        left[10..19]
            .iter()
            .all(|(inode, _)| world.chunks.bytes_of(*inode) == 100)
    );
}

/// An empty store or an old copy must not destroy the data that belongs to the right store.
#[tokio::test]
async fn a_store_that_never_had_the_inodes_removes_nothing() {
    let world = World::new().await;
    let files = [file(&world, "a").await, file(&world, "b").await];
    world.note_ids().await;
    let other = world.with_new_store().await;
    let own = file(&other, "c").await;
    other.note_ids().await;
    sweep(&other).await;
    for (inode, _) in files.iter().chain([&own]) {
        assert_eq!(world.chunks.bytes_of(*inode), 100);
    }
}

/// Replaces everything in the store by these records.
async fn restore(world: &World, records: &[(Vec<u8>, Bytes)]) {
    let replace = |txn: &mut dyn Transaction| {
        txn.clear_range(KeyRange::all());
        for (key, value) in records {
            txn.set(key, value);
        }
    };
    world.write(replace).await;
}

/// This happens when FoundationDB is restored from an old copy while metadata servers are running.
#[tokio::test]
async fn a_store_that_is_restored_under_running_servers_removes_nothing() {
    let world = World::new().await;
    let empty = scan(&*world.kv, b"").await;
    file(&world, "a").await;
    world.note_ids().await;
    let newer = scan(&*world.kv, b"").await;
    for copy in [newer, empty] {
        let lost = file(&world, "b").await;
        world.note_ids().await;
        restore(&world, &copy).await;
        let old = file(&world, "c").await;
        world.note_ids().await;
        world.unlink(ROOT, "c").await.unwrap();
        let new = file(&world, "d").await;
        assert!(
            new.0.0 > old.0.0 + 1,
            "the server must use ids that this store knows"
        );
        world.note_ids().await;
        sweep(&world).await;
        assert_eq!(world.chunks.bytes_of(lost.0), 100);
    }
}

#[tokio::test]
async fn two_servers_never_use_the_same_id() {
    let (env, kv) = (Env::seeded(1), MemKv::new());
    let deadline = env.now() + Duration::from_secs(5);
    let mut seen = BTreeSet::from([ROOT_INODE]);
    // The second manager starts again at the first number, like a manager that has lost its state.
    for cluster in [(); 2].map(|()| Arc::new(FakeCluster::default())) {
        for _ in 0..2 {
            let ids = InodeIds::new(&env, kv.clone(), cluster.clone());
            for _ in 0..100 {
                assert!(seen.insert(ids.next(None, deadline).await.unwrap()));
            }
        }
    }
}

#[tokio::test]
async fn a_store_knows_the_ids_that_were_noted_in_it() {
    let (env, kv) = (Env::seeded(1), MemKv::new());
    let deadline = env.now() + Duration::from_secs(5);
    let ids = InodeIds::new(&env, kv.clone(), Arc::new(FakeCluster::default()));
    let mut handed_out = Vec::new();
    for _ in 0..3 {
        handed_out.push(ids.next(None, deadline).await.unwrap());
        ids.record().await.unwrap();
    }
    let blocks = id_block::load_of(&mut *kv::Kv::begin(&*kv), handed_out.clone())
        .await
        .unwrap();
    let is_known = |inode| meta::service::inode_ids::is_known(&blocks, inode);
    let known = handed_out.into_iter().map(is_known);
    assert!(known.eq([true, true, false]));
    assert!(!is_known(ROOT_INODE) && !is_known(InodeId(u64::MAX)));
}
