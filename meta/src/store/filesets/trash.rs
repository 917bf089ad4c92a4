//! The trash (protocol TS1).
//!
//! - `TRSH` + directory + name + NUL + inverted time + inode id -> `TrashEntry`. The last removal
//!   of a name comes first.
//! - `TRST` + fileset + time + inode id + `is_last` + the key of the entry -> nothing.
//! - `TRSI` + inode id -> `Saved`, once no session keeps the inode. It has the references of a
//!   present record.
//! - `TRSB` + fileset -> the sum of `TrashEntry::bytes`, little-endian.

use kv::{KeyRange, ReadMode, Transaction};
use serde::{Deserialize, Serialize};
use types::{
    codec::{self, Versioned},
    dentry::Name,
    fileset::{FilesetId, Trashed},
    id::InodeId,
};

use super::{
    keys::{self, first, key_of, name_key, names_after, range_of, split},
    past::Saved,
};
use crate::{
    error::MetaError,
    store::{decode, server::counters},
};

pub(in crate::store) const NAMES: [u8; 4] = *b"TRSH";
pub(in crate::store) const BY_TIME: [u8; 4] = *b"TRST";
pub(in crate::store) const INODES: [u8; 4] = *b"TRSI";
pub(in crate::store) const BYTES: [u8; 4] = *b"TRSB";

/// One removal of a name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrashEntry {
    /// The fileset whose time counts.
    pub fileset: FilesetId,
    /// The directory of the name.
    pub directory: InodeId,
    /// What the name has led to.
    pub inode: InodeId,
    /// It was the last name, so this entry keeps the inode.
    pub is_last: bool,
    /// The owners of the inode and of the directory at that time.
    pub owners: [u32; 2],
    /// The tree of the directory at that time.
    pub tree: Option<InodeId>,
    /// The data that it keeps.
    pub bytes: u64,
    /// What users see.
    pub shown: Trashed,
}

impl Versioned for TrashEntry {
    const VERSION: u16 = 1;
}

impl TrashEntry {
    fn keys(&self) -> [Vec<u8>; 2] {
        let time = self.shown.removed_ns;
        let key = name_key(
            NAMES,
            Name::new(self.directory, &self.shown.name),
            &[!time, self.inode.0],
        );
        [
            [
                &key_of(
                    BY_TIME,
                    &[self.fileset.0, time, self.inode.0, self.is_last.into()],
                )[..],
                &key,
            ]
            .concat(),
            key,
        ]
    }

    /// Writes the entry.
    pub fn store(&self, txn: &mut dyn Transaction) {
        let [by_time, key] = self.keys();
        txn.set(&by_time, b"");
        txn.set(&key, &codec::encode(self));
        txn.atomic_add(&key_of(BYTES, &[self.fileset.0]), self.bytes.cast_signed());
    }

    /// Removes the entry. Conflicts when another transaction does so too.
    pub fn clear(&self, txn: &mut dyn Transaction) {
        for key in self.keys() {
            txn.add_read_conflict(KeyRange::single(&key));
            txn.clear(&key);
        }
        txn.atomic_add(
            &key_of(BYTES, &[self.fileset.0]),
            self.bytes.wrapping_neg().cast_signed(),
        );
    }
}

async fn entries(
    txn: &mut dyn Transaction,
    range: KeyRange,
    limit: usize,
) -> Result<Vec<TrashEntry>, MetaError> {
    let items = first(txn, range, limit, ReadMode::Snapshot).await?;
    items
        .iter()
        .map(|(key, value)| decode(key, value))
        .collect()
}

/// Up to `limit` removals of a name, the last one first.
pub async fn of_name(
    txn: &mut dyn Transaction,
    name: Name<'_>,
    limit: usize,
) -> Result<Vec<TrashEntry>, MetaError> {
    entries(txn, KeyRange::prefix(&name_key(NAMES, name, &[])), limit).await
}

/// Up to `limit` entries of a directory whose names follow this one.
pub async fn list(
    txn: &mut dyn Transaction,
    last: Name<'_>,
    limit: usize,
) -> Result<Vec<TrashEntry>, MetaError> {
    entries(txn, names_after(NAMES, last), limit).await
}

/// The oldest entries of a fileset.
pub async fn oldest(
    txn: &mut dyn Transaction,
    fileset: FilesetId,
    limit: usize,
) -> Result<Vec<TrashEntry>, MetaError> {
    let items = first(
        txn,
        range_of(BY_TIME, &[fileset.0]),
        limit,
        ReadMode::Snapshot,
    )
    .await?;
    let keys = items.iter().map(|(key, _)| Ok(split::<4>(key)?.1.to_vec()));
    let keys = keys.collect::<Result<Vec<_>, MetaError>>()?;
    txn.prefetch(keys.clone().into()).await?;
    let mut found = Vec::new();
    for key in keys {
        found.extend(keys::load::<TrashEntry>(txn, &key, ReadMode::Snapshot).await?);
    }
    Ok(found)
}

/// The entry that has taken the last name of an inode at this time.
pub async fn of_removal(
    txn: &mut dyn Transaction,
    fileset: FilesetId,
    removed_ns: u64,
    inode: InodeId,
) -> Result<Option<TrashEntry>, MetaError> {
    let range = range_of(BY_TIME, &[fileset.0, removed_ns, inode.0, true.into()]);
    match first(txn, range, 1, ReadMode::Snapshot).await?.first() {
        Some((key, _)) => keys::load(txn, split::<4>(key)?.1, ReadMode::Serializable).await,
        None => Ok(None),
    }
}

/// The data in the trash of a fileset.
pub async fn bytes(txn: &mut dyn Transaction, fileset: FilesetId) -> Result<u64, MetaError> {
    let key = key_of(BYTES, &[fileset.0]);
    let value = txn.get(&key, ReadMode::Snapshot).await?;
    value.map_or(Ok(0), |value| counters::number(&key, &value))
}

/// Removes the counter of a fileset that has no entries. Conflicts when one is added.
pub fn clear_bytes(txn: &mut dyn Transaction, fileset: FilesetId) {
    txn.add_read_conflict(range_of(BY_TIME, &[fileset.0]));
    txn.clear(&key_of(BYTES, &[fileset.0]));
}

/// An inode in the trash.
pub async fn load_inode(
    txn: &mut dyn Transaction,
    inode: InodeId,
) -> Result<Option<Saved>, MetaError> {
    keys::load(txn, &key_of(INODES, &[inode.0]), ReadMode::Serializable).await
}

/// Writes such an inode.
pub fn store_inode(txn: &mut dyn Transaction, saved: &Saved) {
    txn.set(&key_of(INODES, &[saved.inode.id.0]), &codec::encode(saved));
}

/// Removes it.
pub fn clear_inode(txn: &mut dyn Transaction, inode: InodeId) {
    txn.clear(&key_of(INODES, &[inode.0]));
}
