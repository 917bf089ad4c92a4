//! The messages about filesets, snapshots, clones and the trash (protocol VO, SN, CL and TS).
//!
//! Mounts pass them on for programs, so a page of results is shorter than the argument of an ioctl.

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::ProvideTreeRequest;
use crate::{
    fileset::{FilesetId, FilesetInfo, Schedule, SnapshotInfo, Trashed},
    id::InodeId,
    rpc::Rpc,
};

/// A request about a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct At<T> {
    /// The directory.
    pub directory: InodeId,
    /// The rest of the request.
    pub what: T,
}

/// A method whose request is about a directory.
pub trait AtDirectory: Rpc<Request = At<Self::What>> {
    /// The rest of the request.
    type What: Serialize + DeserializeOwned + Send + Sync + 'static;
}

impl<M, T> AtDirectory for M
where
    M: Rpc<Request = At<T>>,
    T: Serialize + DeserializeOwned + Send + Sync + 'static,
{
    type What = T;
}

/// New settings of a fileset. `None` leaves one as it is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilesetChange {
    /// Which snapshots are taken by themselves.
    pub schedule: Option<Schedule>,
    /// For how many seconds removed files are kept; 0 for no trash. Only root can change this.
    pub trash_seconds: Option<u64>,
}

/// Requests a page of the filesets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilesetsRequest {
    /// The page begins after this one; 0 for the first page.
    pub after: FilesetId,
    /// Leaves out those that have no warnings.
    pub only_with_warnings: bool,
}

/// A page of the filesets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilesetPage {
    /// The filesets.
    pub filesets: Vec<FilesetInfo>,
    /// `FilesetsRequest::after` of the next page; `None` at the end.
    pub next: Option<FilesetId>,
}

/// A page of snapshots, in the order of their names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotPage {
    /// The snapshots.
    pub snapshots: Vec<SnapshotInfo>,
    /// Whether there are more.
    pub more: bool,
}

/// Compares a directory at two times.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiffRequest {
    /// The name of the first snapshot.
    pub from: Vec<u8>,
    /// That of the second one. `None` stands for the present.
    pub to: Option<Vec<u8>>,
    /// The names that lead from the top of the fileset to the directory.
    pub path: Vec<Vec<u8>>,
    /// The names after this one are compared; empty for the first page.
    pub after: Vec<u8>,
}

/// What has happened to a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Difference {
    /// Only the second state has it.
    Added,
    /// Only the first state has it.
    Removed,
    /// Its content or its attributes differ.
    Changed,
}

/// A name that differs, or a directory that has to be compared too.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiffEntry {
    /// The name.
    pub name: Vec<u8>,
    /// `None` for a directory with the same attributes.
    pub difference: Option<Difference>,
    /// It is a directory in at least one of the states.
    pub is_directory: bool,
}

/// See `DiffSnapshots`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiffPage {
    /// In the order of their names.
    pub entries: Vec<DiffEntry>,
    /// `DiffRequest::after` of the next page; `None` at the end.
    pub next: Option<Vec<u8>>,
}

/// How a directory is cloned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CloneKind {
    /// At once. Each of its directories is filled at its first use (protocol CL2).
    Lazy,
    /// It gets its name when it is filled, and hard links stay together (protocol CL6).
    Full,
    /// Like `Full`, but it is no fileset, and a file replaces what has the name. With an empty
    /// name, its entries replace those of the directory (protocol CL7).
    Restore,
}

/// Makes a clone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloneRequest {
    /// The name of the clone.
    pub name: Vec<u8>,
    /// The directory that is cloned, or that contains `source_name`. A directory has to be in a
    /// snapshot, or the top of a fileset.
    pub source: InodeId,
    /// The name of what is cloned; empty for the directory itself.
    pub source_name: Vec<u8>,
    /// How.
    pub kind: CloneKind,
    /// The user and the group that get all files. Only root can set them.
    pub owner: Option<(u32, u32)>,
}

/// How far a clone is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloneProgress {
    /// Its inode.
    pub id: InodeId,
    /// The names that were filled so far.
    pub names: u64,
    /// Otherwise it needs `ContinueClone`.
    pub is_done: bool,
}

/// Refers to a page of the trash of a directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrashRequest {
    /// The names that lead to the directory. Where one does not exist, the directory that had it
    /// last is meant.
    pub path: Vec<Vec<u8>>,
    /// The page begins after this name; empty for the first one.
    pub after: Vec<u8>,
}

/// A page of the trash of a directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrashPage {
    /// The last removal of each name.
    pub entries: Vec<Trashed>,
    /// The directories that still exist in it, and can have trash of their own.
    pub directories: Vec<Vec<u8>>,
    /// `TrashRequest::after` of the next page; `None` at the end.
    pub next: Option<Vec<u8>>,
}

/// Restores names in a directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreTrashRequest {
    /// The directory, which has to exist, and the page.
    pub page: TrashRequest,
    /// Only this name. It is an error if that fails.
    pub name: Option<Vec<u8>>,
    /// What was removed earlier stays in the trash. In nanoseconds since 1970.
    pub since_ns: u64,
}

/// See `RestoreTrash`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restored {
    /// Its entries are those that have their names again.
    pub page: TrashPage,
    /// The entries that stay in the trash, because their names are taken or the caller lacks a
    /// right.
    pub skipped: u32,
}

/// Makes an inner tree as a clone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProvideCloneRequest {
    /// The new tree. It keeps the mode of the source.
    pub tree: ProvideTreeRequest,
    /// The top of a fileset, or of one of its snapshots.
    pub source: InodeId,
}
