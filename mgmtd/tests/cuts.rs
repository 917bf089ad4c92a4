//! Who leads when some hosts cannot call others (protocol GR8).

use std::{sync::Arc, time::Duration};

use common::{shutdown::Shutdown, testing::by_effort};
use net::Router;
use types::{
    id::NodeId,
    node::{NodeKind, NodeStatus},
    rpc::mgmtd::{GetSpace, SendHeartbeat, TakeVersion},
    version::RoutingVersion,
};

use crate::cluster::{Group, address, host, manager_id, plain_heartbeat};

const SECOND: Duration = Duration::from_secs(1);

/// The manager that leads now. There are never two.
async fn leading(group: &Group) -> Option<u32> {
    let mut found = None;
    for index in 0..5 {
        if group
            .caller
            .ask_at::<GetSpace>(&address(index), &())
            .await
            .is_ok()
        {
            assert_eq!(found.replace(index), None, "two managers lead");
        }
    }
    found
}

async fn settled(size: u32) -> (Group, u32) {
    let group = Group::start(size).await;
    group.env.sleep(3 * SECOND).await;
    let leader = group.leader().await;
    (group, leader)
}

async fn successor(group: &Group, old: u32, limit: Duration) -> u32 {
    group
        .wait("another leader", limit, async || {
            leading(group).await.filter(|it| *it != old)
        })
        .await
}

async fn expect_to_stay(group: &Group, leader: u32, seconds: u32) {
    for _ in 0..4 * seconds {
        assert_eq!(leading(group).await, Some(leader));
        group.env.sleep(SECOND / 4).await;
    }
}

fn make_deaf(group: &Group, deaf: u32) {
    for other in 0..5 {
        group.network.block_calls(&host(other), &host(deaf));
    }
}

/// Cuts the directed links in `bits` that do not lie within a majority, and expects a leader that
/// can write to the log. Managers are counted from the present leader on.
async fn elect_despite(group: &Group, size: u32, majority_from: u32, bits: u64, only_calls: bool) {
    let leader = group.leader().await;
    let is_inside = |it: u32| (it + size - majority_from) % size <= size / 2;
    let links = (0..size).flat_map(|from| (0..size).map(move |to| (from, to)));
    let links = links.filter(|(from, to)| from != to && !(is_inside(*from) && is_inside(*to)));
    for (_, link) in links.enumerate().filter(|(bit, _)| bits >> bit & 1 == 1) {
        let [from, to] = [link.0, link.1].map(|it| host((it + leader) % size));
        if only_calls {
            group.network.block_calls(&from, &to);
        } else {
            group.network.cut(&from, &to);
        }
    }
    // This entry can make the logs differ.
    let old = address(leader);
    drop(
        group
            .env
            .timeout(SECOND, group.caller.ask_at::<TakeVersion>(&old, &()))
            .await,
    );
    let what = format!("a leader with {majority_from}, {bits:#b}, {only_calls}");
    group
        .wait(&what, 4 * SECOND, async || {
            group
                .caller
                .ask_at::<TakeVersion>(&address(leading(group).await?), &())
                .await
                .ok()
        })
        .await;
    group.network.join();
    group.env.sleep(SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn two_connected_managers_of_three_always_get_a_leader() {
    let (group, _) = settled(3).await;
    for majority_from in 0..3 {
        for bits in 0..32 {
            elect_despite(&group, 3, majority_from, bits, bits >= 16).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn three_connected_managers_of_five_always_get_a_leader() {
    let (group, _) = settled(5).await;
    for round in 0..by_effort(40, 400, 4000) {
        elect_despite(
            &group,
            5,
            round % 5,
            group.env.random_below(1 << 14),
            round % 2 == 0,
        )
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_gets_no_replies_lets_the_others_elect() {
    let (group, leader) = settled(3).await;
    for other in 0..3 {
        group.network.cut(&host(other), &host(leader));
    }
    let next = successor(&group, leader, 4 * SECOND).await;
    expect_to_stay(&group, next, 10).await;
}

#[tokio::test(start_paused = true)]
async fn a_deaf_manager_is_not_elected_and_does_not_delay_the_election() {
    let (group, mut leader) = settled(5).await;
    for _ in 0..20 {
        let deaf = (leader + 4) % 5;
        make_deaf(&group, deaf);
        // It asks for votes before the others do, and its log is as long as theirs.
        group.env.sleep(SECOND).await;
        for other in 0..5 {
            group.network.cut(&host(leader), &host(other));
        }
        leader = successor(&group, leader, Duration::from_millis(1025)).await;
        assert_ne!(leader, deaf);
        group.network.join();
        expect_to_stay(&group, leader, 3).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_deaf_manager_is_elected_late_if_no_other_one_can_be() {
    let (mut group, leader) = settled(3).await;
    let (deaf, began) = ((leader + 1) % 3, group.env.now());
    make_deaf(&group, deaf);
    group.stop_manager(leader).await;
    assert_eq!(successor(&group, leader, 7 * SECOND).await, deaf);
    assert!(group.env.now() > began + 4 * SECOND);
    expect_to_stay(&group, deaf, 10).await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_becomes_deaf_yields() {
    for size in [3, 5] {
        let (group, leader) = settled(size).await;
        make_deaf(&group, leader);
        let next = successor(&group, leader, 4 * SECOND).await;
        expect_to_stay(&group, next, 20).await;
    }
}

#[tokio::test(start_paused = true)]
async fn one_cut_link_does_not_change_the_leader() {
    let (group, leader) = settled(3).await;
    group.network.cut(&host(leader), &host((leader + 1) % 3));
    expect_to_stay(&group, leader, 10).await;
    group.network.join();
    expect_to_stay(&group, leader, 3).await;
}

/// Starts storage nodes that answer probes and send heartbeats, each on a host of its own.
async fn start_nodes(group: &Group, count: u32) -> Shutdown {
    let shutdown = Shutdown::new();
    for id in 1..=count {
        let (env, client) = (group.env.clone(), group.client(&format!("storage-{id}")));
        discovery::RoutingCache::of_storage_node(
            &env,
            client.clone(),
            NodeId(id),
            &Default::default(),
        );
        let (endpoint, listen) = (group.caller.endpoint(), format!("mem://storage-{id}"));
        drop(
            endpoint
                .serve(&listen, Arc::new(Router::new()), shutdown.signal())
                .await
                .unwrap(),
        );
        drop(group.env.spawn("node", async move {
            for number in 1..=u64::MAX {
                let (heartbeat, sent) = (plain_heartbeat(id, 1, number), env.now());
                drop(
                    client
                        .call_within::<SendHeartbeat>(&heartbeat, sent + SECOND, SECOND / 2)
                        .await,
                );
                env.sleep_until(sent + SECOND / 2).await;
            }
        }));
        group.env.sleep(SECOND / 7).await;
    }
    group.env.sleep(SECOND).await;
    shutdown
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_is_cut_off_from_most_nodes_yields_before_it_declares_them_failed() {
    for (nodes, cut) in [(3, 2), (3, 3), (20, 20)] {
        let (group, leader) = settled(3).await;
        let _nodes = start_nodes(&group, nodes).await;
        let before = group.caller.routing().await;
        for id in 1..=cut {
            group.network.cut(&format!("storage-{id}"), &host(leader));
        }
        let next = successor(&group, leader, 3 * SECOND).await;
        expect_to_stay(&group, next, 10).await;
        assert_eq!(group.caller.routing().await, before);
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_stays_if_few_nodes_are_cut_off_or_no_follower_does_better() {
    let (group, leader) = settled(3).await;
    let _nodes = start_nodes(&group, 3).await;
    let status = async |id| group.caller.routing().await.nodes[&NodeId(id)].status;
    group.network.cut("storage-1", &host(leader));
    expect_to_stay(&group, leader, 3).await;
    assert_eq!(status(1).await, NodeStatus::Failed);
    for node in ["storage-1", "storage-2"] {
        group.network.remove(node, net::Gone::Silent);
    }
    expect_to_stay(&group, leader, 3).await;
    assert_eq!(status(2).await, NodeStatus::Failed);
}

#[tokio::test(start_paused = true)]
async fn each_manager_yields_at_most_once_in_a_minute() {
    let (group, mut leader) = settled(3).await;
    let _nodes = start_nodes(&group, 1).await;
    for index in 0..3 {
        group.network.block_calls("storage-1", &host(index));
    }
    let mut former = Vec::new();
    while !former.contains(&leader) {
        former.push(leader);
        leader = successor(&group, leader, 3 * SECOND).await;
    }
    expect_to_stay(&group, leader, 50).await;
}

#[tokio::test(start_paused = true)]
async fn a_manager_with_a_newer_map_does_not_stop_the_leader() {
    let (mut group, old) = settled(3).await;
    group.stop_manager(old).await;
    let mut heartbeat = plain_heartbeat(manager_id(old).0, 1, 1);
    (heartbeat.kind, heartbeat.routing_version) = (NodeKind::Mgmtd, RoutingVersion(1000));
    group.caller.ask::<SendHeartbeat>(&heartbeat).await.unwrap();
    group.caller.ask::<TakeVersion>(&()).await.unwrap();
}
