//! `TASK` + lane + time + kind + three numbers -> nothing: background work that is due at a time.
//!
//! Each task can be repeated, and checks itself whether it is still needed. Times are rounded up,
//! so that equal tasks get one key.

use std::time::Duration;

use kv::{ReadMode, Transaction};
use types::{
    fileset::{FilesetId, SnapshotId},
    id::InodeId,
    limit::{LimitId, LimitKind},
};

use super::keys::{key_of, range_of, split};
use crate::{
    error::MetaError,
    store::{bad_key, table::first},
};

pub(in crate::store) const PREFIX: [u8; 4] = *b"TASK";

/// Merges can take hours, so they have a worker of their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// `Task::Merge`.
    Merges = 0,
    /// All others.
    Filesets = 1,
    /// `Task::Convert`. A whole archive can wait there, which must not delay merges.
    Conversions = 2,
}

/// What is to be done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Task {
    /// Rewrite layers of a file if that is worth it (protocol RW1).
    Merge(InodeId),
    /// Give up the new layer of a file if its merge has stopped (protocol RW4).
    WatchMerge {
        /// The file.
        file: InodeId,
        /// The layer.
        layer: InodeId,
    },
    /// Add a fileset to the inodes below its directories in `WORK` (protocol VO3).
    Walk(FilesetId),
    /// The trash, the schedule and the space of a fileset.
    Maintain(FilesetId),
    /// Remove a snapshot that has lost its last reference (protocol SN7).
    Drop(SnapshotId),
    /// Fill the clones of a snapshot that has had no name since this time (protocol CL4).
    FillClones(SnapshotId, u64),
    /// End a full clone if its client has stopped.
    WatchClone(InodeId),
    /// Remove the trash of a directory that is gone for good.
    EmptyTrash(InodeId),
    /// Count the files of a fileset, and queue those that are to be on another table
    /// (protocol EC11).
    Sweep(FilesetId),
    /// Rewrite layers of a file on the table of its fileset.
    Convert(InodeId),
    /// Go on with the count of a quota or cache if its command has stopped (protocol QU4).
    Count(LimitId),
    /// Remove the top of a snapshot without a name when no program has its files open.
    EndSnapshot(InodeId),
    /// Measure what the snapshots of a fileset keep (protocol HI6).
    Measure(FilesetId),
    /// Drop the oldest entries of the trash while they exceed the quota of this directory.
    TrimTrash(InodeId),
    /// Release the layers that this one has replaced, and that a backup has needed (protocol HI8).
    ReleaseReplaced(InodeId),
}

impl Task {
    /// What the task does, for operators.
    pub fn describe(self) -> String {
        match self {
            Self::Merge(file) => format!("merging the layers of inode {file}"),
            Self::WatchMerge { file, .. } => format!("ending a merge of inode {file}"),
            Self::Walk(id) => format!("adding files to fileset {id}"),
            Self::Maintain(id) => {
                format!("maintaining the trash and the snapshots of fileset {id}")
            }
            Self::Drop(id) => format!("freeing snapshot {} of fileset {}", id.number, id.fileset),
            Self::FillClones(id, _) => format!("filling the clones of fileset {}", id.fileset),
            Self::WatchClone(top) => format!("removing the unfinished clone {top}"),
            Self::EmptyTrash(id) => format!("emptying the trash of the removed directory {id}"),
            Self::Sweep(id) => format!("finding the files to convert in fileset {id}"),
            Self::Convert(file) => format!("converting inode {file}"),
            Self::Count(id) => format!("counting the files in directory {}", id.top),
            Self::EndSnapshot(top) => format!("removing the snapshot with inode {top}"),
            Self::Measure(id) => format!("measuring the snapshots of fileset {id}"),
            Self::TrimTrash(top) => format!("shortening the trash in directory {top}"),
            Self::ReleaseReplaced(id) => format!("freeing what layer {id} has replaced"),
        }
    }

    fn key(self, due_ns: u64) -> Vec<u8> {
        let numbers = match self {
            Self::Merge(file) => [0, file.0, 0, 0],
            Self::WatchMerge { file, layer } => [1, file.0, layer.0, 0],
            Self::Walk(fileset) => [2, fileset.0, 0, 0],
            Self::Maintain(fileset) => [3, fileset.0, 0, 0],
            Self::Drop(id) => [4, id.fileset.0, id.number, 0],
            Self::FillClones(id, since_ns) => [5, id.fileset.0, id.number, since_ns],
            Self::WatchClone(top) => [6, top.0, 0, 0],
            Self::EmptyTrash(directory) => [7, directory.0, 0, 0],
            Self::Sweep(fileset) => [8, fileset.0, 0, 0],
            Self::Convert(file) => [9, file.0, 0, 0],
            Self::Count(id) => [10, id.top.0, id.kind as u64, 0],
            Self::EndSnapshot(top) => [11, top.0, 0, 0],
            Self::Measure(fileset) => [12, fileset.0, 0, 0],
            Self::TrimTrash(top) => [13, top.0, 0, 0],
            Self::ReleaseReplaced(layer) => [14, layer.0, 0, 0],
        };
        let lane = match self {
            Self::Merge(_) => Lane::Merges,
            Self::Convert(_) => Lane::Conversions,
            _ => Lane::Filesets,
        };
        key_of(PREFIX, &[&[lane as u64, due_ns][..], &numbers].concat())
    }

    pub(in crate::store) fn read(key: &[u8]) -> Result<(u64, Self), MetaError> {
        let ([_, due_ns, kind, id, number, since_ns], _) = split(key)?;
        let (inode, fileset) = (InodeId(id), FilesetId(id));
        let task = match kind {
            0 => Self::Merge(inode),
            1 => Self::WatchMerge {
                file: inode,
                layer: InodeId(number),
            },
            2 => Self::Walk(fileset),
            3 => Self::Maintain(fileset),
            4 => Self::Drop(SnapshotId { fileset, number }),
            5 => Self::FillClones(SnapshotId { fileset, number }, since_ns),
            6 => Self::WatchClone(inode),
            7 => Self::EmptyTrash(inode),
            8 => Self::Sweep(fileset),
            9 => Self::Convert(inode),
            10 if number == LimitKind::Quota as u64 => Self::Count(LimitId::quota(inode)),
            10 => Self::Count(LimitId::cache(inode)),
            11 => Self::EndSnapshot(inode),
            12 => Self::Measure(fileset),
            13 => Self::TrimTrash(inode),
            14 => Self::ReleaseReplaced(inode),
            _ => return Err(bad_key(key)),
        };
        Ok((due_ns, task))
    }
}

/// The next multiple of `period` after a time.
pub fn next(now_ns: u64, period: Duration) -> u64 {
    let period = u64::try_from(period.as_nanos()).unwrap_or(u64::MAX).max(1);
    (now_ns / period).saturating_add(1).saturating_mul(period)
}

/// Adds a task. This conflicts with nothing.
pub fn add(txn: &mut dyn Transaction, task: Task, due_ns: u64) {
    txn.set(&task.key(due_ns), b"");
}

/// Removes a task.
pub fn clear(txn: &mut dyn Transaction, task: Task, due_ns: u64) {
    txn.clear(&task.key(due_ns));
}

/// The first tasks of a lane, with their times.
pub async fn list(
    txn: &mut dyn Transaction,
    lane: Lane,
    limit: usize,
) -> Result<Vec<(u64, Task)>, MetaError> {
    let items = first(
        txn,
        range_of(PREFIX, &[lane as u64]),
        limit,
        ReadMode::Snapshot,
    )
    .await?;
    items.iter().map(|(key, _)| Task::read(key)).collect()
}
