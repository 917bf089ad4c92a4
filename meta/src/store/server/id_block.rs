//! `IBLK` + number of a block of inode ids (big-endian) -> how many ids of the block, from the
//! first one on, had been given out at the time of the last note (a little-endian number of 8
//! bytes). So the store knows which inode ids it has had, whether or not their inodes still exist
//! (ADR 0014).

use std::collections::BTreeMap;

use kv::{KeyRange, RangeOptions, ReadMode, Transaction, key};

use super::counters::number;
use crate::{error::MetaError, store::bad_key};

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

/// All blocks with their counts.
pub async fn load_all(txn: &mut dyn Transaction) -> Result<BTreeMap<u64, u64>, MetaError> {
    let mut blocks = BTreeMap::new();
    let mut left = Some(KeyRange::prefix(&PREFIX));
    while let Some(range) = left {
        let page = txn.get_range(range.clone(), RangeOptions::default(), ReadMode::Snapshot);
        let page = page.await?;
        for (key, value) in &page.items {
            let block = key.strip_prefix(&PREFIX).and_then(key::split_u64);
            let (block, _) = block.ok_or_else(|| bad_key(key))?;
            blocks.insert(block, number(key, value)?);
        }
        left = page.rest(&range, false);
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
        assert_eq!(load_all(&mut *txn).await, Ok(BTreeMap::from([(0x102, 9)])));
        assert_eq!(key(0x102), b"IBLK\0\0\0\0\0\0\x01\x02");
    }
}
