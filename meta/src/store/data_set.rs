//! `DSET` + inode id of the directory -> `DataSet`. `DUSE` + inode id + field -> one number of its
//! `DataSetUse`, little-endian, 8 bytes. The numbers are changed without being read, because many
//! processes count at the same time.

use kv::{KeyRange, ReadMode, Transaction};
use types::{
    data_set::{DataSet, DataSetUse},
    id::InodeId,
};

use super::{inode_key, server::counters::number, table::Table};
use crate::error::MetaError;

pub(crate) const PREFIX: [u8; 4] = *b"DSET";
const DATA_SETS: Table<InodeId, DataSet> = Table::new(PREFIX);
pub(crate) const USE: [u8; 4] = *b"DUSE";

/// The field of `DataSetUse` that is a maximum. All others are sums.
const USED_S: u8 = 7;

/// The key of a data set.
pub fn key(directory: InodeId) -> [u8; 12] {
    inode_key(PREFIX, directory)
}

fn use_key(directory: InodeId, field: u8) -> [u8; 13] {
    let mut key = [field; 13];
    key[..12].copy_from_slice(&inode_key(USE, directory));
    key
}

/// Loads a data set. Conflicts when it changes.
pub async fn load(
    txn: &mut dyn Transaction,
    directory: InodeId,
) -> Result<Option<DataSet>, MetaError> {
    DATA_SETS.load(txn, directory, ReadMode::Serializable).await
}

/// The data set, or the error `Stale` when it does not exist.
pub async fn require(txn: &mut dyn Transaction, directory: InodeId) -> Result<DataSet, MetaError> {
    let found = load(txn, directory).await?;
    found.ok_or(MetaError::Stale { inode: directory })
}

/// Writes a data set.
pub fn store(txn: &mut dyn Transaction, set: &DataSet) {
    DATA_SETS.store(txn, set.directory, set);
}

/// Removes a data set, and what is known of its use.
pub fn clear(txn: &mut dyn Transaction, directory: InodeId) {
    txn.clear(&key(directory));
    txn.clear_range(KeyRange::prefix(&inode_key(USE, directory)));
}

/// All data sets. Conflicts when one is added or changed.
pub async fn all(txn: &mut dyn Transaction) -> Result<Vec<DataSet>, MetaError> {
    let all = DATA_SETS
        .all(txn, DATA_SETS.after(None), ReadMode::Serializable)
        .await?;
    Ok(all.into_iter().map(|(_, it)| it).collect())
}

/// Adds to the use of a data set.
pub fn count(txn: &mut dyn Transaction, directory: InodeId, added: &DataSetUse) {
    for (field, added) in (0..).zip(added.numbers()) {
        let key = use_key(directory, field);
        match field {
            _ if added == 0 => {}
            USED_S => txn.atomic_max(&key, added),
            _ => txn.atomic_add(&key, added.cast_signed()),
        }
    }
}

/// Counts data that goes with removed files. What is stored of each file is not known, so the files
/// count as average ones.
pub async fn count_removed(
    txn: &mut dyn Transaction,
    set: &DataSet,
    removed_bytes: u64,
) -> Result<(), MetaError> {
    if removed_bytes == 0 {
        return Ok(());
    }
    let stored = used(txn, set.directory).await?.stored_bytes;
    let before = set.bytes.saturating_add(removed_bytes);
    let part = u128::from(stored) * u128::from(removed_bytes) / u128::from(before);
    let part = u64::try_from(part).unwrap_or(stored).min(stored);
    let added = DataSetUse {
        stored_bytes: part.wrapping_neg(),
        ..DataSetUse::default()
    };
    count(txn, set.directory, &added);
    Ok(())
}

/// How much a data set was used. Reads without conflict.
pub async fn used(txn: &mut dyn Transaction, directory: InodeId) -> Result<DataSetUse, MetaError> {
    let mut numbers = DataSetUse::default().numbers();
    let range = KeyRange::prefix(&inode_key(USE, directory));
    for (key, value) in &kv::read_all(txn, range, ReadMode::Snapshot).await? {
        let field = key.last().map(|field| usize::from(*field));
        // A later release may count more.
        if let Some(counted) = field.and_then(|field| numbers.get_mut(field)) {
            *counted = number(key, value)?;
        }
    }
    let mut found = DataSetUse::of_numbers(numbers);
    // Removals can be reported before the data that they have removed.
    found.stored_bytes = found.stored_bytes.cast_signed().max(0).cast_unsigned();
    Ok(found)
}

#[cfg(test)]
mod tests {
    use kv::{Kv, mem::MemKv};

    use super::*;

    #[tokio::test]
    async fn counters_conflict_with_nothing_and_go_with_their_data_set() {
        let kv = MemKv::new();
        let mut txn = kv.begin();
        let (one, other) = (InodeId(70), InodeId(71));
        for used_s in [9, 7] {
            let added = DataSetUse {
                gets: 2,
                used_s,
                ..DataSetUse::default()
            };
            count(&mut *txn, one, &added);
            count(&mut *txn, other, &added);
        }
        assert!(txn.conflicts().reads.is_empty());
        let seen = used(&mut *txn, one).await.unwrap();
        assert_eq!((seen.gets, seen.used_s, seen.lists), (4, 9, 0));
        clear(&mut *txn, one);
        assert_eq!(used(&mut *txn, one).await, Ok(DataSetUse::default()));
        assert_eq!(used(&mut *txn, other).await.unwrap().gets, 4);
    }
}
