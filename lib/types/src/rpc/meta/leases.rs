//! The messages about leases and notices (protocol LE1 to LE14).

use serde::{Deserialize, Serialize};

use crate::{
    id::{InodeId, SessionId},
    namespace::lease::Fact,
};

/// Confirms notices and asks for the next ones. A client sends one after the other.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowRequest {
    /// The client's term, as the last reply has named it. 0 if there was none.
    pub term: u64,
    /// The client uses nothing any more that the notices up to this number have named.
    pub confirmed: u64,
    /// The files that the notices have named and that the client has open.
    pub open: Vec<StillOpen>,
    /// The client asks for no further term: it uses nothing any more that it knows.
    pub ends: bool,
    /// The server knows of everything that the client had written when this term began. So a new
    /// server need not assume any more that the client has write leases of its predecessor
    /// (protocol CL17).
    pub has_reported: bool,
    /// The client has asked for its open files in this term, so it is told before they are removed
    /// (protocol LE5).
    pub has_asked: bool,
    /// Rises whenever the client turns to another server. So a late copy of a request cannot take
    /// the client back (protocol MS1).
    pub moves: u64,
}

/// A file that a client has open. If it is about to be removed, a new session keeps its content.
/// Without a session, the notice has ended the lease to which the file belongs, and the client
/// still has to be told before the file is removed (protocol LE5).
pub type StillOpen = (InodeId, Option<SessionId>);

/// Gives back a write lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GiveBackRequest {
    /// The file.
    pub inode: InodeId,
    /// The session with which the client has got the lease.
    pub session: SessionId,
}

/// Asks whether old data may still be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReclaimRequest {
    /// The file.
    pub inode: InodeId,
    /// A new session. The lease ends with it.
    pub session: SessionId,
    /// No other client may have changed the file after this time, in nanoseconds since 1970.
    pub since_ns: u64,
}

/// Notices of changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowReply {
    /// The client's term. If it is another one than before, the client must not use what it knew
    /// before this request.
    pub term: u64,
    /// What is about to change. The client must not use any of it when it sends the confirmation.
    pub notices: Vec<Fact>,
    /// The number of the last notice.
    pub last: u64,
    /// Set in the first reply of a term if the client was cut off or suspended before, or if the
    /// server cannot know that (protocol LE12).
    pub away: Option<Away>,
}

/// How long a metadata server had heard nothing from a client. If the server was restarted
/// meanwhile, this is the time since its start. It is zero if the client comes from another server.
/// The client also counts by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Away {
    /// The time in milliseconds.
    pub ms: u64,
    /// The present time of the server, in nanoseconds since 1970.
    pub now_ns: u64,
}
