//! The owner and the permissions of a new inode, and who may remove its name (protocol N4). A mount
//! that defers a change uses the same functions as the metadata server.

use crate::{
    acl::Acls,
    id::InodeId,
    inode::{FileKind, Inode, InodeData, InodeFlags, RareInode, Times},
    rare::Rare,
    user::{Identity, Privilege},
};

/// All bits of a mode.
pub const MODE_MASK: u32 = 0o7777;
/// The bits of a mode that an ACL also has.
pub const RIGHTS_MASK: u32 = 0o777;
/// setuid
pub const SET_UID: u32 = 0o4000;
/// setgid
pub const SET_GID: u32 = 0o2000;
/// The sticky bit: only owners can remove names from such a directory.
pub const STICKY: u32 = 0o1000;
/// The right of the group to execute.
pub const GROUP_EXECUTE: u32 = 0o0010;

/// Owner and permissions of a new inode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ownership {
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Permission bits.
    pub mode: u32,
    /// The ACLs.
    pub acls: Acls,
    /// The tree of its directory.
    pub tree: Option<InodeId>,
    /// The rare fields that it inherits.
    pub rare: Rare<RareInode>,
}

/// Owner and permissions of what `who` creates in `parent`, from the requested mode and the umask.
/// A default ACL of the directory replaces the umask. In a setgid directory new inodes get the
/// directory's group, and subdirectories also its setgid bit.
pub fn of_new(who: &Identity, parent: &Inode, kind: FileKind, mode: u32, umask: u32) -> Ownership {
    let mut acls = Acls::default();
    let mut mode = mode & MODE_MASK;
    match &parent.acls.default {
        Some(default) if kind != FileKind::Symlink => {
            let acl = default.for_new(mode);
            mode = mode & !RIGHTS_MASK | acl.mode;
            acls.access = acl.extended;
            acls.default = (kind == FileKind::Directory).then(|| default.clone());
        }
        _ => mode &= !umask,
    }
    let mut gid = who.gid;
    if parent.mode & SET_GID != 0 {
        gid = parent.gid;
        if kind == FileKind::Directory {
            mode |= SET_GID;
        }
    }
    let outsider = !who.has_for_group(Privilege::KeepSetId, gid) && !who.is_member(gid);
    let runs_as_group = SET_GID | GROUP_EXECUTE;
    if kind == FileKind::File && outsider && mode & runs_as_group == runs_as_group {
        mode &= !SET_GID;
    }
    Ownership {
        uid: who.uid,
        gid,
        mode,
        acls,
        tree: parent.tree,
        rare: parent.inherited(),
    }
}

impl Ownership {
    /// The new inode, which has one name.
    pub fn into_inode(self, id: InodeId, now_ns: u64, data: InodeData) -> Inode {
        let flags = match data {
            InodeData::File { .. } => InodeFlags::HOLES_KNOWN,
            _ => InodeFlags::NONE,
        };
        Inode {
            id,
            uid: self.uid,
            gid: self.gid,
            mode: self.mode,
            nlink: 1,
            times: Times::new(now_ns),
            acls: self.acls,
            flags,
            data_set: None,
            data,
            tree: self.tree,
            rare: self.rare,
        }
    }
}

/// Whether the sticky bit of `directory` keeps `who` from removing the name of `victim`.
pub fn is_sticky_for(who: &Identity, directory: &Inode, victim: &Inode) -> bool {
    directory.mode & STICKY != 0 && who.uid != directory.uid && !who.acts_as_owner(victim)
}
