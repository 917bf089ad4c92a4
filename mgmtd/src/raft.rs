//! The manager group: one log of commands that a majority of its one, three or five members agrees
//! on.
//!
//! This is the only module that uses openraft. The rest of the crate sees commands, the state that
//! they lead to, and the leader. `log_store` stores votes and entries; they are synced before any
//! other member learns of them. `snapshot_store` stores the state after some entry, so that older
//! entries can be removed. The state itself is in memory. At the start it is rebuilt from both.

use std::{collections::BTreeMap, fmt, io, path::Path, sync::Arc, time::Duration};

use common::{
    collect::CollectTree as _,
    env::{Env, Instant},
    sync::Mutex,
};
use openraft::{
    BasicNode, Config, ReadPolicy, ServerState, SnapshotPolicy,
    async_runtime::WatchReceiver as _,
    errors::{InitializeError, RaftError},
    impls::leader_id_adv::LeaderId,
    type_config::alias,
};
use tokio::sync::watch;
use types::{
    id::NodeId,
    routing::RoutingInfo,
    routing_delta::RoutingDelta,
    status::{Detail, Status, StatusCode},
    version::RoutingVersion,
};

use crate::{
    config::RaftTimes,
    leader::history::History,
    raft::{
        inbox::Inbox, log_store::LogStore, network::Network, snapshot_store::SnapshotStore,
        state_machine::StateMachine,
    },
    state::{
        cluster::Cluster,
        command::{Command, Outcome},
    },
};

#[cfg(fuzzing)]
pub mod fuzzing;
mod guard;
#[cfg(test)]
mod hostile;
mod inbox;
pub(crate) mod leadership;
mod log_file;
mod log_store;
mod members;
pub(crate) mod membership;
mod network;
pub(crate) mod offline;
mod runtime;
mod snapshot_store;
mod state_machine;
#[cfg(test)]
mod suite;
#[cfg(test)]
mod tests;

pub(crate) use members::Members;
pub(crate) use network::{CONNECT_LIMIT, Peer, Peers, RaftMethod, merge_addresses};
pub use runtime::fix_randomness;

openraft::declare_raft_types!(
    /// The types that openraft uses here.
    pub(crate) TypeConfig:
        D = Command,
        R = Outcome,
        NodeId = u64,
        Node = BasicNode,
        AsyncRuntime = runtime::Runtime,
);

type Raft = openraft::Raft<TypeConfig, StateMachine>;
type LogId = alias::LogIdOf<TypeConfig>;
type Vote = alias::VoteOf<TypeConfig>;
type Entry = alias::EntryOf<TypeConfig>;
type Snapshot = alias::SnapshotOf<TypeConfig, Vec<u8>>;

/// openraft needs this for its log messages. A whole command would be too long for them.
impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a command")
    }
}

/// Why a member does not start.
#[derive(Debug, thiserror::Error)]
pub enum RaftStartError {
    /// A file of the log or the snapshot cannot be read or written.
    #[error("cannot open the manager's log: {source}")]
    Log {
        /// The error, with the name of the file.
        #[from]
        source: io::Error,
    },
    /// openraft does not start.
    #[error("cannot start the Raft member of this manager: {reason}")]
    Core {
        /// The error of openraft.
        reason: String,
    },
}

/// A term of the group. A term has at most one leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Term(pub(crate) u64);

/// This process as a member of the group.
pub(crate) struct RaftMember {
    env: Env,
    id: NodeId,
    raft: Raft,
    /// A leader that was not heard for this long counts as lost.
    silence_max: Duration,
    inbox: Inbox,
    network: Network,
    cluster: watch::Receiver<Arc<Cluster>>,
    history: Arc<Mutex<History>>,
}

impl RaftMember {
    /// Opens the log in `dir` and joins the group that the log names. `initialize` creates a group.
    ///
    /// # Errors
    /// See `RaftStartError`.
    pub(crate) async fn start(
        env: &Env,
        id: NodeId,
        dir: &Path,
        peers: Arc<dyn Peers>,
        times: &RaftTimes,
    ) -> Result<Self, RaftStartError> {
        let snapshots = SnapshotStore::open(env, dir).await?;
        let state_machine = StateMachine::open(snapshots).await?;
        let cluster = state_machine.subscribe();
        let history = state_machine.history();
        let log = LogStore::open(env, dir).await?;
        let network = Network::new(env, peers);
        let config = core_config(times)?;
        let raft = Raft::new(
            u64::from(id.0),
            Arc::new(config),
            network.clone(),
            log.clone(),
            state_machine,
        )
        .await
        .map_err(core_error)?;
        Ok(Self {
            env: env.clone(),
            id,
            inbox: Inbox::new(u64::from(id.0), raft.clone(), log, network.clone()),
            silence_max: Duration::from_millis(times.election_ms_max) * 2,
            network,
            raft,
            cluster,
            history,
        })
    }

    /// Returns whether there is a log, or this member has voted.
    ///
    /// # Errors
    /// Core when openraft has stopped.
    pub(crate) async fn is_initialized(&self) -> Result<bool, RaftStartError> {
        self.raft.is_initialized().await.map_err(core_error)
    }

    /// Begins the log of a new group. From then on, the log contains the members of the group.
    ///
    /// # Errors
    /// Core when openraft has stopped.
    pub(crate) async fn initialize(
        &self,
        members: &BTreeMap<NodeId, String>,
    ) -> Result<(), RaftStartError> {
        let nodes: BTreeMap<u64, BasicNode> = members
            .iter()
            .map(|(id, address)| (u64::from(id.0), BasicNode::new(address)))
            .collect_tree();
        match self.raft.initialize(nodes).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(core_error(error)),
        }
    }

    /// Puts a command into the log. Returns once it is durable on a majority and applied here.
    ///
    /// # Errors
    /// NotLeader; NoQuorum when `deadline` passed first (the command may still take effect);
    /// NotReady when openraft has stopped; or the refusal of the command.
    pub(crate) async fn propose(
        &self,
        command: Command,
        deadline: Instant,
    ) -> Result<Outcome, Status> {
        let written = self
            .env
            .timeout_at(deadline, self.raft.client_write(command))
            .await;
        match written {
            Ok(Ok(response)) => response.data.accepted(),
            Ok(Err(RaftError::APIError(error))) => Err(members::refusal(error)),
            Ok(Err(RaftError::Fatal(error))) => Err(network::stopped(error)),
            Err(_elapsed) => Err(Status::new(
                StatusCode::NoQuorum,
                "the change has not reached a majority of the managers in time; it may still take effect",
            )),
        }
    }

    /// Asks a majority whether this member leads, and waits until every entry that was committed
    /// before is applied here. The answer is valid for the time of the question, not for the time
    /// of the answer.
    pub(crate) async fn confirm(&self) -> Option<Term> {
        match self.raft.ensure_linearizable(ReadPolicy::ReadIndex).await {
            // The log id is that of the leader's first entry in its term, or of a later one.
            Ok(read_at) => {
                self.inbox.note_leader();
                Some(Term(read_at.log_id().leader_id.term))
            }
            Err(error) => {
                tracing::debug!(%error, "leadership is not confirmed");
                None
            }
        }
    }

    /// Ends the term of this leader. If the successor does not take over, there is an election.
    pub(crate) async fn transfer(&self, successor: NodeId) {
        if let Err(error) = self
            .raft
            .trigger()
            .transfer_leader(u64::from(successor.0))
            .await
        {
            tracing::debug!(%error, "leadership is not transferred");
        }
    }

    /// Returns the id of this member.
    pub(crate) fn id(&self) -> NodeId {
        self.id
    }

    /// Returns whether this member believes that it leads.
    pub(crate) fn believes_to_lead(&self) -> bool {
        self.raft.server_metrics().borrow_watched().state == ServerState::Leader
    }

    /// Returns the leader that this member hears.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.last_leader()
            .filter(|id| *id == self.id || self.inbox.without_leader() < self.silence_max)
    }

    /// Also returns a silent leader, until an election begins. A member that was removed gets no
    /// more messages, but can still ask that leader.
    pub(crate) fn last_leader(&self) -> Option<NodeId> {
        let leader = self.raft.server_metrics().borrow_watched().current_leader?;
        u32::try_from(leader).ok().map(NodeId)
    }

    /// Returns why openraft has stopped, if it has.
    pub(crate) fn failure(&self) -> Option<String> {
        let metrics = self.raft.metrics();
        let state = &metrics.borrow_watched().running_state;
        state.as_ref().err().map(ToString::to_string)
    }

    /// Waits until the role of this member, or its leader, may have changed.
    pub(crate) fn role_changes(&self) -> impl Future<Output = ()> + Send + 'static {
        let mut metrics = self.raft.server_metrics();
        let env = self.env.clone();
        drop(metrics.borrow_and_update());
        async move {
            // openraft has stopped, which is a change as well. Callers must not spin on it.
            if metrics.changed().await.is_err() {
                env.sleep(Duration::from_millis(100)).await;
            }
        }
    }

    /// Returns the state after the last entry that was applied here.
    pub(crate) fn cluster(&self) -> Arc<Cluster> {
        self.cluster.borrow().clone()
    }

    /// Subscribes to the state.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<Cluster>> {
        self.cluster.clone()
    }

    /// Returns the changes from version `known` of the map to `now`, if they are remembered.
    pub(crate) fn changes_since(
        &self,
        known: RoutingVersion,
        now: &RoutingInfo,
    ) -> Option<RoutingDelta> {
        self.history.lock().since(known, now)
    }

    /// Answers a message of another member.
    ///
    /// # Errors
    /// Malformed; NotReady when openraft has stopped.
    pub(crate) async fn handle(&self, method: RaftMethod, body: &[u8]) -> Result<Vec<u8>, Status> {
        self.inbox.handle(method, body).await
    }

    /// Stops taking part in the group until the next start.
    pub(crate) async fn stop(&self) {
        if self.raft.shutdown().await.is_err() {
            tracing::error!(member = %self.id, "openraft ended with a panic");
        }
    }
}

/// The error of a member that does not lead.
pub(crate) fn not_leader(leader: Option<String>) -> Status {
    match leader {
        Some(address) => Status::new(
            StatusCode::NotLeader,
            format!("this manager does not lead, the one at {address} does"),
        )
        .with_detail(Detail::Leader(address)),
        None => Status::new(
            StatusCode::NotLeader,
            "this manager does not lead and knows no leader yet",
        ),
    }
}

fn entry_id(term: u64, node_id: u64, index: u64) -> LogId {
    LogId::new(LeaderId { term, node_id }, index)
}

fn core_error(error: impl ToString) -> RaftStartError {
    RaftStartError::Core {
        reason: error.to_string(),
    }
}

fn core_config(times: &RaftTimes) -> Result<Config, RaftStartError> {
    let config = Config {
        cluster_name: "penstock".to_owned(),
        heartbeat_interval: times.heartbeat_ms,
        election_timeout_min: times.election_ms_min,
        election_timeout_max: times.election_ms_max,
        install_snapshot_timeout: times.snapshot_ms,
        // An entry has at most about 100 KiB, so a batch stays far below the largest frame.
        max_payload_entries: 64,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(times.snapshot_entries),
        max_in_snapshot_log_to_keep: times.snapshot_entries / 2,
        replication_lag_threshold: times.snapshot_entries * 2,
        purge_batch_size: (times.snapshot_entries / 4).max(1),
        enable_pre_vote: Some(true),
        // Otherwise a leader that restarts would skip the pre-vote.
        enable_leader_restore: Some(false),
        // A member that denies entries which it has confirmed gets them again.
        allow_log_reversion: Some(true),
        ..Config::default()
    };
    config.validate().map_err(core_error)
}
