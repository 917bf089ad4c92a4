//! `WORK` + fileset + kind + inode id -> unfinished work (protocol VO3, SN2). For a directory in a
//! walk, the value is the last name that was visited. For limits, their top stands for the fileset.

use kv::{KeyRange, ReadMode, Transaction};
use types::{fileset::FilesetId, id::InodeId, inode::Inode};

use super::keys::{after, key_of, range_of, split};
use crate::{error::MetaError, store::table::first};

pub(in crate::store) const PREFIX: [u8; 4] = *b"WORK";

/// The kinds of unfinished work that a fileset can have for an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    /// A directory whose entries may lack the fileset.
    Walk = 0,
    /// A file whose top layer may still be written.
    Freeze = 1,
    /// A directory whose files are being counted and queued for their conversion.
    Sweep = 2,
    /// A directory of a lazy clone that is not filled yet.
    Fill = 3,
    /// A directory whose entries have to follow it into a quota, or out of it.
    Quota = 4,
    /// A directory whose entries have to follow it into a cache, or out of it.
    Cache = 5,
    /// A directory whose mount may have changes that are not committed (protocol DG16).
    Delegated = 6,
}

/// Writes an entry. This conflicts only with a snapshot.
pub fn store(
    txn: &mut dyn Transaction,
    fileset: FilesetId,
    work: Work,
    inode: InodeId,
    last: &[u8],
) {
    txn.set(&key_of(PREFIX, &[fileset.0, work as u64, inode.0]), last);
}

/// Removes an entry.
pub fn clear(txn: &mut dyn Transaction, fileset: FilesetId, work: Work, inode: InodeId) {
    txn.clear(&key_of(PREFIX, &[fileset.0, work as u64, inode.0]));
}

/// Removes an entry, and conflicts with a transaction that has written it meanwhile.
pub fn clear_unless_renewed(
    txn: &mut dyn Transaction,
    fileset: FilesetId,
    work: Work,
    inode: InodeId,
) {
    let key = key_of(PREFIX, &[fileset.0, work as u64, inode.0]);
    txn.add_read_conflict(KeyRange::single(&key));
    txn.clear(&key);
}

/// Removes all entries of a fileset.
pub fn clear_all(txn: &mut dyn Transaction, fileset: FilesetId) {
    for work in [
        Work::Walk,
        Work::Freeze,
        Work::Sweep,
        Work::Fill,
        Work::Delegated,
    ] {
        clear_kind(txn, fileset, work);
    }
}

/// Removes those of one kind.
pub fn clear_kind(txn: &mut dyn Transaction, fileset: FilesetId, work: Work) {
    txn.clear_range(range_of(PREFIX, &[fileset.0, work as u64]));
}

/// Whether there is an entry of this kind. Conflicts when that changes.
pub async fn has(
    txn: &mut dyn Transaction,
    fileset: FilesetId,
    work: Work,
) -> Result<bool, MetaError> {
    let range = range_of(PREFIX, &[fileset.0, work as u64]);
    Ok(!first(txn, range, 1, ReadMode::Serializable)
        .await?
        .is_empty())
}

/// Enters a directory for each of its filesets if it is an unfilled part of a lazy clone.
pub fn note_unfilled(txn: &mut dyn Transaction, directory: &Inode) {
    if directory.origin().is_some_and(|it| it.whole.is_none()) {
        for id in directory.filesets() {
            store(txn, *id, Work::Fill, directory.id, b"");
        }
    }
}

/// The fileset and the directory in a key, if it belongs to `Work::Walk`.
pub(in crate::store) fn read_walk(key: &[u8]) -> Result<Option<(FilesetId, InodeId)>, MetaError> {
    let ([fileset, work, directory], _) = split(key)?;
    Ok((work == Work::Walk as u64).then_some((FilesetId(fileset), InodeId(directory))))
}

/// Up to `limit` entries that follow this inode, with their values. Conflicts with nothing.
pub async fn list(
    txn: &mut dyn Transaction,
    fileset: FilesetId,
    work: Work,
    last: InodeId,
    limit: usize,
) -> Result<Vec<(InodeId, Vec<u8>)>, MetaError> {
    let range = after(
        range_of(PREFIX, &[fileset.0, work as u64]),
        &key_of(PREFIX, &[fileset.0, work as u64, last.0]),
    );
    let items = first(txn, range, limit, ReadMode::Snapshot).await?;
    items
        .iter()
        .map(|(key, value)| Ok((InodeId(split::<3>(key)?.0[2]), value.to_vec())))
        .collect()
}
