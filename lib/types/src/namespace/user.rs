//! The identity of the user that a request is sent for.

use serde::{Deserialize, Serialize};

use super::inode::{FileKind, Inode};
use crate::id_set::IdSet;

/// The user and groups whose permissions apply to a request (POSIX credentials(7)).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// User.
    pub uid: u32,
    /// Primary group.
    pub gid: u32,
    /// Supplementary groups.
    pub groups: Groups,
}

/// Those who share a disk or a server in equal parts (protocol FA1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Sharer {
    /// The log of the namespace, for which all users wait. It goes first.
    Urgent,
    /// The work of the servers, such as resyncs, rebuilds and merges.
    Background,
    /// A user, on any number of machines.
    User {
        /// The inode at the top of the tree of its grant; 0 without one.
        tree: u64,
        /// Its id.
        uid: u32,
    },
}

/// The supplementary groups of a user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Groups {
    /// These groups.
    Known(Vec<u32>),
    /// The client does not know the groups, because the process is in another PID namespace or has
    /// ended. The client's kernel knows them, and has made the checks that depend on them. The
    /// server still makes all other checks.
    CheckedByKernel,
    /// See `Identity::of_client`.
    OfClient,
    /// These groups, of a process with the user id 0 that lacks the privileges of the superuser, as
    /// in most containers (protocol HI4).
    Unprivileged(Vec<u32>),
    /// These groups, of a process that is not the superuser but has some of its privileges.
    Privileged(Vec<u32>, Box<Privileges>),
    /// Like `CheckedByKernel`, but they can only be among these groups. A server uses this for a
    /// client with a grant. It is never sent.
    #[serde(skip)]
    Among(IdSet),
}

/// A capability of Linux that concerns files, with its number (capabilities(7)).
#[derive(Clone, Copy, Debug)]
pub enum Privilege {
    /// CAP_CHOWN: change the owner and the group.
    ChangeOwner = 0,
    /// CAP_DAC_OVERRIDE: read, write and search.
    Override = 1,
    /// CAP_DAC_READ_SEARCH: read and search.
    Read = 2,
    /// CAP_FOWNER: do what only the owner may.
    Own = 3,
    /// CAP_FSETID: keep the setgid bit.
    KeepSetId = 4,
}

/// The capabilities of a process, and the ids of its user namespace (protocol HS21).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Privileges {
    /// One bit for each [`Privilege`].
    pub bits: u8,
    /// They apply to the files of these users, and only these can become owners.
    pub users: IdSet,
    /// The groups that they can give to files.
    pub groups: IdSet,
}

impl Default for Groups {
    fn default() -> Self {
        Self::Known(Vec::new())
    }
}

impl Identity {
    /// See `author`. No user of Linux has this id.
    pub const UNPRIVILEGED_ROOT: u32 = u32::MAX;

    /// The superuser.
    pub fn root() -> Self {
        Self::default()
    }

    /// The identity of the requests that a client sends for itself: it reads ahead, or continues to
    /// use a file whose permissions were checked when a program opened it. Without a grant this is
    /// the superuser. With a grant, such a request may do what some user of the grant may do.
    pub fn of_client() -> Self {
        Self {
            groups: Groups::OfClient,
            ..Self::root()
        }
    }

    /// Whether this is the superuser.
    pub fn is_root(&self) -> bool {
        self.author() == 0
    }

    /// The number that records who has taken a snapshot or made a setting. It is the user id, but 0
    /// only for the superuser.
    pub fn author(&self) -> u32 {
        match (self.uid, &self.groups) {
            (0, Groups::Unprivileged(_)) => Self::UNPRIVILEGED_ROOT,
            (uid, _) => uid,
        }
    }

    /// Whether the user has a privilege for the files of `owner`. The superuser has all.
    pub fn has(&self, privilege: Privilege, owner: u32) -> bool {
        self.is_root()
            || self
                .privileges(privilege)
                .is_some_and(|it| it.users.contains(owner))
    }

    /// Like `has`, for a change that gives rights to a group, or those of a group.
    pub fn has_for_group(&self, privilege: Privilege, gid: u32) -> bool {
        self.is_root()
            || self
                .privileges(privilege)
                .is_some_and(|it| it.groups.contains(gid))
    }

    fn privileges(&self, needed: Privilege) -> Option<&Privileges> {
        match &self.groups {
            Groups::Privileged(_, it) if it.bits & (1 << needed as u8) != 0 => Some(it),
            _ => None,
        }
    }

    /// Whether the user may do what only the owner of an inode may.
    pub fn acts_as_owner(&self, inode: &Inode) -> bool {
        self.uid == inode.uid || self.has(Privilege::Own, inode.uid)
    }

    /// Whether the mode and the ACL of an inode give the user all of the `wanted` rights: 4 to
    /// read, 2 to write, 1 to execute or search. This is the algorithm of acl(5). The superuser has
    /// all rights.
    pub fn may(&self, inode: &Inode, wanted: u32) -> bool {
        let readable = if inode.kind() == FileKind::Directory {
            0o5
        } else {
            0o4
        };
        if self.has(Privilege::Override, inode.uid)
            || wanted & !readable == 0 && self.has(Privilege::Read, inode.uid)
        {
            return true;
        }
        let grants = |rights: u32| rights & wanted == wanted;
        let [owner, group, others] = [6, 3, 0].map(|shift| inode.mode >> shift);
        if self.uid == inode.uid {
            return grants(owner);
        }
        // The group bits are the mask of all entries of the ACL. Linux ignores the ACL when the
        // mask is empty.
        let acl = inode.acls.access.as_ref();
        let unknown = self.has_unknown_groups();
        let Some(acl) = acl.filter(|_| group & 0o7 != 0) else {
            let granted = grants(if self.may_be_member(inode.gid) {
                group
            } else {
                others
            });
            return granted || unknown && grants(others);
        };
        if let Some(user) = acl.users.iter().find(|user| user.id == self.uid) {
            return grants(group & u32::from(user.rights));
        }
        let owning = self.may_be_member(inode.gid).then_some(acl.group);
        let named = acl.groups.iter();
        let named = named.filter(|named| self.may_be_member(named.id));
        let mut mine = owning.into_iter().chain(named.map(|named| named.rights));
        let Some(first) = mine.next() else {
            return grants(others);
        };
        // One entry alone has to grant all requested permissions.
        let granted = std::iter::once(first)
            .chain(mine)
            .any(|rights| grants(rights.into()));
        granted && grants(group) || unknown && grants(others)
    }

    /// Whether only the client's kernel knows the supplementary groups.
    pub fn has_unknown_groups(&self) -> bool {
        matches!(self.groups, Groups::CheckedByKernel | Groups::Among(_))
    }

    /// Whether the user is certainly a member of the group `gid`.
    pub fn is_member(&self, gid: u32) -> bool {
        self.gid == gid || self.known_groups().contains(&gid)
    }

    /// The supplementary groups, as far as they are known.
    pub fn known_groups(&self) -> &[u32] {
        match &self.groups {
            Groups::Known(it) | Groups::Unprivileged(it) | Groups::Privileged(it, _) => it,
            Groups::CheckedByKernel | Groups::OfClient | Groups::Among(_) => &[],
        }
    }

    /// Whether the user may be a member of the group `gid`. Use this only for permissions that the
    /// client's kernel has checked before: unknown groups count as a match.
    pub fn may_be_member(&self, gid: u32) -> bool {
        let is_possible = match &self.groups {
            Groups::CheckedByKernel => true,
            Groups::Among(groups) => groups.contains(gid),
            Groups::Known(_)
            | Groups::Unprivileged(_)
            | Groups::Privileged(..)
            | Groups::OfClient => false,
        };
        is_possible || self.is_member(gid)
    }
}
