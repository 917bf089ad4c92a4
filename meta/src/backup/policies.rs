//! Checks the policies of directories (protocol HI1, VO2, RW1), given all records in any order.

use std::collections::{BTreeMap, BTreeSet};

use types::{
    fileset::{FilesetId, Policy},
    id::InodeId,
    inode::Inode,
};

use super::large_map::LargeMap;
use crate::{
    resolve::DEPTH_MAX,
    rules::{combining, merging::LAYERS_WANTED},
    store::{filesets::tasks::Task, record::Record},
};

/// What the first pass has read. Inodes outside of filesets take no memory here.
#[derive(Debug, Default)]
pub(super) struct Policies {
    of_tops: BTreeMap<InodeId, Vec<Policy>>,
    filesets: BTreeSet<FilesetId>,
    walks: BTreeSet<(FilesetId, InodeId)>,
    /// The filesets of inodes.
    members: LargeMap<InodeId, Vec<FilesetId>>,
    /// The files with too many layers, and those whose merge is queued.
    deep: BTreeSet<InodeId>,
    merged: BTreeSet<InodeId>,
}

impl Policies {
    pub(super) fn read(&mut self, record: &Record) {
        match record {
            Record::Inode(inode) => self.read_inode(inode),
            Record::Policy(top, policy) => self.of_tops.entry(*top).or_default().push(*policy),
            Record::Fileset(id, Some(_)) => _ = self.filesets.insert(*id),
            Record::Walk(id, directory) => _ = self.walks.insert((*id, *directory)),
            Record::Task(Task::Merge(file)) => _ = self.merged.insert(*file),
            _ => {}
        }
    }

    fn read_inode(&mut self, inode: &Inode) {
        let own = [
            (inode.is_top_of_tree(), Policy::Tree),
            (inode.data_set == Some(inode.id), Policy::DataSet),
            (inode.rare.top_of.is_some(), Policy::History),
        ];
        for (_, policy) in own.into_iter().filter(|(has, _)| *has) {
            self.of_tops.entry(inode.id).or_default().push(policy);
        }
        if !inode.filesets().is_empty() {
            self.members.insert(inode.id, inode.filesets().to_vec());
        }
        if inode
            .rare
            .layers
            .as_ref()
            .is_some_and(|it| it.top.is_some() && it.frozen.len() > LAYERS_WANTED)
        {
            self.deep.insert(inode.id);
        }
    }

    /// A fileset of a directory that one of its entries lacks, and that no walk will add.
    pub(super) fn missing(&self, directory: InodeId, entry: InodeId) -> Option<FilesetId> {
        if self
            .of_tops
            .get(&entry)
            .is_some_and(|it| it.contains(&Policy::Cache))
        {
            return None;
        }
        let own = self.members.get(entry).unwrap_or_default();
        let is_missing = |id: &FilesetId| {
            !own.contains(id)
                && self.filesets.contains(id)
                && !self.walks.contains(&(*id, directory))
        };
        self.members.get(directory)?.into_iter().find(is_missing)
    }

    /// What else is wrong, each with its inode. `parent` leads up from a directory with a name.
    pub(super) fn problems(
        &self,
        parent: impl Fn(InodeId) -> Option<InodeId>,
    ) -> Vec<(InodeId, String)> {
        let unqueued = self.deep.difference(&self.merged);
        let mut found = Vec::from_iter(unqueued.map(|id| {
            (
                *id,
                format!("inode {id} has too many layers, but its merge is not queued"),
            )
        }));
        for (id, inner) in &self.of_tops {
            for above in std::iter::successors(Some(*id), |it| parent(*it)).take(DEPTH_MAX) {
                for outer in self.of_tops.get(&above).into_iter().flatten() {
                    let refused = inner.iter().filter(|it| {
                        (above != *id || outer < it) && combining::refuses(*outer, **it)
                    });
                    found.extend(refused.map(|it| {
                        (
                            *id,
                            format!(
                                "directory {id} has {it} inside of {outer} at directory {above}"
                            ),
                        )
                    }));
                }
            }
        }
        found
    }
}
