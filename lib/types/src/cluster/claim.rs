//! Which process is a node (protocol M13). A server claims its node id before it serves,
//! and the map records the holder.

use serde::{Deserialize, Serialize};

use crate::{
    id::{BootId, ClusterId, DirectoryLockId, NodeId},
    node::NodeKind,
    version::{HeartbeatNumber, RoutingVersion},
};

/// The process whose heartbeats count for a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeHolder {
    /// The process.
    pub boot: BootId,
    /// The lock that it has until it ends.
    pub lock: DirectoryLockId,
    /// The first map that names it.
    pub since: RoutingVersion,
}

/// See `ClaimNode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// Managers of another cluster refuse the claim.
    pub cluster: Option<ClusterId>,
    /// The node.
    pub node: NodeId,
    /// Its role.
    pub kind: NodeKind,
    /// The caller.
    pub boot: BootId,
    /// The lock that it has.
    pub lock: DirectoryLockId,
    /// `NodeHolder::since` of the present holder. A dead process cannot name a later one, so its
    /// late claim does nothing.
    pub replaces: Option<RoutingVersion>,
}

/// The result of a `Claim`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClaimReply {
    /// The caller is the holder, since this version of the map.
    Granted(RoutingVersion),
    /// The node is not in the map yet. The caller may serve, and asks again later.
    Postponed,
    /// The claim has not named the present holder, or another process may still serve.
    Taken {
        /// The present holder.
        holder: Option<NodeHolder>,
        /// The last heartbeat of the node that this leader has accepted, unless it was of the
        /// caller.
        heard: Option<HeartbeatNumber>,
    },
}
