//! Sends a member messages and replies that no correct member sends. Its Raft member continues, and
//! its state does not change.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use common::{panics, sync::Mutex, testing::by_effort};
use openraft::{
    CommittedLeaderId, Entry, EntryPayload, LogId, Membership, SnapshotMeta, StoredMembership,
    Vote,
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, VoteRequest,
        VoteResponse,
    },
};
use serde::Serialize;
use test_peers::{Hostile, peak_memory};
use types::{
    codec,
    id::{ChainId, ChainTableId, ClientId, DiskIndex, RequestId, TargetId},
    node::NodeKind,
    rpc::{
        mgmtd::{EnlistManagerRequest, Heartbeat, HeartbeatReply, ManagersReply},
        operator::{LossPolicy, ReplicasPolicy},
    },
};

use super::*;
use crate::state::command::{Action, Asked, Location, Observation, Registration};

/// The member under test, and the two simulated ones.
const OWN: NodeId = NodeId(1);
/// The number of messages for one seed.
const MESSAGES: u64 = 250;
/// If a member trusted the announced lengths, it would allocate gigabytes.
const GROWTH_MAX: u64 = 512 << 20;

fn seeds() -> std::ops::Range<u64> {
    0..by_effort(5, 50, 3000)
}

/// The replies of the simulated members: votes and successes, distorted at this rate.
struct Made {
    hostile: Hostile,
    rate: Mutex<u64>,
    /// Replies like a member that has lost everything that it had confirmed.
    emptied: Mutex<Option<NodeId>>,
}

impl Made {
    fn encode<T: Serialize>(&self, value: &T) -> Bytes {
        let rate = *self.rate.lock();
        self.hostile.nonsense(value, rate).into()
    }
}

#[async_trait]
impl Peers for Made {
    async fn call(
        &self,
        peer: &Peer,
        method: RaftMethod,
        body: Bytes,
        _deadline: Instant,
    ) -> Result<Bytes, Status> {
        let damaged =
            |error: codec::DecodeError| Status::new(StatusCode::Malformed, error.to_string());
        Ok(match method {
            RaftMethod::Vote => {
                let request: VoteRequest<u64> = codec::decode_body(&body).map_err(damaged)?;
                let granted: VoteResponse<u64> = VoteResponse {
                    vote: request.vote,
                    vote_granted: true,
                    last_log_id: request.last_log_id,
                };
                self.encode(&granted)
            }
            RaftMethod::Append => {
                let request: AppendEntriesRequest<TypeConfig> =
                    codec::decode_body(&body).map_err(damaged)?;
                if request.prev_log_id.is_some() && *self.emptied.lock() == Some(peer.id) {
                    return Ok(self.encode(&AppendEntriesResponse::<u64>::Conflict));
                }
                let last = request.entries.last().map(|entry| entry.log_id);
                let partial = AppendEntriesResponse::PartialSuccess(last.or(request.prev_log_id));
                match self.hostile.below(4) {
                    0 if *self.rate.lock() > 0 => {
                        self.encode(&AppendEntriesResponse::HigherVote(request.vote))
                    }
                    1 => self.encode(&partial),
                    _ => self.encode(&AppendEntriesResponse::<u64>::Success),
                }
            }
            RaftMethod::InstallSnapshot => Bytes::from(self.hostile.random(100)),
        })
    }

    async fn heartbeat(
        &self,
        _peer: &Peer,
        _heartbeat: &Heartbeat,
        _deadline: Instant,
    ) -> Result<HeartbeatReply, Status> {
        Err(Status::new(StatusCode::Unsupported, "not in this test"))
    }

    async fn managers(&self, _peer: &Peer, _deadline: Instant) -> Result<ManagersReply, Status> {
        Err(Status::new(StatusCode::Unsupported, "not in this test"))
    }

    async fn enlist(
        &self,
        _peer: &Peer,
        _request: &EnlistManagerRequest,
        _deadline: Instant,
    ) -> Result<(), Status> {
        Err(Status::new(StatusCode::Unsupported, "not in this test"))
    }
}

struct Fixture {
    env: Env,
    member: RaftMember,
    peers: Arc<Made>,
    hostile: Hostile,
    _dir: tempfile::TempDir,
}

impl Fixture {
    async fn new(seed: u64) -> Self {
        panics::watch();
        let env = Env::seeded(seed);
        let dir = tempfile::tempdir().unwrap();
        let hostile = Hostile::new(seed);
        let peers = Arc::new(Made {
            hostile: hostile.clone(),
            rate: Mutex::new(0),
            emptied: Mutex::new(None),
        });
        let times = RaftTimes {
            snapshot_entries: 16,
            ..RaftTimes::default()
        };
        let started = RaftMember::start(&env, OWN, dir.path(), peers.clone(), &times).await;
        let member = started.unwrap();
        let addresses = (1..=3).map(|id| (NodeId(id), format!("m:{id}")));
        let addresses: BTreeMap<NodeId, String> = addresses.collect();
        member.initialize(&addresses).await.unwrap();
        Self {
            env,
            member,
            peers,
            hostile,
            _dir: dir,
        }
    }

    /// Checks that nothing has panicked and openraft has not stopped.
    fn expect_sound(&self, after: &str) {
        assert_eq!(panics::take(), Vec::<String>::new(), "after {after}");
        assert_eq!(self.member.failure(), None, "after {after}");
        self.member.cluster().check().unwrap();
    }

    /// Returns a log id near those of the member under test.
    fn id(&self, term: u64) -> Option<LogId<u64>> {
        let leader = CommittedLeaderId::new(term, 2);
        (self.hostile.below(6) > 0).then(|| LogId::new(leader, self.hostile.below(8)))
    }

    /// Returns a plausible message of a leader or candidate.
    fn message(&self, term: u64) -> (RaftMethod, Vec<u8>) {
        let rate = [0, 20, 60, 200][usize::try_from(self.hostile.below(4)).unwrap()];
        let sender = 2 + self.hostile.below(2);
        match self.hostile.below(4) {
            0 => {
                let request = VoteRequest::new(Vote::new(term, sender), self.id(term));
                (RaftMethod::Vote, self.hostile.nonsense(&request, rate))
            }
            1 => {
                let request = self.part(term, sender);
                let body = self.hostile.nonsense(&request, rate);
                (RaftMethod::InstallSnapshot, body)
            }
            _ => {
                let request = self.append(term, sender);
                (RaftMethod::Append, self.hostile.nonsense(&request, rate))
            }
        }
    }

    fn append(&self, term: u64, sender: u64) -> AppendEntriesRequest<TypeConfig> {
        let prev = self.id(term.saturating_sub(1));
        let first = prev.map_or(0, |id| id.index + 1);
        let entries = (first..first + self.hostile.below(4)).map(|index| Entry {
            log_id: LogId::new(CommittedLeaderId::new(term, sender), index),
            payload: self.payload(),
        });
        AppendEntriesRequest {
            vote: Vote::new_committed(term, sender),
            prev_log_id: prev,
            entries: entries.collect(),
            leader_commit: self.id(term),
        }
    }

    fn payload(&self) -> EntryPayload<TypeConfig> {
        match self.hostile.below(5) {
            0 => EntryPayload::Blank,
            1 => {
                let voters: BTreeSet<u64> = (1..=1 + self.hostile.below(4)).collect();
                EntryPayload::Membership(Membership::new(vec![voters], None))
            }
            2 => EntryPayload::Normal(Command::Observe(Observation::default())),
            3 => EntryPayload::Normal(self.action()),
            _ => EntryPayload::Normal(registration(7)),
        }
    }

    /// Returns actions on chains, mostly on existing ones.
    fn action(&self) -> Command {
        let chain = ChainId(1 + u32::try_from(self.hostile.below(2)).unwrap());
        let (target, location) = (TargetId(1 + self.hostile.below(3)), location(7));
        let (replicas, loss) = (ReplicasPolicy::AllowFewer, LossPolicy::Accept);
        let action = match self.hostile.below(7) {
            0 => {
                let (table, chains) = (ChainTableId(1), vec![vec![location]]);
                let asked = self.asked();
                return Command::CreateChains {
                    table,
                    chains,
                    asked,
                };
            }
            1 => Action::AppendTable {
                table: ChainTableId(1),
                chains: vec![chain],
            },
            2 => Action::AddReplica { chain, location },
            3 => Action::RemoveTarget { target, replicas },
            4 => Action::SetPreferred {
                chain,
                order: vec![target],
            },
            5 => Action::Rotate { chain },
            _ => Action::ForceLastServing {
                chain,
                target,
                loss,
            },
        };
        let asked = self.asked();
        Command::Act { action, asked }
    }

    fn asked(&self) -> Asked {
        Asked {
            client: ClientId(1),
            request: RequestId(self.hostile.below(1000)),
        }
    }

    fn part(&self, term: u64, sender: u64) -> InstallSnapshotRequest<TypeConfig> {
        let voters: BTreeSet<u64> = (1..=3).collect();
        let membership = Membership::new(vec![voters], None);
        let data = match self.hostile.below(3) {
            0 => self.hostile.random(300),
            1 => self.hostile.nonsense(&Cluster::default(), 50),
            _ => codec::encode(&Cluster::default()),
        };
        InstallSnapshotRequest {
            vote: Vote::new_committed(term, sender),
            meta: SnapshotMeta {
                last_log_id: self.id(term),
                last_membership: StoredMembership::new(None, membership),
                snapshot_id: self.hostile.below(3).to_string(),
            },
            offset: self.hostile.below(2) * data.len() as u64,
            data,
            done: self.hostile.below(2) == 0,
        }
    }
}

fn location(node: u32) -> Location {
    Location {
        node: NodeId(node),
        disk: DiskIndex(0),
    }
}

fn registration(id: u32) -> Command {
    Command::RegisterNode(Registration {
        id: NodeId(id),
        kind: NodeKind::Storage,
        addresses: vec!["a:1".to_owned()],
        tags: Vec::new(),
    })
}

#[tokio::test(start_paused = true)]
async fn no_message_stops_a_member() {
    let before = peak_memory();
    let (mut taken, mut refused) = (0, 0);
    for seed in seeds() {
        let fixture = Fixture::new(seed).await;
        for number in 0..MESSAGES {
            let (method, body) = fixture.message(1 + number / 8);
            let answered = fixture.member.handle(method, &body).await;
            if let Err(status) = &answered {
                assert!(!status.message.is_empty());
            }
            taken += usize::from(answered.is_ok());
            refused += usize::from(answered.is_err());
            let shown = &body[..body.len().min(120)];
            fixture.expect_sound(&format!("seed {seed}, {method:?} {number}: {shown:02x?}"));
            if fixture.hostile.below(8) == 0 {
                fixture.env.sleep(Duration::from_millis(300)).await;
                fixture.expect_sound("a pause");
            }
        }
        fixture.member.stop().await;
    }
    assert!(
        taken > 300 && refused > 300,
        "{taken} taken, {refused} refused"
    );
    let growth = peak_memory().saturating_sub(before);
    assert!(growth < GROWTH_MAX, "grew by {growth} bytes");
}

#[tokio::test(start_paused = true)]
async fn no_reply_stops_a_leader() {
    for seed in seeds() {
        let fixture = Fixture::new(seed).await;
        *fixture.peers.rate.lock() = 150;
        for id in 0..40 {
            let deadline = fixture.env.now() + Duration::from_secs(2);
            // The member may have lost its leadership because of a reply.
            let _outcome = fixture
                .member
                .propose(registration(100 + id), deadline)
                .await;
            fixture.expect_sound(&format!("seed {seed}, command {id}"));
        }
        *fixture.peers.rate.lock() = 0;
        let deadline = fixture.env.now() + Duration::from_secs(60);
        let led = async {
            while fixture
                .member
                .propose(registration(7), deadline)
                .await
                .is_err()
            {
                fixture.env.sleep(Duration::from_millis(50)).await;
            }
        };
        let led = fixture.env.timeout_at(deadline, led).await;
        assert!(led.is_ok(), "seed {seed}: no commands are taken any more");
        fixture.member.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_that_denies_confirmed_entries_does_not_stop_the_leader() {
    let fixture = Fixture::new(3).await;
    let propose = async |id| {
        let deadline = fixture.env.now() + Duration::from_secs(20);
        while let Err(status) = fixture.member.propose(registration(id), deadline).await {
            assert_eq!(status.code, StatusCode::NotLeader, "{status}");
            fixture.env.sleep(Duration::from_millis(50)).await;
        }
        fixture.expect_sound("a command");
    };
    propose(11).await;
    *fixture.peers.emptied.lock() = Some(NodeId(2));
    for id in 12..20 {
        propose(id).await;
        fixture.env.sleep(Duration::from_millis(500)).await;
    }
    fixture.expect_sound("conflicts");
}

#[tokio::test(start_paused = true)]
async fn a_part_of_a_snapshot_far_beyond_its_end_is_refused() {
    let fixture = Fixture::new(1).await;
    let mut part = fixture.part(5, 2);
    part.meta.last_log_id = Some(LogId::new(CommittedLeaderId::new(5, 2), 9));
    let send = async |part: &InstallSnapshotRequest<TypeConfig>| {
        let body = codec::encode_body(part);
        fixture
            .member
            .handle(RaftMethod::InstallSnapshot, &body)
            .await
    };
    (part.offset, part.done) = (0, false);
    send(&part).await.unwrap();
    part.offset = 1 << 62;
    let answer = send(&part).await.unwrap();
    // A mismatch makes the leader start again.
    assert_eq!(answer[0], 1);
    fixture.expect_sound("the part");
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_that_cannot_be_read_replaces_nothing() {
    let fixture = Fixture::new(2).await;
    let mut part = fixture.part(5, 2);
    part.meta.last_log_id = Some(LogId::new(CommittedLeaderId::new(5, 2), 9));
    (part.offset, part.done, part.data) = (0, true, vec![9; 50]);
    let body = codec::encode_body(&part);
    let answer = fixture
        .member
        .handle(RaftMethod::InstallSnapshot, &body)
        .await;
    assert_eq!(answer.unwrap_err().code, StatusCode::Malformed);
    fixture.expect_sound("the snapshot");
}
