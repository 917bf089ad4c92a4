//! `INOD` + inode id -> `Inode`.

pub mod tags;
pub mod view;

use kv::{ReadMode, Transaction};
use types::{
    codec,
    id::InodeId,
    inode::{FileKind, Inode, InodeData},
};

use super::{decode, inode_key};
use crate::error::{MetaError, Need};

pub(crate) const PREFIX: [u8; 4] = *b"INOD";

/// The key of an inode.
pub fn key(inode: InodeId) -> [u8; 12] {
    inode_key(PREFIX, inode)
}

/// The inode as it is stored. For a directory this does not include the times of its content
/// (`directory_times`).
///
/// **A read for conflict first saves an inode that a snapshot still needs** (protocol SN5). Each
/// change begins with such a read, so no operation can forget that. It costs nothing outside of
/// filesets.
pub async fn load(
    txn: &mut dyn Transaction,
    inode: InodeId,
    mode: ReadMode,
) -> Result<Option<Inode>, MetaError> {
    let mut found = load_unsaved(txn, inode, mode).await?;
    if let Some(inode) = found
        .as_mut()
        .filter(|it| mode == ReadMode::Serializable && it.has_filesets())
        && Box::pin(super::filesets::past::save_inode(txn, inode)).await?
    {
        store(txn, inode);
    }
    Ok(found)
}

/// Loads an inode without saving it for snapshots. The caller must change nothing that a snapshot
/// shows.
///
/// # Errors
/// InSnapshot for a read for conflict below the top of a snapshot. So nothing can be stored there.
pub async fn load_unsaved(
    txn: &mut dyn Transaction,
    inode: InodeId,
    mode: ReadMode,
) -> Result<Option<Inode>, MetaError> {
    if inode.source().is_some() {
        return match mode {
            ReadMode::Serializable => Err(MetaError::InSnapshot),
            ReadMode::Snapshot => view::load(txn, inode).await,
        };
    }
    let key = key(inode);
    let Some(value) = txn.get(&key, mode).await? else {
        return Ok(None);
    };
    let found: Inode = decode(&key, &value)?;
    found.check_supported()?;
    if found.has_layers()
        && !found
            .layout()
            .is_some_and(|layout| found.stack().is_valid(layout))
    {
        let source = codec::DecodeError::Body {
            reason: "its layers are not valid".to_owned(),
        };
        return Err(MetaError::Corrupt {
            key: super::printable(&key),
            source,
        });
    }
    Ok(Some(found))
}

/// The inode, or the error `Stale` when it does not exist.
pub async fn require(
    txn: &mut dyn Transaction,
    inode: InodeId,
    mode: ReadMode,
) -> Result<Inode, MetaError> {
    let found = load(txn, inode, mode).await?;
    found.ok_or(MetaError::Stale { inode })
}

/// Reads inodes in one round trip before they are loaded one by one. Does nothing for a local
/// store.
pub async fn prefetch(
    txn: &mut dyn Transaction,
    inodes: impl Iterator<Item = InodeId> + Send,
) -> Result<(), MetaError> {
    if txn.is_remote() {
        let keys = inodes.map(|inode| key(inode).to_vec());
        txn.prefetch(Vec::from_iter(keys).into()).await?;
    }
    Ok(())
}

/// The kind of a stored inode. `None` if it is damaged.
pub fn decode_kind(value: &[u8]) -> Option<FileKind> {
    let inode: Inode = codec::decode(value).ok()?;
    Some(inode.kind())
}

/// Writes an inode.
pub fn store(txn: &mut dyn Transaction, inode: &Inode) {
    txn.set(&key(inode.id), &codec::encode(inode));
}

/// Removes an inode.
pub fn clear(txn: &mut dyn Transaction, inode: InodeId) {
    txn.clear(&key(inode));
}

/// Makes the operation run again after an unfinished truncate of the file.
pub(crate) fn check_not_truncating(inode: &Inode) -> Result<(), MetaError> {
    match inode.data {
        InodeData::File {
            truncating: Some(_),
            ..
        } => Err(MetaError::Needs(Need::FinishTruncate(inode.id))),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use kv::{Kv, mem::MemKv};
    use types::{
        acl::Acls,
        inode::{InodeData, InodeFlags, Times},
        rare::Rare,
    };

    use super::*;

    #[test]
    fn the_key_is_the_written_one() {
        assert_eq!(key(InodeId(0x0102)), *b"INOD\x04\0\0\0\0\0\0\x02");
    }

    #[tokio::test]
    async fn what_is_stored_is_loaded() {
        let kv = MemKv::new();
        let inode = Inode {
            id: InodeId(7),
            uid: 1,
            gid: 2,
            mode: 0o644,
            nlink: 1,
            times: Times::default(),
            acls: Acls::default(),
            flags: InodeFlags::NONE,
            data_set: None,
            data: InodeData::Symlink {
                target: b"x".to_vec(),
            },
            tree: None,
            rare: Rare::NONE,
        };
        let mut txn = kv.begin();
        store(&mut *txn, &inode);
        let mode = ReadMode::Serializable;
        assert_eq!(
            load(&mut *txn, inode.id, mode).await,
            Ok(Some(inode.clone()))
        );
        clear(&mut *txn, inode.id);
        let gone = require(&mut *txn, inode.id, mode).await;
        assert_eq!(gone, Err(MetaError::Stale { inode: inode.id }));
        txn.set(&key(inode.id), b"\x09\x00");
        let damaged = load(&mut *txn, inode.id, mode).await;
        assert!(matches!(damaged, Err(MetaError::Corrupt { .. })));
    }
}
