//! A complete metadata server with TCP and a store on disk, and a simulated manager.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use common::{backoff::Backoff, buf::BufPool, env::Env, shutdown::Shutdown, sync::Mutex};
use meta::{MetaConfig, Role as _, Running};
use net::{Endpoint, NetConfig, Router, Transports};
use types::{
    claim::ClaimReply,
    envelope::RequestFields,
    id::{ClientId, ClusterId, DiskIndex, NamespaceId, NodeId, RequestId},
    node::NodeKind,
    routing::RoutingInfo,
    rpc::{
        Caller, Rpc,
        meta::{
            Create, Lookup, Mkdir, MkdirRequest, ReadDir, ReadDirRequest, StatFs, Sync, SyncRequest,
        },
        mgmtd::{
            ClaimNode, DiskSpace, GetSpace, Heartbeat, HeartbeatReply, ListClientSessions,
            RaiseStoreCount, RecordNamespace, RoutingNews, SendHeartbeat, SpaceReply, TakeVersion,
            WatchRouting,
        },
    },
    status::{Status, StatusCode},
    user::Identity,
    version::RoutingVersion,
};

use crate::support::{ROOT, create, named, routing};

type Recorded = Arc<Mutex<Option<NamespaceId>>>;

/// A simulated manager and a client on one endpoint.
pub(crate) struct Outside {
    pub(crate) env: Env,
    /// Those of all requests.
    pub(crate) fields: Mutex<RequestFields>,
    endpoint: Endpoint,
    manager: String,
    heartbeats: Arc<Mutex<Vec<Heartbeat>>>,
    /// The namespace that the manager has recorded.
    recorded: Recorded,
    shutdown: Shutdown,
    next: AtomicU64,
}

impl Outside {
    pub(crate) async fn new() -> Self {
        let env = Env::real();
        let buffers = BufPool::new(1 << 20);
        let endpoint = Endpoint::new(&env, Transports::tcp(), buffers, NetConfig::default());
        let heartbeats = Arc::new(Mutex::new(Vec::new()));
        let shutdown = Shutdown::new();
        let recorded = Recorded::default();
        let routes = Arc::new(manager(&env, heartbeats.clone(), recorded.clone()));
        let server = endpoint
            .serve("127.0.0.1:0", routes, shutdown.signal())
            .await
            .unwrap();
        Self {
            env,
            manager: server.address(),
            endpoint,
            heartbeats,
            recorded,
            shutdown,
            next: AtomicU64::new(1),
            fields: Mutex::default(),
        }
    }

    pub(crate) fn config(&self, data: &Path) -> MetaConfig {
        MetaConfig {
            node_id: 42,
            mgmtd: vec![self.manager.clone()],
            data: data.to_owned(),
            embedded: kv::embedded::EmbeddedConfig {
                sync: kv::embedded::SyncPolicy::Always,
                ..Default::default()
            },
            ..MetaConfig::default()
        }
    }

    pub(crate) async fn ask<M: Rpc>(
        &self,
        server: &Running,
        request: M::Request,
    ) -> Result<M::Response, StatusCode> {
        let number = &self.next;
        let caller = Caller {
            client: ClientId(9),
            request: RequestId(number.fetch_add(1, Ordering::Relaxed)),
            identity: Identity::root(),
            grant: None,
            fields: self.fields.lock().clone(),
        };
        let deadline = self.env.now() + Duration::from_secs(10);
        let address = server.address();
        let asked = self
            .endpoint
            .ask::<M>(&address, &caller, &request, deadline);
        asked.await.map_err(|status| status.code)
    }

    pub(crate) async fn until_ready(&self, server: &Running) {
        for _ in 0..500 {
            if server.readiness().reasons().is_empty() {
                return;
            }
            self.env.sleep(Duration::from_millis(20)).await;
        }
        panic!("not ready: {:?}", server.readiness().reasons());
    }
}

fn manager(env: &Env, heartbeats: Arc<Mutex<Vec<Heartbeat>>>, recorded: Recorded) -> Router {
    let env = env.clone();
    let records = recorded.clone();
    let versions = AtomicU64::new(1);
    Router::new()
        .on::<ClaimNode, _>(|(), _, _| std::future::ready(Ok(ClaimReply::Postponed)))
        .on::<TakeVersion, _>(move |(), (), _| {
            let before = versions.fetch_add(1, Ordering::Relaxed);
            std::future::ready(Ok(RoutingVersion(before + 1)))
        })
        .on::<SendHeartbeat, _>(move |(), heartbeat, _| {
            heartbeats.lock().push(heartbeat);
            std::future::ready(Ok(HeartbeatReply {
                is_set_aside: false,
                lease_ms: 2000,
                routing_version: RoutingVersion(1),
                step_down: Vec::new(),
                secret: None,
                delete: Vec::new(),
            }))
        })
        .on::<RaiseStoreCount, _>(|(), _, _| std::future::ready(Ok(0)))
        .on::<RecordNamespace, _>(move |(), namespace, _| {
            let before = records.lock().replace(namespace);
            assert!(before.is_none_or(|before| before == namespace));
            std::future::ready(Ok(()))
        })
        .on::<WatchRouting, _>(move |(), request, _| {
            let env = env.clone();
            let namespace = *recorded.lock();
            async move {
                if request.known >= RoutingVersion(1) {
                    env.sleep(Duration::from_millis(request.wait_ms)).await;
                    return Ok(RoutingNews::Nothing);
                }
                let routing = RoutingInfo {
                    version: RoutingVersion(1),
                    cluster: Some(ClusterId(1)),
                    namespace,
                    ..routing()
                };
                Ok(RoutingNews::Whole(routing))
            }
        })
        .on::<GetSpace, _>(|(), (), _| {
            std::future::ready(Ok(SpaceReply {
                capacity_bytes: 900,
                used_bytes: 300,
                replicas: 3,
                disks: vec![DiskSpace {
                    times: types::rpc::mgmtd::DiskTimes::default(),
                    node: NodeId(1),
                    disk: DiskIndex(0),
                    capacity_bytes: 900,
                    used_bytes: 300,
                    failure: None,
                }],
                ..SpaceReply::default()
            }))
        })
        .on::<ListClientSessions, _>(|(), (), _| std::future::ready(Ok::<_, Status>(Vec::new())))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_registers_serves_and_keeps_what_it_acknowledged() {
    let outside = Outside::new().await;
    let dir = tempfile::tempdir().unwrap();
    let shutdown = Shutdown::new();
    let config = outside.config(dir.path());
    let server = config
        .clone()
        .serve(outside.env.clone(), shutdown.clone())
        .await
        .unwrap();
    outside.until_ready(&server).await;
    {
        let heartbeats = outside.heartbeats.lock();
        let heartbeat = heartbeats.last().unwrap();
        assert_eq!(heartbeat.node, NodeId(42));
        assert_eq!(heartbeat.kind, NodeKind::Meta);
        assert_eq!(heartbeat.addresses, [server.address()]);
    }
    let mkdir = MkdirRequest {
        parent: ROOT,
        name: b"dir".to_vec(),
        mode: 0o755,
        umask: 0,
    };
    let made = outside.ask::<Mkdir>(&server, mkdir.clone()).await.unwrap();
    let again = outside.ask::<Mkdir>(&server, mkdir).await;
    assert_eq!(again, Err(StatusCode::Exists));
    let file = outside
        .ask::<Create>(&server, create(made.inode.id, "file"))
        .await
        .unwrap();
    let fsync = SyncRequest {
        inode: file.inode.id,
        session: None,
        length: None,
        durable: true,
        edits: Vec::new(),
    };
    outside.ask::<Sync>(&server, fsync).await.unwrap();
    let space = outside.ask::<StatFs>(&server, ()).await.unwrap();
    assert_eq!((space.capacity_bytes, space.free_bytes), (300, 194));
    assert_eq!(space.inode_count, 3);
    until_workers(&outside.env, server.workers(), 13).await;
    shutdown.trigger();
    server.join().await;

    let shutdown = Shutdown::new();
    let server = config
        .serve(outside.env.clone(), shutdown.clone())
        .await
        .unwrap();
    outside.until_ready(&server).await;
    let found = outside
        .ask::<Lookup>(&server, named(made.inode.id, "file"))
        .await
        .unwrap();
    assert_eq!(found, file.inode);
    let list = ReadDirRequest {
        inode: ROOT,
        after: Vec::new(),
        limit: 10,
        attributes: true,
    };
    let listed = outside.ask::<ReadDir>(&server, list).await.unwrap();
    assert_eq!(listed.entries.len(), 1);
    shutdown.trigger();
    server.join().await;
    outside.shutdown.trigger();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_cannot_start_says_why_and_keeps_nothing_open() {
    let outside = Outside::new().await;
    let dir = tempfile::tempdir().unwrap();
    let config = outside.config(dir.path());
    let shutdown = Shutdown::new();
    let start = async |config: MetaConfig| {
        let (env, shutdown) = (outside.env.clone(), shutdown.clone());
        config.serve(env, shutdown).await
    };
    let refused = async |config| start(config).await.unwrap_err().to_string();

    let mut taken = config.clone();
    taken.listen.clone_from(&outside.manager);
    let error = refused(taken).await;
    assert!(error.contains("already in use"), "{error}");

    let mut bad_admin = config.clone();
    bad_admin.admin_listen = "nowhere".to_owned();
    let error = refused(bad_admin).await;
    assert!(error.contains("admin port at nowhere"), "{error}");

    let server = start(config.clone()).await.unwrap();
    let error = refused(config).await;
    let expected = format!("in use by process {}", std::process::id());
    assert!(error.contains(&expected), "{error}");
    shutdown.trigger();
    server.join().await;
    outside.shutdown.trigger();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_with_an_emptied_store_refuses_requests_and_says_why() {
    let outside = Outside::new().await;
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let start = async || {
        let shutdown = Shutdown::new();
        let started = outside
            .config(&data)
            .serve(outside.env.clone(), shutdown.clone());
        (started.await.unwrap(), shutdown)
    };
    let list = ReadDirRequest {
        inode: ROOT,
        after: Vec::new(),
        limit: 10,
        attributes: true,
    };
    let (server, shutdown) = start().await;
    outside.until_ready(&server).await;
    assert!(outside.recorded.lock().is_some());
    outside.ask::<ReadDir>(&server, list.clone()).await.unwrap();
    shutdown.trigger();
    server.join().await;

    let moved = dir.path().join("away");
    std::fs::rename(&data, &moved).unwrap();
    let heartbeats = outside.heartbeats.lock().len();
    let (server, shutdown) = start().await;
    let says_why = async || {
        let reasons = server.readiness().reasons();
        let reason = reasons.get("namespace")?;
        reason.contains("is empty").then_some(())
    };
    let pauses = Backoff::new(Duration::from_millis(5), Duration::from_millis(50));
    let said = pauses.until(&outside.env, says_why);
    let said = outside.env.timeout(Duration::from_secs(10), said).await;
    said.unwrap();
    let refused = outside.ask::<ReadDir>(&server, list.clone()).await;
    assert_eq!(refused.unwrap_err(), StatusCode::NotReady);
    assert_eq!(outside.heartbeats.lock().len(), heartbeats);
    shutdown.trigger();
    server.join().await;

    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&moved, &data).unwrap();
    let (server, shutdown) = start().await;
    outside.until_ready(&server).await;
    outside.ask::<ReadDir>(&server, list).await.unwrap();
    shutdown.trigger();
    server.join().await;
    outside.shutdown.trigger();
}

/// A worker is listed only after its first step.
async fn until_workers(env: &Env, workers: &common::worker::Workers, count: usize) {
    let end = env.now() + Duration::from_secs(30);
    while workers.list().len() < count {
        assert!(env.now() < end, "{:?}", workers.list());
        env.sleep(Duration::from_millis(10)).await;
    }
}
