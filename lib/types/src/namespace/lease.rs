//! What a client may know of the namespace without asking, while it has leases
//! (protocol LE1 to LE8).

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    id::{InodeId, SessionId},
    namespace::inode::{FileKind, Inode},
};

/// How long a client may use what it knows after it has sent its last successful `Follow`.
pub const TERM: Duration = Duration::from_secs(2);

/// A client that no server has heard for this long was cut off: others may have written the files
/// that it writes (protocol LE12).
pub const CUT_OFF: Duration = Duration::from_secs(20);

/// How much later than the client a server considers a term as over. It covers different speeds of
/// the clocks.
pub const MARGIN: Duration = Duration::from_millis(100);

/// A server grants terms only for this long after it began a commit which has shown that no other
/// server has replaced or retired it (protocol MS7 and NL3).
pub const VALID: Duration = Duration::from_millis(1500);

/// A client counts as gone when it has been silent for this long, and its write leases of 0.3.0 end
/// (protocol MS9 and CL17). It sends data unchecked for `CUT_OFF` after the end of its term.
pub const SILENCE_LIMIT: Duration = TERM.saturating_add(CUT_OFF).saturating_add(MARGIN);

/// A client gives back the right to manage locks when it has not used it for this long
/// (protocol LE13).
pub const IDLE_LIMIT: Duration = Duration::from_secs(5);

/// Files with neighbouring ids share a lease: those that one client has created at about the same
/// time.
pub const NEIGHBOURS: u64 = 256;

/// What servers keep leases on (protocol UN1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Unit {
    /// The names and the attributes of a directory.
    Directory(InodeId),
    /// The other inodes among `NEIGHBOURS` ids.
    Group(u64),
}

impl Unit {
    /// The unit of an inode that is no directory.
    pub fn of_file(inode: InodeId) -> Self {
        Self::Group(inode.0 / NEIGHBOURS)
    }

    /// The unit of an inode of any kind.
    pub fn of(inode: &Inode) -> Self {
        Fact::attributes(inode).unit()
    }

    /// The number of the group in which its ids lie.
    pub fn group(self) -> u64 {
        match self {
            Self::Directory(id) => id.0 / NEIGHBOURS,
            Self::Group(group) => group,
        }
    }

    /// The leases that belong to it. A directory has two, because a client that may not list it
    /// must not be told of its names.
    pub fn leases(self) -> impl Iterator<Item = Fact> {
        let (first, second) = match self {
            Self::Directory(id) => (Fact::Names(id), Some(Fact::Directory(id))),
            Self::Group(group) => (Fact::Inodes(group), None),
        };
        std::iter::once(first).chain(second)
    }
}

/// Something that a client may know, and that a change can make wrong.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Fact {
    /// What a name in a directory leads to, or that the name does not exist.
    Name(InodeId, Vec<u8>),
    /// What all names in a directory lead to, and which names do not exist.
    Names(InodeId),
    /// The attributes of an inode.
    Inode(InodeId),
    /// The attributes of a group of inodes with neighbouring ids.
    Inodes(u64),
    /// That a file exists. A client that has it open answers with a session, which keeps its
    /// content.
    File(InodeId),
    /// The locks of a file. A client that manages them stores them at the server now, because
    /// another client needs one.
    Locks(InodeId),
    /// The write lease of a file, which a server of 0.3.0 has granted with this session. The client
    /// gives it back when the server knows of everything that it has written (protocol CL17).
    Written(InodeId, SessionId),
    /// What a client holds of a file and no longer uses: the sessions of descriptors that programs
    /// have closed, and spare bytes in a quota. The client gives this up, and then sends `Answer`
    /// with the number (protocol LE14).
    Unused(InodeId, u64),
    /// The attributes of a directory. Only servers tell them from those of other inodes: clients
    /// get `Inode`.
    Directory(InodeId),
    /// The delegation of a unit. The mount returns it, because another request needs the unit
    /// (protocol DG3).
    Delegation(Unit),
}

impl Fact {
    /// The attributes of this inode, for a server.
    pub fn attributes(inode: &Inode) -> Self {
        match inode.kind() {
            FileKind::Directory => Self::Directory(inode.id),
            _ => Self::Inode(inode.id),
        }
    }

    /// The same fact as a client knows it.
    #[must_use]
    pub fn for_client(self) -> Self {
        match self {
            Self::Directory(inode) => Self::Inode(inode),
            other => other,
        }
    }

    /// The top of the snapshot in which this fact lies. Nothing there changes until the snapshot is
    /// removed, so `Inode` of its top stands for all of it (protocol HI5).
    #[inline]
    pub fn snapshot_top(&self) -> Option<InodeId> {
        match *self {
            Self::Name(id, _) | Self::Names(id) | Self::Directory(id) | Self::Inode(id) => {
                id.snapshot_top()
            }
            Self::Inodes(group) => InodeId(group.saturating_mul(NEIGHBOURS)).snapshot_top(),
            Self::File(_)
            | Self::Locks(_)
            | Self::Written(..)
            | Self::Unused(..)
            | Self::Delegation(_) => None,
        }
    }

    /// The unit that this fact belongs to.
    pub fn unit(&self) -> Unit {
        match *self {
            Self::Name(id, _) | Self::Names(id) | Self::Directory(id) => Unit::Directory(id),
            Self::Inode(id)
            | Self::File(id)
            | Self::Locks(id)
            | Self::Written(id, _)
            | Self::Unused(id, _) => Unit::of_file(id),
            Self::Inodes(group) => Unit::Group(group),
            Self::Delegation(unit) => unit,
        }
    }

    /// The lease that this fact belongs to, which is a fact itself.
    #[must_use]
    #[inline]
    pub fn lease(&self) -> Self {
        match self {
            Self::Name(directory, _) | Self::Names(directory) => Self::Names(*directory),
            Self::Inode(inode)
            | Self::File(inode)
            | Self::Locks(inode)
            | Self::Written(inode, _)
            | Self::Unused(inode, _) => Self::Inodes(inode.0 / NEIGHBOURS),
            Self::Inodes(_) | Self::Directory(_) | Self::Delegation(_) => self.clone(),
        }
    }

    /// The inodes whose attributes this fact is about.
    pub fn inodes(&self) -> impl Iterator<Item = InodeId> + use<> {
        let (first, count) = match self {
            Self::Name(..)
            | Self::Names(_)
            | Self::File(_)
            | Self::Locks(_)
            | Self::Written(..)
            | Self::Unused(..)
            | Self::Delegation(_) => (0, 0),
            Self::Inode(inode) | Self::Directory(inode) => (inode.0, 1),
            Self::Inodes(group) => (group.saturating_mul(NEIGHBOURS), NEIGHBOURS),
        };
        (0..count).map(move |place| InodeId(first.saturating_add(place)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lease_of_an_inode_is_about_it() {
        for id in [0, 1, 255, 256, 1 << 40, u64::MAX].map(InodeId) {
            let lease = Fact::Inode(id).lease();
            assert_eq!(lease.lease(), lease);
            assert!(lease.inodes().any(|inode| inode == id));
        }
        assert_eq!(
            Fact::Name(InodeId(1), vec![b'a']).lease(),
            Fact::Names(InodeId(1))
        );
        assert_eq!(Fact::Names(InodeId(1)).inodes().count(), 0);
    }
}
