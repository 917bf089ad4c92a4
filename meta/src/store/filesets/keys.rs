//! What the files of this module have in common.

use kv::{KeyRange, key::successor};
use types::dentry::Name;

use crate::{error::MetaError, store::bad_key};

/// A prefix and numbers.
pub(super) fn key_of(prefix: [u8; 4], numbers: &[u64]) -> Vec<u8> {
    let numbers = numbers.iter().flat_map(|number| number.to_be_bytes());
    prefix.into_iter().chain(numbers).collect()
}

/// All keys that begin like this.
pub(super) fn range_of(prefix: [u8; 4], numbers: &[u64]) -> KeyRange {
    KeyRange::prefix(&key_of(prefix, numbers))
}

/// The first numbers of a key, and its rest.
pub(super) fn split<const N: usize>(bytes: &[u8]) -> Result<([u64; N], &[u8]), MetaError> {
    let (mut numbers, mut rest) = ([0; N], bytes.get(4..).unwrap_or_default());
    for number in &mut numbers {
        (*number, rest) = kv::key::split_u64(rest).ok_or_else(|| bad_key(bytes))?;
    }
    Ok((numbers, rest))
}

/// The key of a name in a directory. No name has a NUL, so the keys of one name are neighbours, and
/// names keep their order.
pub(super) fn name_key(prefix: [u8; 4], name: Name<'_>, numbers: &[u64]) -> Vec<u8> {
    let numbers = numbers.iter().flat_map(|number| number.to_be_bytes());
    let mut bytes = key_of(prefix, &[name.directory.0]);
    bytes.extend(name.name.iter().copied().chain([0]).chain(numbers));
    bytes
}

/// The keys of the names in a directory that follow this one.
pub(super) fn names_after(prefix: [u8; 4], name: Name<'_>) -> KeyRange {
    let mut range = range_of(prefix, &[name.directory.0]);
    range.begin = KeyRange::prefix(&name_key(prefix, name, &[])).end;
    range
}

/// The name in such a key.
pub(super) fn name_in(bytes: &[u8]) -> Result<&[u8], MetaError> {
    let (_, rest) = split::<1>(bytes)?;
    Ok(rest.split(|byte| *byte == 0).next().unwrap_or_default())
}

/// The part of a range that follows a key.
pub(super) fn after(mut range: KeyRange, bytes: &[u8]) -> KeyRange {
    range.begin = successor(bytes);
    range
}
