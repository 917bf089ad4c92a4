//! `DENT` + inode id of the directory + name -> `Dentry`. The name is the last part, so a directory
//! is a range of keys in byte order of its names.

use kv::{KeyRange, RangeOptions, ReadMode, Transaction, key::successor};
use serde::{Deserialize, Serialize};
use types::{
    codec::{self, Versioned},
    dentry::{Dentry, Name},
    fileset::Membership,
    id::InodeId,
    inode::Inode,
};

use super::{bad_key, decode, filesets::past, inode_key, split_inode_key};
use crate::{error::MetaError, store::filesets::past::SavedName};

pub(crate) const PREFIX: [u8; 4] = *b"DENT";

/// A name and its directory entry.
pub type Named = (Vec<u8>, Dentry);

/// The value of a name that is newer than a snapshot of its directory (protocol SN5). All others
/// are a `Dentry`, with the stamp 0.
#[derive(Serialize, Deserialize)]
struct Stamped(Dentry, u64);

impl Versioned for Stamped {
    const VERSION: u16 = 2;
}

/// Decodes a value: the entry and its stamp.
pub fn read(key: &[u8], value: &[u8]) -> Result<(Dentry, u64), MetaError> {
    if value.starts_with(&Dentry::VERSION.to_le_bytes()) {
        return Ok((decode(key, value)?, 0));
    }
    decode(key, value).map(|Stamped(dentry, stamp)| (dentry, stamp))
}

/// The key of a name.
pub fn key(parent: InodeId, name: &[u8]) -> Vec<u8> {
    short_key(parent, name).to_vec()
}

/// The key of a name, without an allocation for most names.
fn short_key(parent: InodeId, name: &[u8]) -> smallvec::SmallVec<u8, 64> {
    inode_key(PREFIX, parent)
        .iter()
        .chain(name)
        .copied()
        .collect()
}

/// All names of a directory.
pub fn range(parent: InodeId) -> KeyRange {
    KeyRange::prefix(&inode_key(PREFIX, parent))
}

/// Loads the entry of a name.
pub async fn load(
    txn: &mut dyn Transaction,
    parent: InodeId,
    name: &[u8],
    mode: ReadMode,
) -> Result<Option<Dentry>, MetaError> {
    let key = short_key(parent, name);
    let value = txn.get(&key, mode).await?;
    value.map(|value| Ok(read(&key, &value)?.0)).transpose()
}

/// Loads the entry of a name with its stamp. Conflicts with nothing.
pub async fn load_stamped(
    txn: &mut dyn Transaction,
    name: Name<'_>,
) -> Result<Option<(Dentry, u64)>, MetaError> {
    let key = short_key(name.directory, name.name);
    let value = txn.get(&key, ReadMode::Snapshot).await?;
    value.map(|value| read(&key, &value)).transpose()
}

/// Writes or removes a name, and first saves it if a snapshot needs it. The caller has read the
/// directory for conflict.
pub async fn set(
    txn: &mut dyn Transaction,
    directory: &Inode,
    name: &[u8],
    dentry: Option<&Dentry>,
) -> Result<(), MetaError> {
    let stamp = if directory.has_filesets() {
        Box::pin(save(txn, directory, name)).await?
    } else {
        0
    };
    match dentry {
        Some(dentry) if stamp > 0 => txn.set(
            &short_key(directory.id, name),
            &codec::encode(&Stamped(dentry.clone(), stamp)),
        ),
        Some(dentry) => store_unsaved(txn, directory.id, name, dentry),
        None => clear_unsaved(txn, directory.id, name),
    }
    Ok(())
}

/// Returns the stamp for the new name.
async fn save(txn: &mut dyn Transaction, directory: &Inode, name: &[u8]) -> Result<u64, MetaError> {
    let (now, name) = (
        directory.rare.membership.stamp,
        Name::new(directory.id, name),
    );
    if now > 0
        && let Some((dentry, stamp)) = load_stamped(txn, name).await?
        && stamp < now
    {
        let filesets = directory.filesets().to_vec();
        let membership = Membership { filesets, stamp };
        past::save_name(txn, name, SavedName { dentry, membership }).await?;
    }
    Ok(now)
}

/// Writes a name that no snapshot has: one of a cache, of a data set, or `.snapshots`.
pub fn store_unsaved(txn: &mut dyn Transaction, parent: InodeId, name: &[u8], dentry: &Dentry) {
    txn.set(&short_key(parent, name), &codec::encode(dentry));
}

/// Removes such a name.
pub fn clear_unsaved(txn: &mut dyn Transaction, parent: InodeId, name: &[u8]) {
    txn.clear(&short_key(parent, name));
}

/// Whether a directory has no names. Conflicts when a name is created meanwhile.
pub async fn is_empty(txn: &mut dyn Transaction, parent: InodeId) -> Result<bool, MetaError> {
    let options = RangeOptions {
        limit: 1,
        reverse: false,
    };
    let page = txn
        .get_range(range(parent), options, ReadMode::Serializable)
        .await?;
    Ok(page.items.is_empty())
}

/// A page of the names after `after`, or from the start when that is empty, and whether there are
/// more. Conflicts with nothing.
pub async fn list(
    txn: &mut dyn Transaction,
    parent: InodeId,
    after: &[u8],
    limit: usize,
) -> Result<(Vec<Named>, bool), MetaError> {
    list_as(txn, parent, after, limit, |(dentry, _)| dentry).await
}

/// Like `list`, and also returns the stamp of each entry.
pub async fn list_stamped(
    txn: &mut dyn Transaction,
    parent: InodeId,
    after: &[u8],
    limit: usize,
) -> Result<Page<(Dentry, u64)>, MetaError> {
    list_as(txn, parent, after, limit, |stamped| stamped).await
}

/// Names with their values, and whether there are more.
type Page<T> = (Vec<(Vec<u8>, T)>, bool);

async fn list_as<T>(
    txn: &mut dyn Transaction,
    parent: InodeId,
    after: &[u8],
    limit: usize,
    convert: fn((Dentry, u64)) -> T,
) -> Result<Page<T>, MetaError> {
    let mut range = range(parent);
    if !after.is_empty() {
        range.begin = successor(&key(parent, after));
    }
    let options = RangeOptions {
        limit,
        reverse: false,
    };
    let page = txn.get_range(range, options, ReadMode::Snapshot).await?;
    let mut named = Vec::with_capacity(page.items.len());
    for (key, value) in &page.items {
        let (_parent, name) = split_inode_key(PREFIX, key).ok_or_else(|| bad_key(key))?;
        named.push((name.to_vec(), convert(read(key, value)?)));
    }
    Ok((named, page.more))
}

#[cfg(test)]
mod tests {
    use kv::{Kv, mem::MemKv};
    use types::inode::FileKind;

    use super::*;

    #[test]
    fn the_key_is_the_written_one() {
        assert_eq!(key(InodeId(1), b"a"), b"DENT\0\0\0\0\0\0\0\x01a");
    }

    #[tokio::test]
    async fn pages_follow_each_other_in_byte_order() {
        let kv = MemKv::new();
        let mut txn = kv.begin();
        let dentry = |inode| Dentry {
            inode: InodeId(inode),
            kind: FileKind::File,
        };
        // \xff must not end the range early, and the names of the next directory must not appear.
        let names: [&[u8]; 4] = [b"a", b"a\0", b"b", b"\xff\xff"];
        for (number, name) in (10..).zip(names) {
            store_unsaved(&mut *txn, InodeId(5), name, &dentry(number));
        }
        store_unsaved(&mut *txn, InodeId(6), b"other", &dentry(1));
        let mut seen = Vec::new();
        let mut after = Vec::new();
        loop {
            let (page, more) = list(&mut *txn, InodeId(5), &after, 1).await.unwrap();
            seen.extend(page.iter().map(|(name, _)| name.clone()));
            if !more {
                break;
            }
            after.clone_from(seen.last().unwrap());
        }
        assert_eq!(seen, names);
        assert_eq!(is_empty(&mut *txn, InodeId(5)).await, Ok(false));
        assert_eq!(is_empty(&mut *txn, InodeId(7)).await, Ok(true));
    }
}
