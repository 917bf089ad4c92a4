//! - `SNAP` + fileset + number -> nothing. A snapshot exists as long as a directory has it as its
//!   origin (`references`).
//! - `SNUM` -> the number of the last snapshot of the cluster, little-endian.

use kv::{KeyRange, RangeOptions, ReadMode, Transaction};
use types::fileset::{FilesetId, SnapshotId};

use super::keys::{key_of, split};
use crate::{error::MetaError, store::server::counters};

pub(in crate::store) const PREFIX: [u8; 4] = *b"SNAP";
pub(in crate::store) const COUNTER: [u8; 4] = *b"SNUM";

/// Stores a new snapshot of a fileset.
pub async fn add(txn: &mut dyn Transaction, fileset: FilesetId) -> Result<SnapshotId, MetaError> {
    let last = txn.get(&COUNTER, ReadMode::Serializable).await?;
    let number = last.map_or(Ok(0), |last| counters::number(&COUNTER, &last))? + 1;
    txn.set(&COUNTER, &number.to_le_bytes());
    txn.set(&key_of(PREFIX, &[fileset.0, number]), b"");
    Ok(SnapshotId { fileset, number })
}

/// Removes a snapshot.
pub fn clear(txn: &mut dyn Transaction, id: SnapshotId) {
    txn.clear(&key_of(PREFIX, &[id.fileset.0, id.number]));
}

/// The number of the newest snapshot of a fileset below this number, or 0. Conflicts when that
/// changes.
pub async fn before(
    txn: &mut dyn Transaction,
    fileset: FilesetId,
    number: u64,
) -> Result<u64, MetaError> {
    let mut left = Some(KeyRange::new(
        key_of(PREFIX, &[fileset.0]),
        key_of(PREFIX, &[fileset.0, number]),
    ));
    while let Some(range) = left {
        let options = RangeOptions {
            limit: 1,
            reverse: true,
        };
        let page = txn
            .get_range(range.clone(), options, ReadMode::Serializable)
            .await?;
        if let Some((key, _)) = page.items.first() {
            return Ok(read(key)?.number);
        }
        left = page.rest(&range, true);
    }
    Ok(0)
}

/// Decodes a key.
pub fn read(key: &[u8]) -> Result<SnapshotId, MetaError> {
    let ([fileset, number], _) = split(key)?;
    Ok(SnapshotId {
        fileset: FilesetId(fileset),
        number,
    })
}
