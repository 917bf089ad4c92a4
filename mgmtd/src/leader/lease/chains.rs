//! Derives the changes of all chains from what the nodes have reported. This runs without the
//! leader's lock.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use common::env::{Instant, Mistake};
use types::{
    chain::Chain,
    id::{ChainId, DiskId, NodeId, TargetId},
    routing::RoutingInfo,
    rpc::mgmtd::StepDown,
    served::SERVED_LEVEL,
    target::{LocalState, PublicState},
    timeouts::HEARTBEAT_INTERVAL,
    version::ChainVersion,
};

use super::heard::Heard;
use crate::state::{cluster::Cluster, transition};

/// The most chains that change in one log entry: the entry stays below 100 KiB, and the next one
/// follows at once.
const CHAINS_PER_ENTRY: usize = 1000;
/// The most chains whose versions one log entry records. It stays below 100 KiB too.
const SERVED_PER_ENTRY: usize = 8192;
/// The most resyncs that start together on one node, as sender or as receiver (protocol S7).
pub(super) const STARTS_MAX: usize = 32;
/// A resync counts as starting for this long. So one that takes hours does not keep others waiting
/// that have little to do.
pub(super) const START_PERIOD: Duration = Duration::from_secs(5);

/// What follows for the chains.
#[derive(Debug, Default)]
pub(super) struct ChainPlan {
    pub(super) changed: Vec<Chain>,
    /// The chains that stay as they are, and whose versions are to be recorded (C8).
    pub(super) served: Vec<(ChainId, ChainVersion)>,
    pub(super) opened: Vec<(TargetId, DiskId)>,
    /// The failed nodes of which a target leaves service now.
    pub(super) leaving: BTreeSet<NodeId>,
    /// The failed nodes without which a chain cannot continue.
    pub(super) needed: BTreeSet<NodeId>,
    /// The targets of each node that are to step down.
    pub(super) steps: BTreeMap<NodeId, Vec<StepDown>>,
    /// A chain waits for the heartbeat of a node that is alive.
    pub(super) awaits_heartbeat: bool,
    /// When the plan changes even without news.
    pub(super) next: Option<Instant>,
}

/// What the leader remembers from one plan to the next.
#[derive(Debug)]
pub(super) struct ChainTimers {
    /// The chains of whose last serving set only a part has returned, and since when.
    returning: BTreeMap<ChainId, Instant>,
    /// The resyncs that count as starting, by their targets: until when, and the two nodes.
    starting: BTreeMap<TargetId, (Instant, [NodeId; 2])>,
    /// The last target of each chain that was asked to step down, until it must have answered.
    asked: BTreeMap<ChainId, (StepDown, Option<Instant>)>,
    mistake: Option<Mistake>,
}

/// One look at all chains.
struct Planner<'a> {
    now: Instant,
    heard: &'a Heard,
    cluster: &'a Cluster,
    timers: &'a mut ChainTimers,
    /// The number of resyncs that are starting on each node.
    starts: BTreeMap<NodeId, usize>,
    plan: ChainPlan,
}

impl ChainTimers {
    pub(super) fn new(mistake: Option<Mistake>) -> Self {
        Self {
            returning: BTreeMap::new(),
            starting: BTreeMap::new(),
            asked: BTreeMap::new(),
            mistake,
        }
    }

    pub(super) fn plan(&mut self, now: Instant, heard: &Heard, cluster: &Cluster) -> ChainPlan {
        self.starting.retain(|id, (until, _)| {
            now < *until && cluster.state_of(*id) == Some(PublicState::Syncing)
        });
        self.asked
            .retain(|_, (_, until)| now < *until.get_or_insert(now + heard.times.timeout()));
        let mut starts = BTreeMap::new();
        for node in self.starting.values().flat_map(|(_, nodes)| nodes) {
            *starts.entry(*node).or_default() += 1;
        }
        let mut planner = Planner {
            now,
            heard,
            cluster,
            timers: self,
            starts,
            plan: ChainPlan::default(),
        };
        // The chains with the fewest replicas get their resyncs first.
        let mut chains: Vec<&Chain> = cluster.routing.chains.values().collect();
        chains.sort_by_key(|chain| chain.serving().count());
        for chain in chains {
            planner.look_at(chain);
            if planner.plan.changed.len() == CHAINS_PER_ENTRY {
                break;
            }
        }
        planner.plan
    }
}

impl Planner<'_> {
    fn routing(&self) -> &RoutingInfo {
        &self.cluster.routing
    }

    fn again_at(&mut self, at: Instant) {
        self.plan.next = Some(self.plan.next.map_or(at, |next| next.min(at)));
    }

    /// The failed nodes of the targets of a chain that are in this state.
    fn failed_nodes(&self, chain: &Chain, state: PublicState) -> Vec<NodeId> {
        let members = chain.targets.iter().filter(|it| it.state == state);
        let nodes = members.filter_map(|it| Some(self.routing().targets.get(&it.id)?.node));
        nodes
            .filter(|node| self.heard.live(*node).is_none())
            .collect()
    }

    fn look_at(&mut self, chain: &Chain) {
        let last = self.failed_nodes(chain, PublicState::LastServing);
        self.plan.needed.extend(last);
        if self.heard.waits_for_others(self.now, self.routing(), chain)
            && self.timers.mistake != Some(Mistake::SkipHeartbeat)
        {
            self.plan.awaits_heartbeat = true;
            return;
        }
        let Some(mut states) = self.local_states(chain) else {
            return;
        };
        if let Some(until) = self.waits_for_set(chain, &states) {
            return self.again_at(until);
        }
        let mut new = self.evaluate(chain, &states);
        if new
            .as_ref()
            .is_some_and(|new| !self.may_start_resync(chain, new))
        {
            // The targets that wait for a resync keep their public states.
            for (member, (_, local)) in chain.targets.iter().zip(&mut states) {
                *local = match (member.state, *local) {
                    (PublicState::Offline, LocalState::Online) => LocalState::Offline,
                    (PublicState::Waiting, LocalState::Online) => LocalState::UpToDate,
                    (_, local) => local,
                };
            }
            new = self.evaluate(chain, &states);
        }
        if let Some(new) = new {
            let leaving = self.failed_nodes(chain, PublicState::Serving);
            self.plan.leaving.extend(leaving);
            self.plan.changed.push(new);
        } else {
            self.ask_to_step_down(chain);
            if self.cluster.level >= SERVED_LEVEL
                && self.plan.served.len() < SERVED_PER_ENTRY
                && self.heard.has_new_served(self.routing(), chain)
            {
                self.plan.served.push((chain.id, chain.version));
            }
        }
    }

    /// Asks a target that is set aside to leave its chain, unless another one may be leaving (GR5).
    fn ask_to_step_down(&mut self, chain: &Chain) {
        let routing = &self.cluster.routing;
        let Some((target, from)) = self.heard.verdicts.next_to_leave(routing, chain) else {
            return;
        };
        let step = StepDown {
            target,
            chain_version: chain.version,
        };
        let asked = self.timers.asked.get(&chain.id).map(|(step, _)| step);
        let mut leaving = asked
            .into_iter()
            .chain(self.cluster.rotating.get(&chain.id));
        let is_silent = |id| self.heard.is_silent(self.now, routing.targets[&id].node);
        if self.now < from
            || leaving.any(|it| it.chain_version == chain.version && *it != step)
            || chain.serving().any(|id| id != target && is_silent(id))
        {
            return self.again_at(from.max(self.now + HEARTBEAT_INTERVAL));
        }
        self.timers.asked.insert(chain.id, (step, None));
        self.plan
            .steps
            .entry(routing.targets[&target].node)
            .or_default()
            .push(step);
    }

    /// The local states of the targets of a chain, in its order. `None` if one is not known yet.
    fn local_states(&mut self, chain: &Chain) -> Option<Vec<(TargetId, LocalState)>> {
        let (heard, cluster) = (self.heard, self.cluster);
        let resyncs_old = self.timers.mistake == Some(Mistake::ResyncOldTarget);
        let states = chain.targets.iter().map(|target| {
            let is_out = heard.verdicts.keeps_out(&cluster.routing, chain, target)
                || cluster.has_handed_over(chain, target) && !resyncs_old
                || self.timers.mistake == Some(Mistake::SkipStepDown)
                    && heard
                        .verdicts
                        .next_to_leave(&cluster.routing, chain)
                        .is_some_and(|it| it.0 == target.id);
            if is_out {
                Ok((target.id, LocalState::Offline))
            } else {
                Ok((
                    target.id,
                    heard.local_state(self.now, &cluster.routing, chain, target)?,
                ))
            }
        });
        let states: Result<Vec<_>, Instant> = states.collect();
        states.map_err(|known_at| self.again_at(known_at)).ok()
    }

    fn evaluate(&self, chain: &Chain, states: &[(TargetId, LocalState)]) -> Option<Chain> {
        let local = |target| {
            let found = states.iter().find(|(id, _)| *id == target);
            found.map_or(LocalState::Offline, |(_, state)| *state)
        };
        let rank = |target| {
            self.heard
                .known(self.routing(), target)
                .map(|it| it.rank)
                .unwrap_or_default()
        };
        let new = transition::evaluate(chain, &local, &rank)?;
        let are_equal = |pair| self.heard.are_equal(self.routing(), chain, pair);
        Some(transition::with_equal_targets(chain, new, &are_equal))
    }

    /// Returns when to look again at a chain that waits for the rest of its last serving set, of
    /// which a part has returned (DU5).
    fn waits_for_set(
        &mut self,
        chain: &Chain,
        states: &[(TargetId, LocalState)],
    ) -> Option<Instant> {
        let members = chain.targets.iter().zip(states);
        let (heard, routing) = (self.heard, &*self.cluster.routing);
        // A stale target is not going to be opened (C8).
        let set = members.filter(|(member, _)| {
            member.state == PublicState::LastServing
                && heard.stale_version(routing, member.id).is_none()
        });
        // A node that has returned in time still has to open and merge its target (DU4).
        let is_opening = set.clone().any(|(member, (_, local))| {
            !local.is_alive()
                && self
                    .routing()
                    .targets
                    .get(&member.id)
                    .is_some_and(|it| self.heard.live(it.node).is_some())
        });
        // One disk alone may be an old copy, so it waits for a second one that can still return.
        let may_return = set
            .clone()
            .any(|(member, (_, local))| !local.is_alive() && !heard.is_gone(routing, member.id));
        let mut alive = set.map(|(_, (_, local))| local.is_alive());
        if !alive.clone().any(|is_alive| is_alive)
            || self.timers.mistake == Some(Mistake::TrustFirstDisk)
        {
            self.timers.returning.remove(&chain.id);
            return None;
        }
        let since = *self.timers.returning.entry(chain.id).or_insert(self.now);
        if may_return && alive.clone().filter(|is_alive| *is_alive).count() == 1 {
            return Some(self.now + HEARTBEAT_INTERVAL);
        }
        let until = since + self.heard.times.last_serving_wait * if is_opening { 2 } else { 1 };
        (self.now < until && !alive.all(|is_alive| is_alive)).then_some(until)
    }

    /// Counts the resync that begins with this change, unless one of its nodes has too many. True
    /// if none begins.
    fn may_start_resync(&mut self, old: &Chain, new: &Chain) -> bool {
        let syncing = new
            .targets
            .iter()
            .find(|it| it.state == PublicState::Syncing);
        let syncing = syncing.filter(|it| old.state_of(it.id) != Some(PublicState::Syncing));
        let node_of = |id| Some(self.routing().targets.get(&id)?.node);
        let nodes =
            syncing.and_then(|to| Some((to.id, [node_of(new.last_serving()?)?, node_of(to.id)?])));
        let Some((target, nodes)) = nodes else {
            return true;
        };
        if nodes
            .iter()
            .any(|node| self.starts.get(node) >= Some(&STARTS_MAX))
        {
            // Usually a resync ends before, which is news.
            self.again_at(self.now + Duration::from_secs(1));
            return false;
        }
        for node in nodes {
            *self.starts.entry(node).or_default() += 1;
        }
        self.timers
            .starting
            .insert(target, (self.now + START_PERIOD, nodes));
        true
    }
}
