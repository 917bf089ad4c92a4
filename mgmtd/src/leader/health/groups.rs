//! Judges groups by the number of members that they can still lose (protocol EC10).

use std::collections::BTreeSet;

use common::{collect::CollectTree as _, text::some_of};
use types::{
    code::Group,
    health::{ChainCount, Kind},
    id::NodeId,
};

use super::Judge;

impl Judge<'_> {
    /// Each group counts as one chain.
    pub(super) fn groups(&mut self, count: &mut ChainCount) {
        let routing = &*self.cluster.routing;
        let lacking = routing.groups().filter(|group| !group.is_complete(routing));
        let (mut degraded, unavailable): (Vec<Group>, Vec<Group>) =
            lacking.partition(|group| group.spare(routing).is_some());
        let total = routing.groups().count();
        let absent = |group: &Group| {
            group
                .members(routing)
                .filter(|chain| chain.head().is_none())
        };
        if !unavailable.is_empty() {
            let named = some_of(
                unavailable
                    .iter()
                    .map(|group| format!("group {} ({})", group.first, group.code)),
            );
            let text = format!(
                "{} of {total} groups are unavailable, because too few of their members serve: {named}",
                unavailable.len()
            );
            let targets = unavailable
                .iter()
                .flat_map(absent)
                .flat_map(|chain| chain.targets.first());
            let nodes = targets
                .filter_map(|it| Some(routing.node_of(it.id)?.id))
                .collect_tree::<BTreeSet<_>>();
            let remedy = format!(
                "start these nodes, or repair their disks: {}. If their data is gone for ever, see `penstock admin chain force-last-serving --help`",
                some_of(nodes.iter().map(NodeId::to_string))
            );
            self.add(Kind::GroupUnavailable, "groups", text, remedy);
        }
        degraded.sort_by_key(|group| group.spare(routing));
        if let Some(spare) = degraded.first().and_then(|group| group.spare(routing)) {
            let members = Vec::from_iter(degraded.iter().flat_map(absent));
            let named = some_of(members.iter().map(|chain| self.describe(chain)));
            let text = format!(
                "{} of {total} groups lack members, and the weakest can lose {spare} more: {named}",
                degraded.len()
            );
            let remedy = "ask before you stop another storage node: penstock admin node ok-to-stop";
            self.add(Kind::GroupIncomplete, "groups", text, remedy);
        }
        let [total, degraded, unavailable] =
            [total, degraded.len(), unavailable.len()].map(|it| u32::try_from(it).unwrap_or(0));
        count.total += total;
        count.complete += total - degraded - unavailable;
        count.degraded += degraded;
        count.unavailable += unavailable;
    }
}
