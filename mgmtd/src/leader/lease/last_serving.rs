//! When a chain waits instead of changing, so that the loss of writes on one disk does not spread
//! (protocol DU5, OP16).
//!
//! Targets that die together must all get into the last serving set, and must be compared before
//! one of them serves again.

use common::env::Instant;
use types::{
    chain::Chain,
    id::TargetId,
    routing::RoutingInfo,
    target::{LocalState, PublicState},
};

use super::heard::Heard;

impl Heard {
    /// Returns whether a serving target was closed or has failed, and none of the targets that
    /// would continue without it has been heard from since. These may have just died. That is known
    /// when they are declared failed.
    pub(super) fn waits_for_others(
        &self,
        now: Instant,
        routing: &RoutingInfo,
        chain: &Chain,
    ) -> bool {
        let lease_of = |target| self.live(routing.targets.get(&target)?.node);
        let closed = chain.serving().filter_map(|id| {
            let Some(lease) = lease_of(id) else {
                // Only nodes that are late are waited for, so a single failure takes no longer.
                let failed = self.last_heard(routing.targets.get(&id)?.node) + self.times.timeout();
                return Some(failed - self.times.lease / 2);
            };
            match lease.targets.get(&id) {
                Some(known) => known.down,
                // The first heartbeat after a restart may not have the target yet.
                None => routing.targets[&id].opened_on.map(|_| lease.since),
            }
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

    /// Returns whether two targets that have served last have the same chunks (S6). They get no
    /// update until one of them serves.
    pub(super) fn are_equal(
        &self,
        routing: &RoutingInfo,
        chain: &Chain,
        pair: [TargetId; 2],
    ) -> bool {
        let [one, other] = pair.map(|id| {
            let known = self.known(routing, id)?;
            known
                .digest
                .filter(|_| known.state == Some((LocalState::Online, chain.version)))
        });
        one.is_some() && one == other
    }
}
