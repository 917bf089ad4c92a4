//! The messages about the attributes of inodes.

use serde::{Deserialize, Serialize};

use crate::{
    id::{ChainId, ChainTableId, InodeId, SessionId},
    namespace::inode::InodeFlags,
};

/// Refers to an inode.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InodeRequest {
    /// The inode.
    pub inode: InodeId,
}

/// Refers to an extended attribute.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct XattrRequest {
    /// The inode that has it.
    pub inode: InodeId,
    /// The name, including its namespace, as in `user.origin`.
    pub name: Vec<u8>,
}

/// How setxattr(2) treats existing and missing attributes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum XattrMode {
    /// Sets the attribute in any case.
    Any,
    /// XATTR_CREATE: fails if the attribute exists.
    Create,
    /// XATTR_REPLACE: fails if the attribute does not exist.
    Replace,
}

/// Sets an extended attribute.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetXattrRequest {
    /// The inode.
    pub inode: InodeId,
    /// The name, including its namespace.
    pub name: Vec<u8>,
    /// The value: any bytes.
    pub value: Vec<u8>,
    /// How existing and missing attributes are treated.
    pub mode: XattrMode,
}

/// Sets the layout of files that are created in a directory from now on. New subdirectories inherit
/// it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetLayoutRequest {
    /// The directory.
    pub inode: InodeId,
    /// `None` stands for the configuration of the metadata server.
    pub layout: Option<LayoutWish>,
}

/// The wanted values of a directory's layout. For the others the current ones are kept, or those of
/// the metadata server's configuration are used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayoutWish {
    /// The chain table, which determines the chains and thereby the disks.
    pub table: Option<ChainTableId>,
    /// Bytes per chunk, a power of two.
    pub chunk_size: Option<u32>,
    /// How many chains each file is spread over.
    pub stripe_size: Option<u32>,
}

/// A new value for a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SetTime {
    /// The current time of the server.
    Now,
    /// Nanoseconds since 1970.
    At(i64),
}

/// Which attributes to change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttrChange {
    /// Permission bits.
    pub mode: Option<u32>,
    /// Owner.
    pub uid: Option<u32>,
    /// Group.
    pub gid: Option<u32>,
    /// The length. This truncates or extends the file.
    pub length: Option<u64>,
    /// Access time.
    pub atime: Option<SetTime>,
    /// Modification time.
    pub mtime: Option<SetTime>,
    /// The flags among `InodeFlags::PROTECTING`. A request with them changes nothing else.
    pub flags: Option<InodeFlags>,
}

/// Changes attributes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetAttrRequest {
    /// The inode.
    pub inode: InodeId,
    /// The new attributes.
    pub change: AttrChange,
    /// The write session, if the request is for an open file. ftruncate(2) needs no permission.
    pub session: Option<SessionId>,
}

/// The result of statfs(2). Sizes are divided by the number of replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatFsReply {
    /// Total bytes.
    pub capacity_bytes: u64,
    /// The free bytes of all disks.
    pub free_bytes: u64,
    /// The part of them that new files can use if their directory has no layout. A chain takes no
    /// more than its fullest disk.
    pub available_bytes: u64,
    /// The approximate number of inodes.
    pub inode_count: u64,
    /// Chains that may soon refuse new chunks, because one of their disks is nearly full.
    pub full_chains: Vec<ChainId>,
    /// All chains. Only clients of 0.3.0 read this: their `close` waits for the data on these
    /// chains, also if they still have a write lease of an old server.
    pub filling_chains: Vec<ChainId>,
}
