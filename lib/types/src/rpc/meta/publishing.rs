//! The messages for files that get their name when they are complete (protocol TR7).

use serde::{Deserialize, Serialize};

use super::{Hold, LengthReport};
use crate::id::{InodeId, SessionId};

/// The most files that one request creates. The stored result must fit into one value of the store,
/// also if each file inherits the largest ACL.
pub const UNNAMED_MAX: u32 = 24;

/// Creates files without names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreateUnnamedRequest {
    /// The directory from which they inherit.
    pub parent: InodeId,
    /// The permission bits that the program requested.
    pub mode: u32,
    /// The program's umask. It is ignored if the directory has a default ACL.
    pub umask: u32,
    /// Each file gets a session with this id, and ends with it unless it has got a name.
    pub session: SessionId,
    /// How many files to create, from 1 to `UNNAMED_MAX`.
    pub count: u32,
}

/// Gives a file without a name its length and its name. After an error, it still has its session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishRequest {
    /// The file.
    pub inode: InodeId,
    /// The session that keeps it.
    pub session: SessionId,
    /// The writer's report.
    pub length: LengthReport,
    /// The directory of the name.
    pub parent: InodeId,
    /// The name.
    pub name: Vec<u8>,
    /// Whether a file with this name is replaced. Otherwise the request fails if the name exists.
    pub replaces: bool,
    /// Keeps the replaced file if the client has it open. `None` if the client has no file open.
    pub hold: Option<Hold>,
}
