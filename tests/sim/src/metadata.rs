//! A metadata server, which can crash or lose power, and be started again with its store. Two of them can share a store, as with FoundationDB.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use common::shutdown::Shutdown;
use kv::{Kv as _, embedded::SyncPolicy, faulty::FaultyKv, mem::MemKv};
use meta::{KvKind, MetaConfig, Running};
use net::Gone;

use crate::{context::Context, keys::FIRST_META_ID};

/// The interval of syncs with the mistake `sync-later`.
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
    is_shared: bool,
    starts: u32,
    running: Option<(String, Running, Arc<FaultyKv>, Shutdown)>,
}

impl Metadata {
    /// So many servers on one store. `data` is a directory whose free space they observe.
    pub(crate) fn several(context: &Context, count: u32, data: &Path) -> Vec<Self> {
        let store = MemKv::new();
        let server = |number| Self {
            context: context.clone(),
            store: store.clone(),
            data: data.to_owned(),
            number,
            is_shared: count > 1,
            starts: 0,
            running: None,
        };
        (0..count).map(server).collect()
    }

    pub(crate) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// The name at which it listens, which is another one after each start; `None` if it is not running.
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
            node_id: FIRST_META_ID + self.number,
            listen: format!("mem://{name}"),
            mgmtd: self.context.managers.clone(),
            data: self.data.clone(),
            chunk_size: crate::load::CHUNK_SIZE,
            stripe_size: 1,
            kv: match self.is_shared {
                true => KvKind::Fdb,
                false => KvKind::Embedded,
            },
            ..MetaConfig::default()
        };
        let endpoint = self
            .context
            .endpoint_of(&format!("meta-{}", self.number), &name);
        let shutdown = Shutdown::new();
        let store = FaultyKv::new(env, self.store.clone(), 0);
        let served = meta::serve_on(
            config,
            env.clone(),
            endpoint,
            store.clone(),
            shutdown.clone(),
        );
        let running = served
            .await
            .map_err(|error| format!("{name} does not start: {error}"))?;
        self.running = Some((name, running, store, shutdown));
        Ok(())
    }

    /// Ends the process shortly after a commit, and loses what a server with the default settings has not synced then (DU7).
    pub(crate) async fn lose_power(&mut self, gone: Gone) {
        // FoundationDB runs on other machines.
        if self.is_shared || !self.is_running() {
            return self.end(gone);
        }
        let env = self.context.env.clone();
        let policy = match env.makes_mistake("sync-later") {
            true => SyncPolicy::Interval(SYNC_INTERVAL_MS),
            false => MetaConfig::default().embedded.sync,
        };
        for _ in 0..INTERVALS_MAX {
            self.sync().await;
            env.sleep(Duration::from_millis(SYNC_INTERVAL_MS)).await;
            if self.store.has_unsynced() {
                break;
            }
        }
        if policy == SyncPolicy::Always {
            self.sync().await;
        }
        self.end(gone);
        self.store.lose_unsynced();
    }

    async fn sync(&self) {
        let synced = self.store.sync().await;
        synced.expect("a store in memory does not fail");
    }

    /// Ends the process. What it has committed stays.
    pub(crate) fn end(&mut self, gone: Gone) {
        if let Some((name, _running, store, shutdown)) = self.running.take() {
            self.context.network.remove(&name, gone);
            store.crash();
            shutdown.trigger();
        }
    }
}
