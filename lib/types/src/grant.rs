//! What the key of a mount or of a program allows (protocol AU8). Servers enforce it, so it also
//! limits a machine that an attacker controls.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::{
    id::{InodeId, ROOT_INODE},
    id_set::IdSet,
    namespace::{
        inode::Inode,
        user::{Groups, Identity},
    },
};

/// The longest path of a tree, in bytes.
const PATH_BYTES_MAX: usize = 4096;

/// A user and a group. As text it is `UID:GID`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    /// The user.
    pub uid: u32,
    /// The group.
    pub gid: u32,
}

impl Account {
    /// The account without rights, as in NFS.
    pub const ANONYMOUS: Self = Self {
        uid: 65534,
        gid: 65534,
    };
}

impl fmt::Display for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.uid, self.gid)
    }
}

impl FromStr for Account {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let ids = text.split_once(':');
        let ids = ids.and_then(|(uid, gid)| uid.parse().ok().zip(gid.parse().ok()));
        let (uid, gid) = ids.ok_or("give a user and a group as numbers, for example 1000:1000")?;
        Ok(Self { uid, gid })
    }
}

/// A directory that is separate from the rest of the file system, with everything below it
/// (protocol AU21).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tree {
    /// The directory.
    pub top: InodeId,
    /// Its path when the grant was made, for people.
    pub path: String,
}

/// The limits of a key with the role `client`. A key without a grant can use all files, as any
/// user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The users that requests may name.
    pub users: IdSet,
    /// The groups that requests may name.
    pub groups: IdSet,
    /// Replaces all other users, and all other primary groups.
    pub others: Account,
    /// Nothing can be changed.
    pub read_only: bool,
    /// The client sees this directory as the root. `None`: it sees the whole file system.
    pub tree: Option<Tree>,
}

/// All files, as any user except root.
impl Default for Grant {
    fn default() -> Self {
        Self {
            users: IdSet::from(1..=u32::MAX),
            groups: IdSet::from(1..=u32::MAX),
            others: Account::ANONYMOUS,
            read_only: false,
            tree: None,
        }
    }
}

impl Grant {
    /// The directory that the client sees as the root.
    pub fn top(&self) -> InodeId {
        self.tree.as_ref().map_or(ROOT_INODE, |tree| tree.top)
    }

    /// Whether an inode belongs to the part of the file system that the client sees. That includes
    /// the trees inside of its own.
    pub fn covers(&self, inode: &Inode) -> bool {
        let top = self.tree.as_ref().map(|tree| tree.top);
        top.is_none() || top == inode.tree || top == inode.outer_tree()
    }

    /// Whether the client can act as this user.
    pub fn has_user(&self, uid: u32) -> bool {
        uid == self.others.uid || self.users.contains(uid)
    }

    /// Whether other users or groups than root are replaced.
    pub fn replaces_users(&self) -> bool {
        let has_all = |ids: &IdSet| *ids == IdSet::all() || *ids == Self::default().users;
        !has_all(&self.users) || !has_all(&self.groups)
    }

    fn has_group(&self, gid: u32) -> bool {
        gid == self.others.gid || self.groups.contains(gid)
    }

    /// The identity with which a request runs that names `claimed`.
    pub fn apply(&self, claimed: Identity) -> Identity {
        let groups = match claimed.groups {
            Groups::OfClient => return Identity::of_client(),
            Groups::Known(mut groups) => {
                groups.retain(|gid| self.has_group(*gid));
                Groups::Known(groups)
            }
            Groups::Unprivileged(mut groups) => {
                groups.retain(|gid| self.has_group(*gid));
                Groups::Unprivileged(groups)
            }
            Groups::Privileged(mut groups, mut privileges) => {
                groups.retain(|gid| self.has_group(*gid));
                privileges.users = privileges
                    .users
                    .intersection(&self.users.with(self.others.uid));
                privileges.groups = privileges
                    .groups
                    .intersection(&self.groups.with(self.others.gid));
                if self.has_user(claimed.uid) {
                    Groups::Privileged(groups, privileges)
                } else {
                    Groups::Known(groups)
                }
            }
            Groups::CheckedByKernel | Groups::Among(_) => {
                Groups::Among(self.groups.with(self.others.gid))
            }
        };
        let (uid, gid) = (claimed.uid, claimed.gid);
        let Account {
            uid: other_uid,
            gid: other_gid,
        } = self.others;
        Identity {
            uid: if self.has_user(uid) { uid } else { other_uid },
            gid: if self.has_group(gid) { gid } else { other_gid },
            groups,
        }
    }

    /// Whether the grant is small enough for the list that every server keeps in memory.
    pub fn is_valid(&self) -> bool {
        let path = self.tree.as_ref().map_or(0, |tree| tree.path.len());
        self.users.is_valid() && self.groups.is_valid() && path <= PATH_BYTES_MAX
    }
}

/// Describes the limits to people.
impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (mut parts, usual) = (Vec::new(), Self::default());
        if let Some(tree) = &self.tree {
            parts.push(format!("only {}", tree.path.escape_debug()));
        }
        if self.read_only {
            parts.push("read-only".to_owned());
        }
        if self.users.is_empty() {
            parts.push(format!("always as {}", self.others));
        } else if self.users == usual.users {
            parts.push(format!("root acts as {}", self.others));
        } else if self.users != IdSet::all() {
            parts.push(format!("users {}, others as {}", self.users, self.others));
        }
        if !self.groups.is_empty() && self.groups != usual.groups && self.groups != IdSet::all() {
            parts.push(format!("groups {}", self.groups));
        }
        f.write_str(&parts.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(uid: u32, gid: u32, groups: &[u32]) -> Identity {
        Identity {
            uid,
            gid,
            groups: Groups::Known(groups.to_vec()),
        }
    }

    #[test]
    fn by_default_only_root_and_its_group_are_replaced() {
        let grant = Grant::default();
        assert_eq!(grant.apply(Identity::root()), identity(65534, 65534, &[]));
        assert_eq!(
            grant.apply(identity(5, 0, &[0, 7])),
            identity(5, 65534, &[7])
        );
        assert_eq!(grant.to_string(), "root acts as 65534:65534");
        assert!(!grant.replaces_users());
    }

    #[test]
    fn unknown_groups_are_only_those_of_the_grant() {
        let grant = Grant {
            groups: "100-199".parse().unwrap(),
            ..Grant::default()
        };
        assert!(grant.replaces_users());
        let applied = grant.apply(Identity {
            groups: Groups::CheckedByKernel,
            ..identity(5, 100, &[])
        });
        let found = [0, 99, 100, 199, 200].map(|gid| applied.may_be_member(gid));
        assert_eq!(found, [false, false, true, true, false]);
    }

    #[test]
    fn a_request_of_the_client_itself_names_no_user() {
        let claimed = Identity {
            groups: Groups::OfClient,
            ..identity(5, 6, &[])
        };
        assert_eq!(Grant::default().apply(claimed), Identity::of_client());
    }
}
