//! `DOBJ` + inode id of a data set + key -> `ObjectFile`: the files of a data set. Keys are
//! relative to the prefix of the data set, and those of directories end with `/`.
//!
//! `DDIR` + inode id of a data set + inode id of a directory in it -> the URL of that directory.
//! `DLRU` + inode id of a data set + the URL of a directory -> when a file in it was last used, in
//! seconds since 1970, little-endian, 8 bytes.

use kv::{KeyRange, RangeOptions, ReadMode, Transaction, key::successor};
use types::{
    codec,
    data_set::{ObjectFile, SOURCE_ATTRIBUTE, Source, directory_of},
    id::InodeId,
    inode::FileKind,
};

use super::{bad_key, decode, inode_key, server::counters::number, split_inode_key};
use crate::{error::MetaError, store::table};

pub(crate) const PREFIX: [u8; 4] = *b"DOBJ";
pub(crate) const DIRECTORY: [u8; 4] = *b"DDIR";
pub(crate) const USED: [u8; 4] = *b"DLRU";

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
    table::load(txn, &key, ReadMode::Serializable).await
}

/// Writes the file of an object.
pub fn store(txn: &mut dyn Transaction, set: InodeId, object: &str, file: &ObjectFile) {
    txn.set(&keyed(PREFIX, set, object), &codec::encode(file));
}

/// Forgets the file of an object.
pub fn clear(txn: &mut dyn Transaction, set: InodeId, object: &str) {
    txn.clear(&keyed(PREFIX, set, object));
}

/// Forgets all files of a data set.
pub fn clear_all(txn: &mut dyn Transaction, set: InodeId) {
    for prefix in [PREFIX, DIRECTORY, USED] {
        txn.clear_range(KeyRange::prefix(&inode_key(prefix, set)));
    }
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
}

/// The records of the keys that belong to a part of a set (`is_below`) and follow `after`.
pub(super) fn range_below(prefix: [u8; 4], set: InodeId, below: &str, after: &str) -> KeyRange {
    let begin = keyed(prefix, set, below);
    let mut range = if below.is_empty() || below.ends_with('/') {
        KeyRange::prefix(&begin)
    } else {
        KeyRange::new(begin.clone(), successor(&begin))
    };
    if !after.is_empty() {
        range.begin = range.begin.max(successor(&keyed(prefix, set, after)));
    }
    range
}

/// Files in the order of their keys, and whether there are more. In reverse order, the last ones
/// come first.
pub async fn list(
    txn: &mut dyn Transaction,
    which: Which<'_>,
    options: RangeOptions,
    mode: ReadMode,
) -> Result<(Vec<Keyed>, bool), MetaError> {
    let range = range_below(PREFIX, which.set, which.below, which.after);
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

fn directory_key(set: InodeId, directory: InodeId) -> Vec<u8> {
    [&inode_key(DIRECTORY, set)[..], &directory.0.to_be_bytes()].concat()
}

/// Writes the URL of a directory.
pub fn store_url(txn: &mut dyn Transaction, set: InodeId, directory: InodeId, url: &str) {
    txn.set(&directory_key(set, directory), url.as_bytes());
}

/// The URL of a directory.
pub async fn load_url(
    txn: &mut dyn Transaction,
    set: InodeId,
    directory: InodeId,
) -> Result<Option<String>, MetaError> {
    let key = directory_key(set, directory);
    let value = txn.get(&key, ReadMode::Snapshot).await?;
    Ok(value.map(|value| String::from_utf8_lossy(&value).into_owned()))
}

/// Forgets the URL and the last use of a directory.
pub fn clear_directory(txn: &mut dyn Transaction, set: InodeId, directory: InodeId, url: &str) {
    txn.clear(&directory_key(set, directory));
    txn.clear(&keyed(USED, set, url));
}

/// Notes that a file of the directory with this URL was used. Conflicts with nothing.
pub fn note_use(txn: &mut dyn Transaction, set: InodeId, url: &str, now_s: u64) {
    txn.atomic_max(&keyed(USED, set, url), now_s);
}

/// When that was last; 0 if never.
pub async fn last_use(
    txn: &mut dyn Transaction,
    set: InodeId,
    url: &str,
) -> Result<u64, MetaError> {
    let key = keyed(USED, set, url);
    let value = txn.get(&key, ReadMode::Snapshot).await?;
    value.map_or(Ok(0), |value| number(&key, &value))
}

/// The data set of a file or directory, and its URL.
pub(crate) async fn locate(
    txn: &mut dyn Transaction,
    inode: InodeId,
) -> Result<Option<(InodeId, String)>, MetaError> {
    let found = super::inode::load(txn, inode, ReadMode::Snapshot).await?;
    let Some((set, kind)) = found.and_then(|it| Some((it.data_set?, it.kind()))) else {
        return Ok(None);
    };
    let url = match kind {
        FileKind::Directory => load_url(txn, set, inode).await?,
        _ => {
            let source = super::xattr::load(txn, inode, SOURCE_ATTRIBUTE).await?;
            source.and_then(|source| Some(Source::of_attribute(&source)?.url))
        }
    };
    Ok(url.map(|url| (set, url)))
}

/// Notes that a file of a data set was read or fetched.
pub(crate) async fn note_file_use(
    txn: &mut dyn Transaction,
    inode: InodeId,
    now_ns: u64,
) -> Result<(), MetaError> {
    if let Some((set, url)) = locate(txn, inode).await? {
        note_use(txn, set, directory_of(&url), now_ns / 1_000_000_000);
    }
    Ok(())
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
        for (below, after, limit, reverse) in [
            ("", "", 9, false),
            ("a/", "", 9, false),
            ("a", "", 9, false),
            ("", "a", 2, false),
            ("", "", 2, true),
            ("a/", "b", 9, false),
        ] {
            let which = Which { set, below, after };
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
            (vec![2, 3], true),
            (vec![4, 3], true),
            (Vec::new(), false),
        ];
        assert_eq!(inodes, expected);
    }
}
