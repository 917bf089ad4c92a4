//! What the leader knows besides the replicated state: the reports of nodes, and for how long
//! things have been as they are. The scheduler and the checks of health are pure functions of the
//! state and these facts.
//!
//! The log has no times. So a new leader counts all periods from the beginning of its term.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use common::{
    collect::CollectTree as _,
    env::{Instant, Mistake},
};
use documented::DocumentedFields;
use serde::{Deserialize, Serialize};
use types::{
    fileset::FilesetInfo,
    id::{ChainId, DiskIndex, NodeId, TargetId},
    job::Goal,
    node::NodeStatus,
    release::{self, RELEASE},
    report::QuotaUse,
    routing::RoutingInfo,
    rpc::mgmtd::{DiskSpace, SpaceReply, Waits, WriteBackReport},
    target::{PublicState, Target},
    version::{ChainVersion, RoutingVersion},
};

use super::{
    lease::{Heard, Verdicts, usual_and_slow},
    reports::{AllDetails, Reports, ServerReports},
};
use crate::state::{cluster::Cluster, command::Location, lineage::Behind, placement::Space};

/// What the manager does by itself, and when (protocol section 16). The values of the leader count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, DocumentedFields)]
#[serde(default, deny_unknown_fields)]
pub struct JobSettings {
    /// The replicas of a storage node are made elsewhere when it has been away for this long.
    pub node_away_ms: u64,
    /// The replicas of a disk are made elsewhere when it has been broken or full for this long.
    pub disk_failed_ms: u64,
    /// The wait before a replica is made elsewhere, if its chain has one replica left or its copy
    /// is not complete.
    pub last_replica_ms: u64,
    /// A rebalance begins when no disk has come or gone, and no chain has changed, for this long.
    pub rebalance_after_ms: u64,
    /// The data of a removed target is deleted after this long, if its chain has all replicas.
    pub delete_after_ms: u64,
    /// The most copies at a time; chains that lack replicas can exceed it.
    pub moves_max: u32,
    /// A disk, node or link that was set aside returns when it has worked for this long, or up to
    /// 60 times as long if that happens again. With 0, no serving replica is set aside.
    pub set_aside_ms: u32,
}

impl Default for JobSettings {
    fn default() -> Self {
        const MINUTE: u64 = 60_000;
        Self {
            node_away_ms: 15 * MINUTE,
            disk_failed_ms: 5 * MINUTE,
            last_replica_ms: MINUTE,
            rebalance_after_ms: 10 * MINUTE,
            delete_after_ms: 10 * MINUTE,
            moves_max: 16,
            set_aside_ms: 10_000,
        }
    }
}

/// A disk is full from this percentage on.
pub(crate) const FULL_PERCENT: u64 = 95;
/// A disk that stays above this percentage gives targets away (protocol OP7).
pub(crate) const RELIEF_PERCENT: u64 = 90;
/// A disk is slow if one operation takes longer than this.
const STUCK_MICROS: u64 = 2_000_000;
/// The comparison must hold in this many of the last looks, which are a second apart.
const SLOW_LOOKS: (usize, usize) = (3, 5);

/// Disks, each with the time of its operations and that of the typical disk, in microseconds.
type SlowDisks = BTreeMap<Location, (u64, u64)>;

/// What the leader knows at one moment besides the replicated state: the input of the scheduler and
/// of the health checks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Facts {
    pub(crate) settings: JobSettings,
    /// Whether this leader has heard from all storage nodes that are alive. Until then, nothing is
    /// scheduled.
    pub(crate) is_complete: bool,
    /// What nodes have reported, without the disks of storage nodes.
    pub(crate) space: SpaceReply,
    /// The disks of the storage nodes that are alive.
    pub(crate) disks: BTreeMap<Location, DiskSpace>,
    /// The space that each target uses, in bytes.
    pub(crate) bytes: BTreeMap<TargetId, u64>,
    /// For how long each failed node has been away.
    pub(crate) away: BTreeMap<NodeId, Duration>,
    /// For how long a target has not served because its node is away, or its disk is broken or
    /// full. For a member of a group, any reason counts: its disk may have been replaced.
    pub(crate) troubled: BTreeMap<TargetId, Duration>,
    /// The members of groups that do not serve, each with a target that has rebuilt its shards, if
    /// there is one.
    pub(crate) absent_members: BTreeMap<ChainId, Option<TargetId>>,
    /// The stale targets that their chains wait for, with the chain versions on their disks.
    pub(crate) stale: BTreeMap<TargetId, ChainVersion>,
    /// The rest of each period of maintenance.
    pub(crate) maintenance: BTreeMap<NodeId, Duration>,
    /// The removed targets that their nodes have deleted.
    pub(crate) deleted: Vec<TargetId>,
    /// The removed targets whose grace period is over.
    pub(crate) expired: Vec<TargetId>,
    /// The failed nodes that run again, with the time until they are taken back.
    pub(crate) held_back: BTreeMap<NodeId, Duration>,
    pub(crate) slow: SlowDisks,
    /// No disk has come or gone, no chain has changed and no job has run for so long that a
    /// rebalance is considered.
    pub(crate) is_quiet: bool,
    /// The disks that have been above `RELIEF_PERCENT` for a while.
    pub(crate) overfull: BTreeSet<Location>,
    pub(crate) reports: ServerReports,
    pub(crate) details: AllDetails,
    /// The most notable filesets, in the order of `FilesetInfo::rank`.
    pub(crate) filesets: Arc<[FilesetInfo]>,
    /// Clients, each with what it waits for.
    pub(crate) waits: Vec<(String, Waits)>,
    /// The mounts that are fenced or have refused data, each with its name.
    pub(crate) write_backs: Vec<(String, WriteBackReport)>,
    /// The flooded disks, each with its node.
    pub(crate) floods: Vec<(NodeId, super::reports::NamedFlood)>,
    pub(crate) verdicts: Arc<Verdicts>,
    /// For how long some server has not reported the release of this manager, or the cluster has
    /// had a lower level.
    pub(crate) upgrading: Option<Duration>,
    /// A node has a map that this leader does not know.
    pub(crate) behind: Option<Behind>,
    /// The mistake that the simulation has planted.
    pub(crate) mistake: Option<Mistake>,
}

/// The fill level of a disk.
pub(crate) fn used_percent(disk: &DiskSpace) -> u64 {
    let percent = u128::from(disk.used_bytes) * 100 / u128::from(disk.capacity_bytes.max(1));
    u64::try_from(percent).unwrap_or(u64::MAX)
}

impl Facts {
    /// The disks that can get targets.
    pub(crate) fn usable(&self, cluster: &Cluster) -> BTreeMap<Location, Space> {
        let disks = self.disks.iter();
        let usable = disks.filter(|(at, disk)| {
            disk.failure.is_none()
                && !cluster.jobs.is_drained(**at)
                && !self.verdicts.is_aside(**at)
        });
        let space = |disk: &DiskSpace| Space {
            capacity: disk.capacity_bytes,
            used: disk.used_bytes,
        };
        usable.map(|(at, disk)| (*at, space(disk))).collect()
    }

    /// The quotas that the metadata servers have reported, each once.
    pub(crate) fn quotas(&self) -> impl Iterator<Item = &QuotaUse> {
        let all = self.details.values().flat_map(|it| &it.quotas);
        all.map(|quota| (quota.top, quota))
            .collect_tree::<BTreeMap<_, _>>()
            .into_values()
    }

    /// The servers that are alive and have not reported the release of this manager.
    pub(crate) fn other_releases(&self, cluster: &Cluster) -> impl Iterator<Item = NodeId> {
        let alive = cluster
            .routing
            .nodes
            .values()
            .filter(|node| node.status == NodeStatus::Alive);
        alive.map(|node| node.id).filter(|id| {
            self.reports
                .get(id)
                .is_none_or(|report| report.release != RELEASE)
        })
    }

    /// See `troubled`.
    pub(crate) fn in_trouble(&self, routing: &RoutingInfo) -> impl Iterator<Item = TargetId> {
        let members = routing.chains.values().flat_map(|chain| &chain.targets);
        let out = members.filter(|member| member.state != PublicState::Serving);
        let troubled = out.filter(|member| {
            routing.targets.get(&member.id).is_some_and(|target| {
                let is_missed = member.state == PublicState::LastServing
                    && self.absent_members.contains_key(&target.chain);
                is_missed
                    || self.away.contains_key(&target.node)
                    || self.has_bad_disk(target)
                    || self.verdicts.is_broken(routing, target.id)
            })
        });
        troubled.map(|member| member.id)
    }

    /// Whether the node of a target is alive, and its disk is broken or full.
    pub(crate) fn has_bad_disk(&self, target: &Target) -> bool {
        let disk = self.disks.get(&Location::of(target));
        disk.is_some_and(|disk| disk.failure.is_some() || used_percent(disk) >= FULL_PERCENT)
    }
}

fn absent_members(routing: &RoutingInfo, heard: &Heard) -> BTreeMap<ChainId, Option<TargetId>> {
    let chains = routing.chains.values();
    let absent = chains.filter(|chain| chain.head().is_none() && chain.group().is_some());
    let with_rebuilt = absent.map(|chain| {
        let rebuilt = chain
            .targets
            .iter()
            .find(|it| heard.is_rebuilt(routing, chain, it));
        (chain.id, rebuilt.map(|it| it.id))
    });
    with_rebuilt.collect()
}

/// Since when each of some things has been true without a break.
#[derive(Debug)]
struct Since<K>(BTreeMap<K, Instant>);

impl<K> Default for Since<K> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord + Copy> Since<K> {
    /// Takes those that are true now. Returns for how long they have been.
    fn update(&mut self, now: Instant, keys: impl Iterator<Item = K>) -> BTreeMap<K, Duration> {
        let since = |key| (key, self.0.get(&key).copied().unwrap_or(now));
        self.0 = keys.map(since).collect();
        let ages = self.0.iter();
        ages.map(|(key, since)| (*key, now.saturating_duration_since(*since)))
            .collect()
    }
}

/// The part of the leader's memory from which the facts come.
#[derive(Debug, Default)]
pub(crate) struct Timers {
    away: Since<NodeId>,
    troubled: Since<TargetId>,
    maintenance: Since<(NodeId, RoutingVersion)>,
    leftovers: Since<TargetId>,
    overfull: Since<Location>,
    upgrading: Since<()>,
    pub(crate) reports: Reports,
    /// The usable disks and the sum of the versions of all chains, and since when they have been
    /// the same.
    quiet: Option<((Vec<Location>, u64), Instant)>,
    /// The disks that were slow at each of the last looks.
    slow: VecDeque<(Instant, SlowDisks)>,
}

impl Timers {
    /// Advances the timers, and returns the facts.
    pub(crate) fn facts(
        &mut self,
        now: Instant,
        leases: &Heard,
        cluster: &Cluster,
        settings: JobSettings,
    ) -> Facts {
        let (routing, jobs) = (&*cluster.routing, &cluster.jobs);
        let mut space = leases.space(now, cluster);
        let located = |disk: DiskSpace| {
            let (node, index) = (disk.node, disk.disk);
            (Location { node, disk: index }, disk)
        };
        let failed = routing
            .nodes
            .values()
            .filter(|node| node.status == NodeStatus::Failed);
        let mut storage = cluster.alive_storage();
        let mut facts = Facts {
            settings,
            is_complete: storage.all(|node| leases.has_heard(node.id)),
            disks: std::mem::take(&mut space.disks)
                .into_iter()
                .map(located)
                .collect(),
            space,
            bytes: leases.target_bytes(routing),
            away: self.away.update(now, failed.map(|node| node.id)),
            deleted: leases.deleted(cluster),
            held_back: leases.held_back(now),
            stale: leases.stale_targets(routing),
            verdicts: leases.verdicts.clone(),
            ..Facts::default()
        };
        facts.absent_members = absent_members(routing, leases);
        facts.troubled = self.troubled.update(now, facts.in_trouble(routing));
        let periods = jobs.maintenance.iter();
        let ages = self
            .maintenance
            .update(now, periods.map(|(node, period)| (*node, period.after)));
        for (((node, _), age), period) in ages.into_iter().zip(jobs.maintenance.values()) {
            let rest = Duration::from_secs(period.seconds).saturating_sub(age);
            facts.maintenance.insert(node, rest);
        }
        let ages = self.leftovers.update(now, jobs.leftovers.keys().copied());
        let grace = Duration::from_millis(settings.delete_after_ms);
        facts.expired = ages
            .into_iter()
            .filter(|(_, age)| *age >= grace)
            .map(|(id, _)| id)
            .collect();
        facts.is_quiet = self.note_quiet(now, cluster, &facts);
        facts.slow = self.slow(now, &facts.disks);
        facts.overfull = self.overfull(now, &facts);
        self.add_reports(now, cluster, &mut facts);
        facts
    }

    fn overfull(&mut self, now: Instant, facts: &Facts) -> BTreeSet<Location> {
        let above = facts
            .disks
            .iter()
            .filter(|(_, disk)| used_percent(disk) >= RELIEF_PERCENT);
        let ages = self.overfull.update(now, above.map(|(at, _)| *at));
        let limit = Duration::from_millis(facts.settings.last_replica_ms);
        let lasting = ages.into_iter().filter(|(_, age)| *age >= limit);
        lasting.map(|(at, _)| at).collect_tree()
    }

    fn add_reports(&mut self, now: Instant, cluster: &Cluster, facts: &mut Facts) {
        facts.reports = self.reports.servers(now, &cluster.routing);
        facts.details = self.reports.details(&cluster.routing);
        facts.filesets = self.reports.filesets(now);
        facts.waits = self.reports.waits(now);
        facts.write_backs = self.reports.write_backs(now);
        facts.floods = self.reports.floods(now);
        let is_upgrading =
            cluster.level < release::level() || facts.other_releases(cluster).next().is_some();
        facts.upgrading = self
            .upgrading
            .update(now, is_upgrading.then_some(()).into_iter())
            .remove(&());
    }

    fn note_quiet(&mut self, now: Instant, cluster: &Cluster, facts: &Facts) -> bool {
        let versions = cluster
            .routing
            .chains
            .values()
            .map(|chain| u64::from(chain.version.0));
        let present = (facts.usable(cluster).into_keys().collect(), versions.sum());
        let jobs = &cluster.jobs;
        let is_busy = !jobs.moves.is_empty()
            || !jobs.maintenance.is_empty()
            || jobs.with_goal(Goal::Rebalance).is_some();
        let same = self
            .quiet
            .take()
            .filter(|(before, _)| *before == present && !is_busy);
        let since = same.map_or(now, |(_, since)| since);
        self.quiet = Some((present, since));
        let period = Duration::from_millis(facts.settings.rebalance_after_ms);
        !is_busy && now.saturating_duration_since(since) >= period
    }

    /// Notes that a rebalance was considered. The next one is after another quiet period.
    pub(crate) fn restart_quiet(&mut self) {
        self.quiet = None;
    }

    /// Compares the disks with each other (protocol OP24).
    fn slow(&mut self, now: Instant, disks: &BTreeMap<Location, DiskSpace>) -> SlowDisks {
        let working = || disks.iter().filter(|(_, disk)| disk.failure.is_none());
        let busy = working().filter_map(|(_, disk)| disk.times.median_micros);
        let (usual, limit) = usual_and_slow(busy.collect());
        if self
            .slow
            .back()
            .is_none_or(|(last, _)| now >= *last + Duration::from_millis(900))
        {
            let slower = working().filter_map(|(at, disk)| {
                let own = disk.times.median_micros?;
                (own > limit).then_some((*at, (own, usual)))
            });
            self.slow.push_back((now, slower.collect()));
            if self.slow.len() > SLOW_LOOKS.1 {
                self.slow.pop_front();
            }
        }
        let slow = working().filter_map(|(at, disk)| {
            let seen: Vec<_> = self
                .slow
                .iter()
                .filter_map(|(_, slow)| slow.get(at))
                .collect();
            let stuck =
                Some((disk.times.oldest_micros, usual)).filter(|(own, _)| *own > STUCK_MICROS);
            let often = seen.last().filter(|_| seen.len() >= SLOW_LOOKS.0);
            Some((*at, stuck.or(often.map(|times| **times))?))
        });
        slow.collect()
    }
}

/// The removed targets whose grace period is over, by node. Heartbeats look them up.
#[derive(Debug, Default)]
pub(crate) struct Deletions {
    expired: BTreeMap<NodeId, Vec<TargetId>>,
    /// A chain that lacks replicas finds no room. Its own removed targets may be in the way.
    lacks_space: bool,
}

impl Deletions {
    pub(crate) fn new(cluster: &Cluster, targets: &[TargetId], lacks_space: bool) -> Self {
        let mut expired = BTreeMap::<_, Vec<_>>::new();
        for (id, left) in targets
            .iter()
            .filter_map(|id| cluster.jobs.leftovers.get_key_value(id))
        {
            expired.entry(left.location.node).or_default().push(*id);
        }
        Self {
            expired,
            lacks_space,
        }
    }

    /// The removed targets that a node is to delete now (protocol OP4).
    pub(crate) fn of(&self, cluster: &Cluster, node: NodeId) -> Vec<(TargetId, DiskIndex)> {
        let own = self
            .expired
            .get(&node)
            .into_iter()
            .flatten()
            .filter_map(|id| {
                let left = cluster.jobs.leftovers.get(id)?;
                let chain = cluster.routing.chains.get(&left.chain)?;
                (cluster.is_complete(chain) || (self.lacks_space && chain.head().is_some()))
                    .then_some((*id, left.location.disk))
            });
        own.collect()
    }
}
