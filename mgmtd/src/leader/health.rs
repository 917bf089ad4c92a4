//! Judges the health of the cluster (protocol OP23): a pure function of the state and the facts.
//! `penstock status`, the page and the metrics all show its result.
//!
//! A warning is work for a person, and has a remedy. It disappears with its cause. Everything else
//! is a note.

mod groups;
mod partial;
mod reported;
mod stale;
#[cfg(test)]
mod tests;

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use common::{
    collect::CollectTree as _,
    text::{self, some_of},
};
use types::{
    chain::Chain,
    health::{ChainCount, Check, Kind, Overview},
    id::NodeId,
    job::{JobProgress, Scope},
    node::{Node, NodeKind},
    routing::RoutingInfo,
    target::{PublicState, Target},
};

use super::{
    facts::{FULL_PERCENT, Facts, used_percent},
    lease::Part,
    schedule::{ROOM_PERCENT, is_outage, patience},
};
use crate::state::{
    cluster::Cluster,
    lineage,
    placement::{Form, Placement, rack_of},
};

struct Judge<'a> {
    cluster: &'a Cluster,
    facts: &'a Facts,
    checks: Vec<Check>,
    is_outage: OnceCell<bool>,
}

const MEMORY_LOW_PERCENT: u64 = 70;
const MEMORY_REMEDY: &str = "remove small files, add nodes, or restart the node with more `memory_bytes` or a lower `chunk_cache_percent`";

/// The health of the cluster, and its jobs.
pub(crate) fn overview(cluster: &Cluster, facts: &Facts, jobs: Vec<JobProgress>) -> Overview {
    let checks = Vec::new();
    let mut judge = Judge {
        cluster,
        facts,
        checks,
        is_outage: OnceCell::new(),
    };
    let mut chains = judge.chains();
    judge.groups(&mut chains);
    judge.stale_replicas();
    judge.metadata_servers();
    judge.partial_failures();
    judge.write_backs();
    judge.packet_loss();
    judge.floods();
    judge.nodes();
    judge.heartbeats();
    judge.disks();
    judge.fill_levels();
    judge.placement();
    judge.jobs(&jobs);
    judge.reported();
    if let Some(behind) = facts.behind {
        // The other checks describe an old map, and their remedies could do harm.
        judge.checks.clear();
        let text = format!(
            "{}. They change nothing and grant no lease, so no file can be read or written",
            behind.text()
        );
        judge.add(Kind::MapBehind, "managers", text, lineage::REMEDY);
    }
    let mut checks = judge.checks;
    checks.sort_by_key(|check| check.severity);
    Overview {
        checks,
        chains,
        jobs,
        transfers: facts
            .filesets
            .iter()
            .flat_map(|it| {
                it.transfers
                    .iter()
                    .map(|sent| (it.label.clone(), sent.clone()))
            })
            .collect(),
        meta: facts
            .reports
            .values()
            .filter_map(|it| Some((it.node, it.measured.meta.clone()?)))
            .collect(),
    }
}

/// Whether a chain or group has two targets in one rack. This is much faster than finding out
/// whether that could be avoided.
fn shares_a_rack(routing: &RoutingInfo) -> bool {
    let racks = routing
        .nodes
        .values()
        .filter_map(|node| Some((node.id, rack_of(node)?)));
    let racks: BTreeMap<NodeId, &str> = racks.collect_tree();
    let targets = routing.targets.values();
    let used = targets.filter_map(|target| {
        let rack = *racks.get(&target.node)?;
        Some((Form::of(routing.chains.get(&target.chain)?).1, rack))
    });
    let mut used: Vec<_> = used.collect();
    used.sort_by_key(|(chain, _)| *chain);
    used.chunk_by(|one, other| one.0 == other.0)
        .any(|chain| (1..chain.len()).any(|at| chain[..at].contains(&chain[at])))
}

fn name(node: &Node) -> String {
    format!("{} node {} ({})", node.kind.word(), node.id, node.hosts())
}

fn micros(micros: u64) -> String {
    format!("{:.1?}", Duration::from_micros(micros))
}

impl Judge<'_> {
    fn add(
        &mut self,
        kind: Kind,
        subject: impl Into<String>,
        text: String,
        remedy: impl Into<String>,
    ) {
        self.checks.push(Check {
            id: kind.id().to_owned(),
            severity: kind.severity(),
            subject: subject.into(),
            text,
            remedy: remedy.into(),
        });
    }

    fn chains(&mut self) -> ChainCount {
        let (cluster, routing) = (self.cluster, &self.cluster.routing);
        let replicated = routing
            .chains
            .values()
            .filter(|chain| chain.group().is_none());
        let lacking = replicated
            .clone()
            .filter(|chain| !cluster.is_complete(chain));
        let (degraded, unavailable): (Vec<&Chain>, Vec<&Chain>) =
            lacking.partition(|chain| chain.head().is_some());
        let total = replicated.count();
        if total == 0 {
            let text = "there are no chains: nothing can be stored yet".to_owned();
            self.add(
                Kind::ChainsNone,
                "chains",
                text,
                "penstock admin chain create --replicas 3",
            );
        }
        if !unavailable.is_empty() {
            let named = some_of(unavailable.iter().map(|chain| self.describe(chain)));
            let count = unavailable.len();
            let text = format!(
                "{count} of {total} chains are unavailable, because none of their targets serves: {named}"
            );
            let (away, back): (Vec<_>, Vec<_>) =
                (self.awaited_nodes().into_iter()).partition(|it| self.facts.away.contains_key(it));
            let nodes = if away.is_empty() { back } else { away };
            let remedy = format!(
                "these nodes served last, so start them or repair their disks: {}. Two replicas serve by themselves after a short wait, but one alone waits for a second one. If only one is left, and its disk is no old copy, give up each other one: penstock admin node drain ID --no-wait. If all are lost: penstock admin chain force-last-serving --help",
                some_of(nodes.iter().map(NodeId::to_string))
            );
            self.add(Kind::ChainUnavailable, "chains", text, remedy);
        }
        if !degraded.is_empty() {
            let named = some_of(degraded.iter().map(|chain| self.describe(chain)));
            let count = degraded.len();
            let text = format!(
                "{count} of {total} chains have fewer replicas than they should have: {named}"
            );
            let remedy =
                "stop no other storage node until they are complete: penstock admin chain show";
            self.add(Kind::ChainIncomplete, "chains", text, remedy);
        }
        let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        ChainCount {
            total: count(total),
            complete: count(total - degraded.len() - unavailable.len()),
            degraded: count(degraded.len()),
            unavailable: count(unavailable.len()),
        }
    }

    /// The nodes that served last in the replicated chains that are unavailable.
    fn awaited_nodes(&self) -> BTreeSet<NodeId> {
        let routing = &self.cluster.routing;
        let chains = routing.chains.values();
        let unavailable = chains.filter(|it| it.group().is_none() && it.head().is_none());
        let members = unavailable.flat_map(|chain| &chain.targets);
        let last = members.filter(|member| member.state == PublicState::LastServing);
        last.filter_map(|member| Some(routing.node_of(member.id)?.id))
            .collect_tree()
    }

    fn describe(&self, chain: &Chain) -> String {
        let others = chain
            .targets
            .iter()
            .filter(|it| it.state != PublicState::Serving);
        let states = others.map(|target| {
            let state = format!("target {} {}", target.id, target.state.word());
            let resync = self
                .facts
                .space
                .resyncs
                .iter()
                .find(|it| it.target == target.id);
            match resync.filter(|_| target.state == PublicState::Syncing) {
                Some(resync) => {
                    let done =
                        u128::from(resync.done_bytes) * 100 / u128::from(resync.total_bytes.max(1));
                    format!("{state}, {done} %")
                }
                None => state,
            }
        });
        format!(
            "chain {} ({})",
            chain.id,
            states.collect::<Vec<_>>().join(", ")
        )
    }

    /// What self-healing is going to do about the targets of a node or disk.
    fn healing(&self, scope: Scope) -> String {
        let (cluster, facts) = (self.cluster, self.facts);
        let own = facts
            .troubled
            .keys()
            .filter_map(|id| cluster.routing.targets.get(id));
        let own = own.filter(|it| scope.has(it.node, it.disk));
        match own
            .clone()
            .filter_map(|target| patience(cluster, facts, target.id))
            .min()
        {
            None => String::new(),
            Some(_)
                if scope.disk.is_none()
                    && *self.is_outage.get_or_init(|| is_outage(cluster, facts)) =>
            {
                ". Its replicas are not made elsewhere, because so many nodes are away".to_owned()
            }
            Some(_) if !own.clone().any(|target| self.has_spare_disk(target)) => {
                ". No other node can take its replicas".to_owned()
            }
            Some(Duration::ZERO) => {
                ". Its replicas are made elsewhere where that is possible".to_owned()
            }
            Some(rest) => format!(
                ". In {}, its replicas are made elsewhere",
                text::duration(rest.as_secs())
            ),
        }
    }

    /// Whether a disk with free space is on a node that has no other target of this chain or group.
    fn has_spare_disk(&self, target: &Target) -> bool {
        let (routing, facts) = (&self.cluster.routing, self.facts);
        let chain = &routing.chains[&target.chain];
        let members = chain
            .group()
            .into_iter()
            .flat_map(|group| group.members(routing));
        let others = members
            .chain([chain])
            .flat_map(|it| &it.targets)
            .filter(|it| it.id != target.id && it.state.holds_everything());
        let taken: Vec<_> = others.map(|it| routing.targets[&it.id].node).collect();
        let mut disks = facts.disks.iter();
        disks.any(|(at, disk)| {
            !taken.contains(&at.node)
                && disk.failure.is_none()
                && used_percent(disk) < FULL_PERCENT
                && !self.cluster.jobs.is_drained(*at)
        })
    }

    /// Whether a node or disk is drained and has no targets. Then it may be switched off.
    fn is_emptied(&self, scope: Scope) -> bool {
        let (drained, mut targets) = (
            &self.cluster.jobs.drained,
            self.cluster.routing.targets.values(),
        );
        (drained.contains(&scope) || drained.contains(&Scope::node(scope.node)))
            && !targets.any(|target| scope.has(target.node, target.disk))
    }

    /// Whether the cluster has had a metadata server, and none is alive.
    fn lacks_metadata_server(&self) -> bool {
        let routing = &self.cluster.routing;
        routing.namespace.is_some() && routing.metadata_server_for(0).is_none()
    }

    fn metadata_servers(&mut self) {
        // A server that waits for its store runs, and says so (`stores`).
        let mut states = self
            .facts
            .reports
            .values()
            .filter_map(|it| it.measured.meta.as_ref());
        if self.lacks_metadata_server() && !states.any(|state| state.store_failure.is_some()) {
            let text = "no metadata server is alive, so no file can be opened".to_owned();
            let remedy = match self.cluster.routing.stored {
                Some(_) => {
                    "start one. If its data directory is lost, it loads the namespace from the chains"
                }
                None => {
                    "start one. If its data directory is lost, see \"Restoring\" in docs/operate/backups.md"
                }
            };
            self.add(Kind::MetaUnavailable, "meta", text, remedy);
        }
    }

    fn nodes(&mut self) {
        let (facts, nodes) = (self.facts, &self.cluster.routing.nodes);
        let awaited = self.awaited_nodes();
        for (id, away) in &facts.away {
            let Some(node) = nodes.get(id) else { continue };
            if self.is_emptied(Scope::node(*id)) || facts.maintenance.contains_key(id) {
                continue;
            }
            if let Some(rest) = facts.held_back.get(id) {
                self.flapping(node, *rest);
                continue;
            }
            let (away, healing) = (
                text::duration(away.as_secs()),
                self.healing(Scope::node(*id)),
            );
            let text = format!("{} has been away for {away}{healing}", name(node));
            let noun = if node.kind == NodeKind::Mgmtd {
                "manager"
            } else {
                "node"
            };
            let remedy = if node.kind == NodeKind::Meta && self.lacks_metadata_server() {
                "start it".to_owned()
            } else if awaited.contains(id) {
                // Its removal could let an old copy serve.
                "start it, because it may have the newest data of an unavailable chain".to_owned()
            } else {
                format!("start it, or if it is gone: penstock admin {noun} remove {id}")
            };
            self.add(Kind::NodeAway, format!("node {id}"), text, remedy);
        }
    }

    fn flapping(&mut self, node: &Node, rest: Duration) {
        let text = format!(
            "{} keeps failing and returning, and is taken back in {} s",
            name(node),
            rest.as_secs() + 1
        );
        let remedy = "check its log, and whether its machine or its network is overloaded";
        self.add(
            Kind::NodeFlapping,
            format!("node {}", node.id),
            text,
            remedy,
        );
    }

    fn heartbeats(&mut self) {
        let (facts, nodes) = (self.facts, &self.cluster.routing.nodes);
        for late in &facts.space.late {
            let Some(node) = nodes.get(&late.node) else {
                continue;
            };
            let silent = Duration::from_millis(late.silent_ms).as_secs_f64();
            let text = format!("{} has sent no heartbeat for {silent:.1} s", name(node));
            self.add(
                Kind::NodeLate,
                format!("node {}", node.id),
                text,
                "check its machine and its log",
            );
        }
        let managers = nodes
            .values()
            .filter(|node| node.kind == NodeKind::Mgmtd)
            .count();
        if managers < 3 {
            let text = "with fewer than 3 managers, the cluster stops while one of them is away"
                .to_owned();
            self.add(
                Kind::ManagersFew,
                "managers",
                text,
                "penstock admin access invite mgmtd",
            );
        }
    }

    fn disks(&mut self) {
        let facts = self.facts;
        for disk in facts.disks.values() {
            let (scope, node, index) = (Scope::disk(disk.node, disk.disk), disk.node, disk.disk);
            if let Some(failure) = disk.failure.as_ref().filter(|_| !self.is_emptied(scope)) {
                let text = format!(
                    "disk {index} of node {node} is out of service: {failure}{}",
                    self.healing(scope)
                );
                let remedy = format!(
                    "repair it and restart the node, replace it (penstock admin disk init --help), or give it up: penstock admin disk drain {scope}"
                );
                self.add(Kind::DiskFailed, format!("disk {scope}"), text, remedy);
            }
        }
        for (at, (own, usual)) in &facts.slow {
            let scope = Scope::disk(at.node, at.disk);
            let others = match usual {
                0 => String::new(),
                usual => format!(", and {} on the typical disk", micros(*usual)),
            };
            let text = format!(
                "disk {} of node {} is slow: an operation takes {}{others}",
                at.disk,
                at.node,
                micros(*own)
            );
            if !self.is_emptied(scope) && !facts.verdicts.parts.contains_key(&Part::Disk(*at)) {
                self.add(
                    Kind::DiskSlow,
                    format!("disk {scope}"),
                    text,
                    format!("penstock admin disk drain {scope}"),
                );
            }
        }
    }

    /// More disks do not help such a node.
    fn is_short_of_memory(&self, node: NodeId) -> bool {
        self.facts.details.get(&node).is_some_and(|it| {
            it.disks
                .iter()
                .any(|disk| disk.memory_percent >= MEMORY_LOW_PERCENT)
        })
    }

    fn fill_levels(&mut self) {
        let facts = self.facts;
        let working = facts.disks.values().filter(|disk| disk.failure.is_none());
        let filled: Vec<_> = working
            .filter(|disk| used_percent(disk) >= ROOM_PERCENT)
            .collect();
        if let Some(fullest) = filled.iter().max_by_key(|disk| used_percent(disk)) {
            let percent = used_percent(fullest);
            let kind = if percent >= FULL_PERCENT {
                Kind::DiskFull
            } else {
                Kind::DiskNearlyFull
            };
            let text = format!(
                "disk {} of node {} is {percent} % full, and has {} left; writes to its chains fail when it is full. Disks above {ROOM_PERCENT} %: {}",
                fullest.disk,
                fullest.node,
                text::bytes(fullest.capacity_bytes.saturating_sub(fullest.used_bytes)),
                filled.len()
            );
            self.add(
                kind,
                "disks",
                text,
                if self.is_short_of_memory(fullest.node) {
                    MEMORY_REMEDY
                } else {
                    "remove files, or add disks and run: penstock admin rebalance"
                },
            );
        }
        for disk in &facts.space.server_disks {
            let (percent, node) = (
                used_percent(disk),
                self.cluster.routing.nodes.get(&disk.node),
            );
            if let Some(node) = node.filter(|_| percent >= FULL_PERCENT) {
                let text = format!(
                    "the disk with the data directory of {} is {percent} % full",
                    name(node)
                );
                let remedy = "make space there, or the cluster can soon not be changed any more";
                self.add(
                    Kind::ServerDiskFull,
                    format!("node {}", node.id),
                    text,
                    remedy,
                );
            }
        }
    }

    fn placement(&mut self) {
        let (cluster, jobs) = (self.cluster, &self.cluster.jobs);
        let forms = [
            (Form::Chains, "chains", "two replicas"),
            (Form::Groups, "groups", "more members than parity shards"),
        ];
        let is_shared = shares_a_rack(&cluster.routing);
        for (form, noun, what) in forms.into_iter().filter(|_| is_shared) {
            let leaving = jobs.leaving();
            let layout = Placement::new(
                form,
                &cluster.routing,
                &self.facts.usable(cluster),
                &leaving,
            );
            let crowded: Vec<String> = layout
                .crowded()
                .map(|(chain, _)| chain.to_string())
                .collect();
            if !crowded.is_empty() {
                let named = some_of(crowded.into_iter());
                let text = format!(
                    "these {noun} have {what} in one rack, although there are enough racks: {named}"
                );
                self.add(Kind::RacksShared, noun, text, "penstock admin rebalance");
            }
        }
        for scope in &jobs.drained {
            let noun = scope.noun();
            let text = if self.is_emptied(*scope) {
                format!("{noun} {scope} is drained, and may be switched off")
            } else {
                format!("{noun} {scope} is being drained")
            };
            let remedy = format!("to use it again: penstock admin {noun} undrain {scope}");
            self.add(Kind::Drained, format!("{noun} {scope}"), text, remedy);
        }
    }

    fn jobs(&mut self, jobs: &[JobProgress]) {
        for JobProgress { job, waits, .. } in jobs.iter().filter(|it| it.job.state.is_active()) {
            if let Some((wait, remedy)) = waits
                .as_ref()
                .and_then(|wait| Some((wait, wait.remedy.clone()?)))
            {
                let text = format!("job {} ({}) waits: {}", job.id, job.goal, wait.reason);
                self.add(Kind::JobWaits, format!("job {}", job.id), text, remedy);
            }
        }
        if self.cluster.jobs.is_paused {
            let text = "all jobs are paused, so lost replicas are not restored either".to_owned();
            self.add(Kind::JobsPaused, "jobs", text, "penstock admin job resume");
        }
        for (node, rest) in &self.facts.maintenance {
            let text = format!(
                "node {node} is in maintenance for another {}",
                text::duration(rest.as_secs())
            );
            let remedy = format!("to end it now: penstock admin node maintenance {node} --off");
            self.add(Kind::Maintenance, format!("node {node}"), text, remedy);
        }
    }
}
