//! What the leader knows about one node from its heartbeats.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use common::env::Instant;
use types::{
    chunk::ContentDigest,
    id::{BootId, TargetId},
    routing::RoutingInfo,
    rpc::mgmtd::{DiskReport, Heartbeat, ResyncReport, TargetReport},
    served::STALE_TARGETS,
    status::{Status, StatusCode},
    target::{LocalState, PublicState},
    version::{ChainVersion, HeartbeatNumber, ReplicaRank, RoutingVersion},
};

/// Cheap to clone: the reports about targets and disks are shared.
#[derive(Clone, Debug)]
pub(super) struct NodeLease {
    pub(super) boot: BootId,
    pub(super) number: Option<HeartbeatNumber>,
    /// When this start of the node was first heard from, or when it returned after a failure.
    pub(super) since: Instant,
    /// When the last heartbeat arrived.
    pub(super) renewed: Instant,
    /// When a heartbeat has last arrived after more than half a lease.
    pub(super) was_late: Option<Instant>,
    /// Whether the node was declared failed and was not taken back since.
    pub(super) lapsed: bool,
    /// When it is taken back, if it has returned.
    pub(super) back_at: Option<Instant>,
    /// The map that the node uses. A storage node has stored it.
    pub(super) map: RoutingVersion,
    pub(super) disks: Arc<[DiskReport]>,
    pub(super) targets: Arc<BTreeMap<TargetId, Known>>,
    /// Its stale targets, with the chain versions on their disks (C8). `None` if the node stores
    /// no versions.
    pub(super) stale: Option<Arc<[(TargetId, ChainVersion)]>>,
    /// Whether `targets` has all that this start of the node has reported.
    is_complete: bool,
    /// The removed targets that it has deleted.
    pub(super) deleted: Vec<TargetId>,
    pub(super) resyncs: Vec<ResyncReport>,
}

/// What is known about a target.
#[derive(Clone, Copy, Debug)]
pub(super) struct Known {
    /// The reported state, and the version of the chain that it is for. `None` if no report was for
    /// the version of its time.
    pub(super) state: Option<(LocalState, ChainVersion)>,
    /// Since when the node reports it as Offline.
    pub(super) down: Option<Instant>,
    /// The space that it uses.
    pub(super) bytes: u64,
    /// Its position in the last serving set (DU4).
    pub(super) rank: ReplicaRank,
    /// The digest that was reported with `state` (S6).
    pub(super) digest: Option<ContentDigest>,
}

/// See `LeaseTable::check_order`.
pub(super) fn check_order(known: Option<&NodeLease>, heartbeat: &Heartbeat) -> Result<(), Status> {
    let Heartbeat {
        node, boot, number, ..
    } = *heartbeat;
    let same_boot = known.filter(|it| it.boot == boot);
    let last = same_boot.and_then(|it| it.number);
    if let Some(last) = last.filter(|last| number < *last) {
        let message = format!("heartbeat {number} of node {node} is stale: it came after {last}");
        return Err(Status::new(StatusCode::StaleHeartbeat, message));
    }
    let since = heartbeat.changes_since;
    if since.is_none() || (since <= last && same_boot.is_some_and(|it| it.is_complete)) {
        return Ok(());
    }
    let message =
        format!("this manager does not know the other targets of node {node}; report all of them");
    Err(Status::new(StatusCode::Conflict, message).refused())
}

impl NodeLease {
    pub(super) fn new(boot: BootId, now: Instant, lapsed: bool) -> Self {
        Self {
            boot,
            number: None,
            since: now,
            renewed: now,
            was_late: None,
            lapsed,
            back_at: None,
            map: RoutingVersion(0),
            disks: Arc::default(),
            targets: Arc::default(),
            stale: None,
            is_complete: false,
            deleted: Vec::new(),
            resyncs: Vec::new(),
        }
    }

    /// Whether this is not the last heartbeat again.
    pub(super) fn is_new(&self, heartbeat: &Heartbeat) -> bool {
        (self.boot, self.number) != (heartbeat.boot, Some(heartbeat.number))
    }

    /// Returns whether the heartbeat is the first one of another start.
    pub(super) fn restart(&mut self, heartbeat: &Heartbeat, now: Instant) -> bool {
        if self.boot == heartbeat.boot {
            return false;
        }
        tracing::info!(node = %heartbeat.node, boot = %heartbeat.boot, "a node was restarted");
        self.boot = heartbeat.boot;
        self.since = now;
        self.forget_reports();
        true
    }

    /// Takes what a heartbeat reports. Returns whether a state has changed, or the version that it
    /// belongs to.
    pub(super) fn renew(
        &mut self,
        now: Instant,
        heartbeat: &Heartbeat,
        routing: &RoutingInfo,
    ) -> bool {
        self.number = Some(heartbeat.number);
        (self.renewed, self.map) = (now, heartbeat.routing_version);
        let ids = |disks: &[DiskReport]| disks.iter().map(|it| it.id).collect::<Vec<_>>();
        let mut news = ids(&self.disks) != ids(&heartbeat.disks);
        self.disks = heartbeat.disks.as_slice().into();
        // A node whose list is damaged counts as one that stores no versions.
        let stale = heartbeat
            .extensions
            .get(&STALE_TARGETS)
            .ok()
            .flatten()
            .map(Arc::from);
        news |= self.stale != stale;
        self.stale = stale;
        self.resyncs.clone_from(&heartbeat.resyncs);
        self.deleted.clone_from(&heartbeat.deleted);
        if heartbeat.changes_since.is_none() {
            let (named, before): (BTreeSet<_>, _) = (
                heartbeat.targets.iter().map(|it| it.target).collect(),
                self.targets.len(),
            );
            Arc::make_mut(&mut self.targets).retain(|id, _| named.contains(id));
            news |= self.targets.len() < before;
            self.is_complete = true;
        }
        let digests: BTreeMap<_, _> = heartbeat.digests.iter().copied().collect();
        // A target that the map lacks was removed. Without this, a node could fill the memory.
        let listed = heartbeat
            .targets
            .iter()
            .filter(|it| routing.targets.contains_key(&it.target));
        for report in listed {
            let before = self.targets.get(&report.target).copied();
            let known = judge(
                now,
                report,
                digests.get(&report.target).copied(),
                before,
                routing,
            );
            news |= before.map(|it| it.state) != Some(known.state);
            Arc::make_mut(&mut self.targets).insert(report.target, known);
        }
        news
    }

    fn forget_reports(&mut self) {
        self.targets = Arc::default();
        self.stale = None;
        self.is_complete = false;
        self.resyncs.clear();
    }

    /// Marks the node as failed and forgets its reports. When it returns, it must report again.
    pub(super) fn lapse(&mut self) {
        self.lapsed = true;
        self.forget_reports();
    }
}

/// Evaluates a report, given what was known before from the same start of the node.
fn judge(
    now: Instant,
    report: &TargetReport,
    digest: Option<ContentDigest>,
    before: Option<Known>,
    routing: &RoutingInfo,
) -> Known {
    let target = routing.targets.get(&report.target);
    let chain = target.and_then(|target| routing.chains.get(&target.chain));
    let is_current = chain.is_some_and(|chain| report.chain_version >= chain.version);
    let is_down = report.state == LocalState::Offline;
    // A target can step down without the newest map (GR4).
    let has_stepped_down = is_down
        && before
            .and_then(|it| it.state)
            .is_some_and(|(state, _)| state == LocalState::UpToDate)
        && chain.and_then(|it| it.state_of(report.target)) == Some(PublicState::Serving);
    let (state, digest) = match before.filter(|it| it.state.is_some()) {
        Some(before) if !is_current && !has_stepped_down => (before.state, None),
        // A target that is not open is Offline at any version of the chain.
        None if !is_current && !is_down => (None, None),
        _ => (Some((report.state, report.chain_version)), digest),
    };
    Known {
        state,
        down: is_down.then(|| before.and_then(|it| it.down).unwrap_or(now)),
        bytes: report.used_bytes,
        rank: report.rank,
        digest,
    }
}
