//! The messages between metadata servers that share a store (protocol MS4 to MS10).

use serde::{Deserialize, Serialize};

use crate::{
    grant::Grant,
    id::{ClientId, InodeId, ProcessId, SessionId},
    limit::{Amount, LimitId},
    namespace::lease::Fact,
};

/// What a transaction is about to change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TellRequest {
    /// A random number, which `Done` repeats.
    pub id: u128,
    /// The process whose marks the transaction has read.
    pub process: ProcessId,
    /// The client for which the transaction runs.
    pub changer: Option<Changer>,
    /// The facts in the units of these marks.
    pub facts: Vec<Fact>,
}

/// A client that changes something. It is not told of that, because it gets the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changer {
    /// The client.
    pub client: ClientId,
    /// The file that it knows to be removed. It is asked about all others (protocol DU8).
    pub expected: Option<InodeId>,
}

impl Changer {
    /// As `expected`: the client has none of the removed files open (protocol DG5).
    pub const EVERY_FILE: InodeId = InodeId(u64::MAX);

    /// Whether the client knows that this file is removed.
    pub fn expects(self, file: InodeId) -> bool {
        self.expected == Some(file) || self.expected == Some(Self::EVERY_FILE)
    }
}

/// A client that has a file open which is about to be removed (protocol LE5).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reader {
    /// The file.
    pub inode: InodeId,
    /// The client.
    pub client: ClientId,
    /// The session that keeps the content for it.
    pub session: SessionId,
    /// Its grant, if it has one.
    pub grant: Option<Grant>,
}

/// The end of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DoneRequest {
    /// The number of the `Tell` or `Admit`.
    pub id: u128,
    /// How the change has ended.
    pub ending: Ending,
}

/// How a change has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ending {
    /// It was committed, or it never will be.
    Known,
    /// Its outcome is known, but its client no longer waits for the reply.
    Late,
    /// Its commit may still take effect.
    Unknown,
}

/// Files that only one client has open for writing, and that another client wants to use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecallRequest {
    /// The client that wants to use them.
    pub reader: ClientId,
    /// The client that may have their write leases.
    pub writer: ClientId,
    /// `FollowRequest::moves` in the record of the writer.
    pub moves: u64,
    /// The files.
    pub files: Vec<InodeId>,
    /// `RecallReply::ended` of this server, from before the files were read.
    pub since: Option<u64>,
    /// How long to wait.
    pub wait: RecallWait,
}

/// How long a `Recall` waits for write leases (protocol CL17).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecallWait {
    /// It only finds out whether there are some.
    No,
    /// Until others have waited for the writer for a while.
    Looks,
    /// Until they are given back. Otherwise it fails before its deadline.
    Needs,
}

/// The result of a `Recall`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecallReply {
    /// What the transaction has read may lack writes, so it has to read again.
    pub was_written: bool,
    /// How many write leases have ended at this server so far.
    pub ended: u64,
}

/// A notice for single clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AskRequest {
    /// The client is to store the locks of a file that it manages (protocol LE9).
    Locks(ClientId, InodeId),
    /// The clients are to give up what they hold of files and no longer use (protocol LE14).
    Unused(Vec<(ClientId, InodeId)>),
}

/// What an operation wants to add to a directory with limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdmitRequest {
    /// A random number, which `Done` repeats.
    pub id: u128,
    /// The directory.
    pub limit: LimitId,
    /// What the operation needs.
    pub needed: Amount,
    /// How many more bytes it can use.
    pub spare_bytes: u64,
    /// The directory in which it needs this.
    pub directory: Option<InodeId>,
}
