//! A target that its predecessor cannot reach is reported, so that writes continue without it. It
//! returns as soon as it answers.

use types::{id::TargetId, rpc::mgmtd::StepDown, target::LocalState};

use super::cluster::{Cluster, Offline, Serving, Syncing, chunk};
use crate::serve::reach;

#[tokio::test]
async fn a_syncing_target_out_of_reach_is_reported_and_writes_go_on_without_it() {
    let cluster = Cluster::start(3).await;
    cluster.set_chain(&[(1, Serving), (2, Serving), (3, Offline)]);
    cluster.wait_local(3, LocalState::Online).await;
    cluster.cut(2, 3);
    cluster.set_chain(&[(1, Serving), (2, Serving), (3, Syncing)]);
    for id in 1..=3 {
        cluster.wait_chain(id).await;
    }
    let reported = |id: u64| cluster.target(id).reach.lock().lost();
    let manager = async {
        let lost = || reported(2) == [TargetId(3)];
        cluster.wait("the report", lost).await;
        assert!(reported(1).is_empty());
        // The manager would do the same.
        cluster.set_chain(&[(1, Serving), (2, Serving), (3, Offline)]);
    };
    let write = cluster.write(1, chunk(0), 0, b"held up for a while");
    let (written, ()) = futures::join!(write, manager);
    // The client had sent it with the old map.
    if written.is_err() {
        cluster.write(1, chunk(0), 0, b"again").await.unwrap();
    }
    let committed = |id| {
        cluster
            .meta(id, chunk(0))
            .is_some_and(|m| m.pending.is_none())
    };
    assert!(committed(1) && committed(2));
    cluster.join();
    cluster.wait("an answer", || reported(2).is_empty()).await;
    cluster.set_chain(&[(1, Serving), (2, Serving), (3, Syncing)]);
    cluster.wait_local(3, LocalState::UpToDate).await;
    assert_eq!(cluster.contents(3), cluster.contents(1));
}

/// Of three serving targets, `by` cannot reach its successor `lost` any more because of
/// `break_link`, while a client writes. Then does what the manager would do.
async fn lose_serving(cluster: &Cluster, by: u64, lost: u64, break_link: fn(&Cluster, u64, u64)) {
    cluster.write(1, chunk(0), 0, b"before").await.unwrap();
    break_link(cluster, by, lost);
    let manager = async {
        let said = |id| reach::cut_off(&cluster.target(id));
        let reported = || said(by) == [TargetId(lost)];
        cluster.wait("the report", reported).await;
        // A target whose successor only waits knows that the successor is there.
        assert!((1..=3).all(|id| id == by || said(id).is_empty()));
        cluster.node(lost).node.step_down(StepDown {
            target: TargetId(lost),
            chain_version: cluster.version(),
        });
        assert_eq!(cluster.view(lost).local, LocalState::Offline);
        let others = (1..=3).filter(|id| *id != lost);
        let mut chain: Vec<_> = others.map(|id| (id, Serving)).collect();
        chain.push((lost, Offline));
        cluster.set_chain(&chain);
    };
    let write = cluster.write(1, chunk(0), 0, b"held up for a while");
    let (written, ()) = futures::join!(write, manager);
    if written.is_err() {
        cluster.write(1, chunk(0), 0, b"again").await.unwrap();
    }
    for id in cluster.serving() {
        assert!(cluster.meta(id, chunk(0)).unwrap().pending.is_none());
    }
}

#[tokio::test]
async fn a_serving_successor_out_of_reach_is_reported_until_it_is_out() {
    let cluster = Cluster::start(3).await;
    lose_serving(&cluster, 1, 2, Cluster::cut).await;
    // Another target resyncs it now.
    let forgotten = || cluster.target(1).reach.lock().lost().is_empty();
    cluster.wait("target 1 to forget it", forgotten).await;
}

#[tokio::test]
async fn a_serving_successor_that_refuses_at_once_is_reported_like_a_silent_one() {
    let cluster = Cluster::start(3).await;
    lose_serving(&cluster, 1, 2, Cluster::refuse).await;
}

#[tokio::test]
async fn a_serving_tail_out_of_reach_comes_back_once_it_answers() {
    let cluster = Cluster::start(3).await;
    lose_serving(&cluster, 2, 3, Cluster::cut).await;
    let said = || reach::cut_off(&cluster.target(2));
    assert_eq!(said(), [TargetId(3)]);
    cluster.join();
    cluster.wait("an answer", || said().is_empty()).await;
    cluster.set_chain(&[(1, Serving), (2, Serving), (3, Syncing)]);
    cluster.wait_local(3, LocalState::UpToDate).await;
    assert_eq!(cluster.contents(3), cluster.contents(1));
}
