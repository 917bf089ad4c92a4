//! Why an I/O has failed, as the program sees it.

use rustix::io::Errno;
use types::status::Status;

/// Why an I/O has failed.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The program has asked for something impossible.
    Refused(Errno),
    /// The cluster has refused or failed.
    Failed(Status),
}

impl From<Errno> for Failure {
    fn from(errno: Errno) -> Self {
        Self::Refused(errno)
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        Self::Failed(status)
    }
}

impl Failure {
    /// The errno for the program. A failure without an errno of its own is logged, because the
    /// program only sees `IO`.
    pub(crate) fn errno(&self, operation: &'static str) -> Errno {
        let status = match self {
            Self::Refused(errno) => return *errno,
            Self::Failed(status) => status,
        };
        let errno = errno_of(status);
        if errno == Errno::IO {
            tracing::warn!(operation, %status, "failed");
        } else {
            tracing::debug!(operation, %status, "refused");
        }
        errno
    }
}

pub(crate) fn errno_of(status: &Status) -> Errno {
    Errno::from_raw_os_error(files::errno(status.code))
}
