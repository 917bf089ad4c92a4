//! Deletes the data of targets that were removed from their chains (protocol OP4).
//!
//! **A target is deleted only if the reply to a heartbeat names it.** That the map lacks it is not
//! enough, because the managers may have been started from an old copy.

use std::sync::Arc;

use common::{env::Mistake, shutdown::ShutdownSignal};
use engine::Engine;
use types::id::TargetId;

use crate::node::Node;

/// The named targets that this node does not use any more, each with the engine of its disk if that
/// works.
fn named(node: &Node) -> Vec<(TargetId, Engine)> {
    let ((version, mut named), map) = (node.unwanted.borrow().clone(), node.routing.current());
    if node.env.makes_mistake(Mistake::DeleteUnlisted) {
        for disk in node.disks().iter() {
            let stored = disk.engine().map(Engine::targets).unwrap_or_default();
            named.extend(stored.into_iter().map(|id| (id, disk.index)));
        }
    }
    // With an older map, this node could still create one of them.
    let is_unused =
        |id| map.version >= version && !map.targets.contains_key(&id) && node.target(id).is_none();
    let disks = node.disks();
    let found = named.into_iter().filter_map(|(id, index)| {
        let disk = disks
            .iter()
            .find(|disk| disk.index == index && disk.failure().is_none())?;
        Some((id, disk.engine().ok().filter(|_| is_unused(id))?.clone()))
    });
    found.collect()
}

/// The named targets that are gone, for the heartbeat.
pub(crate) fn deleted(node: &Node) -> Vec<TargetId> {
    // A target is gone from the engine before that is durable. If the node died then, it would keep
    // the target for ever.
    let idle = node.deleting.try_lock();
    if idle.is_err() && !node.env.makes_mistake(Mistake::ReportDeletionEarly) {
        return Vec::new();
    }
    let gone = named(node)
        .into_iter()
        .filter(|(id, engine)| engine.chain_of(*id).is_none());
    gone.map(|(id, _)| id).collect()
}

/// Deletes the named targets, until shutdown. After a failure, the next reply names the target
/// again.
pub(crate) async fn run(node: Arc<Node>, mut end: ShutdownSignal) {
    let mut unwanted = node.unwanted.subscribe();
    let deleting = async {
        while unwanted.changed().await.is_ok() {
            // The list is read again after each target, because its chain may have lost a replica
            // meanwhile.
            let first = || {
                named(&node)
                    .into_iter()
                    .find(|(id, engine)| engine.chain_of(*id).is_some())
            };
            while let Some((id, engine)) = first() {
                let _deleting = node.deleting.lock().await;
                let (target, bytes) = (id.0, engine.used_by(id));
                if let Err(error) = engine.remove_target(id).await {
                    tracing::warn!(target, %error, "cannot delete a removed target yet");
                    break;
                }
                tracing::info!(target, bytes, "the data of a removed target is deleted");
            }
        }
    };
    tokio::select! {
        () = deleting => {}
        () = end.wait() => {}
    }
}
