//! What all nodes have reported to the leader. A copy shares the reports about targets, so it can
//! be made while heartbeats wait.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use common::{collect::CollectTree as _, env::Instant};
use types::{
    chain::{Chain, ChainTarget},
    id::{DiskId, NodeId, TargetId},
    node::{NodeKind, NodeStatus},
    routing::RoutingInfo,
    rpc::mgmtd::{DiskReport, DiskSpace, LateNode, ResyncReport, SpaceReply},
    target::{LocalState, PublicState, Target},
    version::{ChainVersion, RoutingVersion},
};

use super::{
    node::{Known, NodeLease},
    verdicts::Verdicts,
};
use crate::state::{cluster::Cluster, command::Location};

/// The duration of leases.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaseTimes {
    /// How long a lease lasts after its renewal.
    pub(crate) lease: Duration,
    /// How long after the end of the lease the node is declared failed.
    pub(crate) margin: Duration,
    /// How long the targets of a last serving set that return wait for the others.
    pub(crate) last_serving_wait: Duration,
}

impl LeaseTimes {
    /// Returns how long after its last renewal a node is declared failed at the earliest.
    pub(crate) fn timeout(self) -> Duration {
        self.lease + self.margin
    }
}

/// The last reports of all nodes in this leader's term. Cheap to copy.
#[derive(Clone, Debug)]
pub(crate) struct Heard {
    pub(super) times: LeaseTimes,
    /// When the term began. Earlier renewals are unknown here.
    pub(super) began: Instant,
    pub(super) nodes: BTreeMap<NodeId, NodeLease>,
    pub(crate) verdicts: Arc<Verdicts>,
    /// The targets that an operator has drained while their chains waited for them, with the
    /// versions of these chains (DU5).
    pub(super) given_up: Arc<BTreeMap<TargetId, ChainVersion>>,
}

impl Heard {
    pub(crate) fn new(times: LeaseTimes, began: Instant) -> Self {
        let nodes = BTreeMap::new();
        Self {
            times,
            began,
            nodes,
            verdicts: Arc::default(),
            given_up: Arc::default(),
        }
    }

    /// Returns whether a node has reported to this leader.
    pub(crate) fn has_heard(&self, node: NodeId) -> bool {
        self.nodes.contains_key(&node)
    }

    /// Returns what is known about a node, unless it was declared failed.
    pub(super) fn live(&self, node: NodeId) -> Option<&NodeLease> {
        self.nodes.get(&node).filter(|lease| !lease.lapsed)
    }

    /// Returns what the node of a target has reported about it.
    pub(super) fn known(&self, routing: &RoutingInfo, target: TargetId) -> Option<&Known> {
        self.live(routing.targets.get(&target)?.node)?
            .targets
            .get(&target)
    }

    /// Whether an operator has given up a target, or has replaced its disk.
    pub(super) fn is_gone(&self, routing: &RoutingInfo, id: TargetId) -> bool {
        let target = &routing.targets[&id];
        let mut disks = self.disks_of(target.node).iter();
        self.given_up.get(&id) == Some(&routing.chains[&target.chain].version)
            || disks
                .any(|it| it.disk == target.disk && it.id.is_some() && it.id != target.opened_on)
    }

    /// Returns when a node was last heard from. If never, it could have been when this leader
    /// began.
    pub(crate) fn last_heard(&self, node: NodeId) -> Instant {
        let lease = self.nodes.get(&node);
        lease.map_or(self.began, |lease| lease.renewed)
    }

    /// Whether heartbeats are missing: half a lease is longer than the interval between them.
    pub(super) fn is_silent(&self, now: Instant, node: NodeId) -> bool {
        now > self.last_heard(node) + self.times.lease / 2
    }

    /// A storage node that is alive, and has not reported this version of the map.
    pub(crate) fn lacking(&self, map: &RoutingInfo, version: RoutingVersion) -> Option<NodeId> {
        let nodes = map.nodes.values();
        let alive =
            nodes.filter(|it| it.kind == NodeKind::Storage && it.status == NodeStatus::Alive);
        alive
            .map(|it| it.id)
            .find(|id| self.nodes.get(id).is_none_or(|node| node.map < version))
    }

    /// Returns the disks that a node has reported; none if it has not reported to this leader.
    pub(crate) fn disks_of(&self, node: NodeId) -> &[DiskReport] {
        self.nodes.get(&node).map_or(&[], |lease| &lease.disks)
    }

    /// Returns the nodes that count as alive although heartbeats are missing.
    pub(crate) fn late(&self, now: Instant, routing: &RoutingInfo) -> Vec<LateNode> {
        let nodes = routing.nodes.values();
        let late = nodes.filter(|it| it.status == NodeStatus::Alive && self.is_silent(now, it.id));
        late.map(|node| {
            let silent = now.saturating_duration_since(self.last_heard(node.id));
            LateNode {
                node: node.id,
                silent_ms: u64::try_from(silent.as_millis()).unwrap_or(u64::MAX),
            }
        })
        .collect()
    }

    /// Returns the nodes that run again and are not taken back yet, with the rest of their pauses
    /// (M12).
    pub(crate) fn held_back(&self, now: Instant) -> BTreeMap<NodeId, Duration> {
        let running = self
            .nodes
            .iter()
            .filter(|(id, _)| !self.is_silent(now, **id));
        running
            .filter_map(|(id, lease)| Some((*id, lease.back_at?.saturating_duration_since(now))))
            .collect_tree()
    }

    /// Returns the resyncs that alive nodes have reported.
    pub(crate) fn resyncs(&self) -> Vec<ResyncReport> {
        let live = self.nodes.values().filter(|lease| !lease.lapsed);
        live.flat_map(|lease| lease.resyncs.iter().cloned())
            .collect()
    }

    /// Returns the targets that count as Offline because they are set aside.
    fn kept_out(&self, routing: &RoutingInfo) -> Vec<TargetId> {
        let members = routing.chains.values().flat_map(|chain| {
            chain
                .targets
                .iter()
                .filter(|it| self.verdicts.keeps_out(routing, chain, it))
        });
        members.map(|member| member.id).collect()
    }

    /// Returns the local state of each target that is valid now.
    pub(crate) fn local_states(
        &self,
        now: Instant,
        routing: &RoutingInfo,
    ) -> Vec<(TargetId, LocalState)> {
        let states = routing.chains.values().flat_map(|chain| {
            chain.targets.iter().map(|target| {
                let state = self.local_state(now, routing, chain, target);
                (target.id, state.unwrap_or(LocalState::Offline))
            })
        });
        states.collect()
    }

    /// Returns the targets that are open on a disk that is not yet in the map.
    pub(super) fn newly_opened(&self, routing: &RoutingInfo) -> Vec<(TargetId, DiskId)> {
        let open = |target: &Target| {
            let lease = self.nodes.get(&target.node)?;
            let disk = lease.disks.iter().find(|disk| disk.disk == target.disk)?.id;
            let disk = disk.filter(|disk| target.opened_on != Some(*disk))?;
            let (state, _) = lease.targets.get(&target.id)?.state?;
            let news = state.is_alive() && Cluster::may_open_on(routing, target, disk);
            news.then_some((target.id, disk))
        };
        routing.targets.values().filter_map(open).collect()
    }

    /// Returns the local state of a target that is valid now, or the time at which it will be known
    /// at the latest.
    pub(super) fn local_state(
        &self,
        now: Instant,
        routing: &RoutingInfo,
        chain: &Chain,
        member: &ChainTarget,
    ) -> Result<LocalState, Instant> {
        let (id, public) = (member.id, member.state);
        let Some(target) = routing.targets.get(&id) else {
            return Ok(LocalState::Offline);
        };
        let Some(lease) = self.live(target.node) else {
            return Ok(LocalState::Offline);
        };
        match lease.targets.get(&id).map(|known| known.state) {
            // The target was open before it knew that it is out of service. It may come back only
            // when it has seen that. Otherwise it could be taken into the chain at one version
            // while it still uses another one, leave, and be taken in again.
            Some(Some((_, version)))
                if public == PublicState::Offline && version < chain.version =>
            {
                Ok(LocalState::Offline)
            }
            Some(Some((state, _))) => Ok(state),
            Some(None) => {
                let in_service = matches!(public, PublicState::Serving | PublicState::Syncing);
                let known_at = lease.since + self.times.timeout();
                if in_service && now < known_at {
                    Err(known_at)
                } else {
                    Ok(LocalState::Offline)
                }
            }
            None if public == PublicState::Serving && target.opened_on.is_none() => {
                Ok(LocalState::UpToDate)
            }
            None => Ok(LocalState::Offline),
        }
    }

    /// Returns the space that each target used when its node reported last.
    pub(crate) fn target_bytes(&self, routing: &RoutingInfo) -> BTreeMap<TargetId, u64> {
        let reported = routing.targets.values().filter_map(|target| {
            Some((
                target.id,
                self.nodes.get(&target.node)?.targets.get(&target.id)?.bytes,
            ))
        });
        reported.collect()
    }

    /// Returns whether a target has rebuilt its shards for the present version of its chain
    /// (protocol EC8).
    pub(crate) fn is_rebuilt(
        &self,
        routing: &RoutingInfo,
        chain: &Chain,
        member: &ChainTarget,
    ) -> bool {
        let is_opened = routing
            .targets
            .get(&member.id)
            .is_some_and(|it| it.opened_on.is_some());
        let state = self.known(routing, member.id).and_then(|known| known.state);
        member.state == PublicState::Waiting
            && is_opened
            && state == Some((LocalState::UpToDate, chain.version))
    }

    /// Returns the removed targets that their nodes have deleted.
    pub(crate) fn deleted(&self, cluster: &Cluster) -> Vec<TargetId> {
        let deleted = cluster.jobs.leftovers.iter().filter(|(id, left)| {
            let lease = self.nodes.get(&left.location.node);
            lease.is_some_and(|lease| lease.deleted.contains(id))
        });
        deleted.map(|(id, _)| *id).collect()
    }

    /// Returns the space of the nodes that are alive, and what else they have reported, without the
    /// states of targets.
    pub(crate) fn space(&self, now: Instant, cluster: &Cluster) -> SpaceReply {
        let mut reply = SpaceReply::default();
        // The number of targets is not used: a chain has one more while one of them is replaced.
        // The typical chain counts, so that a replica that an operator adds to one chain does not
        // shrink the whole cluster.
        let chains = cluster
            .routing
            .chains
            .values()
            .filter(|chain| chain.group().is_none());
        let mut replicas: Vec<u32> = chains.map(|chain| cluster.replicas_of(chain)).collect();
        replicas.sort_unstable();
        reply.replicas = replicas
            .get(replicas.len() / 2)
            .copied()
            .unwrap_or(1)
            .max(1);
        let nodes = cluster.routing.nodes.values();
        for node in nodes.filter(|node| node.status == NodeStatus::Alive) {
            for disk in self.disks_of(node.id) {
                let space = DiskSpace {
                    node: node.id,
                    disk: disk.disk,
                    capacity_bytes: disk.capacity_bytes,
                    used_bytes: disk.used_bytes,
                    failure: disk.failure.clone(),
                    times: disk.times,
                };
                if node.kind != NodeKind::Storage {
                    reply.server_disks.push(space);
                    continue;
                }
                if disk.failure.is_none() {
                    // A drained disk takes no new data, so it counts only with what it still has.
                    let is_drained = cluster.jobs.is_drained(Location {
                        node: node.id,
                        disk: disk.disk,
                    });
                    let capacity = if is_drained {
                        disk.used_bytes
                    } else {
                        disk.capacity_bytes
                    };
                    // The numbers come from the network, so the sums must not overflow.
                    reply.capacity_bytes = reply.capacity_bytes.saturating_add(capacity);
                    reply.used_bytes = reply.used_bytes.saturating_add(disk.used_bytes);
                }
                reply.disks.push(space);
            }
        }
        reply.resyncs = self.resyncs();
        reply.set_aside = self.kept_out(&cluster.routing);
        reply.late = self.late(now, &cluster.routing);
        reply
    }
}
