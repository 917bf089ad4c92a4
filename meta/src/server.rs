//! A running metadata server. What all roles have in common is in the crate `role`.
//!
//! Order of the start: data directory, store, listening, background tasks. The first task is `settling`: until it has
//! found that the store is the one that the cluster uses, requests are refused and the other tasks wait. At the end the
//! store is closed last.

use std::{path::Path, sync::Arc, time::Duration};

use client::{StorageClient, StorageOptions};
use common::{
    env::Env,
    http::Readiness,
    logging::LogFormat,
    shutdown::Shutdown,
    sync::Mutex,
    worker::{Next, Worker},
};
use discovery::{MgmtdClient, RoutingCache, follow_principals};
use futures::future::BoxFuture;
use kv::{Kv, ReadMode};
use net::{Endpoint, protection::Afterwards};
use role::{Addresses, DataDisk, KeyStore, Presence, Reports, Role, Running, StartError, Starting};
use types::{
    id::{ClientId, DiskIndex, NodeId, ROOT_INODE},
    node::NodeKind,
    report::Measurements,
};

use crate::{
    background::{
        cache_trimmer::CacheTrimmer,
        gc::{Collector, CollectorTiming},
        orphans::OrphanRemover,
        prune::{LeaseForgetter, ResultPruner, SessionPruner},
        space_watch::SpaceWatch,
    },
    backup::snapshots::SnapshotPruner,
    config::{KvKind, MetaConfig},
    error::MetaError,
    remote::connected::{CHUNKS_LIMIT, RemoteCluster},
    rules::chain_picker::ChainPicker,
    service,
    service::{Namespace, inode_ids::IdRecorder},
    startup::{
        settling::{Settled, Settling},
        succession::Succession,
    },
    store,
    store::{
        bootstrap,
        open_store::{OpenStore, OpenStoreError},
    },
};

/// How long background tasks have to end. Then they are aborted, which each of them allows. Some wait in long polls, and a successor cannot
/// open the store before they have ended (protocol OP18).
const TASK_LIMIT: Duration = Duration::from_millis(50);
/// How often the store is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Why a metadata server does not start.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The configuration, the data directory or an address cannot be used.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The store cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenStoreError),
    /// The store does not hold a namespace, or fails.
    #[error("cannot use the metadata store: {0}")]
    Store(MetaError),
}

impl Role for MetaConfig {
    const NAME: &'static str = "meta";
    const DESCRIPTION: &'static str = "the metadata server";
    const LIVE_KEYS: &'static [&'static str] = &[];
    const START_KEYS: &'static [&'static str] = &[
        "embedded.",
        "chunk_size",
        "stripe_size",
        "garbage_grace_ms",
        "garbage_scan_ms",
        "orphan_scan_s",
    ];
    type Error = ServeError;

    fn logging(&self) -> (&str, LogFormat) {
        (&self.log, self.log_format)
    }

    fn data(&self) -> &Path {
        &self.data
    }

    fn check_values(&self) -> Result<(), StartError> {
        self.check()
    }

    fn serve(
        self,
        env: Env,
        shutdown: Shutdown,
    ) -> BoxFuture<'static, Result<Running, ServeError>> {
        Box::pin(async move {
            self.check()?;
            let opened =
                role::open_data_dir(&env, &self.data, Self::NAME, store::server::format::FORMAT);
            let data = opened.await.map_err(StartError::from)?;
            let store = OpenStore::open(&self, &env, &data, &shutdown)?;
            let protection =
                KeyStore::new(&self.key, &self.data).protection(Afterwards::Encrypted)?;
            let endpoint = role::fast_endpoint(&env, Some(protection));
            match start(&self, &env, endpoint, store.kv(), &shutdown).await {
                Ok(starting) => Ok(starting.run(async move {
                    store.close().await;
                    drop(data);
                })),
                Err(error) => {
                    store.close().await;
                    Err(error)
                }
            }
        })
    }
}

/// Starts a metadata server on an endpoint and a store of the caller; returns once it listens.
///
/// # Errors
/// See `ServeError`.
pub fn serve_on(
    config: MetaConfig,
    env: Env,
    endpoint: Endpoint,
    kv: Arc<dyn Kv>,
    shutdown: Shutdown,
) -> BoxFuture<'static, Result<Running, ServeError>> {
    Box::pin(async move {
        let starting = start(&config, &env, endpoint, kv, &shutdown).await?;
        Ok(starting.run(std::future::ready(())))
    })
}

async fn start(
    config: &MetaConfig,
    env: &Env,
    endpoint: Endpoint,
    kv: Arc<dyn Kv>,
    shutdown: &Shutdown,
) -> Result<Starting, ServeError> {
    let checked = bootstrap::owner(env, &*kv).await;
    checked.map_err(ServeError::Store)?;
    let readiness = Readiness::default();
    readiness.not_ready("mgmtd", "the manager has not answered yet");
    let id = ClientId(env.random_u128());
    let keys = KeyStore::new(&config.key, &config.data);
    let mgmtd = MgmtdClient::new(env, endpoint.clone(), keys.managers(&config.mgmtd)?, id);
    let routing = RoutingCache::new(env, mgmtd.clone());
    let namespace = namespace(config, env, &endpoint, kv.clone(), &mgmtd, &routing, id);
    let is_shared = config.kv == KvKind::Fdb && config.leases;
    let serving = is_shared.then(|| namespace.leases.share());
    let leased = match is_shared {
        // When it takes over.
        true => Vec::new(),
        // A new store has no clients. Another format is refused later.
        false => namespace.follow().await.map_err(ServeError::Store)?,
    };
    if !config.leases {
        namespace.refuse_leases(!leased.is_empty()).await;
    }
    let location = config.store_location();
    let settling = Settling::new(env, kv.clone(), location, &mgmtd, &routing, &readiness);
    let settled = settling.settled();
    let serves = match &serving {
        Some(serving) => Settled::serves(serving.clone(), shutdown.signal()),
        None => settled.clone(),
    };

    let addresses = Addresses {
        listen: &config.listen,
        advertise: &config.advertise,
        admin: &config.admin_listen,
        pages: &[],
    };
    let routes = Arc::new(serves.guard(service::router(&namespace)));
    let mut starting =
        Starting::listen(env, &endpoint, addresses, routes, &readiness, shutdown).await?;
    starting.limit_tasks(TASK_LIMIT);
    starting.start(settling);
    starting.add(routing.start(shutdown.signal()));
    starting.add(follow_principals(env, &endpoint, &mgmtd, shutdown.signal()));
    starting.add(keys.keep(env, &endpoint, &mgmtd, shutdown.signal()));
    let (disk, measured) = (DataDisk::default(), Measured::default());
    let (node, kind) = (NodeId(config.node_id), NodeKind::Meta);
    starting.report(reports(node, kind, &mgmtd, measured.clone()));
    let heartbeats = Presence {
        env: env.clone(),
        mgmtd,
        routing,
        readiness: readiness.clone(),
        disk: disk.clone(),
    };
    starting.start(disk.watch(env, config.data.clone()));
    let heartbeats = starting.heartbeats(node, kind, Vec::new(), heartbeats);
    let mut right_store = settled.clone();
    starting.spawn("heartbeat", async move {
        if right_store.wait().await {
            heartbeats.await;
        }
    });
    match serving {
        Some(serving) => {
            let succession = Succession::new(&namespace, kv.clone(), serving, &endpoint);
            starting.start(settled.then(succession));
        }
        None => starting.start(settled.then(LeaseForgetter::new(&namespace, leased))),
    }
    starting.start(settled.then(StoreCheck::new(env, kv, readiness, measured)));
    start_workers(config, &namespace, &mut starting, &settled, &serves);
    Ok(starting)
}

fn reports(node: NodeId, kind: NodeKind, mgmtd: &MgmtdClient, measured: Measured) -> Reports {
    Reports::through(node, kind, mgmtd.clone()).measuring(move || measured.lock().clone())
}

/// Starts the workers of the namespace. Most of them wait until this server serves.
fn start_workers(
    config: &MetaConfig,
    namespace: &Arc<Namespace>,
    starting: &mut Starting,
    settled: &Settled,
    serves: &Settled,
) {
    let (leases, mut end) = (namespace.leases.clone(), starting.shutdown().signal());
    starting.spawn("end-polls", async move {
        end.wait().await;
        leases.end_polls();
    });
    starting.start(settled.then(SessionPruner::new(namespace.clone())));
    let timing = CollectorTiming {
        grace: Duration::from_millis(config.garbage_grace_ms),
        scan: Duration::from_millis(config.garbage_scan_ms),
    };
    let end = starting.shutdown().signal();
    let collector = Collector::new(namespace.clone(), timing, end);
    let orphans = Duration::from_secs(config.orphan_scan_s);
    let orphans = OrphanRemover::new(namespace.clone(), orphans);
    starting.start(serves.then(collector));
    starting.start(serves.then(ResultPruner::new(namespace.clone())));
    starting.start(serves.then(SpaceWatch::new(namespace.clone())));
    starting.start(serves.then(IdRecorder(namespace.ids.clone())));
    starting.start(serves.then(SnapshotPruner::new(namespace.snapshots.clone())));
    starting.start(serves.then(orphans));
    starting.start(serves.then(CacheTrimmer::new(namespace.clone())));
}

fn namespace(
    config: &MetaConfig,
    env: &Env,
    endpoint: &Endpoint,
    kv: Arc<dyn Kv>,
    mgmtd: &MgmtdClient,
    routing: &RoutingCache,
    id: ClientId,
) -> Arc<Namespace> {
    let options = StorageOptions {
        operation_limit: CHUNKS_LIMIT,
        ..StorageOptions::default()
    };
    let storage = StorageClient::new(env, endpoint.clone(), routing.clone(), id, options);
    let cluster = RemoteCluster {
        node: NodeId(config.node_id),
        mgmtd: mgmtd.clone(),
        routing: routing.clone(),
    };
    // Random, so that servers that start together do not put their first files on the same chain.
    let first_base = u32::try_from(env.random_below(1 << 16)).expect("below a u32");
    let picker = ChainPicker::new(config.chunk_size, config.stripe_size, first_base);
    Namespace::new(env, kv, Arc::new(storage), Arc::new(cluster), picker)
}

/// What `StoreCheck` has found, for the reports to the managers.
type Measured = Arc<Mutex<Measurements>>;

/// Checks whether the store still works and has space, and when it was backed up. A store that has failed does not work again until it is reopened.
struct StoreCheck {
    env: Env,
    kv: Arc<dyn Kv>,
    readiness: Readiness,
    measured: Measured,
}

impl StoreCheck {
    fn new(env: &Env, kv: Arc<dyn Kv>, readiness: Readiness, measured: Measured) -> Self {
        let env = env.clone();
        Self {
            env,
            kv,
            readiness,
            measured,
        }
    }
}

impl Worker for StoreCheck {
    fn name(&self) -> &'static str {
        "store-check"
    }

    async fn step(&mut self) -> Next {
        let mut txn = self.kv.begin();
        match store::inode::require(&mut *txn, ROOT_INODE, ReadMode::Snapshot).await {
            Ok(_root) => self.readiness.ready("kv"),
            Err(error) => self.readiness.not_ready("kv", error.to_string()),
        }
        if let Ok(taken) = store::server::last_backup::load(&mut *txn).await {
            let age = |taken_ns| self.env.wall().0.saturating_sub(taken_ns) / 1_000_000_000;
            self.measured.lock().backup_age_seconds = taken.map(age);
        }
        let refusing = self.kv.is_full().then_some(DiskIndex(0));
        self.measured.lock().refusing = Vec::from_iter(refusing);
        Next::Wait(CHECK_INTERVAL)
    }

    fn status(&self) -> String {
        "checking".to_owned()
    }
}
