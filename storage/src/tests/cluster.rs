//! A cluster for tests: nodes with one disk each, one chain over them, and a client.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use common::{
    backoff::Backoff,
    buf::{BufPool, RegisteredBuf},
    env::Env,
    logging::LogFormat,
    shutdown::Shutdown,
    sync::Mutex,
};
use discovery::RoutingCache;
use engine::{DeviceKind, Engine, EngineConfig};
use net::{Bulk, Endpoint, Handler, Incoming, MemNetwork, NetConfig, Server, Transports};
use types::{
    chain::{Chain, ChainTarget},
    checksum::Checksum,
    chunk::{ChunkId, ChunkMeta, Update, UpdateTag},
    envelope::RequestFields,
    extension::Extensions,
    id::{
        ChainId, ChannelId, ChannelSeq, ClientId, DiskId, DiskIndex, InodeId, NodeId, RequestId,
        TargetId,
    },
    node::{Node as NodeEntry, NodeKind, NodeStatus},
    rare::Rare,
    routing::RoutingInfo,
    rpc::{
        BulkIndex, Caller,
        mgmtd::ResyncReport,
        storage::{
            Guard, ReadChunks, ReadDone, ReadItem, ReadMode, ReadRequest, UpdateChunks, UpdateDone,
            UpdateItem, UpdateRequest,
        },
    },
    status::{Status, StatusCode},
    target::{LocalState, PublicState, Target as TargetEntry},
    user::Identity,
    version::{ChainVersion, RoutingVersion},
};

use crate::{
    config::StorageConfig,
    disk::{Disk, OpenedDisk},
    node::{Node, Parts},
    pace::ResyncLimits,
    service,
    target::{Target, View},
};

pub(crate) const CHAIN: ChainId = ChainId(1);
/// The id of each node's only disk.
const DISK: DiskId = DiskId(1);
pub(crate) const CHUNK_SIZE: u32 = 64 << 10;
/// Smaller than a chunk, so that tests can have bytes in the log and bytes in slots.
pub(crate) const SMALL_UPDATE_BYTES: u32 = 16 << 10;
pub(crate) use PublicState::{LastServing, Offline, Serving, Syncing, Waiting};

/// A node that is running.
pub(crate) struct TestNode {
    pub(crate) node: Arc<Node>,
    pub(crate) engine: Engine,
    server: Mutex<Option<Server>>,
    shutdown: Shutdown,
    handler: Arc<Switch>,
}

/// Drops the node when it is killed, although its peers still have connections to it.
struct Switch(Mutex<Option<Arc<dyn Handler>>>);

#[net::async_trait]
impl Handler for Switch {
    async fn handle(&self, request: Incoming) -> Result<Vec<u8>, Status> {
        let router = self.0.lock().clone();
        match router {
            Some(router) => router.handle(request).await,
            None => Err(Status::new(StatusCode::Unreachable, "killed")),
        }
    }
}

/// Storage nodes with one chain over them, and a client. Node n holds target n.
pub(crate) struct Cluster {
    pub(crate) env: Env,
    network: MemNetwork,
    dir: tempfile::TempDir,
    nodes: Mutex<BTreeMap<u64, Arc<TestNode>>>,
    map: Mutex<RoutingInfo>,
    endpoint: Endpoint,
    next_seq: std::sync::atomic::AtomicU64,
    /// The age that requests state.
    pub(crate) age_s: Mutex<u32>,
    capacities: Vec<u64>,
    limits: ResyncLimits,
}

pub(crate) fn chunk(index: u32) -> ChunkId {
    ChunkId {
        inode: InodeId(7),
        index,
    }
}

pub(crate) fn tag(channel: u16, seq: u64) -> UpdateTag {
    UpdateTag {
        client: ClientId(42),
        channel: ChannelId(channel),
        seq: ChannelSeq(seq),
    }
}

/// The pause between two checks.
pub(crate) fn pauses() -> Backoff {
    Backoff::new(Duration::from_millis(2), Duration::from_millis(2))
}

fn buffers() -> BufPool {
    BufPool::new(16 << 20)
}

fn endpoint(env: &Env, network: &MemNetwork) -> Endpoint {
    let transports = Transports::with_mem(network.clone());
    Endpoint::new(env, transports, buffers(), NetConfig::default())
}

impl Cluster {
    /// `count` nodes whose targets all serve.
    pub(crate) async fn start(count: usize) -> Self {
        Self::start_with(&vec![8 << 30; count]).await
    }

    /// Nodes with disks of these capacities.
    pub(crate) async fn start_with(capacities: &[u64]) -> Self {
        Self::start_limited(capacities, StorageConfig::default().resync_limits()).await
    }

    /// Nodes with disks of these capacities and these limits for resyncs.
    pub(crate) async fn start_limited(capacities: &[u64], limits: ResyncLimits) -> Self {
        let count = capacities.len() as u64;
        if std::env::var_os("PENSTOCK_LOG").is_some() {
            common::logging::init("info", LogFormat::Text).unwrap();
        }
        let env = Env::real();
        let network = MemNetwork::default();
        let cluster = Self {
            endpoint: endpoint(&env, &network),
            dir: tempfile::tempdir().unwrap(),
            age_s: Mutex::default(),
            capacities: capacities.to_vec(),
            limits,
            nodes: Mutex::default(),
            map: Mutex::default(),
            next_seq: std::sync::atomic::AtomicU64::new(1),
            env,
            network,
        };
        for id in 1..=count {
            let node = NodeId(id as u32);
            cluster.map.lock().nodes.insert(
                node,
                NodeEntry {
                    id: node,
                    kind: NodeKind::Storage,
                    addresses: vec![format!("mem://node-{id}")],
                    tags: vec![],
                    status: NodeStatus::Alive,
                    holder: None,
                    extensions: Extensions::NONE,
                },
            );
            cluster.map.lock().targets.insert(
                TargetId(id),
                TargetEntry {
                    id: TargetId(id),
                    node,
                    disk: DiskIndex(0),
                    chain: CHAIN,
                    opened_on: None,
                },
            );
            cluster.start_node(id).await;
        }
        let all: Vec<(u64, PublicState)> = (1..=count).map(|id| (id, Serving)).collect();
        cluster.set_chain(&all);
        for id in 1..=count {
            cluster.wait_local(id, LocalState::UpToDate).await;
        }
        for target in cluster.map.lock().targets.values_mut() {
            target.opened_on = Some(DISK);
        }
        cluster
    }

    /// Starts a node with its directory, as after a restart.
    pub(crate) async fn start_node(&self, id: u64) {
        let dir = self.disk_dir(id);
        let capacity = self.capacities[id as usize - 1];
        let engine = open_engine(&self.env, &dir, capacity).await;
        let opened = OpenedDisk {
            index: DiskIndex(0),
            id: DISK,
            dir,
            engine: Ok(engine.clone()),
        };
        let routing = RoutingCache::detached(&self.env);
        routing.offer(self.map.lock().clone());
        let endpoint = endpoint(&self.env, &self.network.at(&format!("node-{id}")));
        let node = Arc::new(Node::new(Parts {
            env: self.env.clone(),
            id: NodeId(id as u32),
            endpoint: endpoint.clone(),
            routing,
            polling: common::env::Polling::default(),
            scrub_interval: None,
            forget_after: Duration::from_millis(50),
        }));
        node.set_disks(vec![Arc::new(Disk::new(opened, self.limits))]);
        node.lease.renew(self.env.now(), Duration::from_secs(3600));
        let shutdown = Shutdown::new();
        let handler = Arc::new(Switch(Mutex::new(Some(Arc::new(service::router(&node))))));
        let address = format!("mem://node-{id}");
        let server = endpoint
            .serve(&address, handler.clone(), shutdown.signal())
            .await
            .unwrap();
        let follow = node.clone().follow_maps(shutdown.signal());
        drop(self.env.spawn("targets", follow));
        let running = TestNode {
            node,
            engine,
            server: Mutex::new(Some(server)),
            shutdown,
            handler,
        };
        self.nodes.lock().insert(id, Arc::new(running));
    }

    /// Starts a metadata server for which all files but that of `chunk` are gone.
    pub(crate) async fn start_meta(&self, shutdown: &Shutdown) -> Server {
        let routes =
            net::Router::new().on::<types::rpc::meta::FindGone, _>(async |(), mut ids, _| {
                ids.retain(|id| *id != chunk(0).inode);
                Ok(ids)
            });
        let (id, addresses) = (NodeId(99), vec!["mem://meta".to_owned()]);
        let server = self
            .endpoint
            .serve(&addresses[0], Arc::new(routes), shutdown.signal())
            .await
            .unwrap();
        let entry = NodeEntry {
            id,
            kind: NodeKind::Meta,
            addresses,
            ..self.map.lock().nodes[&NodeId(1)].clone()
        };
        self.map.lock().nodes.insert(id, entry);
        self.set_chain(&Vec::from_iter(
            self.serving().into_iter().map(|id| (id, Serving)),
        ));
        server
    }

    /// Ends a node at once. Its directory stays.
    pub(crate) async fn kill(&self, id: u64) {
        let node = self.nodes.lock().remove(&id).unwrap();
        // Like a process that dies: it reports nothing any more, not even that its disk is closed.
        node.shutdown.trigger();
        *node.handler.0.lock() = None;
        let server = node.server.lock().take().unwrap();
        server.kill().await;
        node.engine.close().await;
    }

    /// Loses everything that one node sends to the other from now on.
    pub(crate) fn cut(&self, from: u64, to: u64) {
        self.network
            .cut(&format!("node-{from}"), &format!("node-{to}"));
    }

    /// Ends all cuts.
    pub(crate) fn join(&self) {
        self.network.join();
    }

    /// The report of node `id` on the resync that it drives.
    pub(crate) fn resync(&self, id: u64) -> Option<ResyncReport> {
        let target = self.target(id);
        let progress = &mut *target.resync.lock();
        progress
            .as_mut()
            .map(|progress| progress.report(self.env.now()))
    }

    /// Replaces the disk of a node that is not running by an empty one.
    pub(crate) fn lose_disk(&self, id: u64) {
        std::fs::remove_dir_all(self.disk_dir(id)).unwrap();
    }

    pub(crate) fn disk_dir(&self, id: u64) -> PathBuf {
        self.dir.path().join(id.to_string())
    }

    /// Publishes the next version of the chain to all nodes that are running.
    pub(crate) fn set_chain(&self, targets: &[(u64, PublicState)]) {
        self.change_chain(targets);
        let map = self.map.lock().clone();
        for node in self.nodes.lock().values() {
            node.node.routing.offer(map.clone());
        }
    }

    /// Publishes the next version of the chain to these nodes only.
    pub(crate) fn set_chain_at(&self, targets: &[(u64, PublicState)], ids: &[u64]) {
        self.change_chain(targets);
        let map = self.map.lock().clone();
        for &id in ids {
            self.node(id).node.routing.offer(map.clone());
        }
    }

    /// An operator adds target `id` on a node. The next version of the chain contains it.
    pub(crate) fn add_target(&self, id: u64, node: u64) {
        let target = TargetEntry {
            id: TargetId(id),
            node: NodeId(node as u32),
            disk: DiskIndex(0),
            chain: CHAIN,
            opened_on: None,
        };
        self.map.lock().targets.insert(target.id, target);
    }

    /// Target `id` was resynced on another disk, while its own was missing.
    pub(crate) fn resync_elsewhere(&self, id: u64) {
        let mut map = self.map.lock();
        let target = map.targets.get_mut(&TargetId(id)).unwrap();
        target.opened_on = Some(DiskId(DISK.0 + 1));
    }

    /// The managers record that all serving targets have stored the present version (C8).
    pub(crate) async fn record_served(&self) {
        for id in self.serving() {
            self.wait_chain(id).await;
            assert_eq!(self.engine(id).chain_version(TargetId(id)), self.version());
        }
        self.map
            .lock()
            .chains
            .get_mut(&CHAIN)
            .unwrap()
            .record_served();
    }

    /// An operator removes target `id`. The next version of the chain does not contain it.
    pub(crate) fn remove_target(&self, id: u64) {
        self.map.lock().targets.remove(&TargetId(id));
    }

    fn change_chain(&self, targets: &[(u64, PublicState)]) {
        let mut map = self.map.lock();
        map.version = RoutingVersion(map.version.0 + 1);
        for &(id, state) in targets {
            if let Some(node) = map.nodes.get_mut(&NodeId(id as u32)) {
                let is_dead = state == LastServing && !self.nodes.lock().contains_key(&id);
                node.status = if is_dead {
                    NodeStatus::Failed
                } else {
                    NodeStatus::Alive
                };
            }
        }
        let version = map
            .chains
            .get(&CHAIN)
            .map_or(ChainVersion(1), |chain| chain.version.next());
        let targets = targets
            .iter()
            .map(|&(id, state)| ChainTarget {
                id: TargetId(id),
                state,
            })
            .collect();
        let mut chain = Chain {
            id: CHAIN,
            version,
            targets,
            preferred: vec![],
            rare: map
                .chains
                .get(&CHAIN)
                .map_or(Rare::NONE, |it| it.rare.clone()),
        };
        let states = chain.clone();
        chain.retain_served(&|id| {
            states
                .state_of(id)
                .is_some_and(PublicState::holds_everything)
        });
        map.chains.insert(CHAIN, chain);
    }

    pub(crate) fn node(&self, id: u64) -> Arc<TestNode> {
        self.nodes.lock()[&id].clone()
    }

    pub(crate) fn engine(&self, id: u64) -> Engine {
        self.node(id).engine.clone()
    }

    pub(crate) fn target(&self, id: u64) -> Arc<Target> {
        self.node(id).node.target_of(CHAIN).unwrap()
    }

    pub(crate) fn view(&self, id: u64) -> Arc<View> {
        self.target(id).view()
    }

    pub(crate) fn meta(&self, id: u64, chunk: ChunkId) -> Option<ChunkMeta> {
        self.engine(id).get(self.target(id).key(chunk)).unwrap()
    }

    /// The chunks of a target, without fields that may differ between replicas.
    pub(crate) fn contents(&self, id: u64) -> Vec<(ChunkId, bool, u32, u32, Checksum, bool)> {
        self.contents_of(id, id)
    }

    /// Like `contents`, for any target on a node.
    pub(crate) fn contents_of(
        &self,
        node: u64,
        target: u64,
    ) -> Vec<(ChunkId, bool, u32, u32, Checksum, bool)> {
        let first = ChunkId {
            inode: InodeId(0),
            index: 0,
        };
        let engine = self.engine(node);
        let listed = engine.list(TargetId(target), first, 100_000).unwrap();
        listed
            .iter()
            .map(|m| {
                let checksum = if m.exists { m.checksum } else { Checksum(0) };
                let version = m.commit_version.0;
                (
                    m.id,
                    m.exists,
                    m.length,
                    version,
                    checksum,
                    m.pending.is_some(),
                )
            })
            .collect()
    }

    pub(crate) async fn wait_local(&self, id: u64, local: LocalState) {
        self.wait(&format!("target {id} to be {local:?}"), || {
            self.node(id).node.target_of(CHAIN).is_ok_and(|target| {
                target.view().local == local && target.view().chain.version.0 > 0
            })
        })
        .await;
    }

    /// Waits until the node's target uses the newest chain.
    pub(crate) async fn wait_chain(&self, id: u64) {
        let version = self.version();
        self.wait(&format!("target {id} to follow the map"), || {
            let target = self.node(id).node.target_of(CHAIN);
            target.is_ok_and(|target| target.view().chain.version == version)
        })
        .await;
    }

    pub(crate) async fn wait(&self, what: &str, condition: impl Fn() -> bool) {
        let held = pauses().until(&self.env, async || condition().then_some(()));
        let held = self.env.timeout(Duration::from_secs(10), held).await;
        assert!(held.is_ok(), "waited in vain for {what}");
    }

    pub(crate) fn version(&self) -> ChainVersion {
        self.map.lock().chains[&CHAIN].version
    }

    /// The targets that serve, head first.
    pub(crate) fn serving(&self) -> Vec<u64> {
        let map = self.map.lock();
        map.chains[&CHAIN]
            .serving()
            .map(|target| target.0)
            .collect()
    }

    pub(crate) fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// The node has another address from the next map on.
    pub(crate) fn set_address(&self, id: u64, address: &str) {
        let mut map = self.map.lock();
        let node = map.nodes.get_mut(&NodeId(id as u32)).unwrap();
        node.addresses = vec![address.to_owned()];
    }

    pub(crate) fn caller(&self) -> Caller {
        Caller {
            client: ClientId(42),
            request: RequestId(1),
            identity: Identity::root(),
            grant: None,
            fields: RequestFields {
                age_s: *self.age_s.lock(),
                ..RequestFields::default()
            },
        }
    }

    /// A tag that was never used, on a channel of its own.
    pub(crate) fn fresh_tag(&self) -> UpdateTag {
        let seq = self
            .next_seq
            .fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        tag((seq % 60_000) as u16, seq)
    }

    /// Sends one update to node `to`.
    pub(crate) async fn update(
        &self,
        to: u64,
        item: UpdateItem,
        payload: &[u8],
        limit: Duration,
    ) -> Result<UpdateDone, Status> {
        let results = self.update_many(to, &[(item, payload)], limit).await;
        results?.remove(0)
    }

    /// Sends updates with their payloads to node `to`, in one request.
    pub(crate) async fn update_many(
        &self,
        to: u64,
        updates: &[(UpdateItem, &[u8])],
        limit: Duration,
    ) -> Result<Vec<Result<UpdateDone, Status>>, Status> {
        let mut bulk = Bulk::default();
        let mut request = UpdateRequest {
            updates: Vec::new(),
        };
        for (item, payload) in updates {
            let index = BulkIndex(bulk.sources.len() as u16);
            request.updates.push(UpdateItem {
                payload: item.payload.map(|_| index),
                ..item.clone()
            });
            if item.payload.is_some() {
                let payload = self.endpoint.buffers().copy_from(payload).freeze();
                bulk.sources.push(payload);
            }
        }
        let address = format!("mem://node-{to}");
        let caller = self.caller();
        let deadline = self.env.now() + limit;
        let call = self
            .endpoint
            .call::<UpdateChunks>(&address, &caller, &request, bulk, deadline);
        Ok(call.await.result?.results)
    }

    pub(crate) fn item(&self, chunk: ChunkId, update: Update, tag: UpdateTag) -> UpdateItem {
        UpdateItem {
            chain: CHAIN,
            chain_version: self.version(),
            chunk,
            chunk_size: CHUNK_SIZE,
            update,
            payload: None,
            checksum: Checksum::default(),
            tag,
            guard: Guard::None,
            capability: None,
        }
    }

    pub(crate) fn write_item(
        &self,
        chunk: ChunkId,
        offset: u32,
        bytes: &[u8],
        tag: UpdateTag,
    ) -> UpdateItem {
        let length = bytes.len() as u32;
        UpdateItem {
            payload: Some(BulkIndex(0)),
            checksum: Checksum::of(bytes),
            ..self.item(chunk, Update::Write { offset, length }, tag)
        }
    }

    /// Writes through node `to` with a new tag.
    pub(crate) async fn write(
        &self,
        to: u64,
        chunk: ChunkId,
        offset: u32,
        bytes: &[u8],
    ) -> Result<UpdateDone, Status> {
        let item = self.write_item(chunk, offset, bytes, self.fresh_tag());
        self.update(to, item, bytes, Duration::from_secs(10)).await
    }

    /// Reads from target `at`.
    pub(crate) async fn read(
        &self,
        at: u64,
        chunk: ChunkId,
        mode: ReadMode,
    ) -> Result<(Vec<u8>, ReadDone), Status> {
        let item = self.read_item(at, chunk);
        self.read_many(at, vec![item], mode).await?.remove(0)
    }

    /// A read of a whole chunk from target `at`.
    pub(crate) fn read_item(&self, at: u64, chunk: ChunkId) -> ReadItem {
        ReadItem {
            chain: CHAIN,
            chain_version: self.version(),
            target: TargetId(at),
            chunk,
            offset: 0,
            length: CHUNK_SIZE,
            destination: BulkIndex(0),
            destination_offset: 0,
            capability: None,
        }
    }

    /// Reads from node `at`, in one request, each range into a destination of its own.
    pub(crate) async fn read_many(
        &self,
        at: u64,
        mut reads: Vec<ReadItem>,
        mode: ReadMode,
    ) -> Result<Vec<Result<(Vec<u8>, ReadDone), Status>>, Status> {
        let buffers = self.endpoint.buffers();
        let mut bulk = Bulk::default();
        for item in &mut reads {
            item.destination = BulkIndex(bulk.destinations.len() as u16);
            let destination: RegisteredBuf = buffers.allocate_zeroed(item.length as usize);
            bulk.destinations.push(destination);
        }
        let request = ReadRequest { reads, mode };
        let address = format!("mem://node-{at}");
        let caller = self.caller();
        let deadline = self.env.now() + Duration::from_secs(5);
        let reply = self
            .endpoint
            .call::<ReadChunks>(&address, &caller, &request, bulk, deadline)
            .await;
        let results = reply.result?.results.into_iter().zip(reply.destinations);
        let results = results.map(|(done, buf)| {
            let done = done?;
            let bytes = buf[..done.length as usize].to_vec();
            assert_eq!(done.checksum, Checksum::of(&bytes));
            Ok((bytes, done))
        });
        Ok(results.collect())
    }

    /// Sends any request to node `to`.
    pub(crate) async fn ask<M: types::rpc::Rpc>(
        &self,
        to: u64,
        request: &M::Request,
    ) -> Result<M::Response, Status> {
        let address = format!("mem://node-{to}");
        let deadline = self.env.now() + Duration::from_secs(5);
        let caller = self.caller();
        self.endpoint
            .ask::<M>(&address, &caller, request, deadline)
            .await
    }
}

async fn open_engine(env: &Env, dir: &Path, capacity_bytes: u64) -> Engine {
    let config = EngineConfig {
        device: DeviceKind::Direct,
        capacity_bytes,
        reserve_bytes: 0,
        preallocate_bytes: 1 << 20,
        log_bytes: 4 << 20,
        small_update_bytes: SMALL_UPDATE_BYTES,
        ..EngineConfig::default()
    };
    // A node that was killed locks its directory until its last task has ended.
    let deadline = env.now() + Duration::from_secs(10);
    loop {
        match Engine::open(env, dir, config.clone(), buffers()).await {
            Ok(engine) => return engine,
            Err(error) => assert!(env.now() < deadline, "{error}"),
        }
        env.sleep(Duration::from_millis(5)).await;
    }
}
