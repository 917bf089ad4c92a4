//! Decides which parts are set aside, for how long, and which targets leave their chains for that
//! (protocol GR4 to GR6).
//!
//! Invariant: a verdict never takes a serving target out. It only asks the target's node to do so,
//! and only if a target without a verdict remains. So a wrong one costs speed, and no data.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use common::env::Instant;
use types::{
    chain::{Chain, ChainTarget},
    id::{NodeId, TargetId},
    node::NodeKind,
    routing::RoutingInfo,
};

use crate::state::command::Location;

/// Evidence counts for this long, because it has gaps between two probes.
const EVIDENCE_LASTS: Duration = Duration::from_secs(1);
/// A chain goes on with a single target only if the other one has been broken for this long.
const SINGLE_AFTER: Duration = Duration::from_secs(30);
/// The first probation is multiplied by these for further verdicts,
const PROBATIONS: [u32; 4] = [1, 4, 16, 60];
/// until there was none for this long.
const REMEMBERED: Duration = Duration::from_secs(3600);
/// Beyond one node, at most a third of the disks are set aside as broken,
const BROKEN_SHARE: usize = 3;
/// and a twentieth as slow.
const SLOW_SHARE: usize = 20;

/// What can be set aside.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Part {
    Node(NodeId),
    Disk(Location),
    /// The connections that the first server makes to the second one.
    Link(NodeId, NodeId),
}

/// What is wrong with a part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Evidence {
    /// These witnesses cannot reach it.
    Unreachable([NodeId; 2]),
    /// It cannot reach these witnesses.
    CannotReach([NodeId; 2]),
    Cut,
    Stalled,
    /// Its operations take `own` microseconds, and those of a typical part `usual`.
    Slow {
        own: u64,
        usual: u64,
    },
    Flapping,
}

impl Evidence {
    /// Otherwise the part is only slow.
    pub(crate) fn is_broken(self) -> bool {
        !matches!(self, Self::Slow { .. } | Self::Flapping)
    }
}

/// The judgement of one part.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Verdict {
    pub(crate) evidence: Evidence,
    /// Since when there has been such evidence. `None` during the probation.
    pub(crate) since: Option<Instant>,
    /// When there was evidence last.
    seen: Instant,
    /// How long after that the part returns. `None` if it is not set aside.
    pub(crate) probation: Option<Duration>,
}

impl Verdict {
    fn is_broken(&self) -> bool {
        self.evidence.is_broken() && self.since.is_some()
    }

    /// A slow part shows nothing while it is not used, so it counts during its probation.
    fn is_current(&self) -> bool {
        self.since.is_some() || !self.evidence.is_broken()
    }
}

/// The verdicts of this leader. The next one finds broken parts again in the first heartbeats.
#[derive(Clone, Debug, Default)]
pub(crate) struct Verdicts {
    pub(crate) parts: BTreeMap<Part, Verdict>,
    /// Those that were alive when parts were last set aside.
    metadata_servers: Vec<NodeId>,
    /// How often each part was set aside, and when last.
    earlier: BTreeMap<Part, (usize, Instant)>,
}

/// How much more may be set aside for one kind of reason.
struct Budget {
    disks_left: usize,
    nodes: BTreeSet<NodeId>,
}

impl Budget {
    fn take(&mut self, node: NodeId, disks: usize) -> bool {
        let fits = disks <= self.disks_left || self.nodes.iter().all(|it| *it == node);
        if fits {
            self.disks_left = self.disks_left.saturating_sub(disks);
            self.nodes.insert(node);
        }
        fits
    }
}

impl Part {
    fn is_on(self, node: NodeId) -> bool {
        match self {
            Self::Node(own) | Self::Disk(Location { node: own, .. }) => own == node,
            Self::Link(from, to) => from == node || to == node,
        }
    }
}

impl Verdicts {
    /// Forgets all about a server that was restarted, which is what operators do after a repair.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.parts.retain(|part, _| !part.is_on(node));
        self.earlier.retain(|part, _| !part.is_on(node));
    }

    /// What the plans of chains depend on.
    pub(super) fn summary(&self) -> impl Iterator<Item = impl PartialEq> {
        self.parts
            .iter()
            .map(|(part, it)| (*part, it.since, it.probation))
    }

    /// Takes the present evidence.
    pub(super) fn update(&mut self, now: Instant, found: BTreeMap<Part, Evidence>) {
        for (part, evidence) in found {
            let before = self
                .parts
                .get(&part)
                .filter(|it| it.evidence.is_broken() == evidence.is_broken());
            let (since, probation) = before.map_or((None, None), |it| (it.since, it.probation));
            self.parts.insert(
                part,
                Verdict {
                    evidence,
                    since: since.or(Some(now)),
                    seen: now,
                    probation,
                },
            );
        }
        self.earlier.retain(|_, (_, at)| now < *at + REMEMBERED);
        self.parts.retain(|_, it| {
            it.since.take_if(|_| now >= it.seen + EVIDENCE_LASTS);
            it.since.is_some() || now < it.seen + it.probation.unwrap_or_default()
        });
    }

    /// Sets parts aside as far as the limits allow. A `first` probation of zero sets none aside.
    pub(super) fn set_aside(
        &mut self,
        now: Instant,
        first: Duration,
        disks_of: impl Fn(NodeId) -> usize,
        routing: &RoutingInfo,
    ) {
        if first.is_zero() || self.parts.is_empty() {
            return self.parts.values_mut().for_each(|it| it.probation = None);
        }
        let is_storage = |id: &NodeId| {
            routing
                .nodes
                .get(id)
                .is_some_and(|it| it.kind == NodeKind::Storage)
        };
        self.metadata_servers = routing
            .metadata_servers_for(0)
            .iter()
            .map(|it| it.id)
            .collect();
        let all: usize = routing
            .nodes
            .keys()
            .copied()
            .filter(is_storage)
            .map(&disks_of)
            .sum();
        let mut budgets = [SLOW_SHARE, BROKEN_SHARE].map(|share| Budget {
            disks_left: all / share,
            nodes: BTreeSet::new(),
        });
        let mut current: Vec<_> = self
            .parts
            .iter_mut()
            .filter(|(_, it)| it.is_current())
            .collect();
        // Those that are aside already use the budgets first.
        current.sort_by_key(|(_, it)| it.probation.is_none());
        for (part, verdict) in current {
            let is_broken = verdict.evidence.is_broken();
            let budget = &mut budgets[usize::from(is_broken)];
            let fits = match *part {
                Part::Node(node) => is_storage(&node) && budget.take(node, disks_of(node)),
                Part::Disk(at) => budget.take(at.node, 1),
                Part::Link(..) => true,
            };
            if fits && verdict.probation.is_none() {
                let (count, last) = self.earlier.entry(*part).or_insert((0, now));
                let step = (*count + usize::from(!is_broken)).min(PROBATIONS.len() - 1);
                (*count, *last) = (*count + 1, now);
                verdict.probation = Some(first * PROBATIONS[step]);
            }
        }
    }

    /// Whether a metadata server is broken or cut off from a storage node, and another one is not.
    pub(crate) fn has_to_stand_by(&self, routing: &RoutingInfo, node: NodeId) -> bool {
        let is_storage = |id| {
            routing
                .nodes
                .get(id)
                .is_some_and(|it| it.kind == NodeKind::Storage)
        };
        let is_broken = |id| {
            let mut links = self
                .parts
                .range(Part::Link(id, NodeId(0))..=Part::Link(id, NodeId(u32::MAX)));
            self.parts.contains_key(&Part::Node(id))
                || links.any(|(part, it)| {
                    it.is_current() && matches!(part, Part::Link(_, to) if is_storage(to))
                })
        };
        is_broken(node)
            && routing
                .metadata_servers_for(0)
                .iter()
                .any(|it| !is_broken(it.id))
    }

    /// A metadata server, if none reaches the head of this chain, and it reaches another target.
    fn cut_from_head(&self, routing: &RoutingInfo, chain: &Chain) -> Option<NodeId> {
        let is_cut = |from, id| {
            self.parts
                .get(&Part::Link(from, routing.targets[&id].node))
                .is_some_and(Verdict::is_current)
        };
        let head = chain.head()?;
        let server = self
            .metadata_servers
            .iter()
            .copied()
            .find(|it| chain.serving().any(|id| !is_cut(*it, id)));
        server.filter(|_| self.metadata_servers.iter().all(|it| is_cut(*it, head)))
    }

    /// The verdicts on the node and the disk of a target, and on the link to it `from` a server.
    fn against(
        &self,
        routing: &RoutingInfo,
        id: TargetId,
        from: Option<NodeId>,
    ) -> impl Iterator<Item = &Verdict> {
        let parts = routing
            .targets
            .get(&id)
            .into_iter()
            .flat_map(move |target| {
                let link = from.map(|from| Part::Link(from, target.node));
                [Part::Node(target.node), Part::Disk(Location::of(target))]
                    .into_iter()
                    .chain(link)
            });
        parts.filter_map(|part| self.parts.get(&part))
    }

    /// Whether a disk or its node is set aside.
    pub(crate) fn is_aside(&self, at: Location) -> bool {
        [Part::Node(at.node), Part::Disk(at)].iter().any(|part| {
            self.parts
                .get(part)
                .is_some_and(|it| it.probation.is_some())
        })
    }

    /// Whether the node or the disk of a target is broken at present.
    pub(crate) fn is_broken(&self, routing: &RoutingInfo, id: TargetId) -> bool {
        self.against(routing, id, None).any(Verdict::is_broken)
    }

    /// The serving targets of a chain, each with the worst verdict against it.
    fn serving(&self, routing: &RoutingInfo, chain: &Chain) -> Vec<(TargetId, Option<&Verdict>)> {
        let mut from = self.cut_from_head(routing, chain);
        let judged = chain.serving().map(|id| {
            let from = std::mem::replace(&mut from, routing.targets.get(&id).map(|it| it.node));
            let current = self.against(routing, id, from).filter(|it| it.is_current());
            (
                id,
                current.max_by_key(|it| (it.probation.is_some(), it.is_broken())),
            )
        });
        let mut judged: Vec<_> = judged.collect();
        // If a target reaches neither of the next two, these would take turns behind it for ever.
        for index in 2..judged.len() {
            let nodes = [2, 1, 0].map(|back| routing.targets[&judged[index - back].0].node);
            let cut = |to| {
                self.parts
                    .get(&Part::Link(nodes[0], to))
                    .filter(|it| it.is_current())
            };
            if let Some(verdict) = cut(nodes[2]).and(cut(nodes[1])) {
                judged[index - 2].1 = Some(verdict);
                judged[index - 1]
                    .1
                    .take_if(|it| it.evidence == Evidence::Cut);
            }
        }
        judged
    }

    /// Whether a target that does not serve must not be resynced. A chain with fewer than two good
    /// targets takes each one that works at all.
    pub(super) fn keeps_out(
        &self,
        routing: &RoutingInfo,
        chain: &Chain,
        member: &ChainTarget,
    ) -> bool {
        if self.parts.is_empty() || member.state.holds_everything() {
            return false;
        }
        let Some(sender) = chain.last_serving().and_then(|id| routing.targets.get(&id)) else {
            return false;
        };
        let good = || {
            self.serving(routing, chain)
                .iter()
                .filter(|it| it.1.is_none())
                .count()
        };
        self.against(routing, member.id, Some(sender.node))
            .any(|it| it.is_broken() || it.probation.is_some() && good() > 1)
    }

    /// The serving target that has to leave a chain next, and from when on.
    pub(super) fn next_to_leave(
        &self,
        routing: &RoutingInfo,
        chain: &Chain,
    ) -> Option<(TargetId, Instant)> {
        if self.parts.is_empty() {
            return None;
        }
        let serving = self.serving(routing, chain);
        let good = serving
            .iter()
            .filter(|(_, verdict)| verdict.is_none())
            .count();
        serving.iter().find_map(|(id, verdict)| {
            let verdict = verdict.filter(|it| it.probation.is_some())?;
            let from = match (verdict.is_broken(), good, serving.len()) {
                (_, 0, _) | (false, 1, _) => return None,
                (true, _, 2) => verdict.since? + SINGLE_AFTER,
                _ => verdict.seen,
            };
            Some((*id, from))
        })
    }
}
