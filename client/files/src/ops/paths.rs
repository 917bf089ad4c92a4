//! Paths, for programs that do not go through a kernel: it resolves them for a mount.

use std::{sync::atomic::Ordering, time::Duration};

use futures::future::BoxFuture;
use types::{
    dentry::Name,
    id::InodeId,
    inode::{FileKind, Inode, InodeData},
    status::{Status, StatusCode},
    user::Identity,
};

use crate::FileSystem;

/// How many symlinks one path may lead through, as in Linux.
const LINKS_MAX: u32 = 40;

/// What `locate` does with the last name of a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LastName {
    /// Looks it up, and follows it if it is a symlink (stat(2), open(2)).
    Followed,
    /// Looks it up. A symlink is the result (lstat(2)).
    NotFollowed,
    /// Does not look it up. This saves a request if the next operation creates, renames or removes
    /// the name.
    NotLookedUp,
}

/// Where a path leads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Location {
    /// The directory that contains the last name.
    pub directory: InodeId,
    /// The last name. Empty for the root, and if the path ends with `.` or `..`.
    pub name: Vec<u8>,
    /// The inode of the last name. `None` if it does not exist or was not looked up.
    pub inode: Option<Inode>,
}

impl FileSystem {
    /// Resolves a path from the root of the file system. It may contain `.`, `..` and symlinks.
    /// Slashes at the start and at the end do not matter. Each directory on the way needs one
    /// request.
    ///
    /// # Errors
    /// `NotFound` when a directory on the way does not exist; `NotDirectory`, `AccessDenied`,
    /// `TooManyLinks`; `NotSupported` for a symlink to an absolute path, because that depends on
    /// where the file system is mounted.
    pub fn locate<'a>(
        &'a self,
        identity: &'a Identity,
        path: &'a [u8],
        last: LastName,
    ) -> BoxFuture<'a, Result<Location, Status>> {
        Box::pin(async move {
            match self.resolve(identity, path, last).await {
                // A directory that was remembered does not exist any more.
                Err(status) if status.code == StatusCode::Stale => {
                    self.ctx.cache.names.clear();
                    self.resolve(identity, path, last).await
                }
                found => found,
            }
        })
    }

    /// From now on, [`locate`](Self::locate) uses the names of directories again for this long.
    /// This is for a client without leases that has one user: the rights to search these
    /// directories are not checked again.
    ///
    /// With `NotLookedUp`, the directory may have been removed. The next operation then returns
    /// `Stale`. Clear the names of the [`cache`](Self::cache) after that, and try again.
    pub fn remember_directories(&self, valid: Duration) {
        self.leases().trust_for(valid);
        self.parts
            .remembers_directories
            .store(true, Ordering::Relaxed);
    }

    async fn resolve(
        &self,
        identity: &Identity,
        path: &[u8],
        last: LastName,
    ) -> Result<Location, Status> {
        let remembers = self.parts.remembers_directories.load(Ordering::Relaxed);
        let remembered = remembers.then_some(&self.ctx.cache.names);
        let (mut directory, mut links) = (self.top(), 0);
        // The next one is at the end.
        let mut left = names(path);
        while let Some(name) = left.pop() {
            match &name[..] {
                b"." => continue,
                b".." => {
                    directory = self.parent(identity, directory).await?;
                    continue;
                }
                _ => {}
            }
            let is_last = left.is_empty();
            let location = |inode| Location {
                directory,
                name: name.clone(),
                inode,
            };
            if is_last && last == LastName::NotLookedUp {
                return Ok(location(None));
            }
            if let Some(known) = remembered
                .filter(|_| !is_last)
                .and_then(|it| it.find(directory, &name)?)
            {
                directory = known;
                continue;
            }
            let begun = self.leases().asks();
            let inode = match self.lookup(identity, directory, &name).await {
                Err(status) if is_last && status.code == StatusCode::NotFound => {
                    return Ok(location(None));
                }
                found => found?.value,
            };
            match &inode.data {
                InodeData::Symlink { target } if !is_last || last == LastName::Followed => {
                    links += 1;
                    check_link(&name, target, links)?;
                    left.extend(names(target));
                }
                _ if is_last => return Ok(location(Some(inode))),
                _ => {
                    check_directory(&inode)?;
                    remembered.inspect(|it| {
                        it.insert(Name::new(directory, &name), Some(inode.id), begun)
                    });
                    directory = inode.id;
                }
            }
        }
        Ok(Location {
            directory,
            name: Vec::new(),
            inode: Some(self.stat(identity, directory).await?.value),
        })
    }

    /// The directory above a directory.
    async fn parent(&self, identity: &Identity, directory: InodeId) -> Result<InodeId, Status> {
        match self.stat(identity, directory).await?.value.data {
            _ if directory == self.top() => Ok(directory),
            InodeData::Directory { parent, .. } => Ok(parent),
            _ => Err(not_directory(directory)),
        }
    }
}

/// The names in a path, the last one first.
fn names(path: &[u8]) -> Vec<Vec<u8>> {
    let names = path.rsplit(|byte| *byte == b'/');
    let names = names.filter(|name| !name.is_empty());
    names.map(<[u8]>::to_vec).collect()
}

fn check_directory(inode: &Inode) -> Result<(), Status> {
    match inode.kind() {
        FileKind::Directory => Ok(()),
        _ => Err(not_directory(inode.id)),
    }
}

fn not_directory(inode: InodeId) -> Status {
    let message = format!("inode {inode} is no directory");
    Status::new(StatusCode::NotDirectory, message)
}

/// `links` is how many symlinks the path has led through, including this one.
fn check_link(name: &[u8], target: &[u8], links: u32) -> Result<(), Status> {
    let (name, target) = (name.escape_ascii(), target.escape_ascii());
    if links > LINKS_MAX {
        let message = format!("the path leads through more than {LINKS_MAX} symlinks");
        return Err(Status::new(StatusCode::TooManyLinks, message));
    }
    if target.clone().next() == Some(b'/') {
        let message = format!(
            "the symlink `{name}` leads to the absolute path {target}, which only a mount can follow"
        );
        return Err(Status::new(StatusCode::NotSupported, message));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_a_list_of_names() {
        assert_eq!(names(b"/a//b c/"), [b"b c".to_vec(), b"a".to_vec()]);
        assert!(names(b"").is_empty() && names(b"///").is_empty());
    }

    #[test]
    fn only_relative_links_are_followed_and_not_forever() {
        let code = |target, links| check_link(b"link", target, links).map_err(|status| status.code);
        assert_eq!(code(b"../x", LINKS_MAX), Ok(()));
        assert_eq!(code(b"../x", LINKS_MAX + 1), Err(StatusCode::TooManyLinks));
        assert_eq!(code(b"/mnt/x", 1), Err(StatusCode::NotSupported));
    }
}
