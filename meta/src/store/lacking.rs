//! `LACK` + inode id -> the path that a file had when a restore or a check found that some of its
//! chunks were gone. Opening the file for reading fails until an operator accepts the loss or the
//! file is emptied. Its inode has `HAS_EXTRAS` set.
//!
//! For `Loss::PossiblyOutdated`, the key ends with the byte 0. For `Loss::LostInHistory`, it ends
//! with the 8 bytes of `ReferenceHolder::copy`.

use kv::{KeyRange, ReadMode, Transaction};
use types::{
    id::{InodeId, SessionId},
    inode::Inode,
    rpc::meta::{LackingReply, Loss},
};

use super::{bad_key, inode_key, split_inode_key, table::first};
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

/// The session that a marked file has while a mount still tries to store its data (protocol DG15).
pub(crate) const REFUSED_DATA: SessionId = SessionId(1);

/// Refuses to change the content of such a file, because that data would replace the change.
pub(crate) async fn check_no_refused_data(
    txn: &mut dyn Transaction,
    inode: &Inode,
) -> Result<(), MetaError> {
    if inode.has_extras()
        && super::session::load(txn, inode.id, REFUSED_DATA)
            .await?
            .is_some()
        && is_set(txn, inode.id).await?
    {
        return Err(MetaError::DataLost { inode: inode.id });
    }
    Ok(())
}

/// Sets the mark. The caller stores the inode.
pub fn set(txn: &mut dyn Transaction, inode: &mut Inode, path: &[u8]) {
    txn.set(&key(inode.id), shortened(path));
    inode.note_extras();
}

/// Removes the marks of a present file.
pub async fn clear(txn: &mut dyn Transaction, inode: InodeId) -> Result<(), MetaError> {
    let range = KeyRange::new(key(inode).to_vec(), [&key(inode)[..], &[0, 0]].concat());
    for (key, _) in first(txn, range, 2, ReadMode::Snapshot).await? {
        txn.clear(&key);
    }
    Ok(())
}

/// Marks a file as possibly outdated. The caller stores the inode.
pub fn set_outdated(txn: &mut dyn Transaction, inode: &mut Inode, path: &[u8]) {
    txn.set(&[&key(inode.id)[..], &[0]].concat(), shortened(path));
    inode.note_extras();
}

/// Lists a version of a file in a snapshot or in the trash as lost.
pub fn set_in_history(txn: &mut dyn Transaction, inode: InodeId, copy: u64, path: &[u8]) {
    txn.set(
        &[&key(inode)[..], &copy.to_be_bytes()].concat(),
        shortened(path),
    );
}

/// Removes such a version from the list.
pub fn clear_in_history(txn: &mut dyn Transaction, inode: InodeId, copy: u64) {
    txn.clear(&[&key(inode)[..], &copy.to_be_bytes()].concat());
}

fn shortened(path: &[u8]) -> &[u8] {
    &path[..path.len().min(PATH_BYTES_MAX)]
}

/// Decodes a key.
pub(super) fn read(key: &[u8]) -> Result<(InodeId, Loss), MetaError> {
    let (inode, rest) = split_inode_key(PREFIX, key).ok_or_else(|| bad_key(key))?;
    Ok((
        inode,
        match rest {
            [] => Loss::Lost,
            [_] => Loss::PossiblyOutdated,
            _ => Loss::LostInHistory,
        },
    ))
}

/// A page of marked files with their paths, starting after the inode `after`.
pub async fn list(
    txn: &mut dyn Transaction,
    after: Option<InodeId>,
    limit: usize,
) -> Result<LackingReply, MetaError> {
    let mut range = KeyRange::prefix(&PREFIX);
    if let Some(after) = after {
        range.begin = KeyRange::prefix(&key(after)).end;
    }
    let items = first(txn, range, limit, ReadMode::Snapshot).await?;
    let files = items
        .iter()
        .map(|(key, path)| read(key).map(|(inode, loss)| (inode, loss, path.to_vec())));
    Ok(LackingReply {
        files: files.collect::<Result<_, _>>()?,
        more: items.len() == limit,
    })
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
        let LackingReply { files: first, more } = list(&mut *txn, None, 1).await.unwrap();
        assert_eq!(
            (first, more),
            (vec![(InodeId(1), Loss::Lost, b"/a".to_vec())], true)
        );
        let LackingReply { files: rest, more } =
            list(&mut *txn, Some(InodeId(1)), 9).await.unwrap();
        assert_eq!(
            (rest, more),
            (vec![(InodeId(3), Loss::Lost, b"/a".to_vec())], false)
        );
    }
}
