//! What a client with a grant may do with an inode (protocol AU8, AU12, AU21). All functions are
//! pure.
//!
//! An attacker who has the key of a client can name any user of its grant. So the client as a whole
//! may do what some of these users may do. This decides about its capabilities, and about the
//! requests that it sends for itself (`Identity::of_client`). Requests on behalf of a user are also
//! checked for this user, by their operations.

use types::{
    capability::Rights,
    grant::Grant,
    id::InodeId,
    inode::{FileKind, Inode},
    user::{Groups, Identity},
};

use super::{permission, permission::Access};
use crate::error::MetaError;

/// How a request uses an inode that it names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Use {
    /// It needs no permission, or the operation checks that of the user.
    Look,
    /// It changes something, and the operation checks the permission of the user.
    Change,
    /// It looks up a name in the directory.
    Search,
    /// It reads the file, or lists the directory.
    Read,
    /// It changes the content of the file, or reports such a change.
    Write,
    /// It locks the file, or keeps it open.
    Lock,
    /// It gives the inode another name.
    Link,
}

/// What a request does, as far as grants are concerned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Uses {
    /// Every inode that it names.
    pub inodes: Vec<(InodeId, Use)>,
    /// Whether the client may send it for itself. It then runs as the superuser, so `inodes` must
    /// cover all permissions that it needs.
    pub is_for_client: bool,
}

/// Checks one use of an inode.
///
/// # Errors
/// `Stale` for an inode of another tree, as if it did not exist; `ReadOnly`; `AccessDenied`.
pub fn check(grant: &Grant, inode: &Inode, used: Use) -> Result<(), MetaError> {
    if !grant.covers(inode) {
        return Err(MetaError::Stale { inode: inode.id });
    }
    if grant.read_only && matches!(used, Use::Change | Use::Write) {
        return Err(MetaError::ReadOnly);
    }
    let may = |access| some_user_may(grant, inode, access);
    let is_allowed = match used {
        Use::Look | Use::Change => true,
        // The operation refuses other kinds with the right error.
        Use::Search => inode.kind() != FileKind::Directory || may(Access::SEARCH),
        // Running a program needs its content.
        Use::Read => may(Access::READ) || inode.kind() == FileKind::File && may(Access::EXECUTE),
        Use::Write => may(Access::WRITE),
        Use::Lock => may(Access::READ) || may(Access::WRITE),
        // As with the setting protected_hardlinks of Linux, which only the client's kernel applies.
        Use::Link => {
            let is_plain = inode.kind() == FileKind::File && !has_set_id(inode);
            owns(grant, inode) || is_plain && may(Access::READ) && may(Access::WRITE)
        }
    };
    let denied = MetaError::AccessDenied { inode: inode.id };
    is_allowed.then_some(()).ok_or(denied)
}

/// The rights of the client to the chunks of an inode. See also `may_be_privileged`.
pub fn rights(grant: &Grant, inode: &Inode) -> Rights {
    let may = |used| inode.kind() == FileKind::File && check(grant, inode, used).is_ok();
    Rights {
        read: may(Use::Read),
        write: may(Use::Write)
            && permission::check_mutable(inode).is_ok()
            && inode.flags.allow_write(true),
    }
}

/// Whether a file may be a program with privileges that a write of this client has to end: setuid,
/// setgid, or file capabilities. They usually end when the writer reports its write, which an
/// attacker would not do. So they must end before the client gets the right to write.
pub fn may_be_privileged(grant: &Grant, inode: &Inode) -> bool {
    !grant.has_user(0) && (has_set_id(inode) || inode.has_extras())
}

fn has_set_id(inode: &Inode) -> bool {
    permission::without_set_id(inode) != inode.mode
}

/// Whether the client can act as a user who could change the permissions.
fn owns(grant: &Grant, inode: &Inode) -> bool {
    grant.has_user(0) || grant.has_user(inode.uid)
}

fn some_user_may(grant: &Grant, inode: &Inode, access: Access) -> bool {
    if owns(grant, inode) {
        return true;
    }
    let acl = inode.acls.access.as_ref();
    let named = || acl.iter().flat_map(|acl| &acl.users).map(|user| user.id);
    // All users that the ACL does not name have the same permissions.
    let mut users = std::iter::once(grant.others.uid).chain(grant.users.ids());
    let other = users.find(|uid| named().all(|named| named != *uid));
    let mut users = named().filter(|uid| grant.has_user(*uid)).chain(other);
    users.any(|uid| {
        let who = grant.apply(Identity {
            uid,
            gid: grant.others.gid,
            groups: Groups::CheckedByKernel,
        });
        permission::check(&who, inode, access).is_ok()
    })
}
