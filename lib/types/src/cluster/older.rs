//! Maps as they were stored before nodes and chains got extensions, or before they named the files of the namespace. They are converted when they are read.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{
    chain,
    chain::{ChainTable, ChainTarget},
    node::{NodeKind, NodeStatus},
    target::Target,
};
use crate::{
    codec,
    codec::DecodeError,
    extension::Extensions,
    id::{ChainId, ChainTableId, ClusterId, NamespaceId, NodeId, TargetId},
    version::{ChainTableVersion, ChainVersion, RoutingVersion},
};

type Chain = (ChainId, ChainVersion, Vec<ChainTarget>, Vec<TargetId>);
type Node = (NodeId, NodeKind, Vec<String>, Vec<String>, NodeStatus);

/// A map whose nodes and chains have these encodings.
#[derive(Serialize, Deserialize)]
struct Map<N, C> {
    version: RoutingVersion,
    cluster: Option<ClusterId>,
    namespace: Option<NamespaceId>,
    nodes: BTreeMap<NodeId, N>,
    targets: BTreeMap<TargetId, Target>,
    chains: BTreeMap<ChainId, C>,
    tables: BTreeMap<(ChainTableId, ChainTableVersion), ChainTable>,
}

/// Converts the body of a record that begins with a map whose nodes and chains have no extensions. The rest stays as it is.
///
/// # Errors
/// When it does not begin with such a map.
pub fn with_new_map(body: &[u8]) -> Result<Vec<u8>, DecodeError> {
    fn extended<K: Ord, V>(old: BTreeMap<K, V>) -> BTreeMap<K, (V, Extensions)> {
        let extend = |(key, value)| (key, (value, Extensions::NONE));
        old.into_iter().map(extend).collect()
    }
    let (old, rest) = codec::split_body::<Map<Node, Chain>>(body)?;
    let new = Map {
        version: old.version,
        cluster: old.cluster,
        namespace: old.namespace,
        nodes: extended(old.nodes),
        targets: old.targets,
        chains: extended(old.chains),
        tables: old.tables,
    };
    with_stored_namespace(&[&codec::encode_body(&new), rest].concat())
}

/// Converts the body of a record that begins with a map that only lacks `RoutingInfo::stored`.
///
/// # Errors
/// When it does not begin with such a map.
pub fn with_stored_namespace(body: &[u8]) -> Result<Vec<u8>, DecodeError> {
    let (map, rest) = codec::split_body::<Map<super::node::Node, chain::Chain>>(body)?;
    Ok([&codec::encode_body(&(map, None::<()>)), rest].concat())
}

/// Encodes chains without their extensions, for `#[serde(with)]` in a record that has no version.
pub mod plain_chains {
    use serde::{Deserialize as _, Deserializer, Serializer};

    use super::{Chain, Extensions, chain};

    /// # Errors
    /// Those of the serializer.
    pub fn serialize<S: Serializer>(chains: &[chain::Chain], to: S) -> Result<S::Ok, S::Error> {
        let plain = chains.iter();
        to.collect_seq(plain.map(|it| (it.id, it.version, &it.targets, &it.preferred)))
    }

    /// # Errors
    /// Those of the deserializer.
    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<chain::Chain>, D::Error> {
        let extend = |(id, version, targets, preferred): Chain| chain::Chain {
            id,
            version,
            targets,
            preferred,
            extensions: Extensions::NONE,
        };
        Ok(Vec::deserialize(from)?.into_iter().map(extend).collect())
    }
}
