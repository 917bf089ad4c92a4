//! A server claims its node id before it serves, and ends if another process has it
//! (protocol M13, M14).

use std::{
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
    time::Duration,
};

use common::{
    data_dir,
    env::Env,
    http::Readiness,
    shutdown::{Shutdown, ShutdownSignal},
};
use discovery::{MgmtdClient, RoutingCache};
use tokio::sync::{Notify, watch};
use types::{
    claim::ClaimReply,
    id::{BootId, DirectoryLockId},
    rpc::mgmtd::ClaimNode,
    status::{Status, StatusCode},
};

pub use self::claimant::{ClaimStep, Claimant};
use crate::error::StartError;

mod claimant;

/// The file that keeps a server from starting. Otherwise its service manager would restart it until
/// it gets the id, with old data.
const MARK: &str = "DUPLICATE";
/// The timeout of one request, in which several managers may be asked.
const LIMIT: Duration = Duration::from_secs(4);
/// How long one manager may take to answer.
const ATTEMPT: Duration = Duration::from_millis(500);
/// The pause between claims while the id is taken.
const TAKEN_PAUSE: Duration = Duration::from_millis(200);
/// The pause between claims while the node is not in the map.
const POSTPONED_PAUSE: Duration = Duration::from_secs(2);

/// What a claim needs to know about the data directory of a server.
#[derive(Clone, Debug)]
pub struct Directory {
    pub(crate) lock: Option<DirectoryLockId>,
    /// Where to write `MARK`, if the data can become old.
    path: Option<PathBuf>,
}

impl Directory {
    /// For a server that does no harm if it starts with an old directory.
    pub fn without_data(lock: Option<DirectoryLockId>) -> Self {
        Self { lock, path: None }
    }

    /// For a server whose data becomes old while another process has its id. A storage node can run
    /// without the `lock`.
    ///
    /// # Errors
    /// `Duplicate` if that has happened.
    pub fn with_data(path: &Path, lock: Option<DirectoryLockId>) -> Result<Self, StartError> {
        let (mark, path) = (path.join(MARK), Some(path.to_owned()));
        if mark.exists() {
            Err(StartError::Duplicate { mark })
        } else {
            Ok(Self { lock, path })
        }
    }
}

/// Tells whether a server may use its node id. Cheap to clone.
#[derive(Clone, Debug)]
pub struct NodeClaim(Arc<Signals>);

#[derive(Debug)]
struct Signals {
    boot: BootId,
    /// The first claim waits for this, so that a server can check its data first.
    wanted: Notify,
    may_serve: watch::Sender<bool>,
    heartbeat_accepted: Notify,
    heartbeat_stale: Notify,
    end: ShutdownSignal,
    directory: Directory,
    /// The message, when another process has the id.
    lost: OnceLock<String>,
}

impl NodeClaim {
    pub(crate) fn new(boot: BootId, directory: Directory, end: ShutdownSignal) -> Self {
        Self(Arc::new(Signals {
            boot,
            wanted: Notify::new(),
            may_serve: watch::Sender::new(false),
            heartbeat_accepted: Notify::new(),
            heartbeat_stale: Notify::new(),
            end,
            directory,
            lost: OnceLock::new(),
        }))
    }

    /// Claims the id, unless that was done, and waits until the server may serve. Returns false if
    /// it ends earlier.
    pub async fn acquire(&self) -> bool {
        self.0.wanted.notify_one();
        let (mut may_serve, mut end) = (self.0.may_serve.subscribe(), self.0.end.clone());
        tokio::select! {
            biased;
            () = end.wait() => false,
            found = may_serve.wait_for(|may| *may) => found.is_ok(),
        }
    }

    /// Marks the directory if its data may be old now. Returns false if that has failed, so that
    /// the server must not be restarted.
    pub(crate) async fn mark_if_lost(&self, env: &Env) -> bool {
        let Some((reason, path)) = self
            .0
            .lost
            .get()
            .cloned()
            .zip(self.0.directory.path.clone())
        else {
            return true;
        };
        let mark = move || data_dir::write_into(&path, MARK, (reason + "\n").as_bytes());
        let written = env.blocking(mark).await;
        if let Err(error) = &written {
            tracing::error!(%error, "cannot write the file {MARK}; this process stays idle instead of ending, so that it is not restarted");
        }
        written.is_ok()
    }

    pub(crate) fn boot(&self) -> BootId {
        self.0.boot
    }

    pub(crate) fn note_heartbeat(&self, answer: &Result<(), Status>) {
        match answer.as_ref().map_err(|status| status.code) {
            Ok(()) => self.0.heartbeat_accepted.notify_one(),
            Err(StatusCode::StaleHeartbeat) => self.0.heartbeat_stale.notify_one(),
            Err(_) => {}
        }
    }
}

/// The task that sends the claims.
pub(crate) struct Claiming {
    pub(crate) env: Env,
    pub(crate) claimant: Claimant,
    pub(crate) handle: NodeClaim,
    pub(crate) mgmtd: MgmtdClient,
    pub(crate) routing: RoutingCache,
    pub(crate) readiness: Readiness,
}

impl Claiming {
    pub(crate) async fn run(mut self, shutdown: Shutdown) {
        let mut end = shutdown.signal();
        tokio::select! {
            biased;
            () = end.wait() => return,
            () = self.until_lost() => {}
        }
        let node = self.claimant.claim.node;
        let map = self.routing.current();
        let hosts = map.nodes.get(&node).map(|it| it.hosts());
        let reason = format!(
            "another process has the id of node {node}; give each server a `node_id` and a data directory of its own"
        );
        tracing::error!(address_in_map = hosts, "this server stops: {reason}");
        self.handle.0.lost.get_or_init(|| reason);
        shutdown.trigger();
    }

    async fn until_lost(&mut self) {
        let signals = self.handle.0.clone();
        signals.wanted.notified().await;
        loop {
            let reply = self.ask().await;
            match self.claimant.take(reply) {
                ClaimStep::End => return,
                ClaimStep::Repeat => {}
                ClaimStep::Wait => {
                    self.explain(
                        "waiting to see whether the previous process of this node still runs"
                            .to_owned(),
                    );
                    self.env.sleep(TAKEN_PAUSE).await;
                }
                ClaimStep::Hold(since) => {
                    // Older maps describe the targets of the previous process.
                    let mut map = self.routing.current();
                    while map.version < since {
                        map = self
                            .routing
                            .refresh(map.version, self.env.now() + LIMIT)
                            .await;
                    }
                    signals.may_serve.send_replace(true);
                    signals.heartbeat_stale.notified().await;
                }
                ClaimStep::Serve => {
                    let is_repeated = signals.may_serve.send_replace(true);
                    let is_due = async {
                        if is_repeated {
                            self.env.sleep(POSTPONED_PAUSE).await;
                        }
                        signals.heartbeat_accepted.notified().await;
                    };
                    tokio::select! {
                        biased;
                        () = is_due => {}
                        () = signals.heartbeat_stale.notified() => {}
                    }
                }
            }
        }
    }

    async fn ask(&mut self) -> ClaimReply {
        loop {
            self.claimant.claim.cluster = self.routing.current().cluster;
            let (claim, deadline) = (&self.claimant.claim, self.env.now() + LIMIT);
            match self
                .mgmtd
                .call_within::<ClaimNode>(claim, deadline, ATTEMPT)
                .await
            {
                Ok(reply) => return reply,
                Err(status) => self.explain(format!(
                    "the managers have not granted the node id: {status}"
                )),
            }
            self.env.sleep(TAKEN_PAUSE).await;
        }
    }

    /// Says why the server does not serve yet. Later the heartbeats keep this condition current.
    fn explain(&self, reason: String) {
        if !*self.handle.0.may_serve.borrow() {
            self.readiness.not_ready("mgmtd", reason);
        }
    }
}
