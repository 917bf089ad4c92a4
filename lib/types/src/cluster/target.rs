//! Targets: the membership of a disk in a chain, and the two kinds of state that it has.

use serde::{Deserialize, Serialize};

use crate::id::{ChainId, DiskId, DiskIndex, NodeId, TargetId};

/// The state of a target that mgmtd has decided.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PublicState {
    /// Accepts reads and writes.
    Serving,
    /// Accepts writes as the tail, and receives a resync from its predecessor.
    Syncing,
    /// Alive, and waiting for its resync.
    Waiting,
    /// Dead, but one of the last targets that had every acknowledged write.
    LastServing,
    /// Dead.
    Offline,
}

impl PublicState {
    /// Its name in JSON and in messages.
    pub fn word(self) -> &'static str {
        match self {
            Self::Serving => "serving",
            Self::Syncing => "syncing",
            Self::Waiting => "waiting",
            Self::LastServing => "last_serving",
            Self::Offline => "offline",
        }
    }

    /// All states, in the order in which the targets of a chain are sorted.
    pub const ALL: [PublicState; 5] = [
        Self::Serving,
        Self::LastServing,
        Self::Syncing,
        Self::Waiting,
        Self::Offline,
    ];

    /// Whether a target in this state has every acknowledged write.
    pub fn holds_everything(self) -> bool {
        match self {
            Self::Serving | Self::LastServing => true,
            Self::Syncing | Self::Waiting | Self::Offline => false,
        }
    }
}

/// The state that the node of a target reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LocalState {
    /// Open, with all acknowledged writes.
    UpToDate,
    /// Open.
    Online,
    /// Not open.
    Offline,
}

impl LocalState {
    /// All states.
    pub const ALL: [LocalState; 3] = [Self::UpToDate, Self::Online, Self::Offline];

    /// Whether a target in this state can be part of its chain.
    pub fn is_alive(self) -> bool {
        match self {
            Self::UpToDate | Self::Online => true,
            Self::Offline => false,
        }
    }
}

/// The location of a target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// Its identity.
    pub id: TargetId,
    /// The node that owns the disk.
    pub node: NodeId,
    /// The disk.
    pub disk: DiskIndex,
    /// The chain that it belongs to.
    pub chain: ChainId,
    /// The disk on which the node has last opened the target; `None` before the first time. While
    /// the chain relies on the data of the target, the node opens it on no other disk. Neither an
    /// empty replacement of a lost disk nor an old disk that returns has that data.
    pub opened_on: Option<DiskId>,
}
