//! The cluster of one run: managers, storage nodes, clients, and the network between them.

use std::{sync::Arc, time::Duration};

use common::{
    env::{Env, Instant},
    shutdown::Shutdown,
};
use discovery::{MgmtdClient, RoutingCache};
use tempfile::TempDir;
use types::{
    node::NodeKind,
    routing::RoutingInfo,
    rpc::mgmtd::{
        CreateChains, CreateChainsRequest, CreateGroups, CreateGroupsRequest, WatchRouting,
        WatchRoutingRequest,
    },
    status::Status,
    target::PublicState,
    version::{ChainTableVersion, RoutingVersion},
};

use crate::load::snapshots;
use crate::{
    context::Context,
    host::Host,
    intruder::Intruder,
    keys::OPERATOR,
    load::{CODED_TABLE, Placement, SimClient, TABLE, view_of},
    manager::{self, Manager},
    metadata::Metadata,
    scenario::{Load, Scenario},
};

/// The pause between two checks, unless a new map arrives earlier.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// How long it may take until all chains serve, in a new cluster and after faults.
const RECOVERY_LIMIT: Duration = Duration::from_secs(180);
/// The file of the first chunk.
const FIRST_INODE: u64 = 1000;

pub(crate) struct World {
    pub(crate) context: Context,
    pub(crate) scenario: Scenario,
    pub(crate) managers: Vec<Manager>,
    pub(crate) hosts: Vec<Host>,
    pub(crate) clients: Vec<SimClient>,
    /// Empty unless clients use files.
    pub(crate) metadata: Vec<Metadata>,
    /// Only in a protected cluster with files.
    pub(crate) intruder: Option<Arc<Intruder>>,
    /// The cluster as an operator sees it.
    pub(crate) routing: RoutingCache,
    pub(crate) mgmtd: MgmtdClient,
    _shutdown: Shutdown,
    /// The directories of the managers. They are in memory if the system supports this.
    dir: TempDir,
}

impl World {
    /// Starts a cluster and waits until all of its chains serve.
    ///
    /// # Errors
    /// What did not start.
    pub(crate) async fn start(env: &Env, scenario: Scenario) -> Result<Self, String> {
        let context = Context::new(env, manager::addresses(scenario.managers), &scenario);
        Self::start_in(context, scenario).await
    }

    /// Like `start`, on a network that exists already.
    pub(crate) async fn start_in(context: Context, scenario: Scenario) -> Result<Self, String> {
        let env = &context.env.clone();
        let dir = memory_dir().map_err(|error| format!("no directory for managers: {error}"))?;
        let (mgmtd, routing) = view_of(&context, context.endpoint(OPERATOR));
        let shutdown = Shutdown::new();
        drop(routing.start(shutdown.signal()));
        let managers = (0..scenario.managers).map(|index| {
            let data = dir.path().join(index.to_string());
            Manager::new(&context, index, data, scenario.job_settings())
        });
        let hosts = (1..=scenario.storage).map(|id| {
            // The clock of each node is faster or slower than those of the managers.
            let rate = 1_000_000 - scenario.drift_max + drawn(env, 2 * scenario.drift_max);
            Host::new(
                if scenario.drift_max == 0 {
                    context.clone()
                } else {
                    context.with_drift(rate)
                },
                id,
                &scenario,
            )
        });
        let mut world = Self {
            managers: managers.collect(),
            hosts: hosts.collect(),
            clients: Vec::new(),
            metadata: Vec::new(),
            intruder: None,
            context,
            scenario,
            routing,
            mgmtd,
            _shutdown: shutdown,
            dir,
        };
        for manager in &mut world.managers {
            manager.start().await?;
        }
        for host in &mut world.hosts {
            host.start().await?;
        }
        let version = world.make_chains().await?;
        let placement = Placement {
            version,
            chains: world.scenario.chains,
            chunks: world.scenario.chunks,
            first_inode: FIRST_INODE,
        };
        if world.scenario.load.has_files() {
            world.start_metadata().await?;
        }
        for number in 1..=world.scenario.clients {
            let client = match world.scenario.load {
                Load::Chunks => SimClient::simulated(&world.context, number, placement),
                _ => {
                    let mounted = SimClient::mounted(&world.context, number, placement);
                    mounted.await?
                }
            };
            world.clients.push(client);
        }
        if world.scenario.load.has_snapshots() {
            let prepared = snapshots::prepare(&mut world.clients).await;
            prepared.map_err(|status| format!("no directory for the files: {status}"))?;
        }
        world.wait_until_recovered().await?;
        Ok(world)
    }

    pub(crate) fn directory(&self) -> &std::path::Path {
        self.dir.path()
    }

    async fn start_metadata(&mut self) -> Result<(), String> {
        let count = self.scenario.metadata_servers;
        self.metadata = match self.scenario.load {
            Load::Chains => Metadata::on_chains(&self.context, count, self.directory()),
            _ => Metadata::several(&self.context, count, self.directory()),
        };
        for metadata in &mut self.metadata {
            if self.scenario.load.has_snapshots() {
                metadata.chunk_size = snapshots::CHUNK_SIZE;
                metadata.stripe_size = self.scenario.chains;
            }
            metadata.start().await?;
        }
        self.wait_until_recovered().await?;
        if self.scenario.protected {
            let prepared = Intruder::prepare(&self.context, self.scenario.clients).await;
            let intruder =
                prepared.map_err(|status| format!("the operator made no grants: {status}"))?;
            self.intruder = Some(Arc::new(intruder));
        }
        Ok(())
    }

    async fn make_chains(&self) -> Result<ChainTableVersion, String> {
        let (needed, env) = (self.hosts.len(), &self.context.env);
        let deadline = env.now() + RECOVERY_LIMIT;
        let mut maps = self.routing.subscribe();
        let registered = maps.wait_for(|map| {
            let nodes = map.nodes.values();
            nodes.filter(|node| node.kind == NodeKind::Storage).count() == needed
        });
        let registered = env.timeout_at(deadline, registered).await;
        registered
            .map_err(|_| format!("{needed} storage nodes are not known to the managers"))?
            .map_err(|error| error.to_string())?;
        let request = CreateChainsRequest {
            table: TABLE,
            count: self.scenario.chains,
            replicas: self.scenario.replicas,
        };
        let made = self.mgmtd.call::<CreateChains>(&request, deadline).await;
        let reply = made.map_err(|status| format!("the managers made no chains: {status}"))?;
        if let Some((code, count)) = self.scenario.groups {
            let request = CreateGroupsRequest {
                table: CODED_TABLE,
                count,
                code,
            };
            let made = self.mgmtd.call::<CreateGroups>(&request, deadline).await;
            made.map_err(|status| format!("the managers made no groups: {status}"))?;
        }
        Ok(reply.version)
    }

    /// Waits until every storage node is ready and every target of every chain serves.
    ///
    /// # Errors
    /// Which of them do not, after the time limit.
    pub(crate) async fn wait_until_recovered(&self) -> Result<(), String> {
        let env = &self.context.env;
        let end = env.now() + RECOVERY_LIMIT;
        let mut maps = self.routing.subscribe();
        loop {
            let missing = self.missing(end).await?;
            if missing.is_empty() {
                return Ok(());
            }
            if env.now() > end {
                let missing = common::text::some_of(missing.into_iter());
                return Err(format!("not recovered after {RECOVERY_LIMIT:?}: {missing}"));
            }
            // A node may become ready without a new map, so there is also a time limit.
            let _changed = env.timeout(LOOK_EVERY, maps.changed()).await;
        }
    }

    /// What does not work yet. The managers are asked after the nodes: if a node was away and is
    /// ready again, the managers have noticed its failure. The map that is known here may not show
    /// this yet.
    async fn missing(&self, deadline: Instant) -> Result<Vec<String>, String> {
        let mut missing: Vec<String> = self
            .hosts
            .iter()
            .filter(|host| !host.is_gone)
            .filter_map(Host::obstacle)
            .collect();
        missing.extend(self.metadata.iter().filter_map(Metadata::obstacle));
        if missing.is_empty() {
            let asked = self.ask_for_map(deadline).await;
            let map = asked.map_err(|status| format!("the managers tell no map: {status}"))?;
            missing = not_serving(&map);
            if map.chains.len() != self.scenario.chains as usize + self.scenario.members() {
                missing.push(format!("{} chains", map.chains.len()));
            }
            self.routing.offer(map);
        }
        Ok(missing)
    }

    /// The present map of the managers; `None` if they do not answer in time.
    pub(crate) async fn fresh_map(&self, limit: Duration) -> Option<RoutingInfo> {
        let deadline = self.context.env.now() + limit;
        self.ask_for_map(deadline).await.ok()
    }

    async fn ask_for_map(&self, deadline: Instant) -> Result<RoutingInfo, Status> {
        let request = WatchRoutingRequest {
            known: RoutingVersion(0),
            wait_ms: 0,
            cluster: None,
        };
        let asked = self.mgmtd.call::<WatchRouting>(&request, deadline).await;
        Ok(asked?.onto(&RoutingInfo::default()).unwrap_or_default())
    }

    /// The names on the network that are in use, or will be.
    pub(crate) fn names(&self) -> Vec<String> {
        let managers = (0..self.scenario.managers).map(manager::name);
        let hosts = self.hosts.iter().filter_map(Host::name).map(str::to_owned);
        let clients = (1..=self.scenario.clients).map(crate::load::name);
        let metadata = self.metadata.iter().filter_map(Metadata::name);
        let metadata = metadata.map(str::to_owned);
        managers
            .chain(hosts)
            .chain(clients)
            .chain(metadata)
            .collect()
    }
}

/// A directory in memory, if possible.
fn memory_dir() -> std::io::Result<TempDir> {
    let mut builder = tempfile::Builder::new();
    builder.prefix("penstock-sim-");
    let in_memory = builder.tempdir_in("/dev/shm");
    in_memory.or_else(|_| builder.tempdir())
}

fn drawn(env: &Env, limit: u32) -> u32 {
    u32::try_from(env.random_below(u64::from(limit) + 1)).unwrap_or(0)
}

fn not_serving(map: &RoutingInfo) -> Vec<String> {
    let targets = map.chains.values().flat_map(|chain| {
        let targets = chain.targets.iter();
        let out = targets.filter(|target| target.state != PublicState::Serving);
        out.map(|target| {
            format!(
                "target {} of chain {}: {:?}",
                target.id, chain.id, target.state
            )
        })
    });
    targets.collect()
}
