//! What the leader knows about the nodes from their heartbeats: starts, heartbeat numbers, lease
//! renewals, and the local states of targets. All functions are pure and get the present time as
//! `now`.
//!
//! Heartbeats wait for the lock of the `LeaseTable`. So nothing that is done with it looks at all
//! targets: that is done with a copy of `Heard`, which shares the reports about targets
//! (protocol M10).
//!
//! | file | contents |
//! | --- | --- |
//! | `node` | what one node has reported |
//! | `claims` | which process is that node |
//! | `heard` | what all have reported |
//! | `patience` | when a silent node is declared failed, and when one that returns is taken back |
//! | `evidence`, `verdicts` | which parts work only halfway, and are set aside |
//! | `chains`, `last_serving` | which changes of chains follow |
//!
//! Invariants (`docs/internals/design/node-leases.md` has the reasons):
//! - A node is declared failed no earlier than lease + margin after its last renewal *here*.
//! - A node gets no lease from the moment when `begin` declares it failed until that entry is
//!   applied (`decided`). After that it gets one only when the state calls it alive again and it
//!   uses a map that contains its failure (its fence).
//! - A new leader plans no change of a chain until every alive storage node has reported or is
//!   declared failed (protocol M6).
//! - A reported state is valid only for the start of the node that reported it, and for the chain
//!   version that it was reported with.
//! - A serving target that its node reports as Offline is taken out only when another serving
//!   target has been heard from since. Until then it holds all acknowledged writes, and if all
//!   others turn out to be dead, it belongs to the last serving set. The same holds for a target
//!   whose node has failed while the others are late: nodes that die together have sent their last
//!   heartbeats at different times (protocol DU5).
//! - A target that is set aside counts as Offline if it does not serve, because nothing depends on
//!   it. A serving one is only asked to step down, because clients may still read from it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use common::{
    env::{Instant, Mistake},
    sync::Mutex,
};
use types::{
    id::{ChainId, NodeId},
    job::Scope,
    node::{Node, NodeKind, NodeStatus},
    routing::RoutingInfo,
    rpc::mgmtd::{Heartbeat, StepDown},
    status::Status,
    target::PublicState,
    version::{ChainVersion, RoutingVersion},
};

use self::{
    chains::{ChainPlan, ChainTimers},
    claims::Processes,
    evidence::Observations,
    node::NodeLease,
    patience::Patience,
};
use crate::state::{cluster::Cluster, command::Observation};

pub(crate) use self::{
    evidence::usual_and_slow,
    heard::{Heard, LeaseTimes},
    verdicts::{Evidence, Part, Verdict, Verdicts},
};

mod chains;
mod claims;
mod evidence;
mod heard;
mod last_serving;
mod node;
mod patience;
mod stale;
#[cfg(test)]
mod tests;
mod verdicts;

pub(crate) use patience::ROUND_INTERVAL;

/// What a leader knows in one term.
#[derive(Debug)]
pub(crate) struct LeaseTable {
    heard: Heard,
    patience: Patience,
    /// Since when the leader waits for nodes from which it has not heard.
    unheard: BTreeMap<NodeId, Instant>,
    /// The nodes that a plan has declared failed, until it is certain that the plan was applied.
    deciding: BTreeSet<NodeId>,
    /// The silent nodes whose ids another process has claimed since the last plan. M11 does not
    /// delay their failure.
    claimed: BTreeSet<NodeId>,
    processes: BTreeMap<NodeId, Processes>,
    observations: Observations,
    /// When `judge` has last looked at them.
    judged: Option<Instant>,
    /// The targets of each node that are to step down, because they are set aside.
    steps: BTreeMap<NodeId, Vec<StepDown>>,
    /// The nodes that are away, and without which a chain cannot continue.
    needed: BTreeSet<NodeId>,
    /// Every alive storage node has reported to this leader, or was declared failed. Until then,
    /// the leader knows too little to change a chain (M6).
    has_settled: bool,
    /// In the last plan, a chain has waited for a heartbeat. So each one is news.
    awaits_heartbeat: bool,
    counts: Counts,
    /// The last plan of chains, if it has changed nothing.
    unchanged: Option<Unchanged>,
    timers: Arc<Mutex<ChainTimers>>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    heartbeats: u64,
    /// Events that may lead to a decision.
    news: u64,
}

/// What a plan was made from, and when it changes even without news.
#[derive(Clone, Copy, Debug)]
struct Unchanged {
    news: u64,
    version: RoutingVersion,
    until: Option<Instant>,
}

/// The result of a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Accepted {
    /// The granted lease. The node counts it from the time when it sent the heartbeat.
    pub(crate) lease: Duration,
    /// Whether there is news that may lead to a decision.
    pub(crate) news: bool,
}

/// A plan that is being made.
#[derive(Debug)]
pub(crate) struct Round {
    now: Instant,
    plan: Plan,
    counts: Counts,
    /// `None` if the chains need not be looked at.
    heard: Option<Heard>,
    has_settled: bool,
    timers: Arc<Mutex<ChainTimers>>,
    chains: Option<(RoutingVersion, ChainPlan)>,
}

/// What to put into the log now, and when to plan again.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    pub(crate) observation: Observation,
    /// See `Command::RecordServed`.
    pub(crate) served: Vec<(ChainId, ChainVersion)>,
    /// When the plan changes next even without news.
    pub(crate) next: Option<Instant>,
}

impl Plan {
    /// Whether there is nothing to put into the log.
    pub(crate) fn is_empty(&self) -> bool {
        self.observation.is_empty() && self.served.is_empty()
    }

    fn again_at(&mut self, at: Option<Instant>) {
        self.next = self.next.into_iter().chain(at).min();
    }
}

impl Round {
    /// Whether `plan_chains` has anything to do.
    pub(crate) fn has_work(&self) -> bool {
        self.heard.is_some()
    }

    /// Looks at all chains, without the table.
    pub(crate) fn plan_chains(&mut self, cluster: &Cluster) {
        if let Some(heard) = self.heard.take() {
            let mut plan = if self.has_settled {
                self.timers.lock().plan(self.now, &heard, cluster)
            } else {
                ChainPlan::default()
            };
            plan.opened = heard.newly_opened(&cluster.routing);
            self.chains = Some((cluster.routing.version, plan));
        }
    }
}

impl LeaseTable {
    /// The table of a leader whose term begins now. Only the simulation gives a `mistake`.
    pub(crate) fn new(times: LeaseTimes, now: Instant, mistake: Option<Mistake>) -> Self {
        Self {
            heard: Heard::new(times, now),
            patience: Patience::new(times),
            unheard: BTreeMap::new(),
            deciding: BTreeSet::new(),
            claimed: BTreeSet::new(),
            processes: BTreeMap::new(),
            observations: Observations::default(),
            judged: None,
            steps: BTreeMap::new(),
            needed: BTreeSet::new(),
            has_settled: false,
            awaits_heartbeat: false,
            counts: Counts::default(),
            unchanged: None,
            timers: Arc::new(Mutex::new(ChainTimers::new(mistake))),
        }
    }

    /// What the nodes have reported.
    pub(crate) fn heard(&self) -> &Heard {
        &self.heard
    }

    /// Lets the chains that wait for targets of a node or disk continue without them (DU5). An
    /// earlier drain does not count, because its operator has not known of this failure.
    pub(crate) fn give_up(&mut self, cluster: &Cluster, scope: Scope) {
        let routing = &cluster.routing;
        let awaited = routing.targets.values().filter(|it| {
            scope.has(it.node, it.disk) && cluster.state_of(it.id) == Some(PublicState::LastServing)
        });
        let versions = awaited.map(|it| (it.id, routing.chains[&it.chain].version));
        Arc::make_mut(&mut self.heard.given_up).extend(versions);
    }

    /// Checks that a heartbeat is not outdated. Renews no lease.
    ///
    /// # Errors
    /// StaleHeartbeat for an old number or a replaced boot. Conflict if it omits targets that are
    /// unknown here.
    pub(crate) fn check_order(
        &mut self,
        now: Instant,
        heartbeat: &Heartbeat,
        routing: &RoutingInfo,
    ) -> Result<(), Status> {
        self.check_holder(now, heartbeat, routing)?;
        node::check_order(self.heard.nodes.get(&heartbeat.node), heartbeat)
    }

    /// Handles the heartbeat of a registered node.
    ///
    /// # Errors
    /// As `check_order`.
    pub(crate) fn heartbeat(
        &mut self,
        now: Instant,
        heartbeat: &Heartbeat,
        cluster: &Cluster,
    ) -> Result<Accepted, Status> {
        self.check_order(now, heartbeat, &cluster.routing)?;
        let (id, is_storage) = (heartbeat.node, heartbeat.kind == NodeKind::Storage);
        self.processes.entry(id).or_default().note(heartbeat.boot);
        let deciding = self.deciding.contains(&id);
        let mut news = self.awaits_heartbeat || !self.heard.has_heard(id);
        self.observations
            .note(now, heartbeat, &self.heard, &cluster.routing);
        if self
            .heard
            .nodes
            .get(&id)
            .is_some_and(|it| it.boot != heartbeat.boot)
        {
            Arc::make_mut(&mut self.heard.verdicts).forget(id);
        }
        let node = self.heard.nodes.entry(id);
        let node = node.or_insert_with(|| NodeLease::new(heartbeat.boot, now, deciding));
        // A node that missed the reply sends the heartbeat again with the same number. It gets the
        // same reply and counts its lease from the first attempt, so the renewal here does not
        // change.
        if node.is_new(heartbeat) {
            let has_run = !node.restart(heartbeat, now);
            if has_run && is_storage && now > node.renewed + self.heard.times.lease / 2 {
                node.was_late = Some(now);
            }
            news |= node.renew(now, heartbeat, &cluster.routing) || !has_run;
            if node.lapsed && !deciding {
                let pause = || self.patience.note_return(now, id, has_run, is_storage);
                let back_at = *node.back_at.get_or_insert_with(pause);
                if now >= back_at || self.needed.contains(&id) {
                    (node.lapsed, node.back_at, node.since, news) = (false, None, now, true);
                }
            }
        }
        self.counts.heartbeats += 1;
        self.counts.news += u64::from(news);
        let fence = cluster.fences.get(&id).copied().unwrap_or_default();
        let alive = cluster.routing.nodes.get(&id);
        let alive = alive.is_some_and(|node| node.status == NodeStatus::Alive);
        let lease = if alive && !deciding && !node.lapsed && heartbeat.routing_version >= fence {
            self.heard.times.lease
        } else {
            Duration::ZERO
        };
        Ok(Accepted { lease, news })
    }

    /// Notes that the leader's loop runs. It does so at least every `ROUND_INTERVAL`, unless this
    /// manager is late.
    pub(crate) fn note_round(&mut self, now: Instant) {
        self.patience.note_round(now);
    }

    /// Notes that this manager has refused a request, so that nodes may be silent through no fault
    /// of theirs.
    pub(crate) fn suspect_self(&mut self, now: Instant) {
        self.patience.suspect_self(now);
    }

    /// Begins a plan. Nodes that it declares failed get no lease until `decided`.
    pub(crate) fn begin(&mut self, now: Instant, cluster: &Cluster) -> Round {
        let mut plan = Plan::default();
        self.patience.look_at_all(now, &self.heard, cluster);
        for node in cluster.routing.nodes.values() {
            match self.fails_at(now, node) {
                Some(at) if now >= at => self.declare_failed(node.id),
                later => plan.again_at(later),
            }
            if self.deciding.contains(&node.id) {
                plan.observation.nodes.push((node.id, NodeStatus::Failed));
            } else if self.heard.live(node.id).is_some() && node.status == NodeStatus::Failed {
                plan.observation.nodes.push((node.id, NodeStatus::Alive));
            }
        }
        self.claimed.clear();
        let is_known =
            |node: &Node| self.heard.has_heard(node.id) || self.deciding.contains(&node.id);
        self.has_settled = self.has_settled || cluster.alive_storage().all(is_known);
        let unchanged = self.unchanged.filter(|last| {
            (last.news, last.version) == (self.counts.news, cluster.routing.version)
                && last.until.is_none_or(|until| now < until)
        });
        plan.again_at(unchanged.and_then(|last| last.until));
        Round {
            now,
            plan,
            counts: self.counts,
            heard: unchanged.is_none().then(|| self.heard.clone()),
            has_settled: self.has_settled,
            timers: self.timers.clone(),
            chains: None,
        }
    }

    /// Completes a plan of this table.
    pub(crate) fn finish(&mut self, round: Round) -> Plan {
        let mut plan = round.plan;
        let Some((version, chains)) = round.chains else {
            return plan;
        };
        // Its fence must not be a map in which a target of it still serves.
        for node in chains.leaving {
            if self.deciding.insert(node) {
                plan.observation.nodes.retain(|(other, _)| *other != node);
                plan.observation.nodes.push((node, NodeStatus::Failed));
            }
        }
        let has_missed =
            chains.awaits_heartbeat && round.counts.heartbeats != self.counts.heartbeats;
        let until = if has_missed {
            Some(round.now)
        } else {
            chains.next
        };
        plan.again_at(until);
        (plan.observation.opened, plan.observation.chains) = (chains.opened, chains.changed);
        (self.awaits_heartbeat, self.needed) = (chains.awaits_heartbeat, chains.needed);
        self.steps = chains.steps;
        plan.served = chains.served;
        self.unchanged = plan.is_empty().then_some(Unchanged {
            news: round.counts.news,
            version,
            until,
        });
        plan
    }

    /// The last plan was applied, and so was every earlier one: the state contains the fences now.
    pub(crate) fn decided(&mut self) {
        self.deciding.clear();
    }

    /// Returns whether this leader knows enough to change chains (protocol M6).
    pub(crate) fn has_settled(&self, cluster: &Cluster) -> bool {
        self.has_settled
            || cluster
                .alive_storage()
                .all(|node| self.heard.has_heard(node.id))
    }

    /// Returns the serving targets on `node` that are set aside.
    pub(crate) fn stepping_down(
        &self,
        node: NodeId,
        routing: &RoutingInfo,
    ) -> impl Iterator<Item = StepDown> {
        let version = |id| {
            Some(
                routing
                    .chains
                    .get(&routing.targets.get(&id)?.chain)?
                    .version,
            )
        };
        let steps = self.steps.get(&node).into_iter().flatten().copied();
        steps.filter(move |step| version(step.target) == Some(step.chain_version))
    }

    /// Updates the verdicts. See `JobSettings::set_aside_ms` for `probation`.
    pub(crate) fn judge(&mut self, now: Instant, routing: &RoutingInfo, probation: Duration) {
        if self
            .judged
            .is_some_and(|last| now < last + ROUND_INTERVAL / 2)
        {
            return;
        }
        self.judged = Some(now);
        let mut verdicts = Verdicts::clone(&self.heard.verdicts);
        verdicts.update(now, self.observations.evidence(now, &self.heard, routing));
        if self.patience.doubts(now) {
            self.observations.excuse(now);
        } else {
            verdicts.set_aside(now, probation, |id| self.heard.disks_of(id).len(), routing);
        }
        self.counts.news += u64::from(verdicts.summary().ne(self.heard.verdicts.summary()));
        self.heard.verdicts = Arc::new(verdicts);
    }

    /// When a node must be declared failed. `None` if it is already.
    fn fails_at(&mut self, now: Instant, node: &Node) -> Option<Instant> {
        let last_heard = match self.heard.nodes.get(&node.id) {
            Some(lease) if lease.lapsed => return None,
            Some(lease) => lease.renewed,
            None if node.status == NodeStatus::Failed => return None,
            // A node that has just registered is about to send its first heartbeat.
            None if self.has_settled => *self.unheard.entry(node.id).or_insert(now),
            None => *self.unheard.entry(node.id).or_insert(self.heard.began),
        };
        Some(if self.claimed.contains(&node.id) {
            last_heard + self.heard.times.timeout()
        } else {
            self.patience.deadline(now, node.id, last_heard)
        })
    }

    fn declare_failed(&mut self, node: NodeId) {
        self.deciding.insert(node);
        self.counts.news += 1;
        if let Some(lease) = self.heard.nodes.get_mut(&node) {
            lease.lapse();
        }
    }
}
