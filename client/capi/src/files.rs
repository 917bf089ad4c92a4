//! Open files: their registration, links and holes.

use std::{
    ffi::{c_char, c_int},
    os::fd::BorrowedFd,
    path::Path,
    slice,
    sync::Arc,
};

use ring::{Errno, File, Session};
use rustix::fs::{AtFlags, CWD, FallocateFlags, StatxFlags, fallocate, linkat, statx};

use crate::{
    call,
    tables::{OpenFile, Owned, TABLES, Tables},
};

/// Whether an open file lies on a mount of Penstock.
///
/// # Safety
/// No other thread may close `fd` during this call.
#[unsafe(no_mangle)]
unsafe extern "C" fn hf3fs_is_hf3fs(fd: c_int) -> bool {
    // SAFETY: the caller guarantees it.
    let descriptor = unsafe { call::descriptor(fd) };
    call::result(|| Ok(Session::is_on_mount(descriptor?))).unwrap_or(false)
}

/// Registers an open file.
///
/// # Safety
/// No other thread may close `fd` during this call.
#[unsafe(no_mangle)]
unsafe extern "C" fn hf3fs_reg_fd(fd: c_int, _flags: u64) -> c_int {
    call::positive_status(|| {
        let is_registered = |tables: &Tables| {
            let known = tables.files.get(&fd);
            known.is_some_and(|known| !known.is_inherited())
        };
        if is_registered(&TABLES.read()) {
            return Err(Errno::INVAL);
        }
        // SAFETY: the caller guarantees it.
        let file = register(unsafe { call::descriptor(fd) }?)?;
        let mut tables = TABLES.write();
        if is_registered(&tables) {
            return Err(Errno::INVAL);
        }
        let inherited = tables.files.insert(fd, Owned::new(file));
        // Without the lock, because this can send a message.
        drop(tables);
        drop(inherited);
        Ok(-fd)
    })
}

/// Ends the registration of a file.
#[unsafe(no_mangle)]
extern "C" fn hf3fs_dereg_fd(fd: c_int) {
    let removed = call::result(|| Ok(TABLES.write().files.remove(&number(fd)?)));
    // Without the lock, because this sends a message.
    drop(removed);
}

/// The program can use the descriptor, or the number that `hf3fs_reg_fd` returns for it.
fn number(fd: c_int) -> Result<c_int, Errno> {
    fd.checked_abs().ok_or(Errno::INVAL)
}

fn register(descriptor: BorrowedFd<'_>) -> Result<OpenFile, Errno> {
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
    let found = statx(descriptor, "", flags, StatxFlags::INO)?;
    let device = u64::from(found.stx_dev_major) << 32 | u64::from(found.stx_dev_minor);
    let session = Session::of(descriptor);
    let file = session.and_then(|session| session.register(descriptor));
    Ok(OpenFile {
        file: Arc::new(file.map_err(|errno| match errno {
            // It is not on a mount of Penstock.
            Errno::NOTTY => Errno::BADF,
            errno => errno,
        })?),
        identity: (device, found.stx_ino),
    })
}

/// The file that was registered with this number. A child process registers the files of its parent
/// again when it first uses them.
pub(crate) fn registered(fd: c_int) -> Result<Arc<File>, Errno> {
    let fd = number(fd)?;
    let identity = {
        let tables = TABLES.read();
        let known = tables.files.get(&fd).ok_or(Errno::BADF)?;
        if !known.is_inherited() {
            return Ok(known.object.file.clone());
        }
        known.object.identity
    };
    // SAFETY: the program must not close a registered file, and if it has, the kernel returns an
    // error.
    let again = register(unsafe { call::descriptor(fd) }?)?;
    // The descriptor may have been closed since the fork, and then belong to another file.
    if again.identity != identity {
        return Err(Errno::BADF);
    }
    let file = again.file.clone();
    let replaced = TABLES.write().files.insert(fd, Owned::new(again));
    drop(replaced);
    Ok(file)
}

/// Creates another name for a file.
///
/// # Safety
/// The arguments must be null or strings that end with a null byte.
#[unsafe(no_mangle)]
unsafe extern "C" fn hf3fs_hardlink(target: *const c_char, link_name: *const c_char) -> c_int {
    // SAFETY: the caller guarantees it.
    let paths = unsafe { (call::path(target), call::path(link_name)) };
    call::positive_status(|| {
        let (target, link): (&Path, &Path) = (paths.0?, paths.1?);
        linkat(CWD, target, CWD, link, AtFlags::SYMLINK_FOLLOW)?;
        Ok(0)
    })
}

/// Removes the data of ranges of a file.
///
/// # Safety
/// `start` and `end` must have `n` elements, and no other thread may close `fd` during this call.
#[unsafe(no_mangle)]
unsafe extern "C" fn hf3fs_punchhole(
    fd: c_int,
    n: c_int,
    start: *const usize,
    end: *const usize,
    _flags: usize,
) -> c_int {
    call::positive_status(|| {
        let count = usize::try_from(n).map_err(|_| Errno::INVAL)?;
        if count == 0 {
            return Ok(0);
        }
        if start.is_null() || end.is_null() {
            return Err(Errno::INVAL);
        }
        // SAFETY: the caller guarantees it.
        let (descriptor, starts, ends) = unsafe {
            (
                call::descriptor(fd)?,
                slice::from_raw_parts(start, count),
                slice::from_raw_parts(end, count),
            )
        };
        let ranges = starts.iter().zip(ends);
        // Nothing is removed if one of the ranges is wrong.
        if ranges.clone().any(|(start, end)| start >= end) {
            return Err(Errno::INVAL);
        }
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        for (&start, &end) in ranges {
            fallocate(descriptor, flags, start as u64, (end - start) as u64)?;
        }
        Ok(0)
    })
}
