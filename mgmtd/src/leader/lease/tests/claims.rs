//! Several processes with the id of one node (protocol M13, M14): the real rules of both sides,
//! over a network that delays and loses.

use std::collections::VecDeque;

use common::env::Env;
use role::{ClaimStep, Claimant};
use types::{
    claim::{Claim, ClaimReply},
    id::DirectoryLockId,
};

use super::*;

const NODE: NodeId = NodeId(1);

fn claimant(boot: u64, lock: u64) -> Claimant {
    Claimant::new(Claim {
        cluster: None,
        node: NODE,
        kind: NodeKind::Storage,
        boot: BootId(boot),
        lock: DirectoryLockId(lock.into()),
        replaces: None,
    })
}

/// A process that has begun to serve before its node was in the map.
fn early_claimant(boot: u64, lock: u64) -> Claimant {
    let mut early = claimant(boot, lock);
    assert_eq!(early.take(ClaimReply::Postponed), ClaimStep::Serve);
    early
}

impl World {
    /// Boot 1 holds node 1, with lock 1.
    fn held(mut self) -> (Self, Claimant) {
        let mut first = early_claimant(1, 1);
        assert!(matches!(self.ask(&mut first), ClaimStep::Hold(_)));
        (self, first)
    }

    fn claim(&mut self, claim: &Claim) -> ClaimReply {
        if let Some(command) = self.table.claim(self.now, claim, &self.cluster) {
            apply(&mut self.cluster, &command);
        }
        self.table.claim_reply(claim, &self.cluster)
    }

    fn ask(&mut self, claimant: &mut Claimant) -> ClaimStep {
        match claimant.take(self.claim(&claimant.claim.clone())) {
            ClaimStep::Repeat => self.ask(claimant),
            step => step,
        }
    }

    fn accepts(&mut self, boot: u64) -> bool {
        let heartbeat = self.heartbeat(1, boot);
        self.send(&heartbeat).is_ok()
    }

    fn elect(&mut self) {
        self.table = LeaseTable::new(TIMES, self.now, None);
    }
}

#[tokio::test(start_paused = true)]
async fn a_restart_does_not_wait_and_late_messages_of_dead_processes_do_not_undo_it() {
    let (mut world, _) = World::settled().held();
    let mut dead = claimant(2, 1);
    assert_eq!(
        dead.take(world.claim(&dead.claim.clone())),
        ClaimStep::Repeat
    );
    assert!(matches!(world.ask(&mut claimant(3, 1)), ClaimStep::Hold(_)));
    world.elect();
    world.claim(&dead.claim);
    assert_eq!([1, 2, 3].map(|it| world.accepts(it)), [false, false, true]);
}

#[tokio::test(start_paused = true)]
async fn a_copy_beside_a_running_server_ends() {
    let ((mut world, _), mut copy) = (World::settled().held(), claimant(2, 2));
    let steps = [0, 500, 1000, 1500, 2000].map(|ms| {
        assert!(world.at(ms).accepts(1));
        world.ask(&mut copy)
    });
    assert_eq!(steps[..4], [ClaimStep::Wait; 4]);
    assert_eq!(steps[4], ClaimStep::End);
}

#[tokio::test(start_paused = true)]
async fn after_a_reboot_of_all_machines_a_claim_waits_for_one_timeout_only() {
    let ((mut world, _), mut next) = (World::of_size(12, 1).held(), claimant(2, 2));
    world.elect();
    for ms in [1500, 2499, 2500] {
        assert_eq!(world.at(ms).ask(&mut next), ClaimStep::Wait);
        world.decide();
    }
    assert!(matches!(world.ask(&mut next), ClaimStep::Hold(_)));
    // M11 still protects the others.
    assert_eq!(world.status(2), NodeStatus::Alive);
}

#[tokio::test(start_paused = true)]
async fn a_holder_is_refused_while_the_entry_of_its_successor_is_written() {
    let ((mut world, _), mut copy) = (World::settled().held(), claimant(2, 2));
    assert_eq!(world.ask(&mut copy), ClaimStep::Wait);
    world.at(2500).decide();
    world
        .table
        .claim(world.now, &copy.claim, &world.cluster)
        .unwrap();
    assert!(!world.accepts(1));
    assert_eq!(world.at(3000).ask(&mut copy), ClaimStep::Wait);
    // The entry was lost, and the copy has died.
    assert!(world.at(7500).accepts(1));
}

#[tokio::test(start_paused = true)]
async fn a_process_that_has_served_without_a_claim_gives_way_to_another_directory_only() {
    for (lock, ends) in [(1, false), (2, true)] {
        let (world, mut early) = (World::settled(), early_claimant(2, lock));
        assert_eq!(world.held().0.ask(&mut early) == ClaimStep::End, ends);
    }
}

#[tokio::test(start_paused = true)]
async fn managers_that_have_lost_the_last_claim_grant_it_again() {
    let ((mut world, _), mut next) = (World::settled().held(), claimant(2, 1));
    let old = world.cluster.clone();
    world.ask(&mut next);
    world.cluster = old;
    world.elect();
    assert!(!world.accepts(2));
    world.ask(&mut next);
    assert!(world.accepts(2));
}

#[tokio::test(start_paused = true)]
async fn before_the_first_grant_the_later_process_wins_and_the_earlier_one_ends() {
    let mut world = World::settled();
    let mut earlier = early_claimant(2, 1);
    let mut later = early_claimant(3, 2);
    assert_eq!(world.ask(&mut earlier), ClaimStep::Wait);
    assert_eq!(world.ask(&mut later), ClaimStep::Wait);
    assert_eq!(
        [3, 2, 3, 2].map(|it| world.accepts(it)),
        [true, true, true, false]
    );
    assert!(matches!(world.ask(&mut later), ClaimStep::Hold(_)));
    assert_eq!(world.ask(&mut earlier), ClaimStep::End);
}

#[tokio::test(start_paused = true)]
async fn a_process_whose_entry_is_slow_does_not_give_way_to_its_own_heartbeats() {
    let (mut world, mut first) = (World::settled(), claimant(1, 1));
    world
        .table
        .claim(world.now, &first.claim, &world.cluster)
        .unwrap();
    for _ in 0..10 {
        assert!(world.accepts(1));
        assert_eq!(world.ask(&mut first), ClaimStep::Wait);
    }
}

#[tokio::test(start_paused = true)]
async fn before_the_first_grant_a_new_leader_knows_a_replaced_node_by_its_address() {
    let mut world = World::settled();
    world
        .cluster
        .routing_mut()
        .nodes
        .get_mut(&NODE)
        .unwrap()
        .addresses = vec!["copy:1".to_owned()];
    world.elect();
    let mut heartbeat = world.heartbeat(1, 1);
    heartbeat.changes_since = Some(HeartbeatNumber(1));
    assert_eq!(
        world.send(&heartbeat).unwrap_err().code,
        StatusCode::StaleHeartbeat
    );
    assert_eq!(world.ask(&mut early_claimant(1, 1)), ClaimStep::Wait);
}

struct Process {
    claimant: Claimant,
    runs: bool,
    /// The version of its first grant.
    serves: Option<RoutingVersion>,
    lease_end: Option<Instant>,
}

enum Message {
    Claim(Claim),
    Heartbeat(Box<Heartbeat>),
}

/// Process n has boot n + 1.
struct Run {
    world: World,
    env: Env,
    processes: Vec<Process>,
    /// Requests for whose replies no process waits any more.
    late: Vec<Message>,
    /// Entries that are not applied yet.
    log: VecDeque<Command>,
    has_copies: bool,
}

impl Run {
    fn new(seed: u64, has_copies: bool) -> Self {
        let (world, claimant) = World::settled().held();
        let first = Process {
            claimant,
            runs: true,
            serves: Some(world.cluster.routing.version),
            lease_end: None,
        };
        Self {
            world,
            env: Env::seeded(seed),
            processes: vec![first],
            late: Vec::new(),
            log: VecDeque::new(),
            has_copies,
        }
    }

    fn below(&self, count: usize) -> usize {
        usize::try_from(self.env.random_below(count as u64)).unwrap()
    }

    fn apply_log(&mut self) {
        for command in self.log.drain(..) {
            apply(&mut self.world.cluster, &command);
        }
    }

    fn start(&mut self) {
        let claimant = claimant(self.processes.len() as u64 + 1, self.env.random_below(3));
        for other in &mut self.processes {
            other.runs &= self.has_copies && other.claimant.claim.lock != claimant.claim.lock;
        }
        self.processes.push(Process {
            claimant,
            runs: true,
            serves: None,
            lease_end: None,
        });
    }

    fn claim(&mut self, index: usize) {
        self.apply_log();
        let process = &mut self.processes[index];
        let reply = self.world.claim(&process.claimant.claim);
        match process.claimant.take(reply) {
            ClaimStep::Hold(since) => assert_eq!(*process.serves.get_or_insert(since), since),
            ClaimStep::End => process.runs = false,
            _ => {}
        }
        assert!(
            process.runs || self.has_copies,
            "the only process has ended"
        );
    }

    /// Returns whether the process has got a lease.
    fn beat(&mut self, index: usize) -> bool {
        let (heartbeat, now) = (self.world.heartbeat(1, index as u64 + 1), self.world.now);
        let own = self.processes[index].serves;
        let Some(accepted) = own.and_then(|_| self.world.send(&heartbeat).ok()) else {
            return false;
        };
        assert!(
            self.processes.iter().all(|it| it.serves <= own),
            "a replaced process has returned"
        );
        let others = self
            .processes
            .iter()
            .filter(|it| it.runs && it.serves != own);
        assert!(
            others.filter_map(|it| it.lease_end).all(|end| end <= now),
            "another process has a lease"
        );
        let end = &mut self.processes[index].lease_end;
        *end = (*end).max(Some(now + accepted.lease));
        !accepted.lease.is_zero()
    }

    fn deliver(&mut self) {
        let (index, world) = (self.below(self.late.len()), &mut self.world);
        match self.late.swap_remove(index) {
            Message::Claim(claim) => {
                self.log
                    .extend(world.table.claim(world.now, &claim, &world.cluster))
            }
            Message::Heartbeat(heartbeat) => drop(world.send(&heartbeat)),
        }
    }

    fn step(&mut self) {
        let running: Vec<usize> = (0..self.processes.len())
            .filter(|it| self.processes[*it].runs)
            .collect();
        let Some(&index) = running.get(self.below(running.len().max(1))) else {
            return self.start();
        };
        let has_room = self.late.len() < 3;
        match self.below(24) {
            0 => self.start(),
            1 => {
                self.apply_log();
                self.world.elect();
            }
            2..=6 => self.world.now += Duration::from_millis(self.env.random_below(2000)),
            7..=9 => drop(self.world.decide()),
            10 | 11 if has_room => self
                .late
                .push(Message::Claim(self.processes[index].claimant.claim)),
            12 if has_room && self.processes[index].serves.is_some() => self.late.push(
                Message::Heartbeat(self.world.heartbeat(1, index as u64 + 1).into()),
            ),
            13 | 14 if !self.late.is_empty() => self.deliver(),
            15..=19 => self.claim(index),
            _ => drop(self.beat(index)),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn in_any_order_of_events_a_replaced_process_stays_out_and_the_only_one_gets_in() {
    let mut successors = 0;
    for seed in 0..4000 {
        let mut run = Run::new(seed, seed % 2 == 0);
        (0..200).for_each(|_| run.step());
        successors += run.processes[1..]
            .iter()
            .filter(|it| it.serves.is_some())
            .count();
        let last = run.processes.len() - 1;
        let gets_in = run.has_copies
            || (0..60).any(|_| {
                run.world.now += Duration::from_millis(500);
                run.claim(last);
                run.world.decide();
                run.beat(last)
            });
        assert!(gets_in, "seed {seed}");
    }
    assert!(successors > 8000, "{successors}");
}
