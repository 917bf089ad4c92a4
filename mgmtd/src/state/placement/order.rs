//! Orders the members of new chains, so that heads and sources are even.
//!
//! The head takes the writes of clients. The *source* of a member is the last of the others: it
//! sends the resync when that member returns. Each chain in turn gets its best order. At first some
//! noise is added, so that the search leaves local minima.

use std::collections::BTreeMap;

use rand::{RngExt as _, rngs::SmallRng};
use types::id::NodeId;

use crate::state::command::Location;

/// How often each chain is ordered.
const ROUNDS: i64 = 40;
/// The last rounds have no noise.
const QUIET_ROUNDS: i64 = 8;
/// The noise in the first round is up to this much.
const NOISE_MAX: i64 = 12;
/// Of a longer chain, only the orders of some members are tried in each round.
const TRIED_MAX: usize = 4;

#[derive(Default)]
struct Counts {
    heads: BTreeMap<NodeId, i64>,
    /// By the node that returns, and its source.
    sources: BTreeMap<(NodeId, NodeId), i64>,
}

fn sources(chain: &[Location]) -> impl Iterator<Item = (NodeId, NodeId)> {
    chain.iter().filter_map(|member| {
        let source = chain.iter().rfind(|other| *other != member)?;
        Some((member.node, source.node))
    })
}

impl Counts {
    fn add(&mut self, chain: &[Location], by: i64) {
        if let Some(head) = chain.first() {
            *self.heads.entry(head.node).or_default() += by;
        }
        for pair in sources(chain) {
            *self.sources.entry(pair).or_default() += by;
        }
    }

    /// By how much a weighted sum of squares grows with this chain, apart from a constant.
    fn cost(&self, chain: &[Location]) -> i64 {
        let head = chain.first().and_then(|head| self.heads.get(&head.node));
        let sent: i64 = sources(chain)
            .filter_map(|pair| self.sources.get(&pair))
            .sum();
        4 * head.unwrap_or(&0) + 6 * sent
    }
}

/// The orders that differ in the head and the last two members, because only these matter.
fn candidates(chain: &[Location]) -> Vec<Vec<Location>> {
    let mut orders = vec![chain.to_vec()];
    let (length, tried) = (chain.len(), chain.len().min(TRIED_MAX));
    for head in 0..tried {
        for last in 1..tried {
            for before in 1..(tried - 1).max(2) {
                let mut order = chain.to_vec();
                order.swap(0, head);
                order.swap(length - 1, last);
                if length > 3 {
                    order.swap(length - 2, before);
                }
                orders.push(order);
            }
        }
    }
    orders
}

/// Orders the chains `new`. Those in `old` count, and stay as they are.
pub(super) fn order<'a>(
    old: impl Iterator<Item = &'a Vec<Location>>,
    mut new: Vec<Vec<Location>>,
    random: &mut SmallRng,
) -> Vec<Vec<Location>> {
    let mut counts = Counts::default();
    old.for_each(|chain| counts.add(chain, 1));
    new.iter().for_each(|chain| counts.add(chain, 1));
    for left in (0..ROUNDS).rev() {
        // In hundredths. A little remains, to break ties.
        let noise = 100 * NOISE_MAX * (left - QUIET_ROUNDS).max(0) / ROUNDS + 50;
        for chain in &mut new {
            counts.add(chain, -1);
            let orders = candidates(chain).into_iter();
            let best =
                orders.min_by_key(|order| 100 * counts.cost(order) + random.random_range(0..noise));
            *chain = best.unwrap_or_default();
            counts.add(chain, 1);
        }
    }
    new
}
