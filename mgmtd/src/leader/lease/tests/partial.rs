//! Parts that work only halfway.

use types::rpc::mgmtd::{DiskTimes, Probe};

use super::*;

const HEALTHY: DiskTimes = DiskTimes {
    median_micros: Some(200),
    oldest_micros: 0,
    stalled_micros: 0,
    work_per_second: 100,
};
const STALLED: DiskTimes = DiskTimes {
    stalled_micros: 5_000_000,
    ..HEALTHY
};
const SLOW: DiskTimes = DiskTimes {
    median_micros: Some(50_000),
    ..HEALTHY
};

/// Lets all nodes probe each other, follow the map and step down for some seconds. Returns how many
/// have stepped down.
fn run(
    world: &mut World,
    seconds: u32,
    is_cut: impl Fn(u32, u32) -> bool,
    disks: &[DiskTimes],
) -> usize {
    let (nodes, mut steps) = (
        Vec::from_iter(world.cluster.routing.nodes.keys().map(|id| id.0)),
        0,
    );
    for _ in 0..2 * seconds {
        world.now += Duration::from_millis(500);
        for &node in &nodes {
            let asked = world
                .table
                .stepping_down(NodeId(node), &world.cluster.routing)
                .count();
            steps += asked;
            let state = match world.chain().state_of(TargetId(node.into())) {
                _ if asked > 0 => LocalState::Offline,
                Some(Serving | Syncing) => LocalState::UpToDate,
                _ => LocalState::Online,
            };
            let mut heartbeat = world.heartbeat_with_all(node, 1, state);
            heartbeat.disks[0].times = disks.get(node as usize - 1).copied().unwrap_or(HEALTHY);
            heartbeat.probes.extend(nodes.iter().map(|&peer| {
                let (age_ms, result) = if is_cut(node, peer) {
                    (250, Err(4))
                } else {
                    (0, Ok(300))
                };
                Probe {
                    peer: NodeId(peer),
                    age_ms,
                    result,
                }
            }));
            world.send(&heartbeat).unwrap();
        }
        world
            .table
            .judge(world.now, &world.cluster.routing, Duration::from_secs(10));
        // The other nodes have been heard since a target has stepped down.
        world.now += Duration::from_millis(1);
        for lease in world.table.heard.nodes.values_mut() {
            lease.renewed = world.now;
        }
        world.decide();
    }
    steps
}

fn intact(_: u32, _: u32) -> bool {
    false
}

/// Checks protocol GR3, GR4 and GR6.
#[tokio::test(start_paused = true)]
async fn only_the_broken_end_of_failed_probes_is_set_aside() {
    let faults: [fn(u32, u32) -> bool; 3] = [
        |from, _| from == 1,
        |_, to| to == 1,
        |from, to| from == 1 || to == 1,
    ];
    let mut world = World::of_size(4, 1);
    for (is_cut, probation) in faults.into_iter().zip([10, 40, 160]) {
        assert_eq!(run(&mut world, 90, is_cut, &[]), 1);
        assert_eq!(
            Vec::from_iter(world.table.heard.verdicts.parts.keys()),
            [&Part::Node(NodeId(1))]
        );
        run(&mut world, probation - 1, intact, &[]);
        assert_eq!(world.states(), [Offline, Serving, Serving]);
        run(&mut world, 3, intact, &[]);
        assert_eq!(world.states(), [Serving; 3]);
    }
}

/// Checks protocol GR12.
#[tokio::test(start_paused = true)]
async fn a_chain_is_reordered_around_a_cut_link() {
    for (cut, steps, serving) in [
        ([1, 3], 0, &[1, 2, 3][..]),
        ([1, 2], 1, &[1, 3, 2]),
        ([2, 3], 1, &[1, 2]),
    ] {
        let mut world = World::of_size(4, 1);
        assert_eq!(
            run(
                &mut world,
                90,
                |from, to| [from.min(to), from.max(to)] == cut,
                &[]
            ),
            steps
        );
        assert_eq!(
            Vec::from_iter(world.chain().serving().map(|id| id.0)),
            serving
        );
    }
}

/// Checks protocol GR5.
#[tokio::test(start_paused = true)]
async fn no_verdicts_take_the_last_target_or_soon_leave_only_one() {
    for faults in 0..1_u32 << 9 {
        let mut world = World::of_size(6, 1);
        let has = |from: u32, to: u32| from.max(to) <= 3 && faults >> (3 * from + to - 4) & 1 == 1;
        let disks = [1, 2, 3].map(|node| if has(node, node) { STALLED } else { HEALTHY });
        let mut steps = 0;
        for second in 0..35 {
            steps += run(&mut world, 1, has, &disks);
            assert!(
                world.chain().serving().count() > usize::from(second < 30),
                "{faults:b}"
            );
        }
        assert!(steps <= 2, "{faults:b}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_disk_is_set_aside_until_its_chain_needs_it_and_a_busy_one_never() {
    let mut world = World::of_size(4, 1);
    let busy = DiskTimes {
        work_per_second: 50_000,
        ..SLOW
    };
    assert_eq!(run(&mut world, 90, intact, &[busy]), 0);
    assert_eq!(run(&mut world, 29, intact, &[SLOW, SLOW]), 0);
    assert_eq!(
        run(&mut world, 90, intact, &[SLOW, SLOW]),
        0,
        "only one good target would remain"
    );
    assert_eq!(run(&mut world, 5, intact, &[SLOW]), 1);
    assert_eq!(run(&mut world, 5, intact, &[SLOW, STALLED]), 1);
    assert_eq!(world.states(), [Serving, Offline, Serving]);
}

#[tokio::test(start_paused = true)]
async fn one_witness_sets_no_other_node_aside() {
    let mut world = World::of_size(5, 1);
    assert_eq!(run(&mut world, 90, |from, to| from == 4 && to <= 3, &[]), 0);
}
