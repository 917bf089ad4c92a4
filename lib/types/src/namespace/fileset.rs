//! Filesets: directories that can have snapshots and a trash (protocol VO1).

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{
    code::Code,
    id::{ChainTableId, InodeId, ids},
    namespace::inode::FileKind,
};

/// The directory in the top of a fileset that has its snapshots. Listings do not show it (protocol SN8).
pub const SNAPSHOTS: &[u8] = b".snapshots";

ids! {
    /// A fileset. It comes from the inode ids, so it is never reused.
    FilesetId(u64);
}

/// How many snapshots of each period are kept (protocol SN9). With 0, none is taken and none is removed.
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
}

impl FilesetInfo {
    /// Sorts the filesets with warnings first, and then those whose snapshots and trash keep the most data.
    pub fn rank(&self) -> impl Ord + use<> {
        let kept = self.snapshot_bytes.saturating_add(self.trash_bytes);
        (self.warnings.is_empty(), std::cmp::Reverse(kept), self.id)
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

/// The data of the files of a fileset, in bytes. What only snapshots and the trash keep is not counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Converted {
    /// Files that are on the table. A small change of a coded file stays on replicas, and counts here too.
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
    /// The user who can remove it, besides root.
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
}
