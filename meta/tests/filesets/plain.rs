//! A file system whose snapshots and clones are plain copies.

use std::collections::{BTreeMap, BTreeSet};

/// What can be seen of a file or directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Shown {
    pub(super) is_directory: bool,
    pub(super) mode: u32,
    pub(super) length: u64,
    /// The lengths of its chunks, which stand for their content.
    pub(super) chunks: BTreeMap<u32, u32>,
}

/// A copy of a tree by paths, which begin with a slash. The top has the empty one. Names of one
/// file have the same number.
pub(super) type Tree = BTreeMap<String, (u32, Shown)>;

/// Inodes are numbers. The root has the empty path.
#[derive(Debug, Default)]
pub(super) struct Plain {
    pub(super) names: BTreeMap<String, u32>,
    pub(super) inodes: Vec<Shown>,
    pub(super) filesets: BTreeSet<u32>,
    pub(super) with_trash: BTreeSet<u32>,
    /// By the top of the fileset, and the name.
    pub(super) snapshots: BTreeMap<(u32, String), Tree>,
}

/// The rest of a path that is `top` or lies below it.
pub(super) fn below<'a>(path: &'a str, top: &str) -> Option<&'a str> {
    path.strip_prefix(top)
        .filter(|rest| rest.is_empty() || rest.starts_with('/'))
}

pub(super) fn part(tree: &Tree, top: &str) -> Tree {
    let inside = tree
        .iter()
        .filter_map(|(path, it)| Some((below(path, top)?.to_owned(), it.clone())));
    inside.collect()
}

impl Plain {
    pub(super) fn add(&mut self, path: String, shown: Shown) -> u32 {
        let number = u32::try_from(self.inodes.len()).unwrap();
        self.inodes.push(shown);
        self.names.insert(path, number);
        number
    }

    pub(super) fn at(&mut self, path: &str) -> &mut Shown {
        &mut self.inodes[self.names[path] as usize]
    }

    pub(super) fn path_of(&self, inode: u32) -> String {
        self.names
            .iter()
            .find(|(_, it)| **it == inode)
            .unwrap()
            .0
            .clone()
    }

    pub(super) fn copy(&self, top: &str) -> Tree {
        let all = self
            .names
            .iter()
            .map(|(path, it)| (path.clone(), (*it, self.inodes[*it as usize].clone())));
        part(&all.collect(), top)
    }

    /// Makes new inodes for a copy. A directory that has the path stays.
    pub(super) fn paste(&mut self, tree: &Tree, top: &str, keeps_links: bool) {
        let mut made = BTreeMap::new();
        for (rest, (number, shown)) in tree {
            let path = format!("{top}{rest}");
            match made.get(number).filter(|_| keeps_links) {
                Some(inode) => drop(self.names.insert(path, *inode)),
                None if shown.is_directory && self.names.contains_key(&path) => {
                    *self.at(&path) = shown.clone()
                }
                None => drop(made.insert(*number, self.add(path, shown.clone()))),
            }
        }
    }

    /// Removes the names at and below a path, and returns them without it.
    pub(super) fn take(&mut self, top: &str) -> Vec<(String, u32)> {
        let taken = Vec::from_iter(
            self.copy(top)
                .into_iter()
                .map(|(rest, (inode, _))| (rest, inode)),
        );
        self.names.retain(|path, _| below(path, top).is_none());
        taken
    }

    pub(super) fn put(&mut self, top: &str, names: Vec<(String, u32)>) {
        self.names.extend(
            names
                .into_iter()
                .map(|(rest, inode)| (format!("{top}{rest}"), inode)),
        );
    }

    /// Whether a rename would take a directory out of a fileset (protocol VO2).
    pub(super) fn leaves_fileset(&self, old: &str, new: &str) -> bool {
        let is_inside = |path, top| below(path, top).is_some_and(|rest| !rest.is_empty());
        let mut tops = self.names.iter().filter(|(_, inode)| {
            self.with_trash.contains(inode) || self.snapshots.keys().any(|(top, _)| top == *inode)
        });
        self.inodes[self.names[old] as usize].is_directory
            && tops.any(|(top, _)| is_inside(old, top) && !is_inside(new, top))
    }

    pub(super) fn has_fileset_below(&self, top: &str) -> bool {
        self.copy(top)
            .values()
            .skip(1)
            .any(|(inode, _)| self.filesets.contains(inode))
    }

    pub(super) fn has_snapshots_within(&self, top: &str) -> bool {
        let inside = self.copy(top);
        self.snapshots
            .keys()
            .any(|(fileset, _)| inside.values().any(|(inode, _)| inode == fileset))
    }
}
