//! The servers of a temporary cluster for the duration of one command: a manager, storage nodes,
//! and metadata servers if requested. There is no mount.
//!
//! The command stops them when it ends. If the command is killed, the kernel kills them.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use common::env::Env;

use super::{
    chains, configs,
    paths::Paths,
    process::Lifetime,
    services::{self, Started},
    state::{FdbLocation, Service, ServiceKind, Shape, State},
};
use crate::args::{BenchStore, KvBackend, MetaArgs, Transport};

/// How long it may take until the servers are ready and the chains exist.
const START_LIMIT: Duration = Duration::from_secs(30);

/// See the description of this module.
#[derive(Debug)]
pub(crate) struct Servers {
    paths: Paths,
    state: State,
    _started: Vec<Option<Started>>,
}

impl Servers {
    /// Plans a new cluster in `dir` with one chain over all storage nodes. Starts nothing.
    ///
    /// # Errors
    /// When the directory cannot be used.
    pub(crate) fn plan(env: &Env, dir: &Path, storage: u32, meta: u32) -> anyhow::Result<Self> {
        Self::plan_with(env, dir, storage, meta, true)
    }

    /// Like `plan`, but the cluster can be an open one.
    ///
    /// # Errors
    /// When the directory cannot be used.
    pub(crate) fn plan_with(
        env: &Env,
        dir: &Path,
        storage: u32,
        meta: u32,
        protected: bool,
    ) -> anyhow::Result<Self> {
        Self::plan_shape(env, dir, Self::shape(storage, meta, protected), None)
    }

    /// Like `plan`, with another store for the namespace.
    ///
    /// # Errors
    /// When the directory cannot be used.
    pub(crate) fn plan_store(env: &Env, dir: &Path, args: &MetaArgs) -> anyhow::Result<Self> {
        let (kv, storage) = match args.store {
            BenchStore::Always => (KvBackend::Embedded, 1),
            BenchStore::Chains => (KvBackend::Chains, 3),
            BenchStore::Fdb => (KvBackend::Fdb, 1),
        };
        let fdb = (kv == KvBackend::Fdb)
            .then(|| FdbLocation::new(env, &args.fdb_cluster_file))
            .transpose()?;
        Self::plan_shape(
            env,
            dir,
            Shape {
                kv,
                ..Self::shape(storage, args.servers, true)
            },
            fdb,
        )
    }

    fn shape(storage: u32, meta: u32, protected: bool) -> Shape {
        Shape {
            storage,
            replicas: storage,
            meta,
            mgmtd: 1,
            chains: 1,
            transport: Transport::Tcp,
            kv: KvBackend::Chains,
            bucket: false,
            protected,
            // Benchmarks can use RDMA then. `bench access` measures what encryption costs.
            trusted_network: protected,
        }
    }

    fn plan_shape(
        env: &Env,
        dir: &Path,
        shape: Shape,
        fdb: Option<FdbLocation>,
    ) -> anyhow::Result<Self> {
        let paths = Paths::create(dir)?;
        let services = services::plan(env, &paths, &shape, &paths.mount())?;
        let mut state = State::new(&paths, shape, services);
        state.fdb = fdb;
        configs::write_missing(&paths, &state)?;
        Ok(Self {
            paths,
            state,
            _started: Vec::new(),
        })
    }

    /// Starts the servers and creates the chains. If this fails, `end` still stops the servers that
    /// were started.
    ///
    /// # Errors
    /// Which server did not become ready, and why.
    pub(crate) async fn start(&mut self, env: &Env, report: impl Fn(&str)) -> anyhow::Result<()> {
        let deadline = env.now() + START_LIMIT;
        let (lifetime, state) = (Lifetime::UntilCommandEnds, &mut self.state);
        self._started =
            services::start_servers(env, &self.paths, state, lifetime, deadline, report).await?;
        chains::ensure(env, &self.paths.cluster(), &state.shape, deadline).await?;
        Ok(())
    }

    /// Ends the metadata servers, and starts them with empty directories. Returns how long the
    /// start has taken.
    ///
    /// # Errors
    /// When they do not end or start.
    pub(crate) async fn replace_meta(&mut self, env: &Env) -> anyhow::Result<Duration> {
        for server in self
            .state
            .services
            .iter_mut()
            .filter(|it| it.kind == ServiceKind::Meta)
        {
            services::end(env, server, START_LIMIT).await?;
            std::fs::remove_dir_all(self.paths.data(&server.name))?;
        }
        let begun = env.now();
        let started = services::start_servers(
            env,
            &self.paths,
            &mut self.state,
            Lifetime::UntilCommandEnds,
            begun + 100 * START_LIMIT,
            |_| (),
        );
        self._started.extend(started.await?);
        Ok(env.now() - begun)
    }

    /// The cluster file, which clients need to connect.
    pub(crate) fn cluster_file(&self) -> PathBuf {
        self.paths.cluster()
    }

    /// The process ids of the storage nodes.
    pub(crate) fn storage_pids(&self) -> Vec<u32> {
        self.pids(ServiceKind::Storage)
    }

    /// The process ids of the metadata servers.
    pub(crate) fn meta_pids(&self) -> Vec<u32> {
        self.pids(ServiceKind::Meta)
    }

    /// The data directories of the storage nodes.
    pub(crate) fn storage_dirs(&self) -> Vec<PathBuf> {
        let nodes = self.of(ServiceKind::Storage);
        nodes.map(|node| self.paths.data(&node.name)).collect()
    }

    fn pids(&self, kind: ServiceKind) -> Vec<u32> {
        let processes = self.of(kind).filter_map(|service| service.process.as_ref());
        processes.map(|process| process.pid).collect()
    }

    fn of(&self, kind: ServiceKind) -> impl Iterator<Item = &Service> {
        let services = self.state.services.iter();
        services.filter(move |service| service.kind == kind)
    }

    /// Stops the servers and waits until they have ended.
    ///
    /// # Errors
    /// When a server does not end.
    pub(crate) async fn end(&mut self, env: &Env) -> anyhow::Result<()> {
        services::end_servers(env, &mut self.state).await
    }
}
