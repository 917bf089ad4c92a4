//! A moment in the move of a replica that thousands of random runs can miss (protocol OP4).

use std::time::Duration;

use common::env::{Env, Mistake};
use engine::device::faulty::{Fault, Faults};
use net::{Gone, LinkFaults};
use types::{
    id::NodeId,
    job::{Goal, Scope},
    rpc::mgmtd::StartJob,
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
/// If an old target stays on the disk for ever.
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
    let mut maps = world.routing.subscribe();
    let emptied = maps.wait_for(|map| map.targets.values().all(|it| it.node != DRAINED));
    if env.timeout(LIMIT, emptied).await.is_err() {
        return Err("the drain does not end".to_owned());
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
