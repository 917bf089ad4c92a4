//! Requests in a ring.

use std::{
    ffi::{c_int, c_void},
    ptr::NonNull,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use ring::{Direction, Errno};

use crate::{
    call, files,
    layout::{Cqe, Ior, Iov},
    open_ring::{Bytes, Userdata},
    tables,
};

/// Prepares a request.
///
/// # Safety
/// `ior` and `iov` must be null or point to structs. Nothing else may use the range of the memory
/// until the result was fetched.
#[unsafe(no_mangle)]
unsafe extern "C" fn hf3fs_prep_io(
    ior: *const Ior,
    iov: *const Iov,
    read: bool,
    ptr: *mut c_void,
    fd: c_int,
    off: usize,
    len: u64,
    userdata: *const c_void,
) -> c_int {
    call::status(|| {
        // SAFETY: the caller guarantees it.
        let (ior, iov) = unsafe { (ior.as_ref(), iov.as_ref()) };
        let (ior, iov) = ior.zip(iov).ok_or(Errno::INVAL)?;
        let ring = tables::ring(ior.iorh)?;
        if read != (ring.direction() == Direction::Read) {
            return Err(Errno::INVAL);
        }
        let offset = iov.position_of(ptr, len).ok_or(Errno::INVAL)?;
        let memory = if iov.iovh.is_null() {
            let base = NonNull::new(iov.base).ok_or(Errno::INVAL)?;
            ring.wrapped(base, iov.id, iov.size)
        } else {
            tables::memory(iov.iovh)?
        };
        let bytes = Bytes {
            memory,
            offset,
            length: len,
        };
        let file = files::registered(fd)?;
        let id = ring.prepare(bytes, file, off as u64, Userdata(userdata))?;
        Ok(id.cast_signed())
    })
}

/// Tells the mount process that there are new requests.
///
/// # Safety
/// `ior` must be null or point to a struct.
#[unsafe(no_mangle)]
unsafe extern "C" fn hf3fs_submit_ios(ior: *const Ior) -> c_int {
    call::status(|| {
        // SAFETY: the caller guarantees it.
        let ior = unsafe { ior.as_ref() }.ok_or(Errno::INVAL)?;
        tables::ring(ior.iorh)?.submit()?;
        Ok(0)
    })
}

/// Fetches results.
///
/// # Safety
/// `ior` and `abs_timeout` must be null or point to structs. `cqes` must be null or have `cqec`
/// elements.
#[unsafe(no_mangle)]
unsafe extern "C" fn hf3fs_wait_for_ios(
    ior: *const Ior,
    cqes: *mut Cqe,
    cqec: c_int,
    min_results: c_int,
    abs_timeout: *const libc::timespec,
) -> c_int {
    call::status(|| {
        // SAFETY: the caller guarantees it.
        let (ior, deadline) = unsafe { (ior.as_ref(), abs_timeout.as_ref()) };
        let ring = tables::ring(ior.ok_or(Errno::INVAL)?.iorh)?;
        let max = usize::try_from(cqec).map_err(|_| Errno::INVAL)?;
        if max == 0 || cqes.is_null() {
            return Err(Errno::INVAL);
        }
        let min = usize::try_from(min_results).unwrap_or(0).min(max);
        let done = ring.wait(max, min, deadline.and_then(time))?;
        // SAFETY: there are at most `cqec` results.
        unsafe { cqes.copy_from_nonoverlapping(done.as_ptr(), done.len()) };
        c_int::try_from(done.len()).map_err(|_| Errno::INVAL)
    })
}

/// `None` if the time is so late that it is no limit. A time before 1970 has passed, like 1970.
fn time(time: &libc::timespec) -> Option<SystemTime> {
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    let nanos = u64::try_from(time.tv_nsec).unwrap_or(0);
    let since = Duration::from_secs(seconds).checked_add(Duration::from_nanos(nanos))?;
    UNIX_EPOCH.checked_add(since)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_time_is_understood() {
        let at = |tv_sec, tv_nsec| time(&libc::timespec { tv_sec, tv_nsec });
        let after = |nanos| Some(UNIX_EPOCH + Duration::from_nanos(nanos));
        assert_eq!(at(1, 5), after(1_000_000_005));
        assert_eq!(at(1, 2_000_000_000), after(3_000_000_000));
        assert_eq!(at(-1, -1), after(0));
        assert_eq!(at(i64::MAX, i64::MAX), None);
    }
}
