//! Receives the messages of the other members, checks them, and passes them to openraft.

use std::{future::poll_fn, pin::pin, task::Poll, time::Duration};

use common::{env::Instant, sync::Mutex};
use openraft::{
    async_runtime::WatchReceiver as _,
    raft::{AppendEntriesRequest, AppendError, TransferLeaderRequest, VoteRequest},
};
use types::{
    codec,
    status::{Status, StatusCode},
};

use super::{
    LogId, Raft, Snapshot, TypeConfig, Vote,
    guard::{self, Appended, Known, Part},
    log_store::LogStore,
    network::{CONNECT_LIMIT, Network, Peer, RaftMethod, decode, stopped},
    state_machine,
};

/// After this long without a leader, a member also agrees to a candidate to which it cannot
/// connect. Otherwise an overload could prevent every election (protocol GR8).
const ANY_CANDIDATE_AFTER: Duration = Duration::from_secs(5);
/// The largest snapshot. A map of a hundred thousand targets takes a tenth of it.
const SNAPSHOT_BYTES_MAX: usize = 128 << 20;

/// Answers the messages of the other members. Messages that no correct member sends are refused
/// (`guard`).
pub(super) struct Inbox {
    own: u64,
    raft: Raft,
    log: LogStore,
    network: Network,
    /// When this member last had a leader, or when it started.
    led: Mutex<Instant>,
    /// Locked from the check of a message until openraft has the message, because the next one is
    /// checked against its effect.
    received: tokio::sync::Mutex<Received>,
}

/// The effects of earlier messages that openraft does not report.
#[derive(Default)]
struct Received {
    /// The entry up to which the log here equals that of a leader, with the leader's vote.
    accepted: Option<(Vote, LogId)>,
    /// The first part of a snapshot, with the data of all parts so far.
    snapshot: Option<Part>,
}

impl Inbox {
    pub(super) fn new(own: u64, raft: Raft, log: LogStore, network: Network) -> Self {
        Self {
            own,
            raft,
            log,
            led: Mutex::new(network.env.now()),
            network,
            received: tokio::sync::Mutex::default(),
        }
    }

    /// Notes that this member has a leader now, which may be itself.
    pub(super) fn note_leader(&self) {
        *self.led.lock() = self.network.env.now();
    }

    /// Returns for how long this member has had no leader.
    pub(super) fn without_leader(&self) -> Duration {
        self.network
            .env
            .now()
            .saturating_duration_since(*self.led.lock())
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
            RaftMethod::PreVote => self.pre_vote(body).await,
            RaftMethod::Transfer => self.transfer(body).await,
        };
        answered.inspect_err(|status| {
            if status.code == StatusCode::Malformed {
                tracing::warn!(?method, %status, "refused a message");
            }
        })
    }

    async fn append(&self, body: &[u8]) -> Result<Vec<u8>, Status> {
        let mut request: AppendEntriesRequest<TypeConfig> = decode(body)?;
        let mut received = self.received.lock().await;
        let known = self.follow(&received, &request.vote).await?;
        known.check_append(&request, &|index| self.log.id_at(index))?;
        let (vote, last) = (request.vote, request.last_log_id());
        // openraft would remember a commit of entries that it lacks, and apply it to whichever
        // entries arrive later, even if they contradict it.
        let joins = request
            .prev_log_id
            .is_none_or(|prev| self.log.id_at(prev.index) == Some(prev));
        request.leader_commit = request.leader_commit.min(last).filter(|_| joins);
        let reply = match self.raft.append_entries(request).await.map_err(stopped)? {
            Ok(_) => Appended::Success,
            Err(AppendError::Conflict { .. }) => Appended::Conflict,
            Err(AppendError::HigherVote(vote)) => Appended::HigherVote(vote),
        };
        if let (Appended::Success, Some(last)) = (&reply, last) {
            let before = received.accepted.filter(|(by, _)| *by == vote);
            let upto = before.map_or(last, |(_, upto)| upto.max(last));
            received.accepted = Some((vote, upto));
        }
        Ok(codec::encode_body(&reply))
    }

    async fn vote(&self, body: &[u8]) -> Result<Vec<u8>, Status> {
        let request: VoteRequest<TypeConfig> = decode(body)?;
        let received = self.received.lock().await;
        let known = self.known(&received, &request.vote).await?;
        known.check_vote(&request)?;
        let reply = self.raft.vote(request).await;
        Ok(codec::encode_body(&reply.map_err(stopped)?))
    }

    /// A pre-vote changes nothing here, so it needs no lock.
    async fn pre_vote(&self, body: &[u8]) -> Result<Vec<u8>, Status> {
        let request: VoteRequest<TypeConfig> = decode(body)?;
        let known = self.known(&Received::default(), &request.vote).await?;
        known.check_vote(&request)?;
        let candidate = self.peer(request.vote.leader_id.node_id);
        let mut reply = self.raft.pre_vote(request).await.map_err(stopped)?;
        // The entry with the address of a new member may not have arrived here yet.
        if let Some(candidate) = candidate
            && reply.vote_granted
            && self.without_leader() < ANY_CANDIDATE_AFTER
        {
            let deadline = self.network.env.now() + CONNECT_LIMIT;
            reply.vote_granted = self.network.peers.connects(&candidate, deadline).await;
        }
        Ok(codec::encode_body(&reply))
    }

    fn peer(&self, member: u64) -> Option<Peer> {
        let members = self
            .raft
            .metrics()
            .borrow_watched()
            .membership_config
            .clone();
        Peer::of(member, members.get_node(&member)?)
    }

    /// The successor waits for the last entries of the leader, so it must not hold the lock.
    async fn transfer(&self, body: &[u8]) -> Result<Vec<u8>, Status> {
        let request: TransferLeaderRequest<TypeConfig> = decode(body)?;
        let known = self
            .known(&Received::default(), request.from_leader())
            .await?;
        known.check_transfer(&request)?;
        let reply = self.raft.handle_transfer_leader(request).await;
        Ok(codec::encode_body(&reply.map_err(stopped)?))
    }

    /// The parts must arrive in order, and the snapshot is decoded before it replaces anything.
    async fn snapshot(&self, body: &[u8]) -> Result<Vec<u8>, Status> {
        let request: Part = decode(body)?;
        let mut received = self.received.lock().await;
        let known = self.follow(&received, &request.vote).await?;
        known.check_snapshot(&request, &|index| self.log.id_at(index))?;
        let (vote, done) = (request.vote, request.done);
        if vote < known.vote {
            return Ok(codec::encode_body(&known.vote));
        }
        add_part(&mut received.snapshot, request)?;
        let Some(complete) = received.snapshot.take_if(|_| done) else {
            return Ok(codec::encode_body(&known.vote));
        };
        state_machine::check_snapshot(&complete.meta, &complete.data)
            .map_err(|error| guard::refuse(format!("an unreadable {error}")))?;
        let snapshot = Snapshot {
            meta: complete.meta,
            snapshot: complete.data,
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
        Ok(codec::encode_body(&vote))
    }

    /// Returns what a leader's message is checked against. A new leader is first acknowledged with
    /// an empty message. Otherwise this member, if it still leads, could commit more entries
    /// between the check of the message and its arrival.
    async fn follow(&self, received: &Received, vote: &Vote) -> Result<Known, Status> {
        let known = self.known(received, vote).await?;
        known.check_leader(vote)?;
        if *vote >= known.vote {
            self.note_leader();
        }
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
        // If a higher vote has come first, the message itself is refused too.
        drop(followed.map_err(stopped)?);
        self.known(received, vote).await
    }

    /// Returns what a message with this vote is checked against.
    async fn known(&self, received: &Received, vote: &Vote) -> Result<Known, Status> {
        let own = self.own;
        let accepted = received.accepted.filter(|(by, _)| by == vote);
        let asked = self.raft.with_raft_state(move |state| Known {
            own,
            vote: *state.vote_ref(),
            is_voter: state
                .membership_state
                .effective()
                .voter_ids()
                .any(|id| id == own),
            committed: state.local_committed().copied(),
            configured: *state.membership_state.committed().log_id(),
            accepted: accepted.map(|(_, upto)| upto),
        });
        asked.await.map_err(stopped)
    }
}

/// Adds a part. After an error, the sender starts again.
///
/// # Errors
/// Conflict when earlier parts are missing; Malformed when the snapshot gets too large.
fn add_part(receiving: &mut Option<Part>, part: Part) -> Result<(), Status> {
    if part.offset == 0 {
        *receiving = Some(part);
        return Ok(());
    }
    let Some(known) = receiving.as_mut().filter(|known| {
        (known.attempt, &known.meta) == (part.attempt, &part.meta)
            && part.offset <= known.data.len()
    }) else {
        let message = "earlier parts of the snapshot are missing";
        return Err(Status::new(StatusCode::Conflict, message));
    };
    // A part can arrive twice.
    known.data.truncate(part.offset);
    if part.offset + part.data.len() > SNAPSHOT_BYTES_MAX {
        *receiving = None;
        let why = format!("a snapshot of more than {SNAPSHOT_BYTES_MAX} bytes");
        return Err(guard::refuse(why));
    }
    known.data.extend(part.data);
    Ok(())
}
