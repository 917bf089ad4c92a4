//! `IBLK` + number of a block of inode ids (big-endian) -> how many ids of the block, from the
//! first one on, had been given out at the time of the last note (a little-endian number of 8
//! bytes). So the store knows which inode ids it has had, whether or not their inodes still exist
//! (protocol K2).

use std::collections::{BTreeMap, BTreeSet};

use kv::{ReadMode, Transaction, key};
use types::id::InodeId;

use super::counters::number;
use crate::error::MetaError;

pub(crate) const PREFIX: [u8; 4] = *b"IBLK";

/// The key of a block.
pub fn key(block: u64) -> Vec<u8> {
    let mut bytes = PREFIX.to_vec();
    key::push_u64(&mut bytes, block);
    bytes
}

/// Starts a block. Returns false when this store has had the block before.
pub async fn begin(txn: &mut dyn Transaction, block: u64) -> Result<bool, MetaError> {
    let key = key(block);
    if txn.get(&key, ReadMode::Serializable).await?.is_some() {
        return Ok(false);
    }
    txn.set(&key, &0_u64.to_le_bytes());
    Ok(true)
}

/// Stores how many ids of a block were given out. Returns false when the stored number is not
/// `before`, the last one that this server has noted. The store is another one or an old copy then,
/// and does not know these ids.
pub async fn note(
    txn: &mut dyn Transaction,
    block: u64,
    before: u64,
    count: u64,
) -> Result<bool, MetaError> {
    let key = key(block);
    let noted = match txn.get(&key, ReadMode::Serializable).await? {
        Some(value) => number(&key, &value)?,
        None => return Ok(false),
    };
    // An earlier commit with an unknown result has taken effect.
    if noted == count {
        return Ok(true);
    }
    if noted != before {
        return Ok(false);
    }
    txn.set(&key, &count.to_le_bytes());
    Ok(true)
}

/// The counts of the blocks of these ids. An old store has too many blocks to read all.
pub async fn load_of(
    txn: &mut dyn Transaction,
    ids: impl IntoIterator<Item = InodeId>,
) -> Result<BTreeMap<u64, u64>, MetaError> {
    let wanted = BTreeSet::from_iter(ids.into_iter().map(|id| id.in_block().0));
    txn.prefetch(kv::Reads {
        keys: wanted.iter().map(|it| key(*it)).collect(),
        ranges: Vec::new(),
    })
    .await?;
    let mut blocks = BTreeMap::new();
    for block in wanted {
        if let Some(value) = txn.get(&key(block), ReadMode::Snapshot).await? {
            blocks.insert(block, number(&key(block), &value)?);
        }
    }
    Ok(blocks)
}

#[cfg(test)]
mod tests {
    use kv::{Kv, mem::MemKv};

    use super::*;

    #[tokio::test]
    async fn a_block_is_begun_once_and_noted_where_it_was_noted_before() {
        let kv = MemKv::new();
        let mut txn = kv.begin();
        assert_eq!(note(&mut *txn, 0x102, 0, 9).await, Ok(false));
        assert_eq!(begin(&mut *txn, 0x102).await, Ok(true));
        assert_eq!(begin(&mut *txn, 0x102).await, Ok(false));
        for _ in 0..2 {
            assert_eq!(note(&mut *txn, 0x102, 0, 9).await, Ok(true));
        }
        assert_eq!(note(&mut *txn, 0x102, 7, 12).await, Ok(false));
        assert_eq!(
            load_of(
                &mut *txn,
                [0x101, 0x102].map(|it| InodeId(it * InodeId::BLOCK))
            )
            .await,
            Ok(BTreeMap::from([(0x102, 9)]))
        );
        assert_eq!(key(0x102), b"IBLK\0\0\0\0\0\0\x01\x02");
    }
}
