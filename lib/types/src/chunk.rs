//! Chunks: the fixed-size parts of files, and their metadata.

pub mod scatter;

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{
    checksum::Checksum,
    id::{ChannelId, ChannelSeq, ClientId, InodeId},
    version::{ChainVersion, ChunkVersion},
};

/// New chunks may use this percentage of a disk (protocol E8). The rest is reserved for updates of
/// existing chunks.
pub const NEW_CHUNK_PERCENT: u64 = 98;

/// New chunks are refused when this percentage of the memory for records is in use (protocol GW6).
pub const MEMORY_PERCENT_MAX: u64 = 90;

/// The id of a chunk. The order of ids keeps the chunks of a file together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ChunkId {
    /// The file.
    pub inode: InodeId,
    /// The position of the chunk in the file.
    pub index: u32,
}

impl ChunkId {
    /// The length of the encoded form.
    pub const ENCODED_LENGTH: usize = 12;

    /// The chunk that says which removed files a chain has forgotten. No file has its inode
    /// (protocol GW1).
    pub const HORIZON: Self = Self {
        inode: InodeId(0),
        index: 0,
    };

    /// Whether files cannot be removed without writing this chunk, so that it may use reserves.
    pub fn is_needed_to_remove(self) -> bool {
        self == Self::HORIZON || crate::stored_namespace::is_log(self.inode)
    }

    /// The record that says on each chain whether a layer is sealed. No file has this chunk
    /// (protocol LY4).
    pub fn marker(layer: InodeId) -> Self {
        Self::all_of(layer)
    }

    /// Stands for a file or directory as a whole when a mover is chosen for it.
    pub fn all_of(inode: InodeId) -> Self {
        let index = u32::MAX;
        Self { inode, index }
    }

    /// Encodes the id: inode and index, big-endian. The encoded form sorts like the id.
    pub fn to_bytes(self) -> [u8; Self::ENCODED_LENGTH] {
        let mut bytes = [0; Self::ENCODED_LENGTH];
        bytes[..8].copy_from_slice(&self.inode.0.to_be_bytes());
        bytes[8..].copy_from_slice(&self.index.to_be_bytes());
        bytes
    }

    /// Decodes an id; `None` when the length is wrong.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (inode, index) = bytes.split_at_checked(8)?;
        Some(Self {
            inode: InodeId(u64::from_be_bytes(inode.try_into().ok()?)),
            index: u32::from_be_bytes(index.try_into().ok()?),
        })
    }
}

impl fmt::Display for ChunkId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.inode, self.index)
    }
}

/// Identifies an update, so that it takes effect exactly once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct UpdateTag {
    /// The client.
    pub client: ClientId,
    /// The client's channel.
    pub channel: ChannelId,
    /// The position in the channel.
    pub seq: ChannelSeq,
}

/// A change of one chunk by a client. Lengths and offsets are in bytes within the chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Update {
    /// Writes the payload at `offset`. Bytes between the old end and `offset` become zero.
    Write {
        /// The first byte.
        offset: u32,
        /// The number of bytes; equal to the length of the payload.
        length: u32,
    },
    /// Extends the chunk with zeros to at least this length.
    Extend {
        /// The minimum length afterwards.
        length: u32,
    },
    /// Truncates the chunk to at most this length.
    Truncate {
        /// The maximum length afterwards.
        length: u32,
    },
    /// Removes the chunk. Its last version number is kept.
    Remove,
    /// Writes the ranges that the payload describes (`scatter`). Only a head gets this, and makes a
    /// `Write` of it (protocol W16).
    Scatter {
        /// The first byte of the first range.
        offset: u32,
        /// The *span*: the bytes from there to the end of the last range.
        length: u32,
    },
}

/// The metadata that a replica has about a chunk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkMeta {
    /// Which chunk.
    pub id: ChunkId,
    /// False when the committed version is a removal. Then only the version number is left.
    pub exists: bool,
    /// The length of the committed content.
    pub length: u32,
    /// The committed version; 0 when no version was ever committed.
    pub commit_version: ChunkVersion,
    /// The chain version in which it was committed.
    pub chain_version: ChainVersion,
    /// The checksum of the committed content.
    pub checksum: Checksum,
    /// The update that created the committed version.
    pub tag: Option<UpdateTag>,
    /// The pending version, if there is one.
    pub pending: Option<PendingMeta>,
}

/// A hash of the records of all chunks of a target that has no pending version. Targets with the
/// same digest have the same chunks (protocol S6).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContentDigest(pub [u8; 16]);

/// The pending version of a chunk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingMeta {
    /// Its version: the committed version + 1, or higher if it replaces the whole chunk.
    pub update_version: ChunkVersion,
    /// False for a pending removal.
    pub exists: bool,
    /// The length of the content.
    pub length: u32,
    /// The chain version in which it was created.
    pub chain_version: ChainVersion,
    /// The checksum of the content.
    pub checksum: Checksum,
    /// The update that created it.
    pub tag: Option<UpdateTag>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_ids_sort_like_ids() {
        let a = ChunkId {
            inode: InodeId(1),
            index: 300,
        };
        let b = ChunkId {
            inode: InodeId(256),
            index: 0,
        };
        assert!(a < b && a.to_bytes() < b.to_bytes());
        assert_eq!(ChunkId::from_bytes(&a.to_bytes()), Some(a));
        assert_eq!(ChunkId::from_bytes(&a.to_bytes()[1..]), None);
        assert_eq!(a.to_bytes(), [0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 1, 44]);
    }
}
