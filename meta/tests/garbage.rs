//! Removed files: their data is deleted when no client needs it any more, and not before
//! (protocol N6).

use std::time::Duration;

use common::{shutdown::Shutdown, worker::Worker};
use meta::background::gc::{Collector, CollectorTiming};
use types::{
    id::{ChainId, InodeId, SessionId},
    rpc::meta::{Hold, Link, LinkRequest, RemoveTree, Rename, RenameMode, Unlink},
    status::StatusCode,
};

use crate::{
    check::{check, scan},
    support::{ROOT, World, create, named, rename, report, unlink, user},
    truncate::written,
};

/// A file of one chunk.
async fn file(world: &World, name: &str) -> InodeId {
    let file = world.file(ROOT, name).await;
    world.chunks.write(file.id, file.layout().unwrap(), 100);
    file.id
}

/// Whether the file's chunks are gone. Its inode must have been removed before them.
async fn is_gone(world: &World, inode: InodeId) -> bool {
    let gone = world.chunks.bytes_of(inode) == 0;
    assert!(!gone || world.get(inode).await == Err(StatusCode::Stale));
    gone
}

/// Runs the collector when it is due, until its status satisfies `is_done`.
async fn collect_until(world: &World, collector: &mut Collector, is_done: impl Fn(&str) -> bool) {
    let until = world.env.now() + Duration::from_secs(60);
    while !is_done(&collector.status()) {
        assert!(world.env.now() < until, "{}", collector.status());
        let wait = collector.collect().await;
        world.env.sleep(wait).await;
    }
}

#[tokio::test]
async fn an_unlinked_file_is_collected() {
    let world = World::new().await;
    let unlinked = file(&world, "a").await;
    let replaced = file(&world, "b").await;
    let kept = file(&world, "c").await;
    world.unlink(ROOT, "a").await.unwrap();
    let moved = world.rename((ROOT, "c"), (ROOT, "b"), RenameMode::Replace);
    moved.await.unwrap();
    check(&*world.kv).await;
    world.collector().collect().await;
    assert!(is_gone(&world, unlinked).await);
    assert!(is_gone(&world, replaced).await);
    assert!(!is_gone(&world, kept).await);
    assert_eq!(scan(&*world.kv, b"GCQU").await.len(), 0);
    check(&*world.kv).await;
}

#[tokio::test]
async fn the_files_of_a_round_need_one_commit() {
    // The version of this store counts its commits.
    let world = World::on(kv::mem::MemKv::new()).await;
    let version = async || {
        let mut txn = world.kv.begin();
        txn.get(b"any", kv::ReadMode::Snapshot).await.unwrap();
        txn.commit().await.unwrap().0
    };
    for _ in 0..200 {
        file(&world, "a").await;
        world.unlink(ROOT, "a").await.unwrap();
    }
    let before = version().await;
    world.collector().collect().await;
    assert_eq!(scan(&*world.kv, b"GCQU").await.len(), 0);
    assert_eq!(version().await - before, 1);
}

#[tokio::test]
async fn a_file_open_for_writing_stays_until_its_last_close() {
    let world = World::new().await;
    let inode = file(&world, "a").await;
    let (first, opened) = world.open(inode).await.unwrap();
    let (second, _) = world.open(inode).await.unwrap();
    world.unlink(ROOT, "a").await.unwrap();
    let mut collector = world.collector();
    for (session, length) in [(first, Some(report(500, &opened))), (second, None)] {
        collector.collect().await;
        let unlinked = world.get(inode).await.unwrap();
        assert_eq!(unlinked.nlink, 0);
        check(&*world.kv).await;
        // It can even be opened again through /proc/self/fd.
        let (third, _) = world.open(inode).await.unwrap();
        world.close(inode, third, None).await.unwrap();
        world.close_removed(inode, session, length).await;
    }
    assert_eq!(world.open(inode).await.err(), Some(StatusCode::Stale));
    collector.collect().await;
    assert!(is_gone(&world, inode).await);
    let late = world.close(inode, second, None).await;
    assert_eq!(late, Err(StatusCode::Stale));
    check(&*world.kv).await;
}

#[tokio::test]
async fn a_reader_holds_what_it_unlinks_or_replaces() {
    let world = World::new().await;
    let (unlinked, replaced) = (file(&world, "a").await, file(&world, "b").await);
    file(&world, "c").await;
    let hold = |inode, session| {
        let inodes = vec![InodeId(0), inode];
        Some(Hold {
            session,
            inodes,
            expected: None,
        })
    };
    let mut request = unlink(ROOT, "a");
    request.hold = hold(unlinked, SessionId(1));
    let changed = world.run::<Unlink>(request).await.unwrap();
    assert_eq!(changed.held, Some(unlinked));
    let mut request = rename((ROOT, "c"), (ROOT, "b"), RenameMode::Replace);
    request.hold = hold(replaced, SessionId(2));
    let changed = world.run::<Rename>(request).await.unwrap();
    assert_eq!(changed.held, Some(replaced));
    let mut collector = world.collector();
    for (inode, session) in [(unlinked, SessionId(1)), (replaced, SessionId(2))] {
        collector.collect().await;
        assert!(!is_gone(&world, inode).await);
        assert_eq!(world.get(inode).await.unwrap().nlink, 0);
        world.close_removed(inode, session, None).await;
        collector.collect().await;
        assert!(is_gone(&world, inode).await);
    }
    check(&*world.kv).await;
}

#[tokio::test]
async fn a_hold_of_another_file_or_one_with_more_names_stores_nothing() {
    let world = World::new().await;
    file(&world, "a").await;
    let linked = file(&world, "b").await;
    let link = types::rpc::meta::LinkRequest {
        inode: linked,
        session: None,
        parent: ROOT,
        name: b"c".to_vec(),
    };
    world.run::<types::rpc::meta::Link>(link).await.unwrap();
    for name in ["a", "b"] {
        let mut request = unlink(ROOT, name);
        request.hold = Some(Hold {
            expected: None,
            session: SessionId(3),
            inodes: vec![linked],
        });
        let changed = world.run::<Unlink>(request).await.unwrap();
        assert_eq!(changed.held, None);
    }
    assert_eq!(scan(&*world.kv, b"INOS").await.len(), 0);
    check(&*world.kv).await;
}

#[tokio::test(start_paused = true)]
async fn unavailable_storage_delays_the_collection() {
    let world = World::new().await;
    let inode = file(&world, "a").await;
    world.unlink(ROOT, "a").await.unwrap();
    world.chunks.set_broken(true);
    let mut collector = world.collector();
    let wait = collector.collect().await;
    assert!(wait < Duration::from_secs(1), "{wait:?}");
    assert!(
        collector.status().contains("storage is away"),
        "{}",
        collector.status()
    );
    for _ in 0..20 {
        let wait = collector.collect().await;
        world.env.sleep(wait).await;
    }
    assert!(!is_gone(&world, inode).await);
    world.chunks.set_broken(false);
    collect_until(&world, &mut collector, |_| {
        world.chunks.bytes_of(inode) == 0
    })
    .await;
    assert!(is_gone(&world, inode).await);
    assert_eq!(collector.status(), "1 collected, 0 in the queue");
}

#[tokio::test(start_paused = true)]
async fn the_collector_wakes_by_itself_after_the_grace_period_for_readers() {
    let world = World::new().await;
    let shutdown = Shutdown::new();
    let timing = CollectorTiming {
        grace: Duration::from_secs(2),
        scan: Duration::from_secs(3600),
    };
    let collector = Collector::new(world.namespace(), timing, shutdown.signal());
    let workers = common::worker::Workers::default();
    let task = workers.start(&world.env, shutdown.signal(), collector);
    // After this pause the collector is waiting for an hour.
    world.env.sleep(Duration::from_millis(10)).await;
    let inode = file(&world, "a").await;
    world.unlink(ROOT, "a").await.unwrap();
    world.env.sleep(Duration::from_millis(1900)).await;
    assert!(!is_gone(&world, inode).await);
    world.env.sleep(Duration::from_millis(200)).await;
    assert!(is_gone(&world, inode).await);
    shutdown.trigger();
    task.join().await;
}

#[tokio::test]
async fn one_call_collects_many_files() {
    let world = World::new().await;
    for number in 0..1000 {
        let name = format!("{number}");
        file(&world, &name).await;
        world.unlink(ROOT, &name).await.unwrap();
    }
    assert_eq!(world.chunks.count(), 1000);
    world.collector().collect().await;
    assert_eq!(world.chunks.count(), 0);
    assert_eq!(scan(&*world.kv, b"INOD").await.len(), 1);
    check(&*world.kv).await;
}

#[tokio::test]
async fn a_tree_disappears_at_once_and_its_content_is_collected() {
    let world = World::new().await;
    let tree = world.mkdir(ROOT, "tree").await;
    let mut directory = tree;
    for depth in 0..4 {
        for number in 0..70 {
            let file = world.file(directory, &format!("f{number}")).await;
            world.chunks.write(file.id, file.layout().unwrap(), 100);
        }
        directory = world.mkdir(directory, &format!("d{depth}")).await;
    }
    let (kept, open) = (
        world.lookup(tree, "f0").await,
        world.lookup(tree, "f1").await,
    );
    let (kept, open) = (kept.unwrap().id, open.unwrap().id);
    let link = LinkRequest {
        inode: kept,
        session: None,
        parent: ROOT,
        name: b"kept".to_vec(),
    };
    world.run::<Link>(link).await.unwrap();
    let (session, _) = world.open(open).await.unwrap();

    let stranger = user(7);
    let refused = world.run_as::<RemoveTree>(&stranger, named(ROOT, "tree"));
    assert_eq!(refused.await, Err(StatusCode::NotPermitted));
    let file = world.run::<RemoveTree>(named(ROOT, "kept")).await;
    assert_eq!(file, Err(StatusCode::NotDirectory));
    world.run::<RemoveTree>(named(ROOT, "tree")).await.unwrap();
    assert_eq!(world.names(ROOT).await, ["kept"]);
    let late = world.create(create(tree, "late")).await;
    assert_eq!(late.err(), Some(StatusCode::Stale));
    let out = world.rename((tree, "f2"), (ROOT, "f2"), RenameMode::Replace);
    assert_eq!(out.await, Err(StatusCode::Stale));
    check(&*world.kv).await;

    world.collector().collect().await;
    check(&*world.kv).await;
    assert_eq!(world.get(kept).await.unwrap().nlink, 1);
    assert_eq!(world.get(open).await.unwrap().nlink, 0);
    assert_eq!(scan(&*world.kv, b"DENT").await.len(), 1);
    assert_eq!(world.chunks.count(), 2);
    world.close_removed(open, session, None).await;
    world.collector().collect().await;
    assert_eq!(world.chunks.count(), 1);
    assert_eq!(scan(&*world.kv, b"GCQU").await.len(), 0);
    check(&*world.kv).await;
}

/// A chain without replicas must not delay the removal of chunks on other chains.
#[tokio::test(start_paused = true)]
async fn the_collector_does_not_wait_for_an_unavailable_chain() {
    let world = World::new().await;
    // The files are spread over all chains. In this test the second chain has all chunks.
    let (left, removed) = (file(&world, "a").await, file(&world, "b").await);
    let cut = written(&world, "c", 100).await.id;
    world.chunks.set_broken(true);
    assert!(world.truncate(cut, 10).await.is_err());
    world.chunks.set_broken(false);
    world.set_unavailable(Some(ChainId(3)));
    let mut collector = world.collector();
    world.unlink(ROOT, "a").await.unwrap();
    // The collector retries the truncate as well, after the grace period.
    collect_until(&world, &mut collector, |now| now.contains("2 failed")).await;
    assert_eq!(world.chunks.bytes_of(cut), 100);
    assert_eq!(world.chunks.bytes_of(left), 0);
    assert!(world.chunks.bytes_of(removed) > 0);
    assert!(
        collector.status().contains("no replica of chain 3"),
        "{}",
        collector.status()
    );
    world.set_unavailable(None);
    collect_until(&world, &mut collector, |now| !now.contains("failed")).await;
    assert_eq!(world.chunks.bytes_of(cut), 10);
    assert_eq!(collector.status(), "2 collected, 0 in the queue");
    check(&*world.kv).await;
}
