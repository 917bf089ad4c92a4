//! What all functions for C programs do: they return errors as numbers, and catch panics.

use std::{
    ffi::{CStr, OsStr, c_char, c_int},
    os::{fd::BorrowedFd, unix::ffi::OsStrExt as _},
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
};

use ring::Errno;

use crate::layout::MOUNT_POINT_LENGTH;

/// Performs a call. A panic, which is a bug in this library, becomes EIO. The panic hook has
/// printed it before.
pub(crate) fn result<T>(work: impl FnOnce() -> Result<T, Errno>) -> Result<T, Errno> {
    // The state behind locks stays usable: each change of it is a single insertion or removal.
    catch_unwind(AssertUnwindSafe(work)).unwrap_or(Err(Errno::IO))
}

/// Performs a call that returns a negative errno.
pub(crate) fn status(work: impl FnOnce() -> Result<c_int, Errno>) -> c_int {
    result(work).unwrap_or_else(|errno| -errno.raw_os_error())
}

/// Performs a call that returns a positive errno.
pub(crate) fn positive_status(work: impl FnOnce() -> Result<c_int, Errno>) -> c_int {
    result(work).unwrap_or_else(Errno::raw_os_error)
}

/// The path in an argument.
///
/// # Safety
/// `text` must be null or a string that ends with a null byte and lives as long as the result.
pub(crate) unsafe fn path<'a>(text: *const c_char) -> Result<&'a Path, Errno> {
    if text.is_null() {
        return Err(Errno::INVAL);
    }
    // SAFETY: the caller guarantees it.
    let text = unsafe { CStr::from_ptr(text) };
    if text.is_empty() {
        return Err(Errno::INVAL);
    }
    Ok(Path::new(OsStr::from_bytes(text.to_bytes())))
}

/// A mount point as it is stored in the structs.
pub(crate) fn stored(mount_point: &Path) -> Result<[c_char; MOUNT_POINT_LENGTH], Errno> {
    let text = mount_point.as_os_str().as_bytes();
    if text.len() >= MOUNT_POINT_LENGTH {
        return Err(Errno::INVAL);
    }
    let mut stored = [0; MOUNT_POINT_LENGTH];
    for (to, from) in stored.iter_mut().zip(text) {
        *to = *from as c_char;
    }
    Ok(stored)
}

/// The descriptor in an argument.
///
/// # Safety
/// No other thread may close the descriptor while the result is used. If it is not open, the kernel
/// returns an error.
pub(crate) unsafe fn descriptor<'a>(fd: c_int) -> Result<BorrowedFd<'a>, Errno> {
    if fd < 0 {
        return Err(Errno::BADF);
    }
    // SAFETY: it is not -1, and the caller guarantees the rest.
    Ok(unsafe { BorrowedFd::borrow_raw(fd) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_and_panics_become_numbers() {
        assert_eq!(status(|| Ok(5)), 5);
        assert_eq!(status(|| Err(Errno::INVAL)), -libc::EINVAL);
        assert_eq!(status(|| panic!("a test of panics")), -libc::EIO);
        assert_eq!(positive_status(|| Err(Errno::BADF)), libc::EBADF);
    }

    #[test]
    fn mount_points_are_stored_with_a_null_byte() {
        let stored_text = stored(Path::new("/mnt")).unwrap();
        // SAFETY: the array is a string with a null byte.
        assert_eq!(unsafe { path(stored_text.as_ptr()) }, Ok(Path::new("/mnt")));
        assert!(stored(Path::new(&"x".repeat(MOUNT_POINT_LENGTH - 1))).is_ok());
        let long = "x".repeat(MOUNT_POINT_LENGTH);
        assert_eq!(stored(Path::new(&long)).err(), Some(Errno::INVAL));
    }
}
