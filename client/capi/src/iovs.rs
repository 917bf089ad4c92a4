//! Shared memory: `struct hf3fs_iov`.

use std::{
    ffi::{c_char, c_int, c_void},
    path::Path,
    ptr::{self, NonNull},
    sync::Arc,
};

use ring::{Errno, Memory, Session};

use crate::{
    call,
    layout::Iov,
    tables::{self, TABLES, new_handle},
};

/// Creates memory with `make` and describes it in `iov`.
///
/// # Safety
/// `iov` must be null or point to a struct. `mount_point` must be null or a string that ends with a
/// null byte.
unsafe fn create(
    iov: *mut Iov,
    mount_point: *const c_char,
    block_size: usize,
    numa: c_int,
    make: impl FnOnce(&Session) -> Result<Memory, Errno>,
) -> c_int {
    call::status(|| {
        if iov.is_null() {
            return Err(Errno::INVAL);
        }
        // SAFETY: the caller guarantees it.
        let mount_point: &Path = unsafe { call::path(mount_point) }?;
        let stored = call::stored(mount_point)?;
        let memory = make(&Session::at(mount_point)?)?;
        let new = Iov {
            base: memory.base().as_ptr(),
            iovh: new_handle(),
            id: memory.id(),
            mount_point: stored,
            size: memory.size(),
            block_size,
            numa,
        };
        let handle = new.iovh.addr();
        TABLES.write().memories.insert(handle, Arc::new(memory));
        // SAFETY: it is not null, and the caller guarantees the rest.
        unsafe { iov.write(new) };
        Ok(0)
    })
}

/// Allocates shared memory.
///
/// # Safety
/// `iov` must be null or point to a struct. The mount point must be null or a string that ends with
/// a null byte.
#[unsafe(no_mangle)]
unsafe extern "C" fn hf3fs_iovcreate(
    iov: *mut Iov,
    hf3fs_mount_point: *const c_char,
    size: usize,
    block_size: usize,
    numa: c_int,
) -> c_int {
    let make = |session: &Session| session.allocate(size, u32::try_from(numa).ok());
    // SAFETY: the caller guarantees it.
    unsafe { create(iov, hf3fs_mount_point, block_size, numa, make) }
}

/// Maps memory of another process.
///
/// # Safety
/// As for `hf3fs_iovcreate`. `id` must be null or point to 16 bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn hf3fs_iovopen(
    iov: *mut Iov,
    id: *const [u8; 16],
    hf3fs_mount_point: *const c_char,
    size: usize,
    block_size: usize,
    numa: c_int,
) -> c_int {
    // SAFETY: the caller guarantees it.
    let id = unsafe { id.as_ref() };
    let make = |session: &Session| session.open(*id.ok_or(Errno::INVAL)?, size);
    // SAFETY: the caller guarantees it.
    unsafe { create(iov, hf3fs_mount_point, block_size, numa, make) }
}

/// Describes memory that the program has mapped and registered itself.
///
/// # Safety
/// As for `hf3fs_iovopen`.
#[unsafe(no_mangle)]
unsafe extern "C" fn hf3fs_iovwrap(
    iov: *mut Iov,
    base: *mut c_void,
    id: *const [u8; 16],
    hf3fs_mount_point: *const c_char,
    size: usize,
    block_size: usize,
    numa: c_int,
) -> c_int {
    call::status(|| {
        if iov.is_null() || base.is_null() {
            return Err(Errno::INVAL);
        }
        // SAFETY: the caller guarantees it.
        let (id, mount_point) = unsafe { (id.as_ref(), call::path(hf3fs_mount_point)) };
        let new = Iov {
            base: base.cast(),
            iovh: ptr::null_mut(),
            id: *id.ok_or(Errno::INVAL)?,
            mount_point: call::stored(mount_point?)?,
            size,
            block_size,
            numa,
        };
        // SAFETY: it is not null, and the caller guarantees the rest.
        unsafe { iov.write(new) };
        Ok(0)
    })
}

/// Removes the id of memory.
///
/// # Safety
/// `iov` must be null or point to a struct.
#[unsafe(no_mangle)]
unsafe extern "C" fn hf3fs_iovunlink(iov: *mut Iov) {
    // SAFETY: the caller guarantees it.
    if let Some(iov) = unsafe { iov.as_ref() } {
        // If the mount process has ended, the id is unknown anyway.
        let _removed = call::result(|| tables::memory(iov.iovh)?.forget_id()).is_ok();
    }
}

/// Unmaps memory.
///
/// # Safety
/// `iov` must be null or point to a struct. The program must not use the memory any more.
#[unsafe(no_mangle)]
unsafe extern "C" fn hf3fs_iovdestroy(iov: *mut Iov) {
    // SAFETY: the caller guarantees it.
    let Some(iov) = (unsafe { iov.as_mut() }) else {
        return;
    };
    let removed = call::result(|| Ok(TABLES.write().memories.remove(&iov.iovh.addr())));
    if let Ok(Some(memory)) = removed {
        iov.base = ptr::null_mut();
        iov.iovh = ptr::null_mut();
        // Without the lock, because this sends a message.
        let _dropped = call::result(|| {
            drop(memory);
            Ok(())
        });
    }
}

impl Iov {
    /// The position of a range in the memory. `None` if it is not inside, or crosses a block.
    pub(crate) fn position_of(&self, start: *const c_void, length: u64) -> Option<u64> {
        let base = NonNull::new(self.base)?.addr().get();
        let offset = NonNull::new(start.cast_mut())?
            .addr()
            .get()
            .checked_sub(base)?;
        let (offset, size) = (offset as u64, self.size as u64);
        let end = offset.checked_add(length).filter(|end| *end <= size)?;
        let last = end.checked_sub(1).filter(|last| *last >= offset)?;
        // Programs wrap memory with a block size that is no limit: it is the size of one request.
        let has_blocks = self.block_size > 0 && !self.iovh.is_null();
        let block = |position: u64| position / self.block_size as u64;
        (!has_blocks || block(offset) == block(last)).then_some(offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_must_be_inside_of_the_memory_and_of_one_block() {
        let at = |address: usize| ptr::without_provenance_mut::<c_void>(address);
        let mut iov = Iov {
            base: at(1000).cast(),
            iovh: at(1),
            id: [0; 16],
            mount_point: call::stored(Path::new("/")).unwrap(),
            size: 100,
            block_size: 0,
            numa: -1,
        };
        assert_eq!(iov.position_of(at(1000), 100), Some(0));
        assert_eq!(iov.position_of(at(1099), 1), Some(99));
        for (address, length) in [(999, 1), (1000, 0), (1000, 101), (1100, 1), (0, 1)] {
            assert_eq!(
                iov.position_of(at(address), length),
                None,
                "{address}, {length}"
            );
        }
        assert_eq!(iov.position_of(at(1001), u64::MAX), None);
        iov.block_size = 40;
        assert_eq!(iov.position_of(at(1040), 40), Some(40));
        assert_eq!(iov.position_of(at(1039), 2), None);
        iov.iovh = ptr::null_mut();
        assert_eq!(iov.position_of(at(1039), 2), Some(39));
        iov.base = ptr::null_mut();
        assert_eq!(iov.position_of(at(1039), 2), None);
    }
}
