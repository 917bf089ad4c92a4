//! Tests each action by itself, and all actions in random order. Every invariant is checked after
//! every entry.

use std::{collections::BTreeMap, sync::Arc};

use common::env::Env;
use types::{
    id::{ClientId, DiskId, DiskIndex, NodeId, RequestId},
    job::JobChange,
    node::NodeStatus,
    routing::RoutingInfo,
    rpc::operator::{Loss, LossPolicy},
    target::LocalState,
    version::{ChainTableVersion, ChainVersion, RoutingVersion},
};

use super::*;
use crate::state::{
    apply::apply,
    command::{Asked, Command, Observation, Registration},
};

const CHAIN: ChainId = ChainId(1);

/// A cluster that is checked after every step.
pub(crate) struct Fixture {
    cluster: Cluster,
    requests: u64,
}

fn location(node: u32) -> Location {
    Location {
        node: NodeId(node),
        disk: DiskIndex(0),
    }
}

impl Fixture {
    /// Five storage nodes, one metadata server (node 9), and one chain over the first nodes, all
    /// opened.
    pub(crate) fn new(replicas: u32) -> Self {
        let mut fixture = Self {
            cluster: Cluster::default(),
            requests: 0,
        };
        for id in [1, 2, 3, 4, 5, 9] {
            let kind = if id == 9 {
                NodeKind::Meta
            } else {
                NodeKind::Storage
            };
            fixture.apply(&Command::RegisterNode(Registration {
                id: NodeId(id),
                kind,
                addresses: vec![format!("h:{id}")],
                tags: Vec::new(),
            }));
        }
        let asked = fixture.asked();
        fixture.apply(&Command::CreateChains {
            table: ChainTableId(1),
            chains: vec![(1..=replicas).map(location).collect()],
            asked,
        });
        fixture.open((1..=u64::from(replicas)).map(TargetId).collect(), 1);
        fixture
    }

    fn asked(&mut self) -> Asked {
        self.requests += 1;
        Asked {
            client: ClientId(7),
            request: RequestId(self.requests),
        }
    }

    /// Applies a command, and checks the invariants of the state and of the step.
    fn apply(&mut self, command: &Command) -> Outcome {
        let before = self.cluster.clone();
        let outcome = apply(&mut self.cluster, command);
        self.cluster.check().unwrap();
        let (old, new) = (before.routing.version.0, self.cluster.routing.version.0);
        assert_eq!(new, old + u64::from(before != self.cluster), "{command:?}");
        for (id, chain) in &self.cluster.routing.chains {
            if let Some(old) = before.routing.chains.get(id) {
                let step = u32::from(old != chain);
                assert_eq!(chain.version.0, old.version.0 + step, "{command:?}");
            }
        }
        outcome
    }

    fn act(&mut self, action: Action) -> Result<Acted, String> {
        let asked = self.asked();
        let before = self.cluster.clone();
        match self.apply(&Command::Act { action, asked }) {
            Outcome::Acted(acted) => Ok(acted),
            Outcome::Refused { message, .. } => {
                assert_eq!(self.cluster, before, "a refusal changes nothing");
                Err(message)
            }
            other => panic!("{other:?}"),
        }
    }

    fn open(&mut self, targets: Vec<TargetId>, disk: u128) {
        let opened = targets.into_iter().map(|target| (target, DiskId(disk)));
        self.apply(&Command::Observe(Observation {
            opened: opened.collect(),
            ..Observation::default()
        }));
    }

    /// Evaluates the chain with these states for the given targets, and with all others up to date.
    fn see(&mut self, states: &[(u64, LocalState)]) {
        let local = |target: TargetId| {
            let named = states.iter().find(|(id, _)| TargetId(*id) == target);
            named.map_or(LocalState::UpToDate, |(_, state)| *state)
        };
        let chain = transition::evaluate(self.chain(), &local, &|_| types::version::ReplicaRank(0))
            .expect("nothing changes");
        self.apply(&Command::Observe(Observation {
            chains: vec![chain],
            ..Observation::default()
        }));
    }

    fn chain(&self) -> &Chain {
        &self.cluster.routing.chains[&CHAIN]
    }

    pub(crate) fn routing(&self) -> Arc<RoutingInfo> {
        self.cluster.routing.clone()
    }

    fn states(&self) -> Vec<(u64, PublicState)> {
        let targets = self.chain().targets.iter();
        targets.map(|target| (target.id.0, target.state)).collect()
    }

    fn add(&mut self, node: u32) -> Result<Acted, String> {
        self.act(Action::AddReplica {
            chain: CHAIN,
            location: location(node),
        })
    }

    fn remove(&mut self, target: u64, replicas: ReplicasPolicy) -> Result<Acted, String> {
        self.act(Action::RemoveTarget {
            target: TargetId(target),
            replicas,
        })
    }

    fn force(&mut self, target: u64, loss: LossPolicy) -> Result<Acted, String> {
        self.act(Action::ForceLastServing {
            chain: CHAIN,
            target: TargetId(target),
            loss,
        })
    }

    fn prefer(&mut self, order: &[u64]) -> Result<Acted, String> {
        self.act(Action::SetPreferred {
            chain: CHAIN,
            order: order.iter().copied().map(TargetId).collect(),
        })
    }
}

use LocalState::{Offline as Dead, Online, UpToDate};
use PublicState::{LastServing, Offline, Serving, Syncing, Waiting};

#[test]
fn a_replaced_target_leaves_only_when_enough_replicas_serve() {
    let mut fixture = Fixture::new(3);
    fixture.see(&[(3, Dead)]);
    let refused = fixture.remove(3, ReplicasPolicy::Keep).unwrap_err();
    assert!(
        refused.contains("should have 3 replicas") && refused.contains("--fewer-replicas"),
        "{refused}"
    );
    let added = fixture.add(4).unwrap();
    let Acted::Added(AddTargetReply { target, .. }) = added else {
        panic!("{added:?}");
    };
    assert_eq!(target, TargetId(4));
    assert_eq!(fixture.states()[3], (4, Offline));
    assert_eq!(fixture.cluster.routing.targets[&target].opened_on, None);
    assert_eq!(fixture.chain().preferred.last(), Some(&target));
    fixture.open(vec![target], 1);
    fixture.see(&[(3, Dead), (4, Online)]);
    assert_eq!(fixture.states()[2], (4, Syncing));
    assert!(fixture.remove(3, ReplicasPolicy::Keep).is_err());
    fixture.see(&[(3, Dead), (4, UpToDate)]);
    assert_eq!(fixture.remove(3, ReplicasPolicy::Keep), Ok(Acted::Removed));
    assert_eq!(fixture.states(), [(1, Serving), (2, Serving), (4, Serving)]);
    assert!(!fixture.cluster.routing.targets.contains_key(&TargetId(3)));
    // Its id is not used again.
    fixture.add(3).unwrap();
    assert_eq!(fixture.states()[3], (5, Offline));
}

#[test]
fn a_target_is_removed_only_while_it_is_offline_and_another_serves() {
    let mut fixture = Fixture::new(3);
    let refused = fixture.remove(1, ReplicasPolicy::AllowFewer).unwrap_err();
    assert!(refused.contains("only an Offline target"), "{refused}");
    assert!(fixture.remove(77, ReplicasPolicy::Keep).is_err());
    fixture.see(&[(3, Dead)]);
    fixture.see(&[(1, Dead), (2, Dead), (3, Dead)]);
    let refused = fixture.remove(3, ReplicasPolicy::AllowFewer).unwrap_err();
    assert!(refused.contains("the last one"), "{refused}");
    fixture.see(&[(2, Dead), (3, Dead)]);
    assert_eq!(fixture.states()[0], (1, Serving));
    fixture.remove(3, ReplicasPolicy::AllowFewer).unwrap();
    fixture.remove(2, ReplicasPolicy::AllowFewer).unwrap();
    assert_eq!(fixture.states(), [(1, Serving)]);
    assert_eq!(fixture.cluster.replicas[&CHAIN], 1);
    assert!(fixture.remove(1, ReplicasPolicy::AllowFewer).is_err());
}

#[test]
fn an_added_target_raises_the_replicas_unless_it_replaces_a_lost_one() {
    let mut fixture = Fixture::new(2);
    fixture.add(3).unwrap();
    fixture.add(4).unwrap();
    assert_eq!(fixture.cluster.replicas[&CHAIN], 4);

    let mut fixture = Fixture::new(2);
    fixture.see(&[(2, Dead)]);
    fixture.add(3).unwrap();
    assert_eq!(fixture.cluster.replicas[&CHAIN], 2);
}

#[test]
fn a_target_is_added_only_where_the_chain_has_none() {
    let mut fixture = Fixture::new(2);
    let on_same_node = fixture.add(2).unwrap_err();
    assert!(
        on_same_node.contains("target 2 on node 2"),
        "{on_same_node}"
    );
    let no_storage = fixture.add(9).unwrap_err();
    assert!(
        no_storage.contains("not a registered storage"),
        "{no_storage}"
    );
    assert!(fixture.add(88).is_err());
    let no_chain = fixture.act(Action::AddReplica {
        chain: ChainId(6),
        location: location(3),
    });
    assert!(no_chain.unwrap_err().contains("no chain 6"));
    fixture.add(3).unwrap();
    assert!(fixture.add(3).is_err(), "also while it is offline");
}

#[test]
fn a_retried_action_is_carried_out_once() {
    let mut fixture = Fixture::new(2);
    let asked = fixture.asked();
    let action = Action::AddReplica {
        chain: CHAIN,
        location: location(3),
    };
    let command = Command::Act { action, asked };
    let first = fixture.apply(&command);
    let after = fixture.cluster.clone();
    assert_eq!(fixture.apply(&command), first);
    assert_eq!(fixture.cluster, after);
}

#[test]
fn a_table_has_existing_chains_once_each() {
    let mut fixture = Fixture::new(2);
    let asked = fixture.asked();
    fixture.apply(&Command::CreateChains {
        table: ChainTableId(1),
        chains: vec![vec![location(2)], vec![location(3)]],
        asked,
    });
    let append = |fixture: &mut Fixture, table: u32, chains: &[u32]| {
        fixture.act(Action::AppendTable {
            table: ChainTableId(table),
            chains: chains.iter().copied().map(ChainId).collect(),
        })
    };
    let version = |version| Ok(Acted::Appended(ChainTableVersion(version)));
    assert_eq!(append(&mut fixture, 1, &[3, 1]), version(3));
    assert_eq!(
        append(&mut fixture, 1, &[3, 1]),
        version(3),
        "as it is already"
    );
    assert_eq!(append(&mut fixture, 2, &[2]), version(1));
    assert!(append(&mut fixture, 1, &[]).is_err());
    assert!(
        append(&mut fixture, 1, &[1, 9])
            .unwrap_err()
            .contains("chain 9")
    );
    assert!(
        append(&mut fixture, 1, &[1, 1])
            .unwrap_err()
            .contains("twice")
    );
    let tables = &fixture.cluster.routing.tables;
    let old = &tables[&(ChainTableId(1), ChainTableVersion(2))];
    assert_eq!(old.chains, [ChainId(1), ChainId(2), ChainId(3)]);
}

#[test]
fn an_order_names_every_target_once_and_moves_nothing() {
    let mut fixture = Fixture::new(3);
    let before = fixture.states();
    for wrong in [&[1, 2][..], &[1, 2, 2], &[1, 2, 3, 4], &[]] {
        assert!(fixture.prefer(wrong).is_err(), "{wrong:?}");
    }
    fixture.prefer(&[3, 1, 2]).unwrap();
    assert_eq!(fixture.chain().version, ChainVersion(2));
    fixture.prefer(&[3, 1, 2]).unwrap();
    assert_eq!(fixture.chain().version, ChainVersion(2));
    assert_eq!(fixture.states(), before);
}

#[test]
fn a_rotation_asks_for_one_step_and_is_over_when_the_chain_changes() {
    let mut fixture = Fixture::new(3);
    let rotate = Action::Rotate { chain: CHAIN };
    let rotating = |target: Option<u64>, version| {
        Ok(Acted::Rotating(RotateChainReply {
            target: target.map(TargetId),
            version: ChainVersion(version),
        }))
    };
    assert_eq!(fixture.act(rotate.clone()), rotating(None, 1));
    fixture.prefer(&[2, 3, 1]).unwrap();
    assert_eq!(fixture.act(rotate.clone()), rotating(Some(1), 2));
    // The chain does not change until the node has taken the target out of service.
    assert_eq!(fixture.states()[0], (1, Serving));
    assert_eq!(fixture.cluster.rotating[&CHAIN].target, TargetId(1));
    assert_eq!(fixture.act(rotate.clone()), rotating(Some(1), 2));
    fixture.see(&[(1, Dead)]);
    assert!(fixture.cluster.rotating.is_empty());
    assert_eq!(fixture.states(), [(2, Serving), (3, Serving), (1, Offline)]);
    fixture.see(&[(1, Online)]);
    fixture.see(&[]);
    assert_eq!(fixture.act(rotate), rotating(None, 5));
}

#[test]
fn no_chain_rotates_while_a_replica_is_missing() {
    let mut fixture = Fixture::new(3);
    fixture.prefer(&[2, 3, 1]).unwrap();
    fixture.see(&[(3, Dead)]);
    let rotate = Action::Rotate { chain: CHAIN };
    let refused = fixture.act(rotate.clone()).unwrap_err();
    assert!(refused.contains("should have 3 replicas"), "{refused}");
    // A chain that should have fewer replicas can rotate.
    fixture.remove(3, ReplicasPolicy::AllowFewer).unwrap();
    assert!(fixture.act(rotate).is_ok());
}

/// For all orders of up to four targets: every order can be reached from every other one by moving
/// targets to the end, in fewer steps than there are targets.
#[test]
fn rotation_reaches_every_order() {
    fn orders(targets: &[TargetId]) -> Vec<Vec<TargetId>> {
        if targets.is_empty() {
            return vec![Vec::new()];
        }
        let mut all = Vec::new();
        for first in targets {
            let rest: Vec<TargetId> = targets.iter().filter(|t| *t != first).copied().collect();
            for order in orders(&rest) {
                all.push([vec![*first], order].concat());
            }
        }
        all
    }
    let mut seen = 0;
    for count in 1..=4 {
        let targets: Vec<TargetId> = (1..=count).map(TargetId).collect();
        for preferred in orders(&targets) {
            for mut serving in orders(&targets) {
                seen += 1;
                for step in 0.. {
                    let Some(target) = next_to_move(&serving, &preferred) else {
                        break;
                    };
                    assert!(step + 1 < count, "{serving:?} {preferred:?}");
                    serving.retain(|other| *other != target);
                    serving.push(target);
                }
                assert_eq!(serving, preferred);
            }
        }
    }
    assert_eq!(seen, 1 + 4 + 36 + 576);
    // Targets that do not serve are ignored.
    let some = [TargetId(3), TargetId(1)];
    assert_eq!(
        next_to_move(&some, &[1, 2, 3].map(TargetId)),
        Some(TargetId(3))
    );
    assert_eq!(next_to_move(&some, &[3, 2, 1].map(TargetId)), None);
}

#[test]
fn a_chain_is_forced_only_when_the_loss_is_accepted_and_the_loss_is_recorded() {
    let mut fixture = Fixture::new(3);
    let refused = fixture.force(2, LossPolicy::Accept).unwrap_err();
    assert!(refused.contains("nothing to force"), "{refused}");
    fixture.see(&[(2, Dead)]);
    fixture.see(&[(2, Dead), (3, Dead)]);
    fixture.see(&[(1, Dead), (2, Online), (3, Dead)]);
    let waiting = [(1, LastServing), (2, Waiting), (3, Offline)];
    assert_eq!(fixture.states(), waiting);
    let refused = fixture.force(2, LossPolicy::Refuse).unwrap_err();
    for said in [
        "target 1 (node 1, disk 0)",
        "version 2 of chain 1",
        "Target 3 stopped later",
        "--accept-loss",
    ] {
        assert!(refused.contains(said), "{said}: {refused}");
    }
    assert!(
        fixture.force(1, LossPolicy::Accept).is_err(),
        "it holds everything"
    );
    assert!(fixture.force(9, LossPolicy::Accept).is_err());
    let forced = fixture.force(2, LossPolicy::Accept).unwrap();
    let loss = Loss {
        chain: CHAIN,
        version: ChainVersion(5),
        target: TargetId(2),
        left: Some(ChainVersion(2)),
        given_up: vec![(TargetId(1), NodeId(1), DiskIndex(0))],
        tables: vec![(ChainTableId(1), ChainTableVersion(1))],
    };
    assert_eq!(forced, Acted::Forced(loss.clone()));
    assert_eq!(fixture.cluster.losses, [loss]);
    let given_up = [(2, LastServing), (1, Offline), (3, Offline)];
    assert_eq!(fixture.states(), given_up);
    // The target that held everything returns too late. It is resynced like any other.
    fixture.see(&[(1, Online), (2, Online), (3, Dead)]);
    assert_eq!(fixture.states()[..2], [(2, Serving), (1, Syncing)]);
    assert!(!fixture.cluster.left_at.contains_key(&TargetId(2)));
}

#[test]
fn a_target_that_was_forced_and_never_served_still_lacks_what_it_lacked() {
    let mut fixture = Fixture::new(3);
    fixture.see(&[(2, Dead)]);
    fixture.see(&[(2, Dead), (3, Dead)]);
    fixture.see(&[(1, Dead), (2, Dead), (3, Dead)]);
    fixture.force(2, LossPolicy::Accept).unwrap();
    let refused = fixture.force(3, LossPolicy::Refuse).unwrap_err();
    for said in [
        "any target that is known to hold every acknowledged write",
        "target 2, which stopped serving at version 2",
        "Target 1 stopped later",
    ] {
        assert!(refused.contains(said), "{said}: {refused}");
    }
    let forced = fixture.force(3, LossPolicy::Accept).unwrap();
    let Acted::Forced(loss) = forced else {
        panic!("{forced:?}");
    };
    assert_eq!(loss.given_up, [], "what was forced did not hold everything");
    let refused = fixture.force(2, LossPolicy::Refuse).unwrap_err();
    let lacks = "target 2 stopped serving at version 2 ";
    assert!(refused.contains(lacks), "{refused}");
    // Once it has served, its data is the valid data.
    fixture.see(&[(1, Dead), (2, Dead)]);
    assert_eq!(fixture.states()[0], (3, Serving));
    assert!(!fixture.cluster.left_at.contains_key(&TargetId(3)));
}

#[test]
fn a_target_on_a_new_disk_does_not_count_as_complete() {
    let mut fixture = Fixture::new(3);
    fixture.see(&[(2, Dead)]);
    fixture.see(&[(1, Dead), (2, Dead), (3, Dead)]);
    let refused = fixture.force(2, LossPolicy::Refuse).unwrap_err();
    assert!(
        refused.contains("stopped serving at version 2"),
        "{refused}"
    );
    fixture.open(vec![TargetId(2)], 7);
    let refused = fixture.force(2, LossPolicy::Refuse).unwrap_err();
    assert!(refused.contains("it may be everything"), "{refused}");
    let Acted::Forced(loss) = fixture.force(2, LossPolicy::Accept).unwrap() else {
        panic!("it was forced");
    };
    assert_eq!(loss.left, None);
    // The chain now relies on the data on disk 7, so no other disk may replace it.
    fixture.open(vec![TargetId(2)], 1);
    let target = &fixture.cluster.routing.targets[&TargetId(2)];
    assert_eq!(target.opened_on, Some(DiskId(7)));
    let refused = fixture.force(1, LossPolicy::Refuse).unwrap_err();
    assert!(refused.contains("never served on its disk"), "{refused}");
}

#[test]
fn a_target_that_was_never_open_cannot_be_forced() {
    let mut fixture = Fixture::new(1);
    fixture.add(2).unwrap();
    fixture.see(&[(1, Dead), (2, Dead)]);
    let refused = fixture.force(2, LossPolicy::Accept).unwrap_err();
    assert!(refused.contains("never opened"), "{refused}");
    fixture.open(vec![TargetId(2)], 1);
    let refused = fixture.force(2, LossPolicy::Refuse).unwrap_err();
    assert!(refused.contains("may be everything"), "{refused}");
}

/// Checks protocol OP19.
#[test]
fn the_nodes_in_maintenance_never_have_all_serving_targets_of_a_chain() {
    let mut fixture = Fixture::new(3);
    let maintain = |fixture: &mut Fixture, node, seconds| {
        let node = NodeId(node);
        fixture.act(Action::ChangeJobs(JobChange::Maintain { node, seconds }))
    };
    maintain(&mut fixture, 1, 60).unwrap();
    maintain(&mut fixture, 2, 60).unwrap();
    let refusal = maintain(&mut fixture, 3, 60).unwrap_err();
    assert!(refusal.contains("in maintenance (1, 2)"), "{refusal}");
    maintain(&mut fixture, 1, 0).unwrap();
    maintain(&mut fixture, 3, 60).unwrap();

    // If the other node fails, an extension and a node without this chain are still accepted.
    fixture.see(&[(1, LocalState::Offline)]);
    assert_eq!(fixture.chain().serving().count(), 2);
    maintain(&mut fixture, 2, 120).unwrap();
    maintain(&mut fixture, 4, 60).unwrap();
}

#[test]
fn only_managers_are_forgotten() {
    let mut fixture = Fixture::new(1);
    let forget = |id| Command::ForgetManager(NodeId(id));
    assert!(fixture.apply(&forget(1)).accepted().is_err());
    fixture.apply(&Command::RegisterNode(Registration {
        id: NodeId(201),
        kind: NodeKind::Mgmtd,
        addresses: vec!["m:1".to_owned()],
        tags: Vec::new(),
    }));
    let failed = Observation {
        nodes: vec![(NodeId(201), NodeStatus::Failed)],
        ..Observation::default()
    };
    fixture.apply(&Command::Observe(failed));
    let before = fixture.cluster.routing.version;
    fixture.apply(&forget(201));
    assert!(!fixture.cluster.routing.nodes.contains_key(&NodeId(201)));
    let version = RoutingVersion(before.0 + 1);
    assert_eq!(fixture.apply(&forget(201)), Outcome::Done(version));
}

/// Does anything that an operator or a node can do. Returns whether it was an action that was
/// accepted.
pub(crate) fn random_step(env: &Env, fixture: &mut Fixture) -> Option<bool> {
    let newest = fixture.cluster.next_target;
    let target = 1 + env.random_below(newest);
    let node = 1 + u32::try_from(env.random_below(6)).unwrap();
    let allow = env.random_below(2) == 0;
    let acted = match env.random_below(8) {
        0 => fixture.add(node),
        1 if allow => fixture.remove(target, ReplicasPolicy::AllowFewer),
        1 => fixture.remove(target, ReplicasPolicy::Keep),
        2 => fixture.act(Action::Rotate { chain: CHAIN }),
        3 => {
            let mut order = fixture.chain().preferred.clone();
            let first = env.random_below(order.len() as u64);
            order.rotate_left(usize::try_from(first).unwrap());
            fixture.prefer(&order.iter().map(|id| id.0).collect::<Vec<_>>())
        }
        4 if allow => fixture.force(target, LossPolicy::Accept),
        5 if allow => fixture.act(Action::AppendTable {
            table: ChainTableId(node),
            chains: vec![CHAIN],
        }),
        _ => {
            observe_at_random(env, fixture);
            return None;
        }
    };
    Some(acted.is_ok())
}

fn observe_at_random(env: &Env, fixture: &mut Fixture) {
    let ids = fixture.chain().preferred.clone();
    let local: BTreeMap<TargetId, LocalState> = ids
        .iter()
        .map(|id| {
            let state = usize::try_from(env.random_below(3)).unwrap();
            (*id, LocalState::ALL[state])
        })
        .collect();
    let seen = |id| local[&id];
    let chain = transition::evaluate(fixture.chain(), &seen, &|_| types::version::ReplicaRank(0));
    let status = match env.random_below(4) {
        0 => NodeStatus::Failed,
        _ => NodeStatus::Alive,
    };
    let disk = DiskId(u128::from(env.random_below(2)));
    let opened = ids.into_iter().filter(|id| seen(*id).is_alive());
    fixture.apply(&Command::Observe(Observation {
        nodes: vec![(NodeId(1), status)],
        opened: opened.map(|id| (id, disk)).collect(),
        chains: chain.into_iter().collect(),
    }));
}

/// For random actions and observations in random order, every invariant holds after every entry.
#[test]
fn no_sequence_of_actions_and_observations_breaks_a_chain() {
    let env = Env::seeded(5);
    let (mut accepted, mut refused) = (0, 0);
    for round in 0..300 {
        let mut fixture = Fixture::new(1 + round % 3);
        for _ in 0..40 {
            match random_step(&env, &mut fixture) {
                Some(true) => accepted += 1,
                Some(false) => refused += 1,
                None => {}
            }
        }
    }
    assert!(accepted > 1000 && refused > 1000, "{accepted} {refused}");
}
