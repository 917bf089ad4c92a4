//! Which versions reads show (protocol D2).

use std::time::Duration;

use engine::UpdateRequest;
use futures::FutureExt;
use types::{
    checksum::Checksum,
    chunk::Update,
    id::TargetId,
    rpc::storage::{
        Change, ConfirmVersionsRequest, ForwardRequest, ForwardUpdate, QueryLastChunk,
        QueryLastChunkRequest, ReadMode,
    },
    status::StatusCode,
    target::LocalState,
    version::ChunkVersion,
};

use super::cluster::{CHAIN, CHUNK_SIZE, Cluster, Offline, Serving, chunk, tag};
use crate::serve::confirm;

const CONTENT: &[u8] = b"newer";

/// Makes a version pending at one replica, like a write that has not returned from the tail.
async fn make_pending(cluster: &Cluster, id: u64, version: u32) {
    let payload = common::buf::BufPool::new(0).copy_from(CONTENT).freeze();
    let request = UpdateRequest {
        key: cluster.target(id).key(chunk(0)),
        chunk_size: CHUNK_SIZE,
        change: Change::Update(Update::Write {
            offset: 0,
            length: CONTENT.len() as u32,
        }),
        update_version: ChunkVersion(version),
        chain_version: cluster.version(),
        tag: Some(tag(9, 9)),
        payload: Some(payload),
        payload_checksum: Checksum::of(CONTENT),
    };
    cluster.engine(id).update(request).await.unwrap();
}

/// Commits the version at this replica only, as a replica does before its predecessors do.
async fn commit(cluster: &Cluster, id: u64, version: u32) {
    let (target, engine) = (cluster.target(id), cluster.engine(id));
    let version = ChunkVersion(version);
    target.unconfirmed.add(chunk(0), version);
    let key = target.key(chunk(0));
    let committed = engine.commit(key, version, cluster.version());
    committed.await.unwrap();
}

async fn read(cluster: &Cluster, id: u64, mode: ReadMode) -> Vec<u8> {
    cluster.read(id, chunk(0), mode).await.unwrap().0
}

#[tokio::test]
async fn a_read_returns_what_the_head_has_committed() {
    let cluster = Cluster::start(3).await;
    cluster.write(1, chunk(0), 0, b"older").await.unwrap();
    for id in 1..=3 {
        make_pending(&cluster, id, 2).await;
    }
    for id in 1..=3 {
        assert_eq!(read(&cluster, id, ReadMode::Linearizable).await, b"older");
        assert_eq!(read(&cluster, id, ReadMode::Uncommitted).await, CONTENT);
    }
    commit(&cluster, 3, 2).await;
    assert_eq!(read(&cluster, 1, ReadMode::Linearizable).await, b"older");
    // The tail has committed the version, so the head finishes it before any replica shows it.
    for id in [3, 1, 2] {
        assert_eq!(read(&cluster, id, ReadMode::Linearizable).await, CONTENT);
    }
}

#[tokio::test]
async fn a_new_head_finishes_what_the_tail_has_committed() {
    let cluster = Cluster::start(3).await;
    cluster.write(1, chunk(0), 0, b"older").await.unwrap();
    for id in 1..=3 {
        make_pending(&cluster, id, 2).await;
    }
    commit(&cluster, 3, 2).await;
    cluster.kill(1).await;
    cluster.set_chain(&[(2, Serving), (3, Serving), (1, Offline)]);
    for id in [2, 3] {
        cluster.wait_chain(id).await;
    }
    for id in [3, 2] {
        assert_eq!(read(&cluster, id, ReadMode::Linearizable).await, CONTENT);
    }
    let settled = cluster.meta(2, chunk(0)).unwrap();
    assert_eq!(settled.commit_version, ChunkVersion(2));
}

/// The head's own write may still be under way when all others have committed. If the whole chain
/// lost power now and the head returned first, no replica would have the version.
#[tokio::test]
async fn what_the_head_does_not_have_is_shown_by_nobody() {
    let cluster = Cluster::start(3).await;
    let request = ForwardRequest {
        sharer: types::user::Sharer::Background,
        horizon: Default::default(),
        chain: CHAIN,
        chain_version: cluster.version(),
        from: TargetId(1),
        chunk: chunk(0),
        chunk_size: CHUNK_SIZE,
        update_version: ChunkVersion(1),
        change: Some(Change::Update(Update::Extend { length: 7 })),
        payload: None,
        checksum: Checksum::default(),
        tag: Some(tag(9, 9)),
    };
    cluster.ask::<ForwardUpdate>(2, &request).await.unwrap();
    for id in [2, 3] {
        assert!(cluster.meta(id, chunk(0)).unwrap().exists);
        let shown = cluster.read(id, chunk(0), ReadMode::Linearizable).await;
        assert_eq!(shown.unwrap_err().code, StatusCode::VersionGone);
        let last = QueryLastChunkRequest {
            chain: CHAIN,
            chain_version: cluster.version(),
            target: TargetId(id),
            inode: chunk(0).inode,
            capability: None,
        };
        let last = cluster.ask::<QueryLastChunk>(id, &last).await;
        assert_eq!(last.unwrap_err().code, StatusCode::VersionGone);
    }
}

#[tokio::test]
async fn versions_are_confirmed_without_readers() {
    let cluster = Cluster::start(3).await;
    cluster.write(1, chunk(0), 0, b"x").await.unwrap();
    for id in [2, 3] {
        let target = cluster.target(id);
        let open = || !target.unconfirmed.contains(chunk(0));
        cluster.wait("the head to confirm", open).await;
    }
}

/// Simulated seed 5732: a timer that fired a microsecond before the deadline of a drifting clock
/// kept the head in a loop.
#[tokio::test]
async fn the_head_waits_for_no_turn_that_it_has_no_time_for() {
    let cluster = Cluster::start(1).await;
    cluster.write(1, chunk(0), 0, b"x").await.unwrap();
    let (node, target, now) = (
        cluster.node(1).node.clone(),
        cluster.target(1),
        cluster.env.now(),
    );
    let far = now + Duration::from_secs(60);
    let _turn = target
        .lock_chunk(&cluster.env, chunk(0), far)
        .await
        .unwrap();
    let request = ConfirmVersionsRequest {
        chain: CHAIN,
        chain_version: cluster.version(),
        versions: vec![(chunk(0), ChunkVersion(2))],
    };
    let soon = now + Duration::from_millis(10);
    let answer = confirm::answer(&node, request, soon).now_or_never();
    assert_eq!(answer.expect("no wait").unwrap(), [ChunkVersion(1)]);
}

#[tokio::test]
async fn without_a_lease_or_a_place_nothing_is_read() {
    let cluster = Cluster::start(2).await;
    cluster.write(1, chunk(0), 0, b"x").await.unwrap();
    let missing = cluster.read(1, chunk(5), ReadMode::Linearizable).await;
    assert_eq!(missing.unwrap_err().code, StatusCode::ChunkNotFound);
    let node = cluster.node(2).node.clone();
    node.take_out(&cluster.target(2), "the test says so");
    let out = cluster.read(2, chunk(0), ReadMode::Linearizable).await;
    assert_eq!(out.unwrap_err().code, StatusCode::UnknownTarget);
    assert_eq!(cluster.view(2).local, LocalState::Offline);
}
