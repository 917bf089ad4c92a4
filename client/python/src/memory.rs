//! Memory of Python objects that support the buffer protocol.
//!
//! The memory cannot be freed or moved while one of these values exists. Other threads of the
//! program could change it, as they could during `readinto` of Python's own files. The result would
//! be mixed bytes and nothing worse, because all values of a byte are valid.

use std::slice;

use common::buf::Lending;
use pyo3::{
    buffer::PyUntypedBuffer,
    exceptions::{PyBufferError, PyValueError},
    ffi,
    prelude::*,
    types::{PyBytes, PyMemoryView},
};
use rustix::mm::{Advice, madvise};

/// The size of a huge page on x86-64, and on aarch64 with pages of 4 KiB.
const HUGE_PAGE_BYTES: usize = 2 << 20;

/// Memory that can be read.
#[derive(Debug)]
pub(crate) struct Memory(PyUntypedBuffer);

/// Memory that can be written.
#[derive(Debug)]
pub(crate) struct MemoryMut(PyUntypedBuffer);

impl Memory {
    /// # Errors
    /// `BufferError` when the object has no memory, or it is not contiguous.
    pub(crate) fn of(object: &Bound<'_, PyAny>) -> PyResult<Self> {
        contiguous(object).map(Self)
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        if self.0.len_bytes() == 0 {
            return &[];
        }
        // SAFETY: the object provides this many contiguous bytes while `self.0` exists. Changes by
        // other threads can only mix bytes, and all values of a byte are valid.
        unsafe { slice::from_raw_parts(self.0.buf_ptr().cast(), self.0.len_bytes()) }
    }
}

impl Memory {
    /// The bytes, without a bound for their lifetime.
    ///
    /// # Safety
    /// They must not be used after `self` was dropped.
    pub(crate) unsafe fn unbounded<'a>(&self) -> &'a [u8] {
        let bytes: *const [u8] = self.bytes();
        // SAFETY: the caller keeps the memory.
        unsafe { &*bytes }
    }
}

impl MemoryMut {
    /// The bytes, without a bound for their lifetime.
    ///
    /// # Safety
    /// They must not be used after `self` was dropped, and `bytes` must not be called meanwhile.
    pub(crate) unsafe fn unbounded<'a>(&mut self) -> &'a mut [u8] {
        let bytes: *mut [u8] = self.bytes();
        // SAFETY: the caller keeps the memory, and has no other reference to it.
        unsafe { &mut *bytes }
    }

    /// # Errors
    /// `BufferError` when the object has no memory, or it is read-only or not contiguous.
    pub(crate) fn of(object: &Bound<'_, PyAny>) -> PyResult<Self> {
        writable(object).map(Self)
    }

    pub(crate) fn bytes(&mut self) -> &mut [u8] {
        if self.0.len_bytes() == 0 {
            return &mut [];
        }
        // SAFETY: as in `Memory::bytes`. The memory is writable, and `check_apart` or `&mut self`
        // excludes other references of ours.
        unsafe { slice::from_raw_parts_mut(self.0.buf_ptr().cast(), self.0.len_bytes()) }
    }
}

/// # Errors
/// As `MemoryMut::of`.
pub(crate) fn writable(object: &Bound<'_, PyAny>) -> PyResult<PyUntypedBuffer> {
    let buffer = contiguous(object)?;
    if buffer.readonly() {
        Err(PyBufferError::new_err("the buffer is read-only"))
    } else {
        Ok(buffer)
    }
}

/// # Errors
/// As `Memory::of`.
pub(crate) fn contiguous(object: &Bound<'_, PyAny>) -> PyResult<PyUntypedBuffer> {
    let buffer = PyUntypedBuffer::get(object).or_else(|_| through_view(object))?;
    if buffer.is_c_contiguous() {
        Ok(buffer)
    } else {
        Err(PyBufferError::new_err("the buffer is not contiguous"))
    }
}

/// Arrays of `ctypes` have no strides, and single values have no shape either. PyO3 needs both, and
/// a `memoryview` adds them (protocol TR9).
fn through_view(object: &Bound<'_, PyAny>) -> PyResult<PyUntypedBuffer> {
    let view = PyMemoryView::from(object)?.into_any();
    match view.getattr("ndim")?.extract::<usize>()? {
        0 => PyUntypedBuffer::get(&view.call_method1("cast", ("B",))?),
        _ => PyUntypedBuffer::get(&view),
    }
}

/// # Errors
/// `ValueError` when two buffers share memory. The result of reading to both would be undefined.
pub(crate) fn check_apart(memories: &[MemoryMut]) -> PyResult<()> {
    let range = |memory: &MemoryMut| {
        let start = memory.0.buf_ptr().addr();
        (start, start + memory.0.len_bytes())
    };
    let mut ranges: Vec<_> = memories.iter().map(range).collect();
    ranges.retain(|(start, end)| start < end);
    ranges.sort_unstable();
    if ranges.windows(2).any(|pair| pair[0].1 > pair[1].0) {
        return Err(PyValueError::new_err("two of the buffers overlap"));
    }
    Ok(())
}

/// A `bytes` object that is being filled. No other code has seen it yet.
#[derive(Debug)]
pub(crate) struct NewBytes(Py<PyBytes>);

impl NewBytes {
    /// # Errors
    /// `MemoryError`.
    pub(crate) fn new(py: Python<'_>, length: usize) -> PyResult<Self> {
        // `bytes(length)` gets its zeros from calloc(3), which does not touch the pages of a large
        // allocation.
        let zeros = py.get_type::<PyBytes>().call1((length,))?;
        let mut new = Self(zeros.cast_into::<PyBytes>()?.unbind());
        prefer_huge_pages(new.bytes(py));
        Ok(new)
    }

    pub(crate) fn bytes(&mut self, py: Python<'_>) -> &mut [u8] {
        let length = self.0.as_bytes(py).len();
        // SAFETY: Python allows changes of a new `bytes` object that no other code can access. It
        // has `length` bytes, which are initialized, and lives as long as `self`.
        unsafe {
            let start = ffi::PyBytes_AsString(self.0.as_ptr());
            slice::from_raw_parts_mut(start.cast(), length)
        }
    }

    /// The object with its first `length` bytes.
    pub(crate) fn finish(self, py: Python<'_>, length: usize) -> Py<PyBytes> {
        let bytes = self.0.as_bytes(py);
        if length < bytes.len() {
            PyBytes::new(py, &bytes[..length]).unbind()
        } else {
            self.0
        }
    }
}

/// Most of the time of a large read into new memory is spent on page faults. With huge pages there
/// are 512 times fewer (protocol TR12).
fn prefer_huge_pages(memory: &mut [u8]) {
    let start = memory.as_ptr().align_offset(HUGE_PAGE_BYTES);
    let aligned = memory.get_mut(start..).unwrap_or_default();
    let length = aligned.len() - aligned.len() % HUGE_PAGE_BYTES;
    if length > 0 {
        // SAFETY: the range is a part of `memory`, and this advice does not change its content.
        let advised =
            unsafe { madvise(aligned.as_mut_ptr().cast(), length, Advice::LinuxHugepage) };
        // A kernel without huge pages refuses it.
        let _is_refused = advised.is_err();
    }
}

/// Lets transports write to the memory of Python's objects.
pub(crate) fn lending() -> Lending {
    // SAFETY: this crate drops each future of a read, or leaks it together with its buffers
    // (`Batches::close`).
    unsafe { Lending::new() }
}
