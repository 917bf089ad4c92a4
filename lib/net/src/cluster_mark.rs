//! The cluster that a process belongs to, as far as the network needs to know it.
//!
//! A process can outlive its cluster, for example a mount. If another cluster then uses the same
//! addresses, the process must not change files there. So each client tells its cluster when it
//! connects, and a server of another one refuses.

use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering},
};

use types::id::ClusterId;

/// A short form of the cluster's id, with which a server refuses the clients of other clusters.
/// Cheap to clone; clones share the value. It is 0 until the cluster is known.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterMark(Arc<AtomicU32>);

impl ClusterMark {
    pub(crate) fn set(&self, cluster: ClusterId) {
        self.0.store(mark(cluster), Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> u32 {
        self.0.load(Ordering::Relaxed)
    }
}

/// 32 bits of the random id of a cluster, never 0.
fn mark(cluster: ClusterId) -> u32 {
    let [a, b, c, d, ..] = cluster.0.to_le_bytes();
    u32::from_le_bytes([a, b, c, d]).max(1)
}

/// Whether two marks are of different clusters. An unknown cluster may be the same.
pub(crate) fn differ(one: u32, other: u32) -> bool {
    one != 0 && other != 0 && one != other
}
