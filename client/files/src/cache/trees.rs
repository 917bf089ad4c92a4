//! Directories and trees, put together from the names and attributes in the cache.

use types::{
    dentry::Dentry,
    id::InodeId,
    inode::Inode,
    rpc::meta::{ReadDirEntry, ReadDirReply, SMALL_DIRECTORY_MAX},
    user::Identity,
};

use super::Cache;

/// The right to list a directory.
const READ: u32 = 4;

impl Cache {
    /// The only page of a small directory, if the cache has all of it and the user may list it
    /// (protocol LE15).
    pub(crate) fn listing(
        &self,
        user: &Identity,
        directory: InodeId,
        attributes: bool,
    ) -> Option<ReadDirReply> {
        let parent = self
            .settled(directory)
            .filter(|it| it.is_ordinary() && user.may(it, READ))?
            .parent()?;
        let entry = |(name, inode)| {
            let kind = self.last_known(inode, |it, _| it.kind())?;
            let dentry = Dentry { inode, kind };
            let inode = if attributes {
                Some(self.settled(inode)?)
            } else {
                None
            };
            Some(ReadDirEntry {
                name,
                dentry,
                inode,
            })
        };
        let names = self.names.all(directory, SMALL_DIRECTORY_MAX)?;
        let entries = names.into_iter().map(entry).collect::<Option<_>>()?;
        Some(ReadDirReply {
            entries,
            more: false,
            parent,
        })
    }

    /// The inodes that a walk through a tree probably visits next, beginning with `first` in
    /// `directory`. The walk includes the directories above as long as `is_walked` says so.
    pub(crate) fn following(
        &self,
        directory: InodeId,
        first: InodeId,
        is_walked: impl Fn(InodeId) -> bool,
    ) -> impl Iterator<Item = InodeId> {
        let (mut above, mut next) = (Some((directory, first)), vec![first]);
        std::iter::from_fn(move || {
            while next.is_empty() {
                let (directory, last) = above.filter(|it| is_walked(it.0))?;
                next.extend(
                    self.names
                        .inodes_in(directory)
                        .into_iter()
                        .rev()
                        .take_while(|it| *it != last),
                );
                let parent = self
                    .last_known(directory, |it, _| Inode::parent(it))
                    .flatten();
                above = parent
                    .filter(|it| *it != directory)
                    .map(|it| (it, directory));
            }
            let id = next.pop()?;
            next.extend(self.names.inodes_in(id).into_iter().rev());
            Some(id)
        })
    }
}
