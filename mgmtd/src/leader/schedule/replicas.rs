//! Gives the chains of a table more or fewer replicas, one move at a time.

use std::cmp::Ordering;

use types::{
    chain::Chain,
    job::{Goal, Job, Wait},
    target::PublicState,
};

use super::{Class, Planner, ROOM_PERCENT, explain, moves::missing, wait};
use crate::state::{command::Step, placement::Need};

impl Planner<'_> {
    /// Plans the moves of the job that changes the number of replicas.
    pub(super) fn change_replicas(&mut self) {
        let cluster = self.cluster;
        for job in cluster.jobs.active() {
            let Goal::Replicas { table, .. } = job.goal else {
                continue;
            };
            for chain in cluster
                .chains_of(table)
                .iter()
                .map(|id| &cluster.routing.chains[id])
            {
                let (count, wanted) = (cluster.lasting_targets(chain), cluster.replicas_of(chain));
                let bytes = if count < wanted {
                    self.bytes_of(chain.id)
                } else {
                    0
                };
                (0..count.abs_diff(wanted)).for_each(|_| self.count(job.id, bytes));
                let planned = match count.cmp(&wanted) {
                    Ordering::Less => self.grow(job, chain, bytes),
                    Ordering::Greater => self.shrink(job, chain),
                    // The move of another job can still end with a target more.
                    Ordering::Equal => cluster
                        .jobs
                        .moves
                        .get(&chain.id)
                        .map_or(Ok(()), |_| self.check_movable(job, chain)),
                };
                planned.unwrap_or_else(|wait| self.note(job.id, wait));
            }
        }
    }

    fn grow(&mut self, job: &Job, chain: &Chain, bytes: u64) -> Result<(), Wait> {
        self.check_movable(job, chain)?;
        let (chain, percent) = (chain.id, ROOM_PERCENT);
        let found = self
            .layout
            .best_disk(chain, None, Need { bytes, percent }, |_| true);
        let to = found.map_err(|obstacle| explain(obstacle, chain, None, percent))?;
        self.layout.add(chain, to, bytes);
        self.groups.reserve(to, bytes);
        self.taken.insert(chain);
        self.begin_copy(job, chain, to, Class::Drain)?;
        self.steps.push(Step::Grow {
            job: job.id,
            chain,
            to,
        });
        Ok(())
    }

    fn shrink(&mut self, job: &Job, chain: &Chain) -> Result<(), Wait> {
        self.check_movable(job, chain)?;
        let (cluster, facts, id) = (self.cluster, self.facts, chain.id);
        let absent = chain
            .targets
            .iter()
            .find(|member| member.state != PublicState::Serving);
        let step = match absent.map(|member| member.id) {
            Some(target) if facts.troubled.contains_key(&target) && cluster.is_complete(chain) => {
                Some(Step::Remove(target))
            }
            Some(target) => {
                let resync = || wait(format!("chain {id} is being resynced"), None);
                return Err(missing(cluster, facts, target).unwrap_or_else(resync));
            }
            None if cluster.rotating.contains_key(&id) => {
                return Err(wait(format!("chain {id} changes its order"), None));
            }
            None => {
                let old = self
                    .layout
                    .take_spare(id)
                    .and_then(|at| self.target_at(id, at));
                old.map(|old| Step::Shrink { job: job.id, old })
            }
        };
        self.taken.insert(id);
        self.advancing.insert(job.id);
        self.steps.extend(step);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use types::{
        id::ChainTableId,
        job::{JobChange, JobState},
    };

    use super::*;
    use crate::leader::schedule::tests::Model;

    fn replicas(count: u32) -> Goal {
        Goal::Replicas {
            table: ChainTableId(1),
            count,
        }
    }

    #[test]
    fn chains_get_more_and_fewer_replicas_and_the_nodes_stay_even() {
        let mut model = Model::new(6, 1, 0).with_chains(12, 2);
        for count in [4, 1, 3] {
            let job = model.start(replicas(count));
            model.run();
            assert!(model.is_complete() && model.job(job).job.state == JobState::Done);
            assert_eq!(model.cluster.routing.targets.len(), 12 * count as usize);
            assert!((1..=6).all(|node| model.targets_on(node).abs_diff(2 * count as usize) <= 1));
        }
    }

    #[test]
    fn dead_targets_are_the_first_to_go_and_a_new_one_needs_a_node() {
        let mut model = Model::new(3, 1, 0).with_chains(3, 3);
        model.kill(2);
        model.start(replicas(2));
        model.run();
        assert!(model.is_complete() && model.targets_on(2) == 0);
        let job = model.start(replicas(3));
        model.run();
        model.expect_wait(job, "a target on every node");
    }

    /// Checks protocol OP5.
    #[test]
    fn after_a_cancel_each_chain_keeps_what_it_has() {
        for (count, rounds) in [1, 3]
            .into_iter()
            .flat_map(|count| (0..6).map(move |rounds| (count, rounds)))
        {
            let mut model = Model::new(4, 1, 0).with_chains(12, 2);
            let job = model.start(replicas(count));
            for _ in 0..rounds {
                model.step();
                model.observe();
            }
            if model.job(job).job.state.is_active() {
                model.change(JobChange::Cancel(job));
            }
            model.run();
            assert!(model.is_complete() && model.cluster.jobs.moves.is_empty());
        }
    }
}
