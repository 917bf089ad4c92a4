//! A running metadata server. What all roles have in common is in the crate `role`.
//!
//! Order of the start: data directory, store, listening, background tasks. The first task is
//! `settling`: until it has found that the store is the one that the cluster uses, requests are
//! refused and the other tasks wait. At the end the store is closed last.

use std::{path::Path, sync::Arc, time::Duration};

use client::{StorageClient, StorageOptions};
use common::{
    data_dir::DataDir, env::Env, http::Readiness, logging::LogFormat, shutdown::Shutdown,
    worker::Worker as _,
};
use discovery::{MgmtdClient, RoutingCache, follow_principals};
use futures::future::BoxFuture;
use kv::{
    Kv,
    embedded::{EmbeddedKv, SyncPolicy},
    logged::LoggedKv,
    remote::{Database, RemoteKv},
};
use net::{Endpoint, protection::Afterwards};
use role::{
    Addresses, DataDisk, Directory, KeyStore, Presence, Reports, Role, Running, StartError,
    Starting,
};
use types::{
    id::{ChainTableId, ClientId, DirectoryLockId, NodeId},
    node::NodeKind,
};

use crate::{
    background::{
        epochs::DelegationSweeper,
        gc::{Collector, CollectorTiming},
        level::LevelWatch,
        orphans::OrphanRemover,
        prune::{self, ResultPruner, SessionPruner},
        space_watch::SpaceWatch,
    },
    backup::versions::VersionPruner,
    config::{KvKind, MetaConfig},
    error::MetaError,
    filesets::{
        keeper::{Keeper, KeeperTiming, cache_trimmer::CacheTrimmer},
        settings::reports::FilesetReports,
    },
    leases::{
        HomeKeeper,
        shared::{MarkSweeper, Marker, Peers, Refuse, Roster},
    },
    on_chains::{
        Local, LogHandle, LogKeeper,
        caches::{Caches, Directories},
        files::Files,
    },
    remote::connected::{CHUNKS_LIMIT, RemoteCluster},
    rules::chain_picker::ChainPicker,
    service::{self, Namespace, duty, inode_ids::IdRecorder},
    startup::{
        fence::{CountRaiser, Fence},
        settling::{self, Permit, Settled, Settling},
        store_check::{Measured, StoreCheck},
    },
    store::{self, bootstrap, filesets::tasks::Lane},
};

/// How long background tasks have to end. Then they are aborted, which each of them allows. Some
/// wait in long polls, and a successor cannot open the store before they have ended
/// (protocol OP18).
const TASK_LIMIT: Duration = Duration::from_millis(50);

/// Why a metadata server does not start.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The configuration, the data directory or an address cannot be used.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The embedded store cannot be opened.
    #[error(transparent)]
    Open(#[from] kv::embedded::OpenError),
    /// The store does not hold a namespace, or fails.
    #[error("cannot use the metadata store: {0}")]
    Store(MetaError),
}

/// Where a server keeps the namespace.
pub enum Store {
    /// In this store.
    Direct(Arc<dyn Kv>),
    /// In FoundationDB.
    Fenced(Fence),
    /// On the chains, with these caches.
    Chains(Arc<dyn Caches>),
}

impl Store {
    /// A store in FoundationDB.
    pub fn remote(env: &Env, database: Arc<dyn Database>) -> Self {
        Self::Fenced(Fence::new(env, database))
    }

    fn raiser(&self, links: &Links) -> Option<CountRaiser> {
        match self {
            Self::Fenced(fence) => Some(CountRaiser(fence.clone(), links.mgmtd.clone())),
            _ => None,
        }
    }

    fn open(self, env: &Env) -> (Arc<dyn Kv>, Option<Local>) {
        match self {
            Self::Direct(kv) => (kv, None),
            Self::Fenced(fence) => (RemoteKv::new(env, Arc::new(fence)), None),
            Self::Chains(caches) => {
                let kv = LoggedKv::new(env);
                (kv.clone(), Some(Local { caches, kv }))
            }
        }
    }
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Direct(kv) => kv.fmt(f),
            Self::Fenced(fence) => fence.fmt(f),
            Self::Chains(_) => f.write_str("Chains"),
        }
    }
}

impl Role for MetaConfig {
    const NAME: &'static str = "meta";
    const DESCRIPTION: &'static str = "the metadata server";
    const FORMAT: u32 = store::server::format::FORMAT;
    const LIVE_KEYS: &'static [&'static str] = &[];
    const START_KEYS: &'static [&'static str] = &[
        "embedded.",
        "chunk_size",
        "stripe_size",
        "garbage_grace_ms",
        "garbage_scan_ms",
        "leases_max",
        "orphan_scan_s",
    ];
    type Error = ServeError;

    fn logging(&self) -> (&str, LogFormat) {
        (&self.log, self.log_format)
    }

    fn data(&self) -> &Path {
        &self.data
    }

    fn has_key_or_is_open(&self) -> bool {
        self.open || !self.key.as_os_str().is_empty()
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
            if self.kv == KvKind::Fdb {
                let reason = "`kv = \"fdb\"` needs the program penstock-meta-fdb, which `penstock meta` starts".to_owned();
                return Err(StartError::Config { reason }.into());
            }
            let (data, directory) = open_data(&self, &env).await?;
            let mut settings = self.embedded.clone();
            (settings.short_lived, settings.queues) = (store::short_lived(), store::queues());
            let (store, closed): (_, BoxFuture<'static, _>) = if settings.sync == SyncPolicy::Chains
            {
                let caches = Arc::new(Directories::new(
                    &env,
                    data.path(),
                    settings,
                    shutdown.signal(),
                ));
                (
                    Store::Chains(caches.clone()),
                    Box::pin(async move { caches.close().await }),
                )
            } else {
                let kv =
                    EmbeddedKv::open(&env, &data.path().join("kv"), settings, shutdown.signal())?;
                (
                    Store::Direct(kv.clone()),
                    Box::pin(async move { kv.close().await.map_err(|error| error.to_string()) }),
                )
            };
            let close = Box::pin(async move {
                if let Err(error) = closed.await {
                    tracing::error!(error, "the key-value store did not close cleanly");
                }
                drop(data);
            });
            serve_opened(&self, &env, store, directory, close, &shutdown).await
        })
    }
}

/// Starts a metadata server on FoundationDB; returns once it listens. `close` runs at its end.
///
/// # Errors
/// See `ServeError`.
pub fn serve_remote(
    config: MetaConfig,
    env: Env,
    store: Store,
    close: BoxFuture<'static, ()>,
    shutdown: Shutdown,
) -> BoxFuture<'static, Result<Running, ServeError>> {
    Box::pin(async move {
        let (data, directory) = open_data(&config, &env).await?;
        let close = Box::pin(async move {
            close.await;
            drop(data);
        });
        serve_opened(&config, &env, store, directory, close, &shutdown).await
    })
}

/// Starts a metadata server on an endpoint and a store of the caller; returns once it listens. No
/// other process with this `lock` may run.
///
/// # Errors
/// See `ServeError`.
pub fn serve_on(
    config: MetaConfig,
    env: Env,
    endpoint: Endpoint,
    store: Store,
    lock: DirectoryLockId,
    shutdown: Shutdown,
) -> BoxFuture<'static, Result<Running, ServeError>> {
    Box::pin(async move {
        let directory = Directory::without_data(Some(lock));
        let started = start(&config, &env, endpoint, store, directory, &shutdown).await?;
        Ok(started.run(Box::pin(std::future::ready(()))))
    })
}

async fn open_data(config: &MetaConfig, env: &Env) -> Result<(DataDir, Directory), StartError> {
    config.check()?;
    let data = role::open_data_dir::<MetaConfig>(env, &config.data).await?;
    let directory = if config.kv == KvKind::Fdb || config.embedded.sync == SyncPolicy::Chains {
        Directory::without_data(data.lock_id())
    } else {
        Directory::with_data(data.path(), data.lock_id())?
    };
    Ok((data, directory))
}

/// Locks the directory of a stopped server, and connects with its key until shutdown.
pub(crate) async fn connect_stopped(
    config: &MetaConfig,
    env: &Env,
    shutdown: &Shutdown,
) -> Result<(DataDir, Files), ServeError> {
    let (data, keys) = (
        open_data(config, env).await?.0,
        KeyStore::new(&config.key, &config.data),
    );
    let links = Links::new(
        config,
        env,
        role::fast_endpoint(env, Some(keys.protection(Afterwards::Encrypted)?)),
        &keys,
    )?;
    drop(links.routing.start(shutdown.signal()));
    drop(follow_principals(
        env,
        &links.endpoint,
        &links.mgmtd,
        shutdown.signal(),
    ));
    Ok((data, links.files(config)))
}

async fn serve_opened(
    config: &MetaConfig,
    env: &Env,
    store: Store,
    directory: Directory,
    close: BoxFuture<'static, ()>,
    shutdown: &Shutdown,
) -> Result<Running, ServeError> {
    let started = async {
        let protection =
            KeyStore::new(&config.key, &config.data).protection(Afterwards::Encrypted)?;
        start(
            config,
            env,
            role::fast_endpoint(env, Some(protection)),
            store,
            directory,
            shutdown,
        )
        .await
    };
    match started.await {
        Ok(started) => Ok(started.run(close)),
        Err(error) => {
            close.await;
            Err(error)
        }
    }
}

/// A server that listens.
struct Started {
    starting: Starting,
    namespace: Arc<Namespace>,
    log: Option<LogHandle>,
    raiser: Option<CountRaiser>,
}

impl Started {
    fn run(self, close: BoxFuture<'static, ()>) -> Running {
        let Self {
            starting,
            namespace,
            log,
            raiser,
        } = self;
        starting.run(close).on_leave(move || {
            Box::pin(async move {
                let has_served = namespace.leases.process().is_some();
                namespace.leave().await;
                if let Some(mut raiser) = raiser.filter(|_| has_served) {
                    let _is_raised = namespace
                        .env
                        .timeout(Duration::from_secs(1), raiser.step())
                        .await
                        .is_ok();
                }
                if let Some(log) = log {
                    log.leave(&namespace.env).await;
                }
            })
        })
    }
}

/// The connections of a server.
struct Links {
    env: Env,
    endpoint: Endpoint,
    mgmtd: MgmtdClient,
    routing: RoutingCache,
    storage: StorageClient,
    id: ClientId,
}

impl Links {
    fn new(
        config: &MetaConfig,
        env: &Env,
        endpoint: Endpoint,
        keys: &KeyStore,
    ) -> Result<Self, ServeError> {
        let id = ClientId(env.random_u128());
        let mgmtd = MgmtdClient::new(env, endpoint.clone(), keys.managers(&config.mgmtd)?, id);
        let routing = RoutingCache::new(env, mgmtd.clone());
        let options = StorageOptions {
            operation_limit: CHUNKS_LIMIT,
            ..StorageOptions::default()
        };
        let storage = StorageClient::new(env, endpoint.clone(), routing.clone(), id, options);
        Ok(Self {
            env: env.clone(),
            endpoint,
            mgmtd,
            routing,
            storage,
            id,
        })
    }

    fn follow(&self, keys: KeyStore, starting: &mut Starting) {
        let (
            Self {
                env,
                endpoint,
                mgmtd,
                ..
            },
            end,
        ) = (self, starting.shutdown().signal());
        starting.add(self.routing.start(end.clone()));
        starting.add(follow_principals(env, endpoint, mgmtd, end.clone()));
        starting.add(keys.keep(env, endpoint, mgmtd, end));
    }

    fn namespace(&self, config: &MetaConfig, kv: Arc<dyn Kv>) -> Arc<Namespace> {
        let cluster = RemoteCluster {
            node: NodeId(config.node_id),
            mgmtd: self.mgmtd.clone(),
            routing: self.routing.clone(),
        };
        // Random, so that servers that start together do not put their first files on the same
        // chain.
        let first_base = u32::try_from(self.env.random_below(1 << 16)).expect("below a u32");
        let picker = ChainPicker::new(config.chunk_size, config.stripe_size, first_base);
        Namespace::new(
            &self.env,
            kv,
            Arc::new(self.storage.clone()),
            Arc::new(cluster),
            picker,
        )
    }

    fn files(&self, config: &MetaConfig) -> Files {
        // Its own client, so that the log never waits behind the removal of chunks.
        let options = StorageOptions {
            operation_limit: CHUNKS_LIMIT,
            hedge_percent: 0,
            ..StorageOptions::default()
        };
        Files {
            env: self.env.clone(),
            storage: StorageClient::new(
                &self.env,
                self.endpoint.for_names().clone(),
                self.routing.clone(),
                ClientId(self.env.random_u128()),
                options,
            ),
            buffers: self.endpoint.buffers().clone(),
            mgmtd: self.mgmtd.clone(),
            routing: self.routing.clone(),
            table: ChainTableId(config.embedded.table),
        }
    }

    /// Prepares the leases for a store that is not on the chains.
    async fn prepare(
        &self,
        config: &MetaConfig,
        namespace: &Namespace,
        kv: &Arc<dyn Kv>,
    ) -> Result<(), MetaError> {
        if config.kv == KvKind::Fdb {
            // It may be away now. `settling` waits for it, and says so.
            namespace.leases.share(Peers::new(
                &self.env,
                kv.clone(),
                self.endpoint.clone(),
                NodeId(config.node_id),
                self.id,
            ));
            return Ok(());
        }
        bootstrap::owner(&self.env, &**kv).await?;
        namespace.take_over(&**kv).await
    }
}

async fn start(
    config: &MetaConfig,
    env: &Env,
    endpoint: Endpoint,
    store: Store,
    directory: Directory,
    shutdown: &Shutdown,
) -> Result<Started, ServeError> {
    let readiness = Readiness::default();
    readiness.not_ready("mgmtd", "the manager has not answered yet");
    let keys = KeyStore::new(&config.key, &config.data);
    let links = Links::new(config, env, endpoint, &keys)?;
    let (raiser, (kv, local)) = (store.raiser(&links), store.open(env));
    let namespace = links.namespace(config, kv.clone());
    if local.is_none() {
        let prepared = links.prepare(config, &namespace, &kv);
        prepared.await.map_err(ServeError::Store)?;
    }
    let (verdict, settled) = Settled::new();
    let refuse = settling::refusing(&verdict, &readiness);
    let addresses = Addresses {
        listen: &config.listen,
        advertise: &config.advertise,
        managers: &config.mgmtd,
        admin: &config.admin_listen,
        name: &config.name,
        pages: &[],
    };
    let routes = service::router(&namespace).merge(prune::routes(&namespace));
    let routes = Arc::new(settled.guard(routes));
    let (endpoint, mgmtd, routing) = (&links.endpoint, &links.mgmtd, &links.routing);
    let mut starting =
        Starting::listen(env, endpoint, addresses, routes, &readiness, shutdown).await?;
    starting.limit_tasks(TASK_LIMIT);
    let claim = starting.claim(
        NodeId(config.node_id),
        NodeKind::Meta,
        directory,
        mgmtd,
        routing,
    );
    let permit = Permit { claim, verdict };
    let (location, mut log) = (config.store_location(), None);
    if let Some(local) = local {
        let files = links.files(config);
        let started = LogKeeper::new(config, files, local, &namespace, &readiness, permit);
        starting.start(started.0);
        log = Some(started.1);
    } else {
        let (kv, location) = (kv.clone(), location.clone());
        let settling = Settling::new(env, kv, location, mgmtd, routing, &readiness, permit);
        starting.start(settling.with(raiser.clone().map(|it| it.0)));
    }
    links.follow(keys, &mut starting);
    if let Some(raiser) = raiser.clone() {
        starting.start(settled.as_member(raiser));
    }
    let check = StoreCheck {
        namespace: namespace.clone(),
        location,
        readiness,
        measured: Measured::default(),
        quotas: Arc::default(),
        resumed: Arc::default(),
        log: log.as_ref().map(|it| it.activity.clone()),
    };
    start_reports(config, links, check, &mut starting, settled.clone());
    start_lease_workers(config, &namespace, kv, &mut starting, &settled, refuse);
    start_workers(config, &namespace, &mut starting, &settled);
    Ok(Started {
        starting,
        namespace,
        log,
        raiser,
    })
}

/// Starts what tells the managers of this server, and asks them for the level.
fn start_reports(
    config: &MetaConfig,
    links: Links,
    check: StoreCheck,
    starting: &mut Starting,
    mut settled: Settled,
) {
    let (node, kind, disk, measured) = (
        NodeId(config.node_id),
        NodeKind::Meta,
        DataDisk::default(),
        check.measured.clone(),
    );
    let Links {
        env,
        mgmtd,
        routing,
        ..
    } = links;
    let (quotas, namespace) = (check.quotas.clone(), check.namespace.clone());
    starting.start(settled.then(FilesetReports::new(&namespace, &mgmtd)));
    starting.start(settled.then(LevelWatch::new(&namespace, &mgmtd)));
    starting.start(settled.then(DelegationSweeper(namespace.clone())));
    starting.report(
        Reports::new(node, kind, mgmtd.clone())
            .hurried_by(check.resumed.clone())
            .measuring(move |details| {
                details.quotas = quotas.lock().for_report();
                details.failing_work = namespace.failures.lasting(namespace.env.now());
                details
                    .failing_work
                    .extend(namespace.leases.unanswered_recalls());
                measured.lock().clone()
            }),
    );
    starting.start(disk.watch(&env, config.data.clone()));
    starting.probe(node, &routing);
    let presence = Presence {
        env,
        mgmtd,
        routing,
        readiness: check.readiness.clone(),
        disk,
        answered: None,
    };
    let heartbeats = starting.heartbeats(node, kind, Vec::new(), presence);
    starting.spawn("heartbeat", async move {
        if settled.until_member().await {
            heartbeats.await;
        }
    });
    starting.start(check);
}

fn start_lease_workers(
    config: &MetaConfig,
    namespace: &Arc<Namespace>,
    kv: Arc<dyn Kv>,
    starting: &mut Starting,
    settled: &Settled,
    refuse: Refuse,
) {
    let leases = &namespace.leases;
    leases.limit_to(config.leases_max);
    let (ending, mut end) = (leases.clone(), starting.shutdown().signal());
    starting.spawn("end-polls", async move {
        end.wait().await;
        ending.end_polls();
    });
    starting.start(settled.then(HomeKeeper {
        leases: leases.clone(),
        kv,
    }));
    if let Some(peers) = leases.peers() {
        let (address, namespace) = (starting.advertised(), namespace.clone());
        starting.start(settled.as_member(Roster {
            leases: leases.clone(),
            peers: peers.clone(),
            address,
            refuse,
        }));
        starting.start(settled.then(Marker::new(
            leases,
            peers,
            Duration::from_millis(config.mark_ms),
        )));
        starting.start(settled.then(MarkSweeper::new(leases, peers, move || {
            namespace.is_in_charge(duty::MARKS)
        })));
    }
}

/// Starts the workers of the namespace. They wait until this server serves.
fn start_workers(
    config: &MetaConfig,
    namespace: &Arc<Namespace>,
    starting: &mut Starting,
    settled: &Settled,
) {
    starting.start(settled.then(SessionPruner::new(namespace.clone())));
    let timing = CollectorTiming {
        grace: Duration::from_millis(config.garbage_grace_ms),
        scan: Duration::from_millis(config.garbage_scan_ms),
    };
    let end = starting.shutdown().signal();
    for lane in [Lane::Filesets, Lane::Merges, Lane::Conversions] {
        let timing = KeeperTiming {
            scan: timing.scan,
            delay: Duration::from_secs(config.cleanup_delay_s),
            coded_bytes_min: config.coded_bytes_min,
            backup_window: Duration::from_secs(match config.kv {
                KvKind::Embedded => config.backup_window_s,
                KvKind::Fdb => config.fdb_backup_window_s,
            }),
        };
        starting.start(settled.then(Keeper::new(namespace.clone(), lane, timing, end.clone())));
    }
    let collector = Collector::new(namespace.clone(), timing, end);
    let orphans = Duration::from_secs(config.orphan_scan_s);
    let orphans = OrphanRemover::new(namespace.clone(), orphans);
    starting.start(settled.then(collector));
    starting.start(settled.then(ResultPruner::new(namespace.clone())));
    starting.start(settled.then(SpaceWatch::new(namespace.clone())));
    starting.start(settled.then(IdRecorder(namespace.ids.clone())));
    starting.start(settled.then(VersionPruner::new(namespace.versions.clone())));
    starting.start(settled.then(orphans));
    starting.start(settled.then(CacheTrimmer::new(namespace.clone())));
}
