//! The map of the cluster at one version. It is immutable, shared in an `Arc`, and never replaced
//! by an older one.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{
    chain::{Chain, ChainTable},
    layout::Layout,
    node::{Node, NodeKind, NodeStatus},
    stored_namespace::StoredNamespace,
    target::Target,
};
use crate::{
    checksum::Checksum,
    chunk::ChunkId,
    codec,
    id::{ChainId, ChainTableId, ClusterId, NamespaceId, NodeId, TargetId},
    version::{ChainTableVersion, RoutingVersion},
};

/// Nodes, targets, chains and chain tables at one version.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutingInfo {
    /// Increases with each change of the fields below.
    pub version: RoutingVersion,
    /// The cluster that this map describes. It never changes. `None` only in the empty map that a
    /// process has before it has an answer from a manager.
    pub cluster: Option<ClusterId>,
    /// The namespace whose files are on the chains; `None` until the first metadata server has
    /// created one.
    pub namespace: Option<NamespaceId>,
    /// Every registered process.
    pub nodes: BTreeMap<NodeId, Node>,
    /// Every target.
    pub targets: BTreeMap<TargetId, Target>,
    /// Every chain.
    pub chains: BTreeMap<ChainId, Chain>,
    /// Every version of every chain table.
    pub tables: BTreeMap<(ChainTableId, ChainTableVersion), ChainTable>,
    /// The files of the namespace, if it is stored on the chains.
    pub stored: Option<StoredNamespace>,
}

/// Identifies a map. The version alone does not: managers that start from an old copy of their
/// state use its successors again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MapDigest {
    /// The version of the map.
    pub version: RoutingVersion,
    /// Of its chains and tables, which decide where data is.
    pub checksum: Checksum,
}

impl RoutingInfo {
    /// The digest of this map. Managers store digests, so the fields are named here: a new field of
    /// the map must not change them.
    pub fn digest(&self) -> MapDigest {
        let mut bytes = Vec::with_capacity(16 * self.chains.len());
        for chain in self.chains.values() {
            bytes = codec::append_body(bytes, &(chain.id, chain.version, &chain.targets));
        }
        for (key, table) in &self.tables {
            bytes = codec::append_body(bytes, &(key, &table.chains));
        }
        let checksum = Checksum::of(&bytes);
        let version = self.version;
        MapDigest { version, checksum }
    }

    /// Whether this is a newer map of the same cluster.
    pub fn replaces(&self, known: &Self) -> bool {
        let same = known.cluster.is_none() || known.cluster == self.cluster;
        same && self.version > known.version
    }

    /// The node that owns `target`.
    pub fn node_of(&self, target: TargetId) -> Option<&Node> {
        self.nodes.get(&self.targets.get(&target)?.node)
    }

    /// The live metadata server that is responsible for `duty`. It is the one for which the hash of
    /// node id and duty is greatest (rendezvous hashing, Thaler and Ravishankar 1998). When a
    /// server fails, only its duties move to other servers.
    pub fn metadata_server_for(&self, duty: u64) -> Option<&Node> {
        let servers = self.live(NodeKind::Meta);
        servers.max_by_key(|node| weight(node, duty))
    }

    /// All live metadata servers in the order in which they take over this duty.
    pub fn metadata_servers_for(&self, duty: u64) -> Vec<&Node> {
        let mut servers: Vec<&Node> = self.live(NodeKind::Meta).collect();
        servers.sort_by_key(|node| std::cmp::Reverse(weight(node, duty)));
        servers
    }

    /// The live movers in the order in which they are responsible for fetching a chunk, by the same
    /// rule.
    pub fn movers_for(&self, chunk: ChunkId) -> Vec<&Node> {
        let duty = mix(chunk.inode.0) ^ u64::from(chunk.index);
        let mut movers: Vec<&Node> = self.live(NodeKind::Mover).collect();
        movers.sort_by_key(|node| std::cmp::Reverse(weight(node, duty)));
        movers
    }

    fn live(&self, kind: NodeKind) -> impl Iterator<Item = &Node> {
        let nodes = self.nodes.values();
        nodes.filter(move |node| node.kind == kind && node.status == NodeStatus::Alive)
    }

    /// The newest version of a table.
    pub fn newest_table(&self, id: ChainTableId) -> Option<&ChainTable> {
        let first = (id, ChainTableVersion(0));
        let last = (id, ChainTableVersion(u32::MAX));
        self.tables
            .range(first..=last)
            .next_back()
            .map(|(_, table)| table)
    }
}

impl Layout {
    /// The chain of a chunk; `None` when the map does not know the table or the chain, and for a
    /// coded layer.
    #[inline]
    pub fn chain_of<'a>(&self, routing: &'a RoutingInfo, index: u32) -> Option<&'a Chain> {
        if self.is_coded() {
            return None;
        }
        let table = routing.tables.get(&(self.table, self.table_version))?;
        let position = self.chain_position(index, table.chains.len());
        routing.chains.get(table.chains.get(position)?)
    }
}

fn weight(node: &Node, duty: u64) -> u64 {
    mix(mix(duty) ^ u64::from(node.id.0))
}

/// The final steps of SplitMix64, used as a hash function.
pub(super) fn mix(number: u64) -> u64 {
    let mut z = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
