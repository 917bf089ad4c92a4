//! The directory `3fs-virt`, through which programs find the interface for rings. Programs that
//! were written for 3FS expect it at the top of the mount. A container may see only a tree or a
//! data set, so their tops have one too (protocol KU12). It exists only on this machine, and
//! listings do not show it.
//!
//! ```text
//! 3fs-virt/socket      a link to the socket of `ring_server`
//! 3fs-virt/iovs/<id>   links to shared memory (`ring_server::Links`); the directory looks empty, as the ids are secrets
//! ```

use std::ops::Range;

use files::{DirEntry, Listing};
use ring_server::{Link, Program, RingServer};
use types::{
    acl::Acls,
    dentry::Name,
    id::InodeId,
    inode::{FileKind, Inode, InodeData, InodeFlags, Times},
    rare::Rare,
    status::{Status, StatusCode},
    user::Identity,
};

use super::Core;

const NAME: &[u8] = b"3fs-virt";
const SOCKET_NAME: &[u8] = b"socket";
const LINKS_NAME: &[u8] = b"iovs";

/// The numbers of these files begin here. Inode ids have 53 bits.
const FIRST: u64 = 1 << 63;
/// The kernel gives a directory one parent. So the number of each virtual directory is one of these
/// plus the id of its top.
const DIRECTORY: u64 = FIRST;
const LINKS: u64 = FIRST + TOPS;
const TOPS: u64 = 1 << 56;
/// The numbers of the files and directories with which commands show their rights.
pub(crate) const CHECKED_NODES: Range<u64> = FIRST + 2 * TOPS..FIRST + 3 * TOPS;
const SOCKET: InodeId = InodeId((u64::MAX << 48) + 1);
const FIRST_LINK: u64 = SOCKET.0 + 2;

/// Whether an inode belongs to a virtual directory.
pub(crate) fn is_virtual(inode: InodeId) -> bool {
    inode.0 >= FIRST
}

/// Whether a name can lead to a virtual file. `Core::rings_of` knows it.
pub(super) fn may_be_virtual(parent: InodeId, name: &[u8]) -> bool {
    is_virtual(parent) || name == NAME
}

/// Splits the number of a virtual directory into `DIRECTORY` or `LINKS`, and its top.
fn split(id: InodeId) -> (u64, InodeId) {
    (id.0 - id.0 % TOPS, InodeId(id.0 % TOPS))
}

fn joined(kind: u64, top: InodeId) -> InodeId {
    InodeId(kind + top.0)
}

fn inode(id: InodeId, mode: u32, data: InodeData) -> Inode {
    Inode {
        id,
        uid: 0,
        gid: 0,
        mode,
        nlink: 1,
        times: Times::default(),
        acls: Acls::default(),
        flags: InodeFlags::NONE,
        data_set: None,
        data,
        tree: None,
        rare: Rare::NONE,
    }
}

fn directory(id: InodeId, parent: InodeId, mode: u32) -> Inode {
    let data = InodeData::Directory {
        parent,
        layout: None,
    };
    inode(id, mode, data)
}

fn link(link: Link) -> Inode {
    let (id, owner) = (InodeId(FIRST_LINK + link.number), link.owner);
    let made = i64::try_from(link.made.0).unwrap_or(i64::MAX);
    Inode {
        uid: owner.user,
        gid: owner.group,
        times: Times {
            atime_ns: made,
            mtime_ns: made,
            ctime_ns: link.made.0,
            birth_ns: link.made.0,
        },
        ..inode(
            id,
            0o777,
            InodeData::Symlink {
                target: link.target,
            },
        )
    }
}

fn not_found() -> Status {
    Status::new(StatusCode::NotFound, "no such virtual file")
}

/// The link was removed, or its program has ended.
pub(super) fn gone() -> Status {
    Status::new(StatusCode::Stale, "the virtual file was removed")
}

pub(super) fn read_only() -> Status {
    let message = "the virtual directory cannot be changed";
    Status::new(StatusCode::NotPermitted, message)
}

impl Core {
    /// The server of rings, if a name is virtual.
    pub(super) async fn rings_of(&self, parent: InodeId, name: &[u8]) -> Option<&RingServer> {
        let rings = self
            .rings
            .as_ref()
            .filter(|_| may_be_virtual(parent, name))?;
        // In a box, because it is rare and large.
        let is_its =
            is_virtual(parent) || parent == self.top.0 || Box::pin(self.is_top(parent)).await;
        is_its.then_some(rings)
    }

    /// Whether a directory is the top of a tree or of a data set.
    async fn is_top(&self, directory: InodeId) -> bool {
        let is_top = |it: &Inode| it.is_top_of_tree() || it.data_set == Some(it.id);
        // A top stays one, so no server is needed.
        if self
            .files
            .cache()
            .last_known(directory, |known, _| is_top(known))
            == Some(true)
        {
            return true;
        }
        // If no server answers, the request that follows fails too.
        let found = self.files.stat(&Identity::of_client(), directory).await;
        found.is_ok_and(|found| is_top(&found.value))
    }

    /// Looks up a name. Returns `None` if it is not a virtual file.
    pub(super) async fn find_virtual(
        &self,
        parent: InodeId,
        name: &[u8],
    ) -> Option<Result<Inode, Status>> {
        let rings = self.rings_of(parent, name).await?;
        let found = match (split(parent), name) {
            _ if !is_virtual(parent) => self.virtual_inode(joined(DIRECTORY, parent)),
            ((DIRECTORY, _), SOCKET_NAME) => self.virtual_inode(SOCKET),
            ((DIRECTORY, top), LINKS_NAME) => self.virtual_inode(joined(LINKS, top)),
            ((LINKS, _), name) => rings.links().find(name).map(link),
            _ => None,
        };
        Some(found.ok_or_else(not_found))
    }

    /// The attributes of a virtual file. `None` if it is none, or does not exist any more.
    pub(super) fn virtual_inode(&self, id: InodeId) -> Option<Inode> {
        let rings = self.rings.as_ref()?;
        match split(id) {
            (DIRECTORY, top) => Some(directory(id, top, 0o555)),
            // Like /tmp: all users can make links, and remove their own.
            (LINKS, top) => Some(directory(id, joined(DIRECTORY, top), 0o1777)),
            _ if id == SOCKET => {
                let target = rings.socket().as_os_str().as_encoded_bytes().to_vec();
                Some(inode(id, 0o777, InodeData::Symlink { target }))
            }
            _ => {
                let number = id.0.checked_sub(FIRST_LINK)?;
                rings.links().get(number).map(link)
            }
        }
    }

    /// Registers memory. Returns `None` if the name is not in the virtual directory.
    pub(super) async fn link_memory(
        &self,
        owner: Program,
        Name {
            directory: parent,
            name,
        }: Name<'_>,
        target: &[u8],
    ) -> Option<Result<Inode, Status>> {
        let rings = self.rings_of(parent, name).await?;
        if split(parent).0 != LINKS {
            return Some(Err(read_only()));
        }
        let added = rings.links().add(owner, name, target).await;
        Some(added.map(link))
    }

    /// Removes registered memory. Returns `None` if the name is not in the virtual directory.
    pub(super) async fn unlink_memory(
        &self,
        user: u32,
        Name {
            directory: parent,
            name,
        }: Name<'_>,
    ) -> Option<Result<(), Status>> {
        let rings = self.rings_of(parent, name).await?;
        Some(match split(parent).0 {
            LINKS => rings.links().remove(user, name),
            _ => Err(read_only()),
        })
    }

    /// A program that does not use the mount can make a real file with the name of the virtual
    /// directory. The file cannot be reached here, so the listing of the top must not lead the
    /// kernel to it.
    pub(super) async fn hide_namesake(&self, directory: InodeId, listing: &mut Listing) {
        if let Some(entry) = listing.entries.iter_mut().find(|entry| entry.name == NAME)
            && self.rings_of(directory, NAME).await.is_some()
        {
            entry.inode = joined(DIRECTORY, directory);
            entry.kind = FileKind::Directory;
            let known = entry.attributes.take();
            entry.attributes = known.and_then(|_| self.virtual_inode(entry.inode));
        }
    }

    /// Lists a virtual directory from the entry `number` on. Returns `None` if it is none.
    pub(super) fn list_virtual(&self, directory: InodeId, number: u64) -> Option<Listing> {
        self.rings.as_ref().filter(|_| is_virtual(directory))?;
        let (parent, files) = match split(directory) {
            (DIRECTORY, top) => {
                let files = [(SOCKET_NAME, SOCKET), (LINKS_NAME, joined(LINKS, top))];
                (top, files.map(|(name, id)| (name.to_vec(), id)).to_vec())
            }
            (_, top) => (joined(DIRECTORY, top), Vec::new()),
        };
        let dots = [(b".".to_vec(), directory), (b"..".to_vec(), parent)];
        let all = dots.into_iter().chain(files).enumerate();
        let entries = all.skip(usize::try_from(number).unwrap_or(usize::MAX));
        let entries = entries.filter_map(|(index, (name, id))| {
            let known = self.virtual_inode(id);
            let is_dot = index < 2;
            Some(DirEntry {
                name,
                inode: id,
                number: id.0,
                kind: match &known {
                    Some(known) => known.kind(),
                    // The parent of the virtual directory.
                    None if is_dot => FileKind::Directory,
                    None => return None,
                },
                next: index as u64 + 1,
                attributes: known.filter(|_| !is_dot),
            })
        });
        Some(Listing {
            entries: entries.collect(),
            since: self.files.leases().asks(),
        })
    }
}
