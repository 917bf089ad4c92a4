//! The next step of a move that has begun (protocol OP2, OP3, OP5).
//!
//! | the new target | and | step |
//! | --- | --- | --- |
//! | does not serve | it is not wanted any more | it is removed |
//! | does not serve | otherwise | none: the usual resync copies it |
//! | serves | all others serve, and are too few without the old one | the move ends, and both stay |
//! | serves | all others serve, also the old one; the new one is in maintenance | none |
//! | serves | all others serve, also the old one | the old one is asked to step down |
//! | serves | all others serve, but not the old one | the old one is removed |
//! | serves | another one is missing; the old one is in trouble | the old one is removed |
//! | serves | another one is lost | that one is removed instead, so that the chain can be repaired |
//! | serves | another one is missing | none: the old one stays, or returns |

use std::time::Duration;

use common::env::Mistake;
use types::{
    chain::Chain,
    id::TargetId,
    job::{Goal, JobState, Wait},
    target::PublicState,
};

use super::{Planner, unavailable, wait};
use crate::{
    leader::facts::Facts,
    state::{
        cluster::Cluster,
        command::{Location, Step},
        jobs::Move,
    },
};

impl Planner<'_> {
    /// Takes the next step of each move, and counts its progress.
    pub(super) fn continue_moves(&mut self) {
        let (cluster, facts) = (self.cluster, self.facts);
        for (id, moving) in &cluster.jobs.moves {
            let chain = &cluster.routing.chains[id];
            let bytes = self.bytes_of(*id);
            let copied = facts
                .bytes
                .get(&moving.new)
                .copied()
                .unwrap_or(0)
                .min(bytes);
            self.count(moving.job, bytes - copied);
            let resync = facts
                .space
                .resyncs
                .iter()
                .find(|it| it.target == moving.new);
            if let Some(progress) = self.jobs.get_mut(&moving.job) {
                let rate = resync.map_or(0, |resync| resync.bytes_per_second);
                progress.bytes_per_second = progress.bytes_per_second.saturating_add(rate);
                progress.copied_bytes = progress.copied_bytes.saturating_add(copied);
            }
            match self.next_step(chain, *moving) {
                Ok(step) => {
                    self.steps.extend(step);
                    self.advancing.insert(moving.job);
                }
                Err(wait) => self.note(moving.job, wait),
            }
        }
    }

    /// `None` while the nodes do their part.
    fn next_step(&self, chain: &Chain, moving: Move) -> Result<Option<Step>, Wait> {
        let serves = |id| chain.state_of(id) == Some(PublicState::Serving);
        let finish = |leaves| {
            Ok(Some(Step::Finish {
                chain: chain.id,
                leaves,
                bytes: self.bytes_of(chain.id),
            }))
        };
        if chain.head().is_none() {
            return match chain.group() {
                Some(_) => self.next_step_of_rebuild(chain, moving),
                None => Err(unavailable(chain)),
            };
        }
        if !serves(moving.new) && self.facts.mistake == Some(Mistake::SecondMove) {
            // The move is forgotten, so its job begins another one.
            return finish(None);
        }
        if !serves(moving.new) && self.facts.mistake != Some(Mistake::HandOverEarly) {
            if self.is_unwanted(chain, moving) {
                // Without the old target, the new one stays as an ordinary member.
                return finish(moving.old.map(|_| moving.new));
            }
            return missing(self.cluster, self.facts, moving.new).map_or(Ok(None), Err);
        }
        let Some(old) = moving.old else {
            return finish(None);
        };
        let mut others = chain.targets.iter().map(|member| member.id);
        let is_missing = |id: &TargetId| *id != old && *id != moving.new && !serves(*id);
        let Some(other) = others.clone().find(is_missing) else {
            // An operator has removed another target meanwhile.
            if chain.targets.len() <= self.cluster.replicas_of(chain) as usize {
                return finish(None);
            }
            let is_asked = self
                .cluster
                .rotating
                .get(&chain.id)
                .is_some_and(|step| step.target == old);
            return if serves(old) {
                self.check_not_in_maintenance(moving.new)?;
                Ok((!is_asked).then_some(Step::HandOver(old)))
            } else {
                finish(Some(old))
            };
        };
        if self.facts.troubled.contains_key(&old) && !serves(old) {
            return finish(Some(old));
        }
        match others.find(|id| is_missing(id) && self.is_given_up(*id)) {
            Some(lost) => finish(Some(lost)),
            None => Err(missing(self.cluster, self.facts, other)
                .unwrap_or_else(|| wait(format!("chain {} is being resynced", chain.id), None))),
        }
    }

    /// A node in maintenance may stop at any moment, so its target cannot replace one that serves
    /// (protocol OP19).
    fn check_not_in_maintenance(&self, new: TargetId) -> Result<(), Wait> {
        let node = self.cluster.routing.targets[&new].node;
        if !self.facts.maintenance.contains_key(&node) {
            return Ok(());
        }
        let remedy = format!("when it is back: penstock admin node maintenance {node} --off");
        Err(wait(
            format!("node {node} has a new replica, and is in maintenance"),
            Some(&remedy),
        ))
    }

    /// Whether a target is lost, or is in trouble on a disk that is being emptied.
    fn is_given_up(&self, id: TargetId) -> bool {
        let at = Location::of(&self.cluster.routing.targets[&id]);
        self.lost.contains(&id)
            || (self.facts.troubled.contains_key(&id) && self.cluster.jobs.is_drained(at))
    }

    /// Whether a copy that is not complete is given up.
    pub(super) fn is_unwanted(&self, chain: &Chain, moving: Move) -> bool {
        let (cluster, facts) = (self.cluster, self.facts);
        let job = &cluster.jobs.all[&moving.job];
        let has_returned =
            moving.old.and_then(|old| chain.state_of(old)) == Some(PublicState::Serving);
        let limit = Duration::from_millis(facts.settings.last_replica_ms);
        job.state == JobState::Cancelled
            || (job.goal == Goal::Heal && has_returned)
            || cluster
                .jobs
                .is_drained(Location::of(&cluster.routing.targets[&moving.new]))
            || facts
                .troubled
                .get(&moving.new)
                .is_some_and(|age| *age >= limit)
    }
}

/// Why a target that does not serve is not being resynced either, if that is known.
pub(super) fn missing(cluster: &Cluster, facts: &Facts, id: TargetId) -> Option<Wait> {
    let target = &cluster.routing.targets[&id];
    let (chain, node, disk) = (target.chain, target.node, target.disk);
    let mut resyncs = facts.space.resyncs.iter();
    let (why, remedy) = if facts.away.contains_key(&node) {
        (format!("node {node} is away"), None)
    } else if facts.has_bad_disk(target) {
        (format!("disk {node}/{disk} is broken or full"), None)
    } else if facts.space.set_aside.contains(&id) {
        (
            format!("its target on node {node} is set aside"),
            Some("repair the part that `penstock status` names"),
        )
    } else if resyncs.any(|resync| resync.target == id && resync.left_chunks > 0) {
        let remedy = "`penstock admin check --data` names their files; if no node can read them, remove these";
        (
            "some chunks cannot be read or sent".to_owned(),
            Some(remedy),
        )
    } else {
        return None;
    };
    Some(wait(
        format!("chain {chain} waits for target {id}, because {why}"),
        remedy,
    ))
}
