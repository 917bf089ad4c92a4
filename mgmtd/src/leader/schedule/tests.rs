//! Runs the scheduler against a model of the nodes, in which every copy takes one round.

use types::{
    chain::ChainTarget,
    id::{ChainTableId, ClientId, DiskIndex, RequestId},
    job::{JobChange, JobState},
    rpc::{
        mgmtd::{DiskSpace, DiskTimes, ResyncReport},
        operator::ReplicasPolicy,
    },
    target::LocalState,
};

use super::*;
use crate::{
    leader::{
        facts::{Deletions, Timers},
        lease::Heard,
    },
    state::{
        apply::apply,
        command::{Action, Asked, Command, Observation, Registration},
        transition,
    },
};

/// The size of a disk, and of the data of a chain.
pub(crate) const CAPACITY: u64 = 10_000;
pub(crate) const CHAIN_BYTES: u64 = 100;
const MINUTE: Duration = Duration::from_secs(60);

pub(crate) struct Model {
    pub(crate) cluster: Cluster,
    pub(crate) facts: Facts,
    /// For how long each target has been in trouble.
    pub(crate) age: Duration,
    requests: u64,
}

pub(crate) fn at(node: u32, disk: u8) -> Location {
    let (node, disk) = (NodeId(node), DiskIndex(disk));
    Location { node, disk }
}

impl Model {
    /// Nodes from 1 on, spread over `racks` racks unless that is 0.
    pub(crate) fn new(nodes: u32, disks: u8, racks: u32) -> Self {
        let mut model = Self {
            cluster: Cluster::default(),
            facts: Facts {
                is_complete: true,
                ..Facts::default()
            },
            age: Duration::ZERO,
            requests: 0,
        };
        for node in 1..=nodes {
            let rack = node.checked_rem(racks).map(|rack| format!("rack={rack}"));
            model.join(node, disks, rack);
        }
        model
    }

    pub(crate) fn join(&mut self, node: u32, disks: u8, tag: Option<String>) {
        self.apply(&Command::RegisterNode(Registration {
            id: NodeId(node),
            kind: NodeKind::Storage,
            addresses: vec![format!("host{node}:1")],
            tags: tag.into_iter().collect(),
        }));
        for at in (0..disks).map(|disk| at(node, disk)) {
            let space = DiskSpace {
                node: at.node,
                disk: at.disk,
                capacity_bytes: CAPACITY,
                used_bytes: 0,
                failure: None,
                times: DiskTimes::default(),
            };
            self.facts.disks.insert(at, space);
        }
    }

    pub(crate) fn with_chains(mut self, count: u32, replicas: u32) -> Self {
        let layout = Placement::new(
            Form::Chains,
            &self.cluster.routing,
            &self.facts.usable(&self.cluster),
            &BTreeSet::new(),
        );
        let (chains, asked) = (layout.place(count, replicas).unwrap(), self.asked());
        self.apply(&Command::CreateChains {
            table: ChainTableId(1),
            chains,
            asked,
        });
        self.observe();
        self
    }

    pub(crate) fn with_groups(mut self, count: u32, code: &str) -> Self {
        let (usable, code) = (self.facts.usable(&self.cluster), code.parse().unwrap());
        let layout = Placement::new(
            Form::Groups,
            &self.cluster.routing,
            &usable,
            &BTreeSet::new(),
        );
        let (table, groups, asked) = (
            ChainTableId(2),
            layout.place_groups(count, code).unwrap(),
            self.asked(),
        );
        self.apply(&Command::CreateGroups {
            table,
            code,
            groups,
            asked,
        });
        self.observe();
        self
    }

    fn asked(&mut self) -> Asked {
        self.requests += 1;
        Asked {
            client: ClientId(1),
            request: RequestId(self.requests),
        }
    }

    fn apply(&mut self, command: &Command) {
        // As a follower does, which reads the entry from the log.
        let command = types::codec::decode_body(&types::codec::encode_body(command)).unwrap();
        apply(&mut self.cluster, &command).accepted().unwrap();
        self.cluster.check().unwrap();
    }

    pub(crate) fn start(&mut self, goal: Goal) -> JobId {
        self.act(Action::StartJob(goal));
        self.cluster.jobs.last
    }

    pub(crate) fn change(&mut self, change: JobChange) {
        self.act(Action::ChangeJobs(change));
    }

    pub(crate) fn act(&mut self, action: Action) {
        let asked = self.asked();
        self.apply(&Command::Act { action, asked });
    }

    pub(crate) fn kill(&mut self, node: u32) {
        self.facts.away.insert(NodeId(node), Duration::ZERO);
        self.facts.disks.retain(|at, _| at.node != NodeId(node));
        self.observe();
    }

    pub(crate) fn disk(&mut self, node: u32, disk: u8) -> &mut DiskSpace {
        self.facts.disks.get_mut(&at(node, disk)).unwrap()
    }

    /// Lets the nodes do their part once.
    pub(crate) fn observe(&mut self) {
        let (cluster, facts) = (&self.cluster, &self.facts);
        let is_broken = |id: &TargetId| {
            let disk = facts.disks.get(&Location::of(&cluster.routing.targets[id]));
            disk.is_none_or(|disk| disk.failure.is_some())
        };
        let local = |id| match cluster.state_of(id) {
            _ if is_broken(&id) || cluster.rotating.values().any(|step| step.target == id) => {
                LocalState::Offline
            }
            Some(PublicState::Serving | PublicState::Syncing) => LocalState::UpToDate,
            _ => LocalState::Online,
        };
        let chains = cluster.routing.chains.values();
        let chains = chains
            .filter_map(|chain| {
                transition::evaluate(chain, &local, &|_| types::version::ReplicaRank(0))
            })
            .collect();
        let targets = || cluster.routing.targets.keys().copied();
        let troubled = targets()
            .filter(is_broken)
            .map(|id| (id, self.age))
            .collect();
        self.facts.troubled = troubled;
        self.apply(&Command::Observe(Observation {
            chains,
            ..Observation::default()
        }));
        let serving = self
            .cluster
            .routing
            .chains
            .values()
            .flat_map(Chain::serving);
        self.facts.bytes = serving.map(|id| (id, CHAIN_BYTES)).collect();
        let (cluster, chains) = (&self.cluster, self.cluster.routing.chains.values());
        let absent = chains.filter(|it| it.group().is_some() && it.head().is_none());
        let rebuilt = |chain: &Chain| {
            let waiting = chain
                .targets
                .iter()
                .find(|it| it.state == PublicState::Waiting);
            waiting
                .filter(|_| cluster.spare(chain).is_some())
                .map(|it| it.id)
        };
        self.facts.absent_members = absent.map(|chain| (chain.id, rebuilt(chain))).collect();
    }

    /// Takes the steps of the scheduler once. Returns them.
    pub(crate) fn step(&mut self) -> Vec<Step> {
        let (version, steps) = (
            self.cluster.routing.version,
            schedule(&self.cluster, &self.facts).steps,
        );
        let mut copy = self.cluster.clone();
        for step in &steps {
            crate::state::action::take_step(&mut copy, *step).unwrap();
        }
        self.apply(&Command::Schedule {
            version,
            steps: steps.clone(),
        });
        steps
    }

    /// Continues until nothing happens any more. No chain may lose a replica, except for a
    /// rotation.
    pub(crate) fn run(&mut self) {
        for _ in 0..10_000 {
            let before = self.cluster.routing.clone();
            let steps = self.step();
            self.observe();
            for (id, chain) in &self.cluster.routing.chains {
                let least = before.chains[id]
                    .serving()
                    .count()
                    .min(self.cluster.replicas_of(chain) as usize);
                assert!(
                    chain.serving().count() >= least || steps.contains(&Step::Rotate(*id)),
                    "{chain:?}"
                );
            }
            if steps.is_empty() && before.chains == self.cluster.routing.chains {
                return;
            }
        }
        panic!("the jobs do not end");
    }

    pub(crate) fn job(&self, id: JobId) -> JobProgress {
        let mut jobs = schedule(&self.cluster, &self.facts).jobs.into_iter();
        jobs.find(|it| it.job.id == id).unwrap()
    }

    pub(crate) fn targets_on(&self, node: u32) -> usize {
        self.cluster
            .routing
            .targets
            .values()
            .filter(|it| it.node == NodeId(node))
            .count()
    }

    pub(crate) fn is_complete(&self) -> bool {
        let mut chains = self.cluster.routing.chains.values();
        chains.all(|chain| {
            self.cluster.is_complete(chain) && chain.serving().count() == chain.targets.len()
        })
    }

    pub(crate) fn expect_wait(&self, job: JobId, reason: &str) {
        let waits = self.job(job).waits.unwrap();
        assert!(waits.reason.contains(reason), "{waits:?}");
    }
}

fn drain(node: u32) -> Goal {
    Goal::Drain(Scope::node(NodeId(node)))
}

/// Checks protocol OP3, OP5 and OP8.
#[test]
fn a_drain_moves_each_target_once_within_the_limits() {
    let mut model = Model::new(5, 2, 0).with_chains(20, 3);
    let job = model.start(drain(2));
    assert_eq!(model.start(drain(2)), job);
    assert_eq!(
        (model.job(job).left, model.job(job).left_bytes),
        (12, 12 * CHAIN_BYTES)
    );
    model.step();
    let new = model
        .cluster
        .jobs
        .moves
        .values()
        .map(|it| Location::of(&model.cluster.routing.targets[&it.new]));
    let disks: BTreeSet<Location> = new.collect();
    assert!(disks.len() > 1 && disks.len() == model.cluster.jobs.moves.len());
    model.run();
    let done = model.job(job).job;
    assert_eq!(
        (done.state, done.moved, model.targets_on(2)),
        (JobState::Done, 12, 0)
    );
    assert_eq!(model.cluster.jobs.leftovers.len(), 12);
    assert_eq!(
        plan_rebalance(&model.cluster, &model.facts)
            .iter()
            .find(|it| it.to.node == NodeId(2)),
        None
    );
}

/// Checks protocol OP6 and OP9.
#[test]
fn a_job_waits_with_its_reason_and_continues_when_that_is_gone() {
    let mut model = Model::new(3, 1, 0).with_chains(3, 3);
    let job = model.start(drain(1));
    model.run();
    model.expect_wait(job, "a target on every node");
    model.join(4, 1, None);
    model.disk(4, 0).used_bytes = CAPACITY * 84 / 100;
    model.run();
    model.expect_wait(job, "stays below 85 %");
    model.disk(4, 0).used_bytes = 0;
    model.change(JobChange::Pause(None));
    model.run();
    model.expect_wait(job, "paused");
    model.change(JobChange::Resume(None));
    model.run();
    assert_eq!(model.job(job).job.state, JobState::Done);
}

/// OP9: the room of a copy that has begun is not given to a second one.
#[test]
fn copies_under_way_count_in_full() {
    let mut model = Model::new(1, 1, 0).with_chains(2, 1);
    model.join(2, 1, None);
    model.disk(2, 0).used_bytes = CAPACITY * 85 / 100 - CHAIN_BYTES - 1;
    let job = model.start(drain(1));
    model.step();
    let mut planner = Planner::new(
        &model.cluster,
        &model.facts,
        BTreeSet::new(),
        [(job, model.job(job))].into(),
    );
    planner.empty_disks();
    assert!(
        planner.jobs[&job]
            .waits
            .as_ref()
            .unwrap()
            .reason
            .contains("stays below")
    );
}

/// Checks protocol OP5.
#[test]
fn a_cancel_undoes_copies_and_finishes_handovers() {
    for (rounds, moved) in [(1, 0), (2, 1)] {
        let mut model = Model::new(4, 1, 0).with_chains(1, 3);
        let node = model.cluster.routing.targets[&TargetId(1)].node.0;
        let job = model.start(drain(node));
        model.step();
        (0..rounds).for_each(|_| model.observe());
        model.change(JobChange::Cancel(job));
        model.run();
        assert!(model.is_complete() && model.cluster.jobs.drained.is_empty());
        assert_eq!(
            (model.job(job).job.moved, model.targets_on(node)),
            (moved, 1 - moved as usize)
        );
    }
}

/// Checks protocol OP10 and OP19.
#[test]
fn lost_replicas_are_restored_after_their_time_unless_something_speaks_against_it() {
    let heals = |replicas, dead: &[u32], minutes, maintenance: bool| {
        let mut model = Model::new(6, 1, 0).with_chains(12, replicas);
        model.age = MINUTE * minutes;
        model
            .facts
            .maintenance
            .extend(maintenance.then_some((NodeId(1), MINUTE)));
        dead.iter().for_each(|node| model.kill(*node));
        model.run();
        model.is_complete()
    };
    assert!(!heals(3, &[1], 14, false) && heals(3, &[1], 15, false));
    assert!(!heals(2, &[1], 0, false) && heals(2, &[1], 1, false));
    assert!(!heals(3, &[1], 60, true));
    assert!(!heals(3, &[1, 2], 60, false));
}

/// Checks protocol OP19.
#[test]
fn a_replica_is_not_handed_over_to_a_node_in_maintenance() {
    let mut model = Model::new(3, 1, 0).with_chains(6, 2);
    model.facts.maintenance.insert(NodeId(3), MINUTE);
    let job = model.start(drain(1));
    model.run();
    model.expect_wait(job, "is in maintenance");
    assert!(model.targets_on(1) > 0);
    model.facts.maintenance.clear();
    model.run();
    assert_eq!(model.targets_on(1), 0);
}

#[test]
fn an_operator_can_remove_nodes_for_which_self_healing_waits() {
    let mut model = Model::new(6, 1, 0).with_chains(12, 3);
    for node in [1, 2] {
        model.kill(node);
        model.start(Goal::Remove(NodeId(node)));
    }
    model.run();
    assert!(model.is_complete());
    assert_eq!(
        (
            model.cluster.routing.nodes.len(),
            model.cluster.jobs.removed.len()
        ),
        (4, 2)
    );
}

#[test]
fn the_replicas_of_a_broken_disk_can_stay_on_its_node() {
    let mut model = Model::new(3, 2, 0).with_chains(6, 3);
    model.age = MINUTE * 5;
    model.disk(2, 0).failure = Some("broken".to_owned());
    model.observe();
    model.run();
    assert!(model.is_complete() && model.targets_on(2) == 6);
}

/// A chain has one move at a time, so the drain must not keep the repair waiting.
#[test]
fn a_node_that_dies_during_a_drain_does_not_block_it() {
    for dead in 2..=6 {
        let mut model = Model::new(6, 1, 0).with_chains(12, 3);
        let job = model.start(drain(1));
        model.step();
        model.age = MINUTE * 15;
        model.kill(dead);
        model.run();
        assert!(
            model.is_complete() && model.job(job).job.state == JobState::Done,
            "{dead}"
        );
    }
}

#[test]
fn a_move_keeps_the_old_target_if_an_operator_has_removed_another_one() {
    let mut model = Model::new(4, 1, 0).with_chains(1, 3);
    let [drained, dead] = [1, 2].map(|id| model.cluster.routing.targets[&TargetId(id)].node.0);
    model.kill(dead);
    let job = model.start(drain(drained));
    model.run();
    let (target, replicas) = (TargetId(2), ReplicasPolicy::Keep);
    model.act(Action::RemoveTarget { target, replicas });
    model.run();
    assert!(model.is_complete());
    model.expect_wait(job, "a target on every node");
}

#[test]
fn a_dead_target_that_its_chain_does_not_need_is_not_copied() {
    let mut model = Model::new(2, 1, 0).with_chains(1, 1);
    let spare = 3 - model.cluster.routing.targets[&TargetId(1)].node.0;
    model.act(Action::AddTarget {
        chain: ChainId(1),
        location: at(spare, 0),
    });
    model.run();
    model.kill(spare);
    let job = model.start(Goal::Remove(NodeId(spare)));
    model.run();
    assert_eq!(model.job(job).job.state, JobState::Done);
}

/// Checks protocol OP6 and OP8.
#[test]
fn a_copy_that_stands_still_is_named_and_does_not_block_its_disk() {
    let mut model = Model::new(1, 1, 0).with_chains(2, 1);
    model.join(2, 1, None);
    let job = model.start(drain(1));
    model.step();
    for target in [3, 4].map(TargetId) {
        assert_eq!(model.job(job).waits, None);
        model.facts.space.resyncs.push(ResyncReport {
            target,
            left_chunks: 1,
            ..ResyncReport::default()
        });
        model.step();
    }
    assert_eq!(model.cluster.jobs.moves.len(), 2);
    model.expect_wait(job, "cannot be read");
}

/// Checks protocol OP4.
#[tokio::test(start_paused = true)]
async fn old_data_is_deleted_late_and_only_if_its_chain_is_complete_or_needs_the_room() {
    let mut model = Model::new(4, 1, 0).with_chains(1, 3);
    let [drained, dead] = [1, 2].map(|id| model.cluster.routing.targets[&TargetId(id)].node);
    model.start(drain(drained.0));
    model.run();
    let (now, mut timers) = (common::env::Env::seeded(1).now(), Timers::default());
    let heard = Heard::new(crate::MgmtdConfig::default().lease_times(), now);
    let mut expired = Vec::new();
    let deleted = |model: &Model, expired: &[TargetId]| {
        let lacks_space = schedule(&model.cluster, &model.facts).lacks_space;
        Deletions::new(&model.cluster, expired, lacks_space)
            .of(&model.cluster, drained)
            .len()
    };
    for (minutes, count) in [(0, 0), (9, 0), (10, 1)] {
        let at = now + MINUTE * minutes;
        expired = timers
            .facts(at, &heard, &model.cluster, model.facts.settings)
            .expired;
        assert_eq!(deleted(&model, &expired), count);
    }
    model.kill(dead.0);
    assert_eq!(deleted(&model, &expired), 0);
    model.change(JobChange::Undrain(Scope::node(drained)));
    model.disk(drained.0, 0).used_bytes = CAPACITY * 92 / 100;
    model.start(Goal::Remove(dead));
    assert_eq!(deleted(&model, &expired), 1);
}

/// Checks protocol OP14.
#[test]
fn a_replacement_gets_the_places_of_the_old_node() {
    let mut model = Model::new(5, 2, 0).with_chains(20, 3);
    model.join(7, 2, None);
    model.start(Goal::Replace {
        old: NodeId(3),
        new: NodeId(7),
    });
    model.run();
    assert_eq!(
        (
            model.targets_on(7),
            model.cluster.routing.nodes.contains_key(&NodeId(3))
        ),
        (12, false)
    );
}

/// Checks protocol OP11 and OP17.
#[test]
fn a_quiet_cluster_fills_a_new_node_and_restores_the_order_of_its_chains() {
    let mut model = Model::new(4, 4, 0).with_chains(32, 3);
    model.facts.is_quiet = true;
    assert_eq!(model.step(), []);
    model.join(5, 4, None);
    model.run();
    assert_eq!(
        (model.targets_on(5), model.job(JobId(1)).job.moved),
        (19, 19)
    );
    assert!(
        model
            .cluster
            .routing
            .chains
            .values()
            .all(|chain| next_rotation(chain).is_none())
    );
}

/// OP2 and OP3, for every state of a chain of three with a move, every set of targets in trouble,
/// and with a cancel.
#[test]
fn no_step_of_a_move_takes_a_needed_replica_away() {
    let mut begun = Model::new(4, 1, 0).with_chains(1, 3);
    let job = begun.start(drain(begun.cluster.routing.targets[&TargetId(1)].node.0));
    begun.step();
    let mut tried = 0;
    for number in 0..5_usize.pow(4) * 32 {
        let (troubled, is_cancelled, states) = (number % 16, number & 16 != 0, number / 32);
        let member = |index: u32| ChainTarget {
            id: TargetId(u64::from(index) + 1),
            state: PublicState::ALL[states / 5_usize.pow(index) % 5],
        };
        let (mut cluster, mut facts) = (begun.cluster.clone(), begun.facts.clone());
        let mut chain = cluster.routing.chains[&ChainId(1)].clone();
        chain.targets = transition::in_order(&[0, 1, 2, 3].map(member));
        if transition::check_chain(&chain).is_err() {
            continue;
        }
        for member in chain
            .targets
            .iter()
            .filter(|it| troubled >> (it.id.0 - 1) & 1 == 1)
        {
            if member.state != PublicState::Serving {
                facts.troubled.insert(member.id, MINUTE * 60);
            }
        }
        cluster.put_chain(chain.clone());
        if is_cancelled {
            cluster.jobs.all.get_mut(&job).unwrap().state = JobState::Cancelled;
        }
        for step in schedule(&cluster, &facts).steps {
            if let Step::HandOver(old) = step {
                assert_eq!(
                    chain.serving().filter(|id| *id != old).count(),
                    3,
                    "{chain:?}"
                );
            }
            crate::state::action::take_step(&mut cluster, step).unwrap();
        }
        let after = &cluster.routing.chains[&chain.id];
        assert!(
            after.serving().eq(chain.serving()) && after.targets.len() >= 3,
            "{chain:?}"
        );
        cluster.check().unwrap();
        tried += 1;
    }
    assert!(tried > 5000, "{tried}");
}
