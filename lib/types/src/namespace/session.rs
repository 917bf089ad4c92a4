//! Sessions: files that are open for writing, and clients that are registered with mgmtd.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    codec::Versioned,
    id::{ClientId, InodeId, SessionId},
};

/// A file that is open for writing, or a program that runs. While such a session exists, the file's
/// length is a lower bound, and its data is kept.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileSession {
    /// Its identity.
    pub id: SessionId,
    /// The file.
    pub inode: InodeId,
    /// The client that has the file open.
    pub client: ClientId,
    /// When the file was opened, in nanoseconds since 1970. For display only.
    pub opened_ns: u64,
    /// The client runs the file as a program and does not write it. Other clients cannot write it
    /// meanwhile.
    pub runs: bool,
}

impl Versioned for FileSession {
    const VERSION: u16 = 2;
}

/// How long a client must be missing from the manager's list until the metadata servers end its
/// sessions and locks (protocol M7). So a client still has its locks if it has renewed its session
/// with the manager within this time. After a change of the leading manager, clients need less time
/// than this to register again.
pub const CLIENT_GONE_AFTER: Duration = Duration::from_secs(60);

/// A client's session with mgmtd.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientSession {
    /// Which client.
    pub client: ClientId,
    /// The client's description of itself: host, program, mount point.
    pub description: String,
}
