//! Finds the mount point above a path.

use std::{
    ffi::{c_char, c_int},
    os::unix::ffi::OsStrExt as _,
};

use ring::{Errno, mount_points};

use crate::call;

/// Finds the mount point above a path.
///
/// # Safety
/// `path` must be null or a string that ends with a null byte. `hf3fs_mount_point` must have `size`
/// bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn hf3fs_extract_mount_point(
    hf3fs_mount_point: *mut c_char,
    size: c_int,
    path: *const c_char,
) -> c_int {
    let found = call::result(|| {
        // SAFETY: the caller guarantees it.
        let path = unsafe { call::path(path) }?;
        let point = mount_points::above(path).ok_or(Errno::NOENT)?;
        let text = point.as_os_str().as_bytes();
        let length = c_int::try_from(text.len() + 1).map_err(|_| Errno::NAMETOOLONG)?;
        if length <= size && !hf3fs_mount_point.is_null() {
            // SAFETY: the text and its null byte fit into the buffer.
            unsafe {
                let buffer = hf3fs_mount_point.cast::<u8>();
                buffer.copy_from_nonoverlapping(text.as_ptr(), text.len());
                buffer.add(text.len()).write(0);
            }
        }
        Ok(length)
    });
    found.unwrap_or(-1)
}
