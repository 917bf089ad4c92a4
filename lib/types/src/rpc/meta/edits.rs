//! Changes of attributes that a mount defers until the close of a new file (protocol CL14).

use serde::{Deserialize, Serialize};

use super::attributes::{AttrChange, SetTime};
use crate::{
    acl::{ACCESS_ATTRIBUTE, Acl, DEFAULT_ATTRIBUTE},
    inode::{FileKind, Inode, InodeFlags, signed},
    ownership::SET_GID,
    user::Identity,
};

/// The most entries of a `Batch`.
pub const ENTRIES_MAX: usize = 256;

/// The most edits of one report.
pub const EDITS_MAX: usize = 16;

/// The most bytes of the name and the value of an extended attribute in an edit.
const XATTR_BYTES_MAX: usize = 255;

const SET_ID: u32 = 0o6000;
const WRITE: u32 = 2;

/// A change of a file's attributes that the mount has confirmed to a program before it asked a
/// server. Both use the functions here, so they get the same result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Edit {
    /// The edit applies only while this is the `attribute_version` of the file. So it runs at most
    /// once, and never after a later change.
    pub follows: u64,
    /// The change time that programs have seen, in nanoseconds since 1970. It is even, and becomes
    /// the `attribute_version`.
    pub at_ns: u64,
    /// What changes.
    pub change: EditChange,
}

/// What an `Edit` changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EditChange {
    /// Mode, owner or times.
    Attributes(AttrChange),
    /// The access ACL, and with it the permission bits.
    Acl(Acl),
    /// The name and the value of an attribute in the namespace `user`.
    Xattr(Vec<u8>, Vec<u8>),
    /// The default ACL of a directory, or none. Only the write-back log has this (protocol DG4).
    DefaultAcl(Option<Acl>),
}

impl EditChange {
    /// The change that sets an extended attribute. `None` if it is too long, or an invalid ACL.
    pub fn of_xattr(name: &[u8], value: &[u8]) -> Option<Self> {
        match name {
            _ if name.len() + value.len() > XATTR_BYTES_MAX => None,
            ACCESS_ATTRIBUTE => Acl::from_attribute(value).ok().map(Self::Acl),
            DEFAULT_ATTRIBUTE => Some(Self::DefaultAcl(Some(Acl::from_attribute(value).ok()?))),
            _ => Some(Self::Xattr(name.to_vec(), value.to_vec())),
        }
    }
}

impl Edit {
    /// The next edit of a file with these attributes.
    pub fn new(file: &Inode, change: EditChange, now_ns: u64) -> Self {
        let follows = file.rare.attribute_version;
        let at_ns = (now_ns.max(file.times.ctime_ns).max(follows) | 1).saturating_add(1);
        Self {
            follows,
            at_ns,
            change,
        }
    }

    /// Whether it is the next change of the file.
    pub fn is_next(&self, file: &Inode) -> bool {
        self.follows == file.rare.attribute_version && self.follows < self.at_ns
    }

    /// Whether a request of its own would succeed, and would do no more than `apply`.
    pub fn is_allowed(&self, user: &Identity, inode: &Inode) -> bool {
        let kind = inode.kind();
        // Other changes can clear these bits.
        let is_plain_mode = |mode: u32, gid: u32| match kind {
            FileKind::Directory => mode & SET_GID == 0 || user.is_root() || user.is_member(gid),
            _ => mode & SET_ID == 0,
        };
        let is_plain = is_plain_mode(inode.mode, inode.gid)
            && inode.data_set.is_none()
            && !inode.is_protected()
            && !inode.is_in_snapshot()
            && !inode.flags.contains(InodeFlags::HAS_POLICIES);
        // A client with a grant may report as the superuser, but must not use that for more.
        let is_owner = (user.is_root() || user.uid == inode.uid) && *user != Identity::of_client();
        let has_rights = matches!(kind, FileKind::File | FileKind::Directory);
        let is_valid = |name: &[u8], value: &[u8]| {
            has_rights && EditChange::of_xattr(name, value).as_ref() == Some(&self.change)
        };
        is_plain
            && is_owner
            && match &self.change {
                EditChange::Attributes(change) => {
                    let gid = change.gid.unwrap_or(inode.gid);
                    let keeps_owner = change.uid.is_none_or(|uid| uid == inode.uid)
                        && (gid == inode.gid || user.is_member(gid));
                    change.length.is_none()
                        && change.flags.is_none()
                        && change
                            .mode
                            .is_none_or(|mode| has_rights && is_plain_mode(mode, gid))
                        && (user.is_root() || keeps_owner)
                }
                EditChange::Acl(acl) => is_valid(ACCESS_ATTRIBUTE, &acl.to_attribute()),
                EditChange::Xattr(name, value) => {
                    let rest = name.strip_prefix(b"user.").unwrap_or_default();
                    !rest.is_empty()
                        && !rest.contains(&0)
                        && is_valid(name, value)
                        && user.may(inode, WRITE)
                }
                EditChange::DefaultAcl(acl) => {
                    kind == FileKind::Directory
                        && acl
                            .as_ref()
                            .is_none_or(|it| is_valid(DEFAULT_ATTRIBUTE, &it.to_attribute()))
                }
            }
    }

    /// Changes the inode. The server also stores the value of an extended attribute.
    pub fn apply(&self, file: &mut Inode) {
        match &self.change {
            EditChange::Attributes(change) => {
                let time = |time| match time {
                    SetTime::Now => signed(self.at_ns),
                    SetTime::At(ns) => ns,
                };
                file.mode = change.mode.map_or(file.mode, |mode| mode & 0o7777);
                file.uid = change.uid.unwrap_or(file.uid);
                file.gid = change.gid.unwrap_or(file.gid);
                file.times.atime_ns = change.atime.map_or(file.times.atime_ns, time);
                file.times.mtime_ns = change.mtime.map_or(file.times.mtime_ns, time);
            }
            EditChange::Acl(acl) => {
                file.mode = file.mode & !0o777 | acl.mode;
                file.acls.access.clone_from(&acl.extended);
            }
            EditChange::Xattr(..) => file.note_extras(),
            EditChange::DefaultAcl(acl) => file.acls.default = acl.clone().map(Box::new),
        }
        file.times.changed(self.at_ns);
        if file.kind() == FileKind::File {
            file.rare.edit().attribute_version = self.at_ns;
        }
    }
}
