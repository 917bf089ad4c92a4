//! `LOCK` + inode id + client id (big-endian) + owner (big-endian) -> `OwnedLocks`: advisory locks
//! on ranges of a file.

use kv::{KeyRange, RangeOptions, ReadMode, Transaction};
use types::{
    codec,
    id::{ClientId, InodeId, LockOwner},
    lock::{FileLock, MANAGER, OwnedLocks},
};

use super::{bad_key, decode, inode_key, split_inode_key};
use crate::error::MetaError;

pub(crate) const PREFIX: [u8; 4] = *b"LOCK";

/// The key of a number that changes whenever a client renews its locks (protocol HM4).
pub(crate) const RENEWALS: [u8; 4] = *b"LKRN";

/// The owner of locks on a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockHolder {
    /// The file.
    pub inode: InodeId,
    /// The client.
    pub client: ClientId,
    /// The owner's number at the client.
    pub owner: LockOwner,
}

impl LockHolder {
    /// The key of its locks.
    pub fn key(&self) -> Vec<u8> {
        let mut key = inode_key(PREFIX, self.inode).to_vec();
        key.extend_from_slice(&self.client.0.to_be_bytes());
        key.extend_from_slice(&self.owner.0.to_be_bytes());
        key
    }

    /// Decodes a key.
    pub fn of(key: &[u8]) -> Result<Self, MetaError> {
        let parse = || {
            let (inode, rest) = split_inode_key(PREFIX, key)?;
            let (client, owner) = rest.split_first_chunk::<16>()?;
            Some(Self {
                inode,
                client: ClientId(u128::from_be_bytes(*client)),
                owner: LockOwner(u64::from_be_bytes(owner.try_into().ok()?)),
            })
        };
        parse().ok_or_else(|| bad_key(key))
    }
}

/// All locks on a file.
pub fn range(inode: InodeId) -> KeyRange {
    KeyRange::prefix(&inode_key(PREFIX, inode))
}

/// All locks on all files.
pub fn range_of_all() -> KeyRange {
    KeyRange::prefix(&PREFIX)
}

/// The locks of one holder.
pub async fn load(txn: &mut dyn Transaction, holder: LockHolder) -> Result<OwnedLocks, MetaError> {
    let key = holder.key();
    let value = txn.get(&key, ReadMode::Serializable).await?;
    value.map_or_else(|| Ok(OwnedLocks::default()), |value| decode(&key, &value))
}

/// Whether a file has a lock. Conflicts when that changes.
pub async fn any(txn: &mut dyn Transaction, inode: InodeId) -> Result<bool, MetaError> {
    let options = RangeOptions {
        limit: 1,
        reverse: false,
    };
    let page = txn.get_range(range(inode), options, ReadMode::Serializable);
    Ok(!page.await?.items.is_empty())
}

/// Stores the locks of a holder, and removes the key when there are none.
pub fn store(txn: &mut dyn Transaction, holder: LockHolder, locks: &OwnedLocks) {
    match locks.ranges() {
        [] => txn.clear(&holder.key()),
        [..] => txn.set(&holder.key(), &codec::encode(locks)),
    }
}

/// Keeps a server from releasing these locks on the grounds of what it has read before. Returns
/// those that are gone.
pub async fn renew(
    txn: &mut dyn Transaction,
    client: ClientId,
    locks: &[(InodeId, LockOwner)],
) -> Result<Vec<(InodeId, LockOwner)>, MetaError> {
    let mut gone = Vec::new();
    for &(inode, owner) in locks {
        if load(txn, LockHolder { inode, client, owner }).await?.ranges().is_empty()
// The locks of a removed file protect nothing.
&& txn.get(&super::inode::key(inode), ReadMode::Snapshot).await?.is_some()
        {
            gone.push((inode, owner));
        }
    }
    if gone.len() < locks.len() {
        txn.atomic_add(&RENEWALS, 1);
    }
    Ok(gone)
}

/// The first lock of another holder that conflicts with `lock`, and its holder. A client that
/// manages the locks of the file does not conflict with itself.
pub async fn in_the_way(
    txn: &mut dyn Transaction,
    holder: LockHolder,
    lock: &FileLock,
    mode: ReadMode,
) -> Result<Option<(LockHolder, FileLock)>, MetaError> {
    let mut left = Some(range(holder.inode));
    while let Some(range) = left {
        let page = txn.get_range(range.clone(), RangeOptions::default(), mode);
        let page = page.await?;
        for (key, value) in &page.items {
            let other = LockHolder::of(key)?;
            let manages = other.owner == MANAGER || holder.owner == MANAGER;
            if other == holder || manages && other.client == holder.client {
                continue;
            }
            let held: OwnedLocks = decode(key, value)?;
            let found = held.ranges().iter().find(|held| held.conflicts(lock));
            if let Some(found) = found {
                return Ok(Some((other, *found)));
            }
        }
        left = page.rest(&range, false);
    }
    Ok(None)
}
