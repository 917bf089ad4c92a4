//! Translates status codes into the numbers that system calls return. Only this module knows them.

use types::status::StatusCode;

/// The errno of a failure. A failure of the cluster that has no errno of its own is `EIO`.
pub fn errno(code: StatusCode) -> i32 {
    match code {
        StatusCode::InvalidArgument | StatusCode::OutOfRange => libc::EINVAL,
        StatusCode::Unsupported | StatusCode::NotSupported => libc::ENOTSUP,
        StatusCode::Unauthorized | StatusCode::AccessDenied | StatusCode::NotListed => libc::EACCES,
        StatusCode::Cancelled => libc::EINTR,
        StatusCode::Conflict | StatusCode::TransactionConflict => libc::EBUSY,
        StatusCode::NoSpace | StatusCode::NoChains => libc::ENOSPC,
        StatusCode::NotFound => libc::ENOENT,
        StatusCode::Exists => libc::EEXIST,
        StatusCode::NotDirectory => libc::ENOTDIR,
        StatusCode::IsDirectory => libc::EISDIR,
        StatusCode::NotEmpty => libc::ENOTEMPTY,
        StatusCode::NotPermitted => libc::EPERM,
        StatusCode::NameTooLong => libc::ENAMETOOLONG,
        StatusCode::TooManyLinks => libc::ELOOP,
        StatusCode::LinkLimit => libc::EMLINK,
        StatusCode::FileTooLarge => libc::EFBIG,
        StatusCode::Stale => libc::ESTALE,
        StatusCode::BadSession => libc::EBADF,
        StatusCode::NoAttribute => libc::ENODATA,
        StatusCode::Locked | StatusCode::InProgress | StatusCode::ChainAway => libc::EAGAIN,
        StatusCode::LockLimit => libc::ENOLCK,
        StatusCode::ProgramRuns => libc::ETXTBSY,
        StatusCode::ReadOnly => libc::EROFS,
        StatusCode::OtherTree => libc::EXDEV,
        StatusCode::QuotaExceeded => libc::EDQUOT,
        StatusCode::Internal
        | StatusCode::Malformed
        | StatusCode::DeadlineExceeded
        | StatusCode::Unreachable
        | StatusCode::Overloaded
        | StatusCode::NotReady
        | StatusCode::NotLeader
        | StatusCode::UnknownEntity
        | StatusCode::StaleHeartbeat
        | StatusCode::NoQuorum
        | StatusCode::ChainVersionMismatch
        | StatusCode::WrongRole
        | StatusCode::LeaseExpired
        | StatusCode::UnknownTarget
        | StatusCode::ChunkNotFound
        | StatusCode::ChecksumMismatch
        | StatusCode::ChunkCorrupt
        | StatusCode::DiskFailed
        | StatusCode::ChannelBusy
        | StatusCode::ChannelStale
        | StatusCode::MissingUpdate
        | StatusCode::ReplicaDiverged
        | StatusCode::VersionGone
        | StatusCode::NotAtEnd
        | StatusCode::ChunkChanged
        | StatusCode::NoCapability
        | StatusCode::Sealed
        | StatusCode::LayerGone
        | StatusCode::TruncateVersionMismatch
        | StatusCode::DataLost
        | StatusCode::Recalling
        | StatusCode::Evicted
        | StatusCode::Abandoned
        | StatusCode::StoreFailed
        | StatusCode::TransactionTooLarge
        | StatusCode::BucketRefused
        | StatusCode::BucketUnavailable => libc::EIO,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_of_the_namespace_have_the_errno_of_the_same_name() {
        for (code, number) in [
            (StatusCode::NotFound, libc::ENOENT),
            (StatusCode::Exists, libc::EEXIST),
            (StatusCode::NotDirectory, libc::ENOTDIR),
            (StatusCode::IsDirectory, libc::EISDIR),
            (StatusCode::NotEmpty, libc::ENOTEMPTY),
            (StatusCode::AccessDenied, libc::EACCES),
            (StatusCode::NotPermitted, libc::EPERM),
            (StatusCode::NameTooLong, libc::ENAMETOOLONG),
            (StatusCode::TooManyLinks, libc::ELOOP),
            (StatusCode::FileTooLarge, libc::EFBIG),
            (StatusCode::Stale, libc::ESTALE),
            (StatusCode::BadSession, libc::EBADF),
            (StatusCode::Locked, libc::EWOULDBLOCK),
            (StatusCode::NoSpace, libc::ENOSPC),
        ] {
            assert_eq!(errno(code), number, "{code:?}");
        }
    }

    #[test]
    fn failures_of_the_cluster_are_input_output_errors() {
        for code in [
            StatusCode::Unreachable,
            StatusCode::DeadlineExceeded,
            StatusCode::Internal,
            StatusCode::ChunkCorrupt,
        ] {
            assert_eq!(errno(code), libc::EIO, "{code:?}");
        }
    }
}
