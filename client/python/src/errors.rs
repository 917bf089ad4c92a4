//! Translates failures of the client into exceptions.

use std::{ffi::OsStr, os::unix::ffi::OsStrExt as _};

use pyo3::{exceptions::PyOSError, prelude::*};
use types::status::Status;

/// The exception for a failed operation: `OSError`, or the class below it that belongs to the
/// errno, for example `FileNotFoundError`.
pub(crate) fn os_error(status: &Status) -> PyErr {
    PyOSError::new_err((files::errno(status.code), status.message.clone()))
}

/// The `OSError` for a failed operation, with the path in `filename`.
pub(crate) fn path_error(status: &Status, path: &[u8]) -> PyErr {
    let path = OsStr::from_bytes(path).to_owned();
    PyOSError::new_err((files::errno(status.code), status.message.clone(), path))
}
