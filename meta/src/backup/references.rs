//! Checks the references to layers and snapshots (protocol LY8), given all records in any order.

use std::collections::BTreeSet;

use types::{id::InodeId, inode::Inode};

use super::large_map::LargeMap;
use crate::store::{filesets::references::ReferenceHolder, record::Record};

/// A layer as the records name it.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct NamedLayer {
    /// The present files that have it.
    pub files: Vec<InodeId>,
    /// One of them has it as its top.
    pub is_top: bool,
    /// It has shards instead of replicas.
    pub is_coded: bool,
    holders: BTreeSet<ReferenceHolder>,
}

/// What has been read so far.
#[derive(Debug, Default)]
pub(super) struct References {
    pub(super) layers: LargeMap<InodeId, NamedLayer>,
    to_layers: LargeMap<(InodeId, ReferenceHolder)>,
    origins: BTreeSet<(u64, ReferenceHolder)>,
    to_snapshots: BTreeSet<(u64, ReferenceHolder)>,
    snapshots: BTreeSet<u64>,
    /// The tops of the clones that have no name yet.
    pub(super) cloning: BTreeSet<InodeId>,
}

impl References {
    pub(super) fn read(&mut self, record: &Record) {
        match record {
            Record::Inode(inode) => {
                self.read_inode(inode, ReferenceHolder::present(inode.id), true)
            }
            Record::Kept(inode, holder) => self.read_inode(inode, *holder, false),
            Record::LayerReference(layer, holder) => self.to_layers.insert((*layer, *holder), ()),
            Record::SnapshotReference(number, holder) => {
                _ = self.to_snapshots.insert((*number, *holder))
            }
            Record::Snapshot(id) => _ = self.snapshots.insert(id.number),
            Record::Cloning(top) => _ = self.cloning.insert(*top),
            _ => {}
        }
    }

    fn read_inode(&mut self, inode: &Inode, holder: ReferenceHolder, is_present: bool) {
        if let Some(layout) = inode.layout().filter(|_| inode.has_layers()) {
            let stack = inode.stack();
            for (id, layout) in stack.all(layout) {
                self.layers.change(id, |layer| {
                    layer.holders.insert(holder);
                    layer.files.extend(is_present.then_some(inode.id));
                    layer.is_coded = layout.is_coded();
                    layer.is_top |= stack.top == Some(id);
                });
            }
        }
        self.origins.extend(
            inode
                .origin()
                .map(|origin| (origin.snapshot.number, holder)),
        );
    }

    /// What is wrong, each with its inode. `is_removed` says whether the chunks of a layer are
    /// queued for removal.
    pub(super) fn problems(&self, is_removed: impl Fn(InodeId) -> bool) -> Vec<(InodeId, String)> {
        let mut found = Vec::new();
        for (id, layer) in self.layers.entries() {
            for holder in &layer.holders {
                let problems = [
                    (
                        !self.to_layers.contains((id, *holder)),
                        "without a reference",
                    ),
                    (
                        layer.is_top && layer.holders.len() > 1,
                        "which is shared although it can be written",
                    ),
                    (is_removed(id), "whose chunks are queued for removal"),
                ];
                let problems = problems.into_iter().filter(|(is_wrong, _)| *is_wrong);
                found.extend(problems.map(|(_, what)| {
                    (
                        holder.inode,
                        format!("inode {} has layer {id}, {what}", holder.inode),
                    )
                }));
            }
        }
        let is_named = |layer, holder| {
            self.layers
                .get(layer)
                .is_some_and(|it| it.holders.contains(&holder))
        };
        for (layer, holder) in self
            .to_layers
            .entries()
            .map(|it| it.0)
            .filter(|(layer, holder)| !is_named(*layer, *holder) && holder.is_record())
        {
            found.push((
                holder.inode,
                format!(
                    "inode {} has a reference to layer {layer}, which it does not have",
                    holder.inode
                ),
            ));
        }
        for (number, holder) in self.origins.symmetric_difference(&self.to_snapshots) {
            found.push((
                holder.inode,
                format!(
                    "the origin of directory {} and its reference to snapshot {number} differ",
                    holder.inode
                ),
            ));
        }
        for (number, holder) in self
            .origins
            .iter()
            .filter(|(number, _)| !self.snapshots.contains(number))
        {
            found.push((
                holder.inode,
                format!(
                    "directory {} needs snapshot {number}, which does not exist",
                    holder.inode
                ),
            ));
        }
        found
    }
}
