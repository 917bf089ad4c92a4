//! Finds the parts that work only halfway, from the probes and the times of disks in heartbeats
//! (protocol GR3). What follows from that is in `verdicts`.
//!
//! A failed probe has two ends. One of them is to blame if it also fails with another witness, has
//! passed no probe in that direction since, and both witnesses have.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Duration,
};

use common::env::Instant;
use types::{
    access::paths,
    id::NodeId,
    node::{Node, NodeKind},
    routing::RoutingInfo,
    rpc::mgmtd::{Heartbeat, Probe},
};

use super::{
    heard::Heard,
    verdicts::{Evidence, Part},
};
use crate::state::command::Location;

/// A disk is broken if it completes nothing for this long.
const STALL: Duration = Duration::from_secs(5);
/// Operators are warned of a part whose operations take this many times as long as is typical,
const WARNING_FACTOR: u64 = 5;
/// and longer than this.
const SLOW_MICROS: u64 = 20_000;
/// A part is slow if its operations take so many times as long as is typical,
const SLOW_FACTOR: u64 = 10;
/// while it completes less than this part of what a typical one could, one after the other,
const SLOW_SHARE: u64 = 5;
/// for this long,
const SLOW_PERIOD: Duration = Duration::from_secs(30);
/// without a gap that is longer than this,
const IDLE_MAX: Duration = Duration::from_secs(5);
/// and at so many looks for each one at which it is not.
const FAST_WEIGHT: u8 = 3;
/// A node flaps if it loses its lease three times in this period without a restart.
const FLAP_PERIOD: Duration = Duration::from_secs(600);
/// Probes that begin this soon after the return of a server may still use its old address.
const SETTLING: Duration = Duration::from_secs(1);
/// A process that has sent so many heartbeats has not just started.
const HEARTBEATS_OF_START: u64 = 20;

/// What the leader remembers of heartbeats to find evidence.
#[derive(Debug, Default)]
pub(super) struct Observations {
    servers: BTreeMap<NodeId, Observed>,
    /// When each part was first and last seen to be slow, and a score that falls when it is not.
    slow: BTreeMap<Part, (Instant, Instant, u8)>,
}

#[derive(Debug, Default)]
struct Observed {
    /// When it has last started or been silent. What was measured before says nothing.
    returned: Option<Instant>,
    /// When it has last returned from the loss of its lease, the newest first.
    flaps: [Option<Instant>; 3],
    failures: Vec<Failure>,
    /// When the last passed probe from it and to it began.
    passed: [Option<Instant>; 2],
    /// How long the probes of its last two witnesses have taken. One of these may be slow, or lie.
    micros: [Option<u64>; 2],
    last_witness: Option<NodeId>,
}

#[derive(Clone, Copy, Debug)]
struct Failure {
    /// The server that has probed, and the one that was probed.
    ends: [NodeId; 2],
    began: Instant,
    count: u8,
}

/// The typical one of some times, and the time from which on one is slow in comparison, in
/// microseconds.
pub(crate) fn usual_and_slow(mut times: Vec<u64>) -> (u64, u64) {
    times.sort_unstable();
    // The lower median, so that the slow one of two is found.
    let usual = times
        .get(times.len().saturating_sub(1) / 2)
        .copied()
        .unwrap_or(0);
    (usual, SLOW_MICROS.max(usual.saturating_mul(WARNING_FACTOR)))
}

/// Whether packets between them never leave their machine, while those to other machines could.
fn share_a_machine(routing: &RoutingInfo, ends: [NodeId; 2]) -> bool {
    let [one, other] = ends.map(|id| {
        let address = paths(routing.nodes.get(&id)?.addresses.first()?).next()?;
        let is_local = address
            .parse()
            .is_ok_and(|it: SocketAddr| it.ip().is_loopback());
        let (host, port) = address.rsplit_once(':')?;
        (!is_local && port.parse::<u16>().is_ok()).then_some(host)
    });
    one.is_some() && one == other
}

impl Observations {
    /// Takes a heartbeat that is not in `heard` yet.
    pub(super) fn note(
        &mut self,
        now: Instant,
        heartbeat: &Heartbeat,
        heard: &Heard,
        routing: &RoutingInfo,
    ) {
        let id = heartbeat.node;
        let own = self.servers.entry(id).or_default();
        match heard.nodes.get(&id) {
            None if heartbeat.number.0 > HEARTBEATS_OF_START => {}
            Some(last) if last.boot == heartbeat.boot => {
                if heard.is_silent(now, id) {
                    own.returned = Some(now);
                }
                if now > last.renewed + heard.times.timeout() {
                    own.flaps = [Some(now), own.flaps[0], own.flaps[1]];
                }
            }
            _ => (own.returned, own.flaps) = (Some(now), [None; 3]),
        }
        own.failures.clear();
        for probe in heartbeat.probes.iter().take(Probe::COUNT_MAX) {
            let began = now.checked_sub(Duration::from_millis(probe.age_ms.into()));
            let Some(began) =
                began.filter(|_| probe.peer != id && routing.nodes.contains_key(&probe.peer))
            else {
                continue;
            };
            let ends = [id, probe.peer];
            match probe.result {
                Err(count) => self.servers.entry(id).or_default().failures.push(Failure {
                    ends,
                    began,
                    count,
                }),
                Ok(_) if share_a_machine(routing, ends) => {}
                Ok(micros) => {
                    // A server that sends heartbeats reaches the managers, whatever else it does.
                    let is_manager = routing.nodes[&probe.peer].kind == NodeKind::Mgmtd;
                    for (end, id) in ends.into_iter().enumerate().skip(is_manager.into()) {
                        let passed = &mut self.servers.entry(id).or_default().passed[end];
                        *passed = Some(began).max(*passed);
                    }
                    let peer = self.servers.entry(probe.peer).or_default();
                    if peer.last_witness.replace(id) != Some(id) {
                        peer.micros[1] = peer.micros[0];
                    }
                    peer.micros[0] = Some(micros.into());
                }
            }
        }
    }

    /// The cluster seems overloaded, so nodes that have just returned were not late by their own
    /// fault.
    pub(super) fn excuse(&mut self, now: Instant) {
        for Observed { flaps, .. } in self.servers.values_mut() {
            if flaps[0].is_some_and(|last| now < last + SETTLING) {
                *flaps = [flaps[1], flaps[2], None];
            }
        }
    }

    /// All parts against which there is evidence now.
    pub(super) fn evidence(
        &mut self,
        now: Instant,
        heard: &Heard,
        routing: &RoutingInfo,
    ) -> BTreeMap<Part, Evidence> {
        self.servers.retain(|id, _| routing.nodes.contains_key(id));
        let (mut found, mut disks, mut ports) = (BTreeMap::new(), Vec::new(), Vec::new());
        let is_heard =
            |node: &&Node| node.kind == NodeKind::Storage && !heard.is_silent(now, node.id);
        for &Node { id: node, .. } in routing.nodes.values().filter(is_heard) {
            let Some(observed) = self.servers.get(&node) else {
                continue;
            };
            if let [Some(last), _, Some(first)] = observed.flaps
                && (last + SETTLING..last + IDLE_MAX).contains(&now)
                && last < first + FLAP_PERIOD
            {
                found.insert(Part::Node(node), Evidence::Flapping);
            }
            let mut work = 0_u64;
            for report in heard
                .disks_of(node)
                .iter()
                .filter(|it| it.failure.is_none())
            {
                let (part, times) = (
                    Part::Disk(Location {
                        node,
                        disk: report.disk,
                    }),
                    report.times,
                );
                if Duration::from_micros(times.stalled_micros) >= STALL
                    && observed.returned.is_none_or(|at| now >= at + SETTLING)
                {
                    found.insert(part, Evidence::Stalled);
                }
                work = work.saturating_add(times.work_per_second);
                disks.extend(
                    times
                        .median_micros
                        .map(|micros| (part, micros, times.work_per_second)),
                );
            }
            ports.extend(
                observed.micros[0]
                    .min(observed.micros[1])
                    .map(|micros| (Part::Node(node), micros, work)),
            );
        }
        self.slow
            .retain(|_, (_, last, score)| *score > 0 && now < *last + IDLE_MAX);
        self.add_slow(now, &disks, &mut found);
        self.add_slow(now, &ports, &mut found);
        self.add_unreachable(now, heard, &mut found);
        found
    }

    /// Compares parts of one kind. Each has the microseconds of an operation, and its work.
    fn add_slow(
        &mut self,
        now: Instant,
        parts: &[(Part, u64, u64)],
        found: &mut BTreeMap<Part, Evidence>,
    ) {
        let (usual, limit) = usual_and_slow(parts.iter().map(|(_, micros, _)| *micros).collect());
        for &(part, own, work) in parts {
            let is_busy = work.saturating_mul(usual) >= 1_000_000 / SLOW_SHARE;
            if is_busy || own <= limit.max(usual.saturating_mul(SLOW_FACTOR)) {
                self.slow
                    .entry(part)
                    .and_modify(|(.., score)| *score = score.saturating_sub(FAST_WEIGHT));
                continue;
            }
            let (first, last, score) = self.slow.entry(part).or_insert((now, now, 0));
            (*last, *score) = (now, score.saturating_add(1));
            if now >= *first + SLOW_PERIOD {
                found.entry(part).or_insert(Evidence::Slow { own, usual });
            }
        }
    }

    fn add_unreachable(&self, now: Instant, heard: &Heard, found: &mut BTreeMap<Part, Evidence>) {
        let has_run = |id, since| {
            let is_settled = |it: &Observed| it.returned.is_none_or(|at| at + SETTLING <= since);
            heard.live(id).is_some()
                && !heard.is_silent(now, id)
                && self.servers.get(&id).is_some_and(is_settled)
        };
        let failures = self.servers.values().flat_map(|it| &it.failures);
        let failures: Vec<_> = failures
            .filter(|it| it.ends.iter().all(|id| has_run(*id, it.began)))
            .collect();
        let has_passed = |it: &Failure| {
            [0, 1].map(|end| self.servers[&it.ends[end]].passed[end] > Some(it.began))
        };
        let mut peers = BTreeMap::<NodeId, BTreeSet<NodeId>>::new();
        for [from, to] in failures.iter().map(|it| it.ends) {
            peers.entry(from).or_default().insert(to);
            peers.entry(to).or_default().insert(from);
        }
        for (end, evidence) in [Evidence::CannotReach, Evidence::Unreachable]
            .into_iter()
            .enumerate()
        {
            let mut witnesses = BTreeMap::new();
            for failure in &failures {
                let (accused, witness, passed) = (
                    failure.ends[end],
                    failure.ends[1 - end],
                    has_passed(failure),
                );
                // If the cluster is split, the smaller side is to blame.
                if !passed[end] && passed[1 - end] && peers[&accused].len() > peers[&witness].len()
                {
                    let first = *witnesses.entry(accused).or_insert(witness);
                    if first != witness {
                        found.insert(Part::Node(accused), evidence([first, witness]));
                    }
                }
            }
        }
        for failure in failures {
            let is_explained = failure
                .ends
                .iter()
                .any(|id| found.get(&Part::Node(*id)).is_some_and(|it| it.is_broken()));
            // Unless both ends have worked since, the other witnesses get time to report.
            let count_min = if has_passed(failure) == [true; 2] {
                2
            } else {
                4
            };
            if !is_explained && failure.count >= count_min {
                found.insert(Part::Link(failure.ends[0], failure.ends[1]), Evidence::Cut);
            }
        }
    }
}
