//! `DOBJ` + inode id of a data set + key -> `ObjectFile`: the files of a data set in the order in which a bucket lists their objects.
//! Keys are relative to the prefix of the data set, and those of directories end with `/`. So a listing is compared with the files
//! page by page.
//!
//! `DGON` + the same -> nothing: the last listing did not contain this object, so its file will be removed.

use kv::{KeyRange, RangeOptions, ReadMode, Transaction, key::successor};
use types::{codec, data_set::ObjectFile, id::InodeId};

use super::{bad_key, decode, inode_key, split_inode_key};
use crate::error::MetaError;

pub(crate) const PREFIX: [u8; 4] = *b"DOBJ";
pub(crate) const GONE: [u8; 4] = *b"DGON";

/// A file with its key.
pub type Keyed = (String, ObjectFile);

/// The key of a record that belongs to an object.
pub(super) fn keyed(prefix: [u8; 4], set: InodeId, object: &str) -> Vec<u8> {
    let mut key = inode_key(prefix, set).to_vec();
    key.extend_from_slice(object.as_bytes());
    key
}

fn object_of(prefix: [u8; 4], key: &[u8]) -> Result<String, MetaError> {
    let (_set, object) = split_inode_key(prefix, key).ok_or_else(|| bad_key(key))?;
    String::from_utf8(object.to_vec()).map_err(|_| bad_key(key))
}

/// Loads the file of an object, or a directory.
pub async fn load(
    txn: &mut dyn Transaction,
    set: InodeId,
    object: &str,
) -> Result<Option<ObjectFile>, MetaError> {
    let key = keyed(PREFIX, set, object);
    let value = txn.get(&key, ReadMode::Serializable).await?;
    value.map(|value| decode(&key, &value)).transpose()
}

/// Writes the file of an object.
pub fn store(txn: &mut dyn Transaction, set: InodeId, object: &str, file: &ObjectFile) {
    txn.set(&keyed(PREFIX, set, object), &codec::encode(file));
}

/// Forgets the file of an object.
pub fn clear(txn: &mut dyn Transaction, set: InodeId, object: &str) {
    txn.clear(&keyed(PREFIX, set, object));
    txn.clear(&keyed(GONE, set, object));
}

/// Forgets all files of a data set.
pub fn clear_all(txn: &mut dyn Transaction, set: InodeId) {
    txn.clear_range(KeyRange::prefix(&inode_key(PREFIX, set)));
    clear_gone(txn, set);
}

/// Which files of a data set to list.
#[derive(Clone, Copy, Debug)]
pub struct Which<'a> {
    /// The data set.
    pub set: InodeId,
    /// Only these keys (`is_below`).
    pub below: &'a str,
    /// Only keys after this one.
    pub after: &'a str,
    /// Only keys up to this one.
    pub up_to: Option<&'a str>,
}

/// The records of the keys that belong to a part of a set (`is_below`) and follow `after`.
pub(super) fn range_below(prefix: [u8; 4], set: InodeId, below: &str, after: &str) -> KeyRange {
    let begin = keyed(prefix, set, below);
    let mut range = match below.is_empty() || below.ends_with('/') {
        true => KeyRange::prefix(&begin),
        false => KeyRange::new(begin.clone(), successor(&begin)),
    };
    if !after.is_empty() {
        range.begin = range.begin.max(successor(&keyed(prefix, set, after)));
    }
    range
}

/// Files in the order of their keys, and whether there are more. In reverse order, the last ones come first.
pub async fn list(
    txn: &mut dyn Transaction,
    which: Which<'_>,
    options: RangeOptions,
    mode: ReadMode,
) -> Result<(Vec<Keyed>, bool), MetaError> {
    let mut range = range_below(PREFIX, which.set, which.below, which.after);
    if let Some(up_to) = which.up_to {
        range.end = range.end.min(successor(&keyed(PREFIX, which.set, up_to)));
    }
    if range.is_empty() {
        return Ok((Vec::new(), false));
    }
    let page = txn.get_range(range, options, mode).await?;
    let files = page.items.iter().map(|(key, value)| {
        let object = object_of(PREFIX, key)?;
        Ok((object, decode(key, value)?))
    });
    Ok((files.collect::<Result<_, MetaError>>()?, page.more))
}

/// Notes that the bucket has no such object any more.
pub fn mark_gone(txn: &mut dyn Transaction, set: InodeId, object: &str) {
    txn.set(&keyed(GONE, set, object), b"");
}

/// Forgets which objects are gone.
pub fn clear_gone(txn: &mut dyn Transaction, set: InodeId) {
    txn.clear_range(KeyRange::prefix(&inode_key(GONE, set)));
}

/// Some objects that are gone, the last ones first, and whether there are more.
pub async fn gone(
    txn: &mut dyn Transaction,
    set: InodeId,
    limit: usize,
) -> Result<(Vec<String>, bool), MetaError> {
    let range = KeyRange::prefix(&inode_key(GONE, set));
    let options = RangeOptions {
        limit,
        reverse: true,
    };
    let page = txn.get_range(range, options, ReadMode::Serializable);
    let page = page.await?;
    let objects = page.items.iter().map(|(key, _)| object_of(GONE, key));
    Ok((objects.collect::<Result<_, _>>()?, page.more))
}

#[cfg(test)]
mod tests {
    use kv::{Kv, mem::MemKv};

    use super::*;

    #[tokio::test]
    async fn files_are_listed_by_the_keys_of_their_objects() {
        let kv = MemKv::new();
        let mut txn = kv.begin();
        let set = InodeId(70);
        for (number, object) in (1..).zip(["a", "a/", "a/b", "b"]) {
            let file = ObjectFile {
                inode: InodeId(number),
                parent: set,
                length: 1,
                chunk_size: 1,
                etag: String::new(),
            };
            store(&mut *txn, set, object, &file);
            store(&mut *txn, InodeId(71), object, &file);
        }
        let mut inodes = Vec::new();
        for (below, after, up_to, limit, reverse) in [
            ("", "", None, 9, false),
            ("a/", "", None, 9, false),
            ("a", "", None, 9, false),
            ("", "a", Some("a/b"), 9, false),
            ("", "", None, 2, true),
            ("", "b", Some("a"), 9, false),
        ] {
            let which = Which {
                set,
                below,
                after,
                up_to,
            };
            let options = RangeOptions { limit, reverse };
            let mode = ReadMode::Snapshot;
            let (files, more) = list(&mut *txn, which, options, mode).await.unwrap();
            let files = files.iter().map(|(_, file)| file.inode.0);
            inodes.push((files.collect::<Vec<_>>(), more));
        }
        let expected = [
            (vec![1, 2, 3, 4], false),
            (vec![2, 3], false),
            (vec![1], false),
            (vec![2, 3], false),
            (vec![4, 3], true),
            (Vec::new(), false),
        ];
        assert_eq!(inodes, expected);
    }

    #[tokio::test]
    async fn what_is_gone_is_removed_from_the_end() {
        let kv = MemKv::new();
        let mut txn = kv.begin();
        let set = InodeId(70);
        for object in ["a", "a/b", "c"] {
            mark_gone(&mut *txn, set, object);
        }
        let (objects, more) = gone(&mut *txn, set, 2).await.unwrap();
        assert_eq!((objects.join(" "), more), ("c a/b".to_owned(), true));
        clear(&mut *txn, set, "c");
        clear_gone(&mut *txn, set);
        assert_eq!(gone(&mut *txn, set, 2).await, Ok((Vec::new(), false)));
    }
}
