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
const ROUNDS: u32 = 12;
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
    let env = Env::seeded(23);
    let (wires, shutdown) = (Arc::new(Wires::default()), Shutdown::new());
    let mut running = Vec::new();
    for id in (1..=3).map(NodeId) {
        let one = start(&env, id, &wires, shutdown.signal()).await;
        wires.members.lock().insert(id, one.member.clone());
        running.push(one);
    }
    let table: BTreeMap<NodeId, String> =
        (1..=3).map(|id| (NodeId(id), format!("m{id}"))).collect();
    for one in &running {
        one.member.initialize(&table).await.unwrap();
    }
    let (mut next, mut acknowledged) = (100, Vec::new());
    for _ in 0..ROUNDS {
        cut_at_random(&env, &wires);
        for index in 0..STEPS_PER_ROUND {
            next += 1;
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
