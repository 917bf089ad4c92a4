//! Compares the maps of storage nodes with that of the leader, and stops a leader that is behind
//! (protocol RM2).
//!
//! Only what a node says before its map was accepted in this term can stop the leader. Later it has
//! only maps of this leader, so a stolen key gains nothing by claiming another one (AU22).

use std::sync::Arc;

use common::env::Instant;
use types::{
    id::NodeId,
    node::NodeKind,
    rpc::mgmtd::{FollowRoutingRequest, Heartbeat, RoutingNews},
    status::Status,
    version::RoutingVersion,
};

use super::{Manager, Memory};
use crate::state::{cluster::Cluster, lineage::Behind};

impl Manager {
    /// Like `watch_routing`, for a storage node.
    ///
    /// # Errors
    /// Conflict if the map of the leader does not descend from that of the node.
    pub(crate) async fn follow_routing(
        &self,
        request: &FollowRoutingRequest,
        deadline: Instant,
    ) -> Result<RoutingNews, Status> {
        self.membership.check(request.watch.cluster)?;
        let (node, newest) = (request.node, request.newest);
        self.lead(|memory, cluster, _| {
            if cluster.lineage.lacks(cluster.routing.version, newest) {
                let behind = behind(cluster, node, newest.version);
                if !memory.compared.contains(&node) {
                    memory.stop(behind);
                }
                return Err(behind.refusal());
            }
            if cluster.routing.nodes.contains_key(&node) {
                memory.compared.insert(node);
            }
            Ok(())
        })??;
        self.watch_routing(&request.watch, deadline).await
    }

    /// Like `lead`, for work that must not be based on an old map.
    ///
    /// # Errors
    /// NotLeader, and Conflict if this leader is behind.
    pub(crate) fn lead_if_current<T>(
        &self,
        work: impl FnOnce(&mut Memory, &Arc<Cluster>, Instant) -> T,
    ) -> Result<T, Status> {
        self.lead(|memory, cluster, now| match memory.behind {
            Some(behind) => Err(behind.refusal()),
            None => Ok(work(memory, cluster, now)),
        })?
    }
}

fn behind(cluster: &Cluster, node: NodeId, theirs: RoutingVersion) -> Behind {
    let own = cluster.routing.version;
    Behind { node, theirs, own }
}

impl Memory {
    /// Looks at the version in the first heartbeat of a server, which can arrive before its request
    /// for the map. Another manager can apply an entry before the leader does.
    pub(super) fn compare_first(&mut self, cluster: &Cluster, heartbeat: &Heartbeat) {
        let (node, theirs) = (heartbeat.node, heartbeat.routing_version);
        if heartbeat.kind != NodeKind::Mgmtd
            && theirs > cluster.routing.version
            && !self.leases.heard().has_heard(node)
        {
            self.stop(behind(cluster, node, theirs));
        }
    }

    /// Refuses the heartbeat of a storage node while this leader is behind. Other servers need no
    /// lease.
    pub(super) fn check_current(&self, kind: NodeKind) -> Result<(), Status> {
        let behind = self.behind.filter(|_| kind == NodeKind::Storage);
        behind.map_or(Ok(()), |behind| Err(behind.refusal()))
    }

    fn stop(&mut self, behind: Behind) {
        if self.behind.is_none() {
            tracing::error!(
                reason = behind.refusal().message,
                "this manager changes nothing and grants no lease any more"
            );
            self.behind = Some(behind);
        }
    }
}
