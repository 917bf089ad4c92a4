//! What the leader knows about the nodes from their heartbeats: starts, heartbeat numbers, lease renewals, and the
//! local states of targets. All functions are pure and get the present time as `now`.
//!
//! Invariants (`docs/internals/design/node-leases.md` has the reasons):
//! - A node is declared failed no earlier than lease + margin after its last renewal *here*.
//! - A node gets no lease from the moment when `plan` declares it failed until that entry is applied (`decided`). After
//!   that it gets one only when the state calls it alive again and it uses a map that contains its failure (its fence).
//! - A new leader plans no change of a chain until every alive storage node has reported, or lease + margin has passed
//!   (protocol M6).
//! - A reported state is valid only for the start of the node that reported it, and for the chain version that it was
//!   reported with.
//! - A serving target that its node reports as Offline is taken out only when another serving target has been heard from
//!   since. Until then it holds all acknowledged writes, and if all others turn out to be dead, it belongs to the last
//!   serving set. The same holds for a target whose node has failed while the others are late: nodes that die together
//!   have sent their last heartbeats at different times (protocol DU5).
//! - A target that does not serve counts as Offline if the last serving target reports that it cannot reach it: it
//!   would block the writes of its chain, and nothing depends on it. A serving target that cannot be reached is asked
//!   to step down (`out_of_reach`).

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use common::env::Instant;
use types::{
    chain::{Chain, ChainTarget},
    id::{BootId, ChainId, DiskId, NodeId, TargetId},
    node::{Node, NodeStatus},
    routing::RoutingInfo,
    rpc::mgmtd::{DiskReport, Heartbeat, LateNode, ResyncReport, StepDown, TargetReport},
    status::{Status, StatusCode},
    target::{LocalState, PublicState, Target},
    version::{ChainVersion, HeartbeatNumber},
};

use crate::state::{cluster::Cluster, command::Observation, transition};

mod last_serving;
mod reports;
#[cfg(test)]
mod tests;

/// The most chains that change in one log entry: the entry stays below 100 KiB, and the next one follows at once.
const CHAINS_PER_ENTRY: usize = 1000;
/// The number of earlier starts that are remembered for each node. Heartbeats of older ones cannot still be in the
/// network.
const BOOTS_REMEMBERED: usize = 8;

/// The mistakes that the simulation can plant here.
pub(crate) const MISTAKES: [&str; 3] = ["skip-heartbeat", "trust-first-disk", "resync-old-target"];

/// The duration of leases.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaseTimes {
    /// How long a lease lasts after its renewal.
    pub(crate) lease: Duration,
    /// How long after the end of the lease the node is declared failed.
    pub(crate) margin: Duration,
    /// How long the first target of a last serving set that returns waits for the others.
    pub(crate) last_serving_wait: Duration,
}

impl LeaseTimes {
    /// Returns how long after its last renewal a node is declared failed.
    pub(crate) fn timeout(self) -> Duration {
        self.lease + self.margin
    }
}

/// What a leader knows in one term.
#[derive(Debug)]
pub(crate) struct LeaseTable {
    times: LeaseTimes,
    /// When the term began. Earlier renewals are unknown here.
    began: Instant,
    nodes: BTreeMap<NodeId, NodeLease>,
    /// The nodes that a plan has declared failed, until it is certain that the plan was applied.
    deciding: BTreeSet<NodeId>,
    /// In the last plan, a chain has waited for a heartbeat. So each one is news.
    awaits_heartbeat: bool,
    /// The chains of whose last serving set only a part has returned, and since when.
    returning: BTreeMap<ChainId, Instant>,
    /// One of the `MISTAKES`.
    mistake: Option<&'static str>,
}

/// The result of a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Accepted {
    /// The granted lease. The node counts it from the time when it sent the heartbeat.
    pub(crate) lease: Duration,
    /// Whether there is news that may lead to a decision.
    pub(crate) news: bool,
}

#[derive(Debug)]
struct NodeLease {
    boot: BootId,
    replaced: VecDeque<BootId>,
    number: Option<HeartbeatNumber>,
    /// When this start of the node was first heard from, or when it returned after a failure.
    since: Instant,
    /// When the last heartbeat arrived.
    renewed: Instant,
    /// Whether the node was declared failed and has not been heard from since that was applied.
    lapsed: bool,
    /// The map that the node uses. A storage node with targets has stored it.
    map: types::version::RoutingVersion,
    disks: Vec<DiskReport>,
    targets: BTreeMap<TargetId, Seen>,
    /// The targets that the node reports as Offline, and since when.
    down: BTreeMap<TargetId, Instant>,
    /// The space that each target uses.
    bytes: Vec<(TargetId, u64)>,
    /// The sum of versions that each target has reported.
    sums: BTreeMap<TargetId, u64>,
    /// The removed targets that it has deleted.
    deleted: Vec<TargetId>,
    resyncs: Vec<ResyncReport>,
    /// The successors that the node's targets cannot reach.
    cut_off: BTreeSet<TargetId>,
}

/// What is known about a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Seen {
    /// The node has reported this state, at this version of the chain.
    Reported(LocalState, ChainVersion),
    /// The node has reported the target, but not yet at the present version of its chain.
    Unknown,
}

/// What to put into the log now, and when to plan again.
#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) observation: Observation,
    /// When the plan changes next even without news.
    pub(crate) next: Option<Instant>,
}

impl LeaseTable {
    /// The table of a leader whose term begins now.
    pub(crate) fn new(times: LeaseTimes, now: Instant) -> Self {
        Self {
            times,
            began: now,
            nodes: BTreeMap::new(),
            deciding: BTreeSet::new(),
            awaits_heartbeat: false,
            returning: BTreeMap::new(),
            mistake: None,
        }
    }

    /// Plants one of the `MISTAKES`, or none.
    pub(crate) fn with_mistake(mut self, mistake: Option<&'static str>) -> Self {
        self.mistake = mistake;
        self
    }

    /// Checks that a heartbeat is not outdated. Changes nothing.
    ///
    /// # Errors
    /// StaleHeartbeat for an old number or a replaced boot.
    pub(crate) fn check_order(&self, heartbeat: &Heartbeat) -> Result<(), Status> {
        match self.nodes.get(&heartbeat.node) {
            Some(node) => node.check_order(heartbeat),
            None => Ok(()),
        }
    }

    /// Handles the heartbeat of a registered node.
    ///
    /// # Errors
    /// StaleHeartbeat for an old number or a replaced boot.
    pub(crate) fn heartbeat(
        &mut self,
        now: Instant,
        heartbeat: &Heartbeat,
        cluster: &Cluster,
    ) -> Result<Accepted, Status> {
        let deciding = self.deciding.contains(&heartbeat.node);
        let mut news = self.awaits_heartbeat || !self.nodes.contains_key(&heartbeat.node);
        let node = self
            .nodes
            .entry(heartbeat.node)
            .or_insert_with(|| NodeLease::new(heartbeat.boot, now, deciding));
        node.check_order(heartbeat)?;
        let repeated = node.boot == heartbeat.boot && node.number == Some(heartbeat.number);
        if node.boot != heartbeat.boot {
            news = true;
            node.restart(heartbeat, now);
        }
        if node.lapsed && !deciding && !repeated {
            news = true;
            node.lapsed = false;
            node.since = now;
        }
        // A node that missed the reply sends the heartbeat again with the same number. It gets the same reply and
        // counts its lease from the first attempt, so the renewal here does not change.
        if !repeated {
            node.number = Some(heartbeat.number);
            (node.renewed, node.map) = (now, heartbeat.routing_version);
            node.disks.clone_from(&heartbeat.disks);
            news |= node.take_reports(now, heartbeat, &cluster.routing);
        }
        let lapsed = node.lapsed;
        let fence = cluster
            .fences
            .get(&heartbeat.node)
            .copied()
            .unwrap_or_default();
        let alive = cluster
            .routing
            .nodes
            .get(&heartbeat.node)
            .is_some_and(|node| node.status == NodeStatus::Alive);
        let lease = if alive && !deciding && !lapsed && heartbeat.routing_version >= fence {
            self.times.lease
        } else {
            Duration::ZERO
        };
        Ok(Accepted { lease, news })
    }

    /// A storage node that is alive, and has not reported this version of the map.
    pub(crate) fn lacking(
        &self,
        map: &RoutingInfo,
        version: types::version::RoutingVersion,
    ) -> Option<NodeId> {
        let alive = map.nodes.values().filter(|it| {
            it.kind == types::node::NodeKind::Storage && it.status == NodeStatus::Alive
        });
        alive
            .map(|it| it.id)
            .find(|id| self.nodes.get(id).is_none_or(|node| node.map < version))
    }

    /// Plans what follows from all that is known now. Nodes that the plan declares failed get no lease until `decided`.
    pub(crate) fn plan(&mut self, now: Instant, cluster: &Cluster) -> Plan {
        let mut timers = BTreeSet::new();
        let mut observation = Observation::default();
        for node in cluster.routing.nodes.values() {
            if self.has_expired(now, node) {
                self.deciding.insert(node.id);
                if let Some(lease) = self.nodes.get_mut(&node.id) {
                    lease.lapse();
                }
            }
            if self.deciding.contains(&node.id) {
                observation.nodes.push((node.id, NodeStatus::Failed));
            } else if self.live_lease(now, node.id).is_some() && node.status == NodeStatus::Failed {
                observation.nodes.push((node.id, NodeStatus::Alive));
            }
            timers.insert(self.last_heard(node.id) + self.times.timeout());
        }
        observation.opened = self.newly_opened(&cluster.routing);
        if self.has_settled(now, cluster) {
            observation.chains = self.changed_chains(now, cluster, &mut timers);
            self.renew_fences(now, &cluster.routing, &mut observation);
        }
        Plan {
            observation,
            next: timers.into_iter().find(|at| *at > now),
        }
    }

    /// The last plan was applied, and so was every earlier one: the state contains the fences now.
    pub(crate) fn decided(&mut self) {
        self.deciding.clear();
    }

    /// Returns the disks that a node has reported; none if it has not reported to this leader.
    pub(crate) fn disks_of(&self, node: NodeId) -> &[DiskReport] {
        self.nodes.get(&node).map_or(&[], |lease| &lease.disks)
    }

    /// Returns the nodes that count as alive although heartbeats are missing: half a lease is longer than the interval
    /// between heartbeats.
    pub(crate) fn late(&self, now: Instant, routing: &RoutingInfo) -> Vec<LateNode> {
        let nodes = routing.nodes.values();
        let alive = nodes.filter(|node| node.status == NodeStatus::Alive);
        let silent = alive.map(|node| {
            let silent = now.saturating_duration_since(self.last_heard(node.id));
            (node.id, silent)
        });
        let late = silent.filter(|(_, silent)| *silent > self.times.lease / 2);
        late.map(|(node, silent)| LateNode {
            node,
            silent_ms: u64::try_from(silent.as_millis()).unwrap_or(u64::MAX),
        })
        .collect()
    }

    /// Returns when a node was last heard from. If never, it could have been when this leader began.
    fn last_heard(&self, node: NodeId) -> Instant {
        let lease = self.nodes.get(&node);
        lease.map_or(self.began, |lease| lease.renewed)
    }

    /// Returns the resyncs that alive nodes have reported.
    pub(crate) fn resyncs(&self, now: Instant) -> Vec<ResyncReport> {
        let live = self.nodes.keys().filter_map(|id| self.live_lease(now, *id));
        live.flat_map(|lease| lease.resyncs.iter().cloned())
            .collect()
    }

    /// Returns the targets that count as Offline because the target that would resync them cannot reach them.
    pub(crate) fn unreachable_targets(&self, now: Instant, routing: &RoutingInfo) -> Vec<TargetId> {
        let chains = routing.chains.values();
        let unreachable = chains.flat_map(|chain| {
            let targets = chain.targets.iter();
            targets.filter(|target| self.is_unreachable(now, routing, chain, target))
        });
        unreachable.map(|target| target.id).collect()
    }

    /// Returns the serving targets on `node` that their predecessor cannot reach. The writes of their chains wait for
    /// them.
    pub(crate) fn out_of_reach(
        &self,
        now: Instant,
        node: NodeId,
        routing: &RoutingInfo,
    ) -> Vec<StepDown> {
        let live = self
            .nodes
            .keys()
            .filter_map(|id| Some((*id, self.live_lease(now, *id)?)));
        let reports = live.flat_map(|(by, lease)| {
            let cut_off = lease.cut_off.iter();
            cut_off.map(move |target| (by, lease, *target))
        });
        let steps = reports.filter_map(|(by, lease, target)| {
            let entry = routing.targets.get(&target)?;
            let chain = routing.chains.get(&entry.chain)?;
            let before = chain.serving().take_while(|id| *id != target).last()?;
            // A report at an older version of the chain may be out of date.
            let is_current = matches!(
                lease.targets.get(&before),
                Some(Seen::Reported(_, version)) if *version == chain.version
            );
            let by_predecessor = routing.targets.get(&before)?.node == by && is_current;
            let serves = chain.state_of(target) == Some(PublicState::Serving);
            (entry.node == node && serves && by_predecessor).then_some(StepDown {
                target,
                chain_version: chain.version,
            })
        });
        steps.collect()
    }

    /// Returns the local state of each target that is valid now.
    pub(crate) fn local_states(
        &self,
        now: Instant,
        routing: &RoutingInfo,
    ) -> Vec<(TargetId, LocalState)> {
        let states = routing.chains.values().flat_map(|chain| {
            chain.targets.iter().map(|target| {
                let state = self.local_state(now, routing, chain, target);
                (target.id, state.unwrap_or(LocalState::Offline))
            })
        });
        states.collect()
    }

    /// Returns whether a node must be declared failed now.
    fn has_expired(&self, now: Instant, node: &Node) -> bool {
        let timeout = self.times.timeout();
        match self.nodes.get(&node.id) {
            Some(lease) => !lease.lapsed && now >= lease.renewed + timeout,
            // Nothing was heard from the node yet. Its status stays until a heartbeat could have arrived.
            None => node.status == NodeStatus::Alive && now >= self.began + timeout,
        }
    }

    /// Returns what is known about a node if it counts as alive here.
    fn live_lease(&self, now: Instant, node: NodeId) -> Option<&NodeLease> {
        let timeout = self.times.timeout();
        let lease = self.nodes.get(&node)?;
        (!lease.lapsed && now < lease.renewed + timeout).then_some(lease)
    }

    /// Returns whether this leader knows enough to change chains (protocol M6).
    pub(crate) fn has_settled(&self, now: Instant, cluster: &Cluster) -> bool {
        now >= self.began + self.times.timeout()
            || cluster
                .alive_storage()
                .all(|node| self.nodes.contains_key(&node.id))
    }

    /// Returns the targets that are open on a disk that is not yet in the map.
    fn newly_opened(&self, routing: &RoutingInfo) -> Vec<(TargetId, DiskId)> {
        let open = |target: &Target| {
            let lease = self.nodes.get(&target.node)?;
            let state = lease.targets.get(&target.id)?.state()?;
            let disk = lease
                .disks
                .iter()
                .find(|disk| disk.disk == target.disk)?
                .id?;
            let news = state.is_alive() && Cluster::may_open_on(routing, target, disk);
            news.then_some((target.id, disk))
        };
        routing.targets.values().filter_map(open).collect()
    }

    fn changed_chains(
        &mut self,
        now: Instant,
        cluster: &Cluster,
        timers: &mut BTreeSet<Instant>,
    ) -> Vec<Chain> {
        let mut changed = Vec::new();
        let routing = &*cluster.routing;
        self.awaits_heartbeat = false;
        for chain in routing.chains.values() {
            if self.waits_for_others(now, routing, chain) && self.mistake != Some("skip-heartbeat")
            {
                self.awaits_heartbeat = true;
                continue;
            }
            let mut states = BTreeMap::new();
            for target in &chain.targets {
                if self.is_unreachable(now, routing, chain, target)
                    || cluster.has_handed_over(chain, target)
                        && self.mistake != Some("resync-old-target")
                {
                    states.insert(target.id, LocalState::Offline);
                    continue;
                }
                match self.local_state(now, routing, chain, target) {
                    Ok(state) => drop(states.insert(target.id, state)),
                    Err(known_at) => drop(timers.insert(known_at)),
                }
            }
            if states.len() < chain.targets.len() {
                continue;
            }
            let local = |target| states.get(&target).copied().unwrap_or(LocalState::Offline);
            if let Some(until) = self.waits_for_set(now, chain, &local) {
                timers.insert(until);
                continue;
            }
            let sum = |target| self.version_sum(routing, target);
            changed.extend(transition::evaluate(chain, &local, &sum));
            if changed.len() == CHAINS_PER_ENTRY {
                break;
            }
        }
        changed
    }

    /// Returns whether `target` does not serve, and the last serving target of its chain, which would resync it, cannot
    /// reach it.
    fn is_unreachable(
        &self,
        now: Instant,
        routing: &RoutingInfo,
        chain: &Chain,
        target: &ChainTarget,
    ) -> bool {
        if target.state.holds_everything() {
            return false;
        }
        let last = chain
            .last_serving()
            .and_then(|last| routing.targets.get(&last));
        last.and_then(|last| self.live_lease(now, last.node))
            .is_some_and(|lease| lease.cut_off.contains(&target.id))
    }

    /// Returns the local state of a target that is valid now, or the time at which it will be known at the latest.
    fn local_state(
        &self,
        now: Instant,
        routing: &RoutingInfo,
        chain: &Chain,
        member: &ChainTarget,
    ) -> Result<LocalState, Instant> {
        let (id, public) = (member.id, member.state);
        let Some(target) = routing.targets.get(&id) else {
            return Ok(LocalState::Offline);
        };
        let Some(lease) = self.live_lease(now, target.node) else {
            return Ok(LocalState::Offline);
        };
        match lease.targets.get(&id) {
            // The target was open before it knew that it is out of service. It may come back only when it has seen
            // that. Otherwise it could be taken into the chain at one version while it still uses another one, leave,
            // and be taken in again.
            Some(Seen::Reported(_, version))
                if public == PublicState::Offline && *version < chain.version =>
            {
                Ok(LocalState::Offline)
            }
            Some(Seen::Reported(state, _)) => Ok(*state),
            Some(Seen::Unknown) => {
                let in_service = matches!(public, PublicState::Serving | PublicState::Syncing);
                let known_at = lease.since + self.times.timeout();
                if in_service && now < known_at {
                    Err(known_at)
                } else {
                    Ok(LocalState::Offline)
                }
            }
            None if public == PublicState::Serving && target.opened_on.is_none() => {
                Ok(LocalState::UpToDate)
            }
            None => Ok(LocalState::Offline),
        }
    }
}

impl NodeLease {
    fn new(boot: BootId, now: Instant, lapsed: bool) -> Self {
        Self {
            boot,
            replaced: VecDeque::new(),
            number: None,
            since: now,
            renewed: now,
            lapsed,
            map: types::version::RoutingVersion(0),
            disks: Vec::new(),
            targets: BTreeMap::new(),
            down: BTreeMap::new(),
            bytes: Vec::new(),
            sums: BTreeMap::new(),
            deleted: Vec::new(),
            resyncs: Vec::new(),
            cut_off: BTreeSet::new(),
        }
    }

    fn check_order(&self, heartbeat: &Heartbeat) -> Result<(), Status> {
        let same_boot = self.boot == heartbeat.boot;
        let why = match self.number {
            _ if self.replaced.contains(&heartbeat.boot) => {
                format!("boot {} was replaced by boot {}", heartbeat.boot, self.boot)
            }
            Some(last) if same_boot && heartbeat.number < last => {
                format!("number {} came after {last}", heartbeat.number)
            }
            _ => return Ok(()),
        };
        let message = format!("heartbeat of node {} is stale: {why}", heartbeat.node);
        Err(Status::new(StatusCode::StaleHeartbeat, message))
    }

    fn restart(&mut self, heartbeat: &Heartbeat, now: Instant) {
        tracing::info!(node = %heartbeat.node, boot = %heartbeat.boot, "a node was restarted");
        self.replaced.push_back(self.boot);
        if self.replaced.len() > BOOTS_REMEMBERED {
            self.replaced.pop_front();
        }
        self.boot = heartbeat.boot;
        self.since = now;
        self.forget_reports();
    }

    /// Replaces what is known about the targets. Returns whether a state has changed, or the version that it belongs
    /// to.
    fn take_reports(&mut self, now: Instant, heartbeat: &Heartbeat, routing: &RoutingInfo) -> bool {
        let before = std::mem::take(&mut self.down);
        let reports = heartbeat.targets.iter();
        let down = reports.filter(|report| report.state == LocalState::Offline);
        self.down = down
            .map(|report| {
                let since = before.get(&report.target).copied();
                (report.target, since.unwrap_or(now))
            })
            .collect();
        self.resyncs.clone_from(&heartbeat.resyncs);
        self.deleted.clone_from(&heartbeat.deleted);
        self.bytes = heartbeat
            .targets
            .iter()
            .map(|report| (report.target, report.used_bytes))
            .collect();
        let sums = heartbeat
            .targets
            .iter()
            .map(|it| (it.target, it.version_sum));
        self.sums = sums.collect();
        let cut_off = heartbeat.cut_off.iter().copied().collect();
        let cut_off_before = std::mem::replace(&mut self.cut_off, cut_off);
        let old = std::mem::take(&mut self.targets);
        let reports = heartbeat.targets.iter();
        self.targets = reports
            .map(|report| {
                let before = old.get(&report.target).copied();
                (report.target, judge(report, before, routing))
            })
            .collect();
        old != self.targets || cut_off_before != self.cut_off
    }

    fn forget_reports(&mut self) {
        self.targets.clear();
        self.down.clear();
        self.resyncs.clear();
        self.cut_off.clear();
    }

    /// Marks the node as failed and forgets its reports. When it returns, it must report again.
    fn lapse(&mut self) {
        self.lapsed = true;
        self.forget_reports();
    }
}

impl Seen {
    fn state(self) -> Option<LocalState> {
        match self {
            Self::Reported(state, _) => Some(state),
            Self::Unknown => None,
        }
    }
}

/// Evaluates a report, given what was known before from the same start of the node.
fn judge(report: &TargetReport, before: Option<Seen>, routing: &RoutingInfo) -> Seen {
    let target = routing.targets.get(&report.target);
    let chain = target.and_then(|target| routing.chains.get(&target.chain));
    let current = chain.is_some_and(|chain| report.chain_version >= chain.version);
    match (current, before) {
        (false, Some(before @ Seen::Reported(..))) => before,
        // A target that is not open is Offline at any version of the chain.
        (false, _) if report.state != LocalState::Offline => Seen::Unknown,
        _ => Seen::Reported(report.state, report.chain_version),
    }
}
