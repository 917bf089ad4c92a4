//! The messages about names and directories.

use serde::{Deserialize, Serialize};

use crate::{
    cluster::layout::Layout,
    id::{InodeId, SessionId},
    namespace::{
        dentry::Dentry,
        inode::{Inode, SpecialKind},
    },
};

/// The most names in a request of `LookupAll`.
pub const NAMES_MAX: usize = 256;

/// Refers to several names in a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamesRequest {
    /// The directory.
    pub parent: InodeId,
    /// The names in it.
    pub names: Vec<Vec<u8>>,
}

/// Refers to a name in a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameRequest {
    /// The directory.
    pub parent: InodeId,
    /// The name in it.
    pub name: Vec<u8>,
}

/// Creates or opens a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreateRequest {
    /// The directory.
    pub parent: InodeId,
    /// The name. Empty for a file without a name (O_TMPFILE), which needs a session and ends with
    /// it, unless it gets a name by then.
    pub name: Vec<u8>,
    /// The permission bits that the program requested.
    pub mode: u32,
    /// The program's umask. It is ignored if the directory has a default ACL.
    pub umask: u32,
    /// O_EXCL: fails if the name exists.
    pub exclusive: bool,
    /// Opens the file for writing with this session.
    pub session: Option<SessionId>,
    /// The layout to use instead of the one of the directory.
    pub layout: Option<Layout>,
}

/// The result of `Create`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreateReply {
    /// The file.
    pub inode: Inode,
    /// If this request has created the file: the directory as it is afterwards.
    pub directory: Option<Inode>,
    /// The bytes that the session has reserved in the quotas of a new file (protocol CC5).
    pub reserved: u64,
}

impl CreateReply {
    /// Whether this request has created the file.
    pub fn created(&self) -> bool {
        self.directory.is_some()
    }
}

/// The result of an operation that has added a name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewName {
    /// The inode that the name refers to.
    pub inode: Inode,
    /// The directory as it is after the change.
    pub directory: Inode,
}

/// The result of an operation that removes or moves names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangedNames {
    /// The directories of the names as they are after the change. One, if both names of a rename
    /// are in it.
    pub directories: Vec<Inode>,
    /// The inodes that had one of the names before. Their attributes have changed.
    pub inodes: Vec<InodeId>,
    /// The file that has lost its last name and is kept because the request contains a `Hold` for
    /// it.
    pub held: Option<InodeId>,
}

/// Creates a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MkdirRequest {
    /// The parent directory.
    pub parent: InodeId,
    /// The name.
    pub name: Vec<u8>,
    /// The permission bits that the program requested.
    pub mode: u32,
    /// The program's umask. It is ignored if the parent has a default ACL.
    pub umask: u32,
}

/// Creates a symlink.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SymlinkRequest {
    /// The directory.
    pub parent: InodeId,
    /// The name.
    pub name: Vec<u8>,
    /// The path that it contains.
    pub target: Vec<u8>,
}

/// Creates a fifo, a socket or a device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MakeNodeRequest {
    /// The directory.
    pub parent: InodeId,
    /// The name.
    pub name: Vec<u8>,
    /// The permission bits that the program requested.
    pub mode: u32,
    /// The program's umask. It is ignored if the directory has a default ACL.
    pub umask: u32,
    /// The kind of special file.
    pub kind: SpecialKind,
    /// The device number, as in `InodeData::Special`.
    pub device: u32,
}

/// Adds a name to an inode.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkRequest {
    /// The inode. It must not be a directory.
    pub inode: InodeId,
    /// If the file has no name: the session that keeps it.
    pub session: Option<SessionId>,
    /// The directory of the new name.
    pub parent: InodeId,
    /// The new name.
    pub name: Vec<u8>,
}

/// Keeps a file that loses its last name until the session is closed, because the calling client
/// has it open (protocol N6).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// The session to store if the file that loses its last name is one of `inodes`.
    pub session: SessionId,
    /// Files that the client has open.
    pub inodes: Vec<InodeId>,
    /// The file that the client expects to remove. Its programs cannot open this file until the
    /// reply has arrived. Before another file is removed, the client is asked like all others
    /// (protocol DU8).
    pub expected: Option<InodeId>,
}

/// Removes a name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnlinkRequest {
    /// The directory.
    pub parent: InodeId,
    /// The name.
    pub name: Vec<u8>,
    /// Keeps the removed file if the client has it open. `None` if the client has no file open, and
    /// expects none.
    pub hold: Option<Hold>,
    /// See `Trashed::is_temporary`.
    pub is_temporary: bool,
}

/// How rename treats the new name (renameat2(2)).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RenameMode {
    /// Replaces an existing file or empty directory.
    Replace,
    /// RENAME_NOREPLACE: fails if the new name exists.
    NoReplace,
    /// RENAME_EXCHANGE: exchanges the two names, which must both exist.
    Exchange,
    /// RENAME_WHITEOUT: like `Replace`, but the old name gets a whiteout, with which an overlay
    /// marks a removed file.
    ReplaceAndWhiteout,
    /// Like `ReplaceAndWhiteout`, but fails if the new name exists (RENAME_NOREPLACE).
    NoReplaceAndWhiteout,
}

impl RenameMode {
    /// Whether what has the new name is removed.
    pub fn replaces(self) -> bool {
        matches!(self, Self::Replace | Self::ReplaceAndWhiteout)
    }

    /// Whether the old name gets a whiteout.
    pub fn leaves_whiteout(self) -> bool {
        matches!(self, Self::ReplaceAndWhiteout | Self::NoReplaceAndWhiteout)
    }
}

/// Renames a file or directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenameRequest {
    /// The old directory.
    pub parent: InodeId,
    /// The old name.
    pub name: Vec<u8>,
    /// The new directory.
    pub new_parent: InodeId,
    /// The new name.
    pub new_name: Vec<u8>,
    /// How the new name is treated.
    pub mode: RenameMode,
    /// Keeps the replaced file if the client has it open. `None` if the client has no file open,
    /// and expects none.
    pub hold: Option<Hold>,
}

/// Requests a page of a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadDirRequest {
    /// The directory.
    pub inode: InodeId,
    /// Return the names after this one; empty for the first page. This works as a stable cursor,
    /// because entries are sorted in byte order.
    pub after: Vec<u8>,
    /// The most entries to return.
    pub limit: u32,
    /// Return the inodes as well (readdirplus).
    pub attributes: bool,
}

/// An entry in a page of a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadDirEntry {
    /// The name.
    pub name: Vec<u8>,
    /// The directory entry.
    pub dentry: Dentry,
    /// The inode, if it was requested. Files can have none while a write lease of 0.3.0 is recalled
    /// (protocol CL17).
    pub inode: Option<Inode>,
}

/// The most directories at which a request of `ReadTree` begins.
pub const ROOTS_MAX: usize = 64;

/// The most names of a directory that `ReadTree` lists.
pub const SMALL_DIRECTORY_MAX: usize = 256;

/// A small directory with all of its names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WholeDirectory {
    /// Its attributes.
    pub directory: Inode,
    /// Its names in byte order, with their inodes.
    pub entries: Vec<(Vec<u8>, Inode)>,
}

impl WholeDirectory {
    /// The directory, and the inodes of its names.
    pub fn inodes(&self) -> impl Iterator<Item = &Inode> {
        std::iter::once(&self.directory).chain(self.entries.iter().map(|it| &it.1))
    }
}

/// A page of a directory. The client adds `.` and `..`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadDirReply {
    /// The entries in byte order of their names.
    pub entries: Vec<ReadDirEntry>,
    /// Whether there are more entries.
    pub more: bool,
    /// The parent directory, for `..`.
    pub parent: InodeId,
}
