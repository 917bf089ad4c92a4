//! When a chain waits instead of changing, so that the loss of writes on one disk does not spread (protocol DU5, OP16, ADR 0054).
//!
//! Targets that die together must all get into the last serving set, and must be compared before one of them serves again.

use common::env::Instant;
use types::{
    chain::Chain,
    id::TargetId,
    node::NodeStatus,
    routing::RoutingInfo,
    target::{LocalState, PublicState},
};

use super::LeaseTable;
use crate::state::command::Observation;

impl LeaseTable {
    /// Returns whether a serving target was closed or has failed, and none of the targets that would continue without it has been heard
    /// from since. These may have just died. That is known when their leases are over.
    pub(super) fn waits_for_others(
        &self,
        now: Instant,
        routing: &RoutingInfo,
        chain: &Chain,
    ) -> bool {
        let lease_of = |target| {
            let target = routing.targets.get(&target)?;
            self.live_lease(now, target.node)
        };
        let closed = chain.serving().filter_map(|id| {
            let Some(lease) = lease_of(id) else {
                // Only nodes that are late are waited for, so a single failure takes no longer.
                let failed = self.last_heard(routing.targets.get(&id)?.node) + self.times.timeout();
                return Some(failed - self.times.lease / 2);
            };
            // The first heartbeat after a restart may not have the target yet.
            let is_lacking =
                !lease.targets.contains_key(&id) && routing.targets[&id].opened_on.is_some();
            lease
                .down
                .get(&id)
                .or(is_lacking.then_some(&lease.since))
                .copied()
        });
        let Some(since) = closed.max() else {
            return false;
        };
        let others = chain.targets.iter().filter(|member| {
            let alive = self.local_state(now, routing, chain, member);
            member.state == PublicState::Serving && alive.is_ok_and(LocalState::is_alive)
        });
        let heard: Vec<Instant> = others
            .filter_map(|member| Some(lease_of(member.id)?.renewed))
            .collect();
        !heard.is_empty() && heard.iter().all(|renewed| *renewed <= since)
    }

    /// Declares a node failed again if its target leaves service only now. Its fence must not be a map in which that target still serves.
    pub(super) fn renew_fences(
        &mut self,
        now: Instant,
        routing: &RoutingInfo,
        observation: &mut Observation,
    ) {
        let before = observation
            .chains
            .iter()
            .filter_map(|new| routing.chains.get(&new.id));
        for node in before
            .flat_map(Chain::serving)
            .filter_map(|id| routing.node_of(id))
        {
            if self.live_lease(now, node.id).is_none() && self.deciding.insert(node.id) {
                observation.nodes.push((node.id, NodeStatus::Failed));
            }
        }
    }

    /// Returns until when a chain waits for the rest of its last serving set, if a part of it has returned.
    pub(super) fn waits_for_set(
        &mut self,
        now: Instant,
        chain: &Chain,
        local: &dyn Fn(TargetId) -> LocalState,
    ) -> Option<Instant> {
        let set = chain
            .targets
            .iter()
            .filter(|it| it.state == PublicState::LastServing);
        let mut alive = set.map(|it| local(it.id).is_alive());
        if !alive.clone().any(|is_alive| is_alive) || self.mistake == Some("trust-first-disk") {
            self.returning.remove(&chain.id);
            return None;
        }
        let until = *self.returning.entry(chain.id).or_insert(now) + self.times.last_serving_wait;
        (now < until && !alive.all(|is_alive| is_alive)).then_some(until)
    }

    /// Returns the sum of versions that a target has reported (DU4).
    pub(super) fn version_sum(&self, routing: &RoutingInfo, target: TargetId) -> u64 {
        let lease = routing
            .targets
            .get(&target)
            .and_then(|it| self.nodes.get(&it.node));
        lease
            .and_then(|lease| lease.sums.get(&target))
            .map_or(0, |sum| *sum)
    }
}
