//! A metadata server, which can crash and be started again with its store. Two of them can share a store, as with FoundationDB.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use common::shutdown::Shutdown;
use kv::{faulty::FaultyKv, mem::MemKv};
use meta::{KvKind, MetaConfig, Running};
use net::Gone;

use crate::{context::Context, keys::FIRST_META_ID};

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

    /// Ends the process. What it has committed stays.
    pub(crate) fn end(&mut self, gone: Gone) {
        if let Some((name, _running, store, shutdown)) = self.running.take() {
            self.context.network.remove(&name, gone);
            store.crash();
            shutdown.trigger();
        }
    }
}
