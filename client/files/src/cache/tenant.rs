//! What the limits of a mount count for. Most containers run as the same few users, so the id of
//! the user is not enough (protocol KU12).

use types::id::InodeId;

/// The programs that share one set of a mount's limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tenant {
    /// The user.
    pub user: u32,
    /// What sets it apart from other programs of this user.
    pub scope: Scope,
}

/// See `Tenant`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    /// Nothing.
    Host,
    /// For requests about files: their tree, by its top.
    Tree(InodeId),
    /// For rings and their memory, which belong to no tree: the PID namespace of the program, by
    /// its inode number.
    Container(u64),
}

impl From<u32> for Tenant {
    fn from(user: u32) -> Self {
        let scope = Scope::Host;
        Self { user, scope }
    }
}
