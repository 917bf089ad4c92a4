//! Finds the paths of some files while all records are read in the order of their keys. Names come
//! before inodes.

use types::{
    dentry::Dentry,
    id::{InodeId, ROOT_INODE},
    inode::FileKind,
};

use super::large_map::LargeMap;

/// The greatest depth. A deeper path means that the directories form a cycle.
const DEPTH_MAX: usize = 10_000;

/// The names of directories and of some files.
#[derive(Debug, Default)]
pub struct Paths(LargeMap<InodeId, (InodeId, Vec<u8>)>);

impl Paths {
    /// Remembers a name if a path may need it.
    pub fn note(&mut self, directory: InodeId, name: &[u8], dentry: Dentry, is_wanted: bool) {
        if (is_wanted || dentry.kind == FileKind::Directory) && !self.0.contains(dentry.inode) {
            self.0.insert(dentry.inode, (directory, name.to_vec()));
        }
    }

    /// Whether an inode is `top`, or is known to lie below it.
    pub fn is_within(&self, inode: InodeId, top: InodeId) -> bool {
        let above = std::iter::successors(Some(inode), |at| Some(self.0.get(*at)?.0));
        top == ROOT_INODE || above.take(DEPTH_MAX).any(|at| at == top)
    }

    /// Returns the path of an inode, from as far up as the names are known.
    pub fn of(&self, inode: InodeId) -> Vec<u8> {
        let (mut names, mut at) = (Vec::new(), inode);
        while let Some((above, name)) = self.0.get(at)
            && names.len() < DEPTH_MAX
        {
            names.push(name);
            at = above;
        }
        let mut path = Vec::new();
        if at != ROOT_INODE {
            // The parent directory was being removed, or the file has no name any more.
            path.extend_from_slice(format!("(inode {at})").as_bytes());
        }
        for name in names.iter().rev() {
            path.push(b'/');
            path.extend_from_slice(name);
        }
        path
    }
}
