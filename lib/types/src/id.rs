//! Ids. Each has a type of its own, so that they cannot be confused.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

macro_rules! ids {
    ($($(#[$doc:meta])* $name:ident($inner:ty);)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    )*};
}
pub(crate) use ids;

ids! {
    /// A registered process: storage, meta or mgmtd.
    NodeId(u32);
    /// One SSD of a node.
    DiskIndex(u8);
    /// The membership of one disk in one chain. Never reused.
    TargetId(u64);
    /// A job of the managers. Never reused.
    JobId(u64);
    /// A replication chain.
    ChainId(u32);
    /// An ordered list of chains that layouts refer to.
    ChainTableId(u32);
    /// A file, directory or symlink. Never reused; 0 is not an inode.
    InodeId(u64);
    /// A client process. Chosen at random when the process starts.
    ClientId(u128);
    /// One request of a client. Retries have the same id. Unique per client. See `RequestId::new`.
    RequestId(u64);
    /// A file that is open for writing. Chosen at random by the client.
    SessionId(u128);
    /// The owner of an advisory lock: a process or an open file. Unique per client.
    LockOwner(u64);
    /// A channel of a client for updates of chunks, or for changes of metadata. Its requests take
    /// effect exactly once.
    ChannelId(u16);
    /// The position in a channel. Increases by one with each update.
    ChannelSeq(u64);
    /// Chosen at random whenever a process starts, so that others notice a restart.
    BootId(u64);
    /// The lock of one data directory in one running kernel. No two processes that run at the same
    /// time have the same one.
    DirectoryLockId(u128);
    /// A metadata server from its start until it ends or is retired (protocol MS7). Random.
    ProcessId(u128);
}

/// Ids that are chosen at random once and never change. They are displayed as 32 hexadecimal
/// digits.
macro_rules! lasting_ids {
    ($($(#[$doc:meta])* $name:ident;)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub u128);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:032x}", self.0)
            }
        }

        impl FromStr for $name {
            type Err = ParseIdError;

            fn from_str(text: &str) -> Result<Self, ParseIdError> {
                let digits = text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
                let parsed = digits.then(|| u128::from_str_radix(text, 16).ok()).flatten();
                parsed.map(Self).ok_or(ParseIdError)
            }
        }
    )*};
}

lasting_ids! {
    /// A cluster. Chosen when its first manager is bootstrapped. Everything that belongs to the
    /// cluster stores this id.
    ClusterId;
    /// One SSD, independent of the node that it is in. Chosen when a node first uses the disk.
    DiskId;
    /// A namespace: one directory tree. Chosen when the root directory is created. The store of the
    /// namespace has this id.
    NamespaceId;
}

/// The error for text that is not a valid id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("an id has 32 hexadecimal digits")]
pub struct ParseIdError;

impl ClientId {
    /// The upper half of the id. It is the same for all clients with one key (protocol AU9).
    pub const fn key_part(self) -> u128 {
        self.0 >> 64
    }
}

impl RequestId {
    /// The id of request `number` [at most 2^48] in `channel`. A channel has one request under way,
    /// and its numbers increase. So a server that stores the last result of a channel can answer a
    /// retry, and recognizes older requests, which are finished (protocol N2).
    pub const fn new(channel: ChannelId, number: u64) -> Self {
        Self((number << 16) | channel.0 as u64)
    }

    /// The channel in which this is the only request under way.
    pub const fn channel(self) -> ChannelId {
        let [low, high, ..] = self.0.to_le_bytes();
        ChannelId(u16::from_le_bytes([low, high]))
    }
}

impl InodeId {
    /// The bit that the ids of the files of data sets have, and no others. By it, storage nodes
    /// know which chunks are only a cache (protocol DS10). These ids are still exact as
    /// floating-point numbers, which JSON uses.
    pub const CACHED: u64 = 1 << 52;

    /// A metadata server takes so many ids at a time, and hands them out in order. At 10,000 files
    /// a second, that lasts 100 s. With more, ids would soon be too large for 32-bit programs.
    pub const BLOCK: u64 = 1 << 20;

    /// The number of its block, and its index there.
    pub fn in_block(self) -> (u64, u64) {
        ((self.0 & !Self::CACHED) / Self::BLOCK, self.0 % Self::BLOCK)
    }

    /// Whether the chunks of this file can be fetched from a bucket again.
    pub fn is_cached(self) -> bool {
        self.0 / Self::CACHED == 1
    }

    /// An id in a snapshot is a slot times this number, plus the id of the source (protocol HI5).
    pub const SLOT: u64 = 1 << 46;

    /// The slots of snapshots. No other inode has an id in them, and no chunk is stored under one.
    pub const SLOTS: std::ops::Range<u64> = 1 << 10..1 << 17;

    /// For an id in a snapshot: that of the snapshot's top directory.
    pub fn snapshot_top(self) -> Option<Self> {
        let slot = self.0 / Self::SLOT;
        Self::SLOTS
            .contains(&slot)
            .then_some(Self(slot * Self::SLOT))
    }

    /// For an id below the top of a snapshot: the inode that it shows.
    pub fn source(self) -> Option<Self> {
        Some(Self(self.0 - self.snapshot_top()?.0)).filter(|it| it.0 > 0)
    }
}

/// The root directory.
pub const ROOT_INODE: InodeId = InodeId(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_id_can_be_parsed_from_its_displayed_form() {
        let id = ClusterId(0x0123_4567_89ab_cdef);
        assert_eq!(id.to_string(), "00000000000000000123456789abcdef");
        assert_eq!(id.to_string().parse(), Ok(id));
        for wrong in [
            "",
            "1",
            "+0000000000000000123456789abcdef",
            &"g".repeat(32),
            &"0".repeat(33),
        ] {
            assert_eq!(wrong.parse::<ClusterId>(), Err(ParseIdError), "{wrong}");
        }
    }
}
