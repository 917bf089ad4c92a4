//! Moments in the move of a replica that thousands of random runs can miss (protocol OP3 and OP4).

use std::time::Duration;

use common::env::{Env, Mistake};
use engine::device::faulty::{Fault, Faults};
use net::{Gone, LinkFaults};
use types::{
    id::NodeId,
    job::{Goal, Scope},
    routing::RoutingInfo,
    rpc::mgmtd::StartJob,
    target::PublicState,
};

use crate::{
    host::End,
    operator::{ask, until_idle},
    run::runtime,
    scenario::{Load, Operator, Scenario},
    world::World,
};

const DRAINED: NodeId = NodeId(1);
/// Longer than the drain takes.
const LIMIT: Duration = Duration::from_secs(120);
/// Longer than the managers keep a removed target, and than a few heartbeats take.
const DELETED: Duration = Duration::from_secs(6);

/// Drains a node. Its disk hangs while it deletes its last target, and then it loses its power.
///
/// # Errors
/// If an old target is resynced, or stays on the disk for ever.
pub fn interrupted_deletion(seed: u64, mistake: Option<Mistake>) -> Result<(), String> {
    runtime(seed).block_on(async {
        let env = Env::seeded_with(seed, mistake);
        let scenario = Scenario {
            storage: 4,
            replicas: 3,
            chains: 4,
            operator: Operator::Undisturbed,
            links: LinkFaults::default(),
            ..Scenario::calm(&env, Load::Chunks)
        };
        let mut world = World::start(&env, scenario).await?;
        let result = drain(&env, &mut world).await;
        world.context.network.remove_all();
        result
    })
}

async fn drain(env: &Env, world: &mut World) -> Result<(), String> {
    until_idle(world).await?;
    ask::<StartJob>(world, &Goal::Drain(Scope::node(DRAINED))).await?;
    let (mut maps, mut has_returned) = (world.routing.subscribe(), false);
    let emptied = maps.wait_for(|map| {
        let states = old_states(map);
        let is_back = |it| !matches!(it, PublicState::Serving | PublicState::Offline);
        has_returned = states.iter().copied().any(is_back);
        has_returned || states.is_empty()
    });
    if env.timeout(LIMIT, emptied).await.is_err() {
        return Err("the drain does not end".to_owned());
    }
    if has_returned {
        return Err("an old target is resynced".to_owned());
    }
    let host = &mut world.hosts[0];
    host.set_disk_faults(Faults {
        write: Fault::Hang,
        ..Faults::default()
    });
    env.sleep(DELETED).await;
    host.end(End::PowerLost, Gone::Silent);
    host.start().await?;
    until_idle(world).await
}

fn old_states(map: &RoutingInfo) -> Vec<PublicState> {
    let old = map.targets.values().filter(|it| it.node == DRAINED);
    old.filter_map(|it| map.chains.get(&it.chain)?.state_of(it.id))
        .collect()
}
