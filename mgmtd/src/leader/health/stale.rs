//! Names the disks that are old copies and keep chains from serving (protocol C8).

use std::collections::BTreeMap;

use common::text::some_of;
use types::{
    chain::Chain,
    health::Kind,
    id::TargetId,
    job::Scope,
    target::{PublicState, Target},
    version::ChainVersion,
};

use super::Judge;
use crate::state::command::Location;

impl Judge<'_> {
    pub(super) fn stale_replicas(&mut self) {
        let (cluster, routing) = (self.cluster, &*self.cluster.routing);
        let mut disks: BTreeMap<Location, Vec<(&Chain, &Target)>> = BTreeMap::new();
        for target in self
            .facts
            .stale
            .keys()
            .filter_map(|id| routing.targets.get(id))
        {
            // A member of a group that can be rebuilt needs no operator.
            if let Some(chain) = routing
                .chains
                .get(&target.chain)
                .filter(|it| cluster.spare(it).is_none())
            {
                disks
                    .entry(Location::of(target))
                    .or_default()
                    .push((chain, target));
            }
        }
        for (Location { node, disk }, stale) in disks {
            let chains = some_of(stale.iter().map(|(chain, _)| chain.id.to_string()));
            let text = format!(
                "disk {disk} of node {node} is an old copy and may lack acknowledged writes, so these chains do not continue with it: {chains}"
            );
            let mut remedy =
                format!("stop node {node}, put the newest data of this disk back, and start it");
            let forced = stale
                .iter()
                .find_map(|(chain, _)| Some((chain.id, self.least_loss(chain)?)));
            remedy += &match forced {
                Some((chain, target)) => format!(
                    ". If that data is gone, this loses the fewest writes, one chain at a time: penstock admin chain force-last-serving {chain} {target}"
                ),
                None => ", or start the other nodes that served last".to_owned(),
            };
            self.add(
                Kind::ReplicaStale,
                format!("disk {}", Scope::disk(node, disk)),
                text,
                remedy,
            );
        }
    }

    /// The target whose disk has served in the latest version of a chain. `None` while a target of
    /// the last serving set may still return with all writes.
    fn least_loss(&self, chain: &Chain) -> Option<TargetId> {
        let mut served: Vec<(ChainVersion, bool, TargetId)> = Vec::new();
        for member in &chain.targets {
            if member.state == PublicState::LastServing {
                served.push((*self.facts.stale.get(&member.id)?, false, member.id));
            } else if let Some(left) = self.cluster.left_at(member.id) {
                // It has all writes of its last version, while a copy may have only the first ones.
                served.push((ChainVersion(left.0 - 1), true, member.id));
            }
        }
        served.into_iter().max().map(|(.., id)| id)
    }
}
