//! Three members whose connections are cut at random. At most one leads at any time, and no
//! acknowledged entry is lost.

use std::{collections::BTreeSet, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use common::{
    shutdown::{Shutdown, ShutdownSignal},
    sync::Mutex,
};
use tempfile::TempDir;
use types::{
    node::NodeKind,
    rpc::mgmtd::{EnlistManagerRequest, Heartbeat, HeartbeatReply, ManagersReply},
};

use super::{leadership, leadership::Leadership, *};
use crate::state::command::Registration;

/// The same value as `MgmtdConfig::leadership_time`.
const BOUND: Duration = Duration::from_millis(400);
const ROUNDS: u32 = 30;
const STEP: Duration = Duration::from_millis(20);
const STEPS_PER_ROUND: u32 = 100;

/// The network between the members. Messages from the first to the second member of a cut pair are
/// lost.
#[derive(Default)]
struct Wires {
    members: Mutex<BTreeMap<NodeId, Arc<RaftMember>>>,
    cut: Mutex<BTreeSet<(NodeId, NodeId)>>,
}

struct Wired {
    env: Env,
    from: NodeId,
    wires: Arc<Wires>,
}

impl Wired {
    /// Sends a message from one member to another. The sender notices the loss of a message only at
    /// its deadline.
    async fn pass(&self, from: NodeId, to: NodeId, deadline: Instant) -> Result<(), Status> {
        let delay = Duration::from_micros(self.env.random_below(5000));
        self.env.sleep(delay).await;
        if self.wires.cut.lock().contains(&(from, to)) {
            self.env.sleep_until(deadline).await;
            return Err(Status::new(StatusCode::DeadlineExceeded, "lost"));
        }
        Ok(())
    }
}

#[async_trait]
impl Peers for Wired {
    async fn call(
        &self,
        peer: &Peer,
        method: RaftMethod,
        body: Bytes,
        deadline: Instant,
    ) -> Result<Bytes, Status> {
        self.pass(self.from, peer.id, deadline).await?;
        let member = self.wires.members.lock().get(&peer.id).cloned();
        let down = || Status::new(StatusCode::Unreachable, "down");
        let reply = member.ok_or_else(down)?.handle(method, &body).await;
        let refused = reply.as_ref().err();
        let refused = refused.filter(|status| status.code == StatusCode::Malformed);
        assert_eq!(refused, None, "what a correct member sends");
        let reply = reply?;
        self.pass(peer.id, self.from, deadline).await?;
        Ok(Bytes::from(reply))
    }

    async fn connects(&self, peer: &Peer, deadline: Instant) -> bool {
        self.pass(self.from, peer.id, deadline).await.is_ok()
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

struct Running {
    member: Arc<RaftMember>,
    leadership: Leadership,
    _dir: TempDir,
}

async fn start(env: &Env, id: NodeId, wires: &Arc<Wires>, shutdown: ShutdownSignal) -> Running {
    let dir = tempfile::tempdir().unwrap();
    let peers = Arc::new(Wired {
        env: env.clone(),
        from: id,
        wires: wires.clone(),
    });
    let times = RaftTimes {
        snapshot_entries: 16,
        ..RaftTimes::default()
    };
    let member = RaftMember::start(env, id, dir.path(), peers, &times)
        .await
        .unwrap();
    let member = Arc::new(member);
    let leadership = Leadership::new(BOUND);
    let keeping = leadership::keep(env.clone(), member.clone(), leadership.clone(), shutdown);
    drop(env.spawn("leadership", keeping));
    Running {
        member,
        leadership,
        _dir: dir,
    }
}

async fn three(env: &Env) -> (Arc<Wires>, Vec<Running>, Shutdown) {
    let (wires, shutdown) = (Arc::new(Wires::default()), Shutdown::new());
    let mut running = Vec::new();
    for id in (1..=3).map(NodeId) {
        let one = start(env, id, &wires, shutdown.signal()).await;
        wires.members.lock().insert(id, one.member.clone());
        running.push(one);
    }
    let table: BTreeMap<NodeId, String> =
        (1..=3).map(|id| (NodeId(id), format!("m{id}"))).collect();
    running[0].member.initialize(&table).await.unwrap();
    (wires, running, shutdown)
}

/// Cuts off one member in both directions or in one, or none.
fn cut_at_random(env: &Env, wires: &Wires) {
    let one = NodeId(1 + u32::try_from(env.random_below(3)).unwrap());
    let kind = env.random_below(4);
    let mut cut = wires.cut.lock();
    cut.clear();
    for other in (1..=3).map(NodeId).filter(|other| *other != one) {
        if kind == 0 || kind == 1 {
            cut.insert((one, other));
        }
        if kind == 0 || kind == 2 {
            cut.insert((other, one));
        }
    }
}

fn registration(id: u32) -> Command {
    Command::RegisterNode(Registration {
        id: NodeId(id),
        kind: NodeKind::Storage,
        addresses: Vec::new(),
        tags: Vec::new(),
    })
}

/// Proposes a command to the leader. Checks that at most one member leads at the same time.
async fn step(env: &Env, running: &[Running], proposal: Option<u32>) -> Option<u32> {
    let now = env.now();
    let leading: Vec<&Running> = running
        .iter()
        .filter(|one| one.leadership.at(now).is_some())
        .collect();
    assert!(leading.len() <= 1, "two members lead at the same time");
    let (Some(one), Some(id)) = (leading.first(), proposal) else {
        env.sleep(STEP).await;
        return None;
    };
    let proposed = one.member.propose(registration(id), now + STEP * 5).await;
    proposed.is_ok().then_some(id)
}

#[tokio::test(start_paused = true)]
async fn at_most_one_member_leads_and_no_acknowledged_entry_is_lost() {
    fix_randomness(23);
    let env = Env::seeded(23);
    let (wires, running, shutdown) = three(&env).await;
    let (mut next, mut acknowledged) = (100, Vec::new());
    for _ in 0..ROUNDS {
        cut_at_random(&env, &wires);
        for index in 0..STEPS_PER_ROUND {
            next += 1;
            // The successor may be cut off, or lack entries.
            if env.random_below(150) == 0
                && let Some(one) = running.iter().find(|one| one.leadership.resign())
            {
                one.member.transfer(NodeId(one.member.id().0 % 3 + 1)).await;
            }
            let proposal = (index % 10 == 0).then_some(next);
            acknowledged.extend(step(&env, &running, proposal).await);
        }
    }
    wires.cut.lock().clear();
    env.sleep(Duration::from_secs(5)).await;
    let now = env.now();
    let leaders = running
        .iter()
        .filter(|one| one.leadership.at(now).is_some());
    assert_eq!(leaders.count(), 1, "a healed group has a leader");
    let first = running[0].member.cluster();
    for one in &running {
        assert_eq!(one.member.cluster(), first);
    }
    assert!(acknowledged.len() > 40, "{}", acknowledged.len());
    for id in acknowledged {
        assert!(first.routing.nodes.contains_key(&NodeId(id)), "lost {id}");
    }
    shutdown.trigger();
}

#[tokio::test(start_paused = true)]
async fn a_successor_that_does_not_take_over_costs_one_election() {
    let env = Env::seeded(24);
    let (wires, running, _shutdown) = three(&env).await;
    env.sleep(Duration::from_secs(1)).await;
    wires.members.lock().remove(&NodeId(2));
    running[1].member.stop().await;
    assert!(running[0].leadership.resign());
    running[0].member.transfer(NodeId(2)).await;
    env.sleep(Duration::from_secs(1)).await;
    assert_eq!(step(&env, &running, Some(7)).await, Some(7));
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_of_several_parts_arrives() {
    let env = Env::seeded(25);
    let (wires, running, _shutdown) = three(&env).await;
    env.sleep(Duration::from_secs(1)).await;
    wires.cut.lock().insert((NodeId(1), NodeId(3)));
    for id in 100..170 {
        let large = Command::RegisterNode(Registration {
            id: NodeId(id),
            kind: NodeKind::Storage,
            addresses: Vec::new(),
            tags: vec!["t".repeat(512); 64],
        });
        running[0]
            .member
            .propose(large, env.now() + BOUND)
            .await
            .unwrap();
        env.sleep(STEP).await;
    }
    wires.cut.lock().clear();
    env.sleep(Duration::from_secs(5)).await;
    assert!(running[0].member.cluster() == running[2].member.cluster());
}
