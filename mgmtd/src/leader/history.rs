//! Remembers which entries changed in the last versions of the map, so that a subscriber with one
//! of them gets only the changes (protocol M5).
//!
//! Only the keys of changed entries are kept, not their values: a delta takes the values from the
//! map that it leads to. One step may contain several log entries. A subscriber gets the whole map
//! if its own map was not published by this manager or is too old. The history is derived from the
//! state, and its size is limited.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use types::{
    id::{ChainId, ChainTableId, NodeId, TargetId},
    routing::RoutingInfo,
    routing_delta::{Changes, RoutingDelta},
    version::{ChainTableVersion, RoutingVersion},
};

#[cfg(test)]
mod tests;

/// The most keys that are remembered in all steps: a few MiB.
const KEYS_MAX: usize = 65_536;

/// The keys of the entries that changed.
#[derive(Debug)]
struct Changed {
    nodes: BTreeSet<NodeId>,
    targets: BTreeSet<TargetId>,
    chains: BTreeSet<ChainId>,
    tables: BTreeSet<(ChainTableId, ChainTableVersion)>,
}

/// The changes from one published map to the next.
#[derive(Debug)]
pub(crate) struct Step {
    from: RoutingVersion,
    to: RoutingVersion,
    changed: Changed,
}

/// The keys that the last versions of the map have changed, from which deltas are made.
#[derive(Debug, Default)]
pub(crate) struct History {
    /// Each step begins with the map that the previous one led to.
    steps: VecDeque<Step>,
    keys: usize,
}

impl Changed {
    fn between(old: &RoutingInfo, new: &RoutingInfo) -> Self {
        Self {
            nodes: differing(&old.nodes, &new.nodes),
            targets: differing(&old.targets, &new.targets),
            chains: differing(&old.chains, &new.chains),
            tables: differing(&old.tables, &new.tables),
        }
    }

    /// Collecting sorts the keys and builds each set at once, which is several times faster than
    /// adding them one by one.
    fn union<'a>(all: impl Iterator<Item = &'a Self> + Clone) -> Self {
        Self {
            nodes: all.clone().flat_map(|it| &it.nodes).copied().collect(),
            targets: all.clone().flat_map(|it| &it.targets).copied().collect(),
            chains: all.clone().flat_map(|it| &it.chains).copied().collect(),
            tables: all.flat_map(|it| &it.tables).copied().collect(),
        }
    }

    fn count(&self) -> usize {
        self.nodes.len() + self.targets.len() + self.chains.len() + self.tables.len()
    }
}

/// Returns the keys whose values differ, or that only one of the maps has.
fn differing<K: Ord + Copy, V: PartialEq>(
    old: &BTreeMap<K, V>,
    new: &BTreeMap<K, V>,
) -> BTreeSet<K> {
    // Both maps are walked in order, which is much faster than looking up each key.
    let (mut differing, mut old) = (BTreeSet::new(), old.iter().peekable());
    for (key, value) in new {
        while let Some((gone, _)) = old.next_if(|(other, _)| *other < key) {
            differing.insert(*gone);
        }
        if old
            .next_if(|(other, _)| *other == key)
            .is_none_or(|(_, before)| before != value)
        {
            differing.insert(*key);
        }
    }
    differing.extend(old.map(|(gone, _)| *gone));
    differing
}

impl Step {
    /// The step from `old` to `new`.
    pub(crate) fn between(old: &RoutingInfo, new: &RoutingInfo) -> Self {
        Self {
            from: old.version,
            to: new.version,
            changed: Changed::between(old, new),
        }
    }
}

impl History {
    /// Adds a step. This is called before its map is published.
    pub(crate) fn add(&mut self, step: Step) {
        if self.steps.back().is_some_and(|last| last.to != step.from) {
            self.steps.clear();
            self.keys = 0;
        }
        self.keys += step.changed.count();
        self.steps.push_back(step);
        while self.keys > KEYS_MAX {
            let Some(oldest) = self.steps.pop_front() else {
                break;
            };
            self.keys -= oldest.changed.count();
        }
    }

    /// Returns the changes from version `known` of the map to `now`. Returns `None` if they are not
    /// remembered, or are not fewer than the entries of the map.
    pub(crate) fn since(&self, known: RoutingVersion, now: &RoutingInfo) -> Option<RoutingDelta> {
        let begin = self.steps.partition_point(|step| step.to <= known);
        let end = self.steps.partition_point(|step| step.to <= now.version);
        if begin >= end {
            return None;
        }
        let steps = || self.steps.range(begin..end);
        let (from, to) = (steps().next()?.from, steps().next_back()?.to);
        if (from, to) != (known, now.version) {
            return None;
        }
        let changed = Changed::union(steps().map(|step| &step.changed));
        let all = now.nodes.len() + now.targets.len() + now.chains.len() + now.tables.len();
        if changed.count() >= all {
            return None;
        }
        Some(RoutingDelta {
            from,
            to,
            cluster: now.cluster,
            namespace: now.namespace,
            nodes: Changes::of(changed.nodes, &now.nodes),
            targets: Changes::of(changed.targets, &now.targets),
            chains: Changes::of(changed.chains, &now.chains),
            tables: Changes::of(changed.tables, &now.tables),
            stored: now.stored.clone(),
        })
    }
}
