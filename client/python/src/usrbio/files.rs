//! Files that are registered for rings, by their descriptors, and other functions for files of a
//! mount.

use std::{collections::BTreeMap, ffi::OsString, os::fd::BorrowedFd, path::PathBuf, sync::Arc};

use common::sync::Mutex;
use pyo3::prelude::*;
use ring::{Errno, File, Session, mount_points};
use rustix::fs::{FallocateFlags, fallocate, fstat};

use super::os_error;
use crate::local::Local;

/// Locked only by threads that hold the global interpreter lock, so it is never locked while Python
/// forks.
static REGISTERED: Mutex<BTreeMap<i32, Registered>> = Mutex::new(BTreeMap::new());

/// A registered file. The child of a fork registers it again with its own session.
type Registered = Local<Arc<Known>>;

#[derive(Debug)]
struct Known {
    file: Arc<File>,
    /// Device and inode.
    identity: (u64, u64),
}

/// Calls a function with a descriptor of the program.
fn with_descriptor<T>(
    fd: i32,
    call: impl FnOnce(BorrowedFd<'_>) -> Result<T, Errno>,
) -> Result<T, Errno> {
    if fd < 0 {
        return Err(Errno::BADF);
    }
    // SAFETY: it is not -1. If the program has closed it, system calls fail, or use another file of
    // this program.
    call(unsafe { BorrowedFd::borrow_raw(fd) })
}

fn register(fd: i32) -> Result<Registered, Errno> {
    let known = with_descriptor(fd, |fd| {
        let (found, file) = (fstat(fd)?, Session::of(fd)?.register(fd)?);
        Ok(Known {
            file: Arc::new(file),
            identity: (found.st_dev, found.st_ino),
        })
    });
    match known {
        Ok(known) => Ok(Local::new(Arc::new(known))),
        // It is not on a mount of Penstock.
        Err(Errno::NOTTY) => Err(Errno::BADF),
        Err(error) => Err(error),
    }
}

/// Registers an open file, so that rings can use it.
#[pyfunction]
#[pyo3(signature = (fd, flags=0))]
pub(crate) fn register_fd(py: Python<'_>, fd: i32, flags: u64) -> PyResult<()> {
    let _reserved = flags;
    let is_registered = || REGISTERED.lock().get(&fd).is_some_and(Local::is_here);
    if is_registered() {
        return Err(os_error(Errno::INVAL));
    }
    let known = py.detach(|| register(fd)).map_err(os_error)?;
    // Another thread may have registered it meanwhile.
    if is_registered() {
        return Err(os_error(Errno::INVAL));
    }
    REGISTERED.lock().insert(fd, known);
    Ok(())
}

/// Ends the registration of a file. Does nothing if it is not registered.
#[pyfunction]
pub(crate) fn deregister_fd(fd: i32) {
    drop(REGISTERED.lock().remove(&fd));
}

/// The file that was registered with this descriptor.
pub(super) fn registered_file(fd: i32) -> Result<Arc<File>, Errno> {
    let mut registered = REGISTERED.lock();
    let known = registered.get(&fd).ok_or(Errno::BADF)?;
    if known.is_here() {
        return Ok(known.file.clone());
    }
    let again = register(fd)?;
    // The descriptor may have been closed since the fork, and then belong to another file.
    if again.identity != known.identity {
        return Err(Errno::BADF);
    }
    let file = again.file.clone();
    registered.insert(fd, again);
    Ok(file)
}

/// Removes the data of a range, which reads as zeros afterwards. The length of the file does not
/// change.
#[pyfunction]
pub(crate) fn punch_hole(py: Python<'_>, fd: i32, start: u64, length: u64) -> PyResult<()> {
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    let punched = py.detach(|| with_descriptor(fd, |fd| fallocate(fd, flags, start, length)));
    punched.map_err(os_error)
}

/// The directory above `path` where a Penstock file system is mounted. `None` if there is none.
///
/// The file need not exist. The result is a part of `path` as it is written. Only if `path` leads
/// through a symlink to a directory inside the mount, or contains "..", the result is the real
/// path.
#[pyfunction]
pub(crate) fn extract_mount_point(py: Python<'_>, path: PathBuf) -> Option<OsString> {
    // A `PathBuf` would become an object of `pathlib`, and programs expect a string.
    py.detach(|| mount_points::above(&path).map(PathBuf::into_os_string))
}
