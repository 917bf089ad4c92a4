//! The messages with which operators check the namespace, and find out what fills it.

use serde::{Deserialize, Serialize};

use crate::{
    id::{ClientId, InodeId},
    namespace::{
        inode::Inode,
        limit::{Amount, LimitId},
    },
};

/// An inode, and what can make its chunks differ from it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileState {
    /// The inode.
    pub inode: Inode,
    /// The clients that have a session of it.
    pub clients: Vec<ClientId>,
    /// A writer has died, and the chains were not asked for the length yet.
    pub is_unreported: bool,
}

/// See `MarkLacking`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MarkLackingRequest {
    /// The file.
    pub inode: InodeId,
    /// Its time of change when the loss was found.
    pub ctime_ns: u64,
    /// Its path, for `ListLacking`.
    pub path: Vec<u8>,
}

/// What has to be added to a counter. Operations do not change by how much it is wrong, so this can
/// be added at any later time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Correction {
    /// To the bytes and the files of a quota or cache. Both wrap around.
    Limit(LimitId, Amount),
    /// To the number of directories in a directory.
    Subdirectories(InodeId, i64),
    /// To the number of inodes.
    Inodes(i64),
}

/// See `SumUsage`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageRequest {
    /// The directory.
    pub directory: InodeId,
    /// The names after this one count; empty for all.
    pub after: Vec<u8>,
    /// Whether the content of its directories counts too. Otherwise they are returned.
    pub descends: bool,
}

/// See `SumUsage`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageReply {
    /// The data and the names that were found, by their owners. Each name of a file counts for a
    /// part of its data.
    pub by_user: Vec<(u32, Amount)>,
    /// The requests for the rest.
    pub rest: Vec<UsageRequest>,
    /// The directories that were found, if the request does not descend.
    pub directories: Vec<(Vec<u8>, InodeId)>,
}
