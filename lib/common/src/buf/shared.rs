//! Memory for slabs that another process of this host can access: one file in memory (memfd) for
//! each pool. A slab uses a range of the file. A transport passes the file's descriptor to a
//! server, and names buffers by their position in it.
//!
//! The file is much larger than the memory in use: only the ranges of slabs have pages and are
//! mapped. It is sealed, so no process can change its size and thereby make an access of another
//! process fail.
//!
//! Invariant: a range is used again only when no other process can write to it any more. If that is
//! not certain, the owner of a buffer calls `retire`, and the range of its slab is never used
//! again.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    ptr::{self, NonNull},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use rustix::{
    fs::{
        FallocateFlags, MemfdFlags, SealFlags, fallocate, fcntl_add_seals, ftruncate, memfd_create,
    },
    io::Errno,
    mm::{Advice, MapFlags, ProtFlags, madvise, mmap, mmap_anonymous, munmap},
    process::{Resource, getrlimit},
};

use super::{BUF_ALIGN, HUGE_PAGE_BYTES};
use crate::sync::Mutex;

/// How many retired ranges are freed again later. A server that noticed the end of its connection
/// too late may have written to them, and thereby allocated their pages again.
const FREED_AGAIN: usize = 256;

/// The file in memory that holds the slabs of one pool, so that servers on this host can access
/// them.
#[derive(Debug)]
pub struct SharedMemory {
    file: OwnedFd,
    owner: OwnerMark,
    ranges: Mutex<FreeRanges>,
    retired: Mutex<VecDeque<(usize, usize)>>,
    /// No new range fits into the file.
    is_used_up: AtomicBool,
}

/// Is set in the process that made it, and in no child that was forked: the memory belongs to the
/// parent, although the child has the descriptor. A process id would not do, because ids are used
/// again.
#[derive(Debug)]
struct OwnerMark(NonNull<AtomicBool>);

// SAFETY: the mark is an atomic value, and any thread may unmap its page.
unsafe impl Send for OwnerMark {}
// SAFETY: as above.
unsafe impl Sync for OwnerMark {}

impl OwnerMark {
    fn new() -> io::Result<Self> {
        let access = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: the kernel chooses an unused address for the new page.
        let page =
            unsafe { mmap_anonymous(ptr::null_mut(), BUF_ALIGN, access, MapFlags::PRIVATE)? };
        let mark = Self(NonNull::new(page.cast()).ok_or(io::ErrorKind::OutOfMemory)?);
        // SAFETY: only this value uses the page. In a child, the kernel replaces it by zeros, which
        // are a valid `false`.
        unsafe { madvise(page, BUF_ALIGN, Advice::LinuxWipeOnFork)? };
        mark.get().store(true, Ordering::Relaxed);
        Ok(mark)
    }

    fn get(&self) -> &AtomicBool {
        // SAFETY: the page is mapped as long as `self` exists, and contains zeros or what `new` has
        // stored.
        unsafe { self.0.as_ref() }
    }
}

impl Drop for OwnerMark {
    fn drop(&mut self) {
        // SAFETY: the page was mapped in `new`, and nothing refers to it any more.
        let _unmapped = unsafe { munmap(self.0.as_ptr().cast(), BUF_ALIGN) }.is_ok();
    }
}

impl AsFd for SharedMemory {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

impl SharedMemory {
    /// The size of the file. Retired ranges are lost, so it must be large enough for the life of a
    /// process: here for 32,768 retired slabs of 2 MiB. Servers map the whole file, so it must also
    /// be small enough for many clients.
    pub const BYTES: usize = 64 << 30;

    pub(super) fn new() -> io::Result<Self> {
        // The kernel would kill the process with SIGXFSZ when the file is made.
        let limit = getrlimit(Resource::Fsize).current;
        if limit.is_some_and(|limit| limit < SharedMemory::BYTES as u64) {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        let (name, flags) = (
            "penstock-buffers",
            MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING,
        );
        // Some systems require this flag, and kernels before 6.3 do not know it.
        let file = memfd_create(name, flags | MemfdFlags::NOEXEC_SEAL)
            .or_else(|_| memfd_create(name, flags))?;
        ftruncate(&file, SharedMemory::BYTES as u64)?;
        fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
        Ok(Self {
            file,
            owner: OwnerMark::new()?,
            ranges: Mutex::default(),
            retired: Mutex::default(),
            is_used_up: AtomicBool::new(false),
        })
    }

    fn is_own(&self) -> bool {
        self.owner.get().load(Ordering::Relaxed)
    }

    /// Maps a range and allocates its pages.
    fn map(&self, offset: usize, bytes: usize) -> io::Result<NonNull<u8>> {
        let address = reserve_addresses(bytes)?;
        let access = ProtFlags::READ | ProtFlags::WRITE;
        let flags = MapFlags::SHARED | MapFlags::FIXED;
        // SAFETY: this replaces addresses that were just reserved and that nothing uses.
        let start = match unsafe { mmap(address, bytes, access, flags, &self.file, offset as u64) }
        {
            Ok(start) => start,
            Err(error) => {
                // SAFETY: as above.
                unsafe { munmap(address, bytes)? };
                return Err(error.into());
            }
        };
        let prepared = self.prepare(start, offset, bytes);
        match (prepared, NonNull::new(start.cast())) {
            (Ok(()), Some(start)) => Ok(start),
            (prepared, _) => {
                // SAFETY: nothing uses the mapping yet.
                unsafe { munmap(start, bytes)? };
                prepared?;
                Err(io::ErrorKind::OutOfMemory.into())
            }
        }
    }

    fn prepare(&self, start: *mut libc::c_void, offset: usize, bytes: usize) -> io::Result<()> {
        // SAFETY: these calls change neither the content nor the address of the mapping.
        let advise = |advice| unsafe { madvise(start, bytes, advice) };
        // A forked child could change the buffers of its parent.
        advise(Advice::LinuxDontFork)?;
        if bytes >= HUGE_PAGE_BYTES {
            // Most systems do not use huge pages for shared memory by themselves, and disks are up
            // to twice as fast with them. The kernel makes one only where a small page is. With all
            // small pages, it would clear them, clear the huge page, and copy them. Kernels before
            // 6.1 do not know this advice, which only costs speed.
            for huge in (0..bytes).step_by(HUGE_PAGE_BYTES) {
                let page = start.wrapping_byte_add(huge);
                // SAFETY: as above.
                let _exists =
                    unsafe { madvise(page, BUF_ALIGN, Advice::LinuxPopulateWrite) }.is_ok();
            }
            // SAFETY: as above.
            let _huge = unsafe { libc::madvise(start, bytes, libc::MADV_COLLAPSE) };
        }
        // If this were left to the first access, the kernel would kill the process when no memory
        // is left.
        match advise(Advice::LinuxPopulateWrite) {
            // Kernels before 5.14 do not know this advice.
            Err(Errno::INVAL) => {
                let flags = FallocateFlags::empty();
                fallocate(&self.file, flags, offset as u64, bytes as u64)?;
            }
            populated => populated?,
        }
        Ok(())
    }

    /// Frees a range that is never used again.
    fn free_retired(&self, offset: usize, bytes: usize) {
        self.free(offset, bytes);
        let earlier: Vec<_> = {
            let mut retired = self.retired.lock();
            let earlier = retired.iter().copied().collect();
            retired.push_back((offset, bytes));
            if retired.len() > FREED_AGAIN {
                retired.pop_front();
            }
            earlier
        };
        for (offset, bytes) in earlier {
            self.free(offset, bytes);
        }
    }

    /// Gives the pages of a range back to the system.
    fn free(&self, offset: usize, bytes: usize) {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        if let Err(error) = fallocate(&self.file, flags, offset as u64, bytes as u64) {
            tracing::warn!(%error, "cannot free the memory of buffers");
        }
    }
}

/// Reserves addresses for a mapping. If it is large enough, it is aligned to huge pages.
fn reserve_addresses(bytes: usize) -> io::Result<*mut libc::c_void> {
    let align = HUGE_PAGE_BYTES;
    let slack = if bytes >= align { align } else { 0 };
    let (access, flags) = (ProtFlags::empty(), MapFlags::PRIVATE | MapFlags::NORESERVE);
    // SAFETY: the kernel chooses unused addresses.
    let start = unsafe { mmap_anonymous(ptr::null_mut(), bytes + slack, access, flags)? };
    if slack == 0 {
        return Ok(start);
    }
    let before = start.addr().next_multiple_of(align) - start.addr();
    let aligned = start.wrapping_byte_add(before);
    let after = slack - before;
    for (part, length) in [(start, before), (aligned.wrapping_byte_add(bytes), after)] {
        // SAFETY: this part of the reservation is not used. An error costs only addresses.
        let _freed = length > 0 && unsafe { munmap(part, length) }.is_ok();
    }
    Ok(aligned)
}

/// The unused parts of the file.
#[derive(Debug, Default)]
struct FreeRanges {
    /// By size, which is a power of two.
    offsets: BTreeMap<usize, Vec<usize>>,
    /// Nothing from here on was ever used.
    unused: usize,
}

impl FreeRanges {
    fn take(&mut self, bytes: usize) -> Option<usize> {
        if let Some(offset) = self.offsets.get_mut(&bytes).and_then(Vec::pop) {
            return Some(offset);
        }
        // Smaller ranges are cut from one of this size, so each range is aligned to its own size or
        // to a huge page.
        let whole = bytes.max(HUGE_PAGE_BYTES);
        let first = self.unused;
        let end = first
            .checked_add(whole)
            .filter(|end| *end <= SharedMemory::BYTES)?;
        self.unused = end;
        let rest = (first + bytes..end).step_by(bytes);
        self.offsets.entry(bytes).or_default().extend(rest);
        Some(first)
    }

    fn give_back(&mut self, offset: usize, bytes: usize) {
        self.offsets.entry(bytes).or_default().push(offset);
    }
}

/// The part of the file that one slab uses.
#[derive(Debug)]
pub(super) struct SharedRange {
    memory: Arc<SharedMemory>,
    offset: usize,
    start: NonNull<u8>,
    bytes: usize,
    is_retired: AtomicBool,
}

impl SharedRange {
    /// Takes a range of zeroed memory, whose size is a power of two. Returns `None` when there is
    /// none.
    pub(super) fn take(memory: &Arc<SharedMemory>, bytes: usize) -> Option<Self> {
        if !memory.is_own() {
            return None;
        }
        // A mapping begins at the start of a page, which can have 64 KiB.
        let bytes = bytes.max(rustix::param::page_size());
        let offset = memory.ranges.lock().take(bytes);
        let Some(offset) = offset else {
            if !memory.is_used_up.swap(true, Ordering::Relaxed) {
                tracing::warn!(
                    "too many connections have broken; new buffers are not shared with servers of this host"
                );
            }
            return None;
        };
        match memory.map(offset, bytes) {
            Ok(start) => Some(Self {
                memory: memory.clone(),
                offset,
                start,
                bytes,
                is_retired: AtomicBool::new(false),
            }),
            Err(error) => {
                tracing::debug!(%error, "no memory for buffers that can be shared");
                memory.free(offset, bytes);
                memory.ranges.lock().give_back(offset, bytes);
                None
            }
        }
    }

    pub(super) fn start(&self) -> NonNull<u8> {
        self.start
    }

    /// The position in `memory`; `None` when the range lies in another one.
    pub(super) fn position_in(&self, memory: &SharedMemory) -> Option<usize> {
        ptr::eq(&*self.memory, memory).then_some(self.offset)
    }

    /// See `RegisteredBuf::retire`.
    pub(super) fn retire(&self) {
        self.is_retired.store(true, Ordering::Release);
    }

    pub(super) fn is_retired(&self) -> bool {
        self.is_retired.load(Ordering::Acquire)
    }
}

impl Drop for SharedRange {
    fn drop(&mut self) {
        if !self.memory.is_own() {
            return;
        }
        // SAFETY: the mapping was made in `take`, and no view of the slab is left.
        let unmapped = unsafe { munmap(self.start.as_ptr().cast(), self.bytes) };
        if let Err(error) = unmapped {
            // The addresses may still be mapped, so the range must not be used again.
            tracing::warn!(%error, "cannot unmap the memory of buffers");
            return;
        }
        if self.is_retired() {
            self.memory.free_retired(self.offset, self.bytes);
        } else {
            self.memory.free(self.offset, self.bytes);
            let mut ranges = self.memory.ranges.lock();
            ranges.give_back(self.offset, self.bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use rustix::fs::fstat;

    use super::{
        super::{BufPool, RegisteredBuf},
        *,
    };

    fn memory(pool: &BufPool) -> Arc<SharedMemory> {
        pool.memory().expect("this system has memfd").clone()
    }

    /// The bytes that use memory.
    fn allocated(memory: &SharedMemory) -> i64 {
        fstat(memory).unwrap().st_blocks * 512
    }

    fn position(buf: &RegisteredBuf, memory: &SharedMemory) -> u64 {
        buf.position_in(memory).expect("the buffer is shared")
    }

    #[test]
    fn another_process_sees_a_buffer_at_its_position() {
        let pool = BufPool::shared(1 << 20);
        let memory = memory(&pool);
        let file = std::fs::File::from(memory.as_fd().try_clone_to_owned().unwrap());
        for length in [1, 5000, 100_000, 3 << 20] {
            let mut tail = pool.allocate(length + 10);
            tail.fill(7);
            let head = tail.split_to(10);
            let mut found = vec![0; length];
            let at = position(&tail, &memory);
            file.read_exact_at(&mut found, at).unwrap();
            assert!(found == tail[..], "{length}");
            // Disks are faster with huge pages, which need this alignment.
            let start = tail.region().start.as_ptr().addr();
            assert!(length < HUGE_PAGE_BYTES || start.is_multiple_of(HUGE_PAGE_BYTES));
            file.write_all_at(&[8], at).unwrap();
            assert_eq!((head[9], tail[0]), (7, 8));
            assert_eq!(tail.freeze().slice(1..1).position_in(&memory), Some(at + 1));
        }
        let other = BufPool::new(0).allocate(1);
        assert_eq!(other.position_in(&memory), None);
        let other = BufPool::shared(0).allocate(1);
        assert_eq!(other.position_in(&memory), None);
        assert!(file.set_len(0).is_err() && file.set_len(1 << 40).is_err());
    }

    #[test]
    fn freed_slabs_use_no_memory_and_their_ranges_are_used_again() {
        let pool = BufPool::shared(0);
        let memory = memory(&pool);
        let mut used = std::collections::BTreeSet::new();
        for _ in 0..10 {
            let bufs: Vec<_> = [1, 5000, 1 << 20, 5 << 20]
                .into_iter()
                .map(|length| pool.allocate_zeroed(length))
                .collect();
            used.extend(bufs.iter().map(|buf| position(buf, &memory)));
            assert!(allocated(&memory) >= 9 << 20);
            drop(bufs);
            assert_eq!(allocated(&memory), 0);
        }
        assert_eq!(used.len(), 4, "{used:?}");
    }

    /// Another process may still write to retired memory, so no later buffer may lie there.
    #[test]
    fn retired_memory_is_freed_and_never_used_again() {
        let pool = BufPool::shared(64 << 20);
        let memory = memory(&pool);
        let (retired, neighbour) = (pool.allocate(4096), pool.allocate(4096));
        let slab = retired.region_id();
        assert_eq!(neighbour.region_id(), slab);
        retired.retire();
        drop(retired);
        let later: Vec<_> = (0..100).map(|_| pool.allocate(4096)).collect();
        assert!(later.iter().all(|buf| buf.region_id() != slab));
        let range_of = |buf: &RegisteredBuf| position(buf, &memory) / (16 * 4096);
        let (range, before) = (range_of(&neighbour), allocated(&memory));
        drop(neighbour);
        assert_eq!(allocated(&memory), before - 16 * 4096);
        let later: Vec<_> = (0..100).map(|_| pool.allocate(4096)).collect();
        assert!(later.iter().all(|buf| range_of(buf) != range));
    }

    #[test]
    fn a_forked_child_does_not_free_the_memory_of_its_parent() {
        let pool = BufPool::shared(0);
        let mut buf = pool.allocate(4096);
        buf.fill(9);
        // SAFETY: the child only frees memory and ends.
        let child = unsafe { libc::fork() };
        if child == 0 {
            drop(buf);
            drop(pool);
            // SAFETY: ends the child without running destructors of the test program.
            unsafe { libc::_exit(0) };
        }
        let mut status = 0;
        // SAFETY: `status` is valid for the call.
        let waited = unsafe { libc::waitpid(child, &raw mut status, 0) };
        assert_eq!((waited, status), (child, 0));
        assert!(buf.iter().all(|byte| *byte == 9));
    }
}
