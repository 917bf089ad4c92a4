//! Removed files leave no records, and late requests about them still fail (protocol GW1, GW2).

use std::{ops::Range, time::Duration};

use common::shutdown::Shutdown;
use engine::UpdateRequest;
use types::{
    checksum::Checksum,
    chunk::{ChunkId, Update},
    id::InodeId,
    layout::CHUNK_SIZE_MIN,
    rpc::storage::{
        Change, ForwardRequest, ForwardUpdate, Marker, ReadMode, Removal, RemoveFiles, SealLayers,
        SealRequest,
    },
    status::StatusCode,
    target::LocalState,
    version::{ChainVersion, ChunkVersion},
};

use super::{
    cluster::{CHAIN, Cluster, LastServing, Offline, Serving, Syncing, chunk, tag},
    damage::rot,
    failure::{continue_with_higher_sum, leave_pending},
    hostile::forward,
};
use crate::replica::horizon::Horizon;

fn of(inode: u64) -> ChunkId {
    ChunkId {
        inode: InodeId(inode),
        index: 0,
    }
}

async fn write(cluster: &Cluster, files: Range<u64>) {
    for file in files {
        cluster.write(1, of(file), 0, b"data").await.unwrap();
    }
}

/// Returns when the head has forgotten them. Every second one is a layer.
async fn remove(cluster: &Cluster, files: Range<u64>) {
    remove_at(cluster, 1, files).await;
}

async fn remove_at(cluster: &Cluster, head: u64, files: Range<u64>) {
    let removal = |id| Removal {
        chain: CHAIN,
        inode: InodeId(id),
        is_layer: id % 2 == 0,
    };
    let request = Vec::from_iter(files.clone().map(|id| (removal(id), cluster.version())));
    let results = cluster.ask::<RemoveFiles>(head, &request).await.unwrap();
    assert!(results.into_iter().all(|it| it.unwrap().is_done));
    cluster
        .wait("the records to go", || {
            cluster
                .contents(head)
                .iter()
                .all(|it| !files.contains(&it.0.inode.0))
        })
        .await;
}

#[tokio::test]
async fn only_the_horizon_and_the_floors_of_existing_files_stay() {
    let (cluster, meta) = (Cluster::start(3).await, Shutdown::new());
    let _server = cluster.start_meta(&meta).await;
    write(&cluster, 7..8).await;
    let cut = cluster.item(chunk(0), Update::Remove, cluster.fresh_tag());
    cluster
        .update(1, cut, b"", Duration::from_secs(10))
        .await
        .unwrap();
    for files in [100..130, 200..500] {
        crate::serve::gone::enqueue(&cluster.node(1).node, &cluster.target(1), chunk(0).inode);
        write(&cluster, files.clone()).await;
        remove(&cluster, files).await;
        assert_eq!([1, 2, 3].map(|id| cluster.engine(id).records()), [2; 3]);
    }
    assert_eq!(
        cluster
            .write(1, chunk(0), 0, b"new")
            .await
            .unwrap()
            .commit_version,
        ChunkVersion(3)
    );
}

#[tokio::test]
async fn late_requests_fail_also_at_a_target_that_was_away() {
    let (cluster, meta) = (Cluster::start(2).await, Shutdown::new());
    let server = cluster.start_meta(&meta).await;
    write(&cluster, 10..12).await;
    cluster.kill(2).await;
    cluster.set_chain(&[(1, Serving), (2, Offline)]);
    remove(&cluster, 10..12).await;
    cluster.start_node(2).await;
    cluster.wait_local(2, LocalState::Online).await;
    cluster.set_chain(&[(1, Serving), (2, Syncing)]);
    cluster.wait_local(2, LocalState::UpToDate).await;
    cluster.set_chain(&[(1, Serving), (2, Serving)]);
    let late = ForwardRequest {
        chunk: of(10),
        ..forward(
            Some(Change::Update(Update::Extend { length: 9 })),
            cluster.version(),
            1,
        )
    };
    assert_eq!(
        cluster
            .ask::<ForwardUpdate>(2, &late)
            .await
            .unwrap_err()
            .code,
        StatusCode::NotReady
    );

    cluster.set_chain(&[(2, Serving), (1, Offline)]);
    let seal = SealRequest {
        chain: CHAIN,
        chain_version: cluster.version(),
        layers: vec![InodeId(10)],
        marker: Marker::Sealed,
    };
    cluster.ask::<SealLayers>(2, &seal).await.unwrap();
    let read = async |file| {
        cluster
            .read(2, of(file), ReadMode::Linearizable)
            .await
            .unwrap_err()
            .code
    };
    let write = async |file| {
        cluster
            .write(2, of(file), 0, b"late")
            .await
            .err()
            .map(|it| it.code)
    };
    assert_eq!(
        (read(10).await, write(11).await),
        (StatusCode::Sealed, Some(StatusCode::Sealed))
    );
    assert_eq!(
        (read(7).await, cluster.engine(2).records()),
        (StatusCode::ChunkNotFound, 1)
    );

    // Files that are new or known need no metadata server.
    meta.trigger();
    server.join().await;
    assert_eq!(
        [write(7).await, write(12).await, write(11).await],
        [None, None, Some(StatusCode::NotReady)]
    );
}

#[tokio::test]
async fn an_old_disk_neither_wins_by_forgotten_files_nor_brings_them_back() {
    for order in [[1, 2], [2, 1]] {
        let (cluster, meta) = (Cluster::start(2).await, Shutdown::new());
        let _server = cluster.start_meta(&meta).await;
        write(&cluster, 10..40).await;
        cluster.set_chain(&[(1, Serving), (2, Offline)]);
        leave_pending(&cluster, 2, of(50), b"more", tag(100, 1)).await;
        cluster.kill(2).await;
        remove(&cluster, 10..40).await;
        write(&cluster, 7..8).await;
        cluster.kill(1).await;
        cluster.set_chain(&[(1, LastServing), (2, LastServing)]);
        assert_eq!(continue_with_higher_sum(&cluster, order).await, 1);
        assert_eq!([1, 2].map(|id| cluster.engine(id).records()), [2; 2]);
    }
}

#[tokio::test]
async fn a_removal_finds_the_chunks_behind_pages_of_floors() {
    let cluster = Cluster::start(1).await;
    let file = Removal {
        chain: CHAIN,
        inode: chunk(0).inode,
        is_layer: false,
    };
    for indexes in [0..600, 600..603] {
        for index in indexes.clone() {
            cluster.write(1, chunk(index), 0, b"data").await.unwrap();
        }
        // Each request makes progress.
        while cluster.engine(1).floors() < indexes.end.into() {
            let results = cluster
                .ask::<RemoveFiles>(1, &vec![(file, cluster.version())])
                .await
                .unwrap();
            assert!(results[0].as_ref().unwrap().chunks > 0);
        }
    }
}

#[tokio::test]
async fn the_only_copy_of_a_horizon_is_repaired_from_memory() {
    let (cluster, meta) = (Cluster::start(1).await, Shutdown::new());
    let _server = cluster.start_meta(&meta).await;
    write(&cluster, 10..12).await;
    remove(&cluster, 10..12).await;
    rot(&cluster, 1, ChunkId::HORIZON).await;
    let (target, engine) = (cluster.target(1), cluster.engine(1));
    let damage = async || {
        engine
            .scrub_chunk(target.key(ChunkId::HORIZON))
            .await
            .unwrap()
    };
    let (found, version) = (
        damage().await.unwrap().into(),
        target.forgotten.lock().version,
    );
    cluster
        .node(1)
        .node
        .report_damage(&target, ChunkId::HORIZON, &found);
    cluster
        .wait("the repair", || !target.is_damaged(ChunkId::HORIZON))
        .await;
    assert_eq!(damage().await, None);
    // A new version would have to wait for the resync of a drain, which waits for the repair.
    assert_eq!(target.forgotten.lock().version, version);
    assert_eq!(
        cluster.write(1, of(11), 0, b"late").await.unwrap_err().code,
        StatusCode::Sealed
    );
}

/// A cluster that has forgotten more versions than it has left.
async fn with_forgotten_files(nodes: usize, meta: &Shutdown) -> (Cluster, impl Sized) {
    let cluster = Cluster::start(nodes).await;
    let server = cluster.start_meta(meta).await;
    write(&cluster, 10..40).await;
    remove(&cluster, 10..40).await;
    (cluster, server)
}

#[tokio::test]
async fn an_old_disk_neither_wins_nor_loses_by_a_damaged_horizon() {
    for (order, forgets_more) in [
        ([1, 2], false),
        ([2, 1], false),
        ([1, 2], true),
        ([2, 1], true),
    ] {
        for damaged in [1, 2] {
            let meta = Shutdown::new();
            let (cluster, _server) = with_forgotten_files(2, &meta).await;
            cluster.set_chain(&[(2, Serving), (1, Serving)]);
            cluster.wait_chain(1).await;
            if damaged == 1 {
                rot(&cluster, 1, ChunkId::HORIZON).await;
            }
            cluster.kill(1).await;
            cluster.set_chain(&[(2, Serving), (1, Offline)]);
            cluster.write(2, of(7), 0, b"synced").await.unwrap();
            if forgets_more {
                cluster.write(2, of(41), 0, b"data").await.unwrap();
                remove_at(&cluster, 2, 41..42).await;
            }
            if damaged == 2 {
                rot(&cluster, 2, ChunkId::HORIZON).await;
            }
            cluster.kill(2).await;
            cluster.set_chain(&[(1, LastServing), (2, LastServing)]);
            let winner = continue_with_higher_sum(&cluster, order).await;
            assert_eq!(winner, 2, "{order:?}, {forgets_more}, {damaged}");
            assert_eq!(cluster.contents(1), cluster.contents(2));
            let late = cluster.write(2, of(11), 0, b"late").await;
            assert_eq!(late.unwrap_err().code, StatusCode::Sealed);
        }
    }
}

/// Leaves what the repair of a disk makes of an invalid record of the horizon.
async fn empty_horizon(cluster: &Cluster, id: u64) {
    let (engine, key) = (cluster.engine(id), cluster.target(id).key(ChunkId::HORIZON));
    let (update_version, chain_version) = (ChunkVersion(1), ChainVersion(1));
    let empty = UpdateRequest {
        key,
        chunk_size: CHUNK_SIZE_MIN,
        change: engine::Change::Replace { length: 0 },
        update_version,
        chain_version,
        tag: None,
        payload: None,
        payload_checksum: Checksum::of(&[]),
    };
    engine.drop_chunk(key).await.unwrap();
    engine.update(empty).await.unwrap();
    let committed = engine.commit(key, update_version, chain_version).await;
    committed.unwrap();
    engine.sync().await.unwrap();
}

#[tokio::test]
async fn a_repaired_horizon_does_not_let_an_old_disk_win() {
    for order in [[1, 2], [2, 1]] {
        for (repaired, forgets_more) in [(1, false), (2, false), (2, true)] {
            let meta = Shutdown::new();
            let (cluster, _server) = with_forgotten_files(2, &meta).await;
            write(&cluster, 40..41).await;
            remove(&cluster, 40..41).await;
            if repaired == 1 {
                empty_horizon(&cluster, 1).await;
            }
            cluster.kill(1).await;
            cluster.set_chain(&[(2, Serving), (1, Offline)]);
            cluster.write(2, of(7), 0, b"synced").await.unwrap();
            if repaired == 2 {
                empty_horizon(&cluster, 2).await;
            }
            if forgets_more {
                // The horizon is not empty any more, and its version is still the lower one.
                let (node, target) = (cluster.node(2).node.clone(), cluster.target(2));
                let deadline = node.env.now() + Duration::from_secs(60);
                let horizon = Horizon::unknown();
                let written = crate::serve::horizon::write(&node, &target, &horizon, deadline);
                written.await.unwrap();
            }
            cluster.kill(2).await;
            cluster.set_chain(&[(1, LastServing), (2, LastServing)]);
            let winner = continue_with_higher_sum(&cluster, order).await;
            let read = cluster.read(winner, of(7), ReadMode::Linearizable).await;
            let case = (order, repaired, forgets_more);
            assert_eq!(
                read.ok().map(|it| it.0),
                Some(b"synced".to_vec()),
                "{case:?}"
            );
            assert_eq!(cluster.contents(1), cluster.contents(2));
            let late = cluster.write(winner, of(11), 0, b"late").await;
            assert_eq!(late.unwrap_err().code, StatusCode::Sealed);
        }
    }
}

/// The old disk has the chunks of forgotten files. Many of them are more than a merge takes.
#[tokio::test]
async fn a_repaired_disk_that_has_forgotten_more_keeps_its_writes_and_refuses_late_ones() {
    for order in [[1, 2], [2, 1]] {
        for forgotten in [100..110, 100..400] {
            let meta = Shutdown::new();
            let (cluster, _server) = with_forgotten_files(2, &meta).await;
            write(&cluster, forgotten.clone()).await;
            cluster.kill(2).await;
            cluster.set_chain(&[(1, Serving), (2, Offline)]);
            write(&cluster, 500..501).await;
            remove(&cluster, 500..501).await;
            remove(&cluster, forgotten.clone()).await;
            // It is not covered by the old horizon.
            write(&cluster, 600..601).await;
            empty_horizon(&cluster, 1).await;
            cluster.kill(1).await;
            cluster.set_chain(&[(1, LastServing), (2, LastServing)]);
            let winner = continue_with_higher_sum(&cluster, order).await;
            assert!(
                cluster.meta(winner, of(600)).is_some(),
                "{order:?}, {forgotten:?}"
            );
            assert_eq!(cluster.contents(1), cluster.contents(2));
            let late = cluster.write(winner, of(500), 0, b"late").await;
            assert_eq!(late.unwrap_err().code, StatusCode::Sealed);
        }
    }
}

#[tokio::test]
async fn two_repaired_disks_do_not_tie_above_an_old_one() {
    let meta = Shutdown::new();
    let (cluster, _server) = with_forgotten_files(3, &meta).await;
    cluster.kill(3).await;
    cluster.set_chain(&[(1, Serving), (2, Serving), (3, Offline)]);
    write(&cluster, 7..8).await;
    empty_horizon(&cluster, 2).await;
    cluster.kill(2).await;
    cluster.set_chain(&[(1, Serving), (2, Offline), (3, Offline)]);
    write(&cluster, 50..51).await;
    empty_horizon(&cluster, 1).await;
    cluster.kill(1).await;
    cluster.set_chain(&[(1, LastServing), (2, LastServing), (3, LastServing)]);
    let mut sums = Vec::new();
    for id in [3, 2, 1] {
        cluster.start_node(id).await;
        cluster.wait_local(id, LocalState::Online).await;
        sums.push(cluster.target(id).rank.lock().reported());
    }
    assert!(sums[0] < sums[1] && sums[1] < sums[2], "{sums:?}");
}

#[tokio::test]
async fn a_repaired_horizon_gives_way_to_a_known_one_unless_its_disk_has_more_data() {
    for order in [[1, 2], [2, 1]] {
        for is_chunk_dropped in [false, true] {
            let meta = Shutdown::new();
            let (cluster, _server) = with_forgotten_files(2, &meta).await;
            write(&cluster, 7..8).await;
            empty_horizon(&cluster, 1).await;
            if is_chunk_dropped {
                let key = cluster.target(2).key(of(7));
                cluster.engine(2).drop_chunk(key).await.unwrap();
                cluster.engine(2).sync().await.unwrap();
            }
            cluster.kill(1).await;
            cluster.kill(2).await;
            cluster.set_chain(&[(1, LastServing), (2, LastServing)]);
            let winner = continue_with_higher_sum(&cluster, order).await;
            assert_eq!(winner, if is_chunk_dropped { 1 } else { 2 }, "{order:?}");
            assert_eq!(cluster.contents(1), cluster.contents(2));
        }
    }
}

#[tokio::test]
async fn an_empty_horizon_covers_all_files_and_passes_through_a_resync() {
    let meta = Shutdown::new();
    let (cluster, _server) = with_forgotten_files(2, &meta).await;
    cluster.kill(2).await;
    cluster.set_chain(&[(1, Serving), (2, Offline)]);
    empty_horizon(&cluster, 1).await;
    cluster.kill(1).await;
    cluster.set_chain(&[(1, LastServing), (2, Offline)]);
    for node in [1, 2] {
        cluster.start_node(node).await;
        cluster.wait_local(node, LocalState::Online).await;
    }
    cluster.set_chain(&[(1, Serving), (2, Syncing)]);
    cluster.wait_local(2, LocalState::UpToDate).await;
    assert_eq!(cluster.meta(2, ChunkId::HORIZON).unwrap().length, 0);
    for (head, other) in [(1, 2), (2, 1)] {
        cluster.set_chain(&[(head, Serving), (other, Serving)]);
        let late = cluster.write(head, of(11), 0, b"late").await;
        assert_eq!(late.unwrap_err().code, StatusCode::Sealed);
    }
    cluster.write(2, of(7), 0, b"new").await.unwrap();
}

#[tokio::test]
async fn a_damaged_horizon_does_not_stop_a_merge() {
    for order in [[1, 2], [2, 1]] {
        let meta = Shutdown::new();
        let (cluster, _server) = with_forgotten_files(2, &meta).await;
        cluster.kill(2).await;
        cluster.set_chain(&[(1, Serving), (2, Offline)]);
        cluster.write(1, of(7), 0, b"at 1").await.unwrap();
        cluster.kill(1).await;
        cluster.start_node(2).await;
        cluster.wait_local(2, LocalState::Online).await;
        cluster.set_chain(&[(2, Serving), (1, Offline)]);
        cluster.write(2, of(50), 0, b"at 2").await.unwrap();
        // One more version. With two, this target would win without a merge.
        let (node, target) = (cluster.node(2).node.clone(), cluster.target(2));
        let horizon = target.forgotten.lock().horizon.clone();
        let deadline = node.env.now() + Duration::from_secs(60);
        crate::serve::horizon::write(&node, &target, &horizon, deadline)
            .await
            .unwrap();
        drop((node, target));
        rot(&cluster, 2, ChunkId::HORIZON).await;
        cluster.kill(2).await;
        cluster.set_chain(&[(1, LastServing), (2, LastServing)]);
        let winner = continue_with_higher_sum(&cluster, order).await;
        for (file, content) in [(7, b"at 1"), (50, b"at 2")] {
            let read = cluster.read(winner, of(file), ReadMode::Linearizable);
            assert_eq!(read.await.unwrap().0, content, "{order:?}");
        }
        assert_eq!(cluster.contents(1), cluster.contents(2));
    }
}

#[tokio::test]
async fn a_removal_that_finds_the_horizon_damaged_goes_on_with_that_in_memory() {
    let meta = Shutdown::new();
    let (cluster, _server) = with_forgotten_files(1, &meta).await;
    let before = cluster.target(1).forgotten.lock().horizon.sum;
    rot(&cluster, 1, ChunkId::HORIZON).await;
    write(&cluster, 40..42).await;
    remove(&cluster, 40..42).await;
    let horizon = cluster.target(1).forgotten.lock().horizon.clone();
    assert!(!horizon.is_unknown() && horizon.sum > before);
}
