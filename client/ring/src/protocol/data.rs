//! The daemon's access to the memory of programs.
//!
//! At any time, a program can change this memory, make its file shorter, or keep the locks of the file. So the daemon
//! does not touch the mapped pages itself: a missing page would kill it. It does not read or write the file either,
//! because write(2) waits for a lock. The kernel copies the bytes between the mapping and a buffer of the daemon, and
//! reports missing pages as an error. It waits only while a program punches a hole into the range.

use std::os::fd::BorrowedFd;

use mapping::Mapping;
pub use mapping::thread_sleeps;
use rustix::io::Errno;

/// See the module documentation.
#[derive(Debug)]
pub struct DataMemory(Mapping);

impl DataMemory {
    /// Maps the first `size` bytes of a file, which must be in memory.
    ///
    /// # Errors
    /// `INVAL` when `size` is 0, and errors of the system.
    pub fn new(file: BorrowedFd<'_>, size: usize) -> Result<Self, Errno> {
        let mapping = Mapping::new(file, size)?;
        mapping.leave_out_of_core_dumps();
        Ok(Self(mapping))
    }

    /// Fills `bytes` from the memory.
    ///
    /// # Errors
    /// `FAULT` when the range is not inside of the memory, or the program has made the file shorter.
    pub fn read(&self, offset: u64, bytes: &mut [u8]) -> Result<(), Errno> {
        let offset = usize::try_from(offset).map_err(|_| Errno::FAULT)?;
        self.0.copy_from(offset, bytes)
    }

    /// Copies `bytes` into the memory.
    ///
    /// # Errors
    /// As `read`.
    pub fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), Errno> {
        let offset = usize::try_from(offset).map_err(|_| Errno::FAULT)?;
        self.0.copy_to(offset, bytes)
    }

    /// Unmaps the pages of a range until they are used again. The range was read or written before, so it is inside of
    /// the memory.
    pub fn unmap(&self, offset: u64, length: usize) {
        if let Ok(offset) = usize::try_from(offset) {
            self.0.unmap_pages(offset, length);
        }
    }

    /// Unmaps all pages until they are used again.
    pub fn unmap_all(&self) {
        self.0.unmap_pages(0, self.0.size());
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::{AsFd as _, OwnedFd};

    use rustix::{
        fs::{MemfdFlags, ftruncate, memfd_create},
        io::pread,
    };

    use super::*;

    const PAGE: usize = 4096;

    fn memory(size: usize) -> (DataMemory, OwnedFd) {
        let file = memfd_create("test", MemfdFlags::CLOEXEC).unwrap();
        ftruncate(&file, size as u64).unwrap();
        (DataMemory::new(file.as_fd(), size).unwrap(), file)
    }

    #[test]
    fn bytes_are_copied_both_ways() {
        let (memory, file) = memory(5 * PAGE);
        let bytes: Vec<_> = (0..=255).cycle().take(3 * PAGE).collect();
        memory.write(100, &bytes).unwrap();
        let mut found = vec![0; bytes.len()];
        assert_eq!(pread(&file, &mut found, 100), Ok(found.len()));
        assert!(found == bytes);
        found.fill(0);
        memory.read(100, &mut found).unwrap();
        assert!(found == bytes);
        for offset in [5 * PAGE as u64 - 1, u64::MAX] {
            assert_eq!(memory.write(offset, &[0; 2]), Err(Errno::FAULT));
            assert_eq!(memory.read(offset, &mut [0; 2]), Err(Errno::FAULT));
        }
        assert!(DataMemory::new(file.as_fd(), 0).is_err());
    }

    #[test]
    fn a_file_that_was_cut_is_an_error() {
        let (memory, file) = memory(2 * PAGE);
        memory.write(0, &[1; 2 * PAGE]).unwrap();
        ftruncate(&file, 10).unwrap();
        assert_eq!(memory.read(PAGE as u64, &mut [0; 2]), Err(Errno::FAULT));
        assert_eq!(memory.write(PAGE as u64 - 1, &[0; 2]), Err(Errno::FAULT));
        assert_eq!(memory.write(0, &[0; 2]), Ok(()));
    }

    #[test]
    fn pages_keep_their_content_when_they_are_unmapped() {
        let (memory, _file) = memory(4 * PAGE);
        let bytes = vec![7; 2 * PAGE];
        memory.write(PAGE as u64 - 1, &bytes).unwrap();
        memory.unmap(PAGE as u64 - 1, bytes.len());
        memory.unmap_all();
        let mut found = vec![0; bytes.len()];
        memory.read(PAGE as u64 - 1, &mut found).unwrap();
        assert!(found == bytes);
    }
}
