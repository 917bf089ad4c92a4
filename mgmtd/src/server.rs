//! A running manager. What all roles have in common is in the crate `role`.
//!
//! Order of the start: data directory, log and state, listening, background tasks. At the end the
//! log is closed last.

pub(crate) mod access_list;
pub(crate) mod audit;
pub(crate) mod heartbeat;
pub(crate) mod page;
mod pass_on;
pub(crate) mod readiness;
mod recover;
mod reports;
pub(crate) mod service;

use std::{collections::BTreeMap, path::Path, sync::Arc, time::Duration};

use common::{
    env::Env,
    http::{Answer, Page, Readiness},
    logging::LogFormat,
    shutdown::Shutdown,
};
use futures::future::BoxFuture;
use net::{
    Endpoint,
    protection::{Afterwards, Principals},
};
use role::{Addresses, Audience, DataDisk, KeyStore, Reports, Role, Running, StartError, Starting};
use tokio::sync::watch;
use types::{
    access::Admission,
    id::{ClientId, ClusterId, NodeId},
    node::NodeKind,
    version::RoutingVersion,
};

pub use self::recover::{RecoverError, Recovered, Recovery, recover};
use self::{access_list::AccessList, heartbeat::Heartbeats, reports::ToLeader, service::NetPeers};
use crate::{
    config::MgmtdConfig,
    manager::{FirstAccess, Manager, ManagerTimes, bootstrap::Bootstrap, keeper},
    raft::{
        RaftMember, RaftStartError, leadership,
        leadership::Leadership,
        membership::{Membership, MembershipError},
    },
    state::cluster::Cluster,
};

/// Why a manager does not start.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The configuration, the data directory or an address cannot be used.
    #[error(transparent)]
    Start(#[from] StartError),
    /// Files are missing in the data directory.
    #[error(transparent)]
    Membership(#[from] MembershipError),
    /// The log cannot be read, or openraft does not start.
    #[error(transparent)]
    Raft(#[from] RaftStartError),
}

impl Role for MgmtdConfig {
    const NAME: &'static str = "mgmtd";
    const DESCRIPTION: &'static str = "the manager";
    const FORMAT: u32 = 6;
    const LIVE_KEYS: &'static [&'static str] = &["jobs."];
    const START_KEYS: &'static [&'static str] = &[];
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
        self.checked_members().map(drop)
    }

    fn serve(
        self,
        env: Env,
        shutdown: Shutdown,
    ) -> BoxFuture<'static, Result<Running, ServeError>> {
        Box::pin(async move {
            let protection =
                KeyStore::new(&self.key, &self.data).protection(Afterwards::Encrypted)?;
            let mut transports = net::Transports::tcp().protected(Some(protection));
            // For the heartbeats of storage nodes (protocol M10).
            transports.threads = Some(common::env::IoThreads::new(1, 1));
            let endpoint = role::endpoint(&env, transports);
            serve_on(self, env, endpoint, shutdown).await
        })
    }
}

/// Starts a manager on an endpoint of the caller; returns once it listens.
///
/// # Errors
/// See `ServeError`.
pub fn serve_on(
    config: MgmtdConfig,
    env: Env,
    endpoint: Endpoint,
    shutdown: Shutdown,
) -> BoxFuture<'static, Result<Running, ServeError>> {
    Box::pin(async move {
        let mut members = config.checked_members()?;
        let own = NodeId(config.node_id);
        let keys = KeyStore::new(&config.key, &config.data);
        let first = first_list(&config, &endpoint, &keys, &mut members)?;
        let current_from = watch::Sender::new(None);
        let opened = role::open_data_dir::<MgmtdConfig>(&env, &config.data);
        let data = opened.await.map_err(StartError::from)?;
        let membership = Arc::new(Membership::open(&env, own, data)?);
        let process = ClientId(env.random_u128());
        let peers = NetPeers::new(
            endpoint.clone(),
            process,
            members.clone(),
            membership.clone(),
        );
        let peers = Arc::new(peers);
        let dir = membership.path();
        let member = RaftMember::start(&env, own, dir, peers.clone(), &config.raft).await?;
        let member = Arc::new(member);
        let times = ManagerTimes {
            leases: config.lease_times(),
            client_session: Duration::from_millis(config.client_session_ms),
            invitation: Duration::from_millis(config.invitation_ms),
            jobs: config.jobs,
        };
        let leadership = Leadership::new(config.leadership_time());
        let manager = Manager::new(
            &env,
            times,
            member.clone(),
            leadership.clone(),
            peers.clone(),
            membership.clone(),
            FirstAccess {
                principals: first.clone(),
                encryption: config.first_encryption(),
            },
        );
        let access = endpoint.protection().map(|protection| AccessList {
            env: env.clone(),
            protection: protection.clone(),
            first,
            configured: members.clone(),
            member: member.clone(),
            peers: peers.clone(),
            keys,
            current_from: current_from.subscribe(),
        });
        let parts = Parts {
            access,
            current_from,
            env,
            membership: membership.clone(),
            manager: Arc::new(manager),
            member: member.clone(),
            peers,
            leadership,
            shutdown,
        };
        match parts.start(&config, &endpoint, members).await {
            Ok(starting) => Ok(starting.run(async move { membership.close() })),
            Err(error) => {
                member.stop().await;
                membership.close();
                Err(error)
            }
        }
    })
}

/// The list according to the configuration. It is empty if the cluster was open at first. Adds the
/// key of this manager to its address in `members`.
fn first_list(
    config: &MgmtdConfig,
    endpoint: &Endpoint,
    keys: &KeyStore,
    members: &mut BTreeMap<NodeId, String>,
) -> Result<Principals, StartError> {
    let protection = endpoint.protection();
    let Some((protection, key)) = protection.and_then(|own| Some((own, own.own_key()?))) else {
        return Ok(Principals::new());
    };
    if let Some(address) = members.get_mut(&NodeId(config.node_id)) {
        *address = protection.address(address);
    }
    if keys.has_made_key()? {
        Ok(Principals::new())
    } else {
        config.first_principals(members, key)
    }
}

/// Checks that a manager has a key if its cluster is protected, and no configured key if its
/// cluster has no list.
fn check_protection(access: Option<&AccessList>, state: &Cluster) -> Result<(), StartError> {
    let has_key = access.is_some_and(|access| access.protection.own_key().is_some());
    let is_configured = access.is_some_and(|access| !access.first.is_empty());
    let has_list = !state.access.principals.is_empty();
    let is_protected = has_list && state.access.policy.admission == Admission::Listed;
    let reason = if is_protected && !has_key {
        "this manager belongs to a protected cluster: set `key` to the path of its key"
    } else if is_configured && !has_list && state.routing.cluster.is_some() {
        "this cluster is open: remove `key`, and run `penstock admin access start` to protect it"
    } else {
        return Ok(());
    };
    Err(StartError::Config {
        reason: reason.to_owned(),
    })
}

/// The parts of a manager.
struct Parts {
    access: Option<AccessList>,
    current_from: watch::Sender<Option<RoutingVersion>>,
    env: Env,
    membership: Arc<Membership>,
    manager: Arc<Manager>,
    member: Arc<RaftMember>,
    peers: Arc<NetPeers>,
    leadership: Leadership,
    shutdown: Shutdown,
}

impl Parts {
    /// Listens, and joins the group that the log names.
    async fn start(
        self,
        config: &MgmtdConfig,
        endpoint: &Endpoint,
        mut members: BTreeMap<NodeId, String>,
    ) -> Result<Starting, ServeError> {
        check_protection(self.access.as_ref(), &self.member.cluster())?;
        let is_initialized = self.member.is_initialized().await?;
        // Read before another manager can reach this one: an id that is there now is from an
        // earlier attempt to create the cluster.
        let cluster = self.membership.cluster();
        if is_initialized && cluster.is_none() {
            let path = self.membership.path().to_owned();
            return Err(MembershipError::LostId { path }.into());
        }
        let state = Readiness::default();
        state.not_ready("raft", "starting");
        let own = self.member.id();
        let addresses = Addresses {
            managers: &[],
            listen: &config.listen,
            // `listen` can be an address that others cannot use, such as 0.0.0.0.
            advertise: members.get(&own).map_or(&[], std::slice::from_ref),
            admin: &config.admin_listen,
            name: &config.name,
            pages: &self.pages(endpoint, &state),
        };
        if let Some(access) = &self.access {
            access.update(&self.member.cluster(), &Principals::new());
        }
        let direct = || service::routes(&self.manager, &self.member, &self.membership);
        let passing = pass_on::routes(&self.env, &self.manager, &self.member, endpoint, direct());
        let routes = direct()
            .merge(passing)
            .merge(service::survey_routes(&self.member, &self.peers));
        let mut starting = Starting::listen(
            &self.env,
            endpoint,
            addresses,
            Arc::new(routes),
            &state,
            &self.shutdown,
        )
        .await?;
        members.entry(own).or_insert_with(|| starting.address());
        self.manager.set_configured(members.clone());
        if !is_initialized && config.bootstrap {
            let cluster = cluster.unwrap_or_else(|| ClusterId(self.env.random_u128()));
            self.create_cluster(&mut starting, cluster, members);
        }
        starting.report(self.reports(endpoint));
        self.manager.events.lock().kept = Some(config.events_kept);
        self.start_tasks(&mut starting, state);
        Ok(starting)
    }

    fn reports(&self, endpoint: &Endpoint) -> Reports {
        let (scheduler, dir) = (self.manager.clone(), self.membership.path().to_owned());
        let to_leader = ToLeader::new(&self.env, &self.manager, &self.member, endpoint, dir);
        let reports = Reports::new(self.member.id(), NodeKind::Mgmtd, to_leader);
        reports.applying(move |config: MgmtdConfig| scheduler.set_job_settings(config.jobs))
    }

    /// The page and the metrics of the whole cluster. Only the leader has them. `/readyz` also
    /// requires that this manager has the log (protocol OP33).
    fn pages(&self, endpoint: &Endpoint, state: &Readiness) -> [Page; 3] {
        let (state, member, current_from) = (
            state.clone(),
            self.member.clone(),
            self.current_from.subscribe(),
        );
        let ready = move || {
            let mut reasons = state.reasons();
            if current_from
                .borrow()
                .is_none_or(|from| member.cluster().routing.version < from)
            {
                reasons.insert(
                    "log",
                    "this manager has not caught up with a leader yet".to_owned(),
                );
            }
            Answer::readiness(&reasons)
        };
        let (env, shown, counted) = (self.env.clone(), self.manager.clone(), self.manager.clone());
        let page =
            move |audience| Answer::html(page::page(shown.view().as_deref(), env.wall(), audience));
        let metrics = move |audience| {
            Answer::text(
                counted
                    .view()
                    .map(|view| view.metrics(audience))
                    .unwrap_or_default(),
            )
        };
        [
            Audience::page("/", endpoint, page),
            Audience::page("/metrics", endpoint, metrics),
            Page::new("/readyz", ready),
        ]
    }

    fn create_cluster(
        &self,
        starting: &mut Starting,
        cluster: ClusterId,
        members: BTreeMap<NodeId, String>,
    ) {
        let obstacle = self.manager.bootstrap_obstacle();
        *obstacle.lock() = Some("creating a new cluster".to_owned());
        let bootstrap = Bootstrap {
            env: self.env.clone(),
            membership: self.membership.clone(),
            member: self.member.clone(),
            peers: self.peers.clone(),
            members,
            cluster,
            obstacle,
        };
        let task = bootstrap.run(self.shutdown.signal());
        starting.add([self.env.spawn("mgmtd-bootstrap", task)]);
    }

    fn start_tasks(self, starting: &mut Starting, state: Readiness) {
        let (signal, disk) = (|| self.shutdown.signal(), DataDisk::default());
        let heartbeats = Heartbeats {
            env: self.env.clone(),
            manager: self.manager.clone(),
            member: self.member.clone(),
            peers: self.peers,
            terms: self.leadership.subscribe(),
            disk: disk.clone(),
            current_from: self.current_from,
            failures: 0,
            guess: None,
        };
        starting.start(disk.watch(&self.env, self.membership.path().to_owned()));
        let (manager, member) = (self.manager, self.member);
        let (env, leadership) = (&self.env, &self.leadership);
        if let Some(access) = self.access {
            let following = access.follow(self.shutdown.signal());
            starting.add([env.spawn("mgmtd-access", following)]);
        }
        let heartbeats = starting.heartbeats(member.id(), NodeKind::Mgmtd, Vec::new(), heartbeats);
        starting.spawn("mgmtd-heartbeat", heartbeats);
        let leading = leadership::keep(env.clone(), member.clone(), leadership.clone(), signal());
        starting.spawn("mgmtd-leadership", leading);
        let keeping = keeper::keep(env.clone(), manager.clone(), leadership.clone(), signal());
        starting.spawn("mgmtd-keeper", keeping);
        starting.spawn("mgmtd-scheduler", manager.clone().schedule(signal()));
        starting.spawn("mgmtd-yielding", manager.clone().yield_when_deaf(signal()));
        let updating = readiness::update(
            env.clone(),
            manager,
            member.clone(),
            leadership.clone(),
            state,
            signal(),
        );
        starting.spawn("mgmtd-readiness", updating);
        let (leadership, mut signal) = (leadership.clone(), signal());
        starting.spawn("mgmtd-end", async move {
            signal.wait().await;
            // Ends the requests that wait for a new map. The server waits for all requests.
            leadership.lose();
            member.stop().await;
        });
    }
}
