//! `XATR` + inode id + name -> the unmodified value of an extended attribute. Attributes are not
//! part of the inode, because they are rarely read together with it, and can be larger than
//! everything else in it.
//!
//! The functions here read without conflict. Every transaction that changes attributes also reads
//! the inode for conflict and writes it.

use kv::{KeyRange, ReadMode, Transaction};
use types::{id::InodeId, inode::Inode, rpc::meta::XattrMode};

use super::{bad_key, inode_key, split_inode_key};
use crate::error::MetaError;

pub(crate) const PREFIX: [u8; 4] = *b"XATR";

/// Programs with this attribute run with additional capabilities (capabilities(7)). It is removed
/// when the content or the owner changes.
pub(crate) const CAPABILITY: &[u8] = b"security.capability";

/// The key of an attribute.
pub fn key(inode: InodeId, name: &[u8]) -> Vec<u8> {
    let mut key = inode_key(PREFIX, inode).to_vec();
    key.extend_from_slice(name);
    key
}

/// All attributes of an inode.
pub fn range(inode: InodeId) -> KeyRange {
    KeyRange::prefix(&inode_key(PREFIX, inode))
}

/// The value of an attribute.
pub async fn load(
    txn: &mut dyn Transaction,
    inode: InodeId,
    name: &[u8],
) -> Result<Option<Vec<u8>>, MetaError> {
    let value = txn.get(&key(inode, name), ReadMode::Snapshot).await?;
    Ok(value.map(|value| value.to_vec()))
}

/// All attributes in byte order of their names, with the lengths of their values.
pub async fn list(
    txn: &mut dyn Transaction,
    inode: InodeId,
) -> Result<Vec<(Vec<u8>, usize)>, MetaError> {
    let all = all(txn, inode).await?;
    Ok(all
        .into_iter()
        .map(|(name, value)| (name, value.len()))
        .collect())
}

/// All attributes in byte order of their names, with their values.
pub async fn all(
    txn: &mut dyn Transaction,
    inode: InodeId,
) -> Result<Vec<(Vec<u8>, Vec<u8>)>, MetaError> {
    let items = kv::read_all(txn, range(inode), ReadMode::Snapshot).await?;
    let split = |(key, value): &(bytes::Bytes, bytes::Bytes)| {
        let (_inode, name) = split_inode_key(PREFIX, key).ok_or_else(|| bad_key(key))?;
        Ok((name.to_vec(), value.to_vec()))
    };
    items.iter().map(split).collect()
}

/// Writes an attribute.
pub fn store(txn: &mut dyn Transaction, inode: InodeId, name: &[u8], value: &[u8]) {
    txn.set(&key(inode, name), value);
}

/// Removes an attribute.
pub fn clear(txn: &mut dyn Transaction, inode: InodeId, name: &[u8]) {
    txn.clear(&key(inode, name));
}

/// Removes a file's additional capabilities after its content or owner has changed.
pub async fn drop_capability(txn: &mut dyn Transaction, inode: &Inode) -> Result<(), MetaError> {
    if inode.has_extras() && load(txn, inode.id, CAPABILITY).await?.is_some() {
        clear(txn, inode.id, CAPABILITY);
    }
    Ok(())
}

/// The most bytes of all attributes of an inode together (protocol N9). It is also the longest list
/// of names that listxattr(2) can return.
const TOTAL_MAX: usize = 64 << 10;

/// What an attribute counts besides its name and its value, as in ext4. This covers the rest of its
/// key. In a list, it covers the NUL after its name, and leaves space for the names of the ACLs.
const OVERHEAD_BYTES: usize = 16;

/// Stores an attribute that is no ACL. The caller checks the permission.
pub(crate) async fn set(
    txn: &mut dyn Transaction,
    inode: InodeId,
    name: &[u8],
    value: &[u8],
    mode: XattrMode,
) -> Result<(), MetaError> {
    let there = list(txn, inode).await?;
    let old = there.iter().find(|(other, _)| other == name);
    check_mode(mode, inode, old.is_some())?;
    let size = |name: &[u8], length: usize| OVERHEAD_BYTES + name.len() + length;
    let before: usize = there.iter().map(|(name, length)| size(name, *length)).sum();
    let after = before - old.map_or(0, |(_, length)| size(name, *length)) + size(name, value.len());
    // An inode of release 0.3.0 can be above the limit. It can still change without growing.
    if after > TOTAL_MAX.max(before) {
        return Err(MetaError::AttributesFull { inode });
    }
    store(txn, inode, name, value);
    Ok(())
}

/// Refuses to create an attribute that exists, or to replace one that does not.
pub(crate) fn check_mode(mode: XattrMode, inode: InodeId, exists: bool) -> Result<(), MetaError> {
    match mode {
        XattrMode::Create if exists => Err(MetaError::AttributeExists { inode }),
        XattrMode::Replace if !exists => Err(MetaError::NoAttribute { inode }),
        XattrMode::Any | XattrMode::Create | XattrMode::Replace => Ok(()),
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
    use crate::store;

    #[tokio::test]
    async fn attributes_belong_to_one_inode() {
        assert_eq!(key(InodeId(1), b"user.a"), b"XATR\0\0\0\0\0\0\0\x01user.a");
        let kv = MemKv::new();
        let mut txn = kv.begin();
        let (one, other) = (InodeId(5), InodeId(6));
        store(&mut *txn, one, b"user.b", b"12");
        store(&mut *txn, one, CAPABILITY, b"");
        store(&mut *txn, other, b"user.a", b"1");
        let listed = list(&mut *txn, one).await.unwrap();
        assert_eq!(listed, [(CAPABILITY.to_vec(), 0), (b"user.b".to_vec(), 2)]);
        let inode = Inode {
            id: one,
            uid: 0,
            gid: 0,
            mode: 0o755,
            nlink: 0,
            times: Times::default(),
            acls: Acls::default(),
            flags: InodeFlags::HAS_EXTRAS,
            data_set: None,
            data: InodeData::Symlink { target: Vec::new() },
            tree: None,
            rare: Rare::NONE,
        };
        drop_capability(&mut *txn, &inode).await.unwrap();
        assert_eq!(load(&mut *txn, one, CAPABILITY).await, Ok(None));
        store::forget(&mut *txn, types::id::NodeId(1), &inode)
            .await
            .unwrap();
        assert_eq!(list(&mut *txn, one).await, Ok(Vec::new()));
        assert_eq!(list(&mut *txn, other).await.unwrap().len(), 1);
    }
}
