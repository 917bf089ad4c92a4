//! A namespace for tests, with everything that it needs in memory.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use common::{
    env::{Env, Instant, Mistake},
    shutdown::Shutdown,
    sync::Mutex,
};
use kv::{Kv, faulty::FaultyKv};
use meta::{
    MetaError,
    background::{
        gc::{Collector, CollectorTiming},
        prune::ResultPruner,
    },
    operation::Operation,
    remote::{chunks::MemChunks, cluster::Cluster},
    rules::chain_picker::{ChainPicker, DEFAULT_TABLE},
    service::{Namespace, merge::Merged},
    store::{bootstrap, server::format::Owner},
};
use types::{
    chain::{Chain, ChainTable},
    envelope::RequestFields,
    id::{
        ChainId, ClientId, ClusterId, DiskIndex, InodeId, NamespaceId, NodeId, ROOT_INODE,
        RequestId, SessionId, TargetId,
    },
    inode::{Inode, Modified, SpecialKind},
    rare::Rare,
    routing::RoutingInfo,
    rpc::{
        Caller,
        meta::{
            AttrChange, Close, CloseRequest, Create, CreateReply, CreateRequest, GetAttr,
            InodeRequest, LengthReport, Lookup, MakeNodeRequest, Mkdir, MkdirRequest, NameRequest,
            Open, OpenRequest, ReadDir, ReadDirReply, ReadDirRequest, Rename, RenameMode,
            RenameRequest, SetAttrRequest, Unlink, UnlinkRequest,
        },
        mgmtd::{DiskSpace, DiskTimes, SpaceReply},
    },
    session::ClientSession,
    status::{Status, StatusCode},
    target::Target,
    user::{Groups, Identity},
    version::{ChainTableVersion, ChainVersion, RoutingVersion},
};

use crate::store;

/// The client id of requests unless a test chooses another one.
pub(crate) const CLIENT: ClientId = ClientId(77);
/// Small, so that files have several chunks.
pub(crate) const CHUNK_SIZE: u32 = 64 << 10;
const REQUEST_LIMIT: Duration = Duration::from_secs(20);

/// A simulated cluster. Tests set its state.
#[derive(Debug, Default)]
pub(crate) struct FakeCluster {
    pub(crate) routing: Mutex<Arc<RoutingInfo>>,
    pub(crate) space: Mutex<SpaceReply>,
    pub(crate) clients: Mutex<Vec<ClientId>>,
    pub(crate) versions: AtomicU64,
}

#[async_trait]
impl Cluster for FakeCluster {
    fn node(&self) -> NodeId {
        NodeId(1)
    }

    fn routing(&self) -> Arc<RoutingInfo> {
        self.routing.lock().clone()
    }

    async fn space(&self, _deadline: Instant) -> Result<SpaceReply, Status> {
        Ok(self.space.lock().clone())
    }

    async fn take_version(&self, _deadline: Instant) -> Result<RoutingVersion, Status> {
        let before = self.versions.fetch_add(1, Ordering::Relaxed);
        Ok(RoutingVersion(before + 1))
    }

    async fn clients(&self, _deadline: Instant) -> Result<Vec<ClientSession>, Status> {
        let clients = self.clients.lock().clone();
        let session = |client| ClientSession {
            client,
            description: String::new(),
        };
        Ok(clients.into_iter().map(session).collect())
    }
}

/// A map with one table of three chains.
pub(crate) fn routing() -> RoutingInfo {
    let table = ChainTable {
        id: DEFAULT_TABLE,
        version: ChainTableVersion(1),
        chains: vec![ChainId(1), ChainId(2), ChainId(3)],
    };
    RoutingInfo {
        tables: BTreeMap::from([((table.id, table.version), table)]),
        ..RoutingInfo::default()
    }
}

fn namespace(
    env: &Env,
    kv: Arc<dyn Kv>,
    chunks: &Arc<MemChunks>,
    cluster: &Arc<FakeCluster>,
) -> Arc<Namespace> {
    let picker = ChainPicker::new(CHUNK_SIZE, 16, 0);
    Namespace::new(env, kv, chunks.clone(), cluster.clone(), picker)
}

/// A namespace with its metadata servers, chunks and manager.
#[derive(Debug)]
pub(crate) struct World {
    pub(crate) env: Env,
    pub(crate) kv: Arc<dyn Kv>,
    pub(crate) chunks: Arc<MemChunks>,
    pub(crate) cluster: Arc<FakeCluster>,
    server: Mutex<MetaServer>,
    crashes: AtomicU64,
    next: AtomicU64,
}

/// Two servers on one store, which answer requests in turn and crash together.
#[derive(Clone, Debug)]
struct MetaServer {
    namespaces: [Arc<Namespace>; 2],
    /// The store with injected faults, if there are any.
    faulty: Option<(Arc<FaultyKv>, FaultRates)>,
}

impl MetaServer {
    fn next(&self, asked: &AtomicU64) -> Arc<Namespace> {
        let turn = asked.fetch_add(1, Ordering::Relaxed) % 2;
        self.namespaces[usize::from(turn == 1)].clone()
    }
}

/// How often a commit fails.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FaultRates {
    /// One in this many commits fails in one of the ways in which a store can fail; 0 means none.
    pub(crate) fault_one_in: u64,
    /// The metadata server crashes at one in this many commits; 0 means never.
    pub(crate) crash_one_in: u64,
}

impl World {
    /// Makes the map say that this chain has no serving replica.
    pub(crate) fn set_unavailable(&self, chain: Option<ChainId>) {
        let headless = |id| Chain {
            id,
            version: ChainVersion(1),
            targets: Vec::new(),
            preferred: Vec::new(),
            rare: Rare::NONE,
        };
        let map = RoutingInfo {
            chains: chain.map(|id| (id, headless(id))).into_iter().collect(),
            ..routing()
        };
        *self.cluster.routing.lock() = Arc::new(map);
    }

    /// Makes the cluster consist of one disk, which is this full and has a target of this chain.
    pub(crate) fn set_disk(&self, chain: ChainId, percent: u64) {
        let (id, node, disk) = (TargetId(1), NodeId(1), DiskIndex(0));
        let target = Target {
            id,
            node,
            disk,
            chain,
            opened_on: None,
        };
        *self.cluster.routing.lock() = Arc::new(RoutingInfo {
            targets: BTreeMap::from([(id, target)]),
            ..routing()
        });
        self.cluster.space.lock().disks = vec![DiskSpace {
            node,
            disk,
            capacity_bytes: 100 << 20,
            used_bytes: percent << 20,
            failure: None,
            times: DiskTimes::default(),
        }];
    }

    pub(crate) async fn new() -> Self {
        Self::on(store::open()).await
    }

    pub(crate) async fn on(kv: Arc<dyn Kv>) -> Self {
        Self::mistaken(kv, None).await
    }

    /// A world on this store, whose servers make a planted mistake.
    pub(crate) async fn mistaken(kv: Arc<dyn Kv>, mistake: Option<Mistake>) -> Self {
        let cluster = Arc::new(FakeCluster::default());
        *cluster.routing.lock() = Arc::new(routing());
        Self::with(Env::seeded_with(1, mistake), kv, Arc::default(), cluster).await
    }

    /// Another namespace in a new store, with the same chunks and manager.
    pub(crate) async fn with_new_store(&self) -> Self {
        self.with_store(store::open()).await
    }

    /// Another namespace in this store, with the same chunks and manager.
    pub(crate) async fn with_store(&self, kv: Arc<dyn Kv>) -> Self {
        let world = Self::with(
            Env::seeded(1),
            kv,
            self.chunks.clone(),
            self.cluster.clone(),
        )
        .await;
        // The store may have results of the requests that were sent so far.
        world
            .next
            .store(self.next.load(Ordering::Relaxed), Ordering::Relaxed);
        world
    }

    async fn with(
        env: Env,
        kv: Arc<dyn Kv>,
        chunks: Arc<MemChunks>,
        cluster: Arc<FakeCluster>,
    ) -> Self {
        let owner = Owner {
            cluster: ClusterId(1),
            namespace: NamespaceId(1),
        };
        let made = bootstrap::ensure_root(&env, &*kv, owner).await;
        made.unwrap();
        let server = MetaServer {
            namespaces: [(); 2].map(|()| namespace(&env, kv.clone(), &chunks, &cluster)),
            faulty: None,
        };
        Self {
            env,
            kv,
            chunks,
            cluster,
            server: Mutex::new(server),
            crashes: AtomicU64::new(0),
            next: AtomicU64::new(1),
        }
    }

    /// The server for the next request.
    pub(crate) fn namespace(&self) -> Arc<Namespace> {
        self.server.lock().next(&self.next)
    }

    pub(crate) fn both_servers(&self) -> [Arc<Namespace>; 2] {
        self.server.lock().namespaces.clone()
    }

    /// From now on one server answers all requests.
    pub(crate) fn keep_one_server(&self) {
        let mut server = self.server.lock();
        let first = server.namespaces[0].clone();
        server.namespaces[1] = first;
    }

    /// Replaces the metadata servers by new ones whose commits fail at these rates. The state in
    /// memory is lost.
    pub(crate) fn restart(&self, rates: FaultRates) -> Arc<FaultyKv> {
        let FaultRates {
            fault_one_in,
            crash_one_in,
        } = rates;
        let faulty = FaultyKv::with_crashes(&self.env, self.kv.clone(), fault_one_in, crash_one_in);
        *self.server.lock() = MetaServer {
            namespaces: [(); 2]
                .map(|()| namespace(&self.env, faulty.clone(), &self.chunks, &self.cluster)),
            faulty: Some((faulty.clone(), rates)),
        };
        faulty
    }

    /// Runs `work` on a metadata server. When the server crashes, runs it again on the next one, as
    /// clients do.
    async fn with_retries<T, F>(&self, work: impl Fn(Arc<Namespace>) -> F) -> T
    where
        F: Future<Output = T>,
    {
        loop {
            let server = self.server.lock().clone();
            let namespace = server.next(&self.next);
            let Some((faulty, rates)) = server.faulty else {
                return work(namespace).await;
            };
            tokio::select! {
                biased;
                done = work(namespace) => return done,
                () = faulty.crashed() => {}
            }
            let current = self.server.lock().faulty.clone();
            // Another task may have noticed the crash first.
            if current.is_some_and(|(current, _)| Arc::ptr_eq(&current, &faulty)) {
                self.restart(rates);
                self.crashes.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    /// How often the metadata servers have crashed.
    pub(crate) fn crashes(&self) -> u64 {
        self.crashes.load(Ordering::Relaxed)
    }

    /// Runs the garbage collector.
    pub(crate) async fn collect(&self) {
        self.with_retries(|namespace| async move { collector(namespace).collect().await })
            .await;
    }

    pub(crate) fn deadline(&self) -> Instant {
        self.env.now() + REQUEST_LIMIT
    }

    /// A new request of `who`.
    pub(crate) fn caller(&self, who: &Identity) -> Caller {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        // Each request gets its own channel, as long as there are no more concurrent requests than
        // channels.
        let channel = RequestId(number).channel();
        Caller {
            client: CLIENT,
            request: RequestId::new(channel, number),
            identity: who.clone(),
            grant: None,
            fields: RequestFields::default(),
        }
    }

    pub(crate) fn session(&self) -> SessionId {
        SessionId(self.env.random_u128())
    }

    /// Runs one request as root.
    pub(crate) async fn run<M: Operation>(
        &self,
        request: M::Request,
    ) -> Result<M::Response, StatusCode> {
        self.run_as::<M>(&Identity::root(), request).await
    }

    /// Runs one request.
    pub(crate) async fn run_as<M: Operation>(
        &self,
        who: &Identity,
        request: M::Request,
    ) -> Result<M::Response, StatusCode> {
        self.run_within::<M>(who, request, REQUEST_LIMIT).await
    }

    /// Runs one request with this time limit.
    pub(crate) async fn run_within<M: Operation>(
        &self,
        who: &Identity,
        request: M::Request,
        limit: Duration,
    ) -> Result<M::Response, StatusCode> {
        let (caller, request) = (&self.caller(who), &request);
        let result = self.with_retries(|namespace| async move {
            let deadline = self.env.now() + limit;
            namespace.run::<M>(caller, deadline, request).await
        });
        result.await.map_err(code)
    }

    /// Runs a change of an inode as root. It can share a transaction with other changes of the
    /// inode.
    pub(crate) async fn change<M: Merged>(&self, request: M::Request) -> Result<Inode, StatusCode> {
        let (caller, request) = (&self.caller(&Identity::root()), &request);
        let result = self.with_retries(|namespace| async move {
            let deadline = self.deadline();
            namespace.change::<M>(caller, deadline, request).await
        });
        result.await.map_err(code)
    }

    pub(crate) async fn mkdir(&self, parent: InodeId, name: &str) -> InodeId {
        self.mkdir_as(&Identity::root(), parent, name, 0o755).await
    }

    pub(crate) async fn mkdir_as(
        &self,
        who: &Identity,
        parent: InodeId,
        name: &str,
        mode: u32,
    ) -> InodeId {
        let request = MkdirRequest {
            parent,
            name: name.into(),
            mode,
            umask: 0,
        };
        self.run_as::<Mkdir>(who, request).await.unwrap().inode.id
    }

    /// Creates a file without a session.
    pub(crate) async fn file(&self, parent: InodeId, name: &str) -> Inode {
        let reply = self.create(create(parent, name)).await.unwrap();
        assert!(reply.created());
        reply.inode
    }

    /// Changes records of the store directly. A commit may fail, as with FoundationDB, so `change`
    /// may run again.
    pub(crate) async fn write(&self, change: impl Fn(&mut dyn kv::Transaction) + Sync) {
        let written = kv::transact(&self.env, &*self.kv, self.deadline(), |txn| {
            change(txn);
            Box::pin(async { Ok::<_, kv::KvError>(()) })
        });
        written.await.unwrap();
    }

    pub(crate) async fn create(&self, request: CreateRequest) -> Result<CreateReply, StatusCode> {
        self.run::<Create>(request).await
    }

    pub(crate) async fn lookup(&self, parent: InodeId, name: &str) -> Result<Inode, StatusCode> {
        self.run::<Lookup>(named(parent, name)).await
    }

    pub(crate) async fn get(&self, inode: InodeId) -> Result<Inode, StatusCode> {
        self.run::<GetAttr>(InodeRequest { inode }).await
    }

    pub(crate) async fn unlink(&self, parent: InodeId, name: &str) -> Result<(), StatusCode> {
        self.run::<Unlink>(unlink(parent, name)).await.map(drop)
    }

    pub(crate) async fn rename(
        &self,
        from: (InodeId, &str),
        to: (InodeId, &str),
        mode: RenameMode,
    ) -> Result<(), StatusCode> {
        self.run::<Rename>(rename(from, to, mode)).await.map(drop)
    }

    pub(crate) async fn set_attr(
        &self,
        who: &Identity,
        request: SetAttrRequest,
    ) -> Result<Inode, StatusCode> {
        let (caller, request) = (&self.caller(who), &request);
        let result = self.with_retries(|namespace| async move {
            let deadline = self.deadline();
            namespace.set_attr(caller, deadline, request).await
        });
        result.await.map_err(code)
    }

    pub(crate) async fn truncate(&self, inode: InodeId, length: u64) -> Result<Inode, StatusCode> {
        let change = AttrChange {
            length: Some(length),
            ..AttrChange::default()
        };
        self.set_attr(&Identity::root(), set_attr(inode, change))
            .await
    }

    /// Opens for writing; returns the session and the inode.
    pub(crate) async fn open(&self, inode: InodeId) -> Result<(SessionId, Inode), StatusCode> {
        let session = self.session();
        let request = OpenRequest {
            inode,
            read: false,
            session: Some(session),
        };
        Ok((session, self.run::<Open>(request).await?))
    }

    pub(crate) async fn close(
        &self,
        inode: InodeId,
        session: SessionId,
        length: Option<LengthReport>,
    ) -> Result<Inode, StatusCode> {
        self.change::<Close>(CloseRequest {
            inode,
            session,
            length,
            keeps_removed: false,
            edits: Vec::new(),
        })
        .await
    }

    /// Ends a session that may be the last one of a file without names. If the result of a commit
    /// can be unknown, the next attempt may find the file gone. Clients take that for the end of
    /// the session too.
    pub(crate) async fn close_removed(
        &self,
        inode: InodeId,
        session: SessionId,
        length: Option<LengthReport>,
    ) {
        let may_repeat = std::env::var_os("PENSTOCK_FDB_FAULTS").is_some();
        match self.close(inode, session, length).await {
            Err(StatusCode::Stale) if may_repeat => {}
            closed => drop(closed.unwrap()),
        }
    }

    pub(crate) async fn names(&self, inode: InodeId) -> Vec<String> {
        let reply = self.list(inode).await.unwrap();
        assert!(!reply.more);
        reply
            .entries
            .into_iter()
            .map(|entry| String::from_utf8(entry.name).unwrap())
            .collect()
    }

    pub(crate) async fn list(&self, inode: InodeId) -> Result<ReadDirReply, StatusCode> {
        self.run::<ReadDir>(ReadDirRequest {
            inode,
            after: Vec::new(),
            limit: u32::MAX,
            attributes: true,
        })
        .await
    }

    /// Makes all servers note the ids that they have used. They normally do this periodically.
    pub(crate) async fn note_ids(&self) {
        let servers = self.server.lock().namespaces.clone();
        for server in servers {
            for _ in 0..2 {
                server.ids.record().await.unwrap();
            }
        }
    }

    /// Removes old stored results.
    pub(crate) async fn prune_results(&self) {
        let prune = |namespace| async move {
            let mut pruner = ResultPruner::new(namespace);
            while pruner.prune().await.unwrap() > 0 {}
        };
        self.with_retries(prune).await;
    }

    /// Ends the session of a lost client.
    pub(crate) async fn lose(&self, inode: InodeId, session: SessionId) {
        let caller = &self.caller(&Identity::root());
        let ended = self.with_retries(|namespace| async move {
            let deadline = self.deadline();
            namespace
                .end_lost_session(caller, deadline, inode, session)
                .await
        });
        ended.await.unwrap();
    }

    pub(crate) fn collector(&self) -> Collector {
        collector(self.namespace())
    }
}

/// A collector without a grace period.
fn collector(namespace: Arc<Namespace>) -> Collector {
    let timing = CollectorTiming {
        grace: Duration::ZERO,
        scan: Duration::from_secs(5),
    };
    static NEVER: std::sync::LazyLock<Shutdown> = std::sync::LazyLock::new(Shutdown::new);
    Collector::new(namespace, timing, NEVER.signal())
}

pub(crate) fn code(error: MetaError) -> StatusCode {
    Status::from(error).code
}

pub(crate) fn user(uid: u32) -> Identity {
    Identity {
        uid,
        gid: uid,
        groups: Groups::default(),
    }
}

pub(crate) fn named(parent: InodeId, name: &str) -> NameRequest {
    NameRequest {
        parent,
        name: name.into(),
    }
}

pub(crate) fn create(parent: InodeId, name: &str) -> CreateRequest {
    CreateRequest {
        parent,
        name: name.into(),
        mode: 0o644,
        umask: 0,
        exclusive: false,
        session: None,
        layout: None,
    }
}

pub(crate) fn unlink(parent: InodeId, name: &str) -> UnlinkRequest {
    UnlinkRequest {
        parent,
        name: name.into(),
        hold: None,
        is_temporary: false,
    }
}

pub(crate) fn rename(
    from: (InodeId, &str),
    to: (InodeId, &str),
    mode: RenameMode,
) -> RenameRequest {
    RenameRequest {
        parent: from.0,
        name: from.1.into(),
        new_parent: to.0,
        new_name: to.1.into(),
        mode,
        hold: None,
    }
}

pub(crate) fn set_attr(inode: InodeId, change: AttrChange) -> SetAttrRequest {
    SetAttrRequest {
        inode,
        change,
        session: None,
    }
}

/// The request to create a fifo.
pub(crate) fn fifo(parent: InodeId, name: &str) -> MakeNodeRequest {
    MakeNodeRequest {
        parent,
        name: name.into(),
        mode: 0o640,
        umask: 0,
        kind: SpecialKind::Fifo,
        device: 9,
    }
}

/// The report of a writer that has written up to `end` and has last seen `inode`.
pub(crate) fn report(end: u64, inode: &Inode) -> LengthReport {
    LengthReport {
        end,
        truncate_version: truncate_version(inode),
        ask_chains: false,
        count_holes: false,
        modified: Modified::Now,
    }
}

pub(crate) fn truncate_version(inode: &Inode) -> types::version::TruncateVersion {
    match inode.data {
        types::inode::InodeData::File {
            truncate_version, ..
        } => truncate_version,
        _ => panic!("{inode:?} is not a file"),
    }
}

pub(crate) const ROOT: InodeId = ROOT_INODE;
