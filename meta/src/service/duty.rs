//! Divides background work among the metadata servers that share a store (protocol N7 and MS10).
//!
//! Each server computes its share from the cluster's map (`RoutingInfo::metadata_servers_for`),
//! without the servers that are retired. While servers have different maps, a duty may be done
//! twice or not at all. Both do no harm: all of this work can be repeated, and can wait.

use types::{id::NodeId, routing::RoutingInfo};

use crate::store::garbage::SHARDS;

/// The numbers below `SHARDS` are the garbage shards. This one ends the sessions of lost clients.
pub const SESSIONS: u8 = SHARDS;
/// Removes old stored results.
pub const RESULTS: u8 = SHARDS + 1;
/// Removes chunks without an inode.
pub const ORPHANS: u8 = SHARDS + 2;
/// Removes old files from cache directories.
pub const CACHES: u8 = SHARDS + 3;
/// Removes the marks of servers that are gone.
pub const MARKS: u8 = SHARDS + 4;

/// Does the tasks of filesets.
pub const FILESETS: u8 = SHARDS + 5;
/// Merges layers.
pub const MERGES: u8 = SHARDS + 6;
/// Converts files to the tables of their filesets.
pub const CONVERSIONS: u8 = SHARDS + 7;

/// What `live` returns for the server that has a duty. `None` if that is the server `own`, or if
/// there is none.
pub fn other_owner<T>(
    duty: u64,
    map: &RoutingInfo,
    own: NodeId,
    live: impl Fn(NodeId) -> Option<T>,
) -> Option<T> {
    let servers = map
        .metadata_servers_for(duty)
        .into_iter()
        .map(|node| node.id);
    servers.take_while(|node| *node != own).find_map(live)
}

#[cfg(test)]
mod tests {
    use types::{
        extension::Extensions,
        node::{Node, NodeKind, NodeStatus},
    };

    use super::*;

    fn map(alive: &[u32]) -> RoutingInfo {
        let mut map = RoutingInfo::default();
        for id in (1..=4).map(NodeId) {
            let status = if alive.contains(&id.0) {
                NodeStatus::Alive
            } else {
                NodeStatus::Failed
            };
            let node = Node {
                id,
                kind: NodeKind::Meta,
                addresses: Vec::new(),
                tags: Vec::new(),
                status,
                holder: None,
                extensions: Extensions::NONE,
            };
            map.nodes.insert(id, node);
        }
        map
    }

    fn owner(duty: u8, map: &RoutingInfo) -> Option<NodeId> {
        other_owner(duty.into(), map, NodeId(0), Some)
    }

    #[test]
    fn duties_are_spread_and_only_those_of_the_dead_move() {
        let duties = 0..=ORPHANS;
        assert!(duties.clone().all(|duty| owner(duty, &map(&[])).is_none()));
        let (all, fewer) = (map(&[1, 2, 3, 4]), map(&[1, 2, 4]));
        for id in (1..=4).map(NodeId) {
            let has = duties.clone().filter(|duty| owner(*duty, &all) == Some(id));
            assert!((1..=9).contains(&has.count()), "{id}");
        }
        for duty in duties {
            let (before, after) = (owner(duty, &all), owner(duty, &fewer));
            assert!(before == after || before == Some(NodeId(3)));
            assert!(after.is_some_and(|after| after != NodeId(3)));
        }
    }
}
