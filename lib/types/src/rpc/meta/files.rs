//! The messages about open files: sessions, lengths, locks and capabilities.

use serde::{Deserialize, Serialize};

use crate::{
    id::{InodeId, LockOwner, SessionId},
    namespace::{inode::Modified, lock::FileLock},
    rpc::meta::edits::Edit,
    version::TruncateVersion,
};

/// Requests a capability.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CapabilityRequest {
    /// The file.
    pub inode: InodeId,
    /// The client is about to write. So the file loses its setuid bit and similar privileges now.
    pub writes: bool,
}

/// Requests a page of the files that have lost chunks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListLackingRequest {
    /// The last file of the previous page.
    pub after: Option<InodeId>,
}

/// A page of the files that have lost chunks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LackingReply {
    /// The files, with their paths at the time of the restore.
    pub files: Vec<(InodeId, Loss, Vec<u8>)>,
    /// Whether there are more files.
    pub more: bool,
}

/// Takes or releases a lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetLockRequest {
    /// The file.
    pub inode: InodeId,
    /// The owner of the lock.
    pub owner: LockOwner,
    /// The requested change.
    pub change: LockChange,
    /// A program gets the refusal. So the server first asks the clients in the way whether they
    /// have closed the file (protocol LE14).
    pub is_last_attempt: bool,
}

/// A change of an owner's locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockChange {
    /// Takes a lock. It replaces the owner's locks in its range.
    Lock(FileLock),
    /// Releases all bytes from the first to the last one.
    Unlock(u64, u64),
}

/// Requests a conflicting lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetLockRequest {
    /// The file.
    pub inode: InodeId,
    /// The owner. Its own locks do not conflict.
    pub owner: LockOwner,
    /// The lock that the owner wants to take.
    pub lock: FileLock,
}

/// Opens a file. For O_TRUNC the client sends a `SetAttr` afterwards.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenRequest {
    /// The inode.
    pub inode: InodeId,
    /// Open for reading. This checks the read permission.
    pub read: bool,
    /// Open for writing with this session.
    pub session: Option<SessionId>,
}

/// Opens a file to run it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunRequest {
    /// The file.
    pub inode: InodeId,
    /// The session.
    pub session: SessionId,
}

/// A writer's report about a file's length (protocol L3).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LengthReport {
    /// The highest offset that was written.
    pub end: u64,
    /// The truncate version that the writer has seen.
    pub truncate_version: TruncateVersion,
    /// There may be data beyond `end`, but the writer does not know it, because a write has failed,
    /// or a truncate by another client may have cut that data. The chains are asked for the length.
    pub ask_chains: bool,
    /// The writes may have created or filled holes, so the data in the chunks has to be counted.
    pub count_holes: bool,
    /// The modification time.
    pub modified: Modified,
}

/// Ends a write session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloseRequest {
    /// The file.
    pub inode: InodeId,
    /// The session.
    pub session: SessionId,
    /// The writer's report; `None` when nothing was written. With a report, mtime and ctime are
    /// set.
    pub length: Option<LengthReport>,
    /// The program may still use the file. If the file has no name any more, only the report counts
    /// and the session goes on: its end would remove the data. A report with an old truncate
    /// version is refused, and the session goes on too.
    pub keeps_removed: bool,
    /// Changes of attributes that precede the report. The reply shows whether they were made.
    pub edits: Vec<Edit>,
}

/// Sets `InodeFlags::UNFINISHED`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetUnfinishedRequest {
    /// The file.
    pub inode: InodeId,
    /// A write session of the caller. If it has ended, the request changes nothing.
    pub session: SessionId,
}

/// Reports a length.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncRequest {
    /// The file.
    pub inode: InodeId,
    /// The write session; `None` for a file that was opened for reading, for which fsync is allowed
    /// too.
    pub session: Option<SessionId>,
    /// The writer's report; `None` when nothing was written since the last one.
    pub length: Option<LengthReport>,
    /// A program waits in fsync, so holes are counted later if that is possible.
    pub durable: bool,
    /// Changes of attributes that precede the report. The reply shows whether they were made.
    pub edits: Vec<Edit>,
}

/// A part of a `Batch`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JournalEntry {
    /// Runs as `Sync` does.
    Report(SyncRequest),
    /// Runs as `Close` does.
    Close(CloseRequest),
}

impl JournalEntry {
    /// The file.
    pub fn inode(&self) -> InodeId {
        match self {
            Self::Report(request) => request.inode,
            Self::Close(request) => request.inode,
        }
    }
}

/// Asks for a top layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ThawRequest {
    /// The file.
    pub inode: InodeId,
    /// The layer for which a chain has refused an update.
    pub sealed: Option<InodeId>,
}

/// Lets a range of a file have the content of the same range of another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShareRequest {
    /// The file with the content.
    pub source: InodeId,
    /// The file that gets it.
    pub destination: InodeId,
    /// The session with which the caller has the destination open.
    pub session: SessionId,
    /// The first byte. The destination has to end here.
    pub offset: u64,
    /// The most bytes.
    pub length: u64,
}

impl ShareRequest {
    /// A shorter file is copied. That is as fast, and leaves both files ordinary.
    pub const SOURCE_BYTES_MIN: u64 = 1 << 20;
}

/// Requests a capability for a layer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayerCapabilityRequest {
    /// A file that has the layer.
    pub file: CapabilityRequest,
    /// The layer.
    pub layer: InodeId,
}

/// What a restore or a check has found about a file (protocol HI8).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Loss {
    /// It lacks chunks, and cannot be read.
    Lost,
    /// It can be read, but programs may have written to it since, in a layer that the backup lacks.
    PossiblyOutdated,
    /// Only a version of it in a snapshot or in the trash lacks chunks.
    LostInHistory,
}
