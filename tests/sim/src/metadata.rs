//! A metadata server, which can crash or lose power, and be started again with its store. Several
//! of them share a simulated FoundationDB.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use common::{env::Mistake, shutdown::Shutdown, sync::Mutex};
use kv::{
    Kv,
    faulty::FaultyKv,
    logged::Cache,
    mem::MemKv,
    remote::{
        RemoteKv,
        simulated::{Behaviour, SimulatedDb},
    },
};
use meta::{KvKind, MetaConfig, Running};
use net::Gone;

use crate::context::Context;

/// The interval of syncs with `Mistake::SyncLater`.
const SYNC_INTERVAL_MS: u64 = 10;
/// How many such intervals a loss of power waits for a commit.
const INTERVALS_MAX: u32 = 100;

pub(crate) struct Metadata {
    context: Context,
    /// Survives crashes.
    store: Arc<MemKv>,
    data: PathBuf,
    /// Its place among the servers.
    number: u32,
    /// Its connection to FoundationDB, if it has no store of its own.
    pub(crate) database: Option<SimulatedDb>,
    /// See `MetaConfig::mark_ms`.
    mark_ms: u64,
    /// The layout of new files.
    pub(crate) chunk_size: u32,
    pub(crate) stripe_size: u32,
    /// Set if the namespace is on the chains.
    caches: Option<Arc<Caches>>,
    starts: u32,
    running: Option<(String, Running, Arc<FaultyKv>, Shutdown)>,
}

impl Metadata {
    /// So many servers on one store. `data` is a directory whose free space they observe.
    pub(crate) fn several(context: &Context, count: u32, data: &Path) -> Vec<Self> {
        let env = &context.env;
        let behaviour = Behaviour {
            jitter: Duration::from_millis(env.random_below(3) * env.random_below(8)),
            key: Duration::ZERO,
            shard_items: 3,
            late: [0, 30, 30, 80][env.random_below(4) as usize],
            unknown: [0, 30, 150][env.random_below(3) as usize],
            ..Behaviour::default()
        };
        let (database, mark_ms) = (
            SimulatedDb::new(env, behaviour),
            [50, 500, 60_000][env.random_below(3) as usize],
        );
        Self::on(
            context,
            count,
            data,
            (count > 1).then_some(database),
            mark_ms,
        )
    }

    /// So many servers on a FoundationDB without jitter.
    pub(crate) fn healthy(context: &Context, count: u32, data: &Path) -> Vec<Self> {
        Self::on(
            context,
            count,
            data,
            Some(SimulatedDb::new(&context.env, Behaviour::default())),
            MetaConfig::default().mark_ms,
        )
    }

    /// So many servers whose namespace is on the chains.
    pub(crate) fn on_chains(context: &Context, count: u32, data: &Path) -> Vec<Self> {
        let servers = Self::on(context, count, data, None, 0).into_iter();
        servers
            .map(|server| Self {
                caches: Some(Caches::with(MemKv::new())),
                ..server
            })
            .collect()
    }

    fn on(
        context: &Context,
        count: u32,
        data: &Path,
        database: Option<SimulatedDb>,
        mark_ms: u64,
    ) -> Vec<Self> {
        let server = |number| Self {
            context: context.clone(),
            store: MemKv::new(),
            data: data.to_owned(),
            number,
            database: database.as_ref().map(SimulatedDb::connect),
            mark_ms,
            chunk_size: crate::load::CHUNK_SIZE,
            stripe_size: 1,
            caches: None,
            starts: 0,
            running: None,
        };
        (0..count).map(server).collect()
    }

    pub(crate) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// The name at which it listens, which is another one after each start; `None` if it is not
    /// running.
    pub(crate) fn name(&self) -> Option<&str> {
        self.running.as_ref().map(|(name, ..)| name.as_str())
    }

    /// The reason why it is not ready.
    pub(crate) fn obstacle(&self) -> Option<String> {
        let Some((name, running, ..)) = &self.running else {
            return Some(format!("metadata server {} does not run", self.number));
        };
        let reasons = running.readiness().reasons();
        (!reasons.is_empty()).then(|| format!("{name}: {reasons:?}"))
    }

    pub(crate) async fn start(&mut self) -> Result<(), String> {
        self.starts += 1;
        let name = format!("meta-{}-{}", self.number, self.starts);
        let env = &self.context.env;
        let config = MetaConfig {
            node_id: self.context.first_meta_id + self.number,
            listen: format!("mem://{name}"),
            mgmtd: self.context.managers.clone(),
            data: self.data.clone(),
            chunk_size: self.chunk_size,
            stripe_size: self.stripe_size,
            mark_ms: self.mark_ms,
            cleanup_delay_s: 2,
            coded_bytes_min: 1,
            kv: if self.database.is_some() {
                KvKind::Fdb
            } else {
                KvKind::Embedded
            },
            // Each log is soon longer than the image.
            embedded: kv::embedded::EmbeddedConfig {
                log_bytes: 0,
                ..Default::default()
            },
            ..MetaConfig::default()
        };
        let endpoint = self
            .context
            .endpoint_of(&format!("meta-{}", self.number), &name);
        let shutdown = Shutdown::new();
        let store: Arc<dyn Kv> = match &self.database {
            Some(database) => RemoteKv::new(env, Arc::new(database.clone())),
            None => self.store.clone(),
        };
        let store = FaultyKv::new(env, store, 0);
        let served = meta::serve_on(
            config,
            env.clone(),
            endpoint,
            match &self.caches {
                Some(caches) => meta::Store::Chains(caches.clone()),
                None => meta::Store::Direct(store.clone()),
            },
            // Every fourth start is on another machine.
            types::id::DirectoryLockId((self.starts / 4).into()),
            shutdown.clone(),
        );
        let running = served
            .await
            .map_err(|error| format!("{name} does not start: {error}"))?;
        self.running = Some((name, running, store, shutdown));
        Ok(())
    }

    /// Ends the process shortly after a commit, and loses what a server with `sync = "always"` has
    /// not synced then (DU7).
    pub(crate) async fn lose_power(&mut self, gone: Gone) {
        if self.caches.is_some() {
            self.end(gone);
            // The directory is lost, or has what it had at the last loss of power.
            let left = if self.context.env.random_below(2) == 0 {
                MemKv::new()
            } else {
                self.store.copy()
            };
            self.store = self
                .caches
                .replace(Caches::with(left))
                .expect("it was checked")
                .current();
            return;
        }
        // FoundationDB runs on other machines.
        if self.database.is_some() || !self.is_running() {
            return self.end(gone);
        }
        let env = self.context.env.clone();
        for _ in 0..INTERVALS_MAX {
            self.sync().await;
            env.sleep(Duration::from_millis(SYNC_INTERVAL_MS)).await;
            if self.store.has_unsynced() {
                break;
            }
        }
        if !env.makes_mistake(Mistake::SyncLater) {
            self.sync().await;
        }
        self.end(gone);
        self.store.lose_unsynced();
    }

    async fn sync(&self) {
        let synced = self.store.sync().await;
        synced.expect("a store in memory does not fail");
    }

    /// Does what a server does after SIGTERM, before it ends.
    pub(crate) async fn leave(&mut self) {
        if let Some((_, running, ..)) = &mut self.running {
            running.leave().await;
        }
        self.sync().await;
    }

    /// Ends the process. What it has committed stays.
    pub(crate) fn end(&mut self, gone: Gone) {
        if let Some((name, _running, store, shutdown)) = self.running.take() {
            self.context.network.remove(&name, gone);
            store.crash();
            shutdown.trigger();
            // Its tasks may run for another moment.
            self.caches = self
                .caches
                .take()
                .map(|caches| Caches::with(caches.current().copy()));
        }
    }
}

/// The stores of one process: the present one, and the next.
struct Caches(Mutex<[Arc<MemKv>; 2]>);

impl Caches {
    fn with(store: Arc<MemKv>) -> Arc<Self> {
        Arc::new(Self(Mutex::new([store, MemKv::new()])))
    }

    fn current(&self) -> Arc<MemKv> {
        self.0.lock()[0].clone()
    }
}

#[async_trait::async_trait]
impl meta::on_chains::caches::Caches for Caches {
    async fn open(&self) -> Result<Option<Arc<dyn Cache>>, String> {
        Ok(Some(self.current().as_cache()))
    }

    async fn create_next(&self) -> Result<Arc<dyn Cache>, String> {
        let next = &mut self.0.lock()[1];
        *next = MemKv::new();
        Ok(next.as_cache())
    }

    async fn replace(&self) -> Result<(), String> {
        self.0.lock().swap(0, 1);
        Ok(())
    }
}
