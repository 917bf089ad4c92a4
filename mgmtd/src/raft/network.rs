//! Messages between the members. openraft's messages are sent as postcard bytes in the body of a
//! request, over an implementation of `Peers`: `net` in a process, and a map of members in tests.

use std::{
    collections::BTreeMap, future::poll_fn, io::Cursor, pin::pin, sync::Arc, task::Poll,
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use common::{
    env::{Env, Instant},
    sync::Mutex,
};
use openraft::{
    AnyError, BasicNode, LogId, Raft, RaftNetwork, RaftNetworkFactory, Snapshot, SnapshotSegmentId,
    Vote,
    error::{
        InstallSnapshotError, RPCError, RaftError, RemoteError, SnapshotMismatch, Unreachable,
    },
    network::{Backoff, RPCOption},
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest,
        InstallSnapshotResponse, VoteRequest, VoteResponse,
    },
};
use serde::{Serialize, de::DeserializeOwned};
use types::{
    codec,
    id::NodeId,
    rpc::mgmtd::{EnlistManagerRequest, Heartbeat, HeartbeatReply, ManagersReply},
    status::{Status, StatusCode},
};

use super::{
    TypeConfig,
    guard::{self, Known},
    log_store::LogStore,
    snapshot_store, state_machine,
};

/// The pause before a member that could not be reached is tried again. It is short, so that the
/// member gets the log as soon as it is back.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The kinds of openraft's messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RaftMethod {
    Append,
    Vote,
    InstallSnapshot,
}

/// Another member, with its address in the group's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Peer {
    pub(crate) id: NodeId,
    pub(crate) address: String,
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
    env: Env,
    peers: Arc<dyn Peers>,
    confirmed: Confirmed,
}

impl Network {
    pub(super) fn new(env: &Env, peers: Arc<dyn Peers>) -> Self {
        Self {
            env: env.clone(),
            peers,
            confirmed: Confirmed::default(),
        }
    }

    /// Forgets what a member has confirmed. A member that is added starts with an empty log,
    /// whatever an earlier one with its id had.
    pub(super) fn forget(&self, member: u64) {
        self.confirmed.0.lock().remove(&member);
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Client;

    async fn new_client(&mut self, target: u64, node: &BasicNode) -> Client {
        let peer = |id| Peer {
            id: NodeId(id),
            address: node.addr.clone(),
        };
        Client {
            env: self.env.clone(),
            peers: self.peers.clone(),
            peer: u32::try_from(target).ok().map(peer),
            confirmed: self.confirmed.clone(),
            refused: None,
        }
    }
}

/// Sends openraft's messages to one member.
pub(super) struct Client {
    env: Env,
    peers: Arc<dyn Peers>,
    peer: Option<Peer>,
    confirmed: Confirmed,
    /// Why the last reply was refused, if it was. A reason is logged once until it changes.
    refused: Option<String>,
}

impl Client {
    async fn ask<Q: Serialize, A: DeserializeOwned>(
        &self,
        method: RaftMethod,
        request: &Q,
        option: &RPCOption,
    ) -> Result<A, Unreachable> {
        let unreachable = |status: Status| Unreachable::new(&AnyError::error(status));
        let Some(peer) = &self.peer else {
            let status = Status::new(StatusCode::Internal, "a member id beyond 32 bits");
            return Err(unreachable(status));
        };
        let body = Bytes::from(codec::encode_body(request));
        let deadline = self.env.now() + option.hard_ttl();
        let reply = self.peers.call(peer, method, body, deadline).await;
        let reply = reply.map_err(unreachable)?;
        codec::decode_body(&reply)
            .map_err(|error| unreachable(Status::new(StatusCode::Malformed, error.to_string())))
    }

    /// Returns the id of the member as openraft uses it.
    fn target(&self) -> u64 {
        self.peer.as_ref().map_or(0, |peer| u64::from(peer.id.0))
    }

    /// Treats a reply that no correct member sends like a missing one.
    fn accept(&mut self, checked: Result<(), Status>) -> Result<(), Unreachable> {
        let Err(status) = checked else {
            self.refused = None;
            return Ok(());
        };
        if self.refused.as_ref() != Some(&status.message) {
            tracing::warn!(member = self.target(), %status, "refused a reply");
            self.refused = Some(status.message.clone());
        }
        Err(Unreachable::new(&AnyError::error(status)))
    }
}

/// A vote, and the last entry that was confirmed under it.
type UpTo = (Vote<u64>, Option<LogId<u64>>);

/// The last entry that each member has confirmed to this leader. If a member then denies it,
/// because it lies or has lost its disk, it gets no more messages from this leader: openraft would
/// fail an assertion. The next leader starts with it from the beginning.
#[derive(Clone, Default)]
struct Confirmed(Arc<Mutex<BTreeMap<u64, UpTo>>>);

impl Confirmed {
    fn add(&self, member: u64, vote: Vote<u64>, upto: Option<LogId<u64>>) {
        let mut confirmed = self.0.lock();
        let known = confirmed.entry(member).or_insert((vote, None));
        let before = known.1.filter(|_| known.0 == vote);
        *known = (vote, before.max(upto));
    }

    /// Remembers a success.
    ///
    /// # Errors
    /// For a conflict at an entry that was confirmed.
    fn check_reply(
        &self,
        member: u64,
        request: &AppendEntriesRequest<TypeConfig>,
        reply: &AppendEntriesResponse<u64>,
    ) -> Result<(), Status> {
        let vote = request.vote;
        match reply {
            AppendEntriesResponse::Success => {
                let last = request.entries.last().map(|entry| entry.log_id);
                self.add(member, vote, last.or(request.prev_log_id));
            }
            AppendEntriesResponse::PartialSuccess(upto) => self.add(member, vote, *upto),
            AppendEntriesResponse::Conflict => {
                let known = self.0.lock().get(&member).copied();
                if known.is_some_and(|(by, upto)| by == vote && request.prev_log_id <= upto) {
                    return Err(guard::refuse(
                        "a conflict with entries that it has confirmed",
                    ));
                }
            }
            AppendEntriesResponse::HigherVote(_) => {}
        }
        Ok(())
    }
}

impl RaftNetwork<TypeConfig> for Client {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, RPCError<u64, BasicNode, RaftError<u64>>> {
        let reply = self.ask(RaftMethod::Append, &rpc, &option).await?;
        self.accept(guard::check_append_reply(&rpc, &reply))?;
        let checked = self.confirmed.check_reply(self.target(), &rpc, &reply);
        self.accept(checked)?;
        Ok(reply)
    }

    async fn install_snapshot(
        &mut self,
        rpc: InstallSnapshotRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<
        InstallSnapshotResponse<u64>,
        RPCError<u64, BasicNode, RaftError<u64, InstallSnapshotError>>,
    > {
        let reply: Result<InstallSnapshotResponse<u64>, InstallSnapshotError> =
            self.ask(RaftMethod::InstallSnapshot, &rpc, &option).await?;
        if let Ok(reply) = &reply {
            self.accept(guard::check_snapshot_reply(&rpc, &reply.vote))?;
            if rpc.done && reply.vote <= rpc.vote {
                let last = rpc.meta.last_log_id;
                self.confirmed.add(self.target(), rpc.vote, last);
            }
        }
        let target = self.target();
        reply.map_err(|error| RemoteError::new(target, RaftError::APIError(error)).into())
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<u64>,
        option: RPCOption,
    ) -> Result<VoteResponse<u64>, RPCError<u64, BasicNode, RaftError<u64>>> {
        let reply = self.ask(RaftMethod::Vote, &rpc, &option).await?;
        self.accept(guard::check_vote_reply(&rpc, &reply))?;
        Ok(reply)
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(RETRY_AFTER))
    }
}

/// The largest snapshot. A map of a hundred thousand targets takes a tenth of it.
const SNAPSHOT_BYTES_MAX: usize = 128 << 20;

/// Answers the messages of the other members. Messages that no correct member sends are refused
/// (`guard`).
pub(super) struct Inbox {
    own: u64,
    raft: Raft<TypeConfig>,
    log: LogStore,
    /// Locked from the check of a message until openraft has the message, because the next one is
    /// checked against its effect.
    received: tokio::sync::Mutex<Received>,
}

/// The effects of earlier messages that openraft does not report.
#[derive(Default)]
struct Received {
    /// The entry up to which the log here equals that of a leader, with the leader's vote.
    accepted: Option<(Vote<u64>, LogId<u64>)>,
    snapshot: Option<PartialSnapshot>,
}

/// A snapshot that is being received.
struct PartialSnapshot {
    meta: snapshot_store::Meta,
    bytes: Vec<u8>,
}

impl Inbox {
    pub(super) fn new(own: u64, raft: Raft<TypeConfig>, log: LogStore) -> Self {
        Self {
            own,
            raft,
            log,
            received: tokio::sync::Mutex::default(),
        }
    }

    /// Answers one message.
    ///
    /// # Errors
    /// Malformed for a message that no correct member sends; NotReady when openraft has stopped.
    pub(super) async fn handle(&self, method: RaftMethod, body: &[u8]) -> Result<Vec<u8>, Status> {
        let answered = match method {
            RaftMethod::Append => self.append(body).await,
            RaftMethod::Vote => self.vote(body).await,
            RaftMethod::InstallSnapshot => self.snapshot(body).await,
        };
        answered.inspect_err(|status| {
            if status.code == StatusCode::Malformed {
                tracing::warn!(?method, %status, "refused a message");
            }
        })
    }

    async fn append(&self, body: &[u8]) -> Result<Vec<u8>, Status> {
        let request: AppendEntriesRequest<TypeConfig> = decode(body)?;
        let mut received = self.received.lock().await;
        let known = self.follow(&received, &request.vote).await?;
        known.check_append(&request, &|index| self.log.id_at(index))?;
        let last = request.entries.last().map(|entry| entry.log_id);
        let (vote, last) = (request.vote, last.or(request.prev_log_id));
        let reply = self.raft.append_entries(request).await.map_err(stopped)?;
        if let (AppendEntriesResponse::Success, Some(last)) = (&reply, last) {
            let before = received.accepted.filter(|(by, _)| *by == vote);
            let upto = before.map_or(last, |(_, upto)| upto.max(last));
            received.accepted = Some((vote, upto));
        }
        Ok(codec::encode_body(&reply))
    }

    async fn vote(&self, body: &[u8]) -> Result<Vec<u8>, Status> {
        let request: VoteRequest<u64> = decode(body)?;
        let received = self.received.lock().await;
        let known = self.known(&received, &request.vote).await?;
        known.check_vote(&request)?;
        let reply = self.raft.vote(request).await;
        Ok(codec::encode_body(&reply.map_err(stopped)?))
    }

    /// openraft would write a part at any offset. Here the parts must arrive in order, and the
    /// snapshot is decoded before it replaces anything.
    async fn snapshot(&self, body: &[u8]) -> Result<Vec<u8>, Status> {
        let request: InstallSnapshotRequest<TypeConfig> = decode(body)?;
        let mut received = self.received.lock().await;
        let known = self.follow(&received, &request.vote).await?;
        known.check_snapshot(&request, &|index| self.log.id_at(index))?;
        let answer = |answer: Result<InstallSnapshotResponse<u64>, InstallSnapshotError>| {
            Ok(codec::encode_body(&answer))
        };
        let (vote, done) = (request.vote, request.done);
        if vote < known.vote {
            return answer(Ok(InstallSnapshotResponse { vote: known.vote }));
        }
        if let Err(mismatch) = add_part(&mut received.snapshot, request)? {
            return answer(Err(mismatch.into()));
        }
        let Some(complete) = received.snapshot.take_if(|_| done) else {
            return answer(Ok(InstallSnapshotResponse { vote: known.vote }));
        };
        state_machine::check_snapshot(&complete.meta, &complete.bytes)
            .map_err(|error| guard::refuse(format!("an unreadable {error}")))?;
        let snapshot = Snapshot {
            meta: complete.meta,
            snapshot: Box::new(Cursor::new(complete.bytes)),
        };
        let mut installing = pin!(self.raft.install_full_snapshot(vote, snapshot));
        // The first poll passes the snapshot to openraft. The leader's heartbeats must not wait
        // until it is installed.
        let begun = poll_fn(|context| Poll::Ready(installing.as_mut().poll(context))).await;
        drop(received);
        let installed = match begun {
            Poll::Ready(installed) => installed,
            Poll::Pending => installing.await,
        };
        let vote = installed.map_err(stopped)?.vote;
        answer(Ok(InstallSnapshotResponse { vote }))
    }

    /// Returns what a leader's message is checked against. A new leader is first acknowledged with
    /// an empty message. Otherwise this member, if it still leads, could commit more entries
    /// between the check of the message and its arrival.
    async fn follow(&self, received: &Received, vote: &Vote<u64>) -> Result<Known, Status> {
        let known = self.known(received, vote).await?;
        known.check_leader(vote)?;
        if *vote <= known.vote {
            return Ok(known);
        }
        let nothing = AppendEntriesRequest {
            vote: *vote,
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        };
        let followed = self.raft.append_entries(nothing).await;
        followed.map_err(stopped)?;
        self.known(received, vote).await
    }

    /// Returns what a message with this vote is checked against.
    async fn known(&self, received: &Received, vote: &Vote<u64>) -> Result<Known, Status> {
        let own = self.own;
        let accepted = received.accepted.filter(|(by, _)| by == vote);
        let asked = self.raft.with_raft_state(move |state| Known {
            own,
            vote: *state.vote_ref(),
            committed: state.committed,
            configured: *state.membership_state.committed().log_id(),
            accepted: accepted.map(|(_, upto)| upto),
        });
        asked.await.map_err(stopped)
    }
}

/// Adds a part. A mismatch makes the sender start again.
///
/// # Errors
/// Malformed when the snapshot gets too large.
fn add_part(
    receiving: &mut Option<PartialSnapshot>,
    request: InstallSnapshotRequest<TypeConfig>,
) -> Result<Result<(), SnapshotMismatch>, Status> {
    if request.offset == 0 {
        *receiving = Some(PartialSnapshot {
            meta: request.meta.clone(),
            bytes: Vec::new(),
        });
    }
    let segment = |offset| SnapshotSegmentId {
        id: request.meta.snapshot_id.clone(),
        offset,
    };
    let mismatch = SnapshotMismatch {
        expect: segment(0),
        got: segment(request.offset),
    };
    let offset = usize::try_from(request.offset).unwrap_or(usize::MAX);
    let Some(known) = receiving
        .as_mut()
        .filter(|known| known.meta == request.meta && offset <= known.bytes.len())
    else {
        return Ok(Err(mismatch));
    };
    // A part is sent again if its reply was lost.
    known.bytes.truncate(offset);
    if offset.saturating_add(request.data.len()) > SNAPSHOT_BYTES_MAX {
        *receiving = None;
        let why = format!("a snapshot of more than {SNAPSHOT_BYTES_MAX} bytes");
        return Err(guard::refuse(why));
    }
    known.bytes.extend(request.data);
    Ok(Ok(()))
}

fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, Status> {
    codec::decode_body(body).map_err(|error| Status::new(StatusCode::Malformed, error.to_string()))
}

pub(super) fn stopped(error: impl ToString) -> Status {
    let message = format!(
        "the Raft member of this manager has stopped: {}",
        error.to_string()
    );
    Status::new(StatusCode::NotReady, message)
}
