//! The scheduler (protocol OP1 to OP11): a pure function from the state and the facts to the next
//! steps, and to the progress of each job.
//!
//! Nothing is planned ahead in the log. Each call plans all moves that are left, and begins those
//! that the limits allow. So the plan follows nodes that fail and disks that fill up.

mod groups;
mod moves;
mod relief;
mod replicas;
#[cfg(test)]
pub(crate) mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use common::{collect::CollectTree as _, env::Mistake};
use types::{
    chain::Chain,
    id::{ChainId, JobId, NodeId, TargetId},
    job::{Goal, Job, JobProgress, PlannedMove, Scope, Wait},
    node::NodeKind,
    target::{PublicState, Target},
};

use super::facts::Facts;
use crate::state::{
    action::next_rotation,
    cluster::Cluster,
    command::{Location, Step},
    placement::{Form, Need, Obstacle, Placement, Shift, rack_of},
};

/// A disk gets a target only if it stays below this percentage with it (OP9).
pub(crate) const ROOM_PERCENT: u64 = 85;
/// Replaces `ROOM_PERCENT` for a chain that lacks replicas.
const REPAIR_PERCENT: u64 = 92;
/// How many copies a disk receives at a time (OP8).
const RECEIVES_MAX: usize = 1;
/// How many it sends.
const SENDS_MAX: usize = 2;
/// Lost replicas are not restored while several nodes and more than this percentage of them are
/// away (OP10).
const AWAY_PERCENT: usize = 25;
/// Planning a move of a rebalance looks at every target. This bounds the product of both, to about
/// 0.1 s.
const PLANNING_MAX: usize = 2_000_000;
/// The most steps in one entry of the log.
const STEPS_MAX: usize = 1000;

/// How urgent a move is. The first is the most urgent (OP7).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Class {
    LastReplica,
    Incomplete,
    Relief,
    Drain,
    Rebalance,
}

impl Class {
    fn is_repair(self) -> bool {
        self <= Self::Incomplete
    }
}

/// The result of the scheduler.
#[derive(Debug, Default)]
pub(crate) struct Schedule {
    pub(crate) steps: Vec<Step>,
    pub(crate) jobs: Vec<JobProgress>,
    /// A chain that lacks replicas finds no disk with room.
    pub(crate) lacks_space: bool,
}

/// One run of the scheduler.
struct Planner<'a> {
    cluster: &'a Cluster,
    facts: &'a Facts,
    /// Of the chains with replicas.
    layout: Placement,
    groups: Placement,
    /// The targets that self-healing gives up.
    lost: BTreeSet<TargetId>,
    /// The chains that get no other move in this run.
    taken: BTreeSet<ChainId>,
    /// The copies under way, each with the disks that send and receive it.
    copies: Vec<(Option<Location>, Location)>,
    steps: Vec<Step>,
    jobs: BTreeMap<JobId, JobProgress>,
    /// The jobs for which something happens now.
    advancing: BTreeSet<JobId>,
    /// See `Schedule`.
    lacks_space: bool,
}

/// Computes the next steps, and the progress of each job.
pub(crate) fn schedule(cluster: &Cluster, facts: &Facts) -> Schedule {
    let jobs = &cluster.jobs;
    let lost = lost_targets(cluster, facts);
    let mut steps: Vec<Step> = facts.deleted.iter().copied().map(Step::Deleted).collect();
    let over = facts.maintenance.iter().filter(|(_, rest)| rest.is_zero());
    steps.extend(over.map(|(node, _)| Step::EndMaintenance(*node)));
    if !lost.is_empty() && jobs.with_goal(Goal::Heal).is_none() {
        steps.push(Step::Start(Goal::Heal));
    }
    steps.extend(
        facts
            .absent_members
            .values()
            .flatten()
            .copied()
            .map(Step::TakeOver),
    );
    let progress = jobs.all.values().map(|job| (job.id, unstarted(*job)));
    let mut progress: BTreeMap<JobId, JobProgress> = progress.collect_tree();
    let has_work = jobs.active().next().is_some()
        || !jobs.moves.is_empty()
        || facts.is_quiet
        || !facts.overfull.is_empty()
        || groups::surplus(cluster).next().is_some();
    let mut lacks_space = false;
    if has_work {
        let mut planner = Planner::new(cluster, facts, lost, progress);
        planner.continue_moves();
        planner.trim_members();
        planner.empty_disks();
        planner.change_replicas();
        planner.rebalance();
        planner.end_jobs();
        steps.append(&mut planner.steps);
        (progress, lacks_space) = (planner.jobs, planner.lacks_space);
    }
    steps.truncate(if facts.is_complete { STEPS_MAX } else { 0 });
    let jobs = progress.into_values().collect();
    Schedule {
        steps,
        jobs,
        lacks_space,
    }
}

/// The moves that a rebalance would make now.
pub(crate) fn plan_rebalance(cluster: &Cluster, facts: &Facts) -> Vec<PlannedMove> {
    let mut planner = Planner::new(cluster, facts, BTreeSet::new(), BTreeMap::new());
    let scope = |at: Location| Scope::disk(at.node, at.disk);
    let shifts = planner.improvements().into_iter();
    let planned = shifts.map(|Shift { chain, from, to }| PlannedMove {
        chain,
        from: scope(from),
        to: scope(to),
        bytes: planner.bytes_of(chain),
    });
    planned.collect()
}

fn unstarted(job: Job) -> JobProgress {
    JobProgress {
        job,
        left: 0,
        left_bytes: 0,
        copied_bytes: 0,
        bytes_per_second: 0,
        waits: None,
    }
}

/// Whether so many nodes are away that the network is the likely cause. Then copies would only fill
/// the other nodes (OP10).
pub(crate) fn is_outage(cluster: &Cluster, facts: &Facts) -> bool {
    let routing = &cluster.routing;
    let in_use: BTreeSet<NodeId> = routing.targets.values().map(|it| it.node).collect_tree();
    let storage = routing
        .nodes
        .values()
        .filter(|node| node.kind == NodeKind::Storage);
    // An operator has said what is to happen to a drained node.
    let counted = storage.filter(|node| !cluster.jobs.drained.contains(&Scope::node(node.id)));
    let (mut all, mut away, mut racks) = (0, 0, BTreeMap::<&str, (usize, usize)>::new());
    for node in counted {
        let is_away = usize::from(facts.away.contains_key(&node.id) && in_use.contains(&node.id));
        (all, away) = (all + 1, away + is_away);
        if let Some(rack) = rack_of(node) {
            let (all, away) = racks.entry(rack).or_default();
            (*all, *away) = (*all + 1, *away + is_away);
        }
    }
    (away > 1 && away * 100 > all * AWAY_PERCENT)
        || racks.values().any(|(all, away)| *away > 1 && away == all)
}

/// For how much longer self-healing waits for a target that is in trouble. `None` if it never
/// replaces the target as things are.
pub(crate) fn patience(cluster: &Cluster, facts: &Facts, id: TargetId) -> Option<Duration> {
    let (target, age) = (cluster.routing.targets.get(&id)?, facts.troubled.get(&id)?);
    let chain = cluster.routing.chains.get(&target.chain)?;
    let settings = facts.settings;
    let usual = if facts.away.contains_key(&target.node) {
        settings.node_away_ms
    } else {
        settings.disk_failed_ms
    };
    let limit = match cluster.spare(chain)? {
        0 => usual.min(settings.last_replica_ms),
        _ => usual,
    };
    let maintenance = facts.maintenance.get(&target.node).copied();
    let rest = Duration::from_millis(limit).saturating_sub(*age);
    Some(rest.max(maintenance.unwrap_or_default()))
}

fn lost_targets(cluster: &Cluster, facts: &Facts) -> BTreeSet<TargetId> {
    let troubled = facts.troubled.keys().copied();
    let mut lost: BTreeSet<TargetId> = troubled
        .filter(|id| patience(cluster, facts, *id) == Some(Duration::ZERO))
        .collect();
    if !lost.is_empty() && is_outage(cluster, facts) {
        // A broken disk of a node that answers is no fault of the network.
        lost.retain(|id| facts.has_bad_disk(&cluster.routing.targets[id]));
    }
    lost
}

fn wait(reason: String, remedy: Option<&str>) -> Wait {
    let remedy = remedy.map(str::to_owned);
    Wait { reason, remedy }
}

fn unavailable(chain: &Chain) -> Wait {
    let reason = match chain.group() {
        Some(group) => format!(
            "fewer than {} members of group {} serve, so chain {} cannot be rebuilt",
            group.code.data, group.first, chain.id
        ),
        None => format!(
            "no target of chain {} serves, so it cannot be copied",
            chain.id
        ),
    };
    wait(reason, Some("start the nodes that `penstock status` names"))
}

/// Why a target of a chain finds no disk. `only` is the node that it has to go to.
fn explain(obstacle: Obstacle, chain: ChainId, only: Option<NodeId>, percent: u64) -> Wait {
    let (reason, remedy) = match (obstacle, only) {
        (Obstacle::NoNode, Some(new)) => (
            format!("node {new} has no working disk, is away or is drained"),
            "start that node, or cancel the job",
        ),
        (Obstacle::NoNode, None) => (
            format!("chain {chain} has a target on every node that could take one"),
            "add a storage node, or start one that is away",
        ),
        (Obstacle::NoRoom, _) => (
            format!("no disk that chain {chain} could use stays below {percent} % with it"),
            "remove files, or add a disk",
        ),
    };
    wait(reason, Some(remedy))
}

impl<'a> Planner<'a> {
    fn new(
        cluster: &'a Cluster,
        facts: &'a Facts,
        lost: BTreeSet<TargetId>,
        jobs: BTreeMap<JobId, JobProgress>,
    ) -> Self {
        let (routing, moves) = (&*cluster.routing, &cluster.jobs.moves);
        let (mut usable, mut copies) = (facts.usable(cluster), Vec::new());
        for (chain, moving) in moves {
            if cluster.state_of(moving.new) == Some(PublicState::Serving) {
                continue;
            }
            let (chain, to) = (
                &routing.chains[chain],
                Location::of(&routing.targets[&moving.new]),
            );
            // A copy that stands still must not keep other chains waiting.
            if cluster.spare(chain).is_some()
                && moves::missing(cluster, facts, moving.new).is_none()
            {
                copies.push((source_of(cluster, chain), to));
            }
            if let Some(space) = usable.get_mut(&to) {
                let copied = facts.bytes.get(&moving.new).copied().unwrap_or(0);
                let rest = chain_bytes(cluster, facts, chain).saturating_sub(copied);
                space.used = space.used.saturating_add(rest);
            }
        }
        let leaving = cluster.jobs.leaving();
        let rebuilt = facts.absent_members.iter().filter(|(_, new)| new.is_some());
        Self {
            cluster,
            facts,
            layout: Placement::new(Form::Chains, routing, &usable, &leaving),
            groups: Placement::new(Form::Groups, routing, &usable, &leaving),
            lost,
            taken: moves
                .keys()
                .chain(rebuilt.map(|(chain, _)| chain))
                .copied()
                .collect(),
            copies,
            steps: Vec::new(),
            jobs,
            advancing: BTreeSet::new(),
            lacks_space: false,
        }
    }

    fn bytes_of(&self, chain: ChainId) -> u64 {
        chain_bytes(
            self.cluster,
            self.facts,
            &self.cluster.routing.chains[&chain],
        )
    }

    /// The placement that has a chain, and its id there.
    fn placement(&self, chain: ChainId) -> (&Placement, ChainId) {
        match Form::of(&self.cluster.routing.chains[&chain]) {
            (Form::Chains, id) => (&self.layout, id),
            (Form::Groups, id) => (&self.groups, id),
        }
    }

    /// The best disk for a target that has to leave, on one of the nodes that `is_allowed`.
    fn destination(
        &self,
        target: &Target,
        need: Need,
        is_allowed: impl Fn(NodeId) -> bool,
    ) -> Result<Shift, Obstacle> {
        let (chain, (layout, id)) = (target.chain, self.placement(target.chain));
        // The placement lacks the targets that other members of a group are leaving, whose moves
        // can still be undone.
        let others = self
            .cluster
            .related(&self.cluster.routing.chains[&chain])
            .filter(|it| it.id != target.id);
        let used = Vec::from_iter(others.map(|it| it.node));
        let found = layout.destination(id, Location::of(target), need, |node| {
            is_allowed(node) && !used.contains(&node)
        });
        found.map(|shift| Shift { chain, ..shift })
    }

    /// Notes that a target will move, and reserves its room.
    fn reserve(&mut self, shift: Shift, bytes: u64) {
        let (form, chain) = Form::of(&self.cluster.routing.chains[&shift.chain]);
        let (own, other) = match form {
            Form::Chains => (&mut self.layout, &mut self.groups),
            Form::Groups => (&mut self.groups, &mut self.layout),
        };
        own.apply(Shift { chain, ..shift }, bytes);
        other.reserve(shift.to, bytes);
    }

    /// Counts a target that a job has to move.
    fn count(&mut self, job: JobId, bytes: u64) {
        if let Some(progress) = self.jobs.get_mut(&job) {
            progress.left += 1;
            progress.left_bytes = progress.left_bytes.saturating_add(bytes);
        }
    }

    /// Notes why a move does not advance. A job shows one reason: the first one that needs an
    /// operator, or else the first.
    fn note(&mut self, job: JobId, new: Wait) {
        let Some(progress) = self.jobs.get_mut(&job) else {
            return;
        };
        let is_better = |old: &Wait| old.remedy.is_none() && new.remedy.is_some();
        if progress.waits.as_ref().is_none_or(is_better) {
            progress.waits = Some(new);
        }
    }

    /// Plans the moves of all jobs that take targets off a disk.
    fn empty_disks(&mut self) {
        let cluster = self.cluster;
        let (mut wanted, relieving) = (Vec::new(), self.start_relief());
        let emptying = cluster
            .jobs
            .active()
            .filter(|job| !matches!(job.goal, Goal::Rebalance | Goal::Replicas { .. }));
        for job in emptying {
            for target in cluster.routing.targets.values() {
                let is_meant = match job.goal.empties() {
                    Some(scope) => scope.has(target.node, target.disk),
                    None if job.goal == Goal::Relieve => relieving.contains(&target.id),
                    None => self.lost.contains(&target.id),
                };
                let moving = cluster.jobs.moves.get(&target.chain);
                let is_counted =
                    moving.is_some_and(|it| it.job == job.id && it.old == Some(target.id));
                if is_meant && !is_counted {
                    wanted.push((
                        self.class_of(job, target),
                        job.goal == Goal::Heal,
                        job,
                        target,
                    ));
                }
            }
        }
        // Of two jobs for one target, the operator's comes first, because it may say where the
        // target goes.
        wanted.sort_by_key(|(class, is_heal, ..)| (*class, *is_heal));
        for (class, _, job, target) in wanted {
            self.count(job.id, self.bytes_of(target.chain));
            // After `target add`, a chain can have enough replicas without this one.
            let is_spare = class == Class::Drain && self.facts.troubled.contains_key(&target.id);
            if is_spare && cluster.jobs.may_run(job) && self.taken.insert(target.chain) {
                self.steps.push(Step::Remove(target.id));
                continue;
            }
            if self.rebuilds_at_once(job, target) {
                continue;
            }
            let begun = self.find_disk(job, target, class);
            if let Err(wait) = begun.and_then(|shift| self.begin(job, shift, class)) {
                self.note(job.id, wait);
            }
        }
    }

    fn class_of(&self, job: &Job, target: &Target) -> Class {
        if job.goal == Goal::Relieve {
            return Class::Relief;
        }
        let chain = &self.cluster.routing.chains[&target.chain];
        if chain.state_of(target.id) == Some(PublicState::Serving)
            || self.cluster.is_complete(chain)
        {
            return Class::Drain;
        }
        match self.cluster.spare(chain) {
            None | Some(0) => Class::LastReplica,
            Some(_) => Class::Incomplete,
        }
    }

    /// Chooses the new disk for a target, and reserves its room.
    fn find_disk(&mut self, job: &Job, target: &Target, class: Class) -> Result<Shift, Wait> {
        let (id, chain) = (target.chain, &self.cluster.routing.chains[&target.chain]);
        self.check_movable(job, chain)?;
        let percent = if class.is_repair() {
            REPAIR_PERCENT
        } else {
            ROOM_PERCENT
        };
        let bytes = self.bytes_of(id);
        let only = match job.goal {
            Goal::Replace { new, .. } if self.cluster.routing.nodes.contains_key(&new) => Some(new),
            _ => None,
        };
        let only = only.filter(|new| self.cluster.related(chain).all(|it| it.node != *new));
        // A node has at most one target of a chain. To stay on its node, the old one has to leave
        // first, so that is the last choice.
        let is_out = chain.state_of(target.id) == Some(PublicState::Offline)
            || chain.group().is_some() && chain.head().is_none();
        let may_stay = is_out && self.facts.has_bad_disk(target);
        let find = |may_stay: bool| {
            let is_allowed =
                |node| only.is_none_or(|only| only == node) && (may_stay || node != target.node);
            self.destination(target, Need { bytes, percent }, is_allowed)
        };
        let found =
            find(false).or_else(|obstacle| if may_stay { find(true) } else { Err(obstacle) });
        self.lacks_space |= class.is_repair() && found == Err(Obstacle::NoRoom);
        let shift = found.map_err(|obstacle| explain(obstacle, id, only, percent))?;
        let is_shared = self.facts.mistake == Some(Mistake::ShareSpace);
        self.reserve(shift, if is_shared { 0 } else { bytes });
        self.taken.insert(id);
        Ok(shift)
    }

    fn check_movable(&self, job: &Job, chain: &Chain) -> Result<(), Wait> {
        self.check_running(job)?;
        if self.cluster.spare(chain).is_none() {
            return Err(unavailable(chain));
        }
        if self.taken.contains(&chain.id) {
            Err(wait(format!("chain {} has another move", chain.id), None))
        } else {
            Ok(())
        }
    }

    fn check_running(&self, job: &Job) -> Result<(), Wait> {
        if self.cluster.jobs.may_run(job) {
            Ok(())
        } else {
            Err(wait(
                "it is paused".to_owned(),
                Some("penstock admin job resume"),
            ))
        }
    }

    /// Counts a new copy, if the limits allow it (OP8).
    fn begin_copy(
        &mut self,
        job: &Job,
        chain: ChainId,
        to: Location,
        class: Class,
    ) -> Result<(), Wait> {
        let source = source_of(self.cluster, &self.cluster.routing.chains[&chain]);
        let receives = self.copies.iter().filter(|copy| copy.1 == to).count();
        let is_receiving =
            receives >= RECEIVES_MAX && self.facts.mistake != Some(Mistake::ShareSpace);
        let sends = self
            .copies
            .iter()
            .filter(|copy| source.is_some() && copy.0 == source)
            .count();
        let is_limited =
            !class.is_repair() && self.copies.len() >= self.facts.settings.moves_max as usize;
        if is_receiving || sends >= SENDS_MAX || is_limited {
            return Err(wait("other copies use the disks".to_owned(), None));
        }
        if self.cluster.rotating.contains_key(&chain) {
            return Err(wait(format!("chain {chain} changes its order"), None));
        }
        self.copies.push((source, to));
        self.advancing.insert(job.id);
        Ok(())
    }

    fn target_at(&self, chain: ChainId, at: Location) -> Option<TargetId> {
        let routing = &self.cluster.routing;
        let mut members = routing.chains[&chain]
            .targets
            .iter()
            .map(|member| member.id);
        members.find(|id| Location::of(&routing.targets[id]) == at)
    }

    /// Begins a move if the limits allow it.
    fn begin(
        &mut self,
        job: &Job,
        Shift { chain, from, to }: Shift,
        class: Class,
    ) -> Result<(), Wait> {
        if let Some(old) = self.target_at(chain, from) {
            self.begin_copy(job, chain, to, class)?;
            if from.node == to.node && self.cluster.state_of(old) == Some(PublicState::LastServing)
            {
                self.steps.push(Step::GiveUp(old));
            }
            self.steps.push(Step::Begin {
                job: job.id,
                old,
                to,
            });
        }
        Ok(())
    }

    /// The moves that even out the cluster. Only chains and groups in which all targets serve take
    /// part, each with one move.
    fn improvements(&mut self) -> Vec<Shift> {
        let (cluster, routing) = (self.cluster, &self.cluster.routing);
        let mut free = BTreeMap::from_iter(
            routing
                .chains
                .values()
                .map(|chain| (chain.id, chain_bytes(cluster, self.facts, chain))),
        );
        for chain in routing.chains.values() {
            if self.taken.contains(&chain.id) || chain.serving().count() < chain.targets.len() {
                free.remove(&Form::of(chain).1);
            }
        }
        let (mut shifts, percent) = (Vec::new(), ROOM_PERCENT);
        let limit = (PLANNING_MAX / routing.targets.len().max(1))
            .max(self.facts.settings.moves_max as usize);
        while shifts.len() < limit {
            let need = |chain| free.get(&chain).map(|&bytes| Need { bytes, percent });
            let Some(shift) = self
                .layout
                .improvement(&need)
                .or_else(|| self.groups.improvement(&need))
            else {
                break;
            };
            self.reserve(shift, free.remove(&shift.chain).unwrap_or(0));
            let moved = cluster
                .related(&routing.chains[&shift.chain])
                .find(|it| Location::of(it) == shift.from);
            shifts.extend(moved.map(|it| Shift {
                chain: it.chain,
                ..shift
            }));
        }
        shifts
    }

    /// Plans the moves of a rebalance, and then the rotations. Starts a rebalance if the cluster is
    /// quiet and uneven (OP11).
    fn rebalance(&mut self) {
        let cluster = self.cluster;
        let job = cluster.jobs.with_goal(Goal::Rebalance);
        if job.is_none() && (!self.facts.is_quiet || cluster.jobs.is_paused) {
            return;
        }
        let shifts = self.improvements();
        let is_whole = |chain: &&Chain| {
            chain.serving().count() == chain.targets.len() && cluster.is_complete(chain)
        };
        let mut whole = cluster.routing.chains.values().filter(is_whole);
        let disordered = whole.find(|chain| next_rotation(chain).is_some());
        let Some(job) = job else {
            if !shifts.is_empty() || disordered.is_some() {
                self.steps.push(Step::Start(Goal::Rebalance));
            }
            return;
        };
        for shift in &shifts {
            self.count(job.id, self.bytes_of(shift.chain));
            let begun = self
                .check_running(job)
                .and_then(|()| self.begin(job, *shift, Class::Rebalance));
            begun.unwrap_or_else(|wait| self.note(job.id, wait));
        }
        if shifts.is_empty()
            && let Err(wait) = self.rotate(job, disordered)
        {
            self.note(job.id, wait);
        }
    }

    /// Restores the order of one chain at a time. It has one replica less for a moment, so nothing
    /// else may be going on (OP17).
    fn rotate(&mut self, job: &Job, disordered: Option<&Chain>) -> Result<(), Wait> {
        let (cluster, facts) = (self.cluster, self.facts);
        let targets = cluster.routing.targets.values();
        let mut returning = targets.filter(|target| !facts.troubled.contains_key(&target.id));
        let returning =
            returning.find(|target| cluster.state_of(target.id) != Some(PublicState::Serving));
        if let Some(target) = returning {
            return Err(wait(
                format!("chain {} is being resynced", target.chain),
                None,
            ));
        }
        let Some(chain) = disordered.map(|chain| chain.id) else {
            return Ok(());
        };
        self.check_running(job)?;
        if !facts.maintenance.is_empty() {
            return Err(wait(
                "the order of chains is restored after the maintenance".to_owned(),
                None,
            ));
        }
        if cluster.rotating.is_empty() && self.taken.is_empty() {
            self.steps.push(Step::Rotate(chain));
        }
        Err(wait(
            format!("chain {chain} gets its preferred order"),
            None,
        ))
    }

    fn end_jobs(&mut self) {
        for (id, progress) in &mut self.jobs {
            if progress.job.state.is_active() && progress.left == 0 && progress.waits.is_none() {
                self.steps.push(Step::End(*id));
            }
            if self.advancing.contains(id) {
                progress.waits = None;
            }
        }
    }
}

/// The space that one replica of a chain uses. A member of a group that does not serve is as large
/// as the others.
fn chain_bytes(cluster: &Cluster, facts: &Facts, chain: &Chain) -> u64 {
    let group = chain.group().filter(|_| chain.head().is_none());
    let chains = group
        .into_iter()
        .flat_map(|group| group.members(&cluster.routing))
        .chain([chain]);
    let serving = chains
        .flat_map(Chain::serving)
        .filter_map(|id| facts.bytes.get(&id));
    serving.max().copied().unwrap_or(0)
}

/// The disk that sends the resyncs of a chain.
fn source_of(cluster: &Cluster, chain: &Chain) -> Option<Location> {
    cluster
        .routing
        .targets
        .get(&chain.last_serving()?)
        .map(Location::of)
}
