//! Measures the round trips to the nodes to which this one forwards updates (protocol OP24).

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use common::{collect::CollectTree as _, shutdown::ShutdownSignal, sync::Mutex};
use futures::future::join_all;
use net::probe;
use types::id::NodeId;

use crate::node::Node;

/// The time between two measurements, and the limit of one.
const INTERVAL: Duration = Duration::from_secs(2);
/// The shortest of this many counts, so that a link is not slow because it is busy for a moment.
const SAMPLES: usize = 5;

/// The most links that are measured in one round, in turn. As many again are measured because they
/// were slow.
const LINKS_MAX: usize = 8;
/// A link whose last round trip took longer is measured in each round, in microseconds.
const SLOW_MICROS: u64 = 20_000;

/// The last round trips to each node, in microseconds.
#[derive(Debug, Default)]
pub(crate) struct Links(Mutex<BTreeMap<NodeId, VecDeque<u64>>>);

impl Links {
    /// For the report.
    pub(crate) fn round_trips(&self) -> Vec<(NodeId, u64)> {
        let links = self.0.lock();
        let complete = links.iter().filter(|(_, times)| times.len() == SAMPLES);
        complete
            .filter_map(|(node, times)| Some((*node, *times.iter().min()?)))
            .collect()
    }

    /// Measures until shutdown.
    pub(crate) async fn measure(&self, node: &Node, mut end: ShutdownSignal) {
        let rounds = async {
            for round in 0.. {
                node.env.sleep(INTERVAL).await;
                self.measure_once(node, round).await;
            }
        };
        tokio::select! {
            () = rounds => {}
            () = end.wait() => {}
        }
    }

    /// Forgets the nodes that are no successors any more, and returns those to measure.
    fn choose(&self, successors: &BTreeSet<NodeId>, round: usize) -> BTreeSet<NodeId> {
        let mut links = self.0.lock();
        links.retain(|id, _| successors.contains(id));
        let slow = links
            .iter()
            .filter(|(_, times)| times.front() > Some(&SLOW_MICROS));
        let first = round * LINKS_MAX % successors.len().max(1);
        let in_turn = successors.iter().cycle().skip(first).take(LINKS_MAX);
        in_turn
            .chain(slow.map(|(id, _)| id).take(LINKS_MAX))
            .copied()
            .collect_tree()
    }

    async fn measure_once(&self, node: &Node, round: usize) {
        let (map, targets) = (node.routing.current(), node.targets());
        let successors = targets.iter().filter_map(|target| {
            let next = map.node_of(target.view().chain.successor(target.id)?.id)?;
            Some((next.id, next.addresses.first()?))
        });
        let (successors, mut asked): (BTreeMap<_, _>, _) = (successors.collect(), Vec::new());
        let chosen = self.choose(&successors.keys().copied().collect(), round);
        for id in chosen.iter().copied() {
            let address = successors[&id];
            asked.push(async move {
                let begun = node.env.now();
                probe::release(&node.endpoint, address, begun + INTERVAL)
                    .await
                    .ok()?;
                let micros = node.env.now().saturating_duration_since(begun).as_micros();
                Some((id, u64::try_from(micros).unwrap_or(u64::MAX)))
            });
        }
        // A node that does not answer is not slow. It is away or cut off, which other checks show.
        let answered = join_all(asked).await.into_iter().flatten();
        let mut links = self.0.lock();
        let before = chosen.iter().filter_map(|id| links.remove_entry(id));
        let mut before: BTreeMap<_, _> = before.collect_tree();
        for (id, micros) in answered {
            let mut times = before.remove(&id).unwrap_or_default();
            times.truncate(SAMPLES - 1);
            times.push_front(micros);
            links.insert(id, times);
        }
    }
}
