//! Checks W10 and S2: when all targets of a chain serve and no update is in progress, they have the
//! same chunks in the same versions with the same content, and no version is pending.
//!
//! The exception is a marker that is pending at the head. Its metadata server has died during a
//! seal, and the file has been closed since, so that no server repeats it. No stack relies on such
//! a marker (protocol LY4).

use types::{
    chunk::{ChunkId, ChunkMeta},
    id::{InodeId, TargetId},
    routing::RoutingInfo,
};

use crate::world::World;

/// More chunks than any target of a simulation has.
const LIST_MAX: usize = 10_000;

pub(crate) fn check(world: &World) -> Vec<String> {
    let map = world.routing.current();
    let mut violations = Vec::new();
    for chain in map.chains.values() {
        let head = chain.head().map(|it| chunks_of(world, &map, it));
        let abandoned = head.into_iter().flatten().flatten();
        let abandoned =
            abandoned.filter(|it| it.id == ChunkId::marker(it.id.inode) && it.pending.is_some());
        let abandoned = Vec::from_iter(abandoned.map(|it| it.id));
        let held = chain.targets.iter().map(|target| {
            let chunks = chunks_of(world, &map, target.id).map(|chunks| {
                let compared = chunks.iter().filter(|it| !abandoned.contains(&it.id));
                Vec::from_iter(compared.map(shared))
            });
            (target.id, chunks)
        });
        let held: Vec<_> = held.collect();
        for (target, chunks) in &held {
            let (first, expected) = &held[0];
            if chunks != expected {
                violations.push(format!(
                    "chain {}: targets {first} and {target} differ:\n    {expected:?}\n    {chunks:?}",
                    chain.id
                ));
            }
        }
    }
    violations
}

fn chunks_of(world: &World, map: &RoutingInfo, target: TargetId) -> Result<Vec<ChunkMeta>, String> {
    let node = map.targets.get(&target).map(|target| target.node.0);
    let host = world
        .hosts
        .iter()
        .zip(1..)
        .find(|(_, id)| Some(*id) == node);
    let engine = host.and_then(|(host, _)| host.engine());
    let engine = engine.ok_or_else(|| format!("target {target} has no host that runs"))?;
    let first = ChunkId {
        inode: InodeId(0),
        index: 0,
    };
    let listed = engine.list(target, first, LIST_MAX);
    listed.map_err(|error| error.to_string())
}

/// The properties of a chunk that must be equal on all replicas.
pub fn shared(meta: &ChunkMeta) -> String {
    let content = meta.exists.then_some((meta.length, meta.checksum));
    let pending = meta.pending.as_ref().map(|pending| pending.update_version);
    format!(
        "{} v{} {content:?} pending {pending:?}",
        meta.id, meta.commit_version.0
    )
}
