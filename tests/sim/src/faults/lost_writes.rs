//! All storage nodes lose power, and one disk returns without its last synced writes, before the
//! others (protocol DU4, DU5).
//!
//! No other fault begins meanwhile: together with the loss of the good replicas, this one would
//! lose data in any system.

use std::time::Duration;

use types::{chain::Chain, id::NodeId, routing::RoutingInfo, target::PublicState};

use super::{CERTAIN_LIMIT, gone, pick};
use crate::{host::End, world::World};

/// The disk loses the writes of this period.
const LOST: Duration = Duration::from_secs(1);
/// The longest time for which its node runs alone.
const ALONE_MAX: Duration = Duration::from_secs(3);
/// How often the map is read while the managers are waited for, and how many times at most.
const LOOKS: (Duration, u32) = (Duration::from_millis(200), 300);

/// Injects the fault, and returns when the chains serve again.
///
/// # Errors
/// If a node does not start again, or the chains do not.
pub(super) async fn inject(world: &mut World) -> Result<(), String> {
    // An old disk would bring back targets that were deleted.
    if world.scenario.has_operator() || !is_whole(world).await {
        return Ok(());
    }
    let (env, index) = (world.context.env.clone(), pick(world, world.hosts.len()));
    let (device, store) = world.hosts[index].snapshot();
    env.sleep(LOST).await;
    if !is_whole(world).await {
        return Ok(());
    }
    world
        .context
        .log
        .add(format_args!("all storage nodes lose power"));
    for other in 0..world.hosts.len() {
        let gone = gone(world);
        world.hosts[other].end(End::PowerLost, gone);
    }
    let map = until_all(world, |chain| chain.head().is_none()).await?;
    // Lost heartbeats may have taken the others out just before.
    let node = NodeId(world.hosts[index].id());
    if map
        .chains
        .values()
        .all(|chain| has_other_replica(&map, chain, node))
    {
        world
            .context
            .log
            .add(format_args!("disk {} loses synced writes", index + 1));
        world.hosts[index].revert(device, store);
    }
    world.hosts[index].start().await?;
    env.sleep(Duration::from_micros(
        env.random_below(ALONE_MAX.as_micros() as u64),
    ))
    .await;
    for host in world.hosts.iter_mut().filter(|host| !host.is_running()) {
        host.start().await?;
    }
    until_all(world, |chain| chain.head().is_some())
        .await
        .map(drop)
}

/// Whether all nodes are ready, and all targets serve.
async fn is_whole(world: &World) -> bool {
    let Some(map) = world.fresh_map(CERTAIN_LIMIT).await else {
        return false;
    };
    let mut targets = map.chains.values().flat_map(|chain| &chain.targets);
    targets.all(|target| target.state == PublicState::Serving)
        && world.hosts.iter().all(|host| host.obstacle().is_none())
}

fn has_other_replica(map: &RoutingInfo, chain: &Chain, node: NodeId) -> bool {
    let mut set = chain
        .targets
        .iter()
        .filter(|it| it.state == PublicState::LastServing);
    set.any(|target| map.node_of(target.id).is_some_and(|other| other.id != node))
}

async fn until_all(world: &World, holds: fn(&Chain) -> bool) -> Result<RoutingInfo, String> {
    for _ in 0..LOOKS.1 {
        let map = world.fresh_map(CERTAIN_LIMIT).await;
        if let Some(map) = map.filter(|map| map.chains.values().all(holds)) {
            return Ok(map);
        }
        world.context.env.sleep(LOOKS.0).await;
    }
    Err("the chains have not followed a loss of power of all storage nodes".to_owned())
}
