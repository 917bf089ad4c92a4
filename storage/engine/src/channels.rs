//! Exactly-once updates (protocol W2): for each target, the result of the last update of each
//! client channel.
//!
//! The record of a chunk only names the update that made its last version. This table keeps the
//! last update of every channel, even when other clients have written the chunk since. An entry is
//! added when its version is committed. The log needs no entry of its own for this, because the
//! version that a `Commit` refers to carries the tag. So a replay of the log builds the same table.
//!
//! The size of the table is limited. When it is full, the half that was committed the longest ago
//! is removed from memory and from the store.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use types::{
    checksum::Checksum,
    chunk::{ChunkId, UpdateTag},
    codec::{self, DecodeError, Versioned},
    id::{ChannelId, ClientId, TargetId},
    rpc::storage::{ChannelDone, UpdateDone},
    version::{ChainVersion, ChunkVersion},
};

use crate::stored::StoredHead;

/// The maximum number of channels of one target: 32 clients with 1,024 concurrent updates each, or
/// 512 clients with 64 of them. With more channels, an entry may be removed while its client
/// can still retry the update, and that retry is refused (protocol W15). An entry takes about 150
/// bytes.
pub(crate) const CHANNELS_MAX: usize = 32_768;
/// No target ever commits this many versions. Because of this limit, the number that follows cannot
/// overflow.
const ORDER_MAX: u64 = 1 << 62;

/// Identifies a channel of a client at a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ChannelKey {
    pub(crate) target: TargetId,
    pub(crate) client: ClientId,
    pub(crate) channel: ChannelId,
}

/// The encoding of an update's result on disk. The order of fields is the format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredDone {
    pub(crate) tag: UpdateTag,
    pub(crate) chunk: ChunkId,
    pub(crate) version: ChunkVersion,
    pub(crate) chain_version: ChainVersion,
    pub(crate) length: u32,
    pub(crate) checksum: Checksum,
}

/// The encoding of an entry of the table on disk. The order of fields is the format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredChannel {
    /// Increases with each entry that is added to the table, so that the oldest entries can be
    /// found.
    order: u64,
    done: StoredDone,
}

impl Versioned for StoredChannel {
    const VERSION: u16 = 1;
}

impl StoredDone {
    /// The result to keep for the channel when this version is committed; `None` for a version
    /// without a tag.
    pub(crate) fn of(chunk: ChunkId, head: &StoredHead) -> Option<Self> {
        Some(Self {
            tag: head.tag?,
            chunk,
            version: head.version,
            chain_version: head.chain_version,
            length: head.length,
            checksum: head.checksum,
        })
    }
}

impl From<&ChannelDone> for StoredDone {
    fn from(channel: &ChannelDone) -> Self {
        let done = &channel.done;
        Self {
            tag: channel.tag,
            chunk: channel.chunk,
            version: done.commit_version,
            chain_version: done.chain_version,
            length: done.length,
            checksum: done.checksum,
        }
    }
}

impl From<StoredDone> for ChannelDone {
    fn from(stored: StoredDone) -> Self {
        Self {
            tag: stored.tag,
            chunk: stored.chunk,
            done: UpdateDone {
                length: stored.length,
                commit_version: stored.version,
                chain_version: stored.chain_version,
                checksum: stored.checksum,
            },
        }
    }
}

/// Decodes an entry of the store.
///
/// # Errors
/// When the bytes are not a valid entry, or belong to another channel than the key.
pub(crate) fn decode_channel(key: ChannelKey, bytes: &[u8]) -> Result<StoredChannel, DecodeError> {
    let stored: StoredChannel = codec::decode(bytes)?;
    let tag = stored.done.tag;
    if (tag.client, tag.channel) != (key.client, key.channel) || stored.order > ORDER_MAX {
        let reason = format!("{stored:?} does not fit its key or is out of range");
        return Err(DecodeError::Body { reason });
    }
    Ok(stored)
}

/// The channels of one target.
#[derive(Debug, Default)]
pub(crate) struct ChannelTable {
    entries: BTreeMap<(ClientId, ChannelId), StoredChannel>,
    next_order: u64,
}

impl ChannelTable {
    /// Adds an entry of the store unchanged.
    pub(crate) fn restore(&mut self, stored: StoredChannel) {
        let tag = stored.done.tag;
        self.next_order = self.next_order.max(stored.order + 1);
        self.entries.insert((tag.client, tag.channel), stored);
    }

    /// Adds the result of an update, unless a later update of the channel is known. Calls `changed`
    /// for the channels whose entries have changed: its own, and those that were removed because
    /// the table was full.
    pub(crate) fn put(
        &mut self,
        done: StoredDone,
        mut changed: impl FnMut((ClientId, ChannelId), Option<StoredChannel>),
    ) {
        let key = (done.tag.client, done.tag.channel);
        let order = self.next_order;
        let new = StoredChannel { order, done };
        let stored = self.entries.entry(key).or_insert(new);
        if stored.done.tag.seq > done.tag.seq {
            return;
        }
        (*stored, self.next_order) = (new, order + 1);
        changed(key, Some(new));
        if self.entries.len() > CHANNELS_MAX {
            for forgotten in self.forget_older_half() {
                changed(forgotten, None);
            }
        }
    }

    fn forget_older_half(&mut self) -> Vec<(ClientId, ChannelId)> {
        let mut orders: Vec<u64> = self.entries.values().map(|entry| entry.order).collect();
        orders.sort_unstable();
        let first_kept = orders[orders.len() / 2];
        let older = |stored: &StoredChannel| stored.order < first_kept;
        let entries = self.entries.iter();
        let forgotten: Vec<_> = entries
            .filter(|(_, stored)| older(stored))
            .map(|(&key, _)| key)
            .collect();
        self.entries.retain(|_, stored| !older(stored));
        forgotten
    }

    /// Removes all entries and returns their channels.
    pub(crate) fn clear(&mut self) -> Vec<(ClientId, ChannelId)> {
        std::mem::take(&mut self.entries).into_keys().collect()
    }

    pub(crate) fn get(&self, client: ClientId, channel: ChannelId) -> Option<StoredChannel> {
        self.entries.get(&(client, channel)).copied()
    }

    /// Whether entries may have been removed, here or in the table from which this one was adopted.
    /// More than half of a full table always stays.
    pub(crate) fn may_have_forgotten(&self) -> bool {
        self.entries.len() > CHANNELS_MAX / 2
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// All entries, oldest commit first. Adding them in this order to an empty table makes that
    /// table remove the same entries when it is full.
    pub(crate) fn in_order(&self) -> Vec<ChannelDone> {
        let mut entries: Vec<&StoredChannel> = self.entries.values().collect();
        entries.sort_unstable_by_key(|stored| stored.order);
        entries
            .into_iter()
            .map(|stored| stored.done.into())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use types::id::{ChannelSeq, InodeId};

    use super::*;

    fn done(client: u32, seq: u64) -> StoredDone {
        StoredDone {
            tag: UpdateTag {
                client: ClientId(u128::from(client)),
                channel: ChannelId(2),
                seq: ChannelSeq(seq),
            },
            chunk: ChunkId {
                inode: InodeId(300),
                index: 4,
            },
            version: ChunkVersion(7),
            chain_version: ChainVersion(3),
            length: 10_000,
            checksum: Checksum(1),
        }
    }

    /// Returns the channels that have changed.
    fn put(table: &mut ChannelTable, done: StoredDone) -> Vec<(ClientId, ChannelId)> {
        let mut changed = Vec::new();
        table.put(done, |channel, _| changed.push(channel));
        changed
    }

    /// These bytes are drawn in docs/internals/format/disk.md. Changing them means a new format
    /// version.
    #[test]
    fn the_bytes_of_a_channel() {
        let stored = StoredChannel {
            order: 9,
            done: done(5, 300),
        };
        #[rustfmt::skip]
        let expected = [
            1, 0,                        // version of the encoding
            9,                           // order
            5, 2, 0xac, 0x02,            // tag: client 5, channel 2, seq 300
            0xac, 0x02, 4,               // chunk: inode 300, index 4
            7, 3, 0x90, 0x4e, 1,         // version, chain version, length 10000, checksum
        ];
        assert_eq!(codec::encode(&stored), expected);
        let key = ChannelKey {
            target: TargetId(1),
            client: ClientId(5),
            channel: ChannelId(2),
        };
        assert_eq!(decode_channel(key, &expected), Ok(stored));
        let other = ChannelKey {
            channel: ChannelId(3),
            ..key
        };
        assert!(decode_channel(other, &expected).is_err());
        let order = u64::MAX;
        let absurd = codec::encode(&StoredChannel { order, ..stored });
        assert!(decode_channel(key, &absurd).is_err());
        for end in 0..expected.len() {
            assert!(decode_channel(key, &expected[..end]).is_err());
        }
    }

    #[test]
    fn a_channel_never_goes_back() {
        let mut table = ChannelTable::default();
        assert_eq!(put(&mut table, done(1, 5)).len(), 1);
        assert_eq!(put(&mut table, done(1, 4)), []);
        assert_eq!(table.in_order(), [done(1, 5).into()]);
        assert_eq!(put(&mut table, done(1, 5)).len(), 1);
        assert_eq!(put(&mut table, done(1, 6)).len(), 1);
        assert_eq!(table.in_order(), [done(1, 6).into()]);
    }

    #[test]
    fn a_full_table_forgets_what_was_committed_longest_ago() {
        let mut table = ChannelTable::default();
        let count = u32::try_from(CHANNELS_MAX).unwrap();
        for client in 0..count {
            assert_eq!(put(&mut table, done(client, 1)).len(), 1);
        }
        // The first client's entry is now the newest.
        put(&mut table, done(0, 2));
        let mut again = ChannelTable::default();
        for stored in table.entries.values() {
            again.restore(*stored);
        }
        for table in [&mut table, &mut again] {
            let changed = put(table, done(count, 1));
            assert_eq!(changed.len(), CHANNELS_MAX / 2 + 1);
            let left = table.in_order();
            assert_eq!(left.len(), CHANNELS_MAX / 2 + 1);
            assert_eq!(left.last(), Some(&done(count, 1).into()));
            assert!(left.contains(&done(0, 2).into()));
            let gone = changed.iter().skip(1);
            assert!(gone.copied().all(|(client, _)| client.0 > 0));
        }
        assert_eq!(table.in_order(), again.in_order());
        assert_eq!(table.clear().len(), CHANNELS_MAX / 2 + 1);
        assert!(table.is_empty());
    }
}
