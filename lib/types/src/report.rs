//! What servers tell the leading manager besides their heartbeats (protocol OP24, OP29). No lease
//! depends on it.

use serde::{Deserialize, Serialize};

use crate::{
    chunk::ChunkId,
    cluster::{node::NodeKind, setting::SettingState},
    id::{ClientId, DiskIndex, InodeId, NodeId},
    namespace::{limit::Amount, user::Sharer},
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
    /// Its `release::level`.
    pub level: u16,
    /// The settings that it has got from the managers.
    pub settings: Vec<SettingState>,
    /// What depends on its role.
    pub measured: Measurements,
}

/// What a server has measured.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Measurements {
    /// The shortest of the last round trips to each storage node to which it forwards updates, in
    /// microseconds.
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
    /// How much longer than an urgent read an ordinary one has taken, in milliseconds. It rises
    /// when FoundationDB throttles.
    pub throttled_ms: u32,
    /// How often other servers have retired it in the last ten minutes although it ran
    /// (protocol MS7).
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

/// What a server sends after each report, to be shown to operators.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerDetails {
    /// Its setting `name`, or the name of its machine.
    pub name: String,
    /// The address of its admin port.
    pub admin_address: String,
    /// The keys that have changed in its file, and that apply only after a restart.
    pub awaiting_restart: Vec<String>,
    /// The disks of a storage node.
    pub disks: Vec<DiskDetails>,
    /// The fullest quotas that a metadata server has found, at most `QUOTAS_MAX`.
    pub quotas: Vec<QuotaUse>,
    /// How many requests have failed with a panic since the server started.
    pub panic_count: u64,
    /// The background work that has failed for a minute, with its reasons.
    pub failing_work: Vec<String>,
    /// How many of a thousand TCP segments its machine has lately sent again.
    pub retransmitted: u64,
    /// The servers that it reaches only on some paths, each with the index of a failing one.
    pub failed_paths: Vec<(NodeId, u8)>,
    /// The hosts that use TCP with this storage node, although both have an RDMA card.
    pub clients_on_tcp: Vec<std::net::IpAddr>,
}

/// See `ServerDetails::quotas`.
pub const QUOTAS_MAX: usize = 256;

/// See `SendFilesets`.
pub const FILESETS_MAX: usize = 20;

/// A disk of a storage node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskDetails {
    /// The disk.
    pub disk: DiskIndex,
    /// Its directory.
    pub path: String,
    /// Reads of clients per second.
    pub reads: u64,
    /// Writes per second, including those that other replicas forward.
    pub writes: u64,
    /// Whether threads do its I/O instead of io_uring.
    pub uses_threads: bool,
    /// How much of the memory for its records is in use, in percent.
    pub memory_percent: u64,
    /// No scrub has read all of it for twice the configured time.
    pub is_scrub_late: bool,
}

/// A disk before which requests of a user have waited for seconds (protocol FA1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flood {
    /// The disk.
    pub disk: DiskIndex,
    /// The user with the most waiting requests.
    pub user: Sharer,
    /// Its client with the most of them.
    pub client: ClientId,
}

/// How much of a quota is used.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaUse {
    /// Its directory.
    pub top: InodeId,
    /// The path of that when the quota was set.
    pub path: String,
    /// What it contains.
    pub used: Amount,
    /// The limit of its bytes.
    pub bytes_max: Option<u64>,
    /// The limit of its files.
    pub files_max: Option<u64>,
}

impl QuotaUse {
    /// The percentage that is used of the limit that is nearer.
    pub fn percent(&self) -> u64 {
        let percent = |used: u64, limit: Option<u64>| {
            let percent =
                limit.map_or(0, |limit| u128::from(used) * 100 / u128::from(limit.max(1)));
            u64::try_from(percent).unwrap_or(u64::MAX)
        };
        percent(self.used.bytes, self.bytes_max).max(percent(self.used.files, self.files_max))
    }
}
