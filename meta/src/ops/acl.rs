//! ACLs in the form of the extended attributes that Linux uses for them (protocol N9). They are
//! stored in the inode, so that a permission check reads nothing else.

use types::{
    acl::{ACCESS_ATTRIBUTE, Acl, DEFAULT_ATTRIBUTE},
    inode::{FileKind, Inode},
    user::Identity,
};

use crate::{
    error::MetaError,
    rules::{
        permission,
        permission::{RIGHTS_MASK, SET_GID},
    },
};

/// The two ACLs of an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The access ACL: it decides about access to this inode.
    Access,
    /// The default ACL: new files and directories in this directory inherit it.
    Default,
}

impl Kind {
    /// The ACL that an extended attribute stands for, if any.
    pub fn of(attribute: &[u8]) -> Option<Self> {
        match attribute {
            ACCESS_ATTRIBUTE => Some(Self::Access),
            DEFAULT_ATTRIBUTE => Some(Self::Default),
            _ => None,
        }
    }

    /// The name of the attribute.
    pub fn attribute(self) -> &'static [u8] {
        match self {
            Self::Access => ACCESS_ATTRIBUTE,
            Self::Default => DEFAULT_ATTRIBUTE,
        }
    }
}

/// Sets an ACL from the value of the attribute, or removes it. The rights of the owner and of
/// others, and the mask, are stored in the mode.
///
/// # Errors
/// As in Linux: NotPermitted for all users but the owner, InvalidArgument, NotSupported for
/// symlinks, AccessDenied for the default ACL of a file.
pub fn set(
    who: &Identity,
    inode: &mut Inode,
    kind: Kind,
    value: Option<&[u8]>,
) -> Result<(), MetaError> {
    let acl = value.map(Acl::from_attribute).transpose();
    let acl = acl.map_err(|error| MetaError::InvalidArgument { reason: error.0 })?;
    match (kind, inode.kind()) {
        (_, FileKind::Symlink) => {
            return Err(MetaError::NotSupported {
                what: "ACLs of symlinks",
            });
        }
        (Kind::Access, _) | (Kind::Default, FileKind::Directory) => {}
        (Kind::Default, _) if acl.is_none() => {}
        (Kind::Default, _) => return Err(MetaError::AccessDenied { inode: inode.id }),
    }
    permission::check_owner(who, inode)?;
    match (kind, acl) {
        (Kind::Default, acl) => inode.acls.default = acl.map(Box::new),
        (Kind::Access, None) => inode.acls.access = None,
        (Kind::Access, Some(acl)) => {
            inode.mode = inode.mode & !RIGHTS_MASK | acl.mode;
            // The client's kernel does not check this. A file keeps its setgid bit only if the
            // caller is certainly a member of the group. On a directory the bit gives no additional
            // rights.
            let may_stay = match inode.kind() {
                FileKind::Directory => who.may_be_member(inode.gid),
                _ => who.is_member(inode.gid),
            };
            if !who.has_for_group(types::user::Privilege::KeepSetId, inode.gid) && !may_stay {
                inode.mode &= !SET_GID;
            }
            inode.acls.access = acl.extended;
        }
    }
    Ok(())
}
