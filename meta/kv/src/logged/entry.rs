//! The bytes of a batch in the log (docs/internals/format/namespace-log.md).
//!
//! ```text
//! change = u8 kind | u32 length of the key | u32 length of the value | key | value      (numbers little-endian)
//! ```

use bytes::Bytes;

use crate::{
    atomic::AtomicOp,
    error::KvError,
    key::{KEY_SPACE_END, KeyRange},
    write_buffer::{Pending, WriteBuffer},
};

const SET: u8 = 1;
const CLEAR: u8 = 2;
/// The value is the end of the range.
const CLEAR_RANGE: u8 = 3;
const ADD: u8 = 4;
const MAX: u8 = 5;

fn push(entry: &mut Vec<u8>, kind: u8, key: &[u8], value: &[u8]) {
    entry.push(kind);
    for part in [key, value] {
        let length = u32::try_from(part.len()).expect("keys and values are limited");
        entry.extend(length.to_le_bytes());
    }
    entry.extend_from_slice(key);
    entry.extend_from_slice(value);
}

/// An entry that stores these records.
pub fn entry_of_records(records: &[(Bytes, Bytes)]) -> Vec<u8> {
    let mut entry = Vec::new();
    records
        .iter()
        .for_each(|(key, value)| push(&mut entry, SET, key, value));
    entry
}

pub(super) fn encode(writes: &WriteBuffer) -> Vec<u8> {
    let mut entry = Vec::with_capacity(2 * writes.bytes());
    writes
        .cleared()
        .for_each(|range| push(&mut entry, CLEAR_RANGE, &range.begin, &range.end));
    for (key, pending) in writes.points() {
        match pending {
            Pending::Set(value) => push(&mut entry, SET, key, value),
            Pending::Clear => push(&mut entry, CLEAR, key, &[]),
            Pending::Atomic(operations) => operations.iter().for_each(|it| match it {
                AtomicOp::Add(delta) => push(&mut entry, ADD, key, &delta.to_le_bytes()),
                AtomicOp::Max(value) => push(&mut entry, MAX, key, &value.to_le_bytes()),
            }),
        }
    }
    entry
}

/// Adds the changes of an entry to `writes`.
pub(super) fn decode(mut entry: &[u8], writes: &mut WriteBuffer) -> Result<(), KvError> {
    while !entry.is_empty() {
        let damaged = || KvError::Corrupt {
            detail: "the log has an entry that this release cannot read".to_owned(),
        };
        entry = decode_change(entry, writes).ok_or_else(damaged)?;
    }
    Ok(())
}

/// Returns the rest.
fn decode_change<'a>(entry: &'a [u8], writes: &mut WriteBuffer) -> Option<&'a [u8]> {
    let (kind, rest) = entry.split_first()?;
    let (key_length, rest) = rest.split_first_chunk()?;
    let (value_length, rest) = rest.split_first_chunk()?;
    let (key, rest) = rest.split_at_checked(u32::from_le_bytes(*key_length) as usize)?;
    let (value, rest) = rest.split_at_checked(u32::from_le_bytes(*value_length) as usize)?;
    match *kind {
        _ if key >= KEY_SPACE_END || key.len() > crate::limits::KEY_BYTES_MAX => return None,
        SET => writes.set(key, value),
        CLEAR => writes.clear(key),
        CLEAR_RANGE if value <= KEY_SPACE_END => {
            writes.clear_range(&KeyRange::new(key.to_vec(), value.to_vec()))
        }
        ADD => writes.atomic(
            key,
            AtomicOp::Add(i64::from_le_bytes(value.try_into().ok()?)),
        ),
        MAX => writes.atomic(
            key,
            AtomicOp::Max(u64::from_le_bytes(value.try_into().ok()?)),
        ),
        _ => return None,
    }
    Some(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bytes_are_pinned_and_a_cut_entry_is_refused() {
        let mut writes = WriteBuffer::default();
        writes.clear_range(&KeyRange::new("a", "c"));
        writes.set(b"b", b"v");
        writes.clear(b"d");
        writes.atomic(b"e", AtomicOp::Add(-1));
        writes.atomic(b"e", AtomicOp::Max(2));
        let pinned = b"\x03\x01\0\0\0\x01\0\0\0ac\x01\x01\0\0\0\x01\0\0\0bv\x02\x01\0\0\0\0\0\0\0d\
                       \x04\x01\0\0\0\x08\0\0\0e\xff\xff\xff\xff\xff\xff\xff\xff\x05\x01\0\0\0\x08\0\0\0e\x02\0\0\0\0\0\0\0";
        assert_eq!(encode(&writes), pinned);
        let mut read = WriteBuffer::default();
        decode(pinned, &mut read).unwrap();
        assert_eq!(encode(&read), pinned);
        let whole = (1..pinned.len())
            .filter(|end| decode(&pinned[..*end], &mut WriteBuffer::default()).is_ok());
        assert_eq!(whole.collect::<Vec<_>>(), [11, 22, 32, 50]);
    }
}
