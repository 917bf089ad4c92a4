//! Which versions of their chains the targets have stored, and which targets have come back with
//! an older one (protocol C8).

use std::collections::BTreeMap;

use common::collect::CollectTree as _;
use types::{
    chain::Chain,
    id::TargetId,
    routing::RoutingInfo,
    target::{LocalState, PublicState},
    version::ChainVersion,
};

use super::heard::Heard;

impl Heard {
    /// Returns whether all serving targets have stored the present version of a chain, and the map
    /// does not say so yet. A node stores a version before it reports a target as up to date in it.
    pub(super) fn has_new_served(&self, routing: &RoutingInfo, chain: &Chain) -> bool {
        let has_stored = |id| {
            let lease = routing.targets.get(&id).and_then(|it| self.live(it.node));
            lease.is_some_and(|it| it.stale.is_some())
                && self.known(routing, id).and_then(|it| it.state)
                    == Some((LocalState::UpToDate, chain.version))
        };
        chain
            .head()
            .is_some_and(|head| chain.served_by(head) != Ok(Some(chain.version)))
            && chain.serving().all(has_stored)
    }

    /// Returns the chain version on the disk of a target of a last serving set, if it is stale.
    pub(crate) fn stale_version(
        &self,
        routing: &RoutingInfo,
        id: TargetId,
    ) -> Option<ChainVersion> {
        let target = routing.targets.get(&id)?;
        let reported = self.live(target.node)?.stale.as_ref()?;
        let (_, stored) = reported.iter().find(|(it, _)| *it == id)?;
        let chain = routing.chains.get(&target.chain)?;
        let is_stale = chain.state_of(id) == Some(PublicState::LastServing)
            && Some(*stored) < chain.served_by(id).ok()?;
        is_stale.then_some(*stored)
    }

    /// Returns all targets that have a `stale_version`.
    pub(crate) fn stale_targets(&self, routing: &RoutingInfo) -> BTreeMap<TargetId, ChainVersion> {
        let reported = self
            .nodes
            .values()
            .filter_map(|it| it.stale.as_deref())
            .flatten();
        reported
            .filter_map(|(id, _)| Some((*id, self.stale_version(routing, *id)?)))
            .collect_tree()
    }
}
