//! `DTIM` + inode id -> when the content of a directory last changed: nanoseconds since 1970,
//! little-endian.
//!
//! This time is not part of the inode, and is raised without being read, so that changes in one
//! directory do not conflict (protocol N1). If the key exists, it is the directory's mtime, and
//! also its ctime unless the ctime of the inode is later. utimensat stores the new time in the
//! inode and clears this key.

use kv::{ReadMode, Transaction};
use types::{
    id::InodeId,
    inode::{FileKind, Inode, signed},
};

use super::{bad_key, inode_key};
use crate::error::MetaError;

pub(crate) const PREFIX: [u8; 4] = *b"DTIM";

/// The key of a directory's times.
pub fn key(directory: InodeId) -> [u8; 12] {
    inode_key(PREFIX, directory)
}

/// Records that the content of a directory changed. The latest of several concurrent times is kept.
pub fn raise(txn: &mut dyn Transaction, directory: InodeId, now_ns: u64) {
    txn.atomic_max(&key(directory), now_ns);
}

/// Removes the time, because the directory is removed or its mtime was stored in the inode.
pub fn clear(txn: &mut dyn Transaction, directory: InodeId) {
    txn.clear(&key(directory));
}

/// Reads the time without conflict.
pub async fn load(txn: &mut dyn Transaction, directory: InodeId) -> Result<Option<u64>, MetaError> {
    let key = key(directory);
    let value = txn.get(&key, ReadMode::Snapshot).await?;
    let bytes = value.map(|it| it.as_ref().try_into().map_err(|_| bad_key(&key)));
    Ok(bytes.transpose()?.map(u64::from_le_bytes))
}

/// Returns the inode with its current times. Reads without conflict, and only for directories.
pub async fn merge(txn: &mut dyn Transaction, mut inode: Inode) -> Result<Inode, MetaError> {
    if inode.kind() != FileKind::Directory {
        return Ok(inode);
    }
    let Some(changed_ns) = load(txn, inode.id).await? else {
        return Ok(inode);
    };
    inode.times.mtime_ns = signed(changed_ns);
    inode.times.ctime_ns = inode.times.ctime_ns.max(changed_ns);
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

    fn directory() -> Inode {
        let data = InodeData::Directory {
            parent: InodeId(1),
            layout: None,
        };
        Inode {
            id: InodeId(9),
            uid: 0,
            gid: 0,
            mode: 0o755,
            nlink: 1,
            times: Times {
                mtime_ns: 50,
                ctime_ns: 80,
                ..Times::default()
            },
            acls: Acls::default(),
            flags: InodeFlags::NONE,
            data_set: None,
            data,
            tree: None,
            rare: Rare::NONE,
        }
    }

    #[tokio::test]
    async fn a_raised_time_is_the_mtime_and_reads_nothing_for_conflict() {
        let kv = MemKv::new();
        let mut txn = kv.begin();
        assert_eq!(merge(&mut *txn, directory()).await, Ok(directory()));
        raise(&mut *txn, InodeId(9), 70);
        raise(&mut *txn, InodeId(9), 60);
        let times = merge(&mut *txn, directory()).await.unwrap().times;
        assert_eq!((times.mtime_ns, times.ctime_ns), (70, 80));
        let expected = ConflictSets {
            reads: Vec::new(),
            writes: vec![KeyRange::single(b"DTIM\0\0\0\0\0\0\0\x09")],
        };
        assert_eq!(txn.conflicts(), expected);
        clear(&mut *txn, InodeId(9));
        assert_eq!(merge(&mut *txn, directory()).await, Ok(directory()));
    }
}
