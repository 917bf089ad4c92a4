//! Versions. They never decrease and are never reused.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::id::ids;

ids! {
    /// Increases by one with each change of a chain.
    ChainVersion(u32);
    /// Increases by one with each appended version of a chain table.
    ChainTableVersion(u32);
    /// Increases with each change of the cluster's state.
    RoutingVersion(u64);
    /// The version of a chunk. While an update is pending, its version is one above the committed
    /// version.
    ChunkVersion(u32);
    /// Increases with each truncate of a file.
    TruncateVersion(u64);
    /// Increases with each heartbeat of one run of a node.
    HeartbeatNumber(u64);
}

/// The position of a target among those that have served last. A chain continues with the highest
/// one (protocol DU4). Only ranks of the same last serving set can be compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReplicaRank(pub u64);

impl ChunkVersion {
    /// The version after this one.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl ChainVersion {
    /// The version after this one.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }

    /// Whether `later` is the version after this one. `later` can have any value, because it may
    /// come from another process.
    pub fn is_followed_by(self, later: Self) -> bool {
        self.0.checked_add(1) == Some(later.0)
    }
}
