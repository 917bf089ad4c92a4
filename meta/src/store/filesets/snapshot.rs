//! - `SNAP` + fileset + number -> nothing. A snapshot exists as long as a directory has it as its origin (`references`).
//! - `SNUM` -> the number of the last snapshot of the cluster, little-endian.

use kv::{KeyRange, RangeOptions, ReadMode, Transaction};
use serde::{Deserialize, Serialize};
use types::{extension::Tag, fileset::FilesetId, id::InodeId, inode::Inode};

use super::keys::{extension, key_of, split};
use crate::{error::MetaError, store::server::counters};

pub(in crate::store) const PREFIX: [u8; 4] = *b"SNAP";
pub(in crate::store) const COUNTER: [u8; 4] = *b"SNUM";

/// A snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SnapshotId {
    /// Its fileset.
    pub fileset: FilesetId,
    /// It is unique in the cluster. Later snapshots have higher numbers.
    pub number: u64,
}

/// The value of `Tag::SNAPSHOT_TOP`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotTop {
    /// The snapshot that the directory shows.
    pub id: SnapshotId,
    /// See `SnapshotInfo`.
    pub created_ns: u64,
    /// See `SnapshotInfo`.
    pub creator: u32,
    /// See `SnapshotInfo`.
    pub is_scheduled: bool,
}

/// The value of `Tag::ORIGIN`: from where a directory gets its entries (protocol CL2).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The snapshot.
    pub snapshot: SnapshotId,
    /// The directory in it.
    pub directory: InodeId,
    /// In a clone: the names up to this one are filled.
    pub filled: Vec<u8>,
    /// The user and the group that get all files.
    pub owner: Option<(u32, u32)>,
    /// The user who has made the clone. Unless that is root, programs of other users lose their privileges.
    pub creator: u32,
    /// The top of the full clone or of the directory in `.snapshots` that this is a part of (`cloning`).
    pub whole: Option<InodeId>,
    /// Whether the names of one file stay together within `whole`.
    pub keeps_links: bool,
}

impl Origin {
    /// The content of a directory of a snapshot, without any change.
    pub fn new(snapshot: SnapshotId, directory: InodeId) -> Self {
        Self {
            snapshot,
            directory,
            filled: Vec::new(),
            owner: None,
            creator: 0,
            whole: None,
            keeps_links: true,
        }
    }

    /// The origin of a directory.
    pub fn of(directory: &Inode) -> Result<Option<Self>, MetaError> {
        extension(directory, Tag::ORIGIN)
    }

    /// The origin for a copy of a subdirectory. One that was unfilled itself passes its own origin on (protocol CL3).
    pub fn below(&self, subdirectory: &Inode) -> Result<Self, MetaError> {
        let same = Self {
            directory: subdirectory.id,
            filled: Vec::new(),
            ..*self
        };
        Ok(match Self::of(subdirectory)? {
            None => same,
            Some(own) => Self {
                snapshot: own.snapshot,
                directory: own.directory,
                owner: self.owner.or(own.owner),
                creator: if self.creator == 0 {
                    own.creator
                } else {
                    self.creator
                },
                keeps_links: false,
                ..same
            },
        })
    }
}

/// Stores a new snapshot of a fileset.
pub async fn add(txn: &mut dyn Transaction, fileset: FilesetId) -> Result<SnapshotId, MetaError> {
    let last = txn.get(&COUNTER, ReadMode::Serializable).await?;
    let number = last.map_or(Ok(0), |last| counters::number(&COUNTER, &last))? + 1;
    txn.set(&COUNTER, &number.to_le_bytes());
    txn.set(&key_of(PREFIX, &[fileset.0, number]), b"");
    Ok(SnapshotId { fileset, number })
}

/// Removes a snapshot.
pub fn clear(txn: &mut dyn Transaction, id: SnapshotId) {
    txn.clear(&key_of(PREFIX, &[id.fileset.0, id.number]));
}

/// The number of the newest snapshot of a fileset below this number, or 0. Conflicts when that changes.
pub async fn before(
    txn: &mut dyn Transaction,
    fileset: FilesetId,
    number: u64,
) -> Result<u64, MetaError> {
    let mut left = Some(KeyRange::new(
        key_of(PREFIX, &[fileset.0]),
        key_of(PREFIX, &[fileset.0, number]),
    ));
    while let Some(range) = left {
        let options = RangeOptions {
            limit: 1,
            reverse: true,
        };
        let page = txn
            .get_range(range.clone(), options, ReadMode::Serializable)
            .await?;
        if let Some((key, _)) = page.items.first() {
            return Ok(read(key)?.number);
        }
        left = page.rest(&range, true);
    }
    Ok(0)
}

/// Decodes a key.
pub fn read(key: &[u8]) -> Result<SnapshotId, MetaError> {
    let ([fileset, number], _) = split(key)?;
    Ok(SnapshotId {
        fileset: FilesetId(fileset),
        number,
    })
}
