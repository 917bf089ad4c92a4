//! Changes of attributes that a client with a write lease sends with its next report
//! (protocol LE15).

use serde::{Deserialize, Serialize};

use crate::namespace::inode::Inode;

/// What the permissions of a file without an ACL depend on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ownership {
    /// Permission bits.
    pub mode: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
}

impl Ownership {
    /// That of an inode.
    pub fn of(inode: &Inode) -> Self {
        let Inode { mode, uid, gid, .. } = *inode;
        Self { mode, uid, gid }
    }
}

/// The changes of a file's attributes that programs have made under a write lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeferredAttributes {
    /// Before the first of the changes.
    pub before: Ownership,
    /// After the last one.
    pub after: Ownership,
    /// The access time, if it was set, in nanoseconds since 1970.
    pub atime_ns: Option<i64>,
    /// The modification time, if it was set. `LengthReport::modified` has that of later writes.
    pub mtime_ns: Option<i64>,
    /// When the last change was made. Programs have seen this change time.
    pub changed_ns: u64,
}

impl DeferredAttributes {
    /// Makes the changes. The client and the server get the same result.
    pub fn apply(&self, inode: &mut Inode) {
        (inode.mode, inode.uid, inode.gid) = (self.after.mode, self.after.uid, self.after.gid);
        let times = &mut inode.times;
        times.atime_ns = self.atime_ns.unwrap_or(times.atime_ns);
        times.mtime_ns = self.mtime_ns.unwrap_or(times.mtime_ns);
        times.changed(self.changed_ns);
    }
}
