//! Compares the files of a backup with their chunks. A backup does not contain the chunks: they
//! stay on the chains and may have changed since.
//!
//! | the chains hold | meaning | the restored file |
//! | --- | --- | --- |
//! | as much as at the backup, or more | unchanged, or written to | has its present content and length |
//! | less, without a gap, the last chunk is shorter, and the file had no holes | truncated, and maybe written again | has its present content and length |
//! | less in another way, or nothing | removed or truncated to 0, or chunks were lost | cannot be read |
//!
//! A removal deletes whole chunks, in any order. So if a chunk that was full is now shorter, the
//! file was truncated. The number of bytes that the chains held at the time of the backup is the
//! length of the file, except for files with holes, which the backup lists.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::BoxFuture;
use types::{id::InodeId, inode::FileKind, rpc::storage::HeldOfFile, status::Status};

use super::{
    check::{Checked, Known},
    held::HeldFiles,
    holes::Holes,
    large_map::LargeMap,
};

/// How a file differs from the backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// The file has another length now.
    Length {
        /// The present length.
        length: u64,
        /// The number of bytes that the chains hold.
        held: u64,
    },
    /// Chunks are missing.
    Lacks {
        /// The number of bytes that the chains hold.
        held: u64,
    },
}

/// The differences between the backup and the chains.
#[derive(Debug, Default)]
pub struct Changes {
    /// The files that have changed.
    pub files: BTreeMap<InodeId, Change>,
    /// The number of files that were created after the backup. Their chunks stay on the chains.
    pub newer: u64,
    /// The files whose top layer was sealed since, so that later writes have gone elsewhere.
    pub outdated: BTreeSet<InodeId>,
    /// The layers that lack chunks.
    pub lost_layers: BTreeSet<InodeId>,
}

/// Compares all files of a backup with what the chains hold. If `holes` is `None`, any file may
/// have had some.
///
/// # Errors
/// When a chain does not answer.
pub fn compare<'a>(
    checked: &'a Checked,
    holes: Option<&'a Holes>,
    held: &'a mut HeldFiles<'a>,
) -> BoxFuture<'a, Result<Changes, Status>> {
    Box::pin(async move {
        let (mut changes, mut layers) = (Changes::default(), LargeMap::default());
        let mut files = checked.inodes.values().peekable();
        let mut compare = |known: &Known, found: Option<&HeldOfFile>| {
            let is_plain = known.kind() == FileKind::File && !known.has_layers;
            let change = judge(known, holes, found).filter(|_| is_plain && !known.is_in_data_set());
            changes
                .files
                .extend(change.map(|change| (known.id, change)));
        };
        while let Some(found) = held.next().await? {
            match checked.layers.get(found.inode) {
                Some(layer) if found.is_sealed && layer.is_top => {
                    changes.outdated.extend(layer.files)
                }
                None if found.is_sealed => changes.outdated.extend([found.inode]),
                _ => {}
            }
            while let Some(known) = files.next_if(|it| it.id < found.inode) {
                compare(&known, None);
            }
            match files.next_if(|it| it.id == found.inode) {
                _ if checked.layers.contains(found.inode) => {
                    layers.insert(found.inode, found);
                }
                Some(known) => compare(&known, Some(&found)),
                None => changes.newer += 1,
            }
        }
        files.for_each(|known| compare(&known, None));
        judge_layers(checked, holes, &layers, &mut changes);

        Ok(changes)
    })
}

/// A frozen layer has all of its chunks or is being removed. A top can also have grown.
fn judge_layers(
    checked: &Checked,
    holes: Option<&Holes>,
    held: &LargeMap<InodeId, HeldOfFile>,
    changes: &mut Changes,
) {
    for (id, layer) in checked.layers.entries() {
        let before = holes.map_or(u64::from(!layer.is_top), |holes| holes.get(id).unwrap_or(0));
        // Shards can be missing without a loss, and a read never takes one for a hole
        // (protocol EC5).
        let (found, before) = (
            held.get(id),
            if layer.is_coded {
                u64::from(before > 0)
            } else {
                before
            },
        );
        let is_lost = found.as_ref().map_or(0, |it| it.bytes) < before;
        changes.lost_layers.extend(is_lost.then_some(id));
        for known in layer
            .files
            .iter()
            .filter_map(|file| checked.inodes.get(*file))
        {
            let length = found.as_ref().map_or(0, |it| {
                u64::from(it.last.index) * u64::from(known.chunk_size()) + u64::from(it.last.length)
            });
            if is_lost {
                changes.files.insert(known.id, Change::Lacks { held: 0 });
            } else if layer.is_top && length > known.length() {
                let held = known.data() + length - known.length();
                changes
                    .files
                    .entry(known.id)
                    .or_insert(Change::Length { length, held });
            }
        }
    }
}

fn judge(known: &Known, holes: Option<&Holes>, found: Option<&HeldOfFile>) -> Option<Change> {
    let length = known.length();
    let sparse = holes.and_then(|holes| holes.get(known.id));
    let expected = sparse.unwrap_or(length);
    let Some(found) = found else {
        return (expected > 0).then_some(Change::Lacks { held: 0 });
    };
    let chunk_size = u64::from(known.chunk_size());
    let end = u64::from(found.last.index) * chunk_size + u64::from(found.last.length);
    let is_longer = end > length;
    let held = found.bytes;
    let changed = Change::Length { length: end, held };
    if found.bytes >= expected {
        return is_longer.then_some(changed);
    }
    let was_dense = holes.is_some() && sparse.is_none();
    let was_cut = was_dense && found.bytes == end && end % chunk_size != 0 && !is_longer;
    Some(if was_cut {
        changed
    } else {
        Change::Lacks { held }
    })
}
