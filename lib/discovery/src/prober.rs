//! Finds out which servers this process can reach (protocol GR2). The leading manager judges the
//! results.
//!
//! Storage nodes and metadata servers probe each other in turn, so that each of them has another
//! witness every second. Any process also probes a server that has left a call unanswered, and
//! repeats a probe until it passes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use common::{
    env::{Env, Instant},
    shutdown::ShutdownSignal,
    sync::Mutex,
};
use futures::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use net::{Endpoint, probe};
use types::{
    access::{at_with_key_of, paths},
    id::NodeId,
    node::{Node, NodeKind, NodeStatus},
    routing::RoutingInfo,
    rpc::mgmtd::Probe,
    status::Status,
};

use crate::{RoutingCache, is_silence};

/// The time between two looks at what has to be probed.
const TICK: Duration = Duration::from_millis(500);
/// A probe has failed if no attempt that began in this time has passed.
const PATIENCE: Duration = Duration::from_secs(2);
/// The longest attempt on a link that is slow, but not dead.
const LIMIT: Duration = Duration::from_secs(10);
/// The pause after an attempt that has failed.
const PAUSE: Duration = Duration::from_millis(250);
/// A link whose probe has taken more microseconds is probed more often.
const SLOW_MICROS: u32 = 20_000;
/// The fastest of so many probes counts, so that a link is not slow because it is busy for a
/// moment.
const SAMPLES: usize = 5;

/// Probes servers. Clones share the results.
#[derive(Clone, Debug)]
pub struct Prober {
    env: Env,
    endpoint: Endpoint,
    routing: RoutingCache,
    links: Arc<Mutex<BTreeMap<NodeId, Link>>>,
}

/// The last probe of a peer.
#[derive(Debug)]
struct Link {
    began: Instant,
    result: Result<u32, u8>,
    is_reported: bool,
    /// The paths that have failed although another one has passed.
    failed_paths: Vec<u8>,
    /// The durations of the last probes in microseconds, the newest first.
    samples: [u32; SAMPLES],
}

fn is_alive(node: &&Node) -> bool {
    node.status == NodeStatus::Alive
}

/// The peers of `own` in this second. If all clocks agree, each server is probed exactly once.
fn in_turn(map: &RoutingInfo, own: NodeId, second: usize) -> Vec<NodeId> {
    let probes = |node: &&Node| matches!(node.kind, NodeKind::Storage | NodeKind::Meta);
    let (ring, others): (Vec<&Node>, Vec<&Node>) =
        map.nodes.values().filter(is_alive).partition(probes);
    let Some(index) = ring.iter().position(|node| node.id == own) else {
        return Vec::new();
    };
    let peer = second
        .checked_rem(ring.len() - 1)
        .map(|step| ring[(index + 1 + step) % ring.len()]);
    let other = others.get((index + second) % ring.len().max(others.len()));
    peer.iter().chain(other).map(|node| node.id).collect()
}

impl Prober {
    /// A prober without results. It needs a task for `run`.
    pub fn new(env: &Env, endpoint: &Endpoint, routing: &RoutingCache) -> Self {
        Self {
            env: env.clone(),
            endpoint: endpoint.clone(),
            routing: routing.clone(),
            links: Arc::default(),
        }
    }

    /// The probes that have passed since the last call, and the peers with which they fail.
    pub fn report(&self) -> Vec<Probe> {
        let (mut links, now, mut probes) = (self.links.lock(), self.env.now(), Vec::new());
        for (&peer, link) in &mut *links {
            if !std::mem::replace(&mut link.is_reported, true) || link.result.is_err() {
                let age_ms = u32::try_from((now - link.began).as_millis()).unwrap_or(u32::MAX);
                probes.push(Probe {
                    peer,
                    age_ms,
                    result: link.result,
                });
            }
        }
        probes.sort_by_key(|probe| probe.result.is_err());
        probes.truncate(Probe::COUNT_MAX);
        probes
    }

    /// The round trips of the links that were probed last, in microseconds.
    pub fn round_trips(&self) -> Vec<(NodeId, u64)> {
        let (links, now) = (self.links.lock(), self.env.now());
        let recent = links
            .iter()
            .filter(|(_, link)| now < link.began + 30 * TICK);
        let shortest =
            recent.filter_map(|(peer, link)| Some((*peer, link.samples.into_iter().min()?.into())));
        shortest.filter(|(_, micros)| *micros > 0).collect()
    }

    /// See `ServerDetails::failed_paths`.
    pub fn failed_paths(&self) -> Vec<(NodeId, u8)> {
        let (links, now) = (self.links.lock(), self.env.now());
        let recent = links
            .iter()
            .filter(|(_, link)| now < link.began + 30 * TICK);
        recent
            .flat_map(|(peer, link)| link.failed_paths.iter().map(|index| (*peer, *index)))
            .take(Probe::COUNT_MAX)
            .collect()
    }

    /// Probes until shutdown. A client has no id of its `own`.
    pub async fn run(self, own: Option<NodeId>, mut end: ShutdownSignal) {
        let (mut running, mut busy) = (FuturesUnordered::new(), BTreeSet::new());
        let (mut tick, mut last_second) = (self.env.now() + TICK, None);
        loop {
            tokio::select! {
                biased;
                () = end.wait() => return,
                Some(peer) = running.next() => {
                    busy.remove(&peer);
                    continue;
                }
                () = self.env.sleep_until(tick) => tick = self.env.now() + TICK,
            }
            let map = self.routing.current();
            let second = usize::try_from(self.env.wall().0 / 1_000_000_000).unwrap_or(0);
            let mut due = self.suspects(&map, own.is_none());
            if let Some(own) = own.filter(|_| last_second.replace(second) != Some(second)) {
                let slow = self.slow().filter(|_| second.is_multiple_of(3));
                due.extend(
                    in_turn(&map, own, second)
                        .into_iter()
                        .chain(slow)
                        .map(|peer| (peer, 0)),
                );
            }
            for (peer, failures) in due {
                let address = map.nodes.get(&peer).and_then(|node| node.addresses.first());
                if let Some(address) = address.filter(|_| busy.insert(peer)) {
                    running.push(self.probe(peer, address.clone(), failures));
                }
            }
        }
    }

    /// The servers that were not reached, and how often. Forgets those that are not alive. Servers
    /// leave out the managers, because all would probe one that is overloaded.
    fn suspects(&self, map: &RoutingInfo, with_managers: bool) -> Vec<(NodeId, u8)> {
        let mut links = self.links.lock();
        links.retain(|peer, _| map.nodes.get(peer).filter(is_alive).is_some());
        let failing = links
            .iter()
            .filter_map(|(peer, link)| Some((*peer, link.result.err()?)));
        let unanswered = self
            .endpoint
            .take_unanswered()
            .into_iter()
            .filter_map(|address| {
                let node = map.nodes.values().filter(is_alive).find(|it| {
                    it.addresses
                        .iter()
                        .flat_map(|it| paths(it))
                        .any(|it| Some(it) == paths(&address).next())
                })?;
                (with_managers || node.kind != NodeKind::Mgmtd).then_some((node.id, 1))
            });
        failing.chain(unanswered).take(Probe::COUNT_MAX).collect()
    }

    /// The slow link that was not probed for the longest time.
    fn slow(&self) -> Option<NodeId> {
        let links = self.links.lock();
        let slow = links
            .iter()
            .filter(|(_, link)| link.samples[0] > SLOW_MICROS);
        slow.min_by_key(|(_, link)| link.began)
            .map(|(peer, _)| *peer)
    }

    /// When the first attempt that has passed began, and its microseconds.
    async fn probe_path(&self, address: String) -> Result<(Instant, u32), Status> {
        let first = self.env.now();
        loop {
            let began = self.env.now();
            match probe::echo(&self.endpoint, &address, began + LIMIT).await {
                Ok(took) => {
                    return Ok((began, u32::try_from(took.as_micros()).unwrap_or(u32::MAX)));
                }
                Err(status) if !is_silence(status.code) || self.env.now() >= first + PATIENCE => {
                    return Err(status);
                }
                Err(_) => self.env.sleep(PAUSE).await,
            }
        }
    }

    async fn probe(&self, peer: NodeId, address: String, failures: u8) -> NodeId {
        let first = self.env.now();
        let results =
            join_all(paths(&address).map(|host| self.probe_path(at_with_key_of(host, &address))))
                .await;
        let mut links = self.links.lock();
        let (began, result) = match results.iter().flatten().min_by_key(|(_, micros)| *micros) {
            Some(&(began, micros)) => (began, Ok(micros)),
            None if results
                .iter()
                .all(|it| it.as_ref().is_err_and(|it| is_silence(it.code))) =>
            {
                (first, Err(failures.saturating_add(1)))
            }
            // A refusal says nothing about the network.
            None => {
                links.remove(&peer);
                return peer;
            }
        };
        let failed = (0..)
            .zip(&results)
            .filter(|(_, it)| it.is_err() && result.is_ok());
        let mut samples = links
            .get(&peer)
            .map(|link| link.samples)
            .unwrap_or_default();
        samples.rotate_right(1);
        samples[0] = result.unwrap_or(0);
        links.insert(
            peer,
            Link {
                began,
                result,
                is_reported: false,
                failed_paths: failed.map(|(index, _)| index).collect(),
                samples,
            },
        );
        peer
    }
}
