//! When a process gets the id of a node (protocol M13).
//!
//! A process with the lock of the holder gets it at once, because the holder has ended. Any other
//! one may run beside the holder, on a copy of its data. It waits until the node is silent and was
//! declared failed, so the two never have a lease at the same time.

use std::collections::VecDeque;

use common::env::Instant;
use types::{
    access::without_key,
    claim::{Claim, ClaimReply, NodeHolder},
    id::{BootId, NodeId},
    node::{Node, NodeKind, NodeStatus},
    routing::RoutingInfo,
    rpc::mgmtd::Heartbeat,
    status::{Status, StatusCode},
    version::HeartbeatNumber,
};

use super::LeaseTable;
use crate::state::{cluster::Cluster, command::Command};

/// See `Processes::boots`.
const BOOTS_REMEMBERED: usize = 16;

/// What a leader remembers about the processes of one node.
#[derive(Debug, Default)]
pub(super) struct Processes {
    /// The last ones, newest first by their first requests. This decides while the map names no
    /// holder.
    boots: VecDeque<BootId>,
    /// The last claim that went into the log, and when.
    proposed: Option<(Claim, Instant)>,
    /// The holder that a claim in the log replaces although it may still run, and until when it is
    /// refused.
    leaving: Option<(Option<NodeHolder>, Instant)>,
}

impl Processes {
    pub(super) fn note(&mut self, boot: BootId) {
        if !self.boots.contains(&boot) {
            self.boots.push_front(boot);
            self.boots.truncate(BOOTS_REMEMBERED);
        }
    }
}

/// The node of a claim. Raft decides which processes are managers.
fn claimed_node<'a>(claim: &Claim, cluster: &'a Cluster) -> Option<&'a Node> {
    let node = cluster.routing.nodes.get(&claim.node)?;
    (node.kind == claim.kind && node.kind != NodeKind::Mgmtd).then_some(node)
}

/// Whether the sender was answered before, and the map has another address. Then another process
/// has registered since, perhaps under an earlier leader.
fn has_lost_its_address(heartbeat: &Heartbeat, routing: &RoutingInfo) -> bool {
    let is_own = |it: &String| {
        heartbeat
            .addresses
            .iter()
            .any(|own| without_key(own) == without_key(it))
    };
    let listed = routing
        .nodes
        .get(&heartbeat.node)
        .and_then(|node| node.addresses.first());
    heartbeat.changes_since.is_some() && listed.is_some_and(|it| !is_own(it))
}

impl LeaseTable {
    /// Returns the entry that grants a claim, if one is needed and possible now.
    pub(crate) fn claim(
        &mut self,
        now: Instant,
        claim: &Claim,
        cluster: &Cluster,
    ) -> Option<Command> {
        let node = claimed_node(claim, cluster)?;
        let processes = self.processes.entry(node.id).or_default();
        processes.note(claim.boot);
        let timeout = self.heard.times.timeout();
        // With a slow disk, each repetition would delay all later entries.
        let is_proposed = processes
            .proposed
            .is_some_and(|(it, at)| it == *claim && now < at + timeout);
        let (holder, known) = (node.holder, self.heard.nodes.get(&node.id));
        let is_held = holder.is_some_and(|it| it.boot == claim.boot);
        if is_held || is_proposed || holder.map(|it| it.since) != claim.replaces {
            return None;
        }
        let needs_failure = match holder {
            Some(holder) => holder.lock != claim.lock,
            None => known.is_none_or(|it| it.boot != claim.boot),
        };
        if needs_failure {
            if now < self.heard.last_heard(node.id) + timeout {
                return None;
            }
            if node.status == NodeStatus::Alive || self.heard.live(node.id).is_some() {
                self.claimed.insert(node.id);
                return None;
            }
            processes.leaving = Some((holder, now + 2 * timeout));
        }
        processes.proposed = Some((*claim, now));
        Some(Command::Claim {
            claim: *claim,
            needs_failure,
        })
    }

    /// The reply to a claim, after its entry was applied if it has one.
    pub(crate) fn claim_reply(&self, claim: &Claim, cluster: &Cluster) -> ClaimReply {
        match claimed_node(claim, cluster).map(|node| node.holder) {
            None => ClaimReply::Postponed,
            Some(Some(holder)) if holder.boot == claim.boot => ClaimReply::Granted(holder.since),
            Some(holder) => ClaimReply::Taken {
                holder,
                heard: self
                    .heard
                    .nodes
                    .get(&claim.node)
                    .filter(|it| it.boot != claim.boot)
                    .and_then(|it| it.number),
            },
        }
    }

    /// Whether the last heartbeat of a node was the first one of its process. It can be a late one
    /// of a dead process.
    fn has_just_begun(&self, node: NodeId) -> bool {
        self.heard
            .nodes
            .get(&node)
            .is_some_and(|it| it.number == Some(HeartbeatNumber(1)))
    }

    /// Whether the last heartbeat of a node was of a process that has appeared after this one.
    fn has_successor(&self, node: NodeId, boot: BootId) -> bool {
        let known = self.heard.nodes.get(&node).zip(self.processes.get(&node));
        known.is_some_and(|(present, all)| {
            let from_present = all.boots.iter().skip_while(|it| **it != present.boot);
            from_present.skip(1).any(|it| *it == boot)
        })
    }

    /// Checks that no other process has the id of the sender, or is getting it.
    pub(super) fn check_holder(
        &self,
        now: Instant,
        heartbeat: &Heartbeat,
        routing: &RoutingInfo,
    ) -> Result<(), Status> {
        let Heartbeat { node, boot, .. } = *heartbeat;
        let holder = routing.nodes.get(&node).and_then(|node| node.holder);
        let is_replaced = match holder {
            Some(holder) => holder.boot != boot,
            None if heartbeat.kind == NodeKind::Mgmtd || self.has_just_begun(node) => false,
            None => self.has_successor(node, boot) || has_lost_its_address(heartbeat, routing),
        };
        // Its reports could let a target serve, and would then count for the data of the other
        // process.
        let leaving = self.processes.get(&node).and_then(|it| it.leaving);
        let is_leaving = leaving.is_some_and(|(it, until)| it == holder && now < until);
        if !is_replaced && !is_leaving {
            return Ok(());
        }
        let message = format!("another process has replaced this one as node {node}");
        Err(Status::new(StatusCode::StaleHeartbeat, message))
    }
}
