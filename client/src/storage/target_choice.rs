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

use std::{collections::BTreeMap, hash::Hash, mem, ops::Deref, sync::Arc, time::Duration};

use common::{env::Instant, sync::Mutex};
use indexmap::IndexMap;
use rustc_hash::{FxBuildHasher, FxHashMap};
use smallvec::SmallVec;
use types::{
    chain::Chain,
    id::{DiskIndex, NodeId, TargetId},
    routing::RoutingInfo,
    version::RoutingVersion,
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
    nodes: IndexMap<NodeId, Load, FxBuildHasher>,
    disks: IndexMap<(NodeId, DiskIndex), Disk, FxBuildHasher>,
    /// The targets of the map with this version that were candidates. A read looks at each replica,
    /// and searching the map for them would take longer than the rest of the choice.
    locations: (RoutingVersion, FxHashMap<TargetId, Location>),
}

/// The indices of the node and the disk of a target in `UserLoads`. They never change.
#[derive(Clone, Copy, Debug)]
struct Location {
    node: usize,
    disk: usize,
}

impl UserLoads {
    /// `None` if the map does not have the target.
    fn location(&mut self, map: &RoutingInfo, target: TargetId) -> Option<Location> {
        let (version, locations) = &mut self.locations;
        if mem::replace(version, map.version) != map.version {
            locations.clear();
        }
        if let Some(location) = locations.get(&target) {
            return Some(*location);
        }
        let entry = map.targets.get(&target)?;
        let location = Location {
            node: index_of(&mut self.nodes, entry.node),
            disk: index_of(&mut self.disks, (entry.node, entry.disk)),
        };
        locations.insert(target, location);
        Some(location)
    }
}

/// Adds an entry if there is none.
fn index_of<K: Hash + Eq, V: Default>(
    entries: &mut IndexMap<K, V, FxBuildHasher>,
    key: K,
) -> usize {
    let entry = entries.entry(key);
    let index = entry.index();
    entry.or_default();
    index
}

impl NodeLoads {
    fn of(&mut self, choice: &Choice) -> &mut UserLoads {
        let own = self.users.get_mut(&choice.user);
        own.expect("a user with a read under way is not forgotten")
    }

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
    location: Location,
    was_tried: bool,
    is_avoided: bool,
    /// The reads under way at its node.
    busy: u64,
    /// See `Disk::expected`.
    expected: u64,
}

impl Disk {
    /// Its latency as it counts now. An unknown disk counts as fast, so that it is measured.
    fn expected(&self, best: u64, now: Instant) -> u64 {
        let is_equal = |micros| micros <= best.saturating_mul(2).saturating_add(SLACK_MICROS);
        let Some(slow) = self.latency.filter(|it| !is_equal(it.micros)) else {
            return best;
        };
        let more = slow.micros.saturating_sub(best);
        let expected = best + more.checked_shr(slow.halvings(now)).unwrap_or(0);
        if is_equal(expected) { best } else { expected }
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
        let (mut candidates, mut best) = (SmallVec::<Candidate, 4>::new(), None::<u64>);
        for target in chain.serving() {
            let Some(location) = own.location(map, target) else {
                continue;
            };
            let load = &own.nodes[location.node];
            if let Some(latency) = &own.disks[location.disk].latency {
                best = Some(best.map_or(latency.micros, |best| best.min(latency.micros)));
            }
            candidates.push(Candidate {
                target,
                location,
                was_tried: tried.contains(&target),
                is_avoided: load.avoid_until.is_some_and(|until| now < until),
                busy: load.outstanding,
                expected: 0,
            });
        }
        let (best, mut fewest) = (best.unwrap_or(0), u64::MAX);
        let is_equal = |it: &Candidate| !it.was_tried && !it.is_avoided && it.expected == best;
        for candidate in &mut candidates {
            candidate.expected = own.disks[candidate.location.disk].expected(best, now);
            if is_equal(candidate) {
                fewest = fewest.min(candidate.busy);
            }
        }
        let node_of = |it: &Candidate| own.nodes.keys()[it.location.node];
        let mut chosen = None;
        for (position, it) in (0..).zip(&candidates) {
            // Among equals, the one that was asked longest ago.
            let asked = own.disks[it.location.disk].asked;
            let is_joined =
                || is_equal(it) && it.busy < fewest + JOINED_MAX && is_leaving(node_of(it));
            let cost = match self.policy {
                ReplicaChoice::Adaptive if is_joined() => (0, it.busy),
                // The estimated duration of the read.
                ReplicaChoice::Adaptive => (it.expected.max(1).saturating_mul(it.busy + 1), asked),
                ReplicaChoice::RoundRobin => (0, asked),
                ReplicaChoice::Head => (0, position),
                ReplicaChoice::Tail => (0, u64::MAX - position),
            };
            let rank = (it.was_tried, it.is_avoided, cost);
            if chosen.is_none_or(|(lowest, _)| rank < lowest) {
                chosen = Some((rank, it));
            }
        }
        let (_, chosen) = chosen?;
        let (target, location, node) = (chosen.target, chosen.location, node_of(chosen));
        state.choices += 1;
        own.disks[location.disk].asked = state.choices;
        own.nodes[location.node].outstanding += 1;
        Some(ReadTicket {
            loads: self.state.clone(),
            choice: Choice {
                user,
                target,
                node,
                location,
            },
        })
    }

    /// Whether the reads of a batch may follow one choice (`again`).
    pub(crate) fn may_repeat(&self) -> bool {
        self.policy != ReplicaChoice::RoundRobin
    }

    /// Repeats a choice for another read. A ticket of that choice must still exist.
    pub(crate) fn again(&self, choice: Choice) -> ReadTicket {
        self.state.lock().of(&choice).nodes[choice.location.node].outstanding += 1;
        let loads = self.state.clone();
        ReadTicket { loads, choice }
    }

    /// The node of this ticket did not answer: its user asks it last for a while.
    pub(crate) fn avoid(&self, ticket: &ReadTicket, now: Instant) {
        let mut state = self.state.lock();
        state.of(ticket).nodes[ticket.location.node].avoid_until = Some(now + AVOID);
    }

    /// The read with this ticket took this long, or at least this long if it was abandoned.
    pub(crate) fn took(&self, ticket: &ReadTicket, took: Duration, now: Instant) {
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        let mut state = self.state.lock();
        let disk = &mut state.of(ticket).disks[ticket.location.disk];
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
    /// `Disk::expected`.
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
    choice: Choice,
}

impl Deref for ReadTicket {
    type Target = Choice;

    fn deref(&self) -> &Choice {
        &self.choice
    }
}

/// The replica that was chosen for a user.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Choice {
    user: u32,
    pub(crate) target: TargetId,
    pub(crate) node: NodeId,
    location: Location,
}

impl Choice {
    /// Is the same for the tickets of one user and one disk.
    pub(crate) fn disk(&self) -> usize {
        self.location.disk
    }
}

impl Drop for ReadTicket {
    fn drop(&mut self) {
        self.loads.lock().of(self).nodes[self.location.node].outstanding -= 1;
    }
}

#[cfg(test)]
mod tests;
