//! The encodings that log entries and records have in common (`docs/internals/format/disk.md`), and
//! the key of a chunk.

use bytes::Bytes;
use common::env::WallTime;
use serde::{Deserialize, Serialize};
use types::{
    checksum::Checksum,
    chunk::{ChunkId, UpdateTag},
    id::TargetId,
    version::{ChainVersion, ChunkVersion},
};

use crate::group::{GroupId, Position, SizeClass, SlotIndex};

/// Identifies a chunk of a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ChunkKey {
    /// The target.
    pub target: TargetId,
    /// The chunk.
    pub chunk: ChunkId,
}

/// The encoding of a `Head` on disk. The order of fields is the format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredHead {
    pub(crate) version: ChunkVersion,
    pub(crate) chain_version: ChainVersion,
    pub(crate) exists: bool,
    pub(crate) length: u32,
    pub(crate) checksum: Checksum,
    pub(crate) tag: Option<UpdateTag>,
    /// Seconds since 1970. It dates the results of old updates (protocol W15).
    pub(crate) seconds: u32,
}

impl StoredHead {
    /// Converts a time to whole seconds.
    pub(crate) fn seconds_of(time: WallTime) -> u32 {
        const NANOS: u64 = 1_000_000_000;
        u32::try_from(time.0 / NANOS).unwrap_or(u32::MAX)
    }
}

/// The encoding of a slot's position on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredPosition {
    class: u8,
    group: u32,
    slot: u32,
}

impl StoredPosition {
    pub(crate) fn of(position: Position) -> Self {
        Self {
            class: position.group.class.index(),
            group: position.group.number,
            slot: position.slot.0,
        }
    }

    /// `None` for a class that does not exist.
    pub(crate) fn position(self) -> Option<Position> {
        let group = GroupId {
            class: SizeClass::from_index(self.class)?,
            number: self.group,
        };
        let slot = SlotIndex(self.slot);
        Some(Position { group, slot })
    }
}

pub(crate) fn checksums_to(sums: &[Checksum]) -> Bytes {
    sums.iter().flat_map(|sum| sum.0.to_le_bytes()).collect()
}

pub(crate) fn checksums_from(bytes: &[u8]) -> Vec<Checksum> {
    let sums = bytes.as_chunks::<4>().0.iter();
    sums.map(|&bytes| Checksum(u32::from_le_bytes(bytes)))
        .collect()
}
