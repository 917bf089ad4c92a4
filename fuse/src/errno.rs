//! Translates a status into the errno that a system call returns.

use types::status::Status;

/// The errno of a failure. A failure without a specific errno is EIO and is logged as a warning,
/// because the program only sees a number.
pub(crate) fn of(operation: &'static str, status: &Status) -> i32 {
    common::trace::failed(status);
    let errno = files::errno(status.code);
    if errno == libc::EIO {
        tracing::warn!(operation, %status, "failed");
    } else {
        tracing::debug!(operation, %status, "refused");
    }
    errno
}
