//! `LACK` + inode id -> the path that a file had when a restore or a check found that some of its
//! chunks were gone. Opening the file for reading fails until an operator accepts the loss or the
//! file is emptied. Its inode has `HAS_EXTRAS` set.

use kv::{KeyRange, RangeOptions, ReadMode, Transaction};
use types::{id::InodeId, inode::Inode};

use super::{bad_key, inode_key, split_inode_key};
use crate::error::MetaError;

pub(crate) const PREFIX: [u8; 4] = *b"LACK";
/// The longest path that a program can use (PATH_MAX).
const PATH_BYTES_MAX: usize = 4096;

/// The key of the mark.
pub fn key(inode: InodeId) -> [u8; 12] {
    inode_key(PREFIX, inode)
}

/// Whether the mark is set.
pub async fn is_set(txn: &mut dyn Transaction, inode: InodeId) -> Result<bool, MetaError> {
    Ok(txn.get(&key(inode), ReadMode::Snapshot).await?.is_some())
}

/// Sets the mark. The caller stores the inode.
pub fn set(txn: &mut dyn Transaction, inode: &mut Inode, path: &[u8]) {
    txn.set(&key(inode.id), &path[..path.len().min(PATH_BYTES_MAX)]);
    inode.note_extras();
}

/// Removes the mark.
pub async fn clear(txn: &mut dyn Transaction, inode: InodeId) -> Result<(), MetaError> {
    if is_set(txn, inode).await? {
        txn.clear(&key(inode));
    }
    Ok(())
}

/// A page of marked files with their paths, starting after the inode `after`, and whether there are
/// more.
pub async fn list(
    txn: &mut dyn Transaction,
    after: Option<InodeId>,
    limit: usize,
) -> Result<(Vec<(InodeId, Vec<u8>)>, bool), MetaError> {
    let mut range = KeyRange::prefix(&PREFIX);
    if let Some(after) = after {
        range.begin = kv::key::successor(&key(after));
    }
    let options = RangeOptions {
        limit,
        reverse: false,
    };
    let page = txn.get_range(range, options, ReadMode::Snapshot).await?;
    let files = page.items.iter().map(|(key, path)| {
        let (inode, _) = split_inode_key(PREFIX, key).ok_or_else(|| bad_key(key))?;
        Ok((inode, path.to_vec()))
    });
    Ok((files.collect::<Result<_, MetaError>>()?, page.more))
}

#[cfg(test)]
mod tests {
    use kv::{Kv, mem::MemKv};

    use super::*;

    #[tokio::test]
    async fn marks_are_listed_until_they_are_cleared() {
        let kv = MemKv::new();
        let mut txn = kv.begin();
        for number in 1..=3 {
            txn.set(&key(InodeId(number)), b"/a");
        }
        assert!(is_set(&mut *txn, InodeId(2)).await.unwrap());
        clear(&mut *txn, InodeId(2)).await.unwrap();
        let (first, more) = list(&mut *txn, None, 1).await.unwrap();
        assert_eq!((first, more), (vec![(InodeId(1), b"/a".to_vec())], true));
        let (rest, more) = list(&mut *txn, Some(InodeId(1)), 9).await.unwrap();
        assert_eq!((rest, more), (vec![(InodeId(3), b"/a".to_vec())], false));
    }
}
