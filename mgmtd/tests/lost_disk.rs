//! Managers return without their disks. Nothing that the other managers know may be lost.

use std::{path::PathBuf, time::Duration};

use types::{
    id::{ClusterId, NamespaceId, NodeId},
    rpc::mgmtd::{
        AddManager, AddManagerRequest, GetManagers, RecordNamespace, RemoveManager,
        RemoveManagerRequest, SendHeartbeat, WatchRouting, WatchRoutingRequest,
    },
    status::StatusCode,
    version::RoutingVersion,
};

use crate::cluster::{Group, address, manager_id, plain_heartbeat};

/// Longer than many elections take.
const LONG: Duration = Duration::from_secs(10);

/// A group of three managers with storage node 1 in its map, and the id of its cluster.
async fn three() -> (Group, ClusterId) {
    let group = Group::start(3).await;
    let heartbeat = plain_heartbeat(1, 1, 1);
    group.caller.ask::<SendHeartbeat>(&heartbeat).await.unwrap();
    for index in 0..3 {
        group.wait_ready(index).await;
    }
    let cluster = group.caller.routing().await.cluster.unwrap();
    (group, cluster)
}

fn without_disk(group: &Group, index: u32) -> PathBuf {
    let (data, away) = (group.data(index), group.data(index).with_extension("away"));
    std::fs::rename(data, &away).unwrap();
    away
}

async fn answers(group: &Group, index: u32) -> Result<(), StatusCode> {
    let request = WatchRoutingRequest {
        known: RoutingVersion(0),
        wait_ms: 0,
        cluster: None,
    };
    let address = address(index);
    let asked = group.caller.ask_at::<WatchRouting>(&address, &request);
    asked.await.map(drop).map_err(|status| status.code)
}

/// After a power cut two disks are not mounted, and the third manager starts last.
#[tokio::test(start_paused = true)]
async fn two_managers_that_return_empty_do_not_replace_the_log_of_the_third() {
    let (mut group, cluster) = three().await;
    for index in 0..3 {
        group.stop_manager(index).await;
    }
    let away = [0, 1].map(|index| (index, without_disk(&group, index)));
    for index in [0, 1] {
        group.start_manager(index).await;
        group.wait_reason(index, "Is its disk mounted?").await;
    }
    group.env.sleep(LONG).await;
    group.start_manager(2).await;
    group.wait_reason(2, "2 of 3 managers").await;
    group.env.sleep(LONG).await;
    for index in 0..3 {
        assert_eq!(answers(&group, index).await, Err(StatusCode::NotLeader));
    }
    // Now the disks are mounted.
    for (index, away) in away {
        group.stop_manager(index).await;
        std::fs::remove_dir_all(group.data(index)).unwrap();
        std::fs::rename(away, group.data(index)).unwrap();
        group.start_manager(index).await;
    }
    let routing = group.caller.routing().await;
    assert_eq!(routing.cluster, Some(cluster));
    assert!(routing.nodes.contains_key(&NodeId(1)));
}

/// Without this rule, a manager with an old log could be elected by the one that has lost its log.
/// Entries that both lack would be lost.
#[tokio::test(start_paused = true)]
async fn a_manager_that_lost_its_log_has_no_vote_until_it_is_added_again() {
    let (mut group, cluster) = three().await;
    group.stop_manager(2).await;
    for id in [2, 3] {
        let heartbeat = plain_heartbeat(id, 1, 1);
        group.caller.ask::<SendHeartbeat>(&heartbeat).await.unwrap();
    }
    group.stop_manager(0).await;
    group.stop_manager(1).await;
    without_disk(&group, 1);
    group.start_manager(1).await;
    group.start_manager(2).await;
    group.env.sleep(LONG).await;
    for index in [1, 2] {
        assert_eq!(answers(&group, index).await, Err(StatusCode::NotLeader));
    }
    group.start_manager(0).await;
    let routing = group.caller.routing().await;
    assert!(routing.nodes.contains_key(&NodeId(3)));
    // The leader counts it as a member. That is not enough.
    group.env.sleep(LONG).await;
    group.wait_reason(1, "Is its disk mounted?").await;
    let id = manager_id(1);
    let add = AddManagerRequest {
        id,
        address: address(1),
    };
    let refused = group.caller.ask::<AddManager>(&add).await.unwrap_err();
    assert!(
        refused.message.contains("admin manager remove"),
        "{refused}"
    );
    let remove = RemoveManagerRequest { id, force: false };
    group.caller.ask::<RemoveManager>(&remove).await.unwrap();
    group.caller.ask::<AddManager>(&add).await.unwrap();
    group.wait_ready(1).await;
    // Now its vote counts.
    group.stop_manager(0).await;
    let routing = group.caller.routing().await;
    assert_eq!(routing.cluster, Some(cluster));
    assert!(routing.nodes.contains_key(&NodeId(3)));
}

/// Two members would remain, and one of them has no vote. Then no majority would be possible any
/// more, not even to add a manager.
#[tokio::test(start_paused = true)]
async fn no_manager_is_removed_while_the_group_needs_it_for_one_that_lost_its_log() {
    let (mut group, _) = three().await;
    group.stop_manager(1).await;
    without_disk(&group, 1);
    group.start_manager(1).await;
    group.wait_reason(1, "Is its disk mounted?").await;
    let remove = |index| RemoveManagerRequest {
        force: false,
        id: manager_id(index),
    };
    let refused = group.caller.ask::<RemoveManager>(&remove(2)).await;
    assert_eq!(refused.unwrap_err().code, StatusCode::Conflict);
    // The manager without a vote can be removed.
    group.caller.ask::<RemoveManager>(&remove(1)).await.unwrap();
    let heartbeat = plain_heartbeat(2, 1, 1);
    group.caller.ask::<SendHeartbeat>(&heartbeat).await.unwrap();
}

/// `--bootstrap` is still in the service file.
#[tokio::test(start_paused = true)]
async fn no_second_cluster_is_created_beside_a_working_one() {
    let (mut group, cluster) = three().await;
    group.stop_manager(0).await;
    // On a manager of the cluster the flag has no effect.
    group.start_with_bootstrap(0).await;
    group.wait_ready(0).await;
    group.stop_manager(0).await;
    without_disk(&group, 0);
    group.start_with_bootstrap(0).await;
    group.wait_reason(0, "belongs to cluster").await;
    group.env.sleep(LONG).await;
    assert_eq!(group.caller.routing().await.cluster, Some(cluster));
    let asked = group.caller.ask_at::<GetManagers>(&address(0), &()).await;
    assert_eq!(asked.unwrap().cluster, None);
}

#[tokio::test(start_paused = true)]
async fn a_cluster_is_created_when_all_its_managers_run() {
    let mut group = Group::start(3).await;
    for index in 0..3 {
        group.wait_ready(index).await;
        group.stop_manager(index).await;
        without_disk(&group, index);
    }
    group.start_with_bootstrap(0).await;
    group.wait_reason(0, "does not answer").await;
    group.start_manager(1).await;
    group.env.sleep(LONG).await;
    assert_eq!(answers(&group, 0).await, Err(StatusCode::NotLeader));
    group.start_manager(2).await;
    for index in 0..3 {
        group.wait_ready(index).await;
    }
}

#[tokio::test(start_paused = true)]
async fn processes_of_another_cluster_are_refused() {
    let (group, cluster) = three().await;
    let other = Some(ClusterId(cluster.0 ^ 1));
    let mut heartbeat = plain_heartbeat(1, 1, 2);
    heartbeat.cluster = other;
    let refused = group.caller.ask::<SendHeartbeat>(&heartbeat).await;
    let refused = refused.unwrap_err();
    assert_eq!(refused.code, StatusCode::Conflict);
    assert!(refused.message.contains(&cluster.to_string()), "{refused}");
    let watch = WatchRoutingRequest {
        known: RoutingVersion(0),
        wait_ms: 0,
        cluster: other,
    };
    let refused = group.caller.ask::<WatchRouting>(&watch).await.unwrap_err();
    assert_eq!(refused.code, StatusCode::Conflict);
}

#[tokio::test(start_paused = true)]
async fn the_first_namespace_stays_the_only_one() {
    let (group, _) = three().await;
    let record = |id| {
        let caller = group.caller.clone();
        async move { caller.ask::<RecordNamespace>(&NamespaceId(id)).await }
    };
    record(1).await.unwrap();
    record(1).await.unwrap();
    assert_eq!(record(2).await.unwrap_err().code, StatusCode::Conflict);
    let routing = group.caller.routing().await;
    assert_eq!(routing.namespace, Some(NamespaceId(1)));
}
