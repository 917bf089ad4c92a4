//! The bytes of logs and images (docs/internals/format/namespace-log.md). Pure.
//!
//! An append is atomic only within a chunk. So an entry is cut into fragments that never cross the
//! border of a chunk, as in the log of LevelDB. The checksum of a fragment continues that of the
//! previous one, so a `Cursor` identifies all bytes before it.
//!
//! ```text
//! fragment = u32 CRC32C | u32 length of the payload | u8 flags | payload | zeros, if no other fragment fits into the chunk
//! ```

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use types::{codec, id::InodeId};

const HEADER: usize = 9;
/// The flags of the fragments with which an entry begins and ends.
const FIRST: u8 = 1;
const LAST: u8 = 2;
/// A longer entry is damaged. A batch has at most one transaction of the largest size, and a change
/// needs at most 17 times its size.
const ENTRY_BYTES_MAX: usize = 20 * kv::limits::TRANSACTION_BYTES_MAX;

/// A place between two fragments of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Cursor {
    pub(super) file: InodeId,
    pub(super) offset: u64,
    /// The checksum of the fragment before it.
    checksum: u32,
}

/// How far a store has applied the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Position {
    /// Behind an entry.
    pub(super) cursor: Cursor,
    /// The server that has written that entry, unless it serves no longer.
    pub(super) writer: Option<u64>,
}

/// The beginning of an entry. Changes of the store follow it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Head {
    /// A batch, which may be empty. `None` says that no server serves: the log is new, or its
    /// writer has left.
    Batch { writer: Option<u64> },
    /// The log continues in this file.
    Next(InodeId),
    /// The first entry of an image.
    Image(Position),
    /// Records of an image.
    Records,
}

/// The bytes are not what was written at this place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Damaged {
    pub(super) offset: u64,
}

impl Cursor {
    pub(super) fn start(file: InodeId) -> Self {
        Self {
            file,
            offset: 0,
            checksum: crc32c::crc32c(&file.0.to_le_bytes()),
        }
    }

    fn left_in_chunk(self, chunk_size: u32) -> usize {
        let left = u64::from(chunk_size) - self.offset % u64::from(chunk_size);
        usize::try_from(left).expect("it fits into a u32")
    }

    /// Moves behind a fragment, which is given without its checksum. Returns the number of zeros
    /// that follow it.
    fn pass(&mut self, fragment: &[u8], chunk_size: u32) -> usize {
        let length = 4 + fragment.len();
        let left = self.left_in_chunk(chunk_size) - length;
        let padding = if left <= HEADER { left } else { 0 };
        self.checksum = crc32c::crc32c_append(self.checksum, fragment);
        self.offset += (length + padding) as u64;
        padding
    }

    /// The bytes of an entry at this place. Moves behind them.
    pub(super) fn write(&mut self, head: Head, changes: &[u8], chunk_size: u32) -> Vec<u8> {
        let mut entry = codec::encode_body(&head);
        entry.extend_from_slice(changes);
        let (mut bytes, mut rest, mut flags) = (
            Vec::with_capacity(entry.len() + 4 * HEADER),
            &entry[..],
            FIRST,
        );
        while !rest.is_empty() {
            let payload;
            (payload, rest) =
                rest.split_at(rest.len().min(self.left_in_chunk(chunk_size) - HEADER));
            let begin = bytes.len();
            bytes.extend([0; 4]);
            bytes.extend(
                u32::try_from(payload.len())
                    .expect("it fits into a chunk")
                    .to_le_bytes(),
            );
            bytes.push(std::mem::take(&mut flags) | if rest.is_empty() { LAST } else { 0 });
            bytes.extend_from_slice(payload);
            let padding = self.pass(&bytes[begin + 4..], chunk_size);
            bytes[begin..begin + 4].copy_from_slice(&self.checksum.to_le_bytes());
            bytes.resize(bytes.len() + padding, 0);
        }
        bytes
    }
}

/// An entry that was read.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) head: Head,
    pub(super) changes: Bytes,
    pub(super) end: Cursor,
}

/// Joins fragments to entries.
#[derive(Debug)]
pub(super) struct Reader {
    pub(super) cursor: Cursor,
    /// The beginning of an entry. Its writer may have died, and then the next entry begins instead.
    begun: Option<Vec<u8>>,
}

impl Reader {
    pub(super) fn new(cursor: Cursor) -> Self {
        Self {
            cursor,
            begun: None,
        }
    }

    /// Reads the bytes at the cursor, which end with a chunk or with the file.
    pub(super) fn read(
        &mut self,
        mut bytes: &[u8],
        chunk_size: u32,
    ) -> Result<Vec<Entry>, Damaged> {
        let mut entries = Vec::new();
        while !bytes.is_empty() {
            let damaged = Damaged {
                offset: self.cursor.offset,
            };
            bytes = self
                .fragment(bytes, chunk_size, &mut entries)
                .ok_or(damaged)?;
        }
        Ok(entries)
    }

    /// Returns the rest.
    fn fragment<'a>(
        &mut self,
        bytes: &'a [u8],
        chunk_size: u32,
        entries: &mut Vec<Entry>,
    ) -> Option<&'a [u8]> {
        let (checksum, rest) = bytes.split_first_chunk()?;
        let length = u32::from_le_bytes(*rest.first_chunk()?) as usize;
        if HEADER + length > self.cursor.left_in_chunk(chunk_size) {
            return None;
        }
        let (fragment, rest) = rest.split_at_checked(HEADER - 4 + length)?;
        let mut end = self.cursor;
        let rest = rest.get(end.pass(fragment, chunk_size)..)?;
        if end.checksum != u32::from_le_bytes(*checksum) {
            return None;
        }
        let (flags, payload) = fragment[4..].split_first()?;
        let mut entry = if flags & FIRST == 0 {
            self.begun.take()?
        } else {
            Vec::new()
        };
        entry.extend_from_slice(payload);
        if flags & LAST == 0 {
            self.begun = Some(Some(entry).filter(|it| it.len() <= ENTRY_BYTES_MAX)?);
        } else {
            let entry = Bytes::from(entry);
            let (head, changes) = codec::split_body(&entry).ok()?;
            entries.push(Entry {
                head,
                changes: entry.slice_ref(changes),
                end,
            });
            self.begun = None;
        }
        self.cursor = end;
        Some(rest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHUNK: u32 = 32;
    const FILE: InodeId = InodeId(7);
    const HEAD: Head = Head::Batch { writer: Some(5) };

    fn read(bytes: &[u8]) -> Result<Vec<Vec<u8>>, Damaged> {
        let (mut reader, mut changes) = (Reader::new(Cursor::start(FILE)), Vec::new());
        for chunk in bytes.chunks(CHUNK as usize) {
            changes.extend(
                reader
                    .read(chunk, CHUNK)?
                    .iter()
                    .map(|it| it.changes.to_vec()),
            );
        }
        Ok(changes)
    }

    #[test]
    fn entries_of_all_lengths_are_read_at_all_places() {
        for (first, second) in (0..70).flat_map(|first| (0..70).map(move |second| (first, second)))
        {
            let (mut cursor, entries) = (
                Cursor::start(FILE),
                [vec![1; first], vec![2; second], Vec::new()],
            );
            let bytes: Vec<u8> = entries
                .iter()
                .flat_map(|it| cursor.write(HEAD, it, CHUNK))
                .collect();
            assert_eq!(
                (read(&bytes), cursor.offset),
                (Ok(entries.into()), bytes.len() as u64)
            );
        }
    }

    #[test]
    fn the_beginning_of_an_entry_whose_writer_died_is_left_out() {
        let mut bytes = Cursor::start(FILE).write(HEAD, &[1; 100], CHUNK);
        bytes.truncate(2 * CHUNK as usize);
        let mut reader = Reader::new(Cursor::start(FILE));
        assert_eq!(reader.read(&bytes, CHUNK), Ok(Vec::new()));
        bytes.extend(reader.cursor.write(HEAD, &[2; 40], CHUNK));
        assert_eq!(read(&bytes), Ok(vec![vec![2; 40]]));
    }

    #[test]
    fn the_bytes_are_pinned_and_each_damage_is_found() {
        let mut cursor = Cursor::start(FILE);
        let bytes = [
            cursor.write(HEAD, b"ab", CHUNK),
            cursor.write(Head::Next(InodeId(9)), b"", CHUNK),
        ]
        .concat();
        assert_eq!(
            (&bytes[4..14], &bytes[18..]),
            (
                &b"\x05\0\0\0\x03\0\x01\x05ab"[..],
                &b"\x02\0\0\0\x03\x01\x09\0\0\0\0\0\0\0"[..]
            )
        );
        assert_eq!(
            bytes[..4],
            crc32c::crc32c(&[&7_u64.to_le_bytes(), &bytes[4..14]].concat()).to_le_bytes()
        );
        for index in 0..25 {
            let mut damaged = bytes.clone();
            damaged[index] ^= 1;
            assert!(read(&damaged).is_err(), "{index}");
        }
        assert_eq!(
            Reader::new(Cursor::start(InodeId(8))).read(&bytes, CHUNK),
            Err(Damaged { offset: 0 })
        );
    }
}
