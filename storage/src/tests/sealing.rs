//! A sealed layer never changes again, whatever happens to its chain (protocol LY4, LY8).

use std::time::Duration;

use types::{
    chunk::Update,
    rpc::storage::{Marker, ReadMode, SealLayers, SealRequest},
    status::{Status, StatusCode},
};

use super::{
    cluster::{CHAIN, Cluster, Offline, Serving, Syncing, Waiting, chunk, tag},
    resyncing::{come_back, leave},
};

const LONG: Duration = Duration::from_secs(10);

/// Returns the length of the last chunk.
pub(super) async fn seal(
    cluster: &Cluster,
    head: u64,
    marker: Marker,
) -> Result<Option<u32>, Status> {
    let request = SealRequest {
        chain: CHAIN,
        chain_version: cluster.version(),
        layers: vec![chunk(0).inode],
        marker,
    };
    Ok(cluster.ask::<SealLayers>(head, &request).await?[0]
        .as_ref()
        .map(|last| last.length))
}

/// Makes a target the only one that serves, and checks that it refuses updates and the reads of a
/// top layer.
async fn expect_sealed(cluster: &Cluster, id: u64) {
    let others = (1..=3)
        .filter(|other| *other != id)
        .map(|other| (other, Offline));
    cluster.set_chain(&Vec::from_iter([(id, Serving)].into_iter().chain(others)));
    cluster.wait_chain(id).await;
    for index in [0, 5] {
        assert_eq!(
            cluster
                .write(id, chunk(index), 0, b"late")
                .await
                .unwrap_err()
                .code,
            StatusCode::Sealed
        );
        assert_eq!(
            cluster
                .read(id, chunk(index), ReadMode::Linearizable)
                .await
                .unwrap_err()
                .code,
            StatusCode::Sealed
        );
    }
}

#[tokio::test]
async fn a_seal_settles_a_pending_version_and_survives_its_head() {
    let cluster = Cluster::start(3).await;
    cluster.kill(3).await;
    let item = || cluster.write_item(chunk(0), 0, b"AAAA", tag(0, 1));
    assert!(
        cluster
            .update(1, item(), b"AAAA", Duration::from_millis(300))
            .await
            .is_err()
    );
    cluster.set_chain(&[(1, Serving), (2, Serving), (3, Offline)]);
    assert_eq!(seal(&cluster, 1, Marker::Sealed).await, Ok(Some(4)));
    assert_eq!(cluster.contents(1), cluster.contents(2));
    cluster.kill(1).await;
    expect_sealed(&cluster, 2).await;
    // The write has run, so its retry must not be refused.
    assert_eq!(
        cluster
            .update(2, item(), b"AAAA", LONG)
            .await
            .unwrap()
            .length,
        4
    );
    assert_eq!(seal(&cluster, 2, Marker::Sealed).await, Ok(Some(4)));
}

#[tokio::test]
async fn the_next_head_finishes_a_seal() {
    let cluster = Cluster::start(3).await;
    cluster.write(1, chunk(0), 0, b"AAAA").await.unwrap();
    cluster.cut(2, 3);
    assert!(
        common::env::Env::real()
            .timeout(
                Duration::from_millis(300),
                seal(&cluster, 1, Marker::Sealed)
            )
            .await
            .is_err()
    );
    cluster.kill(1).await;
    cluster.join();
    cluster.set_chain(&[(2, Serving), (3, Serving), (1, Offline)]);
    cluster.wait_chain(2).await;
    assert_eq!(seal(&cluster, 2, Marker::Sealed).await, Ok(Some(4)));
    expect_sealed(&cluster, 3).await;
}

#[tokio::test]
async fn a_target_that_was_away_or_syncing_gets_the_seal() {
    for is_syncing in [false, true] {
        let cluster = Cluster::start(3).await;
        cluster.write(1, chunk(0), 0, b"AAAA").await.unwrap();
        leave(&cluster).await;
        for state in [Waiting, Syncing].into_iter().filter(|_| is_syncing) {
            cluster.set_chain(&[(1, Serving), (2, Serving), (3, state)]);
            cluster.wait_chain(3).await;
        }
        assert_eq!(seal(&cluster, 1, Marker::Sealed).await, Ok(Some(4)));
        if is_syncing {
            cluster
                .wait_local(3, types::target::LocalState::UpToDate)
                .await
        } else {
            come_back(&cluster).await
        }
        expect_sealed(&cluster, 3).await;
    }
}

#[tokio::test]
async fn only_the_chunks_of_a_retired_layer_can_be_removed() {
    let cluster = Cluster::start(2).await;
    cluster.write(1, chunk(0), 0, b"AAAA").await.unwrap();
    let remove = async || {
        cluster
            .update(
                1,
                cluster.item(chunk(0), Update::Remove, cluster.fresh_tag()),
                b"",
                LONG,
            )
            .await
    };
    seal(&cluster, 1, Marker::Sealed).await.unwrap();
    assert_eq!(remove().await.unwrap_err().code, StatusCode::Sealed);
    seal(&cluster, 1, Marker::Retired).await.unwrap();
    // A late request does not take this back.
    seal(&cluster, 1, Marker::Sealed).await.unwrap();
    remove().await.unwrap();
    assert_eq!(
        cluster
            .write(1, chunk(0), 0, b"late")
            .await
            .unwrap_err()
            .code,
        StatusCode::Sealed
    );
}
