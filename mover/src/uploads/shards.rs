//! Removes the shards of a checkpoint of PyTorch from the bucket when another one has replaced it
//! (protocol DS16).
//!
//! `CheckpointWriter` gives the shards of each save new names, so that replacing `.metadata`
//! replaces the checkpoint in one step. Outside of data sets, no other objects are ever removed.

use std::collections::{BTreeMap, BTreeSet};

use client::Layers;
use common::collect::CollectTree as _;
use types::{
    data_set::directory_of,
    inode::Inode,
    rpc::meta::{NoteUpload, NoteUploadRequest},
    status::Status,
    upload::FileVersion,
};

use super::{Known, Uploads, send::Target};

const METADATA: &str = ".metadata";
const ENDING: &str = ".distcp";
/// The longest `.metadata` that is read.
const METADATA_BYTES_MAX: u64 = 256 << 20;

fn is_shard(name: &str) -> bool {
    name.starts_with("__") && name.ends_with(ENDING) && !name.contains('/')
}

/// Whether a key without a file may be a shard that the next `.metadata` of its directory replaces.
pub(super) fn may_be_replaced(key: &str, files: &BTreeMap<String, Inode>) -> bool {
    let directory = directory_of(key);
    is_shard(&key[directory.len()..]) && files.contains_key(&format!("{directory}{METADATA}"))
}

/// The names of shards in a `.metadata`, which is a pickle.
fn names_in(metadata: &[u8]) -> BTreeSet<&[u8]> {
    let ends = metadata
        .windows(ENDING.len())
        .enumerate()
        .filter(|(_, it)| *it == ENDING.as_bytes());
    let names = ends.flat_map(|(end, _)| {
        let starts =
            (end.saturating_sub(255)..end).filter(|start| metadata[*start..].starts_with(b"__"));
        starts.map(move |start| &metadata[start..end + ENDING.len()])
    });
    names.collect_tree()
}

impl Uploads {
    /// To be called when a file has arrived. If it is a `.metadata`, removes the shards beside it
    /// that came from here, that it does not name and that have no file. Returns whether there were
    /// any.
    pub(super) async fn remove_old_shards(
        &self,
        target: &Target<'_>,
        key: &str,
        inode: &Inode,
        files: &BTreeMap<String, Inode>,
        known: &Known,
    ) -> Result<bool, Status> {
        let directory = directory_of(key);
        let is_metadata =
            &key[directory.len()..] == METADATA && inode.length() <= METADATA_BYTES_MAX;
        let Some((version, layers)) = FileVersion::of(inode)
            .zip(Layers::of(inode))
            .filter(|_| is_metadata)
        else {
            return Ok(false);
        };
        let beside = known
            .range(directory.to_owned()..)
            .take_while(|(key, _)| key.starts_with(directory));
        // A shard from another cluster may belong to a save whose `.metadata` is still to come.
        let own = beside.filter(|(_, file)| file.version.is_some());
        let mut old = Vec::from_iter(
            own.filter(|(key, _)| is_shard(&key[directory.len()..]) && !files.contains_key(*key)),
        );
        if old.is_empty() {
            return Ok(false);
        }
        let content = self.read(version, &layers, 0..version.length).await?;
        let named = names_in(&content);
        // The bytes may be those of a later version.
        if self.check(key, version).await?.is_err() || named.is_empty() {
            return Ok(false);
        }
        old.retain(|(key, _)| !named.contains(&key.as_bytes()[directory.len()..]));
        for page in old.chunks(100) {
            let removals = page.iter().map(|(key, file)| target.remove(key, file));
            futures::future::try_join_all(Vec::from_iter(removals)).await?;
            let request = NoteUploadRequest {
                directory: target.upload.directory,
                upload: Some(target.upload.clone()),
                files: Vec::new(),
                removed: page.iter().map(|(key, _)| (*key).clone()).collect(),
            };
            self.duty.ask::<NoteUpload>(&request).await?;
        }
        Ok(true)
    }
}
