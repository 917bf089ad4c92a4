//! The state that all handlers and workers of a storage node share.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use common::{
    collect::CollectTree as _,
    env::{Env, Instant, LineDecision, LineLimit, Mistake, Polling},
    http::Readiness,
    sync::{Mutex, RwLock},
};
use discovery::RoutingCache;
use net::Endpoint;
use tokio::sync::{Notify, mpsc, watch};
use types::{
    chunk::{ChunkId, UpdateTag},
    envelope::RequestFields,
    id::{ChainId, ChannelId, ChannelSeq, ClientId, DiskIndex, NodeId, RequestId, TargetId},
    rpc::{Caller, mgmtd::StepDown},
    status::{Detail, Status, StatusCode},
    target::{LocalState, PublicState},
    user::Identity,
    version::{ChainVersion, RoutingVersion},
};

use crate::{
    confirm_rounds::Rounds,
    disk::Disk,
    forward_budget::ForwardBudget,
    forwards::Forwards,
    lease::NodeLease,
    map_file::MapFile,
    metrics,
    replica::role::{Refusal, Standing},
    target::{Target, View, changes::Changes},
};

/// How long a request that knows a newer map than this node waits for that map.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(1);

/// Damaged chunks that wait for their repair. More are queued when they are read again.
const REPAIRS_MAX: usize = 1024;

/// The most chunks whose failed repair is remembered. They are only for operators.
const UNREPAIRED_MAX: usize = 16;

/// The most lines about routine steps of targets in each `ROUTINE_PERIOD`. A node that returns has
/// hundreds of targets.
const ROUTINE_LINES_MAX: u32 = 40;
pub(crate) const ROUTINE_PERIOD: Duration = Duration::from_secs(10);

/// Asks for the repair of one chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Damage {
    pub(crate) target: TargetId,
    pub(crate) chunk: ChunkId,
}

/// What a node is built from.
pub(crate) struct Parts {
    pub(crate) env: Env,
    pub(crate) id: NodeId,
    pub(crate) endpoint: Endpoint,
    pub(crate) routing: RoutingCache,
    pub(crate) polling: Polling,
    pub(crate) scrub_interval: Option<Duration>,
    /// How long the records of a removed file stay.
    pub(crate) forget_after: Duration,
}

/// A running storage node, as its handlers and workers see it.
pub(crate) struct Node {
    pub(crate) env: Env,
    pub(crate) id: NodeId,
    pub(crate) endpoint: Endpoint,
    /// Reads wait for these, so they must not wait behind updates (protocol FA3).
    pub(crate) for_confirmations: Endpoint,
    pub(crate) confirmations: Rounds,
    pub(crate) routing: RoutingCache,
    pub(crate) polling: Polling,
    /// `None` without scrubs.
    pub(crate) scrub_interval: Option<Duration>,
    /// How long the records of a removed file stay.
    pub(crate) forget_after: Duration,
    /// Which of the metadata servers is asked first, modulo their number.
    pub(crate) meta_server: AtomicUsize,
    pub(crate) map_file: MapFile,
    disks: RwLock<Arc<[Arc<Disk>]>>,
    pub(crate) lease: NodeLease,
    pub(crate) readiness: Readiness,
    pub(crate) forward_budget: ForwardBudget,
    pub(crate) forwards: Arc<Forwards>,
    /// Triggers a heartbeat at once.
    pub(crate) report: Notify,
    pub(crate) changes: Arc<Changes>,
    /// The version of the newest map that is stored, and that all targets use.
    pub(crate) applied: AtomicU64,
    /// The version of the managers' map according to the last reply to a heartbeat.
    pub(crate) announced: watch::Sender<RoutingVersion>,
    routine_lines: LineLimit,
    /// The removed targets that the last reply to a heartbeat has named, and the version of the
    /// manager's map.
    pub(crate) unwanted: watch::Sender<(RoutingVersion, Vec<(TargetId, DiskIndex)>)>,
    /// Locked while one of them is being deleted.
    pub(crate) deleting: tokio::sync::Mutex<()>,
    /// The id of this process in its own requests.
    client: ClientId,
    next_request: AtomicU64,
    pub(crate) targets: RwLock<Targets>,
    /// Takes damaged chunks, which the repair task fetches from other replicas.
    pub(crate) repairs: mpsc::Sender<Damage>,
    /// The receiver for the repair task, until that starts.
    pub(crate) damages: Mutex<Option<mpsc::Receiver<Damage>>>,
    /// Some of the damaged chunks whose repair has failed. The first one is tried next.
    pub(crate) unrepaired: Mutex<VecDeque<Damage>>,
}

#[derive(Default)]
pub(crate) struct Targets {
    pub(crate) all: BTreeMap<TargetId, Arc<Target>>,
    /// A node holds at most one target of a chain (C7).
    pub(crate) of_chain: BTreeMap<ChainId, Arc<Target>>,
    /// The disks of these targets.
    disks: BTreeMap<DiskIndex, Arc<Disk>>,
}

impl Targets {
    pub(crate) fn add(&mut self, target: &Arc<Target>) {
        self.all.insert(target.id, target.clone());
        self.of_chain.insert(target.chain, target.clone());
        self.disks.insert(target.disk.index, target.disk.clone());
    }

    /// Ends the targets for which `is_gone` holds, and returns them.
    pub(crate) fn retire(&mut self, is_gone: impl Fn(&Target) -> bool) -> Vec<Arc<Target>> {
        let gone = self.all.values().filter(|target| is_gone(target));
        let gone: Vec<Arc<Target>> = gone.cloned().collect();
        for target in &gone {
            self.all.remove(&target.id);
            self.of_chain.remove(&target.chain);
            target.retire();
            target.note_change();
        }
        if !gone.is_empty() {
            let disks = self.all.values().map(|it| (it.disk.index, it.disk.clone()));
            self.disks = disks.collect();
        }
        gone
    }
}

fn caller(client: ClientId, request: RequestId) -> Caller {
    Caller {
        client,
        request,
        identity: Identity::root(),
        grant: None,
        fields: RequestFields::default(),
    }
}

fn log_left_out(count: u64) {
    if count > 0 {
        tracing::info!(count, "more targets were made, began a resync or ended one");
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

impl Node {
    pub(crate) fn new(parts: Parts) -> Self {
        let client = ClientId(parts.env.random_u128());
        let (repairs, damages) = mpsc::channel(REPAIRS_MAX);
        Self {
            forwards: Forwards::new(&parts.env, &parts.endpoint, caller(client, RequestId(0))),
            for_confirmations: parts.endpoint.for_urgent_calls(),
            confirmations: Rounds::default(),
            env: parts.env,
            id: parts.id,
            endpoint: parts.endpoint,
            routing: parts.routing,
            polling: parts.polling,
            scrub_interval: parts.scrub_interval,
            forget_after: parts.forget_after,
            meta_server: AtomicUsize::new(parts.id.0 as usize),
            map_file: MapFile::default(),
            disks: RwLock::default(),
            lease: NodeLease::default(),
            readiness: Readiness::default(),
            forward_budget: ForwardBudget::default(),
            report: Notify::new(),
            changes: Arc::default(),
            applied: AtomicU64::new(0),
            announced: watch::Sender::default(),
            routine_lines: LineLimit::new(ROUTINE_LINES_MAX, ROUTINE_PERIOD),
            unwanted: watch::Sender::default(),
            deleting: tokio::sync::Mutex::default(),
            client,
            next_request: AtomicU64::new(1),
            targets: RwLock::default(),
            repairs,
            damages: Mutex::new(Some(damages)),
            unrepaired: Mutex::default(),
        }
    }

    /// The caller in a request that this process makes.
    pub(crate) fn caller(&self) -> Caller {
        let request = self.next_request.fetch_add(1, Ordering::Relaxed);
        caller(self.client, RequestId(request))
    }

    /// Stands for no tag. No client has it, and no replica stores it.
    pub(crate) fn untagged(&self) -> UpdateTag {
        UpdateTag {
            client: self.client,
            channel: ChannelId(0),
            seq: ChannelSeq(0),
        }
    }

    pub(crate) fn targets(&self) -> Vec<Arc<Target>> {
        self.targets.read().all.values().cloned().collect()
    }

    /// Replaces the disks of the node.
    pub(crate) fn set_disks(&self, disks: Vec<Arc<Disk>>) {
        *self.disks.write() = disks.into();
    }

    /// The configured disks. Empty until they are open.
    pub(crate) fn disks(&self) -> Arc<[Arc<Disk>]> {
        self.disks.read().clone()
    }

    /// The configured disks, and disks that only exist because targets of this node are on them.
    pub(crate) fn all_disks(&self) -> BTreeMap<DiskIndex, Arc<Disk>> {
        let (configured, targets) = (self.disks(), self.targets.read());
        let disks = targets.disks.values().chain(configured.iter());
        disks.map(|disk| (disk.index, disk.clone())).collect_tree()
    }

    pub(crate) fn target(&self, id: TargetId) -> Option<Arc<Target>> {
        self.targets.read().all.get(&id).cloned()
    }

    /// The target of `chain` on this node.
    pub(crate) fn target_of(&self, chain: ChainId) -> Result<Arc<Target>, Status> {
        let found = self.targets.read().of_chain.get(&chain).cloned();
        found.ok_or_else(|| {
            let message = format!("node {} has no target of chain {chain}", self.id);
            Status::new(StatusCode::UnknownTarget, message)
                .with_detail(Detail::Routing(self.routing.current().version))
                .refused()
        })
    }

    /// Checks whether `target` has a role in its chain, as `view` shows it.
    pub(crate) fn check<T>(
        &self,
        target: &Target,
        view: &View,
        check: impl FnOnce(&Standing<'_>) -> Result<T, Refusal>,
    ) -> Result<T, Status> {
        self.check_at(self.env.now(), target, view, check)
    }

    /// Like `check`, with a time that was read after the request had arrived.
    pub(crate) fn check_at<T>(
        &self,
        now: Instant,
        target: &Target,
        view: &View,
        check: impl FnOnce(&Standing<'_>) -> Result<T, Refusal>,
    ) -> Result<T, Status> {
        let standing = Standing {
            target: target.id,
            chain: &view.chain,
            local: view.local,
            lease_valid: self.lease.is_valid(now) || self.env.makes_mistake(Mistake::SkipLease),
        };
        check(&standing).map_err(|refusal| refusal.status(view.routing))
    }

    /// The target's view. When the peer knows a newer chain, waits a short time until the view has
    /// reached version `wanted`.
    pub(crate) async fn catch_up(
        &self,
        target: &Target,
        wanted: ChainVersion,
        deadline: Instant,
    ) -> Arc<View> {
        let view = target.view();
        if view.chain.version >= wanted {
            return view;
        }
        Box::pin(self.wait_for_version(target, wanted, deadline)).await;
        target.view()
    }

    async fn wait_for_version(&self, target: &Target, wanted: ChainVersion, deadline: Instant) {
        let until = deadline.min(self.env.now() + CATCH_UP_LIMIT);
        let mut views = target.subscribe();
        let arrived = async {
            // This cannot fail, because the target is borrowed and so still exists.
            let _gone = views
                .wait_for(|view| view.chain.version >= wanted)
                .await
                .is_err();
        };
        let asked = async {
            let map = self.routing.current();
            let chain = map.chains.get(&target.chain);
            if chain.is_none_or(|chain| chain.version < wanted) {
                self.routing.refresh(map.version, until).await;
            }
            self.env.sleep_until(until).await;
        };
        tokio::select! {
            () = arrived => {}
            () = asked => {}
        }
    }

    /// Sends a heartbeat at once, because the manager should know of a change.
    pub(crate) fn report_soon(&self) {
        self.report.notify_one();
    }

    /// Whether a routine step of a target may be logged now. The others are counted.
    pub(crate) fn may_log(&self) -> bool {
        match self.routine_lines.admit(self.env.now()) {
            LineDecision::Log { left_out } => {
                log_left_out(left_out);
                true
            }
            LineDecision::LeaveOut { .. } => false,
        }
    }

    /// Logs how many of these steps were only counted.
    pub(crate) fn summarise_log(&self) {
        log_left_out(self.routine_lines.take_left_out());
    }

    /// Takes a target out of its chain. A resync brings it back.
    pub(crate) fn take_out(&self, target: &Target, reason: &str) {
        if target.take_out() {
            tracing::error!(target = target.id.0, reason, "target leaves its chain");
            self.report_soon();
        }
    }

    /// Marks a chunk as damaged, once, and asks for its repair.
    pub(crate) fn report_damage(&self, target: &Target, chunk: ChunkId, status: &Status) {
        if !target.mark_damaged(chunk) {
            return;
        }
        metrics::damaged();
        tracing::error!(target = target.id.0, %chunk, %status, "stored bytes are damaged");
        let damage = Damage {
            target: target.id,
            chunk,
        };
        if self.repairs.try_send(damage).is_err() {
            // The next read finds the damage again.
            target.mark_repaired(chunk);
        }
    }

    /// Remembers that a chunk is damaged, and that no other replica has repaired it.
    pub(crate) fn note_unrepaired(&self, damage: Damage) {
        let mut unrepaired = self.unrepaired.lock();
        if unrepaired.len() < UNREPAIRED_MAX && !unrepaired.contains(&damage) {
            unrepaired.push_back(damage);
        }
    }

    /// Takes a target out because the manager asks for it: an operator rotates its chain, or it is
    /// set aside. A resync brings it back as the last target of the chain. The request does not
    /// count for a later version of the chain. It does for an earlier one, because a node with a
    /// broken network or disk may not get or store the map (protocol GR4).
    pub(crate) fn step_down(&self, step: StepDown) {
        let Some(target) = self.target(step.target) else {
            return;
        };
        let view = target.view();
        let current = if view.chain.version == step.chain_version {
            view.public(target.id) == PublicState::Serving && view.chain.serving().count() > 1
        } else {
            view.chain.version < step.chain_version && view.local == LocalState::UpToDate
        };
        if current && target.take_out() {
            tracing::info!(
                target = target.id.0,
                chain = target.chain.0,
                "target steps down: the manager asks for it"
            );
            self.report_soon();
        }
    }
}
