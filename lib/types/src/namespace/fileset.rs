//! Filesets: directories that can have snapshots and a trash (protocol VO1).

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{
    code::Code,
    id::{ChainTableId, InodeId, ids},
    limit::LimitKind,
    namespace::inode::{FileKind, Inode},
};

/// The directory in the top of a fileset that has its snapshots. Listings do not show it
/// (protocol SN8).
pub const SNAPSHOTS: &[u8] = b".snapshots";

/// The beginning of the name of the snapshot that a restore takes first (protocol HI3).
pub const BEFORE_RESTORE: &str = "before-restore-";

ids! {
    /// A fileset. It comes from the inode ids, so it is never reused.
    FilesetId(u64);
}

/// What a directory can do for all that lies below it. On one directory, an earlier kind counts as
/// the outer one (protocol HI1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Policy {
    /// Keys can be limited to it. A claim in Kubernetes is one too.
    Tree,
    /// It limits bytes and files.
    Quota,
    /// It removes the files that are not used.
    Cache,
    /// It shows the objects of a bucket.
    DataSet,
    /// Its files are copied to a bucket.
    Upload,
    /// It has snapshots, a trash or a table for erasure coding, or is a clone.
    History,
}

impl Policy {
    /// All kinds, in their order.
    pub const ALL: [Self; 6] = [
        Self::Tree,
        Self::Quota,
        Self::Cache,
        Self::DataSet,
        Self::Upload,
        Self::History,
    ];
}

impl From<LimitKind> for Policy {
    fn from(kind: LimitKind) -> Self {
        match kind {
            LimitKind::Quota => Self::Quota,
            LimitKind::Cache => Self::Cache,
        }
    }
}

impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Tree => "a tree",
            Self::Quota => "a quota",
            Self::Cache => "a cache",
            Self::DataSet => "a data set",
            Self::Upload => "an upload",
            Self::History => "snapshots, a clone, a trash or erasure coding",
        })
    }
}

/// The state of a regular copy of a fileset to another site (protocol CP4).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transfer {
    /// The name that the user has given to the destination.
    pub name: String,
    /// The user who runs it (`Identity::author`). The server sets this.
    pub user: u32,
    /// The number of the snapshot that the destination has.
    pub base: Option<u64>,
    /// The number of a newer snapshot, of which it may have a part.
    pub pending: Option<u64>,
    /// When the base was taken, or the first attempt began, in nanoseconds since 1970.
    pub since_ns: u64,
    /// The expected seconds between two runs. 0: no warnings
    pub every_seconds: u64,
}

impl Transfer {
    /// Whether a destination can have this name: up to 64 letters, digits, `-` and `_`.
    pub fn is_name(name: &str) -> bool {
        (1..=64).contains(&name.len())
            && name
                .bytes()
                .all(|it| it.is_ascii_alphanumeric() || b"-_".contains(&it))
    }

    /// The seconds since `since_ns`.
    pub fn age_seconds(&self, now_ns: u64) -> u64 {
        now_ns.saturating_sub(self.since_ns) / 1_000_000_000
    }
}

/// The filesets of an inode, and which of their snapshots have it (protocol VO2).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// The filesets that the inode is in, in ascending order. Ids without a record do not count.
    pub filesets: Vec<FilesetId>,
    /// The inode is newer than the snapshots up to this number (protocol SN5).
    pub stamp: u64,
}

/// A snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SnapshotId {
    /// Its fileset.
    pub fileset: FilesetId,
    /// It is unique in the cluster. Later snapshots have higher numbers.
    pub number: u64,
}

/// What a directory in `.snapshots` says about its snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotTop {
    /// The snapshot that the directory shows.
    pub id: SnapshotId,
    /// See `SnapshotInfo`.
    pub created_ns: u64,
    /// See `SnapshotInfo`.
    pub creator: u32,
    /// See `SnapshotInfo`.
    pub is_scheduled: bool,
}

/// From where a directory gets its entries (protocol CL2).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The snapshot.
    pub snapshot: SnapshotId,
    /// The directory in it.
    pub directory: InodeId,
    /// In a clone: the names up to this one are filled.
    pub filled: Vec<u8>,
    /// The user and the group that get all files.
    pub owner: Option<(u32, u32)>,
    /// The user who has made the clone. Unless that is root, programs of other users lose their
    /// privileges.
    pub creator: u32,
    /// The top of the full clone or of the directory in `.snapshots` that this is a part of.
    pub whole: Option<InodeId>,
    /// Whether the names of one file stay together within `whole`.
    pub keeps_links: bool,
}

impl Origin {
    /// The content of a directory of a snapshot, without any change.
    pub fn new(snapshot: SnapshotId, directory: InodeId) -> Self {
        Self {
            snapshot,
            directory,
            filled: Vec::new(),
            owner: None,
            creator: 0,
            whole: None,
            keeps_links: true,
        }
    }

    /// The origin for a copy of a subdirectory. One that was unfilled itself passes its own origin
    /// on (protocol CL3).
    pub fn below(&self, subdirectory: &Inode) -> Self {
        let same = Self {
            directory: subdirectory.id,
            filled: Vec::new(),
            ..*self
        };
        match subdirectory.origin() {
            None => same,
            Some(own) => Self {
                snapshot: own.snapshot,
                directory: own.directory,
                owner: self.owner.or(own.owner),
                creator: if self.creator == 0 {
                    own.creator
                } else {
                    self.creator
                },
                keeps_links: false,
                ..same
            },
        }
    }
}

/// How many snapshots of each period are kept (protocol SN9). With 0, none is taken and none is
/// removed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    /// One in each hour.
    pub hourly: u16,
    /// One on each day, in UTC.
    pub daily: u16,
    /// One in each week, which begins on Monday.
    pub weekly: u16,
}

impl fmt::Display for Schedule {
    /// Like `7 daily, 4 weekly`, or `none`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let periods = [
            (self.hourly, "hourly"),
            (self.daily, "daily"),
            (self.weekly, "weekly"),
        ];
        let kept = periods.iter().filter(|(count, _)| *count > 0);
        match Vec::from_iter(kept.map(|(count, period)| format!("{count} {period}")))
            .join(", ")
            .as_str()
        {
            "" => f.write_str("none"),
            text => f.write_str(text),
        }
    }
}

/// The settings and the state of a fileset.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilesetInfo {
    /// Its id.
    pub id: FilesetId,
    /// Its top directory.
    pub top: InodeId,
    /// The path of that when it became a fileset, or the name of a clone or a claim.
    pub label: String,
    /// Which snapshots are taken by themselves.
    pub schedule: Schedule,
    /// For how many seconds removed files are kept; 0 for no trash.
    pub trash_seconds: u64,
    /// The data of the files in its trash.
    pub trash_bytes: u64,
    /// The data that only snapshots keep, at the last measurement (protocol SN10).
    pub snapshot_bytes: u64,
    /// When that was, in nanoseconds since 1970. 0: never
    pub measured_ns: u64,
    /// Whether all files below the top belong to it by now (protocol VO3).
    pub is_complete: bool,
    /// What is wrong, for people.
    pub warnings: Vec<String>,
    /// How many removed snapshots keep their space, because programs have their files open.
    pub open_snapshots: u64,
    /// Its copies at other sites.
    pub transfers: Vec<Transfer>,
}

impl FilesetInfo {
    /// Sorts the filesets with warnings first, then those with copies, and then those whose
    /// snapshots and trash keep the most data.
    pub fn rank(&self) -> impl Ord + use<> {
        let kept = self.snapshot_bytes.saturating_add(self.trash_bytes);
        (
            self.warnings.is_empty(),
            self.transfers.is_empty(),
            std::cmp::Reverse(kept),
            self.id,
        )
    }
}

/// Where the files of a fileset are to be stored (protocol EC11).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Destination {
    /// A coded table, or one with replicas.
    pub table: ChainTableId,
    /// A file is converted when it has been unchanged for so many seconds.
    pub after_seconds: u64,
}

impl Destination {
    /// The usual value of `after_seconds`.
    pub const AFTER_SECONDS: u64 = 3600;
}

/// The data of the files of a fileset, in bytes. What only snapshots and the trash keep is not
/// counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Converted {
    /// Files that are on the table. A small change of a coded file stays on replicas, and counts
    /// here too.
    pub done_bytes: u64,
    /// Files that are not there yet.
    pub waiting_bytes: u64,
    /// Files that keep their replicas, because they are small or have holes.
    pub unsuitable_bytes: u64,
}

/// How far the files of a fileset are converted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Conversion {
    /// The settings.
    pub destination: Destination,
    /// The code of the table. `None` if it has replicas.
    pub code: Option<Code>,
    /// The result of the last count.
    pub counted: Converted,
    /// When that has ended, in nanoseconds since 1970. 0: never
    pub counted_ns: u64,
}

/// A snapshot that has a name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotInfo {
    /// Its name in `.snapshots`.
    pub name: Vec<u8>,
    /// Later snapshots have higher numbers.
    pub number: u64,
    /// When it was taken, in nanoseconds since 1970.
    pub created_ns: u64,
    /// The user who can remove it, besides root (`Identity::author`).
    pub creator: u32,
    /// The schedule has taken it, and will remove it.
    pub is_scheduled: bool,
}

/// A name in the trash.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trashed {
    /// The name.
    pub name: Vec<u8>,
    /// When it was removed, in nanoseconds since 1970.
    pub removed_ns: u64,
    /// The user who has removed it.
    pub removed_by: u32,
    /// The kind of its inode.
    pub kind: FileKind,
    /// Its length at that time.
    pub length: u64,
    /// Its mtime then, in nanoseconds since 1970.
    pub modified_ns: u64,
    /// A program has replaced the file, or has removed it just after writing it, as databases do
    /// with their journals (protocol HI2).
    pub is_temporary: bool,
}
