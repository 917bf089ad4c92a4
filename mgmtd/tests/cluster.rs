//! Managers and storage nodes that a test starts, stops and sends requests to.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use common::{
    backoff::Backoff,
    buf::BufPool,
    env::{Env, Instant, Task},
    shutdown::Shutdown,
    sync::Mutex,
};
use discovery::MgmtdClient;
use mgmtd::{FirstPrincipal, MgmtdConfig, Running, ServeError};
use net::{
    Endpoint, MemNetwork, NetConfig, Transports,
    protection::{Afterwards, Protection, SecretKey},
};
use tempfile::TempDir;
use types::{
    access::{PublicKey, Role},
    chain::Chain,
    envelope::RequestFields,
    extension::Extensions,
    id::{BootId, ChainId, ChainTableId, ClientId, DiskId, DiskIndex, NodeId, RequestId, TargetId},
    node::NodeKind,
    routing::RoutingInfo,
    rpc::{
        Caller, Rpc,
        mgmtd::{
            CreateChains, CreateChainsReply, CreateChainsRequest, DiskReport, GetSpace, Heartbeat,
            HeartbeatReply, SendHeartbeat, TargetReport, WatchRouting, WatchRoutingRequest,
        },
    },
    status::{Detail, Status, StatusCode},
    target::{LocalState, PublicState},
    user::Identity,
    version::{ChainVersion, HeartbeatNumber, RoutingVersion},
};

/// The node id of the first manager.
const FIRST: u32 = 201;

/// A manager group, and a client of it.
pub(crate) struct Group {
    pub(crate) env: Env,
    pub(crate) network: MemNetwork,
    dir: TempDir,
    size: u32,
    is_protected: bool,
    snapshot_entries: u64,
    running: BTreeMap<u32, (Running, Shutdown)>,
    pub(crate) caller: Arc<Asker>,
}

/// Sends requests to the leader, which it finds.
pub(crate) struct Asker {
    env: Env,
    endpoint: Endpoint,
    addresses: Vec<String>,
    leader: Mutex<Option<String>>,
    next_request: AtomicU64,
}

pub(crate) fn address(index: u32) -> String {
    format!("mem://{}", host(index))
}

pub(crate) fn host(index: u32) -> String {
    format!("manager-{index}")
}

/// The key of a host in a protected cluster.
pub(crate) fn key(host: &str) -> SecretKey {
    let bytes = format!("{host:32}").into_bytes().try_into().unwrap();
    PublicKey(bytes).to_string().parse().unwrap()
}

pub(crate) fn manager_id(index: u32) -> NodeId {
    NodeId(FIRST + index)
}

/// The pauses between two checks of a condition.
pub(crate) fn pauses() -> Backoff {
    Backoff::new(Duration::from_millis(1), Duration::from_millis(50))
}

fn endpoint(env: &Env, network: &MemNetwork, host: &str, is_protected: bool) -> Endpoint {
    let protection =
        is_protected.then(|| Protection::new(&key(host), Afterwards::Encrypted).unwrap());
    let transports = Transports::with_mem(network.at(host)).protected(protection);
    Endpoint::new(env, transports, BufPool::new(1 << 20), NetConfig::default())
}

impl Group {
    pub(crate) async fn start(size: u32) -> Self {
        Self::start_with(size, 1000).await
    }

    pub(crate) async fn start_with(size: u32, snapshot_entries: u64) -> Self {
        Self::build(size, snapshot_entries, false).await
    }

    pub(crate) async fn start_protected(size: u32) -> Self {
        Self::build(size, 1000, true).await
    }

    async fn build(size: u32, snapshot_entries: u64, is_protected: bool) -> Self {
        mgmtd::fix_randomness(11);
        let env = Env::seeded(11);
        let network = MemNetwork::new();
        let caller = Arc::new(Asker {
            env: env.clone(),
            endpoint: endpoint(&env, &network, "admin", is_protected),
            addresses: (0..size.max(4)).map(address).collect(),
            leader: Mutex::default(),
            next_request: AtomicU64::new(1),
        });
        let mut group = Self {
            env,
            network,
            dir: tempfile::tempdir().unwrap(),
            size,
            is_protected,
            snapshot_entries,
            running: BTreeMap::new(),
            caller,
        };
        for index in 0..size {
            match index {
                0 => group.start_with_bootstrap(index).await,
                _ => group.start_manager(index).await,
            }
        }
        group
    }

    pub(crate) fn config(&self, index: u32) -> MgmtdConfig {
        let members = (0..self.size).map(|i| ((FIRST + i).to_string(), self.listed(i)));
        let mut config = MgmtdConfig {
            node_id: FIRST + index,
            listen: address(index),
            admin_listen: "127.0.0.1:0".to_owned(),
            members: if self.size == 1 {
                BTreeMap::new()
            } else {
                members.collect()
            },
            data: self.data(index),
            ..MgmtdConfig::default()
        };
        config.raft.snapshot_entries = self.snapshot_entries;
        if self.is_protected {
            let admin = FirstPrincipal {
                name: "admin".to_owned(),
                role: Role::Admin,
                node: None,
            };
            config
                .access
                .insert(key("admin").public().unwrap().to_string(), admin);
        }
        config
    }

    /// The address of a manager as the others know it.
    pub(crate) fn listed(&self, index: u32) -> String {
        if self.is_protected {
            format!("{}#{}", address(index), key(&host(index)).public().unwrap())
        } else {
            address(index)
        }
    }

    pub(crate) fn endpoint(&self, host: &str) -> Endpoint {
        endpoint(&self.env, &self.network, host, self.is_protected)
    }

    /// The client that mounts and servers use, on this host.
    pub(crate) fn client(&self, host: &str) -> MgmtdClient {
        let (endpoint, managers) = (
            self.endpoint(host),
            (0..self.size).map(|it| self.listed(it)),
        );
        let id = endpoint.new_client_id();
        MgmtdClient::new(&self.env, endpoint, managers.collect(), id)
    }

    pub(crate) fn data(&self, index: u32) -> PathBuf {
        self.dir.path().join(index.to_string())
    }

    pub(crate) async fn start_manager(&mut self, index: u32) {
        self.try_start(index).await.unwrap();
    }

    /// Starts a manager of the original group.
    pub(crate) async fn try_start(&mut self, index: u32) -> Result<(), ServeError> {
        self.start_as(index, self.config(index)).await
    }

    /// Starts a manager with `--bootstrap`.
    pub(crate) async fn start_with_bootstrap(&mut self, index: u32) {
        let config = MgmtdConfig {
            bootstrap: true,
            ..self.config(index)
        };
        self.start_as(index, config).await.unwrap();
    }

    /// Starts a manager that is to be added, or was added.
    pub(crate) async fn start_joining(&mut self, index: u32) {
        let config = MgmtdConfig {
            members: BTreeMap::new(),
            ..self.config(index)
        };
        self.start_as(index, config).await.unwrap();
    }

    async fn start_as(&mut self, index: u32, config: MgmtdConfig) -> Result<(), ServeError> {
        let shutdown = Shutdown::new();
        let endpoint = self.endpoint(&host(index));
        let env = self.env.clone();
        let started = mgmtd::serve_on(config, env, endpoint, shutdown.clone()).await?;
        self.running.insert(index, (started, shutdown));
        Ok(())
    }

    pub(crate) async fn stop_manager(&mut self, index: u32) {
        let (running, shutdown) = self.running.remove(&index).unwrap();
        shutdown.trigger();
        running.join().await;
    }

    pub(crate) fn manager(&self, index: u32) -> &Running {
        &self.running[&index].0
    }

    /// Waits for a result of `look`, at most for `limit`.
    pub(crate) async fn wait<T>(
        &self,
        what: &str,
        limit: Duration,
        look: impl AsyncFnMut() -> Option<T>,
    ) -> T {
        let found = self
            .env
            .timeout(limit, pauses().until(&self.env, look))
            .await;
        found.unwrap_or_else(|_| panic!("waited {limit:?} for {what}"))
    }

    /// Waits until the leader knows this number of disks. Nodes are in the map a little earlier.
    pub(crate) async fn wait_disks(&self, count: usize) {
        let heard = async || {
            let space = self.caller.ask::<GetSpace>(&()).await.ok()?;
            (space.disks.len() == count).then_some(())
        };
        let what = format!("{count} disks");
        self.wait(&what, Duration::from_secs(2), heard).await;
    }

    /// Waits until a manager gives a reason with this text for not being ready.
    pub(crate) async fn wait_reason(&self, index: u32, text: &str) {
        let readiness = self.manager(index).readiness();
        let given = async || {
            let reasons = readiness.reasons();
            let reason = reasons.get("raft")?;
            reason.contains(text).then_some(())
        };
        let what = format!("manager {index} to say {text:?}");
        self.wait(&what, Duration::from_secs(2), given).await;
    }

    /// Waits until a manager is ready.
    pub(crate) async fn wait_ready(&self, index: u32) {
        let readiness = self.manager(index).readiness();
        let ready = async || readiness.reasons().is_empty().then_some(());
        let what = format!("manager {index} to be ready");
        self.wait(&what, Duration::from_secs(5), ready).await;
    }

    /// Waits for a leader and returns it.
    pub(crate) async fn leader(&self) -> u32 {
        self.caller.routing().await;
        let leader = self.caller.leader.lock().clone().unwrap();
        let mut running = self.running.keys().copied();
        running
            .find(|index| leader.starts_with(&address(*index)))
            .unwrap()
    }

    pub(crate) async fn create_chains(
        &self,
        count: u32,
        replicas: u32,
    ) -> Result<CreateChainsReply, Status> {
        let request = CreateChainsRequest {
            table: ChainTableId(1),
            count,
            replicas,
        };
        self.caller.ask::<CreateChains>(&request).await
    }
}

impl Asker {
    pub(crate) fn endpoint(&self) -> Endpoint {
        self.endpoint.clone()
    }

    /// Creates the caller of a new request. Its retries use the same one.
    fn caller(&self) -> Caller {
        let request = self.next_request.fetch_add(1, Ordering::Relaxed);
        Caller {
            client: ClientId(1),
            request: RequestId(request),
            identity: Identity::root(),
            grant: None,
            fields: RequestFields::default(),
        }
    }

    /// Sends a request to one manager.
    pub(crate) async fn ask_at<M: Rpc>(
        &self,
        address: &str,
        request: &M::Request,
    ) -> Result<M::Response, Status> {
        self.ask_as::<M>(address, &self.caller(), request).await
    }

    async fn ask_as<M: Rpc>(
        &self,
        address: &str,
        caller: &Caller,
        request: &M::Request,
    ) -> Result<M::Response, Status> {
        let deadline = self.env.now() + Duration::from_secs(5);
        self.endpoint
            .ask::<M>(address, caller, request, deadline)
            .await
    }

    /// Sends a request to the leader. Waits up to 10 s for one.
    pub(crate) async fn ask<M: Rpc>(&self, request: &M::Request) -> Result<M::Response, Status> {
        let give_up = self.env.now() + Duration::from_secs(10);
        let caller = self.caller();
        let mut turn = 0;
        loop {
            let known = self.leader.lock().clone();
            let address =
                known.unwrap_or_else(|| self.addresses[turn % self.addresses.len()].clone());
            let reply = self.ask_as::<M>(&address, &caller, request).await;
            let retry = match &reply {
                Err(status) => matches!(
                    status.code,
                    StatusCode::NotLeader
                        | StatusCode::Unreachable
                        | StatusCode::NoQuorum
                        | StatusCode::DeadlineExceeded
                        | StatusCode::Cancelled
                ),
                Ok(_) => false,
            };
            if !retry || self.env.now() > give_up {
                *self.leader.lock() = (!retry).then_some(address);
                return reply;
            }
            turn += 1;
            *self.leader.lock() = match reply {
                Err(status) => match status.detail {
                    Detail::Leader(address) => Some(address),
                    _ => None,
                },
                Ok(_) => None,
            };
            self.env.sleep(Duration::from_millis(20)).await;
        }
    }

    pub(crate) async fn routing(&self) -> RoutingInfo {
        let none = RoutingInfo::default();
        let map = self.watch(&none, 5000).await.unwrap();
        map.expect("a group that has a member has a map")
    }

    /// Returns a map that is newer than `known`, if there is one in time.
    pub(crate) async fn watch(
        &self,
        known: &RoutingInfo,
        wait_ms: u64,
    ) -> Result<Option<RoutingInfo>, Status> {
        let request = WatchRoutingRequest {
            known: known.version,
            wait_ms,
            cluster: known.cluster,
        };
        let news = self.ask::<WatchRouting>(&request).await?;
        Ok(news.onto(known))
    }

    /// Waits for a map for which `wanted` is true.
    pub(crate) async fn routing_when(&self, wanted: impl Fn(&RoutingInfo) -> bool) -> RoutingInfo {
        let give_up = self.env.now() + Duration::from_secs(30);
        let mut routing = RoutingInfo::default();
        while self.env.now() < give_up {
            let Ok(Some(newer)) = self.watch(&routing, 1000).await else {
                continue;
            };
            assert!(newer.version > routing.version, "the map went back");
            routing = newer;
            if wanted(&routing) {
                return routing;
            }
        }
        panic!("the map never became as wanted; last {routing:?}");
    }
}

pub(crate) fn states(chain: &Chain) -> Vec<(TargetId, PublicState)> {
    chain
        .targets
        .iter()
        .map(|target| (target.id, target.state))
        .collect()
}

/// A storage node that follows the map as the protocol demands (C5, C6).
pub(crate) struct FakeNode {
    task: Task<()>,
    pub(crate) last_reply: Arc<Mutex<Option<(Instant, HeartbeatReply)>>>,
}

impl FakeNode {
    pub(crate) fn start(group: &Group, id: u32) -> Self {
        let last_reply = Arc::default();
        let mut heart = Heart {
            env: group.env.clone(),
            asker: group.caller.clone(),
            id: NodeId(id),
            boot: BootId(group.env.random_u64()),
            number: 0,
            routing: RoutingInfo::default(),
            reopened: BTreeSet::new(),
            down: BTreeSet::new(),
            last_reply: Arc::clone(&last_reply),
        };
        let task = group.env.spawn("fake-node", async move {
            loop {
                heart.beat().await;
                heart.env.sleep(Duration::from_millis(500)).await;
            }
        });
        Self { task, last_reply }
    }

    /// Stops without a message.
    pub(crate) fn kill(mut self) {
        self.stop();
    }

    /// Stops without a message, and leaves the node to the test.
    pub(crate) fn stop(&mut self) {
        self.task.abort();
    }
}

struct Heart {
    env: Env,
    asker: Arc<Asker>,
    id: NodeId,
    boot: BootId,
    number: u64,
    routing: RoutingInfo,
    /// The targets that were out of service and have been reopened since this start.
    reopened: BTreeSet<TargetId>,
    /// The targets that have left service for a rotation, until the map shows that.
    down: BTreeSet<TargetId>,
    last_reply: Arc<Mutex<Option<(Instant, HeartbeatReply)>>>,
}

impl Heart {
    async fn beat(&mut self) {
        self.number += 1;
        let heartbeat = Heartbeat {
            node: self.id,
            kind: NodeKind::Storage,
            boot: self.boot,
            number: HeartbeatNumber(self.number),
            addresses: vec![format!("mem://storage-{}", self.id)],
            tags: Vec::new(),
            disks: vec![DiskReport {
                times: types::rpc::mgmtd::DiskTimes::default(),
                disk: DiskIndex(0),
                id: Some(DiskId(u128::from(self.id.0))),
                capacity_bytes: 1000,
                used_bytes: 10,
                failure: None,
            }],
            targets: self.reports(),
            routing_version: self.routing.version,
            resyncs: Vec::new(),
            probes: Vec::new(),
            cluster: None,
            principals: RoutingVersion(0),
            deleted: Vec::new(),
            changes_since: None,
            digests: Vec::new(),
            extensions: Extensions::NONE,
        };
        let sent = self.env.now();
        let Ok(reply) = self.asker.ask::<SendHeartbeat>(&heartbeat).await else {
            return;
        };
        *self.last_reply.lock() = Some((sent, reply.clone()));
        for step in &reply.step_down {
            let chain = self.routing.targets.get(&step.target);
            let chain = chain.and_then(|target| self.routing.chains.get(&target.chain));
            if chain.is_some_and(|chain| chain.version == step.chain_version) {
                self.down.insert(step.target);
            }
        }
        if reply.routing_version > self.routing.version {
            let routing = self.asker.routing().await;
            self.follow(routing);
        }
    }

    fn reports(&self) -> Vec<TargetReport> {
        let targets = self
            .routing
            .targets
            .values()
            .filter(|target| target.node == self.id);
        targets
            .map(|target| {
                let chain = &self.routing.chains[&target.chain];
                let state = chain.state_of(target.id).unwrap();
                TargetReport {
                    target: target.id,
                    chain_version: chain.version,
                    state: self.local(target.id, state, target.opened_on.is_some()),
                    used_bytes: 1,
                    rank: types::version::ReplicaRank(0),
                }
            })
            .collect()
    }

    fn local(&self, target: TargetId, public: PublicState, created: bool) -> LocalState {
        let seen = self.reopened.contains(&target);
        if self.down.contains(&target) {
            return LocalState::Offline;
        }
        match public {
            PublicState::Serving if seen || !created => LocalState::UpToDate,
            // The resync is complete at once.
            PublicState::Syncing if seen => LocalState::UpToDate,
            PublicState::Serving | PublicState::Syncing => LocalState::Offline,
            PublicState::Waiting | PublicState::LastServing | PublicState::Offline => {
                LocalState::Online
            }
        }
    }

    fn follow(&mut self, routing: RoutingInfo) {
        for target in routing
            .targets
            .values()
            .filter(|target| target.node == self.id)
        {
            let state = routing.chains[&target.chain].state_of(target.id).unwrap();
            let out = matches!(
                state,
                PublicState::Offline | PublicState::LastServing | PublicState::Waiting
            );
            if out || target.opened_on.is_none() {
                self.reopened.insert(target.id);
            }
            if out {
                self.down.remove(&target.id);
            }
        }
        self.routing = routing;
    }
}

/// The heartbeat of a storage node without targets.
pub(crate) fn plain_heartbeat(id: u32, boot: u64, number: u64) -> Heartbeat {
    Heartbeat {
        node: NodeId(id),
        kind: NodeKind::Storage,
        boot: BootId(boot),
        number: HeartbeatNumber(number),
        addresses: vec![format!("mem://storage-{id}")],
        tags: Vec::new(),
        disks: Vec::new(),
        targets: Vec::new(),
        routing_version: RoutingVersion(0),
        resyncs: Vec::new(),
        probes: Vec::new(),
        cluster: None,
        principals: RoutingVersion(0),
        deleted: Vec::new(),
        changes_since: None,
        digests: Vec::new(),
        extensions: Extensions::NONE,
    }
}

/// Returns whether all targets of every chain serve and were opened.
pub(crate) fn all_serve(routing: &RoutingInfo) -> bool {
    !routing.chains.is_empty()
        && routing
            .targets
            .values()
            .all(|target| target.opened_on.is_some())
        && routing.chains.values().all(|chain| {
            chain
                .targets
                .iter()
                .all(|t| t.state == PublicState::Serving)
        })
}

pub(crate) fn chain(routing: &RoutingInfo, id: u32) -> &Chain {
    &routing.chains[&ChainId(id)]
}

pub(crate) const FIRST_VERSION: ChainVersion = ChainVersion(1);
