//! The requests of a storage node: those of clients (update, read, query), and those of its
//! neighbours in a chain (forward, resync).

use serde::{Deserialize, Serialize};

use crate::{
    capability::Capability,
    checksum::Checksum,
    chunk::{ChunkId, ChunkMeta, ContentDigest, Update, UpdateTag},
    cluster::layout::Layout,
    id::{ChainId, DiskIndex, InodeId, TargetId},
    rpc::{
        BulkIndex,
        callers::{ADMINS, CLIENTS, META, MOVERS, STORAGE},
        methods,
    },
    status::Status,
    user::Sharer,
    version::{ChainVersion, ChunkVersion},
};

methods! { Storage:
    /// Client to head: updates of chunks, each with a result of its own (protocol W1, W13, W14).
    UpdateChunks = 1, "storage.update", UpdateRequest => UpdateReply, by META.and(CLIENTS);
    /// Replica to successor: one change, or a whole chunk for a syncing successor (W7 to W10).
    ForwardUpdate = 2, "storage.forward", ForwardRequest => ForwardReply, by STORAGE;
    /// Client to any serving target: ranges of chunks (section 7).
    ReadChunks = 3, "storage.read", ReadRequest => ReadReply, by META.and(CLIENTS).and(STORAGE);
    /// Follower to head: the version of each chunk that the head has committed (D2).
    ConfirmVersions = 4, "storage.confirm_versions", ConfirmVersionsRequest => Vec<ChunkVersion>, by STORAGE;
    /// The highest chunk of a file on a chain (D6). Any serving target answers.
    QueryLastChunk = 5, "storage.query_last_chunk", QueryLastChunkRequest => Option<LastChunk>, by META.and(CLIENTS);
    /// A page of the chunks of a target that is syncing (S2) or has served last (DU4).
    ListChunks = 7, "storage.list_chunks", ListChunksRequest => ListChunksReply, by STORAGE;
    /// Resync: the syncing target holds everything now (S5).
    FinishSync = 8, "storage.finish_sync", FinishSyncRequest => (), by STORAGE;
    /// Resync: a page of clients' channels with the results of their last updates (W2).
    AdoptChannels = 9, "storage.adopt_channels", AdoptChannelsRequest => (), by STORAGE;
    /// Client to head: a page of a file's chunks, from an index on.
    QueryChunks = 10, "storage.query_chunks", QueryChunksRequest => QueryChunksReply, by META.and(CLIENTS);
    /// Client to head: a page of the files that have chunks on a chain.
    ListFiles = 11, "storage.list_files", ListFilesRequest => ListFilesReply, by META.and(ADMINS);
    /// Client to head: a page of how much a chain holds of each file.
    MeasureFiles = 12, "storage.measure_files", ListFilesRequest => MeasureFilesReply, by META.and(ADMINS).and(MOVERS);
    /// Asks a node to send a heartbeat now, because the manager waits for one before it changes a
    /// chain (OP16).
    ReportNow = 13, "storage.report_now", () => (), by STORAGE;
    /// Replica to successor: several small changes, each as with `ForwardUpdate` (BA7).
    ForwardAll = 14, "storage.forward_all", Vec<ForwardRequest> => ForwardAllReply, by STORAGE;
    /// The digest of a target that is syncing or has served last, unless it has a pending or
    /// damaged chunk, or has changed since it was opened (S6).
    GetDigest = 15, "storage.get_digest", FinishSyncRequest => Option<ContentDigest>, by STORAGE;
    /// Operator to a serving target: a page of its chunks. With `true`, their data is read and
    /// verified too (CK2).
    CheckChunks = 16, "storage.check_chunks", (ListChunksRequest, bool) => CheckChunksReply, by ADMINS;
    /// Operator to a node: the targets on its disks (CK3).
    ListTargets = 17, "storage.list_targets", () => Vec<(DiskIndex, TargetId)>, by ADMINS;
    /// Mover or metadata server to a node: how full its working disks are (DS10).
    GetDiskUse = 18, "storage.get_disk_use", () => Vec<DiskUse>, by MOVERS.and(META);
    /// Metadata server to head: ends all updates of layers. Returns the last chunk of each (LY4).
    SealLayers = 19, "storage.seal_layers", SealRequest => Vec<Option<LastChunk>>, by META.and(ADMINS);
    /// Member of a group to another one that serves: a page of its shards (EC8).
    ListShards = 20, "storage.list_shards", ListChunksRequest => ListChunksReply, by STORAGE;
    /// Finishes the pending versions at all heads of this node (protocol FA4).
    SettleUpdates = 21, "storage.settle_updates", () => (), by ADMINS;
    /// To a target that has served last: a page of its table of channels, without that many entries
    /// at the start. An empty page is the last one (DU4).
    ListChannels = 22, "storage.list_channels", (FinishSyncRequest, u64) => Vec<ChannelDone>, by STORAGE;
    /// Metadata server to a node: removes the chunks of removed files from chains whose head it
    /// has, for about a second. Each has a result of its own, and can be repeated (GW2).
    RemoveFiles = 23, "storage.remove_files", Vec<(Removal, ChainVersion)> => Vec<Result<Removed, Status>>, by META.and(ADMINS);
}

/// How far a layer is on a chain. The number is the version of its marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Marker {
    /// Its chunks do not change any more.
    Sealed = 1,
    /// They can be removed, and a missing one is no hole.
    Retired = 2,
}

/// See `SealLayers`. It can be repeated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealRequest {
    /// The chain.
    pub chain: ChainId,
    /// The sender's chain version.
    pub chain_version: ChainVersion,
    /// At most `BATCH_LENGTH_MAX`.
    pub layers: Vec<InodeId>,
    /// What they become.
    pub marker: Marker,
}

/// The most parts of one `RemoveFiles`.
pub const REMOVALS_MAX: usize = 4096;

/// The chunks that one chain has of a file or layer which no record names any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    /// The chain.
    pub chain: ChainId,
    /// The file or layer.
    pub inode: InodeId,
    /// It is retired first, even if it was never sealed (protocol LY8).
    pub is_layer: bool,
}

/// How far a `Removal` has come in one request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removed {
    /// The number of chunks that were removed.
    pub chunks: u64,
    /// None is left.
    pub is_done: bool,
}

/// The space of a disk. Unlike what the managers know, it includes the chunks of data sets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskUse {
    /// The disk.
    pub disk: DiskIndex,
    /// The bytes that chunks may take.
    pub capacity_bytes: u64,
    /// The bytes that all chunks take.
    pub used_bytes: u64,
    /// The part of them that belongs to data sets.
    pub cached_bytes: u64,
}

/// Ranges, updates or pages in one request at most.
pub const BATCH_LENGTH_MAX: usize = 256;
/// Chunks in one `ConfirmVersions` at most.
pub const CONFIRM_LENGTH_MAX: usize = 1024;
/// Channels in one `AdoptChannels` at most.
pub const CHANNELS_LENGTH_MAX: usize = 1024;

/// Updates for one node, which run in parallel.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdateRequest {
    /// At most `BATCH_LENGTH_MAX`.
    pub updates: Vec<UpdateItem>,
}

/// One update of one chunk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdateItem {
    /// The chain that holds the chunk.
    pub chain: ChainId,
    /// The version of the chain the client knows.
    pub chain_version: ChainVersion,
    /// The chunk.
    pub chunk: ChunkId,
    /// The size of the file's chunks. The update may not reach beyond it.
    pub chunk_size: u32,
    /// The change.
    pub update: Update,
    /// The payload of a write (a source buffer).
    pub payload: Option<BulkIndex>,
    /// The payload's checksum.
    pub checksum: Checksum,
    /// The tag by which the update runs exactly once.
    pub tag: UpdateTag,
    /// What must hold when the update runs.
    pub guard: Guard,
    /// The capability for the file. Only a client with a grant needs one (protocol AU14).
    pub capability: Option<Capability>,
}

/// What must hold when an update has the chunk lock. Otherwise it is refused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Guard {
    /// Nothing.
    #[default]
    None,
    /// The chunk has no bytes at the offset of the write or behind it. Else `NotAtEnd`.
    Unwritten,
    /// The chunk has not changed since it had this version, and for a write it exists. With 0, it
    /// has never existed. Else `ChunkChanged`.
    Until(ChunkVersion),
    /// An append: the chunk ends at the offset of the write. A missing chunk ends at 0. Else
    /// `NotAtEnd`.
    AtEnd,
}

/// One result per update.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdateReply {
    /// On success the update is durable and committed on every serving replica. Otherwise
    /// `Status::outcome` says whether it may have run.
    pub results: Vec<Result<UpdateDone, Status>>,
    /// The updates of the request that these results belong to, when the caller accepts some before
    /// the others (protocol W13). Empty: there is a result for each update, in order.
    pub parts: Vec<u16>,
}

/// An update that is durable and committed on every serving replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdateDone {
    /// The chunk's length now.
    pub length: u32,
    /// The version it was committed as.
    pub commit_version: ChunkVersion,
    /// The chain version under which it was committed.
    pub chain_version: ChainVersion,
    /// The checksum of the chunk's content. It is 0 for a client with a grant.
    pub checksum: Checksum,
}

/// How a chunk gets a new version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// A client's update of the committed content.
    Update(Update),
    /// The payload becomes the whole content, whatever the chunk held before (W9, S3).
    Replace {
        /// Bytes of content.
        length: u32,
    },
}

impl Change {
    /// Whether the new content depends on nothing that the chunk held before.
    pub fn is_whole(self) -> bool {
        match self {
            Self::Replace { .. } | Self::Update(Update::Remove) => true,
            Self::Update(_) => false,
        }
    }

    /// The length of the payload that belongs to the change; `None` for a change without one.
    pub fn payload_length(self) -> Option<u32> {
        match self {
            Self::Update(Update::Write { length, .. }) | Self::Replace { length } => Some(length),
            Self::Update(_) => None,
        }
    }
}

/// Replica to successor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardRequest {
    /// The chain.
    pub chain: ChainId,
    /// The sender's current version; the receiver requires equality (W8).
    pub chain_version: ChainVersion,
    /// The sender: the receiver's predecessor.
    pub from: TargetId,
    /// The chunk.
    pub chunk: ChunkId,
    /// The size of the file's chunks.
    pub chunk_size: u32,
    /// The version that this change makes.
    pub update_version: ChunkVersion,
    /// The change. `None`, from a resync only: the sender has no such chunk, and the receiver drops
    /// it with all its versions.
    pub change: Option<Change>,
    /// The payload (a source buffer).
    pub payload: Option<BulkIndex>,
    /// The payload's checksum.
    pub checksum: Checksum,
    /// The tag of the client's update; `None` when a resync sends a chunk without a known tag.
    pub tag: Option<UpdateTag>,
    /// For whose share of the disk it counts.
    pub sharer: Sharer,
    /// The version of `ChunkId::HORIZON` that the sender has committed (GW1).
    pub horizon: ChunkVersion,
}

/// The successor and all replicas behind it have committed the version, durably.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardReply {
    /// The chunk's length.
    pub length: u32,
    /// The committed version.
    pub commit_version: ChunkVersion,
    /// The chain version.
    pub chain_version: ChainVersion,
    /// The checksum of the chunk's content. A version with different checksums is never committed
    /// (W10).
    pub checksum: Checksum,
}

/// One result per change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardAllReply {
    /// What `ForwardUpdate` would have answered.
    pub results: Vec<Result<ForwardReply, Status>>,
    /// See `UpdateReply::parts`.
    pub parts: Vec<u16>,
}

/// Which version a read wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReadMode {
    /// The newest acknowledged version (D2).
    Linearizable,
    /// The newest version on this replica, pending or not.
    Uncommitted,
    /// The newest version on this replica, even if the target does not serve. It can be old, so
    /// this is only for repairs, which know the version that they need.
    Stored,
}

/// Ranges for one node, read in parallel. Each is sent as soon as it is read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadRequest {
    /// At most `BATCH_LENGTH_MAX`.
    pub reads: Vec<ReadItem>,
    /// Which version.
    pub mode: ReadMode,
}

/// One range of one chunk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadItem {
    /// The chain that holds the chunk.
    pub chain: ChainId,
    /// The version of the chain the client knows.
    pub chain_version: ChainVersion,
    /// The target that is asked.
    pub target: TargetId,
    /// The chunk.
    pub chunk: ChunkId,
    /// First byte inside the chunk.
    pub offset: u32,
    /// The number of bytes at most.
    pub length: u32,
    /// The destination buffer, which is filled from `destination_offset` on. A caller that accepts
    /// some results before the others uses a destination for each range, and gets it back with the
    /// result.
    pub destination: BulkIndex,
    /// See `destination`.
    pub destination_offset: u32,
    /// The capability for the file. Only a client with a grant needs one (protocol AU14).
    pub capability: Option<Capability>,
}

/// One result per range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadReply {
    /// All bytes of a range have arrived when its result has.
    pub results: Vec<Result<ReadDone, Status>>,
    /// The ranges of the request that these results belong to, when the caller accepts some before
    /// the others (protocol D4). Empty: there is a result for each range, in order.
    pub parts: Vec<u16>,
}

/// A range that was read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadDone {
    /// The number of bytes sent: fewer than requested when the chunk ends before, and 0 when it
    /// does not reach the range.
    pub length: u32,
    /// The chunk's length.
    pub chunk_length: u32,
    /// The version that was read.
    pub commit_version: ChunkVersion,
    /// The checksum of the bytes sent.
    pub checksum: Checksum,
}

/// Asks the head whether it has committed what the sender has committed. The head finishes updates
/// under way, and answers with its committed version of each chunk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfirmVersionsRequest {
    /// The chain.
    pub chain: ChainId,
    /// The sender's chain version.
    pub chain_version: ChainVersion,
    /// The versions that the sender has committed; at most `CONFIRM_LENGTH_MAX`.
    pub versions: Vec<(ChunkId, ChunkVersion)>,
}

/// Asks for the highest chunk of a file on a chain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueryLastChunkRequest {
    /// The chain.
    pub chain: ChainId,
    /// The client's chain version.
    pub chain_version: ChainVersion,
    /// The target that is asked.
    pub target: TargetId,
    /// The file.
    pub inode: InodeId,
    /// The capability for the file. Only a client with a grant needs one (protocol AU14).
    pub capability: Option<Capability>,
}

/// The highest chunk of a file on a chain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastChunk {
    /// Its index.
    pub index: u32,
    /// Its length.
    pub length: u32,
}

impl LastChunk {
    /// The length of a file whose last chunk is this.
    pub fn file_length(&self, layout: &Layout) -> u64 {
        u64::from(self.index) * u64::from(layout.chunk_size) + u64::from(self.length)
    }
}

/// Asks for a page of a file's chunks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueryChunksRequest {
    /// The chain.
    pub chain: ChainId,
    /// The client's chain version.
    pub chain_version: ChainVersion,
    /// The file.
    pub inode: InodeId,
    /// Chunks at or after this index.
    pub from_index: u32,
    /// How many at most.
    pub limit: u32,
    /// The capability for the file. Only a client with a grant needs one (protocol AU14).
    pub capability: Option<Capability>,
}

/// A chunk of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundChunk {
    /// Its index.
    pub index: u32,
    /// The committed version, or the last one of a removed chunk. Never a pending one: that may be
    /// discarded, and another update may get its number.
    pub version: ChunkVersion,
    /// The length at most, whether the pending version is committed or not.
    pub length: u32,
}

/// Chunks of a file in order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueryChunksReply {
    /// The chunks that exist, or will exist when their pending version is committed.
    pub chunks: Vec<FoundChunk>,
    /// Where the next page starts; `None` at the end.
    pub next: Option<u32>,
}

/// Asks for a page of the files with chunks on a chain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListFilesRequest {
    /// The chain.
    pub chain: ChainId,
    /// The client's chain version.
    pub chain_version: ChainVersion,
    /// Chunks at or after this one.
    pub from: ChunkId,
    /// How many at most.
    pub limit: u32,
}

/// Files in order of their ids.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListFilesReply {
    /// The files with a chunk that exists, or will exist when its pending version is committed.
    pub files: Vec<InodeId>,
    /// Where the next page starts; `None` at the end.
    pub next: Option<ChunkId>,
}

/// What a chain holds of a file, or a part of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldOfFile {
    /// The file.
    pub inode: InodeId,
    /// The sum of the lengths of its chunks.
    pub bytes: u64,
    /// The highest of them.
    pub last: LastChunk,
    /// No program can write them any more (protocol LY4).
    pub is_sealed: bool,
}

/// What a chain holds, ordered by file id. The first and the last file may continue in other pages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeasureFilesReply {
    /// Each file once.
    pub files: Vec<HeldOfFile>,
    /// Where the next page starts; `None` at the end.
    pub next: Option<ChunkId>,
}

/// Asks a target for a page of its chunks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListChunksRequest {
    /// The chain.
    pub chain: ChainId,
    /// The sender's chain version.
    pub chain_version: ChainVersion,
    /// The target that is asked.
    pub target: TargetId,
    /// Chunks at or after this one.
    pub from: ChunkId,
    /// How many at most.
    pub limit: u32,
}

/// A page of chunks in order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListChunksReply {
    /// The records of the chunks.
    pub chunks: Vec<ChunkMeta>,
    /// Where the next page starts; `None` at the end.
    pub next: Option<ChunkId>,
}

/// See `CheckChunks`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckChunksReply {
    /// The page.
    pub page: ListChunksReply,
    /// The chunks in it whose data is damaged. Their repair from another replica has begun.
    pub damaged: Vec<ChunkId>,
}

/// The resync has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinishSyncRequest {
    /// The chain.
    pub chain: ChainId,
    /// The chain version under which everything was sent.
    pub chain_version: ChainVersion,
    /// The target that was resynced.
    pub target: TargetId,
}

/// The result of the last update of a channel.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChannelDone {
    /// The update.
    pub tag: UpdateTag,
    /// The chunk it changed.
    pub chunk: ChunkId,
    /// Its result.
    pub done: UpdateDone,
}

/// Tells a syncing target which updates are done. It cannot learn that from the chunks, because
/// later updates have replaced their tags.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdoptChannelsRequest {
    /// The chain.
    pub chain: ChainId,
    /// The sender's chain version.
    pub chain_version: ChainVersion,
    /// The target that is resynced.
    pub target: TargetId,
    /// At most `CHANNELS_LENGTH_MAX`. The oldest come first.
    pub channels: Vec<ChannelDone>,
}
