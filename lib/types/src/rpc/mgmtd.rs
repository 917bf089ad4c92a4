//! The methods and messages of the cluster manager.

use serde::{Deserialize, Serialize};

use crate::{
    access::{Encryption, Principal, PublicKey},
    capability::Secret,
    chunk::ContentDigest,
    cluster::{
        claim::{Claim, ClaimReply},
        job::{Goal, JobChange, PlannedMove},
        node::NodeKind,
        routing::{MapDigest, RoutingInfo},
        routing_delta::RoutingDelta,
        setting::{Setting, SettingKey, SettingValues},
        target::LocalState,
    },
    code::Code,
    extension::Extensions,
    grant::Grant,
    health::{Event, Overview},
    id::{
        BootId, ChainId, ChainTableId, ClientId, ClusterId, DiskId, DiskIndex, JobId, NamespaceId,
        NodeId, TargetId,
    },
    namespace::session::ClientSession,
    report::{ServerDetails, ServerReport},
    rpc::{
        Rpc as _,
        access::{
            AddPrincipalRequest, Keyless, PrincipalList, RecoverAdminRequest, RemovePrincipalReply,
            SetAdmissionRequest, WatchPrincipalsRequest,
        },
        callers::{
            ADMINS, ALL, CLIENTS, INVITED, LEVEL_READERS, MANAGERS, META, SERVERS, STORAGE, VIEWERS,
        },
        methods,
        operator::{
            AddTargetReply, AddTargetRequest, AppendTableRequest, ForceLastServingRequest, Loss,
            RemoveTargetRequest, RotateChainReply, RotateChainRequest, SetPreferredRequest,
        },
    },
    usage::{ClientReport, ListedClient, Top, Watched},
    version::{ChainTableVersion, ChainVersion, HeartbeatNumber, ReplicaRank, RoutingVersion},
};

methods! { Mgmtd:
    /// Reports that a node is alive, and the state of its targets. Renews the lease.
    SendHeartbeat = 1, "mgmtd.heartbeat", Heartbeat => HeartbeatReply, by SERVERS;
    /// Returns what has changed since the caller's map: at once, or as soon as something changes
    /// (long polling).
    WatchRouting = 2, "mgmtd.watch_routing", WatchRoutingRequest => RoutingNews, by ALL;
    /// Opens or renews a client's session. Returns the grant of its key.
    ExtendClientSession = 3, "mgmtd.extend_client_session", ClientSession => Option<Grant>, by CLIENTS;
    /// The clients whose sessions have not expired.
    ListClientSessions = 4, "mgmtd.list_client_sessions", () => Vec<ClientSession>, by META.and(VIEWERS);
    /// Creates chains on the live storage nodes, and appends a version with them to a chain table.
    CreateChains = 5, "mgmtd.create_chains", CreateChainsRequest => CreateChainsReply, by ADMINS;
    /// Creates groups on the live storage nodes, and adds them to a coded table (protocol EC1). The
    /// reply names all their members.
    CreateGroups = 57, "mgmtd.create_groups", CreateGroupsRequest => CreateChainsReply, by ADMINS;
    /// The space of all storage nodes.
    GetSpace = 6, "mgmtd.get_space", () => SpaceReply, by SERVERS.and(VIEWERS);
    /// The leader and the members of the manager group. Any member answers.
    GetManagers = 7, "mgmtd.get_managers", () => ManagersReply, by SERVERS.and(VIEWERS);
    /// Ends a client's session at once.
    EndClientSession = 8, "mgmtd.end_client_session", ClientId => (), by CLIENTS;
    /// Appends a version to a chain table.
    AppendTable = 9, "mgmtd.append_table", AppendTableRequest => ChainTableVersion, by ADMINS;
    /// Appends a target to a chain.
    AddTarget = 10, "mgmtd.add_target", AddTargetRequest => AddTargetReply, by ADMINS;
    /// Removes an Offline target from its chain.
    RemoveTarget = 11, "mgmtd.remove_target", RemoveTargetRequest => (), by ADMINS;
    /// Sets the preferred order of a chain's targets.
    SetPreferred = 12, "mgmtd.set_preferred", SetPreferredRequest => (), by ADMINS;
    /// Rotates a chain one step towards its preferred order.
    RotateChain = 13, "mgmtd.rotate_chain", RotateChainRequest => RotateChainReply, by ADMINS;
    /// Acknowledged writes may be lost. Continues a chain with a target that may lack some of them.
    ForceLastServing = 14, "mgmtd.force_last_serving", ForceLastServingRequest => Loss, by ADMINS;
    /// What may have been lost by forced changes so far, oldest first.
    ListLosses = 15, "mgmtd.list_losses", () => Vec<Loss>, by VIEWERS;
    /// Adds a member to the manager group. A manager may only add itself.
    AddManager = 16, "mgmtd.add_manager", AddManagerRequest => (), by ADMINS.and(MANAGERS);
    /// Removes a member from the manager group.
    RemoveManager = 17, "mgmtd.remove_manager", RemoveManagerRequest => RemovePrincipalReply, by ADMINS;
    /// Returns a new routing version, which no other caller gets. The map itself does not change.
    TakeVersion = 18, "mgmtd.take_version", () => RoutingVersion, by META;
    /// Tells a new manager without a log that the managers of a cluster have added it as a member.
    EnlistManager = 19, "mgmtd.enlist_manager", EnlistManagerRequest => (), by MANAGERS;
    /// Records the first namespace of the cluster. Repeating it does nothing. A different namespace
    /// is refused.
    RecordNamespace = 20, "mgmtd.record_namespace", NamespaceId => (), by META;
    /// The list of those who may connect: at once, or as soon as it changes (long polling). `None`
    /// if the caller has it.
    WatchPrincipals = 21, "mgmtd.watch_principals", WatchPrincipalsRequest => Option<PrincipalList>, by SERVERS.and(VIEWERS);
    /// Adds a process or person to this list.
    AddPrincipal = 22, "mgmtd.add_principal", AddPrincipalRequest => Principal, by ADMINS;
    /// Removes the entry with this name. Returns when no server accepts its key any more.
    RemovePrincipal = 23, "mgmtd.remove_principal", String => RemovePrincipalReply, by ADMINS;
    /// Replaces the key of an invitation, with which the caller has connected, by the caller's own
    /// key. A standing invitation stays.
    Join = 24, "mgmtd.join", PublicKey => Principal, by INVITED;
    /// Replaces the grant of the client with this name. Returns when no server uses the old one any
    /// more.
    SetGrant = 25, "mgmtd.set_grant", (String, Option<Grant>) => RemovePrincipalReply, by ADMINS;
    /// Adds an admin, for an operator who has lost the only key and can read that of a manager.
    RecoverAdmin = 27, "mgmtd.recover_admin", RecoverAdminRequest => Principal, by MANAGERS;
    /// Chooses what is encrypted. Returns the servers that have not confirmed it in time.
    SetEncryption = 30, "mgmtd.set_encryption", Encryption => Vec<NodeId>, by ADMINS;
    /// Begins the list of an open cluster, with this key as its first admin. The servers then make
    /// their keys.
    StartList = 31, "mgmtd.start_list", PublicKey => (), by ADMINS;
    /// Makes the cluster protected or open. Returns the servers that have not confirmed it in time.
    SetAdmission = 32, "mgmtd.set_admission", SetAdmissionRequest => Vec<NodeId>, by ADMINS;
    /// The servers and clients that have no key on the list.
    ListKeyless = 33, "mgmtd.list_keyless", () => Vec<Keyless>, by VIEWERS;
    /// Asks the server with this name to replace its key. Returns that key.
    RenewKey = 34, "mgmtd.renew_key", String => PublicKey, by ADMINS;
    /// Lists the next key of the calling server beside its present one. Returns when the other
    /// servers accept both.
    AnnounceKey = 35, "mgmtd.announce_key", PublicKey => (), by SERVERS;
    /// Starts a job. If an active one has the same goal, returns that one.
    StartJob = 36, "mgmtd.start_job", Goal => JobId, by ADMINS;
    /// Cancels, pauses or resumes jobs, or changes what applies to a node.
    ChangeJobs = 37, "mgmtd.change_jobs", JobChange => (), by ADMINS;
    /// The moves that a rebalance would make now.
    PlanRebalance = 38, "mgmtd.plan_rebalance", () => Vec<PlannedMove>, by VIEWERS;
    /// The health of the cluster, and its jobs.
    GetOverview = 39, "mgmtd.get_overview", () => Overview, by VIEWERS;
    /// Takes the report of a server. Returns its settings.
    SendReport = 40, "mgmtd.report", ServerReport => SettingValues, by SERVERS;
    /// Sets a setting to a value, which is TOML, or removes it.
    ChangeSetting = 41, "mgmtd.change_setting", (SettingKey, Option<String>) => (), by ADMINS;
    /// The settings, and what the servers do with them.
    ListSettings = 42, "mgmtd.list_settings", () => Vec<Setting>, by VIEWERS;
    /// Raises the level of the cluster to that of this release. Servers cannot go back to an older
    /// release afterwards.
    FinishUpgrade = 43, "mgmtd.finish_upgrade", () => (), by ADMINS;
    /// Says what a client waits for.
    ReportWaits = 44, "mgmtd.report_waits", (ClientId, Waits) => (), by CLIENTS;
    /// Like `WatchRouting`, for a storage node. It is refused if the managers' map does not descend
    /// from the one that the node has (protocol RM2).
    FollowRouting = 45, "mgmtd.follow_routing", FollowRoutingRequest => RoutingNews, by STORAGE;
    /// Records the files of the namespace, or refuses with `Conflict`. Returns a version of the map
    /// that has them, when all storage nodes that are alive have stored it (protocol NL1 and NL5).
    /// Repeating it only waits.
    RecordStoredNamespace = 46, "mgmtd.record_stored_namespace", RecordStoredNamespaceRequest => RoutingVersion, by META;
    /// Takes the details of a server. Returns the addresses of the managers.
    SendDetails = 47, "mgmtd.details", (NodeId, NodeKind, ServerDetails) => Vec<String>, by SERVERS;
    /// The details of the servers that are alive.
    ListDetails = 48, "mgmtd.list_details", () => Vec<(NodeId, ServerDetails)>, by VIEWERS;
    /// Adds an invitation that works for any number of servers, until it expires
    /// (protocol AU23).
    AddStandingInvitation = 49, "mgmtd.add_standing_invitation", AddPrincipalRequest => Principal, by ADMINS;
    /// Takes the report of a client that has a session.
    ReportUsage = 50, "mgmtd.report_usage", (ClientId, ClientReport) => Watched, by CLIENTS;
    /// A page of the clients that this leader has heard of, after one with this id.
    ListClients = 51, "mgmtd.list_clients", Option<ClientId> => (Vec<ListedClient>, Option<ClientId>), by VIEWERS;
    /// The largest loads. For the next seconds, clients report more often.
    GetTop = 52, "mgmtd.get_top", () => Top, by VIEWERS;
    /// The events after this time, oldest first.
    ListEvents = 53, "mgmtd.list_events", u64 => Vec<Event>, by MANAGERS.and(VIEWERS);
    /// The targets that were removed from their chains, and whose data is going to be deleted.
    ListLeftovers = 54, "mgmtd.list_leftovers", () => Vec<TargetId>, by VIEWERS;
    /// Takes the filesets that a metadata server finds most notable, at most
    /// `report::FILESETS_MAX`. They replace the earlier ones.
    SendFilesets = 56, "mgmtd.filesets", (NodeId, Vec<crate::fileset::FilesetInfo>) => (), by META;
    /// Makes the caller the process whose heartbeats count for a node, unless another one may still
    /// serve (protocol M13).
    ClaimNode = 58, "mgmtd.claim_node", Claim => ClaimReply, by SERVERS;
    /// Passes a request on to the leader, and returns its encoded reply (protocol GR13).
    PassOn = 59, "mgmtd.pass_on", PassOnRequest => Vec<u8>, by ALL;
    /// Makes all servers refuse these clients (protocol FA4).
    EvictClients = 60, "mgmtd.evict_clients", Vec<ClientId> => RemovePrincipalReply, by ADMINS;
    /// Raises the counter by which an older copy of a store in FoundationDB is noticed, and returns
    /// it. It is 0 if the namespace was never there (protocol FD6).
    RaiseStoreCount = 61, "mgmtd.raise_store_count", StoreCount => u64, by META;
    /// The level of the cluster (protocol OP21).
    GetLevel = 62, "mgmtd.get_level", () => u16, by LEVEL_READERS;
    /// Says that a mount is fenced or has refused data, or that this has ended.
    ReportWriteBack = 63, "mgmtd.report_write_back", (ClientId, WriteBackReport) => (), by CLIENTS;
    /// Takes the flooded disks of a storage node, which repeats this while it has any.
    SendFloods = 64, "mgmtd.floods", (NodeId, Vec<crate::report::Flood>) => (), by STORAGE;
}

/// The methods that a follower passes on: those that mounts, metadata servers and movers need.
pub const PASSED_ON: &[u16] = &[
    WatchRouting::METHOD,
    WatchPrincipals::METHOD,
    ExtendClientSession::METHOD,
    EndClientSession::METHOD,
    ListClientSessions::METHOD,
    ReportWaits::METHOD,
    ReportWriteBack::METHOD,
    ReportUsage::METHOD,
    GetSpace::METHOD,
    TakeVersion::METHOD,
    RecordNamespace::METHOD,
    RecordStoredNamespace::METHOD,
    RaiseStoreCount::METHOD,
    GetLevel::METHOD,
    ClaimNode::METHOD,
    SendHeartbeat::METHOD,
    SendReport::METHOD,
    SendDetails::METHOD,
    SendFilesets::METHOD,
    SendFloods::METHOD,
];

/// See `PassOn`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PassOnRequest {
    /// The leader that the follower has named. If another one leads now, the caller is sent there.
    pub leader: String,
    /// One of `PASSED_ON`.
    pub method: u16,
    /// The encoded request.
    pub body: Vec<u8>,
}

/// See `RecordStoredNamespace`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordStoredNamespaceRequest {
    /// The namespace in the files. It is recorded too, if it is the first one.
    pub namespace: NamespaceId,
    /// `StoredNamespace::newest` of the record that this one replaces.
    pub before: Option<crate::id::InodeId>,
    /// The new record. Files that the old one lacks must be newer than all of its files.
    pub files: crate::stored_namespace::StoredNamespace,
    /// Without `before`: the counter of `RaiseStoreCount`, which only a move knows (protocol FD9).
    pub store_count: u64,
}

/// See `RaiseStoreCount`. The default only asks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreCount {
    /// What the store has committed.
    pub count: u64,
    /// For a move to FoundationDB: `StoredNamespace::newest` of the record that ends (FD9).
    pub replaces: Option<crate::id::InodeId>,
}

/// The heartbeat of a node, sent every 500 ms (protocol M3).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// The node.
    pub node: NodeId,
    /// Its role.
    pub kind: NodeKind,
    /// Identifies one run of the process.
    pub boot: BootId,
    /// Increases with each heartbeat of one run.
    pub number: HeartbeatNumber,
    /// The addresses at which the node accepts connections.
    pub addresses: Vec<String>,
    /// Failure domains.
    pub tags: Vec<String>,
    /// Its disks.
    pub disks: Vec<DiskReport>,
    /// Its targets.
    pub targets: Vec<TargetReport>,
    /// The version of the map that it uses.
    pub routing_version: RoutingVersion,
    /// The resyncs that its targets send.
    pub resyncs: Vec<ResyncReport>,
    /// The probes that it has passed since the last heartbeat, and all peers with which they fail.
    pub probes: Vec<Probe>,
    /// The cluster that the node belongs to, if it knows that. Managers of another cluster refuse
    /// the heartbeat.
    pub cluster: Option<ClusterId>,
    /// The version of the list of those who may connect that it uses; 0 in an open cluster.
    pub principals: RoutingVersion,
    /// Those targets in `HeartbeatReply::delete` that are not on their disks any more.
    pub deleted: Vec<TargetId>,
    /// If set, `targets` has only those that have changed since that heartbeat was answered
    /// (protocol M10).
    pub changes_since: Option<HeartbeatNumber>,
    /// The digests of some of its targets that have served last (protocol S6).
    pub digests: Vec<(TargetId, ContentDigest)>,
    /// The fields of later releases.
    pub extensions: Extensions,
}

/// The result of the last probe of a peer (protocol GR2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    /// The server that was probed.
    pub peer: NodeId,
    /// How many milliseconds ago it began.
    pub age_ms: u32,
    /// Its duration in microseconds, or how often in a row the peer was not reached.
    pub result: Result<u32, u8>,
}

impl Probe {
    /// The most results in one report.
    pub const COUNT_MAX: usize = 64;
}

/// What a client waits for (protocol GR7).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Waits {
    /// The servers that are alive, and that it cannot reach.
    pub unreachable: Vec<NodeId>,
    /// See `ServerDetails::failed_paths`.
    pub failed_paths: Vec<(NodeId, u8)>,
    /// Its oldest request, if that has failed again and again for a long time.
    pub stuck: Option<String>,
}

/// What has failed in the write-back log of a mount (protocol DG15, DG21), in texts for people.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteBackReport {
    /// Why the mount has discarded changes, if it is fenced.
    pub fence: Option<String>,
    /// The first of its recovery directories.
    pub saved_in: Vec<String>,
    /// The number of files whose refused data it holds.
    pub refused_count: u64,
    /// The first of these files.
    pub refused: Vec<String>,
}

impl WriteBackReport {
    /// The most entries of each list. The log of the mount names all of them.
    pub const NAMED_MAX: usize = 8;
}

/// The space of one disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskReport {
    /// Which disk.
    pub disk: DiskIndex,
    /// The id of the SSD; `None` while the disk is not open.
    pub id: Option<DiskId>,
    /// The space that chunks use, and what can still be written, in bytes. It shrinks when other
    /// programs fill the file system.
    pub capacity_bytes: u64,
    /// The space that chunks use, in bytes. Those of data sets do not count, because they are
    /// evicted when it is needed (protocol DS10).
    pub used_bytes: u64,
    /// Why the disk is out of service, if it is.
    pub failure: Option<String>,
    /// How long its operations take.
    pub times: DiskTimes,
}

/// How long the operations of a disk take (protocol OP24).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskTimes {
    /// The median of a sample of recent operations, in microseconds; `None` if there were none.
    pub median_micros: Option<u64>,
    /// The oldest running operation has taken at least this many microseconds.
    pub oldest_micros: u64,
    /// For how many microseconds it has completed none of its reads, or none of its writes.
    pub stalled_micros: u64,
    /// The operations that it completes in a second. Each 64 KiB count as one more.
    pub work_per_second: u64,
}

/// The state of a target according to its node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetReport {
    /// Which target.
    pub target: TargetId,
    /// The chain version that the node uses. Reports about older versions are ignored.
    pub chain_version: ChainVersion,
    /// The state.
    pub state: LocalState,
    /// The space that its chunks use, in bytes, without those of data sets.
    pub used_bytes: u64,
    /// Its rank when it was opened (protocol DU4).
    pub rank: ReplicaRank,
}

/// The progress of a resync, reported by the node that sends the chunks. Totals are estimates,
/// because chunks are created and removed meanwhile.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResyncReport {
    /// The target that receives the chunks.
    pub target: TargetId,
    /// Chunks that are equal on both targets.
    pub done_chunks: u64,
    /// All chunks of the sending target.
    pub total_chunks: u64,
    /// The space that the equal chunks use.
    pub done_bytes: u64,
    /// The space that all chunks use.
    pub total_bytes: u64,
    /// Chunks that were sent. The other equal chunks did not have to be sent.
    pub sent_chunks: u64,
    /// Bytes that were sent.
    pub sent_bytes: u64,
    /// The recent rate of sending.
    pub bytes_per_second: u64,
    /// An estimate from the recent progress; `None` when there was none.
    pub seconds_left: Option<u64>,
    /// Chunks that were skipped because they could not be read or sent. They are retried at the
    /// end.
    pub left_chunks: u64,
}

/// The reply to a heartbeat. It renews the lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeartbeatReply {
    /// The length of the lease in milliseconds. The node counts it from when it *sent* the
    /// heartbeat (protocol M4).
    pub lease_ms: u64,
    /// The newest version of the map. A node with an older map requests the new one.
    pub routing_version: RoutingVersion,
    /// Targets of the node that should go out of service for a short time, because an operator
    /// wants it or they are set aside.
    pub step_down: Vec<StepDown>,
    /// The newest secret for capabilities (protocol AU13). Only for servers that have shown a key.
    pub secret: Option<Secret>,
    /// Targets that were removed from their chains, and whose data the node is to delete from these
    /// disks (protocol OP4).
    pub delete: Vec<(TargetId, DiskIndex)>,
    /// Whether a metadata server should let another one serve (protocol GR4).
    pub is_set_aside: bool,
}

/// Asks a node to take a target out of service and to report it Offline. Then no client reads from
/// the target any more when the other replicas continue without it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepDown {
    /// Which target.
    pub target: TargetId,
    /// The request is valid only while the chain has this version.
    pub chain_version: ChainVersion,
}

/// Requests changes of the map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchRoutingRequest {
    /// The version of the caller's map; 0 for none.
    pub known: RoutingVersion,
    /// How long to wait for a newer version; 0 answers at once.
    pub wait_ms: u64,
    /// The cluster of the caller, as in `Heartbeat`.
    pub cluster: Option<ClusterId>,
}

/// Requests changes of the map for a storage node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowRoutingRequest {
    /// The node.
    pub node: NodeId,
    /// The newest map that it has, in memory or in its file.
    pub newest: MapDigest,
    /// What it asks for.
    pub watch: WatchRoutingRequest,
}

/// The changes since the caller's map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RoutingNews {
    /// There was no change within the time limit.
    Nothing,
    /// The whole map.
    Whole(RoutingInfo),
    /// The difference, if the manager still knows the caller's version.
    Delta(RoutingDelta),
}

impl RoutingNews {
    /// The resulting map, when the caller has `known`; `None` when it is not newer, or the
    /// difference is for another map.
    pub fn onto(self, known: &RoutingInfo) -> Option<RoutingInfo> {
        match self {
            Self::Nothing => None,
            Self::Whole(map) => map.replaces(known).then_some(map),
            Self::Delta(delta) => known.after(&delta),
        }
    }
}

/// Creates chains.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreateChainsRequest {
    /// The chain table that gets a new version. It is created if it does not exist.
    pub table: ChainTableId,
    /// The number of chains.
    pub count: u32,
    /// The number of targets per chain, on different nodes.
    pub replicas: u32,
}

/// Creates groups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreateGroupsRequest {
    /// The chain table that gets a new version. It is created if it does not exist.
    pub table: ChainTableId,
    /// The number of groups.
    pub count: u32,
    /// Their code.
    pub code: Code,
}

/// The created chains.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreateChainsReply {
    /// Their ids, in the order of the table.
    pub chains: Vec<ChainId>,
    /// The new version of the table.
    pub version: ChainTableVersion,
}

/// The raw space of the live storage nodes. The usable space is this divided by the number of
/// replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpaceReply {
    /// Total bytes.
    pub capacity_bytes: u64,
    /// Used bytes.
    pub used_bytes: u64,
    /// The replicas of the typical chain; at least 1.
    pub replicas: u32,
    /// The space of each disk.
    pub disks: Vec<DiskSpace>,
    /// The last reported local state of each target.
    pub targets: Vec<(TargetId, LocalState)>,
    /// The resyncs that nodes have reported.
    pub resyncs: Vec<ResyncReport>,
    /// Targets that are not resynced, because their disk, node or link is set aside.
    pub set_aside: Vec<TargetId>,
    /// Nodes of all kinds that have missed heartbeats, but are not considered failed yet.
    pub late: Vec<LateNode>,
    /// The disks on which managers and metadata servers keep their own data. They store no chunks,
    /// so they do not count above.
    pub server_disks: Vec<DiskSpace>,
}

/// A node that has missed heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LateNode {
    /// The node.
    pub node: NodeId,
    /// The time since its last heartbeat arrived.
    pub silent_ms: u64,
}

/// The space of one disk of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskSpace {
    /// The node.
    pub node: NodeId,
    /// The disk.
    pub disk: DiskIndex,
    /// Total bytes.
    pub capacity_bytes: u64,
    /// Used bytes.
    pub used_bytes: u64,
    /// Why the disk is out of service, if it is.
    pub failure: Option<String>,
    /// How long its operations take.
    pub times: DiskTimes,
}

/// The members of the manager group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManagersReply {
    /// The leader, if it is known.
    pub leader: Option<NodeId>,
    /// The voting members, with their addresses.
    pub members: Vec<(NodeId, String)>,
    /// Members that only copy the log, because they are still being added.
    pub learners: Vec<(NodeId, String)>,
    /// The cluster of the answering manager; `None` when its data directory is empty.
    pub cluster: Option<ClusterId>,
    /// Identifies the current run of the answering manager.
    pub boot: BootId,
}

/// Tells a manager that it was added as a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnlistManagerRequest {
    /// The manager that this is for.
    pub id: NodeId,
    /// Valid only for this run of the manager, because its disk may be lost before the next one.
    pub boot: BootId,
    /// The cluster.
    pub cluster: ClusterId,
}

/// Adds a running manager that waits to join to the group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddManagerRequest {
    /// Its node id.
    pub id: NodeId,
    /// The address at which it accepts connections.
    pub address: String,
}

/// Removes a manager from the group permanently.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoveManagerRequest {
    /// Its node id.
    pub id: NodeId,
    /// Remove it also if another manager is away, which will accept its key when it returns
    /// (protocol AU4).
    pub force: bool,
}
