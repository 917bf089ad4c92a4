//! Messages between the members. openraft's messages are sent as postcard bytes in the body of a
//! request, over an implementation of `Peers`: `net` in a process, and a map of members in tests.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use common::env::{Env, Instant};
use openraft::{
    BasicNode, RaftNetworkFactory,
    errors::{RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::{Backoff, RPCOption, v2::RaftNetworkV2},
    raft::{
        AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
        TransferLeaderResponse, VoteRequest, VoteResponse,
    },
};
use serde::{Serialize, de::DeserializeOwned};
use types::{
    access::{PATH_SEPARATOR, at_with_key_of, has_key, paths},
    codec,
    id::NodeId,
    rpc::mgmtd::{EnlistManagerRequest, Heartbeat, HeartbeatReply, ManagersReply},
    status::{Status, StatusCode},
};

use super::{
    Snapshot, TypeConfig, Vote,
    guard::{self, Appended, Part},
};

/// The pause before a member that could not be reached is tried again. It is short, so that the
/// member gets the log as soon as it is back.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// How long a member tries to connect to another one (protocol GR8).
pub(crate) const CONNECT_LIMIT: Duration = Duration::from_secs(1);
/// The parts of a snapshot stay far below the largest frame.
const PART_BYTES: usize = 1 << 20;

/// The kinds of openraft's messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RaftMethod {
    Append,
    Vote,
    InstallSnapshot,
    PreVote,
    Transfer,
}

/// Another member, with its address in the group's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Peer {
    pub(crate) id: NodeId,
    pub(crate) address: String,
}

/// Where to try a member that may have moved. Its key shows which address is right. Without one,
/// the configuration decides.
pub(crate) fn merge_addresses(logged: &str, configured: &str) -> String {
    if !has_key(logged) {
        return configured.to_owned();
    }
    let more = paths(configured).filter(|new| paths(logged).all(|it| it != *new));
    at_with_key_of(
        &Vec::from_iter(more.chain(paths(logged))).join(PATH_SEPARATOR),
        logged,
    )
}

/// Sends requests to the other members.
#[async_trait]
pub(crate) trait Peers: Send + Sync + 'static {
    /// Sends a message of openraft.
    async fn call(
        &self,
        peer: &Peer,
        method: RaftMethod,
        body: Bytes,
        deadline: Instant,
    ) -> Result<Bytes, Status>;

    /// Returns whether a new connection to a member carries large packets in both directions.
    async fn connects(&self, peer: &Peer, deadline: Instant) -> bool;

    /// Asks a member which of these nodes it reaches. Returns `None` if it does not answer.
    async fn survey(
        &self,
        peer: &Peer,
        nodes: &[NodeId],
        deadline: Instant,
    ) -> Option<BTreeSet<NodeId>>;

    /// Sends the heartbeat of this member to the leader.
    async fn heartbeat(
        &self,
        peer: &Peer,
        heartbeat: &Heartbeat,
        deadline: Instant,
    ) -> Result<HeartbeatReply, Status>;

    /// Asks a manager which group it belongs to.
    async fn managers(&self, peer: &Peer, deadline: Instant) -> Result<ManagersReply, Status>;

    /// Tells a manager without a log that it is a new member.
    async fn enlist(
        &self,
        peer: &Peer,
        request: &EnlistManagerRequest,
        deadline: Instant,
    ) -> Result<(), Status>;
}

/// Creates a client for each member.
#[derive(Clone)]
pub(super) struct Network {
    pub(super) env: Env,
    pub(super) peers: Arc<dyn Peers>,
    is_quiet: Arc<AtomicBool>,
}

impl Network {
    pub(super) fn new(env: &Env, peers: Arc<dyn Peers>) -> Self {
        Self {
            env: env.clone(),
            peers,
            is_quiet: Arc::default(),
        }
    }

    /// A quiet leader sends no entries and no heartbeats. A snapshot continues, because the
    /// majority may depend on it, and it would have to start again each time.
    pub(super) fn set_quiet(&self, is_quiet: bool) {
        self.is_quiet.store(is_quiet, Ordering::Relaxed);
    }
}

impl Peer {
    pub(super) fn of(member: u64, node: &BasicNode) -> Option<Self> {
        Some(Self {
            id: NodeId(u32::try_from(member).ok()?),
            address: node.addr.clone(),
        })
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Client;

    async fn new_client(&mut self, target: u64, node: &BasicNode) -> Client {
        Client {
            network: self.clone(),
            peer: Peer::of(target, node),
            refused: None,
        }
    }
}

/// Sends openraft's messages to one member.
pub(super) struct Client {
    network: Network,
    peer: Option<Peer>,
    /// Why the last reply was refused, if it was. A reason is logged once until it changes.
    refused: Option<String>,
}

impl Client {
    async fn ask<Q: Serialize, A: DeserializeOwned>(
        &self,
        method: RaftMethod,
        request: &Q,
        limit: Duration,
    ) -> Result<A, Unreachable<TypeConfig>> {
        let Some(peer) = &self.peer else {
            return Err(Unreachable::from_string("a member id beyond 32 bits"));
        };
        if method == RaftMethod::Append && self.network.is_quiet.load(Ordering::Relaxed) {
            return Err(Unreachable::from_string("this leader is quiet"));
        }
        let body = Bytes::from(codec::encode_body(request));
        let deadline = self.network.env.now() + limit;
        let reply = self.network.peers.call(peer, method, body, deadline).await;
        reply
            .and_then(|reply| decode(&reply))
            .map_err(Unreachable::from_string)
    }

    /// Treats a reply that no correct member sends like a missing one.
    fn accept(&mut self, checked: Result<(), Status>) -> Result<(), Unreachable<TypeConfig>> {
        let Err(status) = checked else {
            self.refused = None;
            return Ok(());
        };
        if self.refused.as_ref() != Some(&status.message) {
            let member = self.peer.as_ref().map(|peer| peer.id.0);
            tracing::warn!(member, %status, "refused a reply");
            self.refused = Some(status.message.clone());
        }
        Err(Unreachable::from_string(status))
    }
}

impl RaftNetworkV2<TypeConfig> for Client {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let reply = self
            .ask(RaftMethod::Append, &rpc, option.hard_ttl())
            .await?;
        self.accept(guard::check_append_reply(&rpc, &reply))?;
        Ok(match reply {
            Appended::Success => Ok(rpc.last_log_id()),
            Appended::Conflict => Err(AppendError::Conflict {
                log_id: rpc.prev_log_id.expect("the guard has checked it"),
                hint: None,
            }),
            Appended::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let (attempt, limit) = (self.network.env.random_u64(), option.hard_ttl());
        let sending = async {
            for (index, data) in snapshot.snapshot.chunks(PART_BYTES).enumerate() {
                let offset = index * PART_BYTES;
                let part = Part {
                    vote,
                    meta: snapshot.meta.clone(),
                    attempt,
                    offset,
                    data: data.to_vec(),
                    done: offset + data.len() == snapshot.snapshot.len(),
                };
                let theirs: Vote = self.ask(RaftMethod::InstallSnapshot, &part, limit).await?;
                self.accept(guard::check_vote_in_reply(&theirs, &vote))?;
                if theirs > vote {
                    return Ok(SnapshotResponse::new(theirs));
                }
            }
            Ok(SnapshotResponse::new(vote))
        };
        tokio::select! {
            closed = cancel => Err(closed.into()),
            sent = sending => sent,
        }
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let reply = self.ask(RaftMethod::Vote, &rpc, option.hard_ttl()).await?;
        self.accept(guard::check_vote_reply(&rpc, &reply))?;
        Ok(reply)
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let limit = option.hard_ttl() + CONNECT_LIMIT;
        let reply = self.ask(RaftMethod::PreVote, &rpc, limit).await?;
        self.accept(guard::check_vote_reply(&rpc, &reply))?;
        // If this were a lie, openraft would adopt a vote for itself without being a candidate.
        if reply.vote.leader_id == rpc.vote.leader_id {
            return Err(Unreachable::from_string("the election has begun already").into());
        }
        Ok(reply)
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        Ok(self
            .ask(RaftMethod::Transfer, &rpc, option.hard_ttl())
            .await?)
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(RETRY_AFTER)))
    }
}

pub(super) fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, Status> {
    codec::decode_body(body).map_err(|error| Status::new(StatusCode::Malformed, error.to_string()))
}

pub(super) fn stopped(error: impl ToString) -> Status {
    let message = format!(
        "the Raft member of this manager has stopped: {}",
        error.to_string()
    );
    Status::new(StatusCode::NotReady, message)
}
