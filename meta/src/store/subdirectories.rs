//! `DSUB` + inode id -> the number of directories in a directory, little-endian, 8 bytes. A missing
//! key means 0.
//!
//! stat(2) shows the number as part of the link count. It is not stored in the inode, and is
//! changed without being read, so that transactions which create directories in one parent do not
//! conflict (protocol N1).

use kv::{ReadMode, Transaction};
use types::{
    id::InodeId,
    inode::{FileKind, Inode},
};

use super::{inode_key, server::counters::number};
use crate::error::MetaError;

pub(crate) const PREFIX: [u8; 4] = *b"DSUB";

/// The link count of a directory without subdirectories: its name and its `.`.
pub const LINKS_MIN: u32 = 2;

/// The key of a directory's count.
pub fn key(directory: InodeId) -> [u8; 12] {
    inode_key(PREFIX, directory)
}

/// Counts a directory that was added to this one (1) or removed from it (-1).
pub fn count(txn: &mut dyn Transaction, directory: InodeId, change: i64) {
    txn.atomic_add(&key(directory), change);
}

/// Removes the count together with its directory.
pub fn clear(txn: &mut dyn Transaction, directory: InodeId) {
    txn.clear(&key(directory));
}

/// Returns the inode with the link count that clients see: the name of the directory, its `.`, and
/// the `..` of each subdirectory. Reads without conflict, and only for directories that have a
/// name.
pub async fn merge(txn: &mut dyn Transaction, mut inode: Inode) -> Result<Inode, MetaError> {
    // With an origin, the number is not known, which programs such as find(1) take 1 for.
    if inode.kind() == FileKind::Directory && inode.nlink > 0 && inode.origin().is_none() {
        let key = key(inode.id);
        let value = txn.get(&key, ReadMode::Snapshot).await?;
        let count = value.map_or(Ok(0), |value| number(&key, &value))?;
        let links = count.saturating_add(LINKS_MIN.into());
        inode.nlink = u32::try_from(links).unwrap_or(u32::MAX);
    }
    Ok(inode)
}

#[cfg(test)]
mod tests {
    use kv::{ConflictSets, KeyRange, Kv, mem::MemKv};
    use types::{
        acl::Acls,
        inode::{InodeData, InodeFlags, Times},
        rare::Rare,
    };

    use super::*;

    #[tokio::test]
    async fn links_are_counted_without_reading_for_conflict() {
        let data = InodeData::Directory {
            parent: InodeId(1),
            layout: None,
        };
        let mut directory = Inode {
            id: InodeId(9),
            uid: 0,
            gid: 0,
            mode: 0o755,
            nlink: 1,
            times: Times::default(),
            acls: Acls::default(),
            flags: InodeFlags::NONE,
            data_set: None,
            data,
            tree: None,
            rare: Rare::NONE,
        };
        let kv = MemKv::new();
        let mut txn = kv.begin();
        assert_eq!(merge(&mut *txn, directory.clone()).await.unwrap().nlink, 2);
        for change in [1, 1, -1] {
            count(&mut *txn, InodeId(9), change);
        }
        assert_eq!(merge(&mut *txn, directory.clone()).await.unwrap().nlink, 3);
        let expected = ConflictSets {
            reads: Vec::new(),
            writes: vec![KeyRange::single(b"DSUB\0\0\0\0\0\0\0\x09")],
        };
        assert_eq!(txn.conflicts(), expected);
        directory.nlink = 0;
        assert_eq!(merge(&mut *txn, directory).await.unwrap().nlink, 0);
    }
}
