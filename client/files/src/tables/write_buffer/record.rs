//! The record from which the next process of a mount learns of bytes that wait in a buffer.

use handover::{Field, Location, Word};
use serde::{Deserialize, Serialize};
use types::id::InodeId;

use super::{SEGMENT_BYTES_MAX, index};

/// Bytes of a file as the next process finds them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RunRecord {
    pub(crate) inode: InodeId,
    pub(crate) offset: u64,
    /// They belong to the end of the file, wherever that is.
    pub(crate) appends: bool,
    pub(super) location: Location,
    /// How many bytes there were when the record was made.
    pub(super) length: u64,
}

impl RunRecord {
    pub(crate) const EXTENT: Field<RunExtent> = Field::FIRST;
    /// The changes of the file up to this time are older than all bytes. For appended bytes, this
    /// field is `AppendRecord::DONE`.
    pub(crate) const SEEN_NS: Field<u64> = Field::SECOND;

    /// Where the bytes lie, and how many there are.
    pub(crate) fn location(&self, note: RunExtent) -> (Location, usize) {
        (self.location, index(note.length().max(self.length)))
    }
}

/// How many bytes a run has, and the last request that has appended some. Both change at the same
/// time, so that the next process knows whether the bytes of a request are among them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RunExtent(u64);

impl Word for RunExtent {
    fn encode(self) -> u64 {
        self.0
    }

    fn decode(bits: u64) -> Self {
        Self(bits)
    }
}

impl RunExtent {
    const LENGTH_BITS: u32 = 21;

    pub(super) fn new(length: usize, request: u64) -> Self {
        Self(request << Self::LENGTH_BITS | length as u64)
    }

    fn length(self) -> u64 {
        self.0 & ((1 << Self::LENGTH_BITS) - 1)
    }

    /// Whether a request was the last one.
    pub(crate) fn is_last(self, request: u64) -> bool {
        self.0 >> Self::LENGTH_BITS == request << Self::LENGTH_BITS >> Self::LENGTH_BITS
    }
}

// A run can have a whole segment.
const _: () = assert!((SEGMENT_BYTES_MAX as u64) < 1 << RunExtent::LENGTH_BITS);
