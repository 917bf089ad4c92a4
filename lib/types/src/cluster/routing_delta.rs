//! The difference between two maps. It is sent to clients and nodes that have the older one.
//!
//! A delta contains the entries that differ, with their content in the newer map. It can be applied
//! only to the map that it was computed for: compared with another map, other entries may differ.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{
    chain::{Chain, ChainTable},
    node::Node,
    routing::RoutingInfo,
    stored_namespace::StoredNamespace,
    target::Target,
};
use crate::{
    id::{ChainId, ChainTableId, ClusterId, NamespaceId, NodeId, TargetId},
    version::{ChainTableVersion, RoutingVersion},
};

/// The changed entries of one kind.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes<K, V> {
    /// New or changed entries.
    pub put: Vec<(K, V)>,
    /// Removed entries.
    pub gone: Vec<K>,
}

impl<K, V> Default for Changes<K, V> {
    fn default() -> Self {
        Self {
            put: Vec::new(),
            gone: Vec::new(),
        }
    }
}

impl<K: Ord + Copy, V: Clone> Changes<K, V> {
    /// The current entries of `map` for `keys`. Keys without an entry count as removed.
    pub fn of(keys: impl IntoIterator<Item = K>, map: &BTreeMap<K, V>) -> Self {
        let mut changes = Self::default();
        for key in keys {
            match map.get(&key) {
                Some(value) => changes.put.push((key, value.clone())),
                None => changes.gone.push(key),
            }
        }
        changes
    }

    fn apply(&self, map: &mut BTreeMap<K, V>) {
        for key in &self.gone {
            map.remove(key);
        }
        map.extend(self.put.iter().cloned());
    }
}

/// The difference between two maps.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutingDelta {
    /// The version of the map that the delta applies to.
    pub from: RoutingVersion,
    /// The version of the resulting map.
    pub to: RoutingVersion,
    /// The cluster of the newer map.
    pub cluster: Option<ClusterId>,
    /// The namespace of the newer map.
    pub namespace: Option<NamespaceId>,
    /// Nodes.
    pub nodes: Changes<NodeId, Node>,
    /// Targets.
    pub targets: Changes<TargetId, Target>,
    /// Chains.
    pub chains: Changes<ChainId, Chain>,
    /// Versions of chain tables.
    pub tables: Changes<(ChainTableId, ChainTableVersion), ChainTable>,
    /// The files of the namespace in the newer map.
    pub stored: Option<StoredNamespace>,
}

impl RoutingInfo {
    /// Applies a delta to this map; `None` when the delta was computed for another map, or is not
    /// newer.
    pub fn after(&self, delta: &RoutingDelta) -> Option<RoutingInfo> {
        if self.version != delta.from || self.version >= delta.to {
            return None;
        }
        let mut map = self.clone();
        map.version = delta.to;
        map.cluster = delta.cluster;
        map.namespace = delta.namespace;
        map.stored.clone_from(&delta.stored);
        delta.nodes.apply(&mut map.nodes);
        delta.targets.apply(&mut map.targets);
        delta.chains.apply(&mut map.chains);
        delta.tables.apply(&mut map.tables);
        Some(map)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{DiskId, DiskIndex};

    fn target(id: u64, opened: bool) -> Target {
        Target {
            id: TargetId(id),
            node: NodeId(1),
            disk: DiskIndex(0),
            chain: ChainId(1),
            opened_on: opened.then_some(DiskId(1)),
        }
    }

    #[test]
    fn a_delta_applies_only_to_the_map_it_was_computed_for() {
        let map = |version| RoutingInfo {
            version: RoutingVersion(version),
            targets: [1, 2].map(|id| (TargetId(id), target(id, false))).into(),
            ..RoutingInfo::default()
        };
        let delta = RoutingDelta {
            from: RoutingVersion(4),
            to: RoutingVersion(7),
            targets: Changes {
                put: vec![(TargetId(2), target(2, true))],
                gone: vec![TargetId(1)],
            },
            ..RoutingDelta::default()
        };
        for version in [3, 5, 6, 7, 8] {
            assert_eq!(map(version).after(&delta), None, "{version}");
        }
        let after = map(4).after(&delta).unwrap();
        assert_eq!(after.version, RoutingVersion(7));
        let targets: Vec<&Target> = after.targets.values().collect();
        assert_eq!(targets, [&target(2, true)]);
        // This delta does not lead to a newer version.
        let back = RoutingDelta {
            to: RoutingVersion(4),
            ..delta
        };
        assert_eq!(map(4).after(&back), None);
    }
}
