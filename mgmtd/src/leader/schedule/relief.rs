//! Finds the targets that nearly full disks give away (protocol OP7).

use std::{cmp::Reverse, collections::BTreeSet};

use types::{id::TargetId, job::Goal, target::Target};

use super::{Planner, ROOM_PERCENT};
use crate::{
    leader::facts::RELIEF_PERCENT,
    state::{
        command::{Location, Step},
        placement::Need,
    },
};

/// The most disks that are looked at in one run. Each look tries all other disks.
const DISKS_MAX: usize = 16;

impl Planner<'_> {
    /// Returns the targets that are to leave. Starts the job for them if there is none.
    pub(super) fn start_relief(&mut self) -> BTreeSet<TargetId> {
        let jobs = &self.cluster.jobs;
        let overfull = self
            .facts
            .overfull
            .iter()
            .filter(|at| !jobs.is_drained(**at) && self.is_overfull(**at));
        let leaving: BTreeSet<TargetId> = overfull
            .take(DISKS_MAX)
            .filter_map(|at| self.largest_movable(*at))
            .collect();
        if !jobs.is_paused && !leaving.is_empty() && jobs.with_goal(Goal::Relieve).is_none() {
            self.steps.push(Step::Start(Goal::Relieve));
        }
        leaving
    }

    /// Whether a disk is too full even without the targets that are leaving, and those whose data
    /// is not deleted yet.
    fn is_overfull(&self, at: Location) -> bool {
        let (jobs, targets) = (&self.cluster.jobs, &self.cluster.routing.targets);
        let moving = jobs
            .moves
            .values()
            .filter_map(|moving| targets.get(&moving.old?));
        let moving = moving.map(|target| (Location::of(target), target.chain));
        let going = moving.chain(
            jobs.leftovers
                .values()
                .map(|left| (left.location, left.chain)),
        );
        let freed: u128 = going
            .filter(|(from, _)| *from == at)
            .map(|(_, chain)| u128::from(self.bytes_of(chain)))
            .sum();
        self.facts.disks.get(&at).is_some_and(|disk| {
            let used = u128::from(disk.used_bytes).saturating_sub(freed);
            used * 100 >= u128::from(disk.capacity_bytes) * u128::from(RELIEF_PERCENT)
        })
    }

    /// The largest target of a disk for which another node has space. Chains that lack a target are
    /// left to self-healing.
    fn largest_movable(&self, at: Location) -> Option<TargetId> {
        let routing = &self.cluster.routing;
        let is_free = |target: &&Target| {
            let chain = &routing.chains[&target.chain];
            Location::of(target) == at
                && chain.serving().count() == chain.targets.len()
                && !self.taken.contains(&chain.id)
        };
        let sized = routing
            .targets
            .values()
            .filter(is_free)
            .map(|target| (self.bytes_of(target.chain), target));
        let mut sized: Vec<_> = sized.filter(|(bytes, _)| *bytes > 0).collect();
        sized.sort_by_key(|(bytes, _)| Reverse(*bytes));
        let movable = sized.into_iter().find(|&(bytes, target)| {
            let need = Need {
                bytes,
                percent: ROOM_PERCENT,
            };
            self.destination(target, need, |node| node != at.node)
                .is_ok()
        });
        movable.map(|(_, target)| target.id)
    }
}

#[cfg(test)]
mod tests {
    use crate::leader::schedule::tests::{CAPACITY, CHAIN_BYTES, Model, at};

    /// OP7 and OP9. The space of a target that has moved is freed only later.
    #[test]
    fn a_full_disk_gives_away_as_few_targets_as_necessary() {
        for (others_percent, left) in [(50, 4), (85, 6)] {
            let mut model = Model::new(4, 1, 0).with_chains(8, 3);
            for node in 2..=4 {
                model.disk(node, 0).used_bytes = CAPACITY * others_percent / 100;
            }
            model.disk(1, 0).used_bytes = CAPACITY * 90 / 100 + CHAIN_BYTES;
            model.facts.overfull.insert(at(1, 0));
            model.run();
            assert_eq!(model.targets_on(1), left);
            assert!(model.is_complete() && model.cluster.jobs.active().next().is_none());
        }
    }
}
