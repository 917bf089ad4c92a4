//! Starts a storage node. What all roles have in common is in the crate `role`.
//!
//! Order of the start: the data directory is locked; the node listens, and refuses requests because
//! it has no targets yet; the map arrives, which says what should be on the disks; the disks are
//! opened, which checks and repairs them; the node claims its id; then its targets start, and
//! heartbeats tell the manager where it listens. At the end the disks are closed last.

mod shown;

use std::{fs, io, path::Path, sync::Arc, time::Duration};

use common::{
    buf::BufPool,
    data_dir::{DataDir, DataDirError},
    env::{Env, IoThreads, Traffic},
    http::{Answer, Page},
    logging::LogFormat,
    shutdown::Shutdown,
};
use discovery::{MgmtdClient, Prober, RoutingCache, follow_principals};
use futures::future::{BoxFuture, join_all};
use net::{Endpoint, NetConfig, Transports, protection::Afterwards};
use role::{
    Addresses, Directory, KeyStore, Reports, Role, Running, StartError, Starting, StoredMap,
};
use tokio::sync::watch;
use types::{
    id::{ClientId, DirectoryLockId, NodeId},
    node::NodeKind,
    routing::RoutingInfo,
    rpc::access::PrincipalList,
};

use self::shown::Meter;
use crate::{
    background::{
        deletion, disk_watch::DiskWatch, heartbeat::Heartbeats, leaving, scrub::Scrubber,
    },
    config::StorageConfig,
    disk::{self, Disk, OpenedDisk, admission::Membership},
    forward_budget::SERVER_BYTES,
    map_file::{self, Owner},
    node::{Node, Parts},
    service,
};

/// The most disks that one node can have: `DiskIndex` is a byte.
const DISKS_MAX: usize = 256;

/// Why a storage node does not start.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The shutdown was triggered while the node was starting.
    #[error("asked to shut down before the manager had answered")]
    Ended,
    /// The configuration, the data directory or an address cannot be used.
    #[error(transparent)]
    Start(#[from] StartError),
}

async fn prepare_rdma(env: &Env, rdma: &net::Rdma, config: &mut StorageConfig, buffers: &BufPool) {
    rdma.set_class(net::RdmaClass {
        traffic_class: config.rdma_traffic_class,
        service_level: config.rdma_service_level,
        partition_key: config.rdma_partition_key,
    });
    if rdma.addresses(env).await.is_ok() {
        config.tags.push(types::node::TAG_RDMA.to_owned());
        // A buffer that is freed would have to be registered again (protocol HS14).
        buffers.keep_bursts(
            usize::try_from(config.buffer_bytes.saturating_mul(16)).unwrap_or(usize::MAX),
        );
    }
}

impl Role for StorageConfig {
    const NAME: &'static str = "storage";
    const DESCRIPTION: &'static str = "the storage node";
    const FORMAT: u32 = 3;
    const LIVE_KEYS: &'static [&'static str] = &["resync_percent", "resync_bytes_per_second"];
    const START_KEYS: &'static [&'static str] = &[
        "tags",
        "capacity_bytes",
        "reserve_bytes",
        "device",
        "scrub_days",
        "forget_seconds",
        "memory_bytes",
        "chunk_cache_percent",
        "slot_bytes_min",
        "resync_parallel",
        "buffer_bytes",
        "rdma_traffic_class",
        "rdma_service_level",
        "rdma_partition_key",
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
        check(self)
    }

    fn serve(
        self,
        env: Env,
        shutdown: Shutdown,
    ) -> BoxFuture<'static, Result<Running, ServeError>> {
        Box::pin(async move {
            // Before anything is created or opened.
            check(&self)?;
            let mut data = None;
            if !is_empty(&self.data) {
                data = lock_data(&self.data)?;
            }
            let buffers = BufPool::new(usize::try_from(self.buffer_bytes).unwrap_or(usize::MAX));
            let net = NetConfig {
                server_payload_bytes_max: u32::try_from(SERVER_BYTES).unwrap_or(u32::MAX),
                ..NetConfig::for_this_host()
            };
            let protection = KeyStore::new(&self.key, &self.data).protection(Afterwards::Plain)?;
            let mut transports = Transports::for_servers().protected(Some(protection));
            transports.threads = Some(IoThreads::new(self.read_threads, usize::MAX));
            let mut config = self;
            let rdma = transports.rdma.clone();
            if let Some(rdma) = &rdma {
                prepare_rdma(&env, rdma, &mut config, &buffers).await;
            }
            let endpoint = Endpoint::new(&env, transports, buffers.clone(), net);
            let dir = config.data.clone();
            let StoredMap { map, keys, .. } = env.blocking(move || map_file::load(&dir)).await;
            let mut diskless = Diskless::listen(&config, &env, endpoint, &map, &shutdown).await?;
            let membership = diskless.membership().await?;
            let found = disk::open::look_at_all(&env, &config, &membership).await;
            let has_disk = found.iter().any(|disk| matches!(disk.mark, Ok(Some(_))));
            // While all disks are missing, the node's own directory may be on a file system that is
            // not mounted.
            if data.is_none() && (has_disk || membership.is_new()) {
                data = lock_data(&config.data)?;
            }
            let directory =
                Directory::with_data(&config.data, data.as_ref().and_then(DataDir::lock_id))?;
            let disks = disk::open::open(&env, &config, &buffers, &membership, found).await;
            diskless.set_disks(&config, disks);
            diskless.heartbeat_thread = Some(IoThreads::new(1, 1));
            diskless.watch(&config, rdma);
            diskless.store_maps(&config, keys);
            Ok(diskless.serve(config, data, directory))
        })
    }
}

/// Starts a storage node on an endpoint and disks of the caller. No other process with this `lock`
/// may run.
///
/// # Errors
/// See `ServeError`.
pub fn serve_on(
    config: StorageConfig,
    env: Env,
    endpoint: Endpoint,
    disks: Vec<OpenedDisk>,
    lock: DirectoryLockId,
    shutdown: Shutdown,
) -> BoxFuture<'static, Result<Running, ServeError>> {
    Box::pin(async move {
        check(&config)?;
        let no_map = RoutingInfo::default();
        let diskless = Diskless::listen(&config, &env, endpoint, &no_map, &shutdown).await?;
        diskless.set_disks(&config, disks);
        Ok(diskless.serve(config, None, Directory::without_data(Some(lock))))
    })
}

/// Locks the node's directory, which holds no data. Returns `None` if the disk that it is on does
/// not work: the node serves its other disks, each of which is locked as well.
fn lock_data(dir: &Path) -> Result<Option<DataDir>, StartError> {
    match DataDir::open(dir, StorageConfig::NAME, StorageConfig::FORMAT) {
        Ok(data) => Ok(Some(data)),
        Err(error @ DataDirError::Io { .. }) => {
            tracing::error!(%error, "the node runs without its directory");
            Ok(None)
        }
        Err(error) => Err(error.into()),
    }
}

/// Whether a directory is missing or has no entries. A directory that cannot be read does not count
/// as empty.
fn is_empty(dir: &Path) -> bool {
    match fs::read_dir(dir) {
        Ok(mut entries) => entries.next().is_none(),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

/// A storage node that listens and follows the map, and has not opened its disks yet.
struct Diskless {
    node: Arc<Node>,
    mgmtd: MgmtdClient,
    starting: Starting,
    prober: Prober,
    /// Heartbeats wait for no other task of a real process, and for no other message
    /// (protocol M10).
    heartbeat_thread: Option<IoThreads>,
}

impl Diskless {
    async fn listen(
        config: &StorageConfig,
        env: &Env,
        endpoint: Endpoint,
        stored: &RoutingInfo,
        shutdown: &Shutdown,
    ) -> Result<Self, StartError> {
        let client = ClientId(env.random_u128());
        let keys = KeyStore::new(&config.key, &config.data);
        let mgmtd = MgmtdClient::new(env, endpoint.clone(), keys.managers(&config.mgmtd)?, client);
        let id = NodeId(config.node_id);
        let routing = RoutingCache::of_storage_node(env, mgmtd.clone(), id, stored);
        let node = Arc::new(Node::new(Parts {
            env: env.clone(),
            id,
            endpoint: endpoint.clone(),
            routing: routing.clone(),
            polling: common::env::Polling::new(env, config.poll_us),
            scrub_interval: config.scrub_interval(),
            forget_after: std::time::Duration::from_secs(config.forget_seconds.into()),
        }));
        // For requests that arrive before the background tasks have reported anything.
        let no_lease = "no lease yet: the manager has not answered";
        node.readiness.not_ready("mgmtd", no_lease);
        node.readiness.not_ready("targets", "starting");
        let own = node.clone();
        let addresses = Addresses {
            listen: &config.listen,
            advertise: &config.advertise,
            managers: &config.mgmtd,
            admin: &config.admin_listen,
            name: &config.name,
            pages: &[Page::new("/readyz", move || {
                Answer::readiness(&shown::why_not_whole(&own))
            })],
        };
        let routes = Arc::new(service::router(&node));
        let mut starting =
            Starting::listen(env, &endpoint, addresses, routes, &node.readiness, shutdown).await?;
        starting.add(routing.start(shutdown.signal()));
        starting.add(follow_principals(env, &endpoint, &mgmtd, shutdown.signal()));
        starting.add(keys.keep(env, &endpoint, &mgmtd, shutdown.signal()));
        Ok(Self {
            node,
            mgmtd,
            prober: starting.probe(id, &routing),
            starting,
            heartbeat_thread: None,
        })
    }

    /// Waits for the map, which says what should be on the disks of this node.
    async fn membership(&self) -> Result<Membership, ServeError> {
        /// How often the reason for the wait is updated.
        const INTERVAL: Duration = Duration::from_millis(500);
        let mut maps = self.node.routing.subscribe();
        let mut end = self.starting.shutdown().signal();
        loop {
            let known = Membership::of(&maps.borrow_and_update(), self.node.id);
            if let Some(membership) = known {
                return Ok(membership);
            }
            let waits = "the disks are opened when the manager has answered";
            let refusal = self.node.routing.refusal();
            self.node
                .readiness
                .not_ready("targets", refusal.as_deref().unwrap_or(waits));
            tokio::select! {
                () = self.node.env.sleep(INTERVAL) => {}
                changed = maps.changed() => changed.map_err(|_| ServeError::Ended)?,
                () = end.wait() => return Err(ServeError::Ended),
            }
        }
    }

    fn set_disks(&self, config: &StorageConfig, disks: Vec<OpenedDisk>) {
        let disks = disks
            .into_iter()
            .map(|disk| Disk::new(disk, config.resync_limits()));
        self.node.set_disks(disks.map(Arc::new).collect());
    }

    /// Starts what only a process with real disks does: it watches their directories, sends
    /// reports, and follows its settings.
    fn watch(&mut self, config: &StorageConfig, rdma: Option<net::Rdma>) {
        let (node, starting) = (&self.node, &mut self.starting);
        let present = watch::Sender::new(config.clone());
        let disks = DiskWatch::new(node, present.subscribe(), starting.workers());
        starting.spawn("disk-watch", disks.run(starting.shutdown().signal()));
        let end = starting.shutdown().signal();
        starting.spawn(
            "floods",
            crate::background::floods::report(node.clone(), self.mgmtd.clone(), end),
        );

        let reports = Reports::new(node.id, NodeKind::Storage, self.mgmtd.clone());
        let meter = Meter::new(node.clone(), self.prober.clone(), present.subscribe());
        let env = node.env.clone();
        let reports = reports.measuring(move |details| {
            details.clients_on_tcp = rdma
                .iter()
                .flat_map(|it| it.clients_on_tcp(env.now()))
                .collect();
            meter.measure(details)
        });
        let own = node.clone();
        starting.report(reports.applying(move |config: StorageConfig| {
            let limits = config.resync_limits();
            present.send_replace(config);
            own.disks().iter().for_each(|disk| disk.pace.change(limits));
        }));
    }

    /// Keeps the file `MAP` current. `keys` is the list that it has now.
    fn store_maps(&mut self, config: &StorageConfig, keys: PrincipalList) {
        let (lists, end) = (
            self.mgmtd.principal_lists(),
            self.starting.shutdown().signal(),
        );
        let (node, dir) = (&self.node, config.data.clone());
        let (file, maps) = (node.map_file.clone(), node.routing.subscribe());
        let storing = map_file::keep(
            node.env.clone(),
            file,
            Owner { node: node.id, dir },
            maps,
            keys,
            lists,
            end,
        );
        self.starting.spawn("map-file", storing);
    }

    /// Serves the disks. `data` is the lock of the node's directory.
    fn serve(self, config: StorageConfig, data: Option<DataDir>, directory: Directory) -> Running {
        let (node, mut starting) = (self.node, self.starting);
        let follow = node.clone().follow_maps(starting.shutdown().signal());
        let claim = starting.claim(
            node.id,
            NodeKind::Storage,
            directory,
            &self.mgmtd,
            &node.routing,
        );
        starting.spawn("targets", async move {
            if claim.acquire().await {
                follow.await;
            }
        });
        let deleting = deletion::run(node.clone(), starting.shutdown().signal());
        starting.spawn("deletion", deleting);
        start_scrubs(&config, &node, &mut starting);
        let mgmtd = match self.heartbeat_thread {
            Some(_) => self.mgmtd.for_heartbeats(),
            None => self.mgmtd,
        };
        let heartbeats = Heartbeats::new(node.clone(), mgmtd);
        let heartbeats = starting.heartbeats(node.id, NodeKind::Storage, config.tags, heartbeats);
        starting.spawn("heartbeat", async move {
            match self.heartbeat_thread {
                // The thread has no other task, so the kind does not matter.
                Some(thread) => thread.run(Traffic::Reads, heartbeats).await,
                None => heartbeats.await,
            }
        });
        let leaving = node.clone();
        let running = starting.run(async move {
            let disks = node.disks();
            // All at once: a disk that does not respond must not keep the others from closing.
            join_all(disks.iter().map(|disk| disk.close())).await;
            drop(data);
        });
        running.on_leave(move || Box::pin(leaving::leave(leaving)))
    }
}

/// Checks the settings before anything is opened.
fn check(config: &StorageConfig) -> Result<(), StartError> {
    let wrong = |reason| Err(StartError::Config { reason });
    if config.mgmtd.is_empty() {
        return wrong("`mgmtd` names no manager".to_owned());
    }
    if config.disks.len() > DISKS_MAX {
        let count = config.disks.len();
        return wrong(format!(
            "`disks` has {count} entries; it must have at most {DISKS_MAX}"
        ));
    }
    if config.rdma_service_level > 15 {
        return wrong(String::from("`rdma_service_level` must be from 0 to 15"));
    }
    for (key, value, max) in [
        ("resync_parallel", config.resync_parallel, 256),
        ("resync_percent", config.resync_percent, 100),
        ("forget_seconds", config.forget_seconds, 86_400),
        ("chunk_cache_percent", config.chunk_cache_percent, 70),
        ("slot_bytes_min", config.slot_bytes_min, 1 << 20),
    ] {
        if !(1..=max).contains(&value) {
            return wrong(format!("`{key}` is {value}; it must be from 1 to {max}"));
        }
    }
    Ok(())
}

/// Starts one scrub for each disk that opened.
fn start_scrubs(config: &StorageConfig, node: &Arc<Node>, starting: &mut Starting) {
    let Some(interval) = config.scrub_interval() else {
        return;
    };
    for disk in node.disks().iter().filter(|disk| disk.engine().is_ok()) {
        starting.start(Scrubber::new(node.clone(), disk, interval));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resync_limits_out_of_range_are_refused() {
        let checked = |resync_parallel, resync_percent| {
            let config = StorageConfig {
                resync_parallel,
                resync_percent,
                ..StorageConfig::default()
            };
            check(&config).map_err(|error| error.to_string())
        };
        assert!(checked(1, 1).is_ok() && checked(256, 100).is_ok());
        for (parallel, percent) in [(0, 50), (257, 50), (8, 0), (8, 101)] {
            let refused = checked(parallel, percent).unwrap_err();
            assert!(refused.contains("must be from 1 to"), "{refused}");
        }
    }
}
