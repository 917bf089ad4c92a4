//! The start and the end of a server.
//!
//! Order of the start: the admin port, the port for requests, the background tasks.
//! Order of the end: the requests in progress are answered, the tasks end, the role closes its
//! data.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use common::{
    env::{Aborter, Env, Instant, Task},
    http::{self, Answer, Page, Readiness},
    shutdown::{Shutdown, ShutdownSignal},
    worker::{Worker, Workers},
};
use discovery::{MgmtdClient, Prober, RoutingCache};
use net::{Endpoint, Handler, Server, protection::Protection};
use tokio::sync::watch;
use types::{
    access::{PATH_SEPARATOR, host_of, without_key},
    claim::Claim,
    extension::Extensions,
    id::{BootId, DirectoryLockId, NodeId},
    node::NodeKind,
    rpc::mgmtd::Heartbeat,
    status::Status,
    version::{HeartbeatNumber, RoutingVersion},
};

use crate::{
    advertised::Finder,
    audience::Audience,
    claim::{Claimant, Claiming, Directory, NodeClaim},
    error::StartError,
    heartbeat::{self, Reporter},
    reports::Reports,
    running::Running,
};

#[cfg(test)]
mod tests;

/// How often a task that may be aborted is checked for its end.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// Where a server listens.
#[derive(Clone, Copy, Debug)]
pub struct Addresses<'a> {
    /// The address for requests.
    pub listen: &'a str,
    /// The addresses that other processes are told, or their networks. If this is empty, they are
    /// told the address on which the server listens.
    pub advertise: &'a [String],
    /// If it listens on all interfaces, that is the address from which it reaches these.
    pub managers: &'a [String],
    /// The address of the admin port.
    pub admin: &'a str,
    /// The name of the server for people; empty for that of the machine.
    pub name: &'a str,
    /// The pages of the role on that port.
    pub pages: &'a [Page],
}

/// A server that listens and whose background tasks are being started.
#[derive(Debug)]
pub struct Starting {
    env: Env,
    server: Server,
    advertised: watch::Receiver<String>,
    admin_address: SocketAddr,
    name: String,
    readiness: Readiness,
    workers: Workers,
    shutdown: Shutdown,
    tasks: Vec<Supervised>,
    task_limit: Option<Duration>,
    reports: Option<Reports>,
    claim: Option<NodeClaim>,
    endpoint: Endpoint,
    prober: Option<Prober>,
}

/// Adds to heartbeats which list of those who may connect the server uses, its present key, and
/// the results of its probes.
struct Confirming<R> {
    reporter: R,
    advertised: watch::Receiver<String>,
    prober: Option<Prober>,
    protection: Option<Protection>,
}

impl<R: Reporter> Reporter for Confirming<R> {
    fn report(&mut self, heartbeat: &mut Heartbeat) {
        let protection = self.protection.as_ref();
        heartbeat.principals = protection.map_or(RoutingVersion(0), Protection::version);
        heartbeat.addresses = vec![self.advertised.borrow().clone()];
        if let Some(protection) = protection {
            // The server may have got a key since the last heartbeat.
            for address in &mut heartbeat.addresses {
                *address = protection.address(address);
            }
        }
        heartbeat.probes = self.prober.iter().flat_map(Prober::report).collect();
        self.reporter.report(heartbeat);
    }

    fn send(
        &mut self,
        heartbeat: &Heartbeat,
        sent: Instant,
    ) -> impl Future<Output = Result<(), Status>> + Send {
        self.reporter.send(heartbeat, sent)
    }

    fn pause(&mut self, due: Instant) -> impl Future<Output = ()> + Send {
        self.reporter.pause(due)
    }
}

/// A task whose end is watched.
#[derive(Debug)]
struct Supervised {
    aborter: Aborter,
    /// Ends after the task.
    supervisor: Task<()>,
}

impl Starting {
    /// Opens the admin port and the port for requests. The caller must have registered in
    /// `readiness` what is not ready yet.
    ///
    /// # Errors
    /// `Admin`, `Listen`, and `Config` for wrong addresses.
    pub async fn listen(
        env: &Env,
        endpoint: &Endpoint,
        addresses: Addresses<'_>,
        handler: Arc<dyn Handler>,
        readiness: &Readiness,
        shutdown: &Shutdown,
    ) -> Result<Self, StartError> {
        let workers = Workers::default();
        let admin = serve_admin(
            env,
            endpoint,
            addresses,
            readiness,
            &workers,
            shutdown.signal(),
        );
        let (admin_address, admin) = admin.await.map_err(|source| StartError::Admin {
            address: addresses.admin.to_owned(),
            source,
        })?;
        let server = endpoint
            .serve(addresses.listen, handler, shutdown.signal())
            .await?;
        let finder = Finder {
            entries: addresses.advertise.to_vec(),
            listen: without_key(&server.address()).to_owned(),
            managers: addresses.managers.to_vec(),
        };
        let first = finder
            .find("")
            .map_err(|reason| StartError::Config { reason })?;
        if first.contains(PATH_SEPARATOR)
            && endpoint
                .protection()
                .and_then(Protection::own_key)
                .is_none()
        {
            let reason = "only a key shows that several addresses lead to the same server; advertise one, or protect the cluster first: penstock admin access start --help".to_owned();
            return Err(StartError::Config { reason });
        }
        let (found, advertised) = watch::channel(first);
        let mut starting = Self {
            env: env.clone(),
            server,
            advertised,
            admin_address,
            name: match addresses.name {
                "" => common::text::host_name(),
                name => name.to_owned(),
            },
            readiness: readiness.clone(),
            workers,
            shutdown: shutdown.clone(),
            tasks: Vec::new(),
            task_limit: None,
            endpoint: endpoint.clone(),
            prober: None,
            reports: None,
            claim: None,
        };
        starting.add([admin]);
        if finder.can_change() {
            let (following, mut end) = (finder.follow(env.clone(), found), shutdown.signal());
            starting.spawn("addresses", async move {
                tokio::select! {
                    () = following => {}
                    () = end.wait() => {}
                }
            });
        }
        Ok(starting)
    }

    /// The address for requests, with the port that was chosen for port 0.
    pub fn address(&self) -> String {
        self.server.address()
    }

    /// The address for other processes, without the key.
    pub fn advertised(&self) -> watch::Receiver<String> {
        self.advertised.clone()
    }

    /// Triggering this ends the server.
    pub fn shutdown(&self) -> &Shutdown {
        &self.shutdown
    }

    /// The list for `/workers`, for workers that start later.
    pub fn workers(&self) -> &Workers {
        &self.workers
    }

    /// Sets the reports that the server sends if it runs as a process.
    pub fn report(&mut self, mut reports: Reports) {
        reports.details.name.clone_from(&self.name);
        reports.details.admin_address = if self.admin_address.ip().is_unspecified() {
            format!(
                "{}:{}",
                host_of(&self.advertised.borrow()),
                self.admin_address.port()
            )
        } else {
            self.admin_address.to_string()
        };
        self.reports = Some(reports);
    }

    /// Aborts tasks that have not ended this long after the last request. Every task of the role
    /// must tolerate this.
    pub fn limit_tasks(&mut self, limit: Duration) {
        self.task_limit = Some(limit);
    }

    /// Starts a task that the server needs until shutdown. If it ends earlier, the server shuts
    /// down, because it could not work correctly any more.
    pub fn spawn(&mut self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.supervise(self.env.spawn(name, task), true);
    }

    /// Starts a background worker. If it panics, the server shuts down.
    pub fn start(&mut self, worker: impl Worker) {
        let task = self
            .workers
            .start(&self.env, self.shutdown.signal(), worker);
        self.supervise(task, false);
    }

    /// Waits for these tasks as well when the server ends. If one of them panics, the server shuts
    /// down.
    pub fn add(&mut self, tasks: impl IntoIterator<Item = Task<()>>) {
        for task in tasks {
            self.supervise(task, false);
        }
    }

    /// Shuts the server down if the task panics, or if it ends early although it
    /// `runs_until_shutdown`.
    fn supervise(&mut self, task: Task<()>, runs_until_shutdown: bool) {
        let (name, aborter, shutdown) = (task.name(), task.aborter(), self.shutdown.clone());
        let supervisor = self.env.spawn("supervisor", async move {
            // The panic hook has logged a panic.
            let has_panicked = task.join().await.is_none();
            if (has_panicked || runs_until_shutdown) && !shutdown.signal().is_triggered() {
                tracing::error!(
                    task = name,
                    "a task ended unexpectedly; this server shuts down"
                );
                shutdown.trigger();
            }
        });
        self.tasks.push(Supervised {
            aborter,
            supervisor,
        });
    }

    /// Prepares the claim of the node id. The server shuts down when it finds that another process
    /// has the id.
    pub fn claim(
        &mut self,
        node: NodeId,
        kind: NodeKind,
        directory: Directory,
        mgmtd: &MgmtdClient,
        routing: &RoutingCache,
    ) -> NodeClaim {
        let boot = BootId(self.env.random_u64());
        let claim = Claim {
            cluster: None,
            node,
            kind,
            boot,
            lock: directory.lock.unwrap_or(DirectoryLockId(boot.0.into())),
            replaces: None,
        };
        let handle = NodeClaim::new(boot, directory, self.shutdown.signal());
        let claiming = Claiming {
            env: self.env.clone(),
            claimant: Claimant::new(claim),
            handle: handle.clone(),
            mgmtd: mgmtd.clone(),
            routing: routing.clone(),
            readiness: self.readiness.clone(),
        };
        self.spawn("claim", claiming.run(self.shutdown.clone()));
        self.claim.insert(handle).clone()
    }

    /// Starts to probe the other servers. Heartbeats that begin later carry the results.
    pub fn probe(&mut self, node: NodeId, routing: &RoutingCache) -> Prober {
        let prober = Prober::new(&self.env, &self.endpoint, routing);
        self.spawn(
            "probes",
            prober.clone().run(Some(node), self.shutdown.signal()),
        );
        self.prober.insert(prober).clone()
    }

    /// Sends the heartbeats of this node; for `spawn`. After `claim`, they begin when the server
    /// has the id.
    pub fn heartbeats<R: Reporter>(
        &self,
        node: NodeId,
        kind: NodeKind,
        tags: Vec<String>,
        reporter: R,
    ) -> impl Future<Output = ()> + Send + use<R> {
        let first = Heartbeat {
            node,
            kind,
            boot: self
                .claim
                .as_ref()
                .map_or_else(|| BootId(self.env.random_u64()), NodeClaim::boot),
            number: HeartbeatNumber(0),
            addresses: Vec::new(),
            tags,
            disks: Vec::new(),
            targets: Vec::new(),
            routing_version: RoutingVersion(0),
            resyncs: Vec::new(),
            probes: Vec::new(),
            cluster: None,
            principals: RoutingVersion(0),
            deleted: Vec::new(),
            changes_since: None,
            digests: Vec::new(),
            extensions: Extensions::NONE,
        };
        let reporter = Confirming {
            advertised: self.advertised(),
            reporter,
            protection: self.endpoint.protection().cloned(),
            prober: self.prober.clone(),
        };
        heartbeat::run(
            self.env.clone(),
            first,
            reporter,
            self.claim.clone(),
            self.shutdown.signal(),
        )
    }

    /// Lets the server run until shutdown. `close` runs last, when all tasks have ended. It must
    /// tolerate requests that still use the role's data: those that take longer than `drain_ms_max`
    /// after the shutdown.
    pub fn run(self, close: impl Future<Output = ()> + Send + 'static) -> Running {
        let (address, admin_address) = (self.server.address(), self.admin_address);
        tracing::info!(address, %admin_address, "listening");
        let env = self.env.clone();
        let done = async move {
            self.server.join().await;
            end_tasks(&self.env, self.tasks, self.task_limit).await;
            close.await;
        };
        Running {
            address,
            admin_address,
            readiness: self.readiness,
            workers: self.workers,
            done: env.spawn("server", done),
            leaving: None,
            reports: self.reports.map(|reports| Reports {
                prober: self.prober,
                ..reports
            }),
            claim: self.claim,
        }
    }
}

async fn end_tasks(env: &Env, tasks: Vec<Supervised>, limit: Option<Duration>) {
    let deadline = limit.map(|limit| env.now() + limit);
    for Supervised {
        aborter,
        supervisor,
    } in tasks
    {
        if let Some(deadline) = deadline {
            while !supervisor.is_finished() && env.now() < deadline {
                env.sleep(CHECK_INTERVAL).await;
            }
            aborter.abort();
        }
        let _ended = supervisor.join().await;
    }
}

async fn serve_admin(
    env: &Env,
    endpoint: &Endpoint,
    addresses: Addresses<'_>,
    readiness: &Readiness,
    workers: &Workers,
    shutdown: ShutdownSignal,
) -> io::Result<(SocketAddr, Task<()>)> {
    let listen = addresses
        .admin
        .parse()
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
    let workers = workers.clone();
    let mut pages = addresses.pages.to_vec();
    pages.push(Audience::page("/workers", endpoint, move |audience| {
        // The status of a worker can quote an error about a file.
        Answer::text(match audience {
            Audience::Operator => workers.page(),
            Audience::Public => {
                "this page needs the token that `penstock status` prints: /workers?token=TOKEN\n"
                    .to_owned()
            }
        })
    }));
    let own = addresses
        .advertise
        .iter()
        .map(String::as_str)
        .chain([addresses.listen]);
    let names = own.map(host_of).chain([addresses.name]).map(str::to_owned);
    http::serve(
        env,
        listen,
        names.collect(),
        readiness.clone(),
        pages,
        shutdown,
    )
    .await
}
