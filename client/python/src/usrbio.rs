//! The classes and functions of the module `hf3fs_py_usrbio`, with the names and the behaviour that
//! programs for 3FS expect.

mod files;
mod ioring;
mod iovec;

use pyo3::{exceptions::PyOSError, prelude::*};
use ring::Errno;

pub(crate) use self::{
    files::{deregister_fd, extract_mount_point, punch_hole, register_fd},
    ioring::Ioring,
    iovec::Iovec,
};

fn os_error(error: Errno) -> PyErr {
    // Its message contains only the number.
    let message = std::io::Error::from(error).to_string();
    PyOSError::new_err((error.raw_os_error(), message))
}
