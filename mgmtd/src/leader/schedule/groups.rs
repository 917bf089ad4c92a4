//! The steps for a member of a group in which no target serves (protocol EC8). Each target that
//! waits there rebuilds the shards by itself.
//!
//! | the chain | and | step |
//! | --- | --- | --- |
//! | has a target that has rebuilt them | | it takes over, and the move ends like any other |
//! | has lost its target | the disk of that works, so it was replaced | the target is given up, and rebuilds them there |
//! | has lost its target | otherwise | a move begins, as for a replica |
//! | has a move | the new target is not wanted any more | it is removed |
//! | has a move | the new target has served and is lost, and the old one is in trouble | the old one is removed, so that another move can begin |

use types::{
    chain::Chain,
    id::TargetId,
    job::{Goal, Job, Wait},
    target::{PublicState, Target},
};

use super::{Planner, moves::missing, unavailable};
use crate::state::{cluster::Cluster, command::Step, jobs::Move};

/// The last targets of the members that serve, and have more than one without a move. An operator
/// has added these (protocol EC12).
pub(super) fn surplus(cluster: &Cluster) -> impl Iterator<Item = (&Chain, TargetId)> {
    let chains = cluster
        .routing
        .chains
        .values()
        .filter(|it| it.targets.len() > 1 && it.group().is_some());
    let idle = chains.filter(|it| it.head().is_some() && !cluster.jobs.moves.contains_key(&it.id));
    idle.filter_map(|it| Some((it, it.targets.last()?.id)))
}

impl Planner<'_> {
    /// Leaves each member that serves with one target.
    pub(super) fn trim_members(&mut self) {
        for (chain, target) in surplus(self.cluster) {
            self.taken.insert(chain.id);
            self.steps
                .extend(if chain.state_of(target) == Some(PublicState::Serving) {
                    (!self.cluster.rotating.contains_key(&chain.id))
                        .then_some(Step::HandOver(target))
                } else {
                    Some(Step::Remove(target))
                });
        }
    }

    /// Gives up a lost target whose disk works. Returns whether it is one.
    pub(super) fn rebuilds_at_once(&mut self, job: &Job, target: &Target) -> bool {
        let (cluster, facts) = (self.cluster, self.facts);
        let is_replaced = job.goal == Goal::Heal
            && facts.absent_members.contains_key(&target.chain)
            && !facts.away.contains_key(&target.node)
            && !facts.has_bad_disk(target)
            && cluster.jobs.may_run(job)
            && self.taken.insert(target.chain);
        self.steps
            .extend(is_replaced.then_some(Step::GiveUp(target.id)));
        is_replaced
    }

    /// The next step of a move. `None` while the nodes do their part.
    pub(super) fn next_step_of_rebuild(
        &self,
        chain: &Chain,
        moving: Move,
    ) -> Result<Option<Step>, Wait> {
        let (cluster, facts) = (self.cluster, self.facts);
        if facts
            .absent_members
            .get(&chain.id)
            .is_some_and(Option::is_some)
        {
            return Ok(None);
        }
        let finish = |leaves| {
            Ok(Some(Step::Finish {
                chain: chain.id,
                leaves,
                bytes: 0,
            }))
        };
        let has_served = |id| chain.state_of(id) == Some(PublicState::LastServing);
        if !has_served(moving.new) && self.is_unwanted(chain, moving) {
            return finish(moving.old.map(|_| moving.new));
        }
        if has_served(moving.new) && self.lost.contains(&moving.new) {
            match moving.old {
                Some(old) if !facts.troubled.contains_key(&old) => {}
                Some(old) if has_served(old) => return Ok(Some(Step::GiveUp(old))),
                old => return finish(old),
            }
        }
        cluster.spare(chain).ok_or_else(|| unavailable(chain))?;
        missing(cluster, facts, moving.new).map_or(Ok(None), Err)
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, time::Duration};

    use types::{
        id::{ChainId, ChainTableId, NodeId},
        job::Scope,
    };

    use super::*;
    use crate::{
        leader::{
            health,
            schedule::tests::{Model, at},
        },
        state::{action::act, command::Action},
    };

    const MINUTE: Duration = Duration::from_secs(60);

    fn checks(model: &Model) -> Vec<String> {
        let checks = health::overview(&model.cluster, &model.facts, Vec::new()).checks;
        let ids = checks.into_iter().map(|it| it.id);
        ids.filter(|it| {
            it.starts_with("group") || it.starts_with("chain-") || it.starts_with("racks")
        })
        .collect()
    }

    fn lose(model: &mut Model, nodes: &[u32], age: Duration) {
        model.age = age;
        nodes.iter().for_each(|node| model.kill(*node));
    }

    #[test]
    fn groups_and_chains_are_each_spread_evenly_and_no_rack_has_more_members_than_parity() {
        let model = Model::new(12, 2, 3).with_chains(8, 3).with_groups(8, "4+2");
        let (map, mut disks, mut racks) =
            (&model.cluster.routing, BTreeMap::new(), BTreeMap::new());
        for target in map.targets.values() {
            let group = map.chains[&target.chain].group();
            *disks
                .entry((group.is_some(), target.node, target.disk))
                .or_insert(0) += 1;
            group.inspect(|group| *racks.entry((group.first, target.node.0 % 3)).or_insert(0) += 1);
        }
        assert!(
            disks.len() == 48
                && disks
                    .iter()
                    .all(|(key, count)| *count == 1 + i32::from(key.0)),
            "{disks:?}"
        );
        assert!(racks.values().all(|count| *count == 2), "{racks:?}");
        assert_eq!(checks(&model), [""; 0]);
    }

    #[test]
    fn a_lost_node_is_rebuilt_after_the_usual_time() {
        let mut model = Model::new(8, 1, 0).with_groups(8, "4+2");
        lose(&mut model, &[1], 14 * MINUTE);
        assert_eq!(
            (model.step(), checks(&model)),
            (vec![], vec!["group-incomplete".to_owned()])
        );
        lose(&mut model, &[1], 15 * MINUTE);
        model.run();
        assert!(model.is_complete() && model.targets_on(1) == 0 && checks(&model).is_empty());
    }

    #[test]
    fn a_group_that_can_lose_no_more_is_rebuilt_after_a_minute() {
        let mut model = Model::new(9, 1, 0).with_groups(1, "4+2");
        let nodes = Vec::from_iter(model.cluster.routing.targets.values().map(|it| it.node.0));
        lose(&mut model, &nodes[..2], MINUTE);
        model.run();
        assert!(model.is_complete());
    }

    #[test]
    fn nothing_is_replaced_in_a_group_that_is_unavailable() {
        let mut model = Model::new(20, 1, 0).with_groups(1, "4+2");
        let before = model.cluster.routing.targets.clone();
        lose(
            &mut model,
            &Vec::from_iter(before.values().take(3).map(|it| it.node.0)),
            60 * MINUTE,
        );
        model.run();
        assert_eq!(
            (&model.cluster.routing.targets, checks(&model)),
            (&before, vec!["group-unavailable".to_owned()])
        );
    }

    #[test]
    fn a_member_to_which_an_operator_has_added_targets_ends_with_one() {
        let mut model = Model::new(5, 1, 0).with_groups(1, "2+1");
        let before = Vec::from_iter(model.cluster.routing.targets.values().cloned());
        let lost = [before[0].node.0, before[1].node.0];
        lose(&mut model, &lost, Duration::ZERO);
        for node in (1..=5).filter(|node| before.iter().all(|it| it.node.0 != *node)) {
            let action = Action::AddReplica {
                chain: before[0].chain,
                location: at(node, 0),
            };
            act(&mut model.cluster, &action).unwrap();
        }
        model.facts.away.clear();
        lost.into_iter().for_each(|node| model.join(node, 1, None));
        model.observe();
        model.run();
        assert!(model.is_complete() && model.cluster.routing.targets.len() == 3);
    }

    #[test]
    fn a_node_that_returns_in_time_keeps_its_members() {
        let mut model = Model::new(7, 1, 0).with_groups(7, "4+2");
        let before = model.cluster.routing.targets.clone();
        lose(&mut model, &[1], 15 * MINUTE);
        while model.cluster.jobs.moves.is_empty() {
            model.step();
        }
        model.facts.away.clear();
        model.join(1, 1, None);
        model.observe();
        model.run();
        assert!(model.is_complete() && model.cluster.routing.targets == before);
    }

    #[test]
    fn a_broken_disk_is_rebuilt_on_its_node_if_the_groups_need_all_nodes() {
        let mut model = Model::new(6, 2, 0).with_groups(4, "4+2");
        model.disk(1, 0).failure = Some("broken".to_owned());
        model.age = 5 * MINUTE;
        model.observe();
        model.run();
        assert!(model.is_complete() && model.targets_on(1) == 4);
    }

    /// `run` checks that no member ever stops serving.
    #[test]
    fn a_drain_and_a_rebalance_keep_all_members() {
        let mut model = Model::new(7, 1, 0).with_chains(7, 3).with_groups(8, "4+2");
        model.start(Goal::Drain(Scope::node(NodeId(1))));
        model.run();
        assert!(model.is_complete() && model.targets_on(1) == 0);
        (8..=9).for_each(|node| model.join(node, 1, None));
        model.start(Goal::Rebalance);
        model.run();
        let members = |node| {
            let (map, targets) = (
                &model.cluster.routing,
                model.cluster.routing.targets.values(),
            );
            targets
                .filter(|it| it.node.0 == node && map.chains[&it.chain].group().is_some())
                .count()
        };
        assert_eq!(Vec::from_iter((2..=9).map(members)), [6; 8]);
    }

    #[test]
    fn members_get_no_replicas_and_no_other_table() {
        let mut cluster = Model::new(7, 1, 0)
            .with_groups(1, "4+2")
            .with_chains(1, 3)
            .cluster;
        for action in [
            Action::AddReplica {
                chain: ChainId(1),
                location: at(7, 0),
            },
            Action::AppendTable {
                table: ChainTableId(3),
                chains: vec![ChainId(1)],
            },
            Action::AppendTable {
                table: ChainTableId(2),
                chains: vec![ChainId(7)],
            },
            Action::StartJob(Goal::Replicas {
                table: ChainTableId(2),
                count: 2,
            }),
        ] {
            assert!(act(&mut cluster, &action).is_err(), "{action:?}");
        }
    }
}
