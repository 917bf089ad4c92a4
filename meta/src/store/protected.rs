//! `PROT` + inode id -> an empty value. It marks an inode that is immutable or append-only
//! (protocol N10). While there is none, a tree can be removed without looking into it.

use kv::{KeyRange, RangeOptions, ReadMode, Transaction};
use types::id::InodeId;

use super::inode_key;
use crate::error::MetaError;

pub(super) const PREFIX: [u8; 4] = *b"PROT";

/// Sets or removes the mark.
pub fn mark(txn: &mut dyn Transaction, inode: InodeId, is_protected: bool) {
    let key = inode_key(PREFIX, inode);
    if is_protected {
        txn.set(&key, b"")
    } else {
        txn.clear(&key)
    }
}

/// Whether any inode has the mark.
pub async fn any(txn: &mut dyn Transaction) -> Result<bool, MetaError> {
    let options = RangeOptions {
        limit: 1,
        reverse: false,
    };
    let page = txn.get_range(KeyRange::prefix(&PREFIX), options, ReadMode::Snapshot);
    Ok(!page.await?.items.is_empty())
}
