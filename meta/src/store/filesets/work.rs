//! `WORK` + fileset + kind + inode id -> what keeps a fileset from having a snapshot now
//! (protocol VO3, SN2).
//!
//! Kind 0 is a directory whose entries may lack the fileset. The value is the last name that has
//! it. Kind 1 is a file whose top layer may still be written. Kind 2 is a directory in which a
//! sweep goes on after that name (EC11), and keeps no snapshot waiting.

use kv::{KeyRange, ReadMode, Transaction};
use types::{fileset::FilesetId, id::InodeId};

use super::keys::{after, first, key_of, range_of, split};
use crate::error::MetaError;

pub(in crate::store) const PREFIX: [u8; 4] = *b"WORK";

/// The kinds of unfinished work that a fileset can have for an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    /// A directory.
    Walk = 0,
    /// A file.
    Freeze = 1,
    /// A directory whose files are being counted and queued for their conversion.
    Sweep = 2,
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

/// Removes all entries of a fileset.
pub fn clear_all(txn: &mut dyn Transaction, fileset: FilesetId) {
    txn.clear_range(range_of(PREFIX, &[fileset.0]));
}

/// Removes those of one kind.
pub fn clear_kind(txn: &mut dyn Transaction, fileset: FilesetId, work: Work) {
    txn.clear_range(range_of(PREFIX, &[fileset.0, work as u64]));
}

/// The kind of the first entry for which a snapshot has to wait. Conflicts when an entry is added
/// meanwhile.
pub async fn any(txn: &mut dyn Transaction, fileset: FilesetId) -> Result<Option<Work>, MetaError> {
    let [start, end] = [Work::Walk, Work::Sweep].map(|it| key_of(PREFIX, &[fileset.0, it as u64]));
    let items = first(txn, KeyRange::new(start, end), 1, ReadMode::Serializable).await?;
    let Some((key, _)) = items.first() else {
        return Ok(None);
    };
    Ok(Some(if split::<2>(key)?.0[1] == Work::Walk as u64 {
        Work::Walk
    } else {
        Work::Freeze
    }))
}

/// Whether a walk is going on. Conflicts when one begins or ends meanwhile.
pub async fn has_walk(txn: &mut dyn Transaction, fileset: FilesetId) -> Result<bool, MetaError> {
    let range = range_of(PREFIX, &[fileset.0, Work::Walk as u64]);
    Ok(!first(txn, range, 1, ReadMode::Serializable)
        .await?
        .is_empty())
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
