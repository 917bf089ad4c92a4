//! Memory that is shared with other processes.
//!
//! Other processes can change it at any time. So it is only accessed through atomics or by the
//! kernel, and there is never a reference to its bytes.

use std::{
    io,
    mem::MaybeUninit,
    os::fd::BorrowedFd,
    ptr::{NonNull, null_mut},
    sync::atomic::{AtomicU8, AtomicU32, AtomicU64},
};

use rustix::{
    io::Errno,
    mm::{Advice, MapFlags, ProtFlags, madvise, mmap, munmap},
    thread::gettid,
};

/// The highest number of a NUMA node, plus one.
const NODES_MAX: usize = 1024;
/// The largest page of any processor.
const PAGE_BYTES_MAX: usize = 64 << 10;
/// How much is unmapped at a time: about a millisecond of work. Meanwhile other threads cannot map
/// memory.
const UNMAPPED_MAX: usize = 64 << 20;

/// process_vm_readv(2) or process_vm_writev(2).
type Transfer = unsafe extern "C" fn(
    libc::pid_t,
    *const libc::iovec,
    libc::c_ulong,
    *const libc::iovec,
    libc::c_ulong,
    libc::c_ulong,
) -> libc::ssize_t;

/// How often this thread has slept in the kernel, for example because a page of a mapping was not
/// available. Losing the processor to another thread does not count.
pub fn thread_sleeps() -> u64 {
    let mut usage = MaybeUninit::<libc::rusage>::zeroed();
    // SAFETY: the kernel writes only to `usage`. It consists of numbers, so it is also valid if the
    // call fails.
    let usage = unsafe {
        libc::getrusage(libc::RUSAGE_THREAD, usage.as_mut_ptr());
        usage.assume_init()
    };
    u64::try_from(usage.ru_nvcsw).unwrap_or(0)
}

/// A mapped file.
#[derive(Debug)]
pub struct Mapping {
    base: NonNull<u8>,
    size: usize,
    /// False for memory that belongs to the caller of `around`.
    is_mapped: bool,
}

// SAFETY: any thread may access the memory through atomics, and any thread may unmap it.
unsafe impl Send for Mapping {}
// SAFETY: as above.
unsafe impl Sync for Mapping {}

impl Mapping {
    /// Maps the first `size` bytes of a file. The file must not become shorter while it is mapped.
    pub fn new(file: BorrowedFd<'_>, size: usize) -> Result<Self, Errno> {
        let access = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: the kernel chooses an address range that is not in use.
        let base = unsafe { mmap(null_mut(), size, access, MapFlags::SHARED, file, 0) }?;
        let base = NonNull::new(base.cast()).ok_or(Errno::NOMEM)?;
        Ok(Self {
            base,
            size,
            is_mapped: true,
        })
    }

    /// Describes memory of this process, which stays as it is when this is dropped.
    ///
    /// # Safety
    /// The result must not be used to access the memory after the borrow has ended.
    pub unsafe fn around(bytes: &mut [u8]) -> Self {
        Self {
            size: bytes.len(),
            base: NonNull::from(bytes).cast(),
            is_mapped: false,
        }
    }

    pub fn base(&self) -> NonNull<u8> {
        self.base
    }

    pub fn size(&self) -> usize {
        self.size
    }

    /// The memory belongs to other processes, and can be larger than the disk for core dumps.
    pub fn leave_out_of_core_dumps(&self) {
        let base = self.base.as_ptr().cast();
        // SAFETY: this does not change the content of the memory.
        let _left_out = unsafe { madvise(base, self.size, Advice::LinuxDontDump) }.is_ok();
    }

    /// Unmaps the pages of a range inside of the memory until they are used again.
    pub fn unmap_pages(&self, offset: usize, length: usize) {
        if !self.is_mapped {
            return;
        }
        let into_page = offset % PAGE_BYTES_MAX;
        let start = self.base.as_ptr().wrapping_add(offset - into_page).cast();
        // SAFETY: the memory is shared, so its content stays in the file.
        let _unmapped =
            unsafe { madvise(start, into_page + length, Advice::LinuxDontNeed) }.is_ok();
    }

    /// Fills `bytes` from the memory. The kernel copies them, so a missing page is an error
    /// (`FAULT`).
    pub fn copy_from(&self, offset: usize, bytes: &mut [u8]) -> Result<(), Errno> {
        // SAFETY: this only writes to `bytes`, which nothing else uses meanwhile.
        unsafe {
            self.copy(
                libc::process_vm_readv,
                offset,
                bytes.as_mut_ptr(),
                bytes.len(),
            )
        }
    }

    /// Copies `bytes` into the memory, as `copy_from` copies them out of it.
    pub fn copy_to(&self, offset: usize, bytes: &[u8]) -> Result<(), Errno> {
        let start = bytes.as_ptr().cast_mut();
        // SAFETY: this only reads from `bytes`.
        unsafe { self.copy(libc::process_vm_writev, offset, start, bytes.len()) }
    }

    /// # Safety
    /// `transfer` must be allowed to read or write the `length` bytes at `buffer`.
    unsafe fn copy(
        &self,
        transfer: Transfer,
        offset: usize,
        buffer: *mut u8,
        length: usize,
    ) -> Result<(), Errno> {
        let end = offset.checked_add(length);
        if end.is_none_or(|end| end > self.size) {
            return Err(Errno::FAULT);
        }
        thread_local! {
            /// A forked child would have the wrong one. Only daemons copy, and their children start
            /// another program at once.
            static THREAD: libc::pid_t = gettid().as_raw_nonzero().get();
        }
        let thread = THREAD.with(|thread| *thread);
        let mut done = 0;
        while done < length {
            let rest = |start: *mut u8| libc::iovec {
                iov_base: start.wrapping_add(done).cast(),
                iov_len: length - done,
            };
            let shared = rest(self.base.as_ptr().wrapping_add(offset));
            let own = rest(buffer);
            // SAFETY: the range is inside of the mapping, which Rust code never refers to, and the
            // caller vouches for the buffer.
            let copied = unsafe { transfer(thread, &raw const own, 1, &raw const shared, 1, 0) };
            match usize::try_from(copied) {
                Ok(0) => return Err(Errno::FAULT),
                Ok(copied) => done += copied,
                Err(_) => match Errno::from_io_error(&io::Error::last_os_error()) {
                    Some(Errno::INTR) => {}
                    errno => return Err(errno.unwrap_or(Errno::IO)),
                },
            }
        }
        Ok(())
    }

    /// Allocates all pages. Otherwise a lack of memory would kill the program when it uses them.
    pub fn populate(&self) -> Result<(), Errno> {
        let base = self.base.as_ptr().cast();
        // SAFETY: this does not change the content of the memory.
        match unsafe { madvise(base, self.size, Advice::LinuxPopulateWrite) } {
            // Kernels before 5.14 do not know this advice.
            Ok(()) | Err(Errno::INVAL) => Ok(()),
            Err(_) => Err(Errno::NOMEM),
        }
    }

    /// Asks the kernel to allocate new pages on a NUMA node. It allocates them elsewhere if it
    /// cannot.
    pub fn prefer_node(&self, node: u32) {
        let node = node as usize;
        if node >= NODES_MAX {
            return;
        }
        let mut nodes = [0u64; NODES_MAX / 64];
        nodes[node / 64] |= 1 << (node % 64);
        // SAFETY: this does not change the content of the memory. The kernel reads `NODES_MAX`
        // bits.
        unsafe {
            libc::syscall(
                libc::SYS_mbind,
                self.base.as_ptr(),
                self.size,
                libc::c_long::from(libc::MPOL_PREFERRED),
                nodes.as_ptr(),
                NODES_MAX + 1,
                0_usize,
            );
        }
    }

    /// The bytes in a range, which must be inside of the memory.
    pub fn bytes(&self, offset: usize, length: usize) -> impl Iterator<Item = &AtomicU8> {
        let end = offset.checked_add(length);
        assert!(end.is_some_and(|end| end <= self.size));
        // SAFETY: as in `word`.
        (0..length)
            .map(move |at| unsafe { AtomicU8::from_ptr(self.base.as_ptr().add(offset + at)) })
    }

    /// The number at `offset`, which must be inside of the memory and a multiple of 4.
    #[inline]
    pub fn word(&self, offset: usize) -> &AtomicU32 {
        assert!(offset + 4 <= self.size && offset.is_multiple_of(4));
        // SAFETY: the number is inside of the mapping, which is aligned to pages and lives as long
        // as `self`. This process accesses it only through atomics.
        unsafe { AtomicU32::from_ptr(self.base.as_ptr().add(offset).cast()) }
    }

    /// The number at `offset`, which must be inside of the memory and a multiple of 8.
    #[inline]
    pub fn long_word(&self, offset: usize) -> &AtomicU64 {
        assert!(offset + 8 <= self.size && offset.is_multiple_of(8));
        // SAFETY: as in `word`. The two functions are never used for the same offset.
        unsafe { AtomicU64::from_ptr(self.base.as_ptr().add(offset).cast()) }
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        for start in (0..self.size)
            .step_by(UNMAPPED_MAX)
            .filter(|_| self.is_mapped)
        {
            let length = UNMAPPED_MAX.min(self.size - start);
            let part = self.base.as_ptr().wrapping_add(start).cast();
            // SAFETY: the range was mapped by `new`, and there are no references to it any more.
            let _unmapped = unsafe { munmap(part, length) }.is_ok();
        }
    }
}
