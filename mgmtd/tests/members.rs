//! Members are added, removed and replaced while the manager group works.

use std::time::Duration;

use common::shutdown::Shutdown;
use mgmtd::MgmtdConfig;
use types::{
    id::NodeId,
    rpc::mgmtd::{
        AddManager, AddManagerRequest, GetManagers, ManagersReply, RemoveManager,
        RemoveManagerRequest, SendHeartbeat,
    },
    status::{Status, StatusCode},
    version::RoutingVersion,
};

use crate::cluster::{Group, address, manager_id, pauses, plain_heartbeat};

async fn add(group: &Group, index: u32) -> Result<(), Status> {
    let request = AddManagerRequest {
        id: manager_id(index),
        address: address(index),
    };
    group.caller.ask::<AddManager>(&request).await
}

async fn remove(group: &Group, index: u32) -> Result<(), Status> {
    let id = manager_id(index);
    group
        .caller
        .ask::<RemoveManager>(&RemoveManagerRequest { id, force: false })
        .await
        .map(drop)
}

async fn managers(group: &Group, index: u32) -> ManagersReply {
    let address = address(index);
    // The first attempts may fail: after a connection broke, there is a pause before the next one
    // is opened.
    let ask = async || group.caller.ask_at::<GetManagers>(&address, &()).await.ok();
    let what = format!("an answer of manager {index}");
    group.wait(&what, Duration::from_secs(5), ask).await
}

/// Writes changes of the map that must never be lost: the address of node 1 changes again and
/// again.
struct Writes {
    number: u64,
}

impl Writes {
    async fn write(&mut self, group: &Group) -> RoutingVersion {
        self.number += 1;
        let mut heartbeat = plain_heartbeat(1, 1, self.number);
        heartbeat.addresses = vec![format!("mem://moved-{}", self.number)];
        let reply = group.caller.ask::<SendHeartbeat>(&heartbeat).await;
        reply.unwrap().routing_version
    }

    async fn check(&self, group: &Group) {
        let routing = group.caller.routing().await;
        let addresses = &routing.nodes[&NodeId(1)].addresses;
        assert_eq!(addresses, &[format!("mem://moved-{}", self.number)]);
    }
}

async fn members_are(group: &Group, indices: &[u32]) {
    let expected: Vec<(NodeId, String)> = indices
        .iter()
        .map(|index| (manager_id(*index), address(*index)))
        .collect();
    for index in indices {
        let knows = async || {
            let reply = managers(group, *index).await;
            (reply.members == expected && reply.learners.is_empty()).then_some(())
        };
        let what = format!("manager {index} to know {expected:?}");
        group.wait(&what, Duration::from_secs(10), knows).await;
    }
    // Removed managers also disappear from the map.
    let ids: Vec<NodeId> = expected.iter().map(|(id, _)| *id).collect();
    let routing = group
        .caller
        .routing_when(|routing| {
            let there: Vec<NodeId> = routing.nodes.keys().copied().collect();
            there.iter().filter(|id| id.0 > 200).eq(ids.iter())
        })
        .await;
    assert_eq!(routing.nodes[&NodeId(1)].id, NodeId(1));
}

#[tokio::test(start_paused = true)]
async fn the_map_names_the_configured_address_of_a_manager() {
    let group = Group::start(0).await;
    // Others reach it there, although it listens on another address.
    let reached = "mem://behind-a-gateway".to_owned();
    let config = MgmtdConfig {
        bootstrap: true,
        members: [(manager_id(0).0.to_string(), reached.clone())].into(),
        ..group.config(0)
    };
    let (env, endpoint) = (group.env.clone(), group.caller.endpoint());
    let shutdown = Shutdown::new();
    let served = mgmtd::serve_on(config, env, endpoint, shutdown.clone());
    let running = served.await.unwrap();
    let routing = group
        .caller
        .routing_when(|routing| routing.nodes.contains_key(&manager_id(0)))
        .await;
    assert_eq!(routing.nodes[&manager_id(0)].addresses, [reached]);
    shutdown.trigger();
    running.join().await;
}

/// The leader remembers how much of the log each member had confirmed.
#[tokio::test(start_paused = true)]
async fn a_manager_that_lost_its_disk_comes_back_empty_under_the_same_leader() {
    let (mut group, mut writes, leader) = three().await;
    let lost = (leader + 1) % 3;
    // With a log of this length, the leader first asks how much of it the new member has.
    for _ in 0..40 {
        writes.write(&group).await;
    }
    group.stop_manager(lost).await;
    remove(&group, lost).await.unwrap();
    std::fs::remove_dir_all(group.data(lost)).unwrap();
    group.start_joining(lost).await;
    add(&group, lost).await.unwrap();
    writes.write(&group).await;
    members_are(&group, &[0, 1, 2]).await;
    assert_eq!(group.leader().await, leader);
}

/// Three managers that are in the map, and the leader.
async fn three() -> (Group, Writes, u32) {
    let group = Group::start(3).await;
    let mut writes = Writes { number: 0 };
    writes.write(&group).await;
    group
        .caller
        .routing_when(|routing| routing.nodes.len() == 4)
        .await;
    let leader = group.leader().await;
    (group, writes, leader)
}

#[tokio::test(start_paused = true)]
async fn one_manager_becomes_three_one_is_replaced_and_all_restart() {
    let mut group = Group::start_with(1, 8).await;
    let mut writes = Writes { number: 0 };
    let mut last = RoutingVersion(0);
    for index in [1, 2] {
        // More entries than the log keeps, so that the new manager gets a snapshot.
        for _ in 0..20 {
            let version = writes.write(&group).await;
            assert!(version > last);
            last = version;
        }
        group.start_joining(index).await;
        group.wait_reason(index, "admin manager add").await;
        add(&group, index).await.unwrap();
        writes.write(&group).await;
    }
    members_are(&group, &[0, 1, 2]).await;
    // Now any one of the three can be removed. Before, the first was the only one.
    group.stop_manager(0).await;
    writes.write(&group).await;
    writes.check(&group).await;
    // It is replaced while it is stopped.
    group.start_joining(3).await;
    add(&group, 3).await.unwrap();
    remove(&group, 0).await.unwrap();
    members_are(&group, &[1, 2, 3]).await;
    writes.write(&group).await;
    for index in [1, 2, 3] {
        group.stop_manager(index).await;
    }
    for index in [1, 2, 3] {
        group.start_joining(index).await;
    }
    writes.check(&group).await;
    assert!(writes.write(&group).await > last);
    members_are(&group, &[1, 2, 3]).await;
}

#[tokio::test(start_paused = true)]
async fn after_the_removal_of_the_leader_another_one_leads() {
    let (mut group, mut writes, leader) = three().await;
    let began = group.env.now();
    remove(&group, leader).await.unwrap();
    writes.write(&group).await;
    let took = group.env.now() - began;
    assert!(took < Duration::from_secs(3), "{took:?}");
    writes.check(&group).await;
    let rest: Vec<u32> = (0..3).filter(|index| *index != leader).collect();
    members_are(&group, &rest).await;
    // The removed manager still runs. It reports its removal, and does not become a member again by
    // itself.
    group.wait_reason(leader, "removed").await;
    members_are(&group, &rest).await;
    group.stop_manager(leader).await;
    group.start_manager(leader).await;
    group.wait_reason(leader, "it was removed").await;
    // A second removal has no effect. So the only difference is the answer to its heartbeat.
    let again = remove(&group, leader).await.unwrap_err();
    assert_eq!(again.code, StatusCode::UnknownEntity);
}

#[tokio::test(start_paused = true)]
async fn a_removed_follower_reports_it_and_does_not_disturb_the_group() {
    let (group, mut writes, leader) = three().await;
    let removed = (leader + 1) % 3;
    remove(&group, removed).await.unwrap();
    let another = pauses().until(&group.env, async || {
        writes.write(&group).await;
        let leads = group.leader().await;
        (leads != leader).then_some(leads)
    });
    let another = group.env.timeout(Duration::from_secs(10), another).await;
    assert_eq!(another.ok(), None, "the leader stays");
    group.wait_reason(removed, "removed").await;
    let rest: Vec<u32> = (0..3).filter(|index| *index != removed).collect();
    members_are(&group, &rest).await;
}

#[tokio::test(start_paused = true)]
async fn no_removal_leaves_the_group_without_a_majority_that_is_alive() {
    let (mut group, mut writes, leader) = three().await;
    let others: Vec<u32> = (0..3).filter(|index| *index != leader).collect();
    group.stop_manager(others[0]).await;
    group
        .caller
        .routing_when(|routing| {
            routing.nodes[&manager_id(others[0])].status == types::node::NodeStatus::Failed
        })
        .await;
    let refused = remove(&group, others[1]).await.unwrap_err();
    assert_eq!(refused.code, StatusCode::Conflict);
    assert!(refused.message.contains("2 are needed"), "{refused}");
    // The dead manager can be removed.
    remove(&group, others[0]).await.unwrap();
    writes.write(&group).await;
    let mut rest = [leader, others[1]];
    rest.sort_unstable();
    members_are(&group, &rest).await;
}

/// The map shows a manager as alive for some seconds after its death.
#[tokio::test(start_paused = true)]
async fn no_manager_is_removed_while_another_has_just_died() {
    let (mut group, mut writes, leader) = three().await;
    let others: Vec<u32> = (0..3).filter(|index| *index != leader).collect();
    group.stop_manager(others[0]).await;
    for removed in [others[1], leader] {
        let refused = remove(&group, removed).await.unwrap_err();
        assert_eq!(refused.code, StatusCode::Conflict);
        assert!(refused.message.contains("2 are needed"), "{refused}");
        writes.write(&group).await;
    }
    group.start_manager(others[0]).await;
    remove(&group, others[1]).await.unwrap();
    writes.write(&group).await;
}

#[tokio::test(start_paused = true)]
async fn a_manager_that_does_not_run_is_not_added() {
    let mut group = Group::start(1).await;
    let mut writes = Writes { number: 0 };
    writes.write(&group).await;
    let refused = add(&group, 1).await.unwrap_err();
    assert_eq!(refused.code, StatusCode::Conflict);
    assert!(refused.message.contains("is it running"), "{refused}");
    writes.write(&group).await;
    let reply = managers(&group, 0).await;
    assert_eq!(reply.members, [(manager_id(0), address(0))]);
    assert_eq!(reply.learners, []);
    group.start_joining(1).await;
    group.wait_reason(1, "admin manager add").await;
    add(&group, 1).await.unwrap();
    members_are(&group, &[0, 1]).await;
    // The request is repeated, because the reply was lost.
    add(&group, 1).await.unwrap();
}

/// Its log contradicts that of the group, and the changes of its entries would stay in its state.
#[tokio::test(start_paused = true)]
async fn a_manager_with_a_group_of_its_own_is_not_added_until_it_is_empty() {
    let mut group = Group::start(1).await;
    let mut writes = Writes { number: 0 };
    writes.write(&group).await;
    let refuse = async |group: &Group| {
        let refused = add(group, 1).await.unwrap_err();
        assert_eq!(refused.code, StatusCode::Conflict);
        let text = &refused.message;
        assert!(text.contains("empty its data directory"), "{refused}");
        let reply = managers(group, 0).await;
        assert_eq!((reply.members.len(), reply.learners.len()), (1, 0));
    };
    group.start_with_bootstrap(1).await;
    group.wait_ready(1).await;
    refuse(&group).await;
    group.stop_manager(1).await;
    // It stays in its own group.
    group.start_joining(1).await;
    refuse(&group).await;
    group.stop_manager(1).await;
    std::fs::remove_dir_all(group.data(1)).unwrap();
    group.start_joining(1).await;
    add(&group, 1).await.unwrap();
    writes.write(&group).await;
    members_are(&group, &[0, 1]).await;
}

#[tokio::test(start_paused = true)]
async fn two_managers_do_not_share_an_id_or_an_address() {
    let group = Group::start(1).await;
    let mut writes = Writes { number: 0 };
    writes.write(&group).await;
    let ask = |id: u32, address: String| {
        let id = NodeId(id);
        let request = AddManagerRequest { id, address };
        let caller = group.caller.clone();
        async move { caller.ask::<AddManager>(&request).await.unwrap_err() }
    };
    let storage_node = ask(1, address(5)).await;
    assert_eq!(storage_node.code, StatusCode::Conflict);
    let taken = ask(299, address(0)).await;
    assert!(taken.message.contains("its own address"), "{taken}");
    let member = ask(manager_id(0).0, address(7)).await;
    assert!(member.message.contains("already"), "{member}");
    let nowhere = ask(299, String::new()).await;
    assert_eq!(nowhere.code, StatusCode::InvalidArgument);
}
