//! `MARK` + inode id + kind of unit + process (big-endian) -> nothing: clients of this server may
//! know something of the unit (protocol MS2). The inode is a directory (kind 0), or the first one
//! of a group (kind 1).

use kv::{KeyRange, RangeOptions, ReadMode, Transaction};
use types::{
    id::{InodeId, ProcessId},
    lease::{NEIGHBOURS, Unit},
};

use crate::{
    error::MetaError,
    store::{bad_key, inode_key},
};

pub(crate) const PREFIX: [u8; 4] = *b"MARK";

fn prefix(unit: Unit) -> Vec<u8> {
    let (inode, kind) = match unit {
        Unit::Directory(directory) => (directory, 0),
        Unit::Group(group) => (InodeId(group.wrapping_mul(NEIGHBOURS)), 1),
    };
    [&inode_key(PREFIX, inode)[..], &[kind]].concat()
}

/// The key of a mark.
pub fn key(unit: Unit, process: ProcessId) -> Vec<u8> {
    [prefix(unit), process.0.to_be_bytes().into()].concat()
}

/// All marks of a unit.
pub fn range(unit: Unit) -> KeyRange {
    KeyRange::prefix(&prefix(unit))
}

fn process(key: &[u8]) -> Result<ProcessId, MetaError> {
    let id = key.last_chunk().ok_or_else(|| bad_key(key))?;
    Ok(ProcessId(u128::from_be_bytes(*id)))
}

/// The servers that have marked a unit.
pub async fn list(
    txn: &mut dyn Transaction,
    unit: Unit,
    mode: ReadMode,
) -> Result<Vec<ProcessId>, MetaError> {
    let items = kv::read_all(txn, range(unit), mode).await?;
    items.iter().map(|(key, _)| process(key)).collect()
}

/// Writes a mark. Changes of the unit that are under way conflict, also if the mark exists.
pub fn store(txn: &mut dyn Transaction, unit: Unit, process: ProcessId) {
    txn.set(&key(unit, process), b"");
}

/// All marks of all units.
pub fn range_of_all() -> KeyRange {
    KeyRange::prefix(&PREFIX)
}

/// The keys of marks with their servers, and the range that follows them.
pub type Page = (Vec<(bytes::Bytes, ProcessId)>, Option<KeyRange>);

/// The first `limit` marks of a range.
pub async fn page(
    txn: &mut dyn Transaction,
    range: &KeyRange,
    limit: usize,
) -> Result<Page, MetaError> {
    let reverse = false;
    let page = txn.get_range(
        range.clone(),
        RangeOptions { limit, reverse },
        ReadMode::Snapshot,
    );
    let page = page.await?;
    let marks = page
        .items
        .iter()
        .map(|(key, _)| Ok((key.clone(), process(key)?)));
    Ok((
        marks.collect::<Result<_, MetaError>>()?,
        page.rest(range, false),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_and_the_group_of_its_id_have_marks_of_their_own() {
        let [directory, group] = [Unit::Directory(InodeId(256)), Unit::Group(1)];
        let process = [0; 15].into_iter().chain([7]).collect::<Vec<u8>>();
        assert_eq!(
            key(directory, ProcessId(7)),
            [&b"MARK\x04\0\0\0\0\0\0\0\0"[..], &process].concat()
        );
        assert_eq!(
            key(group, ProcessId(7)),
            [&b"MARK\x04\0\0\0\0\0\0\0\x01"[..], &process].concat()
        );
        assert!(!range(directory).overlaps(&range(group)));
    }
}
