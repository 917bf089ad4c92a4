//! The heartbeat of a storage node (protocol M3, M4, M10): reports disks and the targets that have
//! changed, and renews the lease.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use common::env::Instant;
use discovery::MgmtdClient;
use role::Reporter;
use types::{
    id::{DiskIndex, TargetId},
    rpc::mgmtd::{Heartbeat, HeartbeatReply, SendHeartbeat, TargetReport},
    served::{STALE_TARGETS, STALE_TARGETS_MAX},
    status::{Status, StatusCode},
    target::{LocalState, PublicState},
    timeouts::HEARTBEAT_LIMIT,
    version::{ChainVersion, HeartbeatNumber, RoutingVersion},
};

use super::{deletion, leaving};
use crate::{metrics, node::Node, target::Target};

/// How long one manager may take to answer.
const ATTEMPT: Duration = Duration::from_millis(500);
/// The least time between two heartbeats that are sent early, so that many changes in a row share
/// one.
const EARLY_PAUSE: Duration = Duration::from_millis(50);
/// Each heartbeat looks at the sizes of so many targets, in turn.
const SIZES_MAX: usize = 32;
/// So many digests take about 4 KiB of a heartbeat. Further targets return by a comparison with
/// their predecessor.
const DIGESTS_MAX: usize = 192;

/// Reports the state of a storage node.
pub(crate) struct Heartbeats {
    node: Arc<Node>,
    mgmtd: MgmtdClient,
    /// The last heartbeat that was answered. `None` if the next one must have all targets.
    answered: Option<HeartbeatNumber>,
    /// The last report about each target.
    reports: BTreeMap<TargetId, TargetReport>,
    /// The targets whose last report was in no answered heartbeat.
    unconfirmed: BTreeSet<TargetId>,
    /// The stale targets, with the chain versions on their disks (C8).
    stale: BTreeMap<TargetId, ChainVersion>,
    /// The targets that drive a resync.
    busy: BTreeSet<TargetId>,
    /// The disks that had failed at the last heartbeat.
    failed_disks: BTreeSet<DiskIndex>,
    /// The last target whose size was looked at.
    sized: Option<TargetId>,
    /// Until when no heartbeat is sent early.
    quiet_until: Option<Instant>,
}

impl Reporter for Heartbeats {
    fn report(&mut self, heartbeat: &mut Heartbeat) {
        let node = self.node.clone();
        heartbeat.cluster = node.routing.current().cluster;
        heartbeat.routing_version = RoutingVersion(node.applied.load(Ordering::SeqCst));
        let disks = node.all_disks();
        heartbeat.disks = disks.values().map(|disk| disk.report()).collect();
        let failed = disks.values().filter(|disk| disk.failure().is_some());
        self.note_failed_disks(failed.map(|disk| disk.index).collect());
        for id in node.changes.take().into_iter().chain(self.next_sizes()) {
            self.look_at(id);
        }
        self.add_targets(heartbeat);
        self.add_resyncs(heartbeat);
        let stale = self
            .stale
            .iter()
            .take(STALE_TARGETS_MAX)
            .map(|(id, stored)| (*id, *stored));
        let added = heartbeat.extensions.set(&STALE_TARGETS, &stale.collect());
        added.expect("the list is short enough");
        heartbeat.deleted = deletion::deleted(&node);
    }

    async fn send(&mut self, heartbeat: &Heartbeat, sent: Instant) -> Result<(), Status> {
        let limit = sent + HEARTBEAT_LIMIT;
        let call = self
            .mgmtd
            .call_within::<SendHeartbeat>(heartbeat, limit, ATTEMPT);
        let answer = call
            .await
            .map(|reply| self.take_reply(heartbeat, reply, sent));
        answer.inspect_err(|status| self.failed(status, sent))
    }

    async fn pause(&mut self, due: Instant) {
        let (env, report) = (&self.node.env, &self.node.report);
        let early = async {
            if let Some(until) = self.quiet_until {
                env.sleep_until(until).await;
            }
            report.notified().await;
        };
        tokio::select! {
            () = env.sleep_until(due) => {}
            () = early => self.quiet_until = Some(env.now() + EARLY_PAUSE),
        }
    }
}

impl Heartbeats {
    pub(crate) fn new(node: Arc<Node>, mgmtd: MgmtdClient) -> Self {
        Self {
            node,
            mgmtd,
            answered: None,
            reports: BTreeMap::new(),
            unconfirmed: BTreeSet::new(),
            stale: BTreeMap::new(),
            busy: BTreeSet::new(),
            failed_disks: BTreeSet::new(),
            sized: None,
            quiet_until: None,
        }
    }

    fn note_failed_disks(&mut self, failed_disks: BTreeSet<DiskIndex>) {
        if !failed_disks.is_subset(&self.failed_disks) {
            // `report_of` takes them out.
            let targets = self.node.targets();
            targets.iter().for_each(|target| target.note_change());
        }
        self.failed_disks = failed_disks;
    }

    fn next_sizes(&mut self) -> Vec<TargetId> {
        let after = self.sized.map_or(Bound::Unbounded, Bound::Excluded);
        let following = self.reports.range((after, Bound::Unbounded));
        let next = following.chain(&self.reports).map(|(id, _)| *id);
        let next: Vec<TargetId> = next.take(SIZES_MAX.min(self.reports.len())).collect();
        self.sized = next.last().copied();
        next
    }

    /// Updates the report about a target.
    fn look_at(&mut self, id: TargetId) {
        let target = self.node.target(id);
        match target.as_ref().and_then(|it| *it.stale.lock()) {
            Some(stored) => self.stale.insert(id, stored),
            None => self.stale.remove(&id),
        };
        let Some(report) = target.as_deref().and_then(|it| report_of(&self.node, it)) else {
            // Only a heartbeat with all targets says that one is gone.
            if self.reports.remove(&id).is_some() {
                self.answered = None;
            }
            return;
        };
        if self.reports.insert(id, report.clone()) != Some(report) {
            self.unconfirmed.insert(id);
        }
        self.busy.insert(id);
    }

    fn add_targets(&self, heartbeat: &mut Heartbeat) {
        heartbeat.targets = match self.answered {
            Some(_) => {
                let changed = self
                    .unconfirmed
                    .iter()
                    .filter_map(|id| self.reports.get(id));
                changed.cloned().collect()
            }
            None => self.reports.values().cloned().collect(),
        };
        let online = heartbeat
            .targets
            .iter()
            .filter(|it| it.state == LocalState::Online);
        let digests = online.filter_map(|report| {
            let target = self.node.target(report.target)?;
            let has_served_last = target.view().public(target.id) == PublicState::LastServing;
            Some((target.id, target.digest().filter(|_| has_served_last)?))
        });
        heartbeat.digests = digests.take(DIGESTS_MAX).collect();
        heartbeat.changes_since = self.answered;
    }

    /// Adds the progress of the resyncs that this node drives.
    fn add_resyncs(&mut self, heartbeat: &mut Heartbeat) {
        let (node, mut resyncs) = (&*self.node, Vec::new());
        let now = node.env.now();
        self.busy.retain(|id| {
            let Some(target) = node.target(*id) else {
                return false;
            };
            let mut copies = [&target.resync, &target.rebuild].into_iter();
            let report = copies.find_map(|it| it.lock().as_mut().map(|it| it.report(now)));
            let is_busy = report.is_some();
            resyncs.extend(report);
            is_busy
        });
        let left = resyncs.iter().map(|r| r.total_bytes - r.done_bytes).sum();
        metrics::resync_left(left, resyncs.iter().map(|r| r.left_chunks).sum());
        heartbeat.resyncs = resyncs;
    }

    fn take_reply(&mut self, heartbeat: &Heartbeat, reply: HeartbeatReply, sent: Instant) {
        let node = &*self.node;
        self.mgmtd.learn_from(&reply);
        node.lease
            .renew(sent, Duration::from_millis(reply.lease_ms));
        node.readiness.ready("mgmtd");
        self.answered = Some(heartbeat.number);
        self.unconfirmed.clear();
        for step in reply.step_down {
            node.step_down(step);
        }
        if reply.routing_version > node.routing.current().version {
            node.announced.send_replace(reply.routing_version);
        }
        if !reply.delete.is_empty() || !node.unwanted.borrow().1.is_empty() {
            node.unwanted
                .send_replace((reply.routing_version, reply.delete));
        }
        let closed = leaving::closed(node, heartbeat);
        if !closed.is_empty() {
            let asking = leaving::ask_for_reports(self.node.clone(), closed);
            drop(node.env.spawn("ask-for-reports", asking));
        }
    }

    fn failed(&mut self, status: &Status, sent: Instant) {
        let node = &*self.node;
        // A new leader does not know the other targets.
        if status.code == StatusCode::Conflict && self.answered.take().is_some() {
            self.quiet_until = None;
            return node.report_soon();
        }
        tracing::debug!(%status, "heartbeat not answered");
        if !node.lease.is_valid(sent) {
            node.readiness
                .not_ready("mgmtd", format!("no lease: {status}"));
        }
    }
}

/// `None` if the target has not seen any map yet.
fn report_of(node: &Node, target: &Target) -> Option<TargetReport> {
    if let Some(reason) = target.disk.failure() {
        node.take_out(target, &format!("its disk failed: {reason}"));
    }
    let view = Some(target.view()).filter(|view| view.chain.version.0 > 0)?;
    let used = |engine: &engine::Engine| engine.used_by(target.id);
    Some(TargetReport {
        target: target.id,
        chain_version: view.chain.version,
        state: view.local,
        used_bytes: target.disk.engine().map_or(0, used),
        rank: target.rank.lock().reported(),
    })
}
