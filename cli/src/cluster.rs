//! A connection to the managers of a cluster, for short commands. It has less overhead than a full
//! client: no session, and no continuous updates of the routing map.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, bail};
use clap::Args as ClapArgs;
use client::{Client, ClientOptions, MetaClient};
use common::{
    buf::BufPool,
    collect::CollectTree as _,
    env::{Env, Instant},
    shutdown::Shutdown,
};
use discovery::{ClusterConfig, MgmtdClient, RoutingCache};
use net::{Endpoint, NetConfig, Transports};
use types::{
    envelope::RequestFields,
    id::{ClientId, NodeId, RequestId},
    node::Node,
    report::ServerDetails,
    routing::RoutingInfo,
    rpc::{
        Caller, Rpc,
        mgmtd::{GetManagers, ListDetails, ManagersReply, WatchRouting, WatchRoutingRequest},
    },
    status::{Status, StatusCode},
    user::Identity,
};

use crate::error::Usage;

/// Selects the cluster.
#[derive(Debug, Clone, ClapArgs)]
pub(crate) struct ClusterArgs {
    /// The cluster file, which names the managers [default: see `penstock --help`].
    #[arg(long, value_name = "FILE", env = "PENSTOCK_CLUSTER", global = true)]
    pub(crate) cluster: Option<PathBuf>,
}

/// The directory of each server is below this one, and has the name of its role. The units for
/// systemd use it too.
pub(crate) const SERVERS_DIR: &str = "/var/lib/penstock";
/// The usual place of the cluster file of a mount.
pub(crate) const MOUNT_FILE: &str = "/etc/penstock/cluster.toml";
/// How long a command waits for an answer.
pub(crate) const ANSWER_LIMIT: Duration = Duration::from_secs(5);
/// How long a server may take to tell its release.
const RELEASE_LIMIT: Duration = Duration::from_secs(2);
/// How long one request waits for a newer routing map.
const WATCH_WAIT: Duration = Duration::from_millis(500);
/// Commands transfer no bulk data, so no buffers are kept.
const FREE_BUFFER_BYTES: usize = 0;

/// The managers of one cluster.
pub(crate) struct Cluster {
    env: Env,
    endpoint: Endpoint,
    id: ClientId,
    mgmtd: MgmtdClient,
    file: PathBuf,
}

impl Cluster {
    /// Connects to the cluster that the file at `path` describes.
    pub(crate) fn open(env: &Env, path: &Path) -> anyhow::Result<Self> {
        Self::with_config(env, load(path)?, path)
    }

    /// Connects to a cluster whose addresses come from the file at `path`.
    pub(crate) fn with_config(
        env: &Env,
        config: ClusterConfig,
        path: &Path,
    ) -> anyhow::Result<Self> {
        let buffers = BufPool::new(FREE_BUFFER_BYTES);
        let transports = Transports::default().protected(config.protection()?);
        let endpoint = Endpoint::new(env, transports, buffers, NetConfig::default());
        let id = endpoint.new_client_id();
        Ok(Self {
            env: env.clone(),
            mgmtd: MgmtdClient::new(env, endpoint.clone(), config.mgmtd, id),
            endpoint,
            id,
            file: path.to_owned(),
        })
    }

    /// Calls a manager.
    pub(crate) async fn call<M: Rpc>(
        &self,
        request: &M::Request,
        deadline: Instant,
    ) -> anyhow::Result<M::Response> {
        let answer = self.mgmtd.call::<M>(request, deadline).await;
        answer.map_err(|status| self.explain(status))
    }

    /// Calls the leader for a change that can take long. A single attempt may take the whole time.
    pub(crate) async fn change<M: Rpc>(
        &self,
        request: &M::Request,
        limit: Duration,
    ) -> anyhow::Result<M::Response> {
        let deadline = self.env.now() + limit;
        let answer = self.mgmtd.call_within::<M>(request, deadline, limit).await;
        answer.map_err(|status| self.explain(status))
    }

    fn explain(&self, status: Status) -> anyhow::Error {
        if !discovery::is_for_another_member(status.code) {
            // The manager's own message explains why it refused the request.
            return anyhow::Error::msg(status.message);
        }
        let file = self.file.display();
        let what = match status.code {
            StatusCode::NotReady => format!("the managers listed in {file} cannot do this yet"),
            _ => format!("contact the managers listed in {file}; are they running and reachable?"),
        };
        anyhow::Error::new(status).context(what)
    }

    /// Calls a metadata server in the map as the superuser, within `limit`.
    pub(crate) async fn ask_meta<M: Rpc>(
        &self,
        map: &RoutingInfo,
        request: &M::Request,
        limit: Duration,
    ) -> Result<M::Response, Status> {
        let routing = RoutingCache::detached(&self.env);
        routing.offer(map.clone());
        let meta = MetaClient::new(&self.env, self.endpoint.clone(), routing, self.id);
        let deadline = self.env.now() + limit;
        meta.call_until::<M>(&Identity::root(), request, deadline)
            .await
    }

    /// Calls a server as the superuser, once.
    pub(crate) async fn ask_node<M: Rpc>(
        &self,
        node: &Node,
        request: &M::Request,
        limit: Duration,
    ) -> Result<M::Response, Status> {
        let caller = Caller {
            client: self.id,
            request: RequestId(0),
            identity: Identity::root(),
            grant: None,
            fields: RequestFields::default(),
        };
        let address = node.addresses.first().map_or("", String::as_str);
        self.endpoint
            .ask::<M>(address, &caller, request, self.env.now() + limit)
            .await
    }

    /// The members of the manager group. The cluster file gets their addresses.
    pub(crate) async fn managers(&self) -> anyhow::Result<ManagersReply> {
        let group = self.ask::<GetManagers>(&()).await?;
        let addresses: Vec<String> = group
            .members
            .iter()
            .map(|(_, address)| address.clone())
            .collect();
        discovery::follow_group(&self.file, &addresses);
        Ok(group)
    }

    /// The details of the servers. There are none if the leader does not answer.
    pub(crate) async fn details(&self) -> BTreeMap<NodeId, ServerDetails> {
        self.ask::<ListDetails>(&())
            .await
            .into_iter()
            .flatten()
            .collect_tree()
    }

    /// Asks a server for its release.
    pub(crate) async fn release_of(&self, node: &Node) -> Result<String, Status> {
        let address = node.addresses.first().map_or("", String::as_str);
        net::probe::release(&self.endpoint, address, self.env.now() + RELEASE_LIMIT).await
    }

    /// Connects a full client; see `connect`.
    pub(crate) async fn connect(&self) -> anyhow::Result<(Client, Shutdown)> {
        connect(&self.env, &self.file).await
    }

    /// Runs `work` with a full client.
    pub(crate) async fn with_client<T>(
        &self,
        work: impl AsyncFnOnce(&Client) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let (client, end) = self.connect().await?;
        let result = work(&client).await;
        client.end_session().await;
        end.trigger();
        result
    }

    /// Waits for a moment.
    pub(crate) async fn pause(&self, duration: Duration) {
        self.env.sleep(duration).await;
    }

    /// The current time, for deadlines.
    pub(crate) fn now(&self) -> Instant {
        self.env.now()
    }

    /// Calls a manager with the usual time limit.
    pub(crate) async fn ask<M: Rpc>(&self, request: &M::Request) -> anyhow::Result<M::Response> {
        self.call::<M>(request, self.env.now() + ANSWER_LIMIT).await
    }

    /// Waits a short time for a routing map that is newer than `known`.
    pub(crate) async fn watch(
        &self,
        known: &RoutingInfo,
        deadline: Instant,
    ) -> anyhow::Result<Option<RoutingInfo>> {
        self.request_map(known, WATCH_WAIT, deadline).await
    }

    async fn request_map(
        &self,
        known: &RoutingInfo,
        wait: Duration,
        deadline: Instant,
    ) -> anyhow::Result<Option<RoutingInfo>> {
        let request = WatchRoutingRequest {
            known: known.version,
            wait_ms: u64::try_from(wait.as_millis()).unwrap_or(u64::MAX),
            cluster: known.cluster,
        };
        // After the deadline, one more request is made. The caller decides what its result means.
        let limit = deadline.max(self.env.now() + wait + ANSWER_LIMIT);
        let news = self.call::<WatchRouting>(&request, limit).await?;
        Ok(news.onto(known))
    }

    /// The newest routing map.
    pub(crate) async fn routing(&self) -> anyhow::Result<RoutingInfo> {
        let deadline = self.env.now() + ANSWER_LIMIT;
        let map = self
            .request_map(&RoutingInfo::default(), Duration::ZERO, deadline)
            .await?;
        Ok(map.unwrap_or_default())
    }
}

/// Connects a full client, for commands that need files or sessions. End its session, and then
/// trigger the shutdown.
pub(crate) async fn connect(env: &Env, file: &Path) -> anyhow::Result<(Client, Shutdown)> {
    connect_client(env, file, false).await
}

/// Connects a client for commands that viewers may run. It has no session.
pub(crate) async fn connect_viewer(env: &Env, file: &Path) -> anyhow::Result<(Client, Shutdown)> {
    connect_client(env, file, true).await
}

async fn connect_client(
    env: &Env,
    file: &Path,
    only_views: bool,
) -> anyhow::Result<(Client, Shutdown)> {
    let options = ClientOptions {
        description: format!("admin command, process {}", std::process::id()),
        only_views,
        connect_limit: ANSWER_LIMIT,
        ..ClientOptions::default()
    };
    let end = Shutdown::new();
    let client = Client::connect(env, load(file)?, options, end.signal()).await;
    let file = file.display();
    Ok((
        client.with_context(|| format!("connect to the cluster of {file}"))?,
        end,
    ))
}

/// Reads a cluster file.
pub(crate) fn load(path: &Path) -> anyhow::Result<ClusterConfig> {
    let config = ClusterConfig::load(path).with_context(|| {
        format!(
            "cannot use the cluster file {}; `penstock dev up` writes one, as DIR/cluster.toml",
            path.display()
        )
    })?;
    if config.mgmtd.is_empty() {
        bail!("{} lists no manager: `mgmtd` is empty", path.display());
    }
    Ok(config)
}

/// The cluster file that the command should use: the given one, that of the development cluster in
/// this directory, or a usual one.
pub(crate) fn file(args: &ClusterArgs) -> anyhow::Result<PathBuf> {
    let first = format!("{SERVERS_DIR}/mgmtd/{}", role::OPERATOR_FILE);
    file_or(args, &["/etc/penstock/admin.toml", &first, MOUNT_FILE])
}

/// The cluster file that a mount should use. It has its own usual place, because a mount must not
/// get the key of an operator by accident.
pub(crate) fn file_of_mount(args: &ClusterArgs) -> anyhow::Result<PathBuf> {
    file_or(args, &[MOUNT_FILE])
}

fn file_or(args: &ClusterArgs, usual: &[&str]) -> anyhow::Result<PathBuf> {
    if let Some(path) = &args.cluster {
        return Ok(path.clone());
    }
    let data = std::env::var_os("PENSTOCK_DATA");
    // A command that is meant for a development cluster must never reach the real one.
    let usual = usual.iter().filter(|_| data.is_none()).map(PathBuf::from);
    let own = Path::new(data.as_deref().unwrap_or("penstock-data".as_ref())).join("cluster.toml");
    if let Some(path) = [own].into_iter().chain(usual).find(|path| path.exists()) {
        return Ok(path);
    }
    bail!(Usage(
        "no cluster is selected; give its file with --cluster FILE or in PENSTOCK_CLUSTER. `penstock dev up` \
         writes this file to DIR/cluster.toml"
            .to_owned()
    ))
}
