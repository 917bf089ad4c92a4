//! Full clones that have no name yet, claims that are being filled, and the hard links in both
//! (protocol CL6, KU26).
//!
//! - `CLON` + top -> `Cloning`.
//! - `CLNP` + top + kind + inode id -> see `Part`.

use kv::{ReadMode, Transaction};
use serde::{Deserialize, Serialize};
use types::{codec::Versioned, id::InodeId, inode::Inode};

use super::keys::{key_of, range_of, split};
use crate::{
    error::MetaError,
    store::table::{Table, first},
};

pub(in crate::store) const PREFIX: [u8; 4] = *b"CLON";
/// The full clones that are under way, by their tops.
pub const CLONINGS: Table<InodeId, Cloning> = Table::new(PREFIX);
pub(in crate::store) const PARTS: [u8; 4] = *b"CLNP";

/// A clone under way.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cloning {
    /// The directory in which it gets its name.
    pub parent: InodeId,
    /// That name.
    pub name: Vec<u8>,
    /// The user who makes it.
    pub creator: u32,
    /// The names that were filled so far.
    pub names: u64,
    /// When its last step was made, in nanoseconds since 1970.
    pub alive_ns: u64,
}

impl Versioned for Cloning {
    const VERSION: u16 = 1;
}

/// The kinds of the other records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// A directory of the clone that is not filled yet. The value is empty.
    Unfilled = 0,
    /// A file of the snapshot that has several names. The value is the id of its copy,
    /// little-endian.
    Linked = 1,
    /// The top itself, if it is a claim. A claim has its name while it is filled, so it has no
    /// `Cloning`, and its directories are those of a lazy clone. The value is empty.
    Claim = 2,
}

/// Removes all records of a top.
pub fn clear(txn: &mut dyn Transaction, top: InodeId) {
    CLONINGS.clear(txn, top);
    txn.clear_range(range_of(PARTS, &[top.0]));
}

/// Writes or removes a part.
pub fn set_part(
    txn: &mut dyn Transaction,
    top: InodeId,
    part: Part,
    inode: InodeId,
    value: Option<&[u8]>,
) {
    let key = key_of(PARTS, &[top.0, part as u64, inode.0]);
    match value {
        Some(value) => txn.set(&key, value),
        None => txn.clear(&key),
    }
}

/// The first directories of a full clone that are not filled yet.
pub async fn list_unfilled(
    txn: &mut dyn Transaction,
    top: InodeId,
    limit: usize,
) -> Result<Vec<InodeId>, MetaError> {
    let range = range_of(PARTS, &[top.0, Part::Unfilled as u64]);
    let items = first(txn, range, limit, ReadMode::Serializable).await?;
    items
        .iter()
        .map(|(key, _)| Ok(InodeId(split::<3>(key)?.0[2])))
        .collect()
}

/// The top of the claim in which a directory lies, if that is a clone that is not filled yet.
pub async fn unfilled_claim(
    txn: &mut dyn Transaction,
    directory: &Inode,
) -> Result<Option<InodeId>, MetaError> {
    let Some(top) = directory.tree else {
        return Ok(None);
    };
    let key = key_of(PARTS, &[top.0, Part::Claim as u64, top.0]);
    Ok(txn.get(&key, ReadMode::Serializable).await?.map(|_| top))
}

/// The copy of a file that has several names.
pub async fn copy_of(
    txn: &mut dyn Transaction,
    top: InodeId,
    file: InodeId,
) -> Result<Option<InodeId>, MetaError> {
    let key = key_of(PARTS, &[top.0, Part::Linked as u64, file.0]);
    let value = txn.get(&key, ReadMode::Serializable).await?;
    value
        .map(|value| crate::store::server::counters::number(&key, &value).map(InodeId))
        .transpose()
}
