//! Memory for the data of I/Os.

use std::{
    ffi::c_int,
    path::PathBuf,
    ptr::{NonNull, null_mut},
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
};

use common::sync::Mutex;
use pyo3::{
    buffer::PyUntypedBuffer,
    exceptions::{PyBufferError, PyIndexError, PyValueError},
    ffi,
    prelude::*,
    types::PySlice,
};
use ring::{Memory, Session};

use super::os_error;
use crate::memory::{contiguous, writable};

/// Shared memory that is registered with the mount, or a part of it.
///
/// The program maps the memory, and may unmap it although this object exists
/// (`SharedMemory.close`). So the bytes are accessed only through the object that has them, which
/// knows whether they still exist.
#[pyclass(frozen, name = "iovec", module = "hf3fs_py_usrbio")]
#[derive(Debug)]
pub(crate) struct Iovec {
    memory: Arc<Memory>,
    /// The object that has the memory.
    owner: Py<PyAny>,
    /// The part of the memory.
    start: usize,
    length: usize,
    /// The result of the last I/O: a number of bytes, or a negative errno.
    result: AtomicI64,
    userdata: Mutex<Option<Py<PyAny>>>,
}

impl Iovec {
    fn part(&self, py: Python<'_>, start: usize, length: usize) -> Self {
        Self {
            memory: self.memory.clone(),
            owner: self.owner.clone_ref(py),
            start,
            length,
            result: AtomicI64::new(0),
            userdata: Mutex::new(None),
        }
    }

    pub(super) fn memory(&self) -> &Memory {
        &self.memory
    }

    /// Offset and length of this part in the memory.
    pub(super) fn range(&self) -> (u64, u64) {
        (self.start as u64, self.length as u64)
    }

    /// Stores the result of an I/O.
    pub(super) fn complete(&self, result: i64, userdata: Py<PyAny>) {
        self.result.store(result, Ordering::Relaxed);
        // The old object is freed after the lock, because that can run code of the program.
        let _old = self.userdata.lock().replace(userdata);
    }
}

#[pymethods]
impl Iovec {
    /// `base` has the memory, and `id` is the UUID under which the program has registered it in
    /// `3fs-virt/iovs`.
    #[new]
    #[pyo3(signature = (base, id, hf3fs_mount_point, block_size=0, numa=-1))]
    fn new(
        base: &Bound<'_, PyAny>,
        id: &str,
        hf3fs_mount_point: PathBuf,
        block_size: usize,
        numa: i32,
    ) -> PyResult<Self> {
        // An I/O may cross blocks here, and the program has already allocated the memory.
        let _not_needed = (block_size, numa);
        let invalid = || PyValueError::new_err(format!("id '{id}' is not a valid UUID"));
        let id = parse_id(id).ok_or_else(invalid)?;
        let buffer = writable(base)?;
        let length = buffer.len_bytes();
        let start = NonNull::new(buffer.buf_ptr().cast()).filter(|_| length > 0);
        let start = start.ok_or_else(|| PyValueError::new_err("the memory is empty"))?;
        let session = base.py().detach(|| Session::at(&hf3fs_mount_point));
        let session = session.map_err(os_error)?;
        Ok(Self {
            memory: Arc::new(session.wrap(start, id, length)),
            owner: base.clone().unbind(),
            start: 0,
            length,
            result: AtomicI64::new(0),
            userdata: Mutex::new(None),
        })
    }

    /// The part of the memory that `buf` covers.
    fn slice_by(&self, py: Python<'_>, buf: &Bound<'_, PyAny>) -> PyResult<Self> {
        let buffer = contiguous(buf)?;
        let base = self.memory.base().as_ptr().addr() + self.start;
        let start = buffer.buf_ptr().addr().checked_sub(base);
        let start = start.filter(|start| start.saturating_add(buffer.len_bytes()) <= self.length);
        let outside = || PyIndexError::new_err("given buf is out of range");
        let start = start.ok_or_else(outside)?;
        Ok(self.part(py, self.start + start, buffer.len_bytes()))
    }

    fn __getitem__(&self, slice: &Bound<'_, PySlice>) -> PyResult<Self> {
        let length = isize::try_from(self.length)?;
        let indices = slice.indices(length)?;
        if indices.step != 1 {
            return Err(PyValueError::new_err("step not 1 when slicing iovec"));
        }
        // Python returns positions inside of the memory.
        let start = indices.start.cast_unsigned();
        Ok(self.part(slice.py(), self.start + start, indices.slicelength))
    }

    fn __len__(&self) -> usize {
        self.length
    }

    #[getter]
    fn result(&self) -> i64 {
        self.result.load(Ordering::Relaxed)
    }

    /// The position of this part in the whole memory.
    #[getter]
    fn base_off(&self) -> usize {
        self.start
    }

    /// What was passed to `prepare`.
    #[getter]
    fn userdata(&self, py: Python<'_>) -> Option<Py<PyAny>> {
        let userdata = self.userdata.lock();
        userdata.as_ref().map(|userdata| userdata.clone_ref(py))
    }

    /// Gives access to the bytes.
    ///
    /// # Safety
    /// `view` is a structure that Python wants to have filled in.
    unsafe fn __getbuffer__(
        slf: Bound<'_, Self>,
        view: *mut ffi::Py_buffer,
        flags: c_int,
    ) -> PyResult<()> {
        let this = slf.get();
        // Fails if the memory does not exist any more. Otherwise it exists until this is released.
        let buffer = writable(this.owner.bind(slf.py()))?;
        if buffer.len_bytes() < this.start + this.length {
            return Err(PyBufferError::new_err("the memory has become smaller"));
        }
        let start = buffer.buf_ptr().wrapping_byte_add(this.start);
        let length = this.length.cast_signed();
        // SAFETY: the range is inside of the memory of `buffer`, and the caller has provided
        // `view`.
        let filled = unsafe { ffi::PyBuffer_FillInfo(view, slf.as_ptr(), start, length, 0, flags) };
        if filled != 0 {
            return Err(PyErr::fetch(slf.py()));
        }
        // SAFETY: Python leaves this field to the exporter.
        unsafe { (*view).internal = Box::into_raw(Box::new(buffer)).cast() };
        Ok(())
    }

    /// Ends the access.
    ///
    /// # Safety
    /// `view` was filled in by `__getbuffer__`.
    unsafe fn __releasebuffer__(&self, view: *mut ffi::Py_buffer) {
        // SAFETY: `__getbuffer__` has stored a pointer to a box there, and Python releases each
        // view once.
        unsafe {
            let buffer: *mut PyUntypedBuffer = (*view).internal.cast();
            (*view).internal = null_mut();
            drop(Box::from_raw(buffer));
        }
    }
}

/// The bytes of a UUID, which is written with or without dashes.
fn parse_id(text: &str) -> Option<[u8; 16]> {
    let digits: String = text.chars().filter(|letter| *letter != '-').collect();
    let is_number = digits.len() == 32 && digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    let number = u128::from_str_radix(&digits, 16).ok();
    number.filter(|_| is_number).map(u128::to_be_bytes)
}
