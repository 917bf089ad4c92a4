//! The structs of `include/hf3fs_usrbio.h`. Programs were compiled with their sizes and offsets, so
//! these never change.

use std::{
    ffi::{c_char, c_int, c_void},
    mem::offset_of,
};

/// The length of a mount point with its final null byte.
pub(crate) const MOUNT_POINT_LENGTH: usize = 256;

/// `struct hf3fs_iov`: shared memory.
#[repr(C)]
#[derive(Debug)]
pub(crate) struct Iov {
    pub(crate) base: *mut u8,
    /// The number of the memory in `tables`; null for wrapped memory.
    pub(crate) iovh: *mut c_void,
    pub(crate) id: [u8; 16],
    pub(crate) mount_point: [c_char; MOUNT_POINT_LENGTH],
    pub(crate) size: usize,
    pub(crate) block_size: usize,
    pub(crate) numa: c_int,
}

/// `struct hf3fs_ior`: a ring.
#[repr(C)]
#[derive(Debug)]
pub(crate) struct Ior {
    pub(crate) iov: Iov,
    /// The number of the ring in `tables`.
    pub(crate) iorh: *mut c_void,
    pub(crate) mount_point: [c_char; MOUNT_POINT_LENGTH],
    /// A C program may pass a struct that nothing has filled in, and then this is no valid `bool`.
    pub(crate) for_read: u8,
    pub(crate) io_depth: c_int,
    pub(crate) priority: c_int,
    pub(crate) timeout: c_int,
    pub(crate) flags: u64,
}

/// `struct hf3fs_cqe`: the result of a request.
#[repr(C)]
#[derive(Debug)]
pub(crate) struct Cqe {
    pub(crate) index: i32,
    pub(crate) reserved: i32,
    pub(crate) result: i64,
    pub(crate) userdata: *const c_void,
}

const _: () = {
    assert!(size_of::<Iov>() == 312);
    assert!(offset_of!(Iov, base) == 0);
    assert!(offset_of!(Iov, iovh) == 8);
    assert!(offset_of!(Iov, id) == 16);
    assert!(offset_of!(Iov, mount_point) == 32);
    assert!(offset_of!(Iov, size) == 288);
    assert!(offset_of!(Iov, block_size) == 296);
    assert!(offset_of!(Iov, numa) == 304);

    assert!(size_of::<Ior>() == 600);
    assert!(offset_of!(Ior, iov) == 0);
    assert!(offset_of!(Ior, iorh) == 312);
    assert!(offset_of!(Ior, mount_point) == 320);
    assert!(offset_of!(Ior, for_read) == 576);
    assert!(offset_of!(Ior, io_depth) == 580);
    assert!(offset_of!(Ior, priority) == 584);
    assert!(offset_of!(Ior, timeout) == 588);
    assert!(offset_of!(Ior, flags) == 592);

    assert!(size_of::<Cqe>() == 24);
    assert!(offset_of!(Cqe, index) == 0);
    assert!(offset_of!(Cqe, reserved) == 4);
    assert!(offset_of!(Cqe, result) == 8);
    assert!(offset_of!(Cqe, userdata) == 16);
};
