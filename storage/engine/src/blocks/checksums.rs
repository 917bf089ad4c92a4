//! Checksums of blocks, and how they combine to the checksum of the whole content.
//!
//! Content is hashed once, block by block. The checksum of the whole content is computed from those
//! of its blocks. With the tables below this costs a few nanoseconds per block instead of another
//! pass over the bytes; the general `crc32c_combine` takes microseconds.
//!
//! Appending `n` bytes to some content multiplies its CRC by x^(8n) modulo the polynomial. This map
//! is linear, so four tables of 256 entries can apply it. There is one such set of tables for each
//! power of two.

use std::{
    ops::Deref,
    sync::{Arc, LazyLock},
};

use common::buf::SharedBuf;
use types::checksum::Checksum;

use crate::group::{BLOCK_BYTES, block_count};

/// One set of tables for each of 1, 2, 4, ... bytes, up to the size of the largest chunk.
const LEVELS: usize = CHUNK_BYTES_MAX.trailing_zeros() as usize + 1;
const CHUNK_BYTES_MAX: u32 = 64 << 20;

type ShiftTable = [[u32; 256]; 4];

static SHIFTS: LazyLock<Vec<ShiftTable>> = LazyLock::new(|| (0..LEVELS).map(shift_table).collect());

fn shift_table(level: usize) -> ShiftTable {
    // Combining with a checksum of 0 yields the linear map alone. Its images of single bits
    // determine the whole map.
    let image: Vec<u32> = (0..32)
        .map(|bit| Checksum(1 << bit).combine(Checksum(0), 1 << level).0)
        .collect();
    let mut table = [[0; 256]; 4];
    for (byte, entries) in table.iter_mut().enumerate() {
        for (value, entry) in entries.iter_mut().enumerate() {
            let bits = (0..8).filter(|bit| value >> bit & 1 == 1);
            *entry = bits.fold(0, |sum, bit| sum ^ image[byte * 8 + bit]);
        }
    }
    table
}

fn shift(crc: u32, table: &ShiftTable) -> u32 {
    let bytes = crc.to_le_bytes();
    let looked_up = bytes
        .iter()
        .zip(table)
        .map(|(&byte, entries)| entries[usize::from(byte)]);
    looked_up.fold(0, |sum, entry| sum ^ entry)
}

/// The checksum's contribution after `length` more bytes have been appended.
fn shift_by(mut crc: u32, mut length: u32) -> u32 {
    let tables = &**SHIFTS;
    while length != 0 {
        crc = shift(crc, &tables[length.trailing_zeros() as usize]);
        length &= length - 1;
    }
    crc
}

/// The checksum of two adjacent pieces of content: `first`, and `next`, which has `length` bytes.
pub(crate) fn join(first: Checksum, next: Checksum, length: u32) -> Checksum {
    Checksum(shift_by(first.0, length) ^ next.0)
}

/// The checksum of the whole content after a part of it has changed from checksum `old` to `new`.
/// `after` bytes follow that part. The length of the content does not change.
pub(crate) fn replace_block(whole: Checksum, old: Checksum, new: Checksum, after: u32) -> Checksum {
    Checksum(whole.0 ^ shift_by(old.0 ^ new.0, after))
}

/// The checksum of the whole content after its end was replaced by one that is at least as long.
/// Each end has its checksum and its length.
pub(crate) fn replace_end(whole: Checksum, [old, new]: [(Checksum, u32); 2]) -> Checksum {
    Checksum(shift_by(whole.0 ^ old.0.0, new.1 - old.1) ^ new.0.0)
}

/// The checksums of the blocks of some content.
pub(crate) fn of_blocks(content: &[u8]) -> impl Iterator<Item = Checksum> {
    content.chunks(BLOCK_BYTES as usize).map(Checksum::of)
}

/// The checksum of `length` bytes of content, computed from the checksums of its blocks.
pub(crate) fn of_whole(blocks: &[Checksum], length: u32) -> Checksum {
    assert_eq!(blocks.len(), block_count(length) as usize);
    let Some((last, full)) = blocks.split_last() else {
        return Checksum::default();
    };
    let table = &SHIFTS[BLOCK_BYTES.trailing_zeros() as usize];
    let before = full
        .iter()
        .fold(0, |crc, block| shift(crc, table) ^ block.0);
    join(Checksum(before), *last, (length - 1) % BLOCK_BYTES + 1)
}

/// A payload that was hashed block by block when it was received, so that its bytes need not be
/// hashed again. These checksums are the ones stored with the bytes. If the memory is damaged
/// afterwards, they no longer match and the damage is detected.
#[derive(Clone, Debug)]
pub struct Hashed {
    bytes: SharedBuf,
    blocks: Arc<[Checksum]>,
    whole: Checksum,
}

impl Hashed {
    /// Hashes the bytes block by block.
    pub fn new(bytes: SharedBuf) -> Self {
        let blocks: Arc<[_]> = of_blocks(&bytes).collect();
        let length = u32::try_from(bytes.len()).expect("no payload has 4 GiB");
        let whole = of_whole(&blocks, length);
        Self {
            bytes,
            blocks,
            whole,
        }
    }

    /// The checksum of the whole payload.
    pub fn whole(&self) -> Checksum {
        self.whole
    }

    /// The payload itself.
    pub fn bytes(&self) -> &SharedBuf {
        &self.bytes
    }

    pub(crate) fn blocks(&self) -> &[Checksum] {
        &self.blocks
    }
}

impl Deref for Hashed {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(length: usize) -> Vec<u8> {
        (0..length)
            .map(|index| (index * 7 + index / 251) as u8)
            .collect()
    }

    #[test]
    fn checksums_of_blocks_combine_to_that_of_the_content() {
        for length in [0, 1, 4095, 8191, 8192, 8193, 20_000, 65_536, 100_001] {
            let content = bytes(length);
            let blocks: Vec<Checksum> = of_blocks(&content).collect();
            let whole = of_whole(&blocks, u32::try_from(length).unwrap());
            assert_eq!(whole, Checksum::of(&content), "{length} bytes");
        }
    }

    #[test]
    fn replacing_a_block_updates_the_whole_checksum() {
        let mut content = bytes(3 * 4096 + 100);
        let before = Checksum::of(&content);
        let old = Checksum::of(&content[4096..8192]);
        content[4096..8192].fill(7);
        let new = Checksum::of(&content[4096..8192]);
        let replaced = replace_block(before, old, new, 4096 + 100);
        assert_eq!(replaced, Checksum::of(&content));
    }

    #[test]
    fn replacing_the_end_updates_the_whole_checksum() {
        let (start, new) = (bytes(8192), [7; 9000]);
        for old in [&[][..], &[1], &[2; 4095]] {
            let ends = [old, &new].map(|it| (Checksum::of(it), it.len() as u32));
            let replaced = replace_end(Checksum::of(&start).append(old), ends);
            assert_eq!(replaced, Checksum::of(&start).append(&new));
        }
    }

    #[test]
    fn every_length_of_a_last_block_combines() {
        let content = bytes(4096);
        let first = Checksum::of(b"first");
        for length in 0..=4096 {
            let next = &content[..length];
            let combined = join(first, Checksum::of(next), length as u32);
            assert_eq!(combined, first.append(next), "{length} bytes");
        }
    }

    #[test]
    fn a_payload_hashed_by_blocks_has_the_checksum_of_its_bytes() {
        let pool = common::buf::BufPool::new(0);
        for length in [0, 1, 4095, 4096, 4097, 8192, 100_000] {
            let content = bytes(length);
            let hashed = Hashed::new(pool.copy_from(&content).freeze());
            assert_eq!(hashed.whole(), Checksum::of(&content), "{length}");
            assert_eq!(hashed.blocks().len(), length.div_ceil(4096), "{length}");
        }
    }
}
