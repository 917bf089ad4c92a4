//! The entries of the log: each describes one change of a chunk or target in a compact form.
//!
//! Recovery applies them in order to the records of the last checkpoint. They have the same effect
//! there as the original changes had in memory. The order of variants and fields is the format
//! (docs/internals/format/disk.md).

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use types::{
    checksum::Checksum,
    chunk::ChunkId,
    codec::{self, DecodeError},
    id::{ChainId, TargetId},
    version::{ChainVersion, ChunkVersion},
};

use crate::{
    blocks::{Locations, Patch},
    channels::StoredDone,
    stored::{ChunkKey, StoredHead, StoredPosition, checksums_from, checksums_to},
};

/// One entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LogEntry {
    /// A target was created.
    Target { target: TargetId, chain: ChainId },
    /// A target was removed.
    TargetGone { target: TargetId },
    /// A new version was written and is pending.
    Update {
        key: StoredKey,
        head: StoredHead,
        body: StoredBody,
    },
    /// The pending version was committed.
    Commit {
        key: StoredKey,
        version: ChunkVersion,
        chain_version: ChainVersion,
    },
    /// The pending version was discarded.
    Discard { key: StoredKey },
    /// All versions of the chunk were dropped.
    Drop { key: StoredKey },
    /// These blocks of the committed version were copied from the log into its slot.
    Folded {
        key: StoredKey,
        version: ChunkVersion,
        blocks: Vec<BlockRun>,
    },
    /// Blocks of the log were copied into the payload of this entry.
    Moved { from: LogRef, blocks: u32 },
    /// The content of the committed version was copied to another slot.
    Relocated {
        key: StoredKey,
        version: ChunkVersion,
        position: StoredPosition,
    },
    /// The results of these updates were received from another replica.
    ChannelsAdopted {
        target: TargetId,
        done: Vec<StoredDone>,
    },
    /// The results of all updates of this target were discarded.
    ChannelsCleared { target: TargetId },
}

/// Identifies a chunk of a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredKey {
    pub(crate) target: TargetId,
    pub(crate) chunk: ChunkId,
}

/// The location of a block in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct LogRef {
    /// The segment number, which is never reused.
    pub(crate) segment: u64,
    /// The index of the block in the segment's file.
    pub(crate) at: u32,
}

impl LogRef {
    /// The location `count` blocks further on.
    pub(crate) fn plus(self, count: u32) -> Self {
        Self {
            at: self.at.wrapping_add(count),
            ..self
        }
    }
}

/// A run of consecutive blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BlockRun {
    pub(crate) first: u32,
    pub(crate) count: u32,
}

impl BlockRun {
    /// Groups ascending block indexes into runs.
    pub(crate) fn of(blocks: impl Iterator<Item = u32>) -> Vec<Self> {
        let mut runs: Vec<Self> = Vec::new();
        for block in blocks {
            match runs.last_mut() {
                Some(run) if run.first + run.count == block => run.count += 1,
                _ => runs.push(Self {
                    first: block,
                    count: 1,
                }),
            }
        }
        runs
    }

    pub(crate) fn contains(self, block: u32) -> bool {
        block
            .checked_sub(self.first)
            .is_some_and(|at| at < self.count)
    }
}

/// How the content of a new version is composed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum StoredBody {
    /// The version has no bytes.
    Empty,
    /// The committed content, unchanged.
    Same,
    /// The whole content is in a new slot.
    Whole {
        position: StoredPosition,
        sums: Bytes,
    },
    /// A new slot is allocated, and all blocks are in the payload.
    Logged {
        position: StoredPosition,
        sums: Bytes,
    },
    /// The first `keep` blocks of the committed content, in its slot, with patches applied.
    Patched {
        keep: u32,
        patches: Vec<StoredPatch>,
    },
}

/// Consecutive blocks that change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredPatch {
    pub(crate) first: u32,
    pub(crate) sums: Bytes,
    pub(crate) location: StoredLocation,
}

/// Where the blocks of a patch lie.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum StoredLocation {
    /// Where they were before.
    Kept,
    /// In the slot.
    Slot,
    /// In this entry's payload, after the blocks of earlier patches.
    Payload,
}

impl From<ChunkKey> for StoredKey {
    fn from(key: ChunkKey) -> Self {
        Self {
            target: key.target,
            chunk: key.chunk,
        }
    }
}

impl From<StoredKey> for ChunkKey {
    fn from(key: StoredKey) -> Self {
        Self {
            target: key.target,
            chunk: key.chunk,
        }
    }
}

impl StoredPatch {
    pub(crate) fn new<P>(patch: &Patch<P>) -> Self {
        Self {
            first: patch.first,
            sums: checksums_to(&patch.sums),
            location: match patch.locations {
                Locations::Kept => StoredLocation::Kept,
                Locations::Slot => StoredLocation::Slot,
                Locations::Log(_) => StoredLocation::Payload,
            },
        }
    }

    fn block_count(&self) -> u32 {
        count_of(&self.sums)
    }
}

fn count_of(sums: &[u8]) -> u32 {
    u32::try_from(sums.len() / size_of::<Checksum>()).unwrap_or(u32::MAX)
}

/// Decodes the patches of an entry whose payload starts at `payload`.
pub(crate) fn patches_at(patches: &[StoredPatch], payload: LogRef) -> Vec<Patch<LogRef>> {
    let mut next = payload;
    let patches = patches.iter().map(|patch| {
        let locations = match patch.location {
            StoredLocation::Kept => Locations::Kept,
            StoredLocation::Slot => Locations::Slot,
            StoredLocation::Payload => {
                let count = patch.block_count();
                let locations = (0..count).map(|block| next.plus(block)).collect();
                next = next.plus(count);
                Locations::Log(locations)
            }
        };
        Patch {
            first: patch.first,
            sums: checksums_from(&patch.sums),
            locations,
        }
    });
    patches.collect()
}

impl LogEntry {
    pub(crate) fn encode(&self) -> Vec<u8> {
        codec::encode_body(self)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::decode_body(bytes)
    }

    /// The number of payload blocks that belong to this entry.
    pub(crate) fn payload_blocks(&self) -> u64 {
        match self {
            Self::Moved { blocks, .. } => u64::from(*blocks),
            Self::Update {
                body: StoredBody::Patched { patches, .. },
                ..
            } => patches
                .iter()
                .filter(|patch| patch.location == StoredLocation::Payload)
                .map(|patch| u64::from(patch.block_count()))
                .sum(),
            Self::Update {
                body: StoredBody::Logged { sums, .. },
                ..
            } => u64::from(count_of(sums)),
            Self::Target { .. }
            | Self::TargetGone { .. }
            | Self::Update { .. }
            | Self::Commit { .. }
            | Self::Discard { .. }
            | Self::Drop { .. }
            | Self::Folded { .. }
            | Self::Relocated { .. }
            | Self::ChannelsAdopted { .. }
            | Self::ChannelsCleared { .. } => 0,
        }
    }
}
