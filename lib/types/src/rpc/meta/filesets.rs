//! The messages about filesets, snapshots, clones and the trash (protocol VO, SN, CL and TS).
//!
//! Mounts pass them on for programs, so a page of results is shorter than the argument of an ioctl.

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::ProvideTreeRequest;
use crate::{
    fileset::{FilesetId, FilesetInfo, Schedule, SnapshotInfo, Trashed},
    id::InodeId,
    inode::FileKind,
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

/// A page of a directory that lies at or below that of the request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageAt {
    /// The names that lead to the directory. In the trash, a name that does not exist stands for
    /// the directory that had it last.
    pub path: Vec<Vec<u8>>,
    /// The page begins after this name; empty for the first one.
    pub after: Vec<u8>,
}

/// Compares directories of a fileset at two times.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiffRequest {
    /// The name of the first snapshot. An empty one stands for an empty state.
    pub from: Vec<u8>,
    /// That of the second one. `None` stands for the present.
    pub to: Option<Vec<u8>>,
    /// The reply has the first of these pages, at least one. A path may also lead to a file.
    pub pages: Vec<PageAt>,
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

/// A name that differs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiffEntry {
    /// The name; empty for the path of the page itself.
    pub name: Vec<u8>,
    /// What it is in the first state.
    pub old: Option<FileKind>,
    /// What it is in the second state.
    pub new: Option<FileKind>,
    /// For a file that has several names in the second state: its id, and how many they are.
    pub links: Option<(InodeId, u32)>,
    /// The file of the first state is open for writing now.
    pub is_written: bool,
    /// In the second state, it or a directory below it may have a policy.
    pub has_policies: bool,
}

impl DiffEntry {
    /// What has happened to the name.
    pub fn difference(&self) -> Difference {
        match (self.old, self.new) {
            (None, _) => Difference::Added,
            (_, None) => Difference::Removed,
            _ => Difference::Changed,
        }
    }
}

/// See `DiffSnapshots`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiffPage {
    /// In the order of their names. A directory is an entry of its own first page.
    pub entries: Vec<DiffEntry>,
    /// The names that are a directory in at least one state, and have to be compared too.
    pub directories: Vec<Vec<u8>>,
    /// `PageAt::after` of the next page; `None` at the end.
    pub next: Option<Vec<u8>>,
    /// The page is empty, because the caller may not list the directory in one of the states.
    pub is_denied: bool,
}

/// Applies a part of the difference between two snapshots to the present (protocol HI3).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreRequest {
    /// The name of the snapshot that must have all that is removed or replaced.
    pub before: Vec<u8>,
    /// The name of the snapshot that is restored.
    pub wanted: Vec<u8>,
    /// They are made in this order. If one is refused, none is made.
    pub steps: Vec<RestoreStep>,
}

/// The change of one name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreStep {
    /// The names that lead there from the top of the fileset.
    pub path: Vec<Vec<u8>>,
    /// What happens to it.
    pub action: RestoreAction,
}

/// See `RestoreStep`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreAction {
    /// Removes a file or an empty directory.
    Remove,
    /// Gives the name what it has in the wanted snapshot. A directory only gets its attributes.
    Put,
    /// Like `Put`, but the owner may still write to the directory. Further requests need that at
    /// the top (protocol HI4).
    PutWritable,
    /// Like `Put`, for a file that was restored with this path before.
    Link(Vec<Vec<u8>>),
}

/// Makes a clone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloneRequest {
    /// The name of the clone.
    pub name: Vec<u8>,
    /// The regular file or the directory that is cloned. A directory has to be in a snapshot, or
    /// the top of a fileset.
    pub source: InodeId,
    /// A directory gets its name when it is filled, and hard links stay together (protocol CL6).
    /// Otherwise each directory is filled at its first use (protocol CL2).
    pub is_full: bool,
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

/// A page of the trash of a directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrashPage {
    /// The last removal of each name.
    pub entries: Vec<Trashed>,
    /// The directories that still exist in it, and can have trash of their own.
    pub directories: Vec<Vec<u8>>,
    /// `PageAt::after` of the next page; `None` at the end.
    pub next: Option<Vec<u8>>,
}

/// Which entries of the trash come back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrashSelection {
    /// The time of the first removal, in nanoseconds since 1970.
    pub since_ns: u64,
    /// The user who has removed them; `None` for all.
    pub user: Option<u32>,
    /// Whether temporary files come back too.
    pub with_temporary: bool,
}

/// What is restored in a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TrashWanted {
    /// This name. It is an error if that fails.
    Name(Vec<u8>),
    /// The names of the page whose last removal is selected.
    Selected(TrashSelection),
}

/// What a restore has done with the names in the trash.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrashRestored {
    /// The names that are back.
    pub restored: u64,
    /// Those that stay because they are taken, or the caller lacks a right.
    pub refused: u64,
    /// Those that stay because they were removed earlier, or by another user.
    pub unselected: u64,
    /// Those that stay because they are temporary files.
    pub temporary: u64,
    /// The trash has already dropped entries that are as new as the selected ones.
    pub may_be_incomplete: bool,
}

impl TrashRestored {
    /// Adds the result of another part of the restore.
    pub fn merge(&mut self, part: Self) {
        self.restored += part.restored;
        self.refused += part.refused;
        self.unselected += part.unselected;
        self.temporary += part.temporary;
        self.may_be_incomplete |= part.may_be_incomplete;
    }
}

/// Makes an inner tree as a clone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProvideCloneRequest {
    /// The new tree. It keeps the mode of the source.
    pub tree: ProvideTreeRequest,
    /// The top of a fileset, or of one of its snapshots.
    pub source: InodeId,
}

/// See `ListPolicies`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyPage {
    /// The paths from the directory of the request. A name that the caller may not know is replaced
    /// by its inode.
    pub paths: Vec<Vec<u8>>,
    /// The position of the next page; `None` at the end. That of the first one is empty.
    pub next: Option<Vec<InodeId>>,
}
