//! Why an operation on the namespace failed, and the status that the client gets.
//!
//! `Needs` is not a failure. An operation only talks to the key-value store. With `Needs` it asks
//! the service for something from outside: `service` gets it and runs the operation again.

use kv::{AsKvError, KvError};
use types::{
    codec::DecodeError,
    extension::TooNew,
    fileset::FilesetId,
    id::{ChainId, ClientId, InodeId},
    layer::Stack,
    layout::Layout,
    limit::Amount,
    status::{Detail, Status, StatusCode},
    version::TruncateVersion,
};

use crate::limiters::Growth;

/// Why an operation failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MetaError {
    /// ENOENT
    #[error("there is no such name in directory {parent}")]
    NotFound {
        /// The directory.
        parent: InodeId,
    },
    /// ENOENT for a client that may not list the directory, so that it gets no lease.
    #[error("there is no such name in directory {parent}")]
    NotFoundUnlisted {
        /// The directory.
        parent: InodeId,
    },
    /// EEXIST
    #[error("the name exists in directory {parent}")]
    Exists {
        /// The directory.
        parent: InodeId,
    },
    /// ENOTDIR
    #[error("inode {inode} is not a directory")]
    NotDirectory {
        /// The inode.
        inode: InodeId,
    },
    /// EISDIR
    #[error("inode {inode} is a directory")]
    IsDirectory {
        /// The directory.
        inode: InodeId,
    },
    /// ENOTEMPTY
    #[error("directory {inode} is not empty")]
    NotEmpty {
        /// The directory.
        inode: InodeId,
    },
    /// EACCES
    #[error("the permission bits of inode {inode} do not allow this")]
    AccessDenied {
        /// The inode.
        inode: InodeId,
    },
    /// EPERM
    #[error("not permitted: {reason}")]
    NotPermitted {
        /// The rule that forbids it.
        reason: &'static str,
    },
    /// EROFS
    #[error("the grant of this client is read-only")]
    ReadOnly,
    /// EROFS
    #[error(
        "the file belongs to a data set and cannot be changed; copy it to another directory first"
    )]
    OfDataSet,
    /// EROFS, if no mover makes the copy (protocol DS24).
    #[error(
        "inode {inode} is an object of a bucket, and has to be copied before it can be changed"
    )]
    NeedsCopy {
        /// The file.
        inode: InodeId,
    },
    /// ENOENT, unless a mover finds the name (protocol DS21).
    #[error("no such name in a directory of a data set")]
    NotImported,
    /// EXDEV
    #[error(transparent)]
    CrossesBorder(Border),
    /// EXDEV for a move, and otherwise EINVAL
    #[error("{pair}; choose another directory")]
    Incompatible {
        /// Both policies with their directories.
        pair: String,
        /// A directory was to get another name.
        is_move: bool,
    },
    /// EDQUOT
    #[error("the quota of directory {top} is used up; `df` on the directory shows it")]
    QuotaExceeded {
        /// The directory that has the quota.
        top: InodeId,
    },
    /// ENAMETOOLONG
    #[error("{length} bytes are too many for {what}")]
    TooLong {
        /// What is too long: a name or the target of a symlink.
        what: &'static str,
        /// The number of bytes.
        length: usize,
    },
    /// EINVAL
    #[error("{reason}")]
    InvalidArgument {
        /// What is wrong with the request.
        reason: &'static str,
    },
    /// EMLINK
    #[error("inode {inode} has too many names")]
    LinkLimit {
        /// The inode.
        inode: InodeId,
    },
    /// EFBIG
    #[error("{length} bytes are more than a file can have")]
    FileTooLarge {
        /// The requested length.
        length: u64,
    },
    /// ESTALE. A caller that got the inode from a path resolves the path again.
    #[error("inode {inode} does not exist any more")]
    Stale {
        /// The inode.
        inode: InodeId,
    },
    /// ENODATA
    #[error("inode {inode} has no such extended attribute")]
    NoAttribute {
        /// The inode.
        inode: InodeId,
    },
    /// EEXIST
    #[error("inode {inode} has this extended attribute already")]
    AttributeExists {
        /// The inode.
        inode: InodeId,
    },
    /// ENOSPC
    #[error("the extended attributes of inode {inode} would have more than 64 KiB")]
    AttributesFull {
        /// The inode.
        inode: InodeId,
    },
    /// EAGAIN
    #[error("another owner has a lock on inode {inode}")]
    Locked {
        /// The inode.
        inode: InodeId,
        /// The client of that owner.
        client: ClientId,
    },
    /// ETXTBSY
    #[error("another client runs inode {inode} as a program")]
    ProgramRuns {
        /// The file.
        inode: InodeId,
    },
    /// ETXTBSY
    #[error("another client has the file with inode {inode} open for writing")]
    ProgramWritten {
        /// The file.
        inode: InodeId,
    },
    /// ENOLCK
    #[error("one owner cannot have more than {max} locks on inode {inode}")]
    LockLimit {
        /// The inode.
        inode: InodeId,
        /// The limit.
        max: usize,
    },
    /// ENOTSUP
    #[error("{what} are not supported")]
    NotSupported {
        /// What is not supported.
        what: &'static str,
    },
    /// The file was truncated after the reported length was written.
    #[error(
        "inode {inode} was truncated since: the report has version {reported}, the file {current}"
    )]
    TruncateVersionMismatch {
        /// The file.
        inode: InodeId,
        /// The version that the writer knows.
        reported: TruncateVersion,
        /// The version of the file.
        current: TruncateVersion,
    },
    /// EIO
    #[error(
        "chunks of inode {inode} are gone since the namespace was restored from a backup; see `penstock admin file lost`"
    )]
    DataLost {
        /// The file.
        inode: InodeId,
    },
    /// EIO
    #[error(
        "directory {inode} cannot be renamed, because its cache has removed files from it; remove it and fill a new one, or enlarge the cache"
    )]
    Incomplete {
        /// The directory.
        inode: InodeId,
    },
    /// EROFS
    #[error("a snapshot cannot be changed; copy or clone the file to another directory first")]
    InSnapshot,

    /// EXDEV
    #[error(
        "inode {inode} would be in more than {most} filesets; remove one of them with `penstock fileset remove`"
    )]
    TooManyFilesets {
        /// The inode.
        inode: InodeId,
        /// The limit.
        most: usize,
    },
    /// EMLINK
    #[error("the {of} has {most} snapshots; remove some of them")]
    TooManySnapshots {
        /// The fileset or the cluster.
        of: &'static str,
        /// The limit.
        most: usize,
    },
    /// EDQUOT
    #[error(
        "snapshots alone keep {} bytes and {} files, which is more than the quota allows; remove some of them", kept.bytes, kept.files)]
    SnapshotsTooLarge {
        /// What they keep.
        kept: Amount,
    },
    /// ENOTEMPTY
    #[error("directory {inode} has snapshots; `penstock snapshot list` shows them")]
    HasSnapshots {
        /// The directory.
        inode: InodeId,
    },
    /// ENOTEMPTY
    #[error(
        "directory {inode} keeps the trash of its fileset; root can turn that off with `penstock fileset set --trash off`"
    )]
    KeepsTrash {
        /// The top of the fileset.
        inode: InodeId,
    },
    /// ENOTEMPTY
    #[error(
        "the trash of directory {inode} has entries; `penstock trash list` shows them, and `penstock trash empty` removes them"
    )]
    HasTrash {
        /// The directory.
        inode: InodeId,
    },
    /// EEXIST
    #[error("the directory contains something with the name `.snapshots`; rename it")]
    OwnSnapshotsDirectory,
    /// ENOENT
    #[error("there is no snapshot with this name; `penstock snapshot list` shows the names")]
    NoSnapshot,
    /// ENOENT
    #[error("the trash does not have this name; its time may be over, or the fileset has no trash")]
    NotInTrash,
    /// EBUSY: a restore leaves a name as it is (protocol HI3).
    #[error("{reason}")]
    NotRestorable {
        /// Why.
        reason: &'static str,
    },
    /// EAGAIN at the time limit
    #[error("{what}")]
    InProgress {
        /// What takes time.
        what: &'static str,
    },
    /// EAGAIN
    #[error(
        "inode {inode} is being written, and its chain {chain} does not serve; see `penstock status`"
    )]
    ChainAway {
        /// The chain.
        chain: ChainId,
        /// The file.
        inode: InodeId,
    },
    /// No chain can take a new file.
    #[error("no chain table has chains; create chains first")]
    NoChains,
    /// The store is not empty, and does not hold a namespace that this release can read.
    #[error(
        "the metadata store does not hold a namespace of this release; start the release that wrote it, or use an empty store"
    )]
    OtherFormat,
    /// A record cannot be decoded.
    #[error("the record {key} is damaged: {source}")]
    Corrupt {
        /// The key in printable form.
        key: String,
        /// The error of the decoder.
        source: DecodeError,
    },
    /// A record needs a newer release.
    #[error(transparent)]
    TooNew(#[from] TooNew),
    /// The store failed.
    #[error(transparent)]
    Kv(#[from] KvError),
    /// Storage or the manager failed.
    #[error(transparent)]
    Remote(#[from] Status),
    /// Not a failure: the service has to get something from outside, and run the operation again.
    #[error("the operation needs more: {0:?}")]
    Needs(Need),
}

/// What a name cannot be moved or linked across. `mv` makes a copy then.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Border {
    /// That of a tree or a snapshot.
    #[error("a name cannot be moved or linked into another tree; copy the file instead")]
    Tree,
    /// That of a quota or a cache.
    #[error(
        "this name cannot be moved or linked across the border of a quota or cache directory; copy it instead"
    )]
    Limits,
    /// That of a fileset with snapshots or settings.
    #[error("a directory cannot be moved out of its fileset; copy or clone it instead")]
    Fileset,
    /// That of the objects of a bucket.
    #[error("a directory with objects of a bucket cannot be moved; copy it instead")]
    Objects,
}

/// What an operation needs from outside before it can continue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Need {
    /// A truncate that another request has begun must be finished first.
    FinishTruncate(InodeId),
    /// The chains must be asked for the length of a file.
    AskChains {
        /// The file.
        inode: InodeId,
        /// The layout of the file.
        layout: Layout,
        /// Its layers.
        stack: Box<Stack>,
        /// The truncate version that the answer is for.
        truncate_version: TruncateVersion,
        /// See `AskedChains::content`.
        content: Option<(i64, u64)>,
        /// Whether the chains must also report how many bytes the chunks hold.
        count: bool,
    },
    /// The top layer of a file must be sealed and frozen (protocol LY5).
    Freeze(InodeId),
    /// A directory must get entries from its origin (protocol CL2).
    Fill(InodeId),
    /// The lazy clones in a fileset must be filled (protocol HI5).
    FillClones(FilesetId),
    /// The unused fileset with this top must end (protocol VO2).
    EndFileset(InodeId),
    /// The snapshots of a fileset must be measured (protocol HI6).
    Measure(FilesetId),
    /// A directory must become a fileset with this label, before it gets a trash (protocol TS5).
    Fileset(InodeId, String),
    /// A directory must be added to a fileset, before it moves there (protocol TS5).
    Join(InodeId, FilesetId),
    /// The walks of a fileset must be finished (protocol TS5).
    Walk(FilesetId),
    /// `WORK` of a fileset must be emptied (protocol SN3).
    Settle(FilesetId),
    /// A snapshot is being taken, for which writers wait.
    PauseEnd,
    /// The operation creates this many inodes.
    Inodes(usize),
    /// The operation adds to a quota or cache that is nearly full.
    Permit(Growth),
    /// Clients have a file open for writing, and must be asked whether programs have closed it.
    Release {
        /// The file.
        inode: InodeId,
        /// The clients.
        clients: std::collections::BTreeSet<ClientId>,
    },
    /// A client that manages the locks of a file must store them first.
    Locks {
        /// The file.
        inode: InodeId,
        /// The client.
        client: ClientId,
    },
}

impl AsKvError for MetaError {
    fn as_kv_error(&self) -> Option<&KvError> {
        match self {
            Self::Kv(error) => Some(error),
            _ => None,
        }
    }
}

impl MetaError {
    pub(crate) fn code(&self) -> StatusCode {
        match self {
            Self::NotFound { .. } | Self::NotFoundUnlisted { .. } | Self::NotImported => {
                StatusCode::NotFound
            }
            Self::Exists { .. } => StatusCode::Exists,
            Self::NotDirectory { .. } => StatusCode::NotDirectory,
            Self::IsDirectory { .. } => StatusCode::IsDirectory,
            Self::NotEmpty { .. } => StatusCode::NotEmpty,
            Self::AccessDenied { .. } => StatusCode::AccessDenied,
            Self::NotPermitted { .. } => StatusCode::NotPermitted,
            Self::ReadOnly | Self::OfDataSet | Self::NeedsCopy { .. } => StatusCode::ReadOnly,
            Self::CrossesBorder(_) | Self::Incompatible { is_move: true, .. } => {
                StatusCode::OtherTree
            }
            Self::QuotaExceeded { .. } => StatusCode::QuotaExceeded,
            Self::TooLong { .. } => StatusCode::NameTooLong,
            Self::InvalidArgument { .. } | Self::Incompatible { .. } => StatusCode::InvalidArgument,
            Self::LinkLimit { .. } => StatusCode::LinkLimit,
            Self::FileTooLarge { .. } => StatusCode::FileTooLarge,
            Self::Stale { .. } => StatusCode::Stale,
            Self::TruncateVersionMismatch { .. } => StatusCode::TruncateVersionMismatch,
            Self::NoAttribute { .. } => StatusCode::NoAttribute,
            Self::AttributeExists { .. } => StatusCode::Exists,
            Self::AttributesFull { .. } => StatusCode::NoSpace,
            Self::Locked { .. } => StatusCode::Locked,
            Self::LockLimit { .. } => StatusCode::LockLimit,
            Self::ProgramRuns { .. } | Self::ProgramWritten { .. } => StatusCode::ProgramRuns,
            Self::NotSupported { .. } => StatusCode::NotSupported,
            Self::DataLost { .. } | Self::Incomplete { .. } => StatusCode::DataLost,
            Self::InSnapshot => StatusCode::ReadOnly,

            Self::TooManyFilesets { .. } => StatusCode::OtherTree,
            Self::TooManySnapshots { .. } => StatusCode::LinkLimit,
            Self::SnapshotsTooLarge { .. } => StatusCode::QuotaExceeded,
            Self::HasSnapshots { .. } => StatusCode::NotEmpty,
            Self::HasTrash { .. } | Self::KeepsTrash { .. } => StatusCode::NotEmpty,
            Self::OwnSnapshotsDirectory => StatusCode::Exists,
            Self::NoSnapshot => StatusCode::NotFound,
            Self::NotInTrash => StatusCode::NotFound,
            Self::NotRestorable { .. } => StatusCode::Conflict,
            Self::InProgress { .. } => StatusCode::InProgress,
            Self::ChainAway { .. } => StatusCode::ChainAway,
            Self::TooNew(_) => StatusCode::Unsupported,
            Self::NoChains => StatusCode::NoChains,
            Self::Corrupt { .. } | Self::OtherFormat => StatusCode::Internal,
            // A client sees this only if the deadline passed before the need was met.
            Self::Needs(_) => StatusCode::DeadlineExceeded,
            Self::Kv(error) => kv_code(error),
            Self::Remote(status) => status.code,
        }
    }
}

impl From<MetaError> for Status {
    fn from(error: MetaError) -> Self {
        let code = error.code();
        let detail = match error {
            MetaError::Remote(status) => return status,
            MetaError::NeedsCopy { inode } => Detail::NeedsCopy(inode),
            MetaError::NotImported => Detail::InDataSet,
            _ => Detail::None,
        };
        Status::new(code, error.to_string()).with_detail(detail)
    }
}

fn kv_code(error: &KvError) -> StatusCode {
    match error {
        KvError::Conflict | KvError::TooOld => StatusCode::TransactionConflict,
        // The deadline passed, and it is unknown whether an attempt to commit has succeeded.
        KvError::CommitUnknown => StatusCode::DeadlineExceeded,
        KvError::Unavailable { .. }
        | KvError::Poisoned { .. }
        | KvError::Io { .. }
        | KvError::Corrupt { .. } => StatusCode::StoreFailed,
        // This server ends, or another one has taken over.
        KvError::Closed => StatusCode::NotReady,
        KvError::Busy { .. } => StatusCode::Recalling,
        KvError::TooLarge => StatusCode::TransactionTooLarge,
        KvError::Full => StatusCode::NoSpace,
        KvError::KeyTooLarge
        | KvError::ValueTooLarge
        | KvError::KeyReserved
        | KvError::Finished => StatusCode::Internal,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_store_and_a_conflict_have_their_own_codes() {
        let code = |error: KvError| Status::from(MetaError::from(error)).code;
        assert_eq!(code(KvError::Full), StatusCode::NoSpace);
        assert_eq!(code(KvError::Conflict), StatusCode::TransactionConflict);
        assert_eq!(code(KvError::CommitUnknown), StatusCode::DeadlineExceeded);
    }

    #[test]
    fn an_error_of_storage_is_passed_on_unchanged() {
        let status = Status::new(StatusCode::Unreachable, "no route");
        assert_eq!(Status::from(MetaError::from(status.clone())), status);
    }
}
