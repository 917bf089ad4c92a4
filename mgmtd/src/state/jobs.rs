//! What the replicated state knows about jobs (protocol section 16). Everything else is read from
//! the map, so a new leader continues where the old one has stopped.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use types::{
    id::{ChainId, JobId, NodeId, TargetId},
    job::{Goal, Job, JobState, Scope},
    routing::RoutingInfo,
    version::RoutingVersion,
};

use super::command::Location;

/// The part of the replicated state that records jobs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Jobs {
    /// The id of the newest job.
    pub(crate) last: JobId,
    /// The active jobs, and the last ones that have ended.
    pub(crate) all: BTreeMap<JobId, Job>,
    /// The moves that have begun. A chain has at most one.
    pub(crate) moves: BTreeMap<ChainId, Move>,
    /// The targets that were removed from their chains, and whose data is not deleted yet.
    pub(crate) leftovers: BTreeMap<TargetId, Leftover>,
    /// The nodes and disks that get no targets.
    pub(crate) drained: BTreeSet<Scope>,
    /// The ids of storage nodes and managers that were removed. They are never chosen again: disks
    /// may still have their targets, and `members` of other managers their addresses. A recovery
    /// from maps alone forgets them.
    pub(crate) removed: BTreeSet<NodeId>,
    /// The nodes that are in maintenance.
    pub(crate) maintenance: BTreeMap<NodeId, Maintenance>,
    /// No job begins a move.
    pub(crate) is_paused: bool,
}

/// In a chain, one target takes the place of another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Move {
    pub(crate) job: JobId,
    /// `None` if it has left already: it was on a broken disk of the node that gets the new one
    /// (C7). Also `None` if the chain gets one more replica.
    pub(crate) old: Option<TargetId>,
    /// If the chain gets one replica less, this is one of those that stay.
    pub(crate) new: TargetId,
}

/// Where the data of a removed target is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Leftover {
    pub(crate) chain: ChainId,
    pub(crate) location: Location,
}

/// A period of maintenance. The log has no times, so each leader counts it from when it sees it
/// first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Maintenance {
    /// The version of the state before it began. It tells one period from the next.
    pub(crate) after: RoutingVersion,
    pub(crate) seconds: u64,
}

impl Jobs {
    /// The jobs that have not ended, oldest first.
    pub(crate) fn active(&self) -> impl Iterator<Item = &Job> {
        self.all.values().filter(|job| job.state.is_active())
    }

    /// The active job with this goal.
    pub(crate) fn with_goal(&self, goal: Goal) -> Option<&Job> {
        self.active().find(|job| job.goal == goal)
    }

    /// Whether a job may begin moves.
    pub(crate) fn may_run(&self, job: &Job) -> bool {
        job.state == JobState::Running && !self.is_paused
    }

    /// The targets that the moves under way will remove.
    pub(crate) fn leaving(&self) -> BTreeSet<TargetId> {
        self.moves
            .values()
            .filter_map(|moving| moving.old)
            .collect()
    }

    /// Whether a disk gets no targets.
    pub(crate) fn is_drained(&self, Location { node, disk }: Location) -> bool {
        self.drained.contains(&Scope::node(node)) || self.drained.contains(&Scope::disk(node, disk))
    }

    /// Adds a description of each violated invariant.
    pub(crate) fn check(&self, routing: &RoutingInfo, wrong: &mut Vec<String>) {
        for (id, moving) in &self.moves {
            let is_member = |target| {
                routing
                    .targets
                    .get(&target)
                    .is_some_and(|it| it.chain == *id)
            };
            if !moving.old.into_iter().chain([moving.new]).all(is_member) {
                wrong.push(format!("chain {id} moves a target that it does not have"));
            }
            if !self.all.contains_key(&moving.job) {
                wrong.push(format!("the move of chain {id} has no job"));
            }
        }
        for id in self.leftovers.keys() {
            if routing.targets.contains_key(id) {
                wrong.push(format!("target {id} is to be deleted, and is in the map"));
            }
        }
    }
}
