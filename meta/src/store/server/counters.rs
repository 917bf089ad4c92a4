//! `CNUM` + shard -> the shard's part of the number of inodes, a little-endian number of 8 bytes.
//! Each server changes only the shard of its node, so that no key is written by all of them
//! (protocol RO3).

use kv::{KeyRange, ReadMode, Transaction};
use types::id::NodeId;

use crate::{error::MetaError, store::bad_key};

pub(crate) const INODE_COUNT: [u8; 4] = *b"CNUM";

/// The key in which a server counts.
pub fn count_key(node: NodeId) -> [u8; 5] {
    let ([a, b, c, d], [shard, ..]) = (INODE_COUNT, node.0.to_le_bytes());
    [a, b, c, d, shard]
}

/// Counts an inode that a server has created (1) or removed (-1). This conflicts with no other
/// transaction.
pub fn count(txn: &mut dyn Transaction, node: NodeId, change: i64) {
    txn.atomic_add(&count_key(node), change);
}

/// The number of inodes.
pub async fn inode_count(txn: &mut dyn Transaction) -> Result<u64, MetaError> {
    let parts = kv::read_all(txn, KeyRange::prefix(&INODE_COUNT), ReadMode::Snapshot).await?;
    let mut sum = 0_u64;
    for (key, value) in &parts {
        // Parts wrap around below zero. Only their sum is meaningful.
        sum = sum.wrapping_add(number(key, value)?);
    }
    Ok(sum)
}

pub(crate) fn number(key: &[u8], value: &[u8]) -> Result<u64, MetaError> {
    let bytes = value.try_into().map_err(|_| bad_key(key))?;
    Ok(u64::from_le_bytes(bytes))
}

#[cfg(test)]
mod tests {
    use kv::{Kv, mem::MemKv};

    use super::*;

    #[tokio::test]
    async fn counts_add_up_over_shards() {
        let kv = MemKv::new();
        let mut txn = kv.begin();
        for node in 1..=20 {
            count(&mut *txn, NodeId(node), 1);
        }
        count(&mut *txn, NodeId(21), -1);
        assert_eq!(inode_count(&mut *txn).await, Ok(19));
        assert_eq!(count_key(NodeId(259)), *b"CNUM\x03");
    }
}
