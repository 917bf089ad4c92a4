//! A batch: the unit of writing to the log. After a crash either all of it can be read, or nothing.
//!
//! ```text
//!  0  disk        u64  random number of this disk, so that no file content can be mistaken for a batch
//!  8  segment     u64  number of the segment
//! 16  batch       u64  number of the batch, increases by one
//! 24  entry bytes u32
//! 28  payload     u32  blocks of 4096 bytes
//! 32  entries     u32
//! 36  payload sum u32  CRC32C of the payload
//! 40  version     u16  1
//! 42  zero        u16
//! 44  sum         u32  CRC32C of bytes 0..44 and of the entries
//! 48  entries: each a u32 length and that many bytes; zeros to a multiple of 4096; then the payload
//! ```
//!
//! A *compact* batch is a single block: 3840 bytes of payload, and then the header with the version
//! 2 and the entries. It halves what a small append writes.
//!
//! Integers are little-endian. Batches start at multiples of 4096 in a segment. The decoder handles
//! any bytes without a panic.

use types::checksum::Checksum;

use super::entry::{LogEntry, LogRef};
use crate::group::BLOCK_BYTES;

const HEADER_BYTES: usize = 48;
const SUM_AT: usize = 44;
const VERSION: u16 = 1;
const COMPACT_VERSION: u16 = 2;
/// Where the header of a compact batch begins.
const COMPACT_AT: usize = BLOCK - 256;
const BLOCK: usize = BLOCK_BYTES as usize;

/// Identifies a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchId {
    pub(crate) disk: u64,
    pub(crate) segment: u64,
    pub(crate) batch: u64,
}

/// Why bytes are not a valid batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BatchError {
    #[error("cut short")]
    Short,
    #[error("of another disk or segment")]
    Foreign,
    #[error("of another version")]
    Version,
    #[error("a checksum does not match")]
    Checksum,
    #[error("an entry does not decode")]
    Entry,
}

/// The number of blocks that the header and the entries of a batch take.
pub(crate) fn head_blocks(entries: &[Vec<u8>]) -> usize {
    head_bytes(entries).div_ceil(BLOCK)
}

fn head_bytes(entries: &[Vec<u8>]) -> usize {
    HEADER_BYTES + entries.iter().map(|entry| 4 + entry.len()).sum::<usize>()
}

/// Whether the header and the entries fit into the padding of the payload.
pub(crate) fn is_compact(entries: &[Vec<u8>], payload_bytes: usize, padding: usize) -> bool {
    payload_bytes == BLOCK && (head_bytes(entries)..=padding).contains(&(BLOCK - COMPACT_AT))
}

/// Writes the header and the entries into `buf`, which already contains the payload with the
/// checksum `sum`.
pub(crate) fn seal(buf: &mut [u8], id: BatchId, entries: &[Vec<u8>], sum: Checksum) {
    let (head, payload) = buf.split_at_mut(head_blocks(entries) * BLOCK);
    write_head(head, VERSION, id, entries, sum, payload.len());
}

/// Writes the header and the entries into the padding of a block.
pub(crate) fn seal_compact(block: &mut [u8], id: BatchId, entries: &[Vec<u8>]) {
    let (payload, head) = block.split_at_mut(COMPACT_AT);
    let sum = Checksum::of(payload);
    write_head(head, COMPACT_VERSION, id, entries, sum, payload.len());
}

fn write_head(
    head: &mut [u8],
    version: u16,
    id: BatchId,
    entries: &[Vec<u8>],
    payload_sum: Checksum,
    payload_bytes: usize,
) {
    let payload_blocks = payload_bytes.div_ceil(BLOCK);
    let mut at = HEADER_BYTES;
    for entry in entries {
        let length = length_of(entry.len()).to_le_bytes();
        head[at..at + 4].copy_from_slice(&length);
        head[at + 4..at + 4 + entry.len()].copy_from_slice(entry);
        at += 4 + entry.len();
    }
    head[at..].fill(0);
    head[..8].copy_from_slice(&id.disk.to_le_bytes());
    head[8..16].copy_from_slice(&id.segment.to_le_bytes());
    head[16..24].copy_from_slice(&id.batch.to_le_bytes());
    head[24..28].copy_from_slice(&length_of(at - HEADER_BYTES).to_le_bytes());
    head[28..32].copy_from_slice(&length_of(payload_blocks).to_le_bytes());
    head[32..36].copy_from_slice(&length_of(entries.len()).to_le_bytes());
    head[36..40].copy_from_slice(&payload_sum.0.to_le_bytes());
    head[40..42].copy_from_slice(&version.to_le_bytes());
    head[42..44].fill(0);
    let sum = Checksum::of(&head[..SUM_AT]).append(&head[HEADER_BYTES..at]);
    head[SUM_AT..HEADER_BYTES].copy_from_slice(&sum.0.to_le_bytes());
}

fn length_of(length: usize) -> u32 {
    u32::try_from(length).expect("a batch is no longer than a segment")
}

/// A decoded batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Batch {
    pub(crate) batch: u64,
    /// The number of blocks that the batch takes in the file.
    pub(crate) blocks: u32,
    /// The entries, each with the location of its payload.
    pub(crate) entries: Vec<(LogEntry, LogRef)>,
}

/// The header of the batch at the start of `bytes` and what follows it, and the payload if the
/// batch is compact.
pub(crate) fn split(bytes: &[u8], disk: u64) -> (&[u8], Option<&[u8]>) {
    match bytes.get(COMPACT_AT..BLOCK) {
        Some(head) if peek(bytes, disk).is_none() => (head, Some(&bytes[..COMPACT_AT])),
        _ => (bytes, None),
    }
}

/// Reads the segment and batch numbers from the header at the start of `bytes`, if the header is
/// one of this disk. Does not verify checksums; `parse` does.
pub(crate) fn peek(bytes: &[u8], disk: u64) -> Option<(u64, u64)> {
    let head = bytes.first_chunk::<HEADER_BYTES>()?;
    let u64_at = |at: usize| {
        head[at..]
            .first_chunk()
            .map(|&bytes| u64::from_le_bytes(bytes))
    };
    if u64_at(0)? != disk {
        return None;
    }
    Some((u64_at(8)?, u64_at(16)?))
}

/// Decodes the batch that starts at block `at` of a segment. `bytes` is the content of the segment
/// from there on.
pub(crate) fn parse(bytes: &[u8], disk: u64, segment: u64, at: u32) -> Result<Batch, BatchError> {
    let (bytes, compact) = split(bytes, disk);
    let head = bytes
        .first_chunk::<HEADER_BYTES>()
        .ok_or(BatchError::Short)?;
    let u32_at =
        |at: usize| u32::from_le_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]);
    let (found_segment, batch) = peek(bytes, disk).ok_or(BatchError::Foreign)?;
    if found_segment != segment {
        return Err(BatchError::Foreign);
    }
    if u32_at(40) != u32::from(compact.map_or(VERSION, |_| COMPACT_VERSION)) {
        return Err(BatchError::Version);
    }
    let (entry_bytes, payload_blocks) = (u32_at(24) as usize, u32_at(28));
    let entries = bytes
        .get(HEADER_BYTES..)
        .and_then(|rest| rest.get(..entry_bytes))
        .ok_or(BatchError::Short)?;
    if Checksum::of(&head[..SUM_AT]).append(entries) != Checksum(u32_at(SUM_AT)) {
        return Err(BatchError::Checksum);
    }
    let (head_blocks, payload) = if compact.is_some() {
        (0, compact.filter(|_| payload_blocks == 1))
    } else {
        let blocks = (HEADER_BYTES + entry_bytes).div_ceil(BLOCK);
        (
            blocks,
            bytes.get(blocks * BLOCK..(blocks + payload_blocks as usize) * BLOCK),
        )
    };
    let payload = payload.ok_or(BatchError::Short)?;
    if Checksum::of(payload) != Checksum(u32_at(36)) {
        return Err(BatchError::Checksum);
    }
    let head_blocks = u32::try_from(head_blocks).map_err(|_| BatchError::Short)?;
    let payload_at = LogRef {
        segment,
        at: at.checked_add(head_blocks).ok_or(BatchError::Short)?,
    };
    Ok(Batch {
        batch,
        blocks: head_blocks + payload_blocks,
        entries: parse_entries(entries, u32_at(32), payload_at, payload_blocks)?,
    })
}

fn parse_entries(
    mut bytes: &[u8],
    count: u32,
    payload: LogRef,
    payload_blocks: u32,
) -> Result<Vec<(LogEntry, LogRef)>, BatchError> {
    let mut entries = Vec::new();
    let mut used = 0;
    for _ in 0..count {
        let (length, rest) = bytes.split_first_chunk::<4>().ok_or(BatchError::Entry)?;
        let length = u32::from_le_bytes(*length) as usize;
        let (entry, rest) = rest.split_at_checked(length).ok_or(BatchError::Entry)?;
        let entry = LogEntry::decode(entry).map_err(|_| BatchError::Entry)?;
        bytes = rest;
        let location = payload.plus(used);
        let blocks = u32::try_from(entry.payload_blocks()).map_err(|_| BatchError::Entry)?;
        used = used.checked_add(blocks).ok_or(BatchError::Entry)?;
        entries.push((entry, location));
    }
    if bytes.is_empty() && used == payload_blocks {
        Ok(entries)
    } else {
        Err(BatchError::Entry)
    }
}

#[cfg(test)]
mod tests;
