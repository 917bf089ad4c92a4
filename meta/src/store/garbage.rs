//! `GCQU` + shard + time (big-endian) + inode id (big-endian) + kind -> work for the garbage
//! collector, which a transaction could not do itself (protocol N6, L5). Entries of a shard are
//! ordered by time. For a removed file the value is its layout, because its inode is gone.
//! Otherwise the value is empty.

use std::collections::BTreeSet;

use common::collect::CollectTree as _;
use kv::{KeyRange, Kv, RangeOptions, ReadMode, Transaction, key};
use types::{codec, id::InodeId, layout::Layout};

use super::{bad_key, decode};
use crate::error::MetaError;

pub(super) const PREFIX: [u8; 4] = *b"GCQU";

/// The number of shards of the queue. Each shard belongs to one metadata server at a time
/// (protocol N7).
pub const SHARDS: u8 = 16;

/// The kind of work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Garbage {
    /// The inode had no names and no sessions left, and was removed. Remove its chunks.
    Remove = 0,
    /// A truncate was started. Finish it if that has not been done yet.
    Truncate = 1,
    /// A directory was detached with everything in it. Remove the content, then the directory.
    Tree = 2,
    /// A layer has lost its last reference. Retire it, and remove its chunks (protocol LY8).
    Layer = 3,
}

impl Garbage {
    fn from_number(number: u8) -> Option<Self> {
        [Self::Remove, Self::Truncate, Self::Tree, Self::Layer]
            .into_iter()
            .find(|garbage| *garbage as u8 == number)
    }
}

/// An entry of the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Entry {
    /// When the entry was queued, in nanoseconds since 1970. It serves for ordering and grace
    /// periods only. Correctness does not depend on it.
    pub queued_ns: u64,
    /// The inode.
    pub inode: InodeId,
    /// What to do with it.
    pub garbage: Garbage,
}

impl Entry {
    /// The key of the entry.
    pub fn key(self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(32);
        bytes.extend(PREFIX);
        bytes.push(shard_of(self.inode));
        key::push_u64(&mut bytes, self.queued_ns);
        key::push_u64(&mut bytes, self.inode.0);
        bytes.push(self.garbage as u8);
        bytes
    }
}

fn shard_of(inode: InodeId) -> u8 {
    u8::try_from(inode.0 % u64::from(SHARDS)).expect("a remainder of a u8")
}

/// All entries of a shard.
pub fn range(shard: u8) -> KeyRange {
    let [a, b, c, d] = PREFIX;
    KeyRange::prefix(&[a, b, c, d, shard])
}

/// Removes from `inodes` those whose inode has an entry in the queue. Each page is read in a
/// transaction of its own, because the queue can be long.
pub async fn leave_out(kv: &dyn Kv, inodes: &mut BTreeSet<InodeId>) -> Result<(), MetaError> {
    let shards: BTreeSet<u8> = inodes.iter().copied().map(shard_of).collect_tree();
    for shard in shards {
        let mut left = Some(range(shard));
        while let Some(range) = left {
            let mut txn = kv.begin();
            let page = txn.get_range(range.clone(), RangeOptions::default(), ReadMode::Snapshot);
            let page = page.await?;
            for (key, _) in &page.items {
                inodes.remove(&read(key)?.inode);
            }
            left = page.rest(&range, false);
        }
    }
    Ok(())
}

/// Queues an entry.
pub fn store(txn: &mut dyn Transaction, entry: Entry) {
    txn.set(&entry.key(), b"");
}

/// Queues the removal of a file's chunks.
pub fn store_removed(txn: &mut dyn Transaction, entry: Entry, layout: &Layout) {
    txn.set(&entry.key(), &codec::encode(layout));
}

/// Removes an entry from the queue.
pub fn clear(txn: &mut dyn Transaction, entry: Entry) {
    txn.clear(&entry.key());
}

/// Decodes a key of the queue.
pub fn read(bytes: &[u8]) -> Result<Entry, MetaError> {
    parse(bytes).ok_or_else(|| bad_key(bytes))
}

/// Decodes the layout of a removed file.
pub fn layout_of(entry: Entry, value: &[u8]) -> Result<Layout, MetaError> {
    decode(&entry.key(), value)
}

/// Decodes the key of an entry. `None` if it is not valid.
pub(crate) fn parse(bytes: &[u8]) -> Option<Entry> {
    let (_shard, rest) = bytes.strip_prefix(&PREFIX)?.split_first()?;
    let (queued_ns, rest) = key::split_u64(rest)?;
    let (inode, rest) = key::split_u64(rest)?;
    let [garbage] = rest else {
        return None;
    };
    Some(Entry {
        queued_ns,
        inode: InodeId(inode),
        garbage: Garbage::from_number(*garbage)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_survive_their_keys_and_keep_their_order() {
        let entry = |queued_ns, inode, garbage| Entry {
            queued_ns,
            inode: InodeId(inode),
            garbage,
        };
        let early = entry(255, 32, Garbage::Truncate);
        let late = entry(256, 16, Garbage::Remove);
        assert!(early.key() < late.key());
        for entry in [early, late] {
            assert_eq!(read(&entry.key()), Ok(entry));
        }
        assert!(range(0).contains(&late.key()) && !range(1).contains(&late.key()));
        assert!(read(&late.key()[..21]).is_err());
        let mut unknown = late.key();
        unknown[21] = 7;
        assert!(read(&unknown).is_err());
        assert_eq!(
            early.key(),
            b"GCQU\0\0\0\0\0\0\0\0\xff\0\0\0\0\0\0\0\x20\x01"
        );
    }
}
