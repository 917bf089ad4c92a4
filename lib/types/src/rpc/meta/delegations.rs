//! The write-back log of a mount, and its delegations (protocol DG1 to DG21).

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{
    Edit, LinkRequest, MkdirRequest, NameRequest, RenameRequest, SymlinkRequest, UnlinkRequest,
};
use crate::{
    extension::Tag,
    grant::Grant,
    id::{ClientId, InodeId, SessionId},
    inode::{Inode, InodeData, Modified},
    layout::Layout,
    lease::{NEIGHBOURS, Unit},
    limit::Amount,
    user::Identity,
};

/// In an ordinary request: the epoch of a mount that defers no change which depends on the result.
/// The request does not recall the delegations of this epoch (protocol DG3).
pub const EPOCH: Tag<u64> = Tag::optional(9);
/// The most entries of a batch.
pub const LOG_BATCH_MAX: usize = 512;
/// The most bytes that a deferred create carries. They also have to lie in the first chunk.
pub const PRIVATE_BYTES_MAX: u64 = 1 << 20;
/// The most units that a mount holds.
pub const UNITS_MAX: usize = 4096;
/// So many reserved ids in a row have one layout, so that small files share requests.
pub const RUN_LENGTH: u64 = 32;

/// The next entries of a write-back log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteBackRequest {
    /// The epoch. Its id is the number of its first entry.
    pub epoch: u64,
    /// The number of the first entry here. Entries that are committed already are skipped.
    pub first: u64,
    /// At most `LOG_BATCH_MAX`.
    pub entries: Vec<LogEntry>,
    /// The epoch is about to end, so entries other than changes and `End` have no effect.
    pub is_ending: bool,
    /// The grant by which the mount decides that a change succeeds. It learns of a new one later
    /// than the servers do.
    pub grant: Option<Grant>,
}

/// An entry of a write-back log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogEntry {
    /// Asks for the unit of this inode.
    Acquire(Unit, InodeId),
    /// Asks for a group of unused ids, with layouts for the files of this delegated directory.
    Reserve(InodeId),
    /// Ends a delegation. The mount gets leases on the unit instead.
    Return(Unit),
    /// Ends the epoch with all of its delegations.
    End,
    /// A change that a program has seen succeed.
    Change(Box<Deferred>),
}

/// A change, with who has made it and when.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deferred {
    /// The user.
    pub identity: Identity,
    /// The time that programs have seen, in nanoseconds since 1970.
    pub at_ns: u64,
    /// The inode that is made, named, removed or edited.
    pub inode: InodeId,
    /// What happens to it.
    pub change: DeferredChange,
}

/// The changes that a mount can defer (protocol DG4).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeferredChange {
    /// A new file.
    Create(NewFile),
    /// A new directory, which is delegated too.
    Mkdir(MkdirRequest),
    /// A new symlink.
    Symlink(SymlinkRequest),
    /// A further name.
    Link(LinkRequest),
    /// The removal of a name.
    Unlink(UnlinkRequest),
    /// The removal of an empty directory.
    Rmdir(NameRequest),
    /// A free name instead of the old one, for an inode that is no directory.
    Rename(RenameRequest),
    /// A change of attributes.
    Edit(Edit),
}

impl DeferredChange {
    /// The name that the change adds, with its directory.
    pub fn added(&self) -> Option<(InodeId, &[u8])> {
        match self {
            Self::Create(NewFile { parent, name, .. })
            | Self::Mkdir(MkdirRequest { parent, name, .. })
            | Self::Symlink(SymlinkRequest { parent, name, .. })
            | Self::Link(LinkRequest { parent, name, .. }) => Some((*parent, name)),
            Self::Rename(it) => Some((it.new_parent, &it.new_name)),
            Self::Unlink(_) | Self::Rmdir(_) | Self::Edit(_) => None,
        }
    }

    /// The name that the change removes, with its directory.
    pub fn removed(&self) -> Option<(InodeId, &[u8])> {
        match self {
            Self::Unlink(UnlinkRequest { parent, name, .. })
            | Self::Rmdir(NameRequest { parent, name })
            | Self::Rename(RenameRequest { parent, name, .. }) => Some((*parent, name)),
            Self::Create(_) | Self::Mkdir(_) | Self::Symlink(_) | Self::Link(_) | Self::Edit(_) => {
                None
            }
        }
    }

    /// The directories whose names change. One can appear twice.
    pub fn directories(&self) -> impl Iterator<Item = InodeId> {
        let names = self.removed().into_iter().chain(self.added());
        names.map(|(directory, _)| directory)
    }
}

/// A file with all that has happened to it while it was private (protocol DG7).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewFile {
    /// The directory.
    pub parent: InodeId,
    /// The name.
    pub name: Vec<u8>,
    /// The permission bits that the program requested.
    pub mode: u32,
    /// The program's umask.
    pub umask: u32,
    /// At most `EDITS_MAX`, oldest first.
    pub steps: Vec<FileStep>,
    /// Set if the file is still open for writing.
    pub session: Option<SessionId>,
    /// The bytes that this session may fill in the quotas of the file.
    pub reserved: u64,
    /// The chains have not taken its data, so the file gets the mark for lost chunks
    /// (protocol DG15).
    pub is_refused: bool,
}

/// What a program has done to a private file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileStep {
    /// It has written, and has left no holes.
    Written {
        /// The length afterwards.
        length: u64,
        /// As in a report.
        modified: Modified,
        /// The time of that report.
        at_ns: u64,
    },
    /// It has changed attributes.
    Edit(Edit),
}

impl FileStep {
    /// Changes the inode as `client` has done.
    pub fn apply(&self, client: ClientId, file: &mut Inode) {
        match *self {
            Self::Written {
                length: new,
                modified,
                at_ns,
            } => {
                if let InodeData::File { length, .. } = &mut file.data {
                    *length = new;
                }
                file.times.reported(modified, at_ns);
                file.written_by(client, at_ns);
            }
            Self::Edit(ref edit) => edit.apply(file),
        }
    }
}

/// What a batch has done.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteBackReply {
    /// The number of the last committed entry of the epoch. The mount sends the others again.
    pub committed: u64,
    /// Why the epoch has ended, if it has. No further entry is committed then.
    pub ended: Option<String>,
    /// The units that `Acquire` entries of the batch have got.
    pub acquired: Vec<(Unit, UnitQuotas)>,
    /// The ids that `Reserve` entries of the batch have got, each with the number of its entry.
    pub reserved: Vec<(u64, ReservedIds)>,
    /// How much the mount may add to these quotas before it asks again (protocol DG14).
    pub credits: Vec<(InodeId, Amount)>,
    /// The mount must defer nothing for a while, because the namespace has little space, or the
    /// mount's grant is outdated.
    pub must_pause: bool,
    /// The time of the server, in nanoseconds since 1970.
    pub now_ns: u64,
}

/// The quotas of a delegated unit (protocol DG4).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitQuotas {
    /// The tops of the quotas of a directory, or of `members`.
    pub tops: Vec<InodeId>,
    /// Inodes of a group that count for exactly these quotas, and have no name outside of them.
    pub members: BTreeSet<InodeId>,
}

/// The unused ids of a group, which are used in rising order (protocol DG13).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReservedIds {
    /// The number of the group.
    pub group: u64,
    /// The position of the first unused id in the group.
    pub next: u64,
    /// One for each `RUN_LENGTH` ids of the group.
    pub layouts: Vec<Layout>,
}

impl ReservedIds {
    /// The layout of a file with this id. `None` if the id is not one of the unused ones.
    pub fn layout_of(&self, id: InodeId) -> Option<&Layout> {
        let position = id.0 % NEIGHBOURS;
        let is_unused = id.0 / NEIGHBOURS == self.group && position >= self.next;
        let run = usize::try_from(position / RUN_LENGTH).ok()?;
        self.layouts.get(run).filter(|_| is_unused)
    }

    /// The unused ids.
    pub fn ids(&self) -> impl Iterator<Item = InodeId> + use<> {
        let first = self.group.saturating_mul(NEIGHBOURS);
        (self.next..NEIGHBOURS).map(move |position| InodeId(first.saturating_add(position)))
    }

    /// Uses up this id and all before it.
    pub fn skip_over(&mut self, id: InodeId) {
        self.next = id.0 % NEIGHBOURS + 1;
    }
}

/// Asks whether refused data is still needed, or says that it is stored (protocol DG15).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusedDataRequest {
    /// The file.
    pub inode: InodeId,
    /// The chains have all of its data now.
    pub is_stored: bool,
}

/// Recalls units from a client of another server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecallUnitsRequest {
    /// The holder.
    pub client: ClientId,
    /// `FollowRequest::moves` in its record.
    pub moves: u64,
    /// The units.
    pub units: Vec<Unit>,
    /// It has ignored the recall for too long, so its term must not be prolonged.
    pub is_overdue: bool,
}
