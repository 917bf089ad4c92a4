//! `UPLD` + inode id of the directory -> `Upload`: its finished files appear in a bucket. `UOBJ` +
//! inode id + key -> `UploadedFile`. The inode of the directory has `HAS_EXTRAS` set.

use kv::{KeyRange, RangeOptions, ReadMode, Transaction};
use types::{
    codec,
    id::InodeId,
    upload::{Upload, UploadedFile},
};

use super::{
    bad_key, decode, inode_key,
    object::{keyed, range_below},
    split_inode_key,
    table::Table,
};
use crate::{error::MetaError, store::table};

pub(crate) const PREFIX: [u8; 4] = *b"UPLD";
const UPLOADS: Table<InodeId, Upload> = Table::new(PREFIX);
pub(crate) const FILE: [u8; 4] = *b"UOBJ";

/// Loads an upload. Conflicts when it changes.
pub async fn load(
    txn: &mut dyn Transaction,
    directory: InodeId,
) -> Result<Option<Upload>, MetaError> {
    UPLOADS.load(txn, directory, ReadMode::Serializable).await
}

/// Writes an upload.
pub fn store(txn: &mut dyn Transaction, upload: &Upload) {
    UPLOADS.store(txn, upload.directory, upload);
}

/// Removes an upload, and what is known of its files.
pub async fn clear(txn: &mut dyn Transaction, directory: InodeId) -> Result<(), MetaError> {
    if load(txn, directory).await?.is_some() {
        txn.clear(&inode_key(PREFIX, directory));
        txn.clear_range(KeyRange::prefix(&inode_key(FILE, directory)));
    }
    Ok(())
}

/// All uploads.
pub async fn all(txn: &mut dyn Transaction) -> Result<Vec<Upload>, MetaError> {
    let all = UPLOADS
        .all(txn, UPLOADS.after(None), ReadMode::Snapshot)
        .await?;
    Ok(all.into_iter().map(|(_, it)| it).collect())
}

/// Writes what was uploaded for a file.
pub fn store_file(txn: &mut dyn Transaction, directory: InodeId, key: &str, file: &UploadedFile) {
    txn.set(&keyed(FILE, directory, key), &codec::encode(file));
}

/// What is known of the object with this key. Conflicts when it changes.
pub async fn load_file(
    txn: &mut dyn Transaction,
    directory: InodeId,
    key: &str,
) -> Result<Option<UploadedFile>, MetaError> {
    let key = keyed(FILE, directory, key);
    table::load(txn, &key, ReadMode::Serializable).await
}

/// Forgets what was uploaded for a file.
pub fn clear_file(txn: &mut dyn Transaction, directory: InodeId, key: &str) {
    txn.clear(&keyed(FILE, directory, key));
}

/// A page of the uploaded files that belong to a part (`is_below`) and follow a key, and whether
/// there are more.
pub async fn list_files(
    txn: &mut dyn Transaction,
    directory: InodeId,
    below: &str,
    after: &str,
    limit: usize,
) -> Result<(Vec<(String, UploadedFile)>, bool), MetaError> {
    let range = range_below(FILE, directory, below, after);
    let options = RangeOptions {
        limit,
        reverse: false,
    };
    let page = txn.get_range(range, options, ReadMode::Snapshot).await?;
    let files = page.items.iter().map(|(key, value)| {
        let (_directory, name) = split_inode_key(FILE, key).ok_or_else(|| bad_key(key))?;
        let name = String::from_utf8(name.to_vec()).map_err(|_| bad_key(key))?;
        Ok((name, decode(key, value)?))
    });
    Ok((files.collect::<Result<_, MetaError>>()?, page.more))
}
