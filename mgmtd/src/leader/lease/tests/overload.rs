//! What keeps an overload from feeding itself (protocol M10 to M12, S6, S7).

use types::{
    chunk::ContentDigest,
    target::{
        LocalState::{Online, UpToDate},
        PublicState::{LastServing, Offline, Serving, Syncing, Waiting},
    },
};

use super::*;
use crate::leader::lease::chains::{START_PERIOD, STARTS_MAX};

impl World {
    /// These nodes send their heartbeats until `end`, and the leader's loop runs.
    fn run(&mut self, nodes: impl Iterator<Item = u32> + Clone, end: u64) -> &mut Self {
        while self.now < self.start + Duration::from_millis(end) {
            self.now += ROUND_INTERVAL;
            for node in nodes.clone() {
                self.report_all(node, 1, UpToDate).unwrap();
            }
            self.table.note_round(self.now);
            self.decide();
        }
        self
    }

    fn failed(&self) -> usize {
        let nodes = self.cluster.routing.nodes.values();
        nodes
            .filter(|node| node.status == NodeStatus::Failed)
            .count()
    }

    fn count(&self, state: PublicState) -> usize {
        let members = self
            .cluster
            .routing
            .chains
            .values()
            .flat_map(|it| &it.targets);
        members.filter(|it| it.state == state).count()
    }

    fn elapsed_ms(&self) -> u64 {
        u64::try_from((self.now - self.start).as_millis()).unwrap()
    }

    /// Node 3 is silent until it is declared failed, and then runs until it is taken back. Returns
    /// both times in milliseconds.
    fn flap(&mut self) -> [u64; 2] {
        [(2, NodeStatus::Failed), (3, NodeStatus::Alive)].map(|(last, status)| {
            let begin = self.elapsed_ms();
            while self.status(3) != status {
                self.run(1..=last, self.elapsed_ms() + 1);
            }
            self.elapsed_ms() - begin
        })
    }
}

/// Checks protocol M10.
#[tokio::test(start_paused = true)]
async fn a_heartbeat_may_omit_targets_only_while_the_leader_knows_them() {
    let mut world = World::settled();
    let changes = |world: &mut World, boot, since| {
        let mut heartbeat = world.heartbeat(3, boot);
        heartbeat.changes_since = Some(HeartbeatNumber(since));
        world.send(&heartbeat).map_err(|status| status.code)
    };
    assert_eq!(changes(&mut world, 1, 1), Ok(FULL));
    assert_eq!(world.confirm().decide(), 0);
    assert_eq!(changes(&mut world, 1, 9), Err(StatusCode::Conflict));
    assert_eq!(changes(&mut world, 2, 1), Err(StatusCode::Conflict));
    assert_eq!(world.run(1..=2, 3000).failed(), 1);
    assert_eq!(changes(&mut world, 1, 2), Err(StatusCode::Conflict));
    world.table = LeaseTable::new(TIMES, world.now, None);
    assert_eq!(changes(&mut world, 1, 2), Err(StatusCode::Conflict));
}

/// Checks protocol M10.
#[tokio::test(start_paused = true)]
async fn the_chains_are_not_looked_at_without_news() {
    let mut world = World::settled();
    for _ in 0..20 {
        world.now += ROUND_INTERVAL;
        (1..=3).for_each(|node| assert_eq!(world.report(node, UpToDate), Ok(FULL)));
        assert!(!world.table.begin(world.now, &world.cluster).has_work());
    }
}

/// Checks protocol M11.
#[tokio::test(start_paused = true)]
async fn a_manager_that_was_late_waits_for_a_whole_timeout_of_its_own() {
    let mut world = World::settled();
    world.run(1..=3, 1000).at(6000);
    assert_eq!(world.run(1..=1, 8500).failed(), 0);
    assert_eq!(world.run(1..=1, 8750).failed(), 2);
}

/// Checks protocol M11.
#[tokio::test(start_paused = true)]
async fn many_silent_nodes_get_more_time_and_one_rack_of_three_does_not() {
    let mut world = World::of_size(30, 1);
    assert_eq!(world.run(1..=20, 2500).failed(), 10);
    let mut world = World::of_size(30, 1);
    assert_eq!(world.run(1..=19, 19_750).failed(), 0);
    assert_eq!(world.run(1..=19, 20_000).failed(), 11);
    let mut world = World::of_size(30, 1);
    world.run(4..=10, 15_000).run(1..=30, 30_000);
    assert_eq!(
        (world.failed(), world.chain().version),
        (0, ChainVersion(1))
    );
}

/// Checks protocol M12.
#[tokio::test(start_paused = true)]
async fn a_node_that_keeps_failing_is_given_up_later_and_taken_back_later() {
    let mut world = World::settled();
    let times: Vec<[u64; 2]> = (0..6).map(|_| world.flap()).collect();
    let expected = [
        [2500, 250],
        [2500, 250],
        [5000, 1250],
        [7500, 2250],
        [10_000, 4250],
        [12_500, 8250],
    ];
    assert_eq!(times, expected);
    world.run(1..=3, world.elapsed_ms() + 61_000);
    assert_eq!(world.flap(), [2500, 250]);
}

/// Checks protocol M12.
#[tokio::test(start_paused = true)]
async fn a_node_that_a_chain_needs_is_taken_back_at_once() {
    let mut world = World::settled();
    for _ in 0..5 {
        world.run(3..=3, world.elapsed_ms() + 21_000);
        assert_eq!(
            world.run(0..0, world.elapsed_ms() + 21_000).states()[2],
            LastServing
        );
        assert_eq!(
            world.run(3..=3, world.elapsed_ms() + 1).states()[2],
            Serving
        );
    }
}

/// Checks protocol S6.
#[tokio::test(start_paused = true)]
async fn targets_that_have_served_last_return_together_if_their_digests_are_equal() {
    for (digests, expected) in [
        ([Some(7), Some(7), Some(7)], [Serving, Serving, Serving]),
        ([Some(7), Some(8), Some(7)], [Serving, Syncing, Serving]),
        ([None, None, None], [Serving, Syncing, Waiting]),
    ] {
        let mut world = World::settled();
        assert_eq!(world.run(0..0, 2500).states(), [LastServing; 3]);
        for (node, digest) in (1..).zip(digests) {
            let mut heartbeat = world.heartbeat_with_all(node, 2, Online);
            let digest = digest.map(|byte| (TargetId(node.into()), ContentDigest([byte; 16])));
            heartbeat.digests = Vec::from_iter(digest);
            world.send(&heartbeat).unwrap();
        }
        world.decide();
        assert_eq!(world.states(), expected);
    }
}

/// Checks protocol S7.
#[tokio::test(start_paused = true)]
async fn only_some_resyncs_of_a_node_start_together() {
    let mut world = World::of_size(3, 100);
    assert_eq!(world.run(1..=2, 2500).count(Offline), 100);
    let mut steps = vec![(0, world.now)];
    while world.elapsed_ms() < 25_000 {
        world.report_all(3, 2, Online).unwrap();
        let count = world.run(1..=2, world.elapsed_ms() + 1).count(Syncing);
        steps.push((count, world.now));
    }
    steps.dedup_by_key(|(count, _)| *count);
    let counts: Vec<usize> = steps.iter().map(|(count, _)| *count).collect();
    assert_eq!(counts, [0, STARTS_MAX, 2 * STARTS_MAX, 3 * STARTS_MAX, 100]);
    assert!(
        steps[1..]
            .windows(2)
            .all(|it| it[1].1 >= it[0].1 + START_PERIOD)
    );
}
