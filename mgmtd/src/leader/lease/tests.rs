//! Leases and plans with an explicit clock: no test sleeps.

mod claims;
mod overload;
mod partial;
mod stale;
mod world;

use std::sync::Arc;

use types::{
    chain::Chain,
    id::{BootId, ChainId, ChainTableId, ClientId, DiskId, DiskIndex, JobId, RequestId, TargetId},
    rpc::mgmtd::{DiskReport, ResyncReport, TargetReport},
    status::StatusCode,
    target::LocalState,
    version::{ChainVersion, HeartbeatNumber},
};

use self::world::World;
use super::*;
use crate::state::{
    apply::apply,
    command::{Action, Asked, Command, Location, Registration},
    jobs::Move,
};

const TIMES: LeaseTimes = LeaseTimes {
    lease: Duration::from_millis(2000),
    margin: Duration::from_millis(500),
    last_serving_wait: Duration::from_secs(30),
};
const CHAIN: ChainId = ChainId(1);

const FULL: Accepted = Accepted {
    lease: TIMES.lease,
    news: false,
};
use PublicState::{LastServing, Offline, Serving, Syncing, Waiting};

#[tokio::test(start_paused = true)]
async fn a_silent_node_fails_when_lease_and_margin_are_over_and_not_before() {
    let mut world = World::settled();
    for node in 2..=3 {
        assert_eq!(
            world.at(2000).report(node, LocalState::UpToDate).unwrap(),
            FULL
        );
    }
    assert_eq!(world.at(2499).decide(), 0);
    let plan = world.plan();
    assert_eq!(plan.next, Some(world.start + Duration::from_millis(2500)));
    assert_eq!(world.at(2500).decide(), 1);
    assert_eq!(world.status(1), NodeStatus::Failed);
    assert_eq!(world.states(), [Offline, Serving, Serving]);
    assert_eq!(world.chain().version, ChainVersion(2));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_misses_heartbeats_is_late_until_it_fails() {
    let mut world = World::settled();
    let late = |world: &World| {
        let late = world.table.heard().late(world.now, &world.cluster.routing);
        let late = late.iter().map(|late| (late.node.0, late.silent_ms));
        late.collect::<Vec<_>>()
    };
    world.at(1000);
    assert_eq!(late(&world), []);
    for node in 2..=3 {
        world.report(node, LocalState::UpToDate).unwrap();
    }
    world.at(2000);
    assert_eq!(late(&world), [(1, 2000)]);
    world.at(2500).decide();
    assert_eq!(late(&world), [(2, 1500), (3, 1500)]);
}

#[tokio::test(start_paused = true)]
async fn when_all_nodes_go_silent_at_once_all_targets_are_last_serving() {
    let mut world = World::settled();
    assert_eq!(world.at(2500).decide(), 1);
    assert_eq!(world.states(), [LastServing; 3]);
}

/// Checks protocol DU5.
#[tokio::test(start_paused = true)]
async fn nodes_that_die_together_are_all_last_serving_although_their_leases_end_apart() {
    let mut world = World::settled();
    world.at(200).report(2, LocalState::UpToDate).unwrap();
    world.at(450).report(3, LocalState::UpToDate).unwrap();
    for ms in [2500, 2700] {
        world.at(ms).decide();
        assert_eq!(world.states(), [Serving; 3]);
    }
    world.at(2950).decide();
    assert_eq!(world.states(), [LastServing; 3]);
}

#[tokio::test(start_paused = true)]
async fn a_target_that_leaves_after_its_node_has_failed_moves_the_fence() {
    let mut world = World::settled();
    world.at(450).report(2, LocalState::UpToDate).unwrap();
    world.at(2500).decide();
    assert_eq!(
        (world.status(1), world.states()),
        (NodeStatus::Failed, [Serving; 3])
    );
    let still_serving = world.cluster.routing.version;
    assert!(world.at(2600).report(2, LocalState::UpToDate).unwrap().news);
    world.decide();
    assert_eq!(world.states(), [Offline, Serving, Offline]);
    assert!(world.cluster.fences[&NodeId(1)] > still_serving);
}

/// Checks protocol DU4, DU5.
#[tokio::test(start_paused = true)]
async fn a_chain_continues_with_the_highest_sum_when_all_are_back_or_the_wait_is_over() {
    for (returning, head) in [(&[1, 2, 3][..], 3), (&[1, 2], 2)] {
        let mut world = World::settled();
        world.sums = [(1, 7), (2, 8), (3, 9)].into();
        world.at(2500).decide();
        for ms in (10_000..40_000).step_by(500) {
            world.at(ms).report(1, LocalState::Online).unwrap();
            world.decide();
            assert_eq!(world.states(), [LastServing; 3]);
        }
        for node in returning {
            world.report(*node, LocalState::Online).unwrap();
        }
        world.decide();
        assert_eq!(world.chain().head().is_some(), returning.len() == 3);
        world.at(40_000).decide();
        assert_eq!(world.chain().head(), Some(TargetId(head)));
    }
}

/// Checks protocol DU5.
#[tokio::test(start_paused = true)]
async fn one_target_alone_waits_until_the_others_are_given_up_after_the_failure() {
    let mut world = World::settled();
    let give_up = |world: &mut World, node| {
        let scope = Scope::node(NodeId(node));
        world.table.give_up(&world.cluster, scope);
    };
    give_up(&mut world, 3);
    world.at(2500).decide();
    for second in 3..=200 {
        assert_eq!(world.states(), [LastServing; 3], "{second}");
        match second {
            100 => give_up(&mut world, 2),
            200 => give_up(&mut world, 3),
            _ => {}
        }
        world
            .at(second * 1000)
            .report(1, LocalState::Online)
            .unwrap();
        // This node runs without its disk.
        world.report(3, LocalState::Offline).unwrap();
        world.decide();
    }
    assert_eq!(world.states(), [Serving, Offline, Offline]);
}

/// Checks protocol DU5.
#[tokio::test(start_paused = true)]
async fn a_node_that_returns_just_in_time_may_finish_its_merge() {
    let mut world = World::settled();
    world.at(2500).decide();
    for second in 3..=63 {
        assert_eq!(world.states(), [LastServing; 3], "{second}");
        world
            .at(second * 1000)
            .report(1, LocalState::Online)
            .unwrap();
        world.report(3, LocalState::Online).unwrap();
        if second >= 30 {
            world.report(2, LocalState::Offline).unwrap();
        }
        world.decide();
    }
    assert_eq!(world.states()[0], Serving);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_being_declared_failed_gets_no_lease() {
    let mut world = World::settled();
    for node in 2..=3 {
        world.at(2000).report(node, LocalState::UpToDate).unwrap();
    }
    let plan = world.at(2500).plan();
    // The entry is not applied yet, so the late heartbeat still finds the old map.
    let late = world.report(1, LocalState::UpToDate).unwrap();
    assert_eq!(late.lease, Duration::ZERO);
    apply(&mut world.cluster, &Command::Observe(plan.observation));
    world.table.decided();
    assert_eq!(world.states(), [Offline, Serving, Serving]);
}

#[tokio::test(start_paused = true)]
async fn a_failed_node_earns_a_lease_only_by_a_map_that_knows_of_it() {
    let mut world = World::settled();
    let old_map = world.cluster.routing.version;
    for node in 2..=3 {
        world.at(2000).report(node, LocalState::UpToDate).unwrap();
    }
    world.at(2500).decide();
    let by_old_map = |world: &mut World| {
        let mut heartbeat = world.heartbeat(1, 1);
        heartbeat.routing_version = old_map;
        world.send(&heartbeat).unwrap().lease
    };
    assert_eq!(by_old_map(world.at(2600)), Duration::ZERO);
    // The node is alive again in the map, but still uses the old map.
    world.decide();
    assert_eq!(world.status(1), NodeStatus::Alive);
    assert_eq!(by_old_map(world.at(2700)), Duration::ZERO);
    let lease = world.at(2800).report(1, LocalState::Offline).unwrap().lease;
    assert_eq!(lease, TIMES.lease);
}

#[tokio::test(start_paused = true)]
async fn a_failed_node_in_the_map_gets_no_lease_before_it_is_alive_in_the_map() {
    let mut world = World::settled();
    for node in 2..=3 {
        world.at(2000).report(node, LocalState::UpToDate).unwrap();
    }
    world.at(2500).decide();
    let first = world.at(2600).report(1, LocalState::Offline).unwrap();
    assert_eq!((first.lease, first.news), (Duration::ZERO, true));
    world.decide();
    assert_eq!(
        world.report(1, LocalState::Offline).unwrap().lease,
        TIMES.lease
    );
}

#[tokio::test(start_paused = true)]
async fn a_restart_within_the_lease_is_seen_by_its_first_heartbeat() {
    let mut world = World::settled();
    let version = world.chain().version;
    let report = world.at(300).report_at(2, 77, LocalState::Offline, version);
    assert!(report.unwrap().news);
    assert_eq!(world.decide(), 0);
    assert_eq!(world.confirm().decide(), 1);
    assert_eq!(world.states(), [Serving, Offline, Serving]);
    // Then the target is resynced.
    world
        .at(400)
        .report_at(2, 77, LocalState::Online, ChainVersion(2))
        .unwrap();
    world.decide();
    assert_eq!(world.states(), [Serving, Syncing, Serving]);
    world
        .at(500)
        .report_at(2, 77, LocalState::UpToDate, ChainVersion(3))
        .unwrap();
    world.decide();
    assert_eq!(world.states(), [Serving; 3]);
}

/// Checks protocol OP3. Only a busy scheduler leaves the old target in its chain for so long.
#[tokio::test(start_paused = true)]
async fn the_old_target_of_a_move_is_not_resynced() {
    for (mistake, state) in [(None, Offline), (Some(Mistake::ResyncOldTarget), Syncing)] {
        let mut world = World::settled();
        *world.table.timers.lock() = ChainTimers::new(mistake);
        world.at(300).report(2, LocalState::Offline).unwrap();
        world.confirm().decide();
        let moving = Move {
            job: JobId(1),
            old: Some(TargetId(2)),
            new: TargetId(3),
        };
        world.cluster.jobs.moves.insert(CHAIN, moving);
        world.at(400).report(2, LocalState::Online).unwrap();
        let changed = world.plan().observation.chains;
        let planned = changed.first().and_then(|it| it.state_of(TargetId(2)));
        assert_eq!(planned.unwrap_or(world.states()[1]), state);
    }
}

#[tokio::test(start_paused = true)]
async fn a_restarted_node_whose_map_is_missing_still_counts_as_offline() {
    let mut world = World::settled();
    let no_map = ChainVersion(0);
    world
        .at(300)
        .report_at(2, 77, LocalState::Offline, no_map)
        .unwrap();
    world.confirm().decide();
    assert_eq!(world.states(), [Serving, Offline, Serving]);
}

#[tokio::test(start_paused = true)]
async fn old_numbers_and_replaced_boots_are_refused() {
    let mut world = World::settled();
    let first = world.heartbeat(1, 1);
    let second = world.heartbeat(1, 1);
    world.send(&second).unwrap();
    let stale = world.send(&first).unwrap_err();
    assert_eq!(stale.code, StatusCode::StaleHeartbeat);
    for restarted in [world.heartbeat(1, 2), world.heartbeat(1, 2)] {
        world.send(&restarted).unwrap();
    }
    let of_old_boot = world.heartbeat(1, 1);
    let refused = world.send(&of_old_boot).unwrap_err();
    assert_eq!(refused.code, StatusCode::StaleHeartbeat);
    assert!(refused.message.contains("replaced"), "{refused}");
}

#[tokio::test(start_paused = true)]
async fn a_repeated_heartbeat_earns_the_same_lease_and_renews_nothing() {
    let mut world = World::settled();
    for node in 2..=3 {
        world.at(2400).report(node, LocalState::UpToDate).unwrap();
    }
    let mut only = world.at(100).heartbeat(1, 1);
    only.targets = vec![TargetReport {
        target: TargetId(1),
        chain_version: ChainVersion(1),
        state: LocalState::UpToDate,
        used_bytes: 0,
        rank: types::version::ReplicaRank(0),
    }];
    assert_eq!(world.send(&only).unwrap(), FULL);
    assert_eq!(world.at(2300).send(&only).unwrap(), FULL);
    world.at(2600).decide();
    assert_eq!(world.status(1), NodeStatus::Failed);
    // Not even if it arrives after the failure.
    assert_eq!(world.send(&only).unwrap().lease, Duration::ZERO);
    assert_eq!(world.decide(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_report_about_an_older_chain_version_is_ignored() {
    let mut world = World::settled();
    for node in 2..=3 {
        world.at(2000).report(node, LocalState::UpToDate).unwrap();
    }
    world.at(2500).decide();
    assert_eq!(world.states(), [Offline, Serving, Serving]);
    // The node returns without having seen the new map. Its report is about the old version of the
    // chain.
    world
        .report_at(1, 1, LocalState::UpToDate, ChainVersion(1))
        .unwrap();
    world.decide();
    assert_eq!(world.states(), [Offline, Serving, Serving]);
    world.report(1, LocalState::Online).unwrap();
    world.decide();
    assert_eq!(world.states(), [Syncing, Serving, Serving]);
    // The report is outdated again. The target must not count as resynced.
    world
        .report_at(1, 1, LocalState::UpToDate, ChainVersion(1))
        .unwrap();
    world.decide();
    assert_eq!(world.states(), [Syncing, Serving, Serving]);
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_changes_no_chain_before_all_alive_nodes_reported() {
    let mut world = World::settled();
    world.at(10_000);
    world.table = LeaseTable::new(TIMES, world.now, None);
    world.report(1, LocalState::UpToDate).unwrap();
    world.report(2, LocalState::Offline).unwrap();
    assert_eq!(world.at(12_499).decide(), 0);
    world.at(12_400).report(3, LocalState::UpToDate).unwrap();
    assert_eq!(world.decide(), 1);
    assert_eq!(world.states(), [Serving, Offline, Serving]);
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_declares_silent_nodes_failed_after_lease_and_margin() {
    let mut world = World::settled();
    world.at(10_000);
    world.table = LeaseTable::new(TIMES, world.now, None);
    world.at(12_000).report(1, LocalState::UpToDate).unwrap();
    world.report(2, LocalState::UpToDate).unwrap();
    assert_eq!(world.at(12_499).decide(), 0);
    // The first heartbeat of node 3 arrives while it is being declared failed.
    let plan = world.at(12_500).plan();
    assert_eq!(plan.observation.nodes, [(NodeId(3), NodeStatus::Failed)]);
    assert_eq!(
        world.report(3, LocalState::UpToDate).unwrap().lease,
        Duration::ZERO
    );
    apply(&mut world.cluster, &Command::Observe(plan.observation));
    world.table.decided();
    assert_eq!(world.states(), [Serving, Serving, Offline]);
    assert_eq!(world.status(3), NodeStatus::Failed);
}

#[tokio::test(start_paused = true)]
async fn a_first_report_about_an_older_chain_is_unknown_and_changes_nothing_for_a_while() {
    let mut world = World::settled();
    // The chain changes, and then a new leader begins. Node 3 has not got the new map.
    world.report(2, LocalState::Offline).unwrap();
    world.confirm().decide();
    world.at(10_000);
    world.table = LeaseTable::new(TIMES, world.now, None);
    world.report(1, LocalState::UpToDate).unwrap();
    world.report(2, LocalState::Online).unwrap();
    world
        .report_at(3, 1, LocalState::UpToDate, ChainVersion(1))
        .unwrap();
    assert_eq!(world.decide(), 0);
    assert_eq!(world.states(), [Serving, Offline, Serving]);
    let plan = world.plan();
    assert!(plan.next.is_some());
    // When the node has the map, the chain changes again.
    world.at(10_500).report(3, LocalState::UpToDate).unwrap();
    world.decide();
    assert_eq!(world.states(), [Serving, Syncing, Serving]);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_never_fetches_the_map_counts_as_offline_in_the_end() {
    let mut world = World::settled();
    world.report(2, LocalState::Offline).unwrap();
    world.confirm().decide();
    world.at(10_000);
    world.table = LeaseTable::new(TIMES, world.now, None);
    for ms in [10_000, 11_000, 12_000, 12_500] {
        world.at(ms).report(1, LocalState::UpToDate).unwrap();
        world.report(2, LocalState::Offline).unwrap();
        world
            .report_at(3, 1, LocalState::UpToDate, ChainVersion(1))
            .unwrap();
        world.decide();
    }
    assert_eq!(world.states(), [Serving, Offline, Offline]);
}

#[tokio::test(start_paused = true)]
async fn an_alive_node_that_does_not_mention_a_created_target_has_lost_it() {
    let mut world = World::settled();
    let empty = world.at(100).heartbeat(2, 1);
    assert!(world.send(&empty).unwrap().news);
    world.confirm().decide();
    assert_eq!(world.states(), [Serving, Offline, Serving]);
}

#[tokio::test(start_paused = true)]
async fn a_target_that_was_never_reported_serves_until_its_node_fails() {
    let mut world = World::settled();
    Arc::make_mut(&mut world.cluster.routing)
        .targets
        .get_mut(&TargetId(2))
        .unwrap()
        .opened_on = None;
    let empty = world.at(2000).heartbeat(2, 1);
    world.send(&empty).unwrap();
    world.report(1, LocalState::UpToDate).unwrap();
    world.report(3, LocalState::UpToDate).unwrap();
    assert_eq!(world.decide(), 0);
    for node in [1, 3] {
        world.at(4000).report(node, LocalState::UpToDate).unwrap();
    }
    world.at(4500).decide();
    assert_eq!(world.states(), [Serving, Offline, Serving]);
}

#[tokio::test(start_paused = true)]
async fn a_resync_is_known_while_the_node_that_drives_it_lives() {
    let mut world = World::settled();
    let mut heartbeat = world.heartbeat(2, 1);
    heartbeat.resyncs = vec![ResyncReport {
        target: TargetId(3),
        ..ResyncReport::default()
    }];
    world.send(&heartbeat).unwrap();
    assert_eq!(world.table.heard().resyncs(), heartbeat.resyncs);
    world.at(2500).decide();
    assert!(world.table.heard().resyncs().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_waiting_target_waits_until_the_resync_of_another_ends() {
    let mut world = World::settled();
    for node in 2..=3 {
        world.report(node, LocalState::Offline).unwrap();
    }
    world.confirm().decide();
    for node in 2..=3 {
        world.report(node, LocalState::Online).unwrap();
    }
    world.decide();
    assert_eq!(world.states(), [Serving, Syncing, Waiting]);
    // A new chain version in a heartbeat is news. A repetition is not.
    assert!(world.report(1, LocalState::UpToDate).unwrap().news);
    assert!(!world.report(1, LocalState::UpToDate).unwrap().news);
}

/// The simulation found a chain that changed endlessly: the target was taken into the chain before
/// it knew that it was out of service, was reopened because it had missed that, and so on.
#[tokio::test(start_paused = true)]
async fn a_target_that_is_out_comes_back_only_when_it_has_seen_that() {
    let mut world = World::settled();
    let before = world.chain().version;
    world.report(3, LocalState::Offline).unwrap();
    let plan = world.confirm().plan();
    // The target is open again before the decision is applied.
    let early = world.report_at(3, 1, LocalState::Online, before).unwrap();
    assert!(early.news);
    apply(&mut world.cluster, &Command::Observe(plan.observation));
    world.table.decided();
    assert_eq!(world.states()[2], PublicState::Offline);
    assert_eq!(world.decide(), 0);
    assert_eq!(world.states()[2], PublicState::Offline);
    let seen = world.report(3, LocalState::Online).unwrap();
    assert!(seen.news);
    world.decide();
    assert_eq!(world.states()[2], PublicState::Syncing);
}

/// Starts a rotation in which target 1 leaves service.
fn rotate(world: &mut World) {
    let order = [2, 3, 1].map(TargetId).to_vec();
    let chain = CHAIN;
    let actions = [
        Action::SetPreferred { chain, order },
        Action::Rotate { chain },
    ];
    for (request, action) in (10..).zip(actions) {
        let asked = Asked {
            client: ClientId(1),
            request: RequestId(request),
        };
        let done = apply(&mut world.cluster, &Command::Act { action, asked });
        done.accepted().unwrap();
    }
    for node in 1..=3 {
        world.report(node, LocalState::UpToDate).unwrap();
    }
    assert_eq!(world.decide(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_target_steps_down_only_when_another_is_known_to_be_alive() {
    let mut world = World::settled();
    rotate(&mut world);
    world.at(300).report(1, LocalState::Offline).unwrap();
    assert_eq!(world.decide(), 0);
    world.at(400).report(3, LocalState::UpToDate).unwrap();
    assert_eq!(world.decide(), 1);
    assert_eq!(world.states(), [Offline, Serving, Serving]);
}

#[tokio::test(start_paused = true)]
async fn a_target_that_steps_down_while_all_others_die_belongs_to_the_last_serving_set() {
    let mut world = World::settled();
    rotate(&mut world);
    for ms in [300, 1300, 2400] {
        world.at(ms).report(1, LocalState::Offline).unwrap();
        assert_eq!(world.decide(), 0);
        assert!(world.plan().next.unwrap() > world.now);
    }
    assert_eq!(world.at(2500).decide(), 1);
    assert_eq!(world.states(), [LastServing; 3]);
    for ms in [2500, 32_500] {
        world.at(ms).report(1, LocalState::Online).unwrap();
        world.report(2, LocalState::Online).unwrap();
        world.decide();
    }
    assert_eq!(world.chain().head(), Some(TargetId(1)));
}

/// OP16. Found by the seeds 22234, 26367 and 27548 of `--access`: the chain continued with only a
/// disk that had just been lost.
#[tokio::test(start_paused = true)]
async fn a_restarted_node_that_reports_no_target_yet_stays_until_another_one_was_heard() {
    let mut world = World::settled();
    for node in [3, 2, 1] {
        world.now += Duration::from_millis(1);
        let first = world.heartbeat(node, 2);
        world.send(&first).unwrap();
        world.decide();
    }
    assert_eq!(world.states(), [LastServing; 3]);
}
