//! What servers tell the leading manager besides their heartbeats (protocol OP24, OP29). No lease depends on it.

use serde::{Deserialize, Serialize};

use crate::{
    chunk::ChunkId,
    cluster::{node::NodeKind, setting::SettingState},
    id::{DiskIndex, NodeId},
};

/// The report of a server, sent every 2 s.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerReport {
    /// The server.
    pub node: NodeId,
    /// Its role.
    pub kind: NodeKind,
    /// Its `release::RELEASE`.
    pub release: String,
    /// Its `release::LEVEL`.
    pub level: u16,
    /// The settings that it has got from the managers.
    pub settings: Vec<SettingState>,
    /// What depends on its role.
    pub measured: Measurements,
}

/// What a server has measured.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Measurements {
    /// The shortest of the last round trips to each storage node to which it forwards updates, in microseconds.
    pub round_trips: Vec<(NodeId, u64)>,
    /// Some of the damaged chunks that it could not repair from another replica.
    pub damaged: Vec<ChunkId>,
    /// What clients read and write on each disk.
    pub traffic: Vec<Traffic>,
    /// The age of the newest backup of the namespace.
    pub backup_age_seconds: Option<u64>,
    /// The disks that have refused data for lack of space, and still have none for it.
    pub refusing: Vec<DiskIndex>,
    /// Why a storage node cannot store the map (protocol RM1).
    pub map_failure: Option<String>,
    /// The state of a metadata server.
    pub meta: Option<MetaState>,
}

/// What a metadata server does, and how its store works.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetaState {
    /// Its store is FoundationDB.
    pub is_on_foundationdb: bool,
    /// Another server serves instead of it (protocol NL4).
    pub stands_by: bool,
    /// The clients that have a term with it.
    pub clients: u32,
    /// Why it cannot use its store.
    pub store_failure: Option<String>,
    /// How much longer than an urgent read an ordinary one has taken, in milliseconds. It rises when FoundationDB throttles.
    pub throttled_ms: u32,
    /// How often other servers have retired it in the last ten minutes although it ran (protocol MS7).
    pub retirements: u32,
}

/// The bytes per second that clients ask of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traffic {
    /// The disk.
    pub disk: DiskIndex,
    /// Reads.
    pub read: u64,
    /// Writes, including those that other replicas forward.
    pub written: u64,
}
