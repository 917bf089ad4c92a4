//! Chooses the serving replica of a chain that a read asks (protocol D5).
//!
//! The adaptive choice estimates how long each replica will take: its recent latency, multiplied by
//! the reads of this user that are under way there, including the new one. Latency is measured
//! for each disk; missing answers and reads under way are counted for each node, so that the client
//! learns about a node from the reads of all its chains. Replicas that are about as fast as the
//! best one count as equal and are asked in turn. Otherwise all clients that see the same small
//! difference would ask the same replica. The measured latency of a slow replica decreases with
//! time, because the client would never see that it has recovered if it did not ask.
//!
//! All of this is kept for each user, because each has its own queue at a disk (protocol FA1). The
//! long queue of one user says nothing about where another one waits least.
//!
//! A small read joins a request that is about to be sent to one of these equal replicas, because
//! both ends and the network then handle one message instead of two. The number of reads under way
//! may differ only by a limited amount because of this.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use common::{env::Instant, sync::Mutex};
use smallvec::SmallVec;
use types::{
    chain::Chain,
    id::{DiskIndex, NodeId, TargetId},
    routing::RoutingInfo,
};

/// How long a silent node is avoided: about as long as the manager takes to declare it failed.
const AVOID: Duration = Duration::from_secs(3);
/// The weight of the newest latency in the average: an eighth.
const WEIGHT_SHIFT: u32 = 3;
/// The difference between a slow replica and the best one halves each time this has passed without
/// an answer of the slow one.
const FORGIVE: Duration = Duration::from_secs(1);
/// A replica counts as equal to the best one up to twice its latency plus this, because smaller
/// differences are chance.
const SLACK_MICROS: u64 = 200;

/// How many more reads a replica may have under way than the least used of its equals, when reads
/// join a request to it.
const JOINED_MAX: u64 = 16;

/// With so many users, those without reads under way are forgotten.
const USERS_MAX: usize = 64;

/// How reads choose among the serving replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReplicaChoice {
    /// By recent latency and reads under way.
    #[default]
    Adaptive,
    /// Each in turn.
    RoundRobin,
    /// The head. When it fails, the others in order.
    Head,
    /// The last serving target, which never has to ask another one for the committed version. When
    /// it fails, the one before it.
    Tail,
}

/// Chooses the replica for each read, and measures how fast the replicas answer. Holds an entry for
/// each node and disk that one of the recent users has read from.
#[derive(Clone, Debug, Default)]
pub(crate) struct TargetChoice {
    policy: ReplicaChoice,
    state: Arc<Mutex<NodeLoads>>,
}

#[derive(Debug, Default)]
struct NodeLoads {
    users: BTreeMap<u32, UserLoads>,
    /// The number of choices so far.
    choices: u64,
}

#[derive(Debug, Default)]
struct UserLoads {
    nodes: BTreeMap<NodeId, Load>,
    disks: BTreeMap<(NodeId, DiskIndex), Disk>,
}

impl NodeLoads {
    fn make_space_for(&mut self, user: u32) {
        if self.users.len() >= USERS_MAX && !self.users.contains_key(&user) {
            self.users
                .retain(|_, it| it.nodes.values().any(|load| load.outstanding > 0));
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Load {
    outstanding: u64,
    avoid_until: Option<Instant>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Disk {
    /// The number of the choice that asked it last.
    asked: u64,
    latency: Option<Latency>,
}

#[derive(Clone, Copy, Debug)]
struct Latency {
    micros: u64,
    at: Instant,
}

/// A replica that can be asked.
#[derive(Clone, Copy, Debug)]
struct Candidate {
    target: TargetId,
    node: NodeId,
    disk: DiskIndex,
    load: Load,
    measured: Disk,
}

impl Candidate {
    fn is_avoided(&self, now: Instant) -> bool {
        self.load.avoid_until.is_some_and(|until| now < until)
    }

    /// Its latency as it counts now. An unknown disk counts as fast, so that it is measured.
    fn expected(&self, best: u64, now: Instant) -> u64 {
        let is_equal = |micros| micros <= best.saturating_mul(2).saturating_add(SLACK_MICROS);
        let slow = self.measured.latency.filter(|it| !is_equal(it.micros));
        let expected = slow.map_or(best, |latency| {
            let more = latency.micros.saturating_sub(best);
            best + more.checked_shr(latency.halvings(now)).unwrap_or(0)
        });
        if is_equal(expected) { best } else { expected }
    }

    /// The estimated duration of a read.
    fn cost(&self, best: u64, now: Instant) -> u64 {
        let expected = self.expected(best, now).max(1);
        expected.saturating_mul(self.load.outstanding + 1)
    }
}

impl TargetChoice {
    pub(crate) fn new(policy: ReplicaChoice) -> Self {
        Self {
            policy,
            state: Arc::default(),
        }
    }

    /// Chooses among the serving targets of `chain`. The targets in `tried` failed in this
    /// operation and are chosen only when no other is left. `is_leaving` tells whether a request to
    /// a node can be joined. Returns `None` when no target serves.
    pub(crate) fn choose(
        &self,
        map: &RoutingInfo,
        chain: &Chain,
        tried: &[TargetId],
        user: u32,
        now: Instant,
        is_leaving: impl Fn(NodeId) -> bool,
    ) -> Option<ReadTicket> {
        let state = &mut *self.state.lock();
        state.make_space_for(user);
        let own = state.users.entry(user).or_default();
        let candidate = |target| {
            let entry = map.targets.get(&target)?;
            let (node, disk) = (entry.node, entry.disk);
            let load = own.nodes.get(&node).copied().unwrap_or_default();
            let measured = own.disks.get(&(node, disk)).copied().unwrap_or_default();
            Some(Candidate {
                target,
                node,
                disk,
                load,
                measured,
            })
        };
        let candidates: SmallVec<Candidate, 4> = chain.serving().filter_map(candidate).collect();
        let latencies = candidates.iter().filter_map(|it| it.measured.latency);
        let best = latencies.map(|latency| latency.micros).min().unwrap_or(0);
        let is_equal = |it: &Candidate| {
            !tried.contains(&it.target) && !it.is_avoided(now) && it.expected(best, now) == best
        };
        let equals = candidates.iter().filter(|candidate| is_equal(candidate));
        let fewest = equals.map(|it| it.load.outstanding).min().unwrap_or(0);
        let chosen = (0..candidates.len()).min_by_key(|&place| {
            let candidate = &candidates[place];
            // Among equals, the one that was asked longest ago.
            let (asked, busy) = (candidate.measured.asked, candidate.load.outstanding);
            let is_joined =
                || busy < fewest + JOINED_MAX && is_equal(candidate) && is_leaving(candidate.node);
            let cost = match self.policy {
                ReplicaChoice::Adaptive if is_joined() => (0, busy),
                ReplicaChoice::Adaptive => (candidate.cost(best, now), asked),
                ReplicaChoice::RoundRobin => (0, asked),
                ReplicaChoice::Head => (0, place as u64),
                ReplicaChoice::Tail => (0, (candidates.len() - place) as u64),
            };
            (
                tried.contains(&candidate.target),
                candidate.is_avoided(now),
                cost,
            )
        })?;
        let Candidate {
            target, node, disk, ..
        } = candidates[chosen];
        state.choices += 1;
        own.disks.entry((node, disk)).or_default().asked = state.choices;
        own.nodes.entry(node).or_default().outstanding += 1;
        Some(ReadTicket {
            loads: self.state.clone(),
            user,
            target,
            node,
            disk,
        })
    }

    /// The node of this ticket did not answer: its user asks it last for a while.
    pub(crate) fn avoid(&self, ticket: &ReadTicket, now: Instant) {
        let mut state = self.state.lock();
        let own = state.users.entry(ticket.user).or_default();
        own.nodes.entry(ticket.node).or_default().avoid_until = Some(now + AVOID);
    }

    /// The read with this ticket took this long, or at least this long if it was abandoned.
    pub(crate) fn took(&self, ticket: &ReadTicket, took: Duration, now: Instant) {
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        let mut state = self.state.lock();
        let own = state.users.entry(ticket.user).or_default();
        let disk = own.disks.entry((ticket.node, ticket.disk)).or_default();
        let latency = match disk.latency {
            Some(before) => before.mean_with(micros, now),
            None => micros,
        };
        disk.latency = Some(Latency {
            micros: latency,
            at: now,
        });
    }
}

impl Latency {
    /// How often a difference has halved since.
    fn halvings(self, now: Instant) -> u32 {
        let idle = now.saturating_duration_since(self.at);
        u32::try_from(idle.as_millis() / FORGIVE.as_millis()).unwrap_or(u32::MAX)
    }

    /// The average after a newer latency. Old latencies count as little here as in
    /// `Candidate::cost`.
    fn mean_with(self, newer: u64, now: Instant) -> u64 {
        let difference = self.micros.abs_diff(newer);
        let kept = difference - (difference >> WEIGHT_SHIFT);
        let kept = kept.checked_shr(self.halvings(now)).unwrap_or(0);
        if self.micros > newer {
            newer + kept
        } else {
            newer - kept
        }
    }
}

/// A read under way at a target. It is counted until this is dropped.
#[derive(Debug)]
pub(crate) struct ReadTicket {
    loads: Arc<Mutex<NodeLoads>>,
    user: u32,
    pub(crate) target: TargetId,
    pub(crate) node: NodeId,
    pub(crate) disk: DiskIndex,
}

impl Drop for ReadTicket {
    fn drop(&mut self) {
        if let Some(own) = self.loads.lock().users.get_mut(&self.user)
            && let Some(load) = own.nodes.get_mut(&self.node)
        {
            load.outstanding -= 1;
        }
    }
}

#[cfg(test)]
mod tests;
