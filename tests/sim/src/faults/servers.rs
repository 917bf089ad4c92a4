//! Faults of metadata servers that go on running.

use std::time::Duration;

use common::env::Instant;

use super::pick;
use crate::{load, metadata::Metadata, scenario::Load, world::World};

/// Long enough for servers to retire one that they cannot reach (protocol MS7).
const APART: Duration = Duration::from_secs(6);

/// Cuts a server off from all other servers, and from nothing else. So it goes on granting leases
/// while it is retired. Returns when the links are repaired.
pub(super) async fn keep_apart(world: &World) {
    let context = &world.context;
    let Some(name) = world.metadata[pick(world, world.metadata.len())].name() else {
        return;
    };
    (context.log).add(format_args!("{name} is cut off from all other servers"));
    for other in world.metadata.iter().filter_map(Metadata::name) {
        context.network.cut(other, name);
    }
    context.env.sleep(APART).await;
    context.network.join();
}

/// Cuts a server off from some of the other servers, its clients and its store. With all of them,
/// it is as if it hung. The caller repairs the links at this time.
pub(super) fn trouble(world: &World, until: Instant) {
    let (context, server) = (
        &world.context,
        &world.metadata[pick(world, world.metadata.len())],
    );
    let Some(name) = server.name() else {
        return;
    };
    let hangs = pick(world, 3) == 0;
    let [servers, clients, store] = [(); 3].map(|()| hangs || pick(world, 2) == 0);
    let racing = load::races::ALL_CLIENTS * u32::from(world.scenario.load == Load::Servers);
    let mut others: Vec<String> = Vec::new();
    others.extend(
        world
            .metadata
            .iter()
            .filter_map(Metadata::name)
            .filter(|_| servers)
            .map(str::to_owned),
    );
    others.extend(
        (1..=world.scenario.clients + racing)
            .filter(|_| clients)
            .map(load::name),
    );
    others.retain(|other| other != name && (hangs || pick(world, 3) != 0));
    if store && server.database.is_none() {
        let managers = (0..world.scenario.managers)
            .map(crate::manager::name)
            .filter(|_| hangs || pick(world, 2) == 0);
        others.extend(
            world
                .hosts
                .iter()
                .filter_map(|host| host.name().map(str::to_owned))
                .chain(managers),
        );
    }
    context.log.add(format_args!(
        "{name} is cut off from {others:?}, and from its store: {store}"
    ));
    for other in &others {
        let way = if hangs { 0 } else { pick(world, 4) };
        if way != 1 {
            context.network.cut(name, other);
        }
        if way != 2 {
            context.network.cut(other, name);
        }
    }
    if let Some(database) = server.database.as_ref().filter(|_| store) {
        database.cut_for(until.saturating_duration_since(context.env.now()));
    }
}
