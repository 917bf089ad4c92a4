//! The messages with which an operator changes chains, tables and targets (protocol C4).
//!
//! The methods are part of the manager's service (`rpc::mgmtd`).

use serde::{Deserialize, Serialize};

use crate::{
    id::{ChainId, ChainTableId, DiskIndex, NodeId, TargetId},
    version::{ChainTableVersion, ChainVersion},
};

/// Appends a version to a chain table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppendTableRequest {
    /// The table. It is created if it does not exist.
    pub table: ChainTableId,
    /// Its chains, in order. New files use these. Existing files keep the version that they were
    /// created with.
    pub chains: Vec<ChainId>,
}

/// Adds a target to a chain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddTargetRequest {
    /// The chain.
    pub chain: ChainId,
    /// The node that gets the target.
    pub node: NodeId,
    /// The disk of the node.
    pub disk: DiskIndex,
}

/// The added target. Its resync starts at once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddTargetReply {
    /// Its id.
    pub target: TargetId,
    /// The new version of the chain.
    pub version: ChainVersion,
}

/// Removes a target from its chain permanently.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoveTargetRequest {
    /// The target; it must be Offline.
    pub target: TargetId,
    /// Whether the chain may have fewer replicas afterwards.
    pub replicas: ReplicasPolicy,
}

/// Whether an action may reduce the intended number of replicas of a chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicasPolicy {
    /// The action is refused if it would.
    Keep,
    /// The action is done, and the lower number is the intended one from then on.
    AllowFewer,
}

/// Sets the preferred order of a chain's targets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetPreferredRequest {
    /// The chain.
    pub chain: ChainId,
    /// All targets of the chain in the preferred order, head first.
    pub order: Vec<TargetId>,
}

/// Rotates a chain one step towards its preferred order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RotateChainRequest {
    /// The chain.
    pub chain: ChainId,
}

/// The step that was started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RotateChainReply {
    /// The target that its node was asked to take out of service. It will return as the last one.
    /// `None` when the serving targets are in the preferred order already.
    pub target: Option<TargetId>,
    /// The version of the chain at the start of the step.
    pub version: ChainVersion,
}

/// Acknowledged writes may be lost. Continues a chain without any serving target with another
/// target than the last serving ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForceLastServingRequest {
    /// The chain.
    pub chain: ChainId,
    /// The target that the chain will continue with.
    pub target: TargetId,
    /// Whether acknowledged writes may be lost.
    pub loss: LossPolicy,
}

/// Whether an action may lose acknowledged writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LossPolicy {
    /// The action is refused, and the error says what may be lost.
    Refuse,
    /// The action is done, and the loss is recorded.
    Accept,
}

/// What may have been lost when a chain was forced to continue with another target. The manager
/// keeps the last 1000 records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    /// The chain.
    pub chain: ChainId,
    /// The chain version in which the change was made.
    pub version: ChainVersion,
    /// The target that the chain continued with.
    pub target: TargetId,
    /// The chain version in which that target had stopped serving. Later acknowledged writes may be
    /// lost. `None` when it had never served.
    pub left: Option<ChainVersion>,
    /// The targets that had all acknowledged writes and were given up, with their nodes and disks.
    pub given_up: Vec<(TargetId, NodeId, DiskIndex)>,
    /// The versions of chain tables that contain the chain. Files with these versions may be
    /// affected.
    pub tables: Vec<(ChainTableId, ChainTableVersion)>,
}
