//! The records in the key-value store: one file for each kind of key, with its encoding and
//! decoding.
//!
//! The table of keys is in `docs/internals/format/kv.md`. Invariant: only these files build keys of
//! the namespace.

pub mod bootstrap;
pub mod data_set;

pub mod dentry;
pub mod directory_times;
pub mod filesets;
pub mod garbage;
pub mod idempotency;
pub mod inode;
pub mod lacking;
pub mod limit;
pub mod lock;
pub mod object;
pub mod protected;
pub mod record;
pub mod server;
pub mod session;
pub mod subdirectories;
pub mod table;
pub mod upload;
pub mod xattr;

use std::fmt::Write as _;

use kv::{KeyRange, RangeOptions, ReadMode, Transaction};
use types::{
    codec::{self, Versioned},
    id::{InodeId, NodeId},
    inode::{FileKind, Inode, InodeFlags},
};

use self::{server::counters, session::unreported};
use crate::error::MetaError;

/// The ranges of records that are soon removed again. The embedded store keeps them in a tree of
/// their own.
pub fn short_lived() -> Vec<KeyRange> {
    let prefixes = [
        garbage::PREFIX,
        idempotency::PREFIX,
        lock::PREFIX,
        session::PREFIX,
        unreported::PREFIX,
    ];
    prefixes.map(|prefix| KeyRange::prefix(&prefix)).into()
}

/// The ranges whose first records are read again and again, while they are being removed. The
/// embedded store skips the removed ones.
pub fn queues() -> Vec<KeyRange> {
    use filesets::{cloning, past, references, tasks, trash, work};
    let prefixes = [
        cloning::PARTS,
        past::LIST,
        references::SNAPSHOTS,
        tasks::PREFIX,
        trash::NAMES,
        trash::BY_TIME,
        work::PREFIX,
        filesets::slots::FREE.prefix,
    ];
    let ranges = prefixes.iter().map(|prefix| KeyRange::prefix(prefix));
    ranges
        .chain((0..garbage::SHARDS).map(garbage::range))
        .collect()
}

/// The number of inodes whose records are neighbours: files that are created together are often
/// read and removed together.
const NEIGHBOURS: u64 = 64;

/// The key of a record that belongs to one inode. Groups of neighbours are spread over the key
/// space (docs/internals/format/kv.md).
pub fn inode_key(prefix: [u8; 4], inode: InodeId) -> [u8; 12] {
    let (group, place) = (inode.0 / NEIGHBOURS, inode.0 % NEIGHBOURS);
    let [a, b, c, d, e, f, g, h] = group.to_le_bytes();
    let last = h << 6 | u8::try_from(place).expect("below 64");
    let [p, r, s, t] = prefix;
    [p, r, s, t, a, b, c, d, e, f, g, last]
}

/// A key of a fixed length, which is that of its parts.
fn joined<const N: usize>(parts: &[&[u8]]) -> [u8; N] {
    let mut bytes = parts.iter().copied().flatten();
    std::array::from_fn(|_| *bytes.next().expect("the parts fill the key"))
}

/// Splits a key after its prefix into the inode and the rest.
pub fn split_inode_key(prefix: [u8; 4], key: &[u8]) -> Option<(InodeId, &[u8])> {
    let (inode, rest) = key.strip_prefix(&prefix)?.split_first_chunk()?;
    let [a, b, c, d, e, f, g, last] = *inode;
    let group = u64::from_le_bytes([a, b, c, d, e, f, g, last >> 6]);
    let place = u64::from(last) % NEIGHBOURS;
    Some((InodeId(group * NEIGHBOURS + place), rest))
}

/// The keys of the records that complete the inode of a directory.
pub fn content_keys(directory: InodeId) -> [Vec<u8>; 2] {
    [
        directory_times::key(directory).to_vec(),
        subdirectories::key(directory).to_vec(),
    ]
}

/// Completes the inode of a directory with its times and its number of subdirectories, which have
/// records of their own.
pub async fn with_content(txn: &mut dyn Transaction, inode: Inode) -> Result<Inode, MetaError> {
    if inode.kind() != FileKind::Directory {
        return Ok(inode);
    }
    if txn.is_remote() {
        txn.prefetch(Vec::from(content_keys(inode.id)).into())
            .await?;
    }
    merge_content(txn, inode).await
}

/// Like `with_content`, for a caller that has prefetched `content_keys`.
pub async fn merge_content(
    txn: &mut dyn Transaction,
    directory: Inode,
) -> Result<Inode, MetaError> {
    let directory = directory_times::merge(txn, directory).await?;
    subdirectories::merge(txn, directory).await
}

/// Removes an inode and the records that belong to it.
pub async fn forget(
    txn: &mut dyn Transaction,
    node: NodeId,
    inode: &Inode,
) -> Result<(), MetaError> {
    inode::clear(txn, inode.id);
    counters::count(txn, node, -1);
    limit::forget(txn, inode).await?;
    if let Some(parent) = inode
        .parent()
        .filter(|_| inode.flags.contains(InodeFlags::HAS_POLICIES))
    {
        filesets::inner::clear(txn, parent, inode.id);
    }
    if inode.is_protected() {
        // It has got its flags after its tree was removed.
        protected::mark(txn, inode.id, false);
    }
    if inode.has_locks() {
        clear_if_any(txn, lock::range(inode.id)).await?;
    }
    if inode.has_extras() {
        clear_if_any(txn, xattr::range(inode.id)).await?;
        lacking::clear(txn, inode.id).await?;
        if inode.kind() == FileKind::Directory {
            upload::clear(txn, inode.id).await?;
        }
    }
    Ok(())
}

/// Clears a range, which is usually empty.
async fn clear_if_any(txn: &mut dyn Transaction, range: KeyRange) -> Result<(), MetaError> {
    let options = RangeOptions {
        limit: 1,
        reverse: false,
    };
    let page = txn.get_range(range.clone(), options, ReadMode::Snapshot);
    if !page.await?.items.is_empty() {
        txn.clear_range(range);
    }
    Ok(())
}

fn decode<T: Versioned>(key: &[u8], value: &[u8]) -> Result<T, MetaError> {
    codec::decode(value).map_err(|source| MetaError::Corrupt {
        key: printable(key),
        source,
    })
}

/// Formats a key for messages: printable ASCII characters as they are, every other byte as `\xNN`.
fn printable(key: &[u8]) -> String {
    key.iter().fold(String::new(), |mut text, byte| {
        if byte.is_ascii_graphic() {
            text.push(char::from(*byte));
        } else {
            write!(text, "\\x{byte:02x}").expect("writing to a String");
        }
        text
    })
}

/// The error for a key that does not have the format of its kind.
fn bad_key(key: &[u8]) -> MetaError {
    MetaError::Corrupt {
        key: printable(key),
        source: codec::DecodeError::Truncated { length: key.len() },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_of_an_inode_can_be_split_and_neighbours_share_a_prefix() {
        let ids = [0, 1, 63, 64, 258, 1 << 28, u64::MAX - 1, u64::MAX];
        for id in ids.map(InodeId) {
            let key = inode_key(*b"INOD", id);
            assert_eq!(split_inode_key(*b"INOD", &key), Some((id, &b""[..])));
        }
        let group = (64..128).map(|id| inode_key(*b"INOD", InodeId(id)));
        let keys: Vec<_> = group.collect();
        assert!(keys.is_sorted());
        assert!(keys.iter().all(|key| key[..11] == keys[0][..11]));
        assert_eq!(
            inode_key(*b"INOD", InodeId(258)),
            *b"INOD\x04\0\0\0\0\0\0\x02"
        );
    }
}
