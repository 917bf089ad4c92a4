//! Everything that a client process uses: its network endpoint, the routing map, the namespace, the
//! chunks, and its session.
//!
//! The session tells the manager that this client is alive (protocol M7). After it has expired, the
//! metadata servers end the client's write sessions.

use std::{path::PathBuf, sync::atomic::Ordering, time::Duration};

use common::{
    buf::BufPool,
    config::memory::scaled,
    env::{Env, Instant},
    shutdown::ShutdownSignal,
    worker::{Next, Worker, Workers},
};
use discovery::{ClusterConfig, MgmtdClient, RoutingCache};
use futures::future::BoxFuture;
use handover::{Counter, Handover, Kind, monotonic_ns};
use net::{
    Endpoint, NetConfig, Transports,
    protection::{Afterwards, Protection},
};
use types::{
    id::ClientId,
    rpc::mgmtd::{EndClientSession, ExtendClientSession},
    session::ClientSession,
    status::{Status, StatusCode},
    timeouts::SESSION_RENEWAL,
    version::RoutingVersion,
};

use crate::{
    key_watch::KeyWatch,
    leases::MetaLeases,
    meta::MetaClient,
    storage::{StorageClient, StorageOptions},
    usage::{Reporter, Usage},
};

/// The most unused buffers that are kept for a while after a burst, such as the save of a
/// checkpoint.
const BURST_BYTES_MAX: usize = 512 << 20;
/// Pause after a failed renewal, so that several attempts fit into the 60 s of a session.
const RENEW_AGAIN: Duration = Duration::from_secs(2);
/// The time between two renewals while an operator watches the load.
const RENEW_WATCHED: Duration = Duration::from_secs(2);
/// How long the manager may take to end a session.
const END_LIMIT: Duration = Duration::from_secs(2);

/// Options of a client.
#[derive(Clone, Debug)]
pub struct ClientOptions {
    /// How the manager describes this client to operators: host, program, mount point.
    pub description: String,
    /// Where it is mounted, for operators; empty if it is no mount.
    pub mount_point: String,
    /// How long the manager may take to send the first map.
    pub connect_limit: Duration,
    /// Unused buffers that are kept for later reads and writes, in bytes. After a burst, 16 times
    /// as much is kept for up to a minute.
    pub free_buffer_bytes: usize,
    /// The available transports.
    pub transports: Transports,
    /// Limits of the network.
    pub net: NetConfig,
    /// Time limits of reads and writes.
    pub storage: StorageOptions,
    /// What the previous process has left behind, and what it leaves to the next process. Both are
    /// the same client for the cluster.
    pub handover: Handover,
    /// The cluster file. A client without a key uses one that appears there later (protocol AU19).
    pub cluster_file: Option<PathBuf>,
    /// The client opens no session at the manager, so the key of a viewer is enough. It must not
    /// open or lock files.
    pub only_views: bool,
}

impl Default for ClientOptions {
    fn default() -> Self {
        Self {
            description: String::from("client"),
            mount_point: String::new(),
            connect_limit: Duration::from_secs(30),
            free_buffer_bytes: scaled(32 << 20).max(4 << 20),
            transports: Transports::automatic(),
            net: NetConfig::for_this_host(),
            storage: StorageOptions::default(),
            handover: Handover::default(),
            cluster_file: None,
            only_views: false,
        }
    }
}

/// A process's access to a cluster: to its map, its namespace and its chunks. Cheap to clone;
/// clones share everything.
#[derive(Clone, Debug)]
pub struct Client {
    /// The clock and randomness of the process.
    pub env: Env,
    /// Its network endpoint.
    pub endpoint: Endpoint,
    /// Requests to the managers.
    pub mgmtd: MgmtdClient,
    /// The routing map.
    pub routing: RoutingCache,
    /// The namespace.
    pub meta: MetaClient,
    /// The chunks.
    pub storage: StorageClient,
    /// What may be used again without asking. A program that wants this calls `MetaLeases::follow`.
    pub leases: MetaLeases,
    /// The id of this client, which is random.
    pub id: ClientId,
    /// What it leaves to the next process.
    pub handover: Handover,
    /// What its programs ask for.
    pub usage: Usage,
}

impl Client {
    /// Connects to a cluster: opens a session, which is renewed until shutdown, and waits for a
    /// first map.
    ///
    /// # Errors
    /// When no manager has sent a map within `options.connect_limit`.
    pub fn connect<'a>(
        env: &'a Env,
        config: ClusterConfig,
        options: ClientOptions,
        shutdown: ShutdownSignal,
    ) -> BoxFuture<'a, Result<Self, Status>> {
        Box::pin(async move {
            let buffers = buffers(env, &options, &shutdown)?;
            let (handover, is_simulated) = (options.handover, options.transports.mem.is_some());
            let transports = protected(options.transports, &config)?;
            let endpoint = Endpoint::new(env, transports, buffers, options.net);
            let id = own_id(&handover, &endpoint);
            let mgmtd = MgmtdClient::new(env, endpoint.clone(), config.mgmtd, id);
            let routing = RoutingCache::new(env, mgmtd.clone());
            let (network, map) = (endpoint.clone(), routing.clone());
            let meta = MetaClient::continuing(env, network, map, id, &handover);
            let deadline = env.now() + options.connect_limit;
            let session = ClientSession {
                client: id,
                description: options.description,
            };
            let renewals = Renewals {
                env: env.clone(),
                mgmtd: mgmtd.clone(),
                meta: meta.clone(),
                handover: handover.clone(),
            };
            renewals.resume();
            if !options.only_views {
                renewals.renew(&session, deadline).await?;
            }
            // In this order, so that the whole map is fetched only once.
            first_map(env, &routing, deadline).await?;
            let _watch = routing.start(shutdown.clone());
            if let Some(file) = options
                .cluster_file
                .clone()
                .filter(|_| config.key.0.is_none())
            {
                let watch = KeyWatch::new(env, file, &session, &endpoint, &mgmtd, &routing);
                let _watch = Workers::default().start(env, shutdown.clone(), watch);
            }
            let usage = Usage::default();
            if !options.only_views {
                // A report depends on the machine, and a simulation must not.
                let reporter = (!is_simulated).then(|| {
                    Reporter::start(env, &usage, &mgmtd, &meta, &routing, shutdown.clone())
                        .of(options.mount_point, options.cluster_file)
                });
                let renewal = SessionRenewal::new(renewals, session, reporter);
                let _renewal = Workers::default().start(env, shutdown.clone(), renewal);
            }
            // Of its own, because the numbers of the previous process's updates are not known.
            let updates = endpoint.new_client_id();
            let only_views = options.only_views;
            let options = StorageOptions {
                handover: handover.clone(),
                capabilities: Some(meta.clone()),
                ..options.storage
            };
            let (network, map) = (endpoint.clone(), routing.clone());
            let storage = StorageClient::new(env, network, map, updates, options);
            let client = Self {
                env: env.clone(),
                endpoint,
                mgmtd,
                routing,
                meta,
                storage,
                leases: MetaLeases::new(env).kept_in(&handover),
                id,
                handover,
                usage,
            };
            if !only_views {
                crate::waits::start(&client, shutdown);
            }
            Ok(client)
        })
    }

    /// Ends the session, so that other clients do not wait until it expires. The client must not be
    /// used afterwards.
    pub fn end_session<'a>(&'a self) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let deadline = self.env.now() + END_LIMIT;
            let ended = self.mgmtd.call::<EndClientSession>(&self.id, deadline);
            if let Err(status) = ended.await {
                tracing::info!(%status, "the session was not ended; it will expire");
            }
        })
    }
}

fn buffers(env: &Env, options: &ClientOptions, end: &ShutdownSignal) -> Result<BufPool, Status> {
    let (handover, free_bytes) = (&options.handover, options.free_buffer_bytes);
    let buffers = if handover.is_kept() {
        // The next process needs them, whatever the transports need.
        BufPool::shared(free_bytes)
    } else {
        options.transports.buffers(free_bytes)
    };
    if handover.is_kept() && handover.set_buffers(&buffers).is_none() {
        let message = "the system refuses memory that other processes can use; is there a limit for the size of files (ulimit -f)?";
        return Err(Status::new(StatusCode::Internal, message));
    }
    buffers.keep_bursts(scaled(BURST_BYTES_MAX).min(16 * free_bytes));
    buffers.free_old_until(env, end.clone());
    Ok(buffers)
}

/// The id of the previous process, or a new one.
fn own_id(handover: &Handover, endpoint: &Endpoint) -> ClientId {
    let (id, kept) = match handover.found::<ClientId>(Kind::Process).pop() {
        Some(found) => (found.content, found.kept),
        None => {
            let id = endpoint.new_client_id();
            (id, handover.keep(Kind::Process, &id))
        }
    };
    kept.leave();
    id
}

/// Adds the key of a client to its transports. A client of real servers that has none can get one
/// later.
fn protected(transports: Transports, config: &ClusterConfig) -> Result<Transports, Status> {
    let later = || {
        transports
            .mem
            .is_none()
            .then(|| Protection::without_key(Afterwards::Plain))
    };
    let protection = config.protection()?.or_else(later);
    Ok(transports.protected(protection))
}

async fn first_map(env: &Env, routing: &RoutingCache, deadline: Instant) -> Result<(), Status> {
    while env.now() < deadline {
        let until = deadline.min(env.now() + Duration::from_secs(1));
        if routing.refresh(RoutingVersion(0), until).await.version > RoutingVersion(0) {
            return Ok(());
        }
    }
    Err(Status::new(
        StatusCode::Unreachable,
        "no manager has sent a routing map in time",
    ))
}

/// Renews the session, and notes when, so that the next process knows whether the locks of this
/// client still exist.
struct Renewals {
    env: Env,
    mgmtd: MgmtdClient,
    /// Gets the grant that each reply contains.
    meta: MetaClient,
    handover: Handover,
}

impl Renewals {
    /// Takes over what the previous process has noted.
    fn resume(&self) {
        let counter = |counter| {
            let counter = self.handover.counter(counter);
            counter.map_or(0, |counter| counter.load(Ordering::Relaxed))
        };
        let (renewed, losses) = (
            counter(Counter::SessionRenewed),
            counter(Counter::SessionLosses),
        );
        if renewed > 0 {
            let age = Duration::from_nanos(monotonic_ns().saturating_sub(renewed));
            let renewed = self.env.now_with_suspends().checked_sub(age);
            self.mgmtd.session().resume(renewed, losses);
        }
    }

    async fn renew(&self, session: &ClientSession, deadline: Instant) -> Result<(), Status> {
        let (sent, clock) = (self.env.now_with_suspends(), monotonic_ns());
        let renewed = self.mgmtd.call::<ExtendClientSession>(session, deadline);
        let renewed = renewed.await;
        self.meta.note_renewal(renewed.as_ref().err());
        self.meta.granted().set_grant(renewed?);
        self.mgmtd.session().renewed(sent);
        let Some(losses) = self.mgmtd.session().to_keep() else {
            return Ok(());
        };
        for (counter, value) in [
            (Counter::SessionLosses, losses),
            (Counter::SessionRenewed, clock),
        ] {
            if let Some(counter) = self.handover.counter(counter) {
                counter.store(value, Ordering::Release);
            }
        }
        Ok(())
    }
}

/// Renews the session again and again.
struct SessionRenewal {
    renewals: Renewals,
    session: ClientSession,
    reporter: Option<Reporter>,
    failures: u64,
}

impl SessionRenewal {
    fn new(renewals: Renewals, session: ClientSession, reporter: Option<Reporter>) -> Self {
        Self {
            renewals,
            session,
            reporter,
            failures: 0,
        }
    }
}

impl Worker for SessionRenewal {
    fn name(&self) -> &'static str {
        "session-renewal"
    }

    async fn step(&mut self) -> Next {
        let deadline = self.renewals.env.now() + SESSION_RENEWAL;
        match self.renewals.renew(&self.session, deadline).await {
            Ok(()) => {
                self.failures = 0;
                let is_watched = match &mut self.reporter {
                    Some(reporter) => reporter.report(self.session.client).await,
                    None => false,
                };

                let rest = deadline.saturating_duration_since(self.renewals.env.now());
                Next::Wait(if is_watched {
                    rest.min(RENEW_WATCHED)
                } else {
                    rest
                })
            }
            Err(status) if status.code == StatusCode::Evicted => {
                tracing::error!(%status, "all operations fail from now on");
                Next::Done
            }
            Err(status) => {
                self.failures += 1;
                tracing::warn!(%status, failures = self.failures, "cannot renew the session");
                Next::Wait(RENEW_AGAIN)
            }
        }
    }

    fn status(&self) -> String {
        match self.failures {
            0 => String::from("renewed"),
            failures => format!("{failures} renewals in a row failed"),
        }
    }
}

/// The user and the groups of this process.
pub fn user_of_process() -> types::user::Identity {
    // The kernel returns an error only for invalid arguments.
    let groups = rustix::process::getgroups().unwrap_or_default();
    types::user::Identity {
        uid: rustix::process::geteuid().as_raw(),
        gid: rustix::process::getegid().as_raw(),
        groups: types::user::Groups::Known(
            groups.into_iter().map(|group| group.as_raw()).collect(),
        ),
    }
}
