//! Rings: `struct hf3fs_ior`.

use std::{
    ffi::{c_char, c_int, c_void},
    path::Path,
    ptr,
    time::Duration,
};

use ring::{Direction, Errno, RingOptions, Session};

use crate::{
    call,
    layout::{Ior, Iov},
    open_ring::OpenRing,
    tables::{self, Owned, TABLES, new_handle},
};

/// The size of a ring without entries, and of each entry. The mount process allocates the memory,
/// so these only have to fit together in `hf3fs_ior_size` and `hf3fs_iorwrap`.
const HEADER_BYTES: usize = 256;
const ENTRY_BYTES: usize = 80;

/// The arguments for a new ring.
struct Arguments {
    entries: c_int,
    for_read: bool,
    io_depth: c_int,
    priority: c_int,
    timeout: c_int,
    numa: c_int,
    flags: u64,
}

impl Arguments {
    fn options(&self) -> Result<RingOptions, Errno> {
        let not_negative = |number: c_int| u32::try_from(number).map_err(|_| Errno::INVAL);
        let entries = not_negative(self.entries)?;
        if entries == 0 {
            return Err(Errno::INVAL);
        }
        Ok(RingOptions {
            entries,
            direction: if self.for_read {
                Direction::Read
            } else {
                Direction::Write
            },
            depth: self.io_depth,
            timeout: Duration::from_millis(not_negative(self.timeout)?.into()),
            priority: self.priority,
            flags: self.flags,
        })
    }
}

/// Creates a ring.
///
/// # Safety
/// `ior` must be null or point to a struct. `mount_point` must be null or a string that ends with a
/// null byte.
unsafe fn create(ior: *mut Ior, mount_point: *const c_char, arguments: &Arguments) -> c_int {
    call::status(|| {
        if ior.is_null() {
            return Err(Errno::INVAL);
        }
        // SAFETY: the caller guarantees it.
        let mount_point: &Path = unsafe { call::path(mount_point) }?;
        let stored = call::stored(mount_point)?;
        let options = arguments.options()?;
        let ring = OpenRing::new(Session::at(mount_point)?, &options)?;
        let new = Ior {
            iov: Iov {
                base: ptr::null_mut(),
                iovh: ptr::null_mut(),
                id: [0; 16],
                mount_point: stored,
                size: hf3fs_ior_size(arguments.entries),
                block_size: 0,
                numa: arguments.numa,
            },
            iorh: new_handle(),
            mount_point: stored,
            for_read: arguments.for_read.into(),
            io_depth: arguments.io_depth,
            priority: arguments.priority,
            timeout: arguments.timeout,
            flags: arguments.flags,
        };
        let handle = new.iorh.addr();
        TABLES.write().rings.insert(handle, Owned::new(ring));
        // SAFETY: it is not null, and the caller guarantees the rest.
        unsafe { ior.write(new) };
        Ok(0)
    })
}

/// The size of a ring.
#[unsafe(no_mangle)]
extern "C" fn hf3fs_ior_size(entries: c_int) -> usize {
    usize::try_from(entries).map_or(0, |entries| HEADER_BYTES + entries * ENTRY_BYTES)
}

/// Creates a ring.
///
/// # Safety
/// `ior` must be null or point to a struct. The mount point must be null or a string that ends with
/// a null byte.
#[unsafe(no_mangle)]
unsafe extern "C" fn hf3fs_iorcreate(
    ior: *mut Ior,
    hf3fs_mount_point: *const c_char,
    entries: c_int,
    for_read: bool,
    io_depth: c_int,
    numa: c_int,
) -> c_int {
    // SAFETY: the caller guarantees it.
    unsafe { hf3fs_iorcreate2(ior, hf3fs_mount_point, entries, for_read, io_depth, 0, numa) }
}

/// Creates a ring with a priority.
///
/// # Safety
/// As for `hf3fs_iorcreate`.
#[unsafe(no_mangle)]
unsafe extern "C" fn hf3fs_iorcreate2(
    ior: *mut Ior,
    hf3fs_mount_point: *const c_char,
    entries: c_int,
    for_read: bool,
    io_depth: c_int,
    priority: c_int,
    numa: c_int,
) -> c_int {
    let mount_point = hf3fs_mount_point;
    // SAFETY: the caller guarantees it.
    unsafe {
        hf3fs_iorcreate3(
            ior,
            mount_point,
            entries,
            for_read,
            io_depth,
            priority,
            0,
            numa,
        )
    }
}

/// Creates a ring with a priority and a timeout.
///
/// # Safety
/// As for `hf3fs_iorcreate`.
#[unsafe(no_mangle)]
unsafe extern "C" fn hf3fs_iorcreate3(
    ior: *mut Ior,
    hf3fs_mount_point: *const c_char,
    entries: c_int,
    for_read: bool,
    io_depth: c_int,
    priority: c_int,
    timeout: c_int,
    numa: c_int,
) -> c_int {
    let arguments = Arguments {
        entries,
        for_read,
        io_depth,
        priority,
        timeout,
        numa,
        flags: 0,
    };
    // SAFETY: the caller guarantees it.
    unsafe { create(ior, hf3fs_mount_point, &arguments) }
}

/// Creates a ring with a timeout and flags.
///
/// # Safety
/// As for `hf3fs_iorcreate`.
#[unsafe(no_mangle)]
unsafe extern "C" fn hf3fs_iorcreate4(
    ior: *mut Ior,
    hf3fs_mount_point: *const c_char,
    entries: c_int,
    for_read: bool,
    io_depth: c_int,
    timeout: c_int,
    numa: c_int,
    flags: u64,
) -> c_int {
    let arguments = Arguments {
        entries,
        for_read,
        io_depth,
        priority: 0,
        timeout,
        numa,
        flags,
    };
    // SAFETY: the caller guarantees it.
    unsafe { create(ior, hf3fs_mount_point, &arguments) }
}

/// Creates a ring with as many entries as fit into `size` bytes.
///
/// # Safety
/// As for `hf3fs_iorcreate`.
#[unsafe(no_mangle)]
unsafe extern "C" fn hf3fs_iorwrap(
    ior: *mut Ior,
    _buf: *mut c_void,
    hf3fs_mount_point: *const c_char,
    size: usize,
    for_read: bool,
    io_depth: c_int,
    priority: c_int,
    timeout: c_int,
    flags: u64,
) -> c_int {
    let entries = size.saturating_sub(HEADER_BYTES) / ENTRY_BYTES;
    let arguments = Arguments {
        entries: c_int::try_from(entries).unwrap_or(c_int::MAX),
        for_read,
        io_depth,
        priority,
        timeout,
        numa: -1,
        flags,
    };
    // SAFETY: the caller guarantees it.
    unsafe { create(ior, hf3fs_mount_point, &arguments) }
}

/// Removes a ring.
///
/// # Safety
/// `ior` must be null or point to a struct.
#[unsafe(no_mangle)]
unsafe extern "C" fn hf3fs_iordestroy(ior: *mut Ior) {
    // SAFETY: the caller guarantees it.
    let Some(ior) = (unsafe { ior.as_mut() }) else {
        return;
    };
    let removed = call::result(|| Ok(TABLES.write().rings.remove(&ior.iorh.addr())));
    if let Ok(Some(ring)) = removed {
        ior.iorh = ptr::null_mut();
        // Without the lock, because this sends a message.
        let _dropped = call::result(|| {
            drop(ring);
            Ok(())
        });
    }
}

/// The number of requests that fit into a ring.
///
/// # Safety
/// `ior` must be null or point to a struct.
#[unsafe(no_mangle)]
unsafe extern "C" fn hf3fs_io_entries(ior: *const Ior) -> c_int {
    call::status(|| {
        // SAFETY: the caller guarantees it.
        let ior = unsafe { ior.as_ref() }.ok_or(Errno::INVAL)?;
        let entries = tables::ring(ior.iorh)?.entries();
        c_int::try_from(entries).map_err(|_| Errno::INVAL)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_size_of_a_ring_determines_its_entries() {
        assert_eq!(hf3fs_ior_size(-1), 0);
        for entries in [0, 1, 64, 1000] {
            let size = hf3fs_ior_size(entries);
            assert_eq!((size - HEADER_BYTES) / ENTRY_BYTES, entries as usize);
        }
    }
}
