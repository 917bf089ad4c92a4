//! Memory of a client on this host, into which a server may write.
//!
//! The client can change the bytes at any time, so there is never a reference to them. Only the
//! kernel accesses them: it copies bytes, or lets a device write to the pages. A page that is
//! missing is an error and not a signal.

use std::{fmt, ops::Range, ptr::NonNull, sync::Arc};

use mapping::Mapping;

/// Has to know when a buffer is not used any more.
pub trait Lender: Send + Sync {
    /// The buffer with this number was dropped.
    fn returned(&self, number: usize);
}

/// A part of the memory of another process. That process can change it at any time, so only the
/// kernel accesses it.
pub struct ForeignBuf {
    memory: Arc<Mapping>,
    start: usize,
    length: usize,
    lender: Option<(Arc<dyn Lender>, usize)>,
}

impl ForeignBuf {
    /// A range of `memory`; `None` when it is not inside.
    pub fn new(memory: Arc<Mapping>, range: Range<usize>) -> Option<Self> {
        if range.start > range.end || range.end > memory.size() {
            return None;
        }
        Some(Self {
            memory,
            start: range.start,
            length: range.len(),
            lender: None,
        })
    }

    /// The size in bytes.
    pub fn len(&self) -> usize {
        self.length
    }

    /// Whether it has no bytes.
    pub fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// The address of the first byte in this process, for system calls only.
    pub fn address(&self) -> NonNull<u8> {
        // SAFETY: `new` has checked that the range is inside of the mapping.
        unsafe { self.memory.base().add(self.start) }
    }

    /// The same buffer, which tells `lender` when this process no longer uses it, also not in
    /// operations of devices whose callers have stopped waiting.
    #[must_use]
    pub fn lent_by(mut self, lender: Arc<dyn Lender>, number: usize) -> Self {
        self.lender = Some((lender, number));
        self
    }
}

impl Drop for ForeignBuf {
    fn drop(&mut self) {
        if let Some((lender, number)) = &self.lender {
            lender.returned(*number);
        }
    }
}

impl fmt::Debug for ForeignBuf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ForeignBuf({} bytes)", self.length)
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use rustix::fs::{MemfdFlags, ftruncate, memfd_create};

    use super::*;
    use crate::sync::Mutex;

    impl Lender for Mutex<Vec<usize>> {
        fn returned(&self, number: usize) {
            self.lock().push(number);
        }
    }

    #[test]
    fn a_buffer_lies_at_its_place_and_is_returned() {
        let file = memfd_create("test", MemfdFlags::CLOEXEC).unwrap();
        ftruncate(&file, 3 * 4096).unwrap();
        let memory = Arc::new(Mapping::new(file.as_fd(), 3 * 4096).unwrap());
        let lender = Arc::new(Mutex::new(Vec::new()));
        let buf = ForeignBuf::new(memory.clone(), 4106..4109).unwrap();
        let buf = buf.lent_by(lender.clone(), 7);
        assert_eq!(
            (
                buf.address().addr().get() - memory.base().addr().get(),
                buf.len()
            ),
            (4106, 3)
        );
        assert!(lender.lock().is_empty());
        drop(buf);
        assert_eq!(*lender.lock(), [7]);
        assert!(ForeignBuf::new(memory, 4096..3 * 4096 + 1).is_none());
    }
}
