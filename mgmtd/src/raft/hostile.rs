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
    EntryPayload, Membership, SnapshotMeta, StoredMembership,
    raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest, VoteResponse},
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

use super::{
    guard::{Appended, Part},
    *,
};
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
    env: Env,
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
        // Without this, time would stand still while a member denies entries again and again.
        self.env.sleep(Duration::from_millis(2)).await;
        let damaged =
            |error: codec::DecodeError| Status::new(StatusCode::Malformed, error.to_string());
        Ok(match method {
            RaftMethod::Vote | RaftMethod::PreVote => {
                let request: VoteRequest<TypeConfig> =
                    codec::decode_body(&body).map_err(damaged)?;
                let granted: VoteResponse<TypeConfig> = VoteResponse {
                    vote: if method == RaftMethod::Vote {
                        request.vote
                    } else {
                        Vote::new(request.vote.leader_id.term - 1, 1)
                    },
                    vote_granted: true,
                    last_log_id: request.last_log_id,
                };
                self.encode(&granted)
            }
            RaftMethod::Append => {
                let request: AppendEntriesRequest<TypeConfig> =
                    codec::decode_body(&body).map_err(damaged)?;
                if request.prev_log_id.is_some() && *self.emptied.lock() == Some(peer.id) {
                    return Ok(self.encode(&Appended::Conflict));
                }
                match self.hostile.below(4) {
                    0 if *self.rate.lock() > 0 => self.encode(&Appended::HigherVote(request.vote)),
                    _ => self.encode(&Appended::Success),
                }
            }
            RaftMethod::InstallSnapshot => {
                let part: Part = codec::decode_body(&body).map_err(damaged)?;
                self.encode(&part.vote)
            }
            RaftMethod::Transfer => Bytes::from(self.hostile.random(100)),
        })
    }

    async fn connects(&self, _peer: &Peer, _deadline: Instant) -> bool {
        true
    }

    async fn survey(&self, _: &Peer, _: &[NodeId], _: Instant) -> Option<BTreeSet<NodeId>> {
        None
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
            env: env.clone(),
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
    fn id(&self, term: u64) -> Option<LogId> {
        (self.hostile.below(6) > 0).then(|| entry_id(term, 2, self.hostile.below(8)))
    }

    /// Returns a plausible message of a leader or candidate.
    fn message(&self, term: u64) -> (RaftMethod, Vec<u8>) {
        let rate = [0, 20, 60, 200][usize::try_from(self.hostile.below(4)).unwrap()];
        let sender = 2 + self.hostile.below(2);
        let leader = Vote::new_committed(term, sender);
        match self.hostile.below(8) {
            kind @ (0 | 1) => {
                let mut request = VoteRequest::<TypeConfig>::new(
                    Vote::new(term + self.hostile.below(2), sender),
                    self.id(term),
                );
                request.leadership_transfer_from = (self.hostile.below(2) == 0).then_some(leader);
                let method = if kind == 0 {
                    RaftMethod::Vote
                } else {
                    RaftMethod::PreVote
                };
                (method, self.hostile.nonsense(&request, rate))
            }
            2 => {
                let request = TransferLeaderRequest::<TypeConfig>::new(
                    leader,
                    self.hostile.below(3),
                    self.id(term),
                );
                (RaftMethod::Transfer, self.hostile.nonsense(&request, rate))
            }
            3 => {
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
            log_id: entry_id(term, sender, index),
            payload: self.payload(),
        });
        AppendEntriesRequest {
            vote: Vote::new_committed(term, sender),
            prev_log_id: prev,
            entries: entries.collect(),
            leader_commit: self.id(term),
        }
    }

    fn payload(&self) -> alias::EntryPayloadOf<TypeConfig> {
        match self.hostile.below(5) {
            0 => EntryPayload::Blank,
            1 => {
                let voters: BTreeSet<u64> = (1..=1 + self.hostile.below(4)).collect();
                EntryPayload::Membership(Membership::new_with_defaults(vec![voters], None))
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

    fn part(&self, term: u64, sender: u64) -> Part {
        let voters: BTreeSet<u64> = (1..=3).collect();
        let membership = Membership::new_with_defaults(vec![voters], None);
        let data = match self.hostile.below(3) {
            0 => self.hostile.random(300),
            1 => self.hostile.nonsense(&Cluster::default(), 50),
            _ => codec::encode(&Cluster::default()),
        };
        Part {
            vote: Vote::new_committed(term, sender),
            meta: SnapshotMeta {
                last_log_id: self.id(term),
                last_membership: StoredMembership::new(None, membership),
            },
            attempt: self.hostile.below(3),
            offset: usize::from(self.hostile.below(2) == 0) * data.len(),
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
    part.meta.last_log_id = Some(entry_id(5, 2, 9));
    let send = async |part: &Part| {
        let body = codec::encode_body(part);
        fixture
            .member
            .handle(RaftMethod::InstallSnapshot, &body)
            .await
    };
    (part.offset, part.done) = (0, false);
    send(&part).await.unwrap();
    part.offset = 1 << 62;
    assert_eq!(send(&part).await.unwrap_err().code, StatusCode::Conflict);
    fixture.expect_sound("the part");
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_that_cannot_be_read_replaces_nothing() {
    let fixture = Fixture::new(2).await;
    let mut part = fixture.part(5, 2);
    part.meta.last_log_id = Some(entry_id(5, 2, 9));
    (part.offset, part.done, part.data) = (0, true, vec![9; 50]);
    let body = codec::encode_body(&part);
    let answer = fixture
        .member
        .handle(RaftMethod::InstallSnapshot, &body)
        .await;
    assert_eq!(answer.unwrap_err().code, StatusCode::Malformed);
    fixture.expect_sound("the snapshot");
}

#[tokio::test(start_paused = true)]
async fn a_commit_of_missing_entries_does_not_count_for_later_ones() {
    let fixture = Fixture::new(4).await;
    let entry = Entry {
        log_id: entry_id(4, 3, 1),
        payload: EntryPayload::Blank,
    };
    for (entries, leader_commit) in [(vec![], Some(entry_id(4, 2, 9))), (vec![entry], None)] {
        let request = AppendEntriesRequest::<TypeConfig> {
            vote: Vote::new_committed(4, 3),
            prev_log_id: Some(entry_id(0, 1, 0)),
            entries,
            leader_commit,
        };
        let body = codec::encode_body(&request);
        fixture
            .member
            .handle(RaftMethod::Append, &body)
            .await
            .unwrap();
    }
    let committed = fixture
        .member
        .raft
        .with_raft_state(|state| state.local_committed().copied());
    assert_eq!(committed.await.unwrap(), Some(entry_id(0, 1, 0)));
}
