//! The error of a request: a code, a message for people, and whether to retry.
//!
//! Each service has its own range of codes, and codes are never reused. Programs decide by the
//! code, never by the message. `StatusCode::retry` is the default reaction to a code.

use std::{fmt, time::Duration};

use serde::{Deserialize, Serialize};

use crate::version::RoutingVersion;

/// What a caller does after an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    /// Do not retry: the same request would fail again.
    Never,
    /// Get a newer map (or the leader's address), then retry.
    AfterRefresh,
    /// Retry after this pause.
    After(Duration),
}

macro_rules! status_codes {
    ($($(#[$doc:meta])* $name:ident = $number:literal, $retry:expr;)*) => {
        /// The kind of a failure. The numbers are part of the wire format.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr(u16)]
        pub enum StatusCode {
            $($(#[$doc])* $name = $number,)*
        }

        impl StatusCode {
            /// All codes, in order.
            pub const ALL: &'static [StatusCode] = &[$(StatusCode::$name,)*];

            /// The code with this number; `None` if this release does not know it.
            pub fn from_number(number: u16) -> Option<Self> {
                match number {
                    $($number => Some(Self::$name),)*
                    _ => None,
                }
            }

            /// The default reaction of a caller.
            pub fn retry(self) -> Retry {
                match self {
                    $(Self::$name => $retry,)*
                }
            }
        }
    };
}

const SOON: Retry = Retry::After(Duration::from_millis(20));
const LATER: Retry = Retry::After(Duration::from_millis(200));

status_codes! {
    // 1..99: any service.
    /// A bug, or an unexpected state. The message says which.
    Internal = 1, Retry::Never;
    /// The request is invalid.
    InvalidArgument = 2, Retry::Never;
    /// A message could not be decoded.
    Malformed = 3, Retry::Never;
    /// This server does not know the service, the method or the version of the message.
    Unsupported = 4, Retry::Never;
    /// The deadline passed. The request may or may not have taken effect.
    DeadlineExceeded = 5, SOON;
    /// The peer could not be reached or the connection broke. The request may or may not have taken
    /// effect.
    Unreachable = 6, Retry::AfterRefresh;
    /// The server has too many requests under way.
    Overloaded = 7, SOON;
    /// The process is starting or stopping; the message says what it waits for.
    NotReady = 8, LATER;
    /// The user may not do this.
    Unauthorized = 9, Retry::Never;
    /// The caller cancelled the request.
    Cancelled = 10, Retry::Never;
    /// The server does not accept the key of the caller. It may not have the newest list of keys
    /// yet, so this is retried for some seconds.
    NotListed = 11, LATER;
    /// EIO: an operator has evicted the client (protocol FA4).
    Evicted = 12, Retry::Never;
    /// EIO: the request is not carried out any more, because its program has ended, or because it
    /// is too old to tell whether it has run (protocol HM3, HM6).
    Abandoned = 13, Retry::Never;

    // 100..199: mgmtd.
    /// This manager is not the leader. The detail has the leader's address if it is known.
    NotLeader = 100, Retry::AfterRefresh;
    /// There is no such node, target, chain or table.
    UnknownEntity = 101, Retry::AfterRefresh;
    /// The change conflicts with the cluster's state; the message says why.
    Conflict = 102, Retry::Never;
    /// The heartbeat is older than another one that has arrived already, or another process holds
    /// the id of its node.
    StaleHeartbeat = 103, Retry::Never;
    /// The manager group could not make the change durable now.
    NoQuorum = 104, LATER;

    // 200..299: storage.
    /// The request's chain version differs from the replica's.
    ChainVersionMismatch = 200, Retry::AfterRefresh;
    /// The target does not have the required role in its chain now: it is not the head, or not
    /// serving.
    WrongRole = 201, Retry::AfterRefresh;
    /// The lease of the node has expired.
    LeaseExpired = 202, Retry::AfterRefresh;
    /// The target is not on this node.
    UnknownTarget = 203, Retry::AfterRefresh;
    /// The chunk does not exist.
    ChunkNotFound = 204, Retry::Never;
    /// The range is beyond the end of the chunk.
    OutOfRange = 205, Retry::Never;
    /// The payload does not match its checksum, because it was damaged in transit.
    ChecksumMismatch = 206, SOON;
    /// The stored bytes do not match their checksum.
    ChunkCorrupt = 207, SOON;
    /// The disk is full.
    NoSpace = 208, Retry::Never;
    /// The disk is out of service; the message says why.
    DiskFailed = 209, Retry::AfterRefresh;
    /// The channel has another update under way.
    ChannelBusy = 210, SOON;
    /// The channel has already used a later sequence number.
    ChannelStale = 211, Retry::Never;
    /// The replica has missed an earlier update of the chunk, which needs a resync.
    MissingUpdate = 212, LATER;
    /// Replicas have different content for the same version.
    ReplicaDiverged = 213, Retry::AfterRefresh;
    /// The chunk is being changed, and the requested version does not exist any more.
    VersionGone = 214, SOON;
    /// The chunk has data at the offset of an append, because another append was faster.
    NotAtEnd = 215, Retry::Never;
    /// The chunk was changed since the version that the update requires.
    ChunkChanged = 216, Retry::Never;
    /// The client has a grant, and has shown no valid capability for the file. It asks a metadata
    /// server for another one.
    NoCapability = 217, SOON;
    /// The layer is not the top of its file any more. The client asks a metadata server for the
    /// stack (protocol LY4, LY9).
    Sealed = 218, Retry::Never;
    /// No file has the layer any more, and the chunk may have been removed. The client asks for the
    /// stack too (protocol LY8).
    LayerGone = 219, Retry::Never;

    // 300..399: meta. Their meaning is the errno of the same name.
    /// ENOENT
    NotFound = 300, Retry::Never;
    /// EEXIST
    Exists = 301, Retry::Never;
    /// ENOTDIR
    NotDirectory = 302, Retry::Never;
    /// EISDIR
    IsDirectory = 303, Retry::Never;
    /// ENOTEMPTY
    NotEmpty = 304, Retry::Never;
    /// EACCES
    AccessDenied = 305, Retry::Never;
    /// EPERM
    NotPermitted = 306, Retry::Never;
    /// ENAMETOOLONG
    NameTooLong = 307, Retry::Never;
    /// ELOOP
    TooManyLinks = 308, Retry::Never;
    /// EMLINK
    LinkLimit = 309, Retry::Never;
    /// EFBIG
    FileTooLarge = 310, Retry::Never;
    /// ESTALE: the inode was removed.
    Stale = 311, Retry::Never;
    /// EBADF: no such write session.
    BadSession = 312, Retry::Never;
    /// ENOTSUP
    NotSupported = 313, Retry::Never;
    /// A length report has an old truncate version.
    TruncateVersionMismatch = 314, Retry::AfterRefresh;
    /// No chain is available for a new file.
    NoChains = 315, LATER;
    /// ENODATA: no such extended attribute.
    NoAttribute = 316, Retry::Never;
    /// EAGAIN: another owner has a conflicting lock.
    Locked = 317, Retry::Never;
    /// ENOLCK: one owner has too many locks on one file.
    LockLimit = 318, Retry::Never;
    /// EIO: the file has lost chunks, and no operator has accepted the loss.
    DataLost = 319, Retry::Never;
    /// ETXTBSY: another client runs the file as a program.
    ProgramRuns = 320, Retry::Never;
    /// EROFS: the grant of the client allows no changes.
    ReadOnly = 321, Retry::Never;
    /// EXDEV: a name cannot be moved or linked into another tree, or to other limits.
    OtherTree = 322, Retry::Never;
    /// EDQUOT
    QuotaExceeded = 323, Retry::Never;
    /// EIO at the time limit: another client has the write lease of the file, and has not given it
    /// back yet.
    Recalling = 324, SOON;
    /// EAGAIN at the time limit: the server has worked on the request, and goes on when it is
    /// repeated.
    InProgress = 325, SOON;
    /// EAGAIN: a snapshot needs a chain that does not serve now (protocol SN3).
    ChainAway = 326, LATER;

    // 400..499: the key-value store.
    /// Too many conflicts before the deadline.
    TransactionConflict = 400, SOON;
    /// The store is out of service; the message says why.
    StoreFailed = 401, LATER;
    /// The transaction is too large.
    TransactionTooLarge = 402, Retry::Never;

    // 500..599: the mover.
    /// The bucket refuses the mover: its keys are wrong, or the object is archived.
    BucketRefused = 500, Retry::Never;
    /// The bucket does not answer, or has too much to do.
    BucketUnavailable = 501, LATER;
}

impl Serialize for StatusCode {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u16(*self as u16)
    }
}

impl<'de> Deserialize<'de> for StatusCode {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // A code of a later release must not cause a decoding error. It counts as an internal error
        // of the server.
        Ok(Self::from_number(u16::deserialize(deserializer)?).unwrap_or(Self::Internal))
    }
}

/// Information that some codes include, so that the caller can act at once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Detail {
    /// No further information.
    None,
    /// The routing version of the sender. A caller with an older map refreshes it at once.
    Routing(RoutingVersion),
    /// The leader's address.
    Leader(String),
    /// The client may keep what the error says, for example that a name does not exist, while it
    /// has leases.
    Cacheable,
    /// With `NoSpace`: the disk has chunks of data sets, which a mover is going to evict
    /// (protocol DS11).
    Evicting,
    /// With `NotFound`: the directory belongs to a data set, so a mover may find the name in the
    /// bucket (protocol DS21).
    InDataSet,
    /// With `ReadOnly`: this file of a data set can be changed when a mover has replaced it by a
    /// copy (protocol DS24).
    NeedsCopy(crate::id::InodeId),
    /// There was no connection, so this attempt has not left the caller. No server answers this.
    NotSent,
}

/// Whether a failed request has changed anything. The third outcome, done, is a reply without a
/// `Status`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The request may have taken effect, or may still do so.
    #[default]
    Unknown,
    /// Nothing has happened: the request was not run and will not be run.
    Refused,
}

/// A failed request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The kind of the failure, for programs.
    pub code: StatusCode,
    /// What failed and why, for people.
    pub message: String,
    /// Further information for programs.
    pub detail: Detail,
    /// Whether the request has changed anything.
    pub outcome: Outcome,
}

impl Status {
    /// A failure without detail, whose outcome is unknown.
    pub fn new(code: StatusCode, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
            detail: Detail::None,
            outcome: Outcome::Unknown,
        }
    }

    /// The same failure of a request that has changed nothing and will not.
    #[must_use]
    pub fn refused(self) -> Self {
        Self {
            outcome: Outcome::Refused,
            ..self
        }
    }

    /// The same failure of a request that may have taken effect.
    #[must_use]
    pub fn unknown(self) -> Self {
        Self {
            outcome: Outcome::Unknown,
            ..self
        }
    }

    /// Whether the request was refused and would be refused again. The receiver of an update
    /// remembers such a refusal.
    ///
    /// An internal error never counts, because the code of a later release is read as one and may
    /// be transient.
    pub fn is_final_refusal(&self) -> bool {
        self.outcome == Outcome::Refused
            && self.code != StatusCode::Internal
            && self.retry() == Retry::Never
    }

    /// What an evicted client is told.
    pub fn evicted() -> Self {
        Self::new(
            StatusCode::Evicted,
            "an operator has evicted this client; mount again, or start the program again",
        )
        .refused()
    }

    /// The end of a request whose program no longer waits.
    pub fn abandoned() -> Self {
        Self::new(
            StatusCode::Abandoned,
            "the program no longer waits for this request",
        )
        .refused()
    }

    /// Adds a detail.
    #[must_use]
    pub fn with_detail(mut self, detail: Detail) -> Self {
        self.detail = detail;
        self
    }

    /// The default reaction of a caller.
    pub fn retry(&self) -> Retry {
        self.code.retry()
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} ({:?}, {})",
            self.message, self.code, self.code as u16
        )
    }
}

impl std::error::Error for Status {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_can_be_restored_from_their_numbers() {
        for &code in StatusCode::ALL {
            assert_eq!(StatusCode::from_number(code as u16), Some(code));
        }
        assert_eq!(StatusCode::from_number(65_000), None);
    }

    #[test]
    fn a_code_of_a_later_release_is_an_internal_error() {
        let bytes = postcard::to_vec(&65_000_u16).unwrap();
        assert_eq!(
            postcard::from_bytes::<StatusCode>(&bytes).unwrap(),
            StatusCode::Internal
        );
    }
}
