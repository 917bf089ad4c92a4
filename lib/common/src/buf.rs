//! Memory for bulk data. It is page-aligned, which O_DIRECT and RDMA require, comes from a pool,
//! and is passed on without copying.
//!
//! A `RegisteredBuf` is the only owner of its bytes and can write them. `freeze` turns it into a
//! `SharedBuf`, which can be cloned and only be read. Both are views of an extent of a slab
//! (`slab`). Transports register whole slabs, called regions. All of this is sound because two
//! `RegisteredBuf`s never overlap: a new one gets an extent that no other buffer uses, and
//! `split_to` divides an existing one.
//!
//! Reused extents contain old data. Code that fills only a part of a buffer must `truncate` it.

mod foreign;
mod program;
mod shared;
mod slab;

use std::{
    any::Any,
    fmt,
    ops::{Deref, DerefMut, Range},
    ptr::NonNull,
    slice,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
};

use mapping::Mapping;

use self::slab::{Extent, FreeExtents, RegionState, Slab};
pub use self::{
    foreign::{ForeignBuf, Lender},
    program::{
        BorrowedLoan, Destination, Lending, Loan, Payload, ProgramBuf, ProgramMemory, ShutOut,
        Unwatched, Watch,
    },
    shared::SharedMemory,
};
use crate::{env::PerThread, sync::Mutex};

/// The alignment of every buffer. Sizes are rounded up to a multiple of it.
pub const BUF_ALIGN: usize = 4096;

/// The size of a huge page on x86-64, and on aarch64 with pages of 4 KiB.
const HUGE_PAGE_BYTES: usize = 2 << 20;

/// An I/O thread has free buffers of its own up to this size, which is that of a batch of reads.
const OF_THREAD_MAX: usize = 256 << 10;

static REGIONS_FREED: AtomicU64 = AtomicU64::new(0);

/// The number of regions that were freed so far. When it changes, code that keeps regions
/// registered has to look for freed ones.
pub fn regions_freed() -> u64 {
    REGIONS_FREED.load(Ordering::Acquire)
}

/// Lives as long as the memory of a region. Code that registers the region keeps a `Weak` of this
/// to notice the end.
#[derive(Debug)]
pub struct RegionLife(());

impl Drop for RegionLife {
    fn drop(&mut self) {
        // All `Weak` references are dead at this point. So code that sees the new count also finds
        // the freed region.
        REGIONS_FREED.fetch_add(1, Ordering::Release);
    }
}

/// The information for registering a region.
pub struct RegionHandle<'a> {
    /// The id of the region. It is never used for other memory.
    pub id: u64,
    /// The start of the region's memory.
    pub start: NonNull<u8>,
    /// The size of the region in bytes.
    pub length: usize,
    /// Stays alive while the memory is unused in its pool.
    pub life: &'a Arc<RegionLife>,
    state: &'a RegionState,
    owner: Owner<'a>,
}

/// What keeps the memory of a region.
#[derive(Clone, Copy)]
enum Owner<'a> {
    Slab(&'a Slab),
    Program(&'a Arc<Mapping>),
}

impl<'a> RegionHandle<'a> {
    fn new(state: &'a RegionState, start: NonNull<u8>, length: usize, owner: Owner<'a>) -> Self {
        let (id, life) = (state.id, &state.life);
        Self {
            id,
            start,
            length,
            life,
            state,
            owner,
        }
    }

    /// The registration of the region with a device, which `register` makes at the first call with
    /// this number. The region holds it as long as it lives.
    ///
    /// `register` gets an owner of the memory. The registration must hold the owner until the
    /// device has given up the memory. So the memory stays allocated while the device can access
    /// it.
    ///
    /// # Errors
    /// The error of `register`.
    pub fn registration<T: Any + Send + Sync, E>(
        &self,
        device: u64,
        register: impl FnOnce(Arc<dyn Any + Send + Sync>) -> Result<Arc<T>, E>,
    ) -> Result<Arc<T>, E> {
        self.state.registration(device, || {
            register(match self.owner {
                Owner::Slab(slab) => slab.owner(),
                Owner::Program(mapping) => mapping.clone(),
            })
        })
    }

    /// The registration of the region with a device, if it exists. This does not wait while a
    /// registration is made.
    pub fn known_registration<T: Any + Send + Sync>(&self, device: u64) -> Option<Arc<T>> {
        self.state.known_registration(device)
    }

    /// The position of the region in `memory`; `None` when it lies elsewhere.
    pub fn position_in(&self, memory: &SharedMemory) -> Option<u64> {
        match self.owner {
            Owner::Slab(slab) => slab.position_in(memory).map(|position| position as u64),
            Owner::Program(_) => None,
        }
    }
}

impl fmt::Debug for RegionHandle<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RegionHandle({}, {} bytes)", self.id, self.length)
    }
}

/// The memory that views refer to. It returns to its pool when the last view is dropped.
struct Region {
    extent: Option<Extent>,
    pool: Weak<PoolShared>,
}

impl Region {
    #[inline]
    fn extent(&self) -> &Extent {
        self.extent.as_ref().expect("taken only in drop")
    }

    #[inline]
    fn start(&self, offset: usize) -> NonNull<u8> {
        let extent = self.extent();
        extent.slab.at(extent.offset + offset)
    }

    /// See `RegisteredBuf::position_in`.
    fn position_in(&self, memory: &SharedMemory, offset: usize) -> Option<u64> {
        let extent = self.extent();
        let slab = extent.slab.position_in(memory)?;
        Some((slab + extent.offset + offset) as u64)
    }

    /// See `RegisteredBuf::retire`.
    fn retire(&self) {
        let slab = &self.extent().slab;
        slab.retire();
        if slab.is_retired()
            && let Some(pool) = self.pool.upgrade()
        {
            let free = pool.free.lock().forget(slab);
            drop(free);
        }
    }
}

impl Drop for Region {
    fn drop(&mut self) {
        if let (Some(extent), Some(pool)) = (self.extent.take(), self.pool.upgrade()) {
            let unused = {
                let mut free = pool.free.lock();
                if extent.slab.is_retired() {
                    vec![extent.slab]
                } else {
                    free.give_back(extent);
                    let burst = pool.burst_bytes.load(Ordering::Relaxed);
                    free.take_surplus(pool.idle_bytes_max.max(burst), |_, _| true)
                }
            };
            drop(unused);
        }
    }
}

struct PoolShared {
    free: Mutex<FreeExtents>,
    idle_bytes_max: usize,
    /// See `BufPool::keep_bursts`.
    burst_bytes: AtomicUsize,
    /// The memory of its slabs, if other processes can access it.
    memory: Option<Arc<SharedMemory>>,
}

impl PoolShared {
    fn new(idle_bytes_max: usize, memory: Option<Arc<SharedMemory>>) -> Arc<Self> {
        Arc::new(Self {
            free: Mutex::default(),
            idle_bytes_max,
            burst_bytes: AtomicUsize::new(0),
            memory,
        })
    }

    /// Allocates a new slab and returns one extent of it. The others are added to the free ones.
    fn cut(&self, capacity: usize) -> Extent {
        let (first, rest) = slab::cut(capacity, self.idle_bytes_max, self.memory.as_ref());
        let mut free = self.free.lock();
        for extent in rest {
            free.give_back(extent);
        }
        first
    }

    fn free_old(&self, idle_bytes_max: usize) {
        let old = self.free.lock().take_old(idle_bytes_max);
        drop(old);
    }
}

/// The pool that buffers are allocated from and return to. Each I/O thread has a part of its own
/// for small buffers, which keeps a quarter as much unused memory (protocol BA9).
#[derive(Clone)]
pub struct BufPool(Arc<PoolShared>, Arc<PerThread<Arc<PoolShared>>>);

impl fmt::Debug for BufPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BufPool")
            .field("idle_bytes", &self.0.free.lock().idle_bytes)
            .finish()
    }
}

impl BufPool {
    /// Creates a pool that keeps at most `idle_bytes_max` bytes of unused memory. A slab of small
    /// buffers cannot be freed while one of them is in use, so the pool can hold up to 16 times the
    /// memory of the used buffers.
    pub fn new(idle_bytes_max: usize) -> Self {
        Self::with(idle_bytes_max, None)
    }

    /// Like `new`, but the buffers lie in memory to which a transport can give another process of
    /// this host access. Such memory has no huge pages on kernels before 6.1, so it suits clients
    /// better than storage nodes. If the system refuses it, this is a usual pool.
    ///
    /// A child that was forked must not use the pool of its parent.
    pub fn shared(idle_bytes_max: usize) -> Self {
        let memory = SharedMemory::new().inspect_err(|error| {
            tracing::warn!(%error, "buffers cannot be shared with storage nodes of this host");
        });
        Self::with(idle_bytes_max, memory.ok().map(Arc::new))
    }

    fn with(idle_bytes_max: usize, memory: Option<Arc<SharedMemory>>) -> Self {
        Self(PoolShared::new(idle_bytes_max, memory), Arc::default())
    }

    /// Keeps up to `bytes` of unused memory until `free_old`, because making it again costs more
    /// than filling it.
    pub fn keep_bursts(&self, bytes: usize) {
        self.0.burst_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Calls `free_old` every 30 s.
    pub fn free_old_until(&self, env: &crate::env::Env, mut end: crate::shutdown::ShutdownSignal) {
        let (own, pool, period) = (
            env.clone(),
            self.clone(),
            std::time::Duration::from_secs(30),
        );
        drop(env.spawn("old-buffers", async move {
            while own.timeout(period, end.wait()).await.is_err() {
                let pool = pool.clone();
                own.blocking(move || pool.free_old()).await;
            }
        }));
    }

    /// Frees the memory beyond the usual limit that was not used since the last call. What is
    /// registered with a card stays (protocol HS14).
    pub fn free_old(&self) {
        self.0.free_old(self.0.idle_bytes_max);
        self.1.all().for_each(|part| part.free_old(0));
    }

    /// The memory of the buffers, if other processes can be given access to it.
    pub fn memory(&self) -> Option<&Arc<SharedMemory>> {
        self.0.memory.as_ref()
    }

    /// Allocates a buffer of `length` bytes with unspecified (but initialized) content. The memory
    /// that it uses is the next power of two.
    pub fn allocate(&self, length: usize) -> RegisteredBuf {
        let capacity = length.max(BUF_ALIGN).next_power_of_two();
        let make = || PoolShared::new(self.0.idle_bytes_max / 4, self.0.memory.clone());
        let own = (capacity <= OF_THREAD_MAX).then(|| self.1.get(make));
        let pool = own.flatten().unwrap_or(&self.0);
        let recycled = pool.free.lock().take(capacity);
        let region = Region {
            extent: Some(recycled.unwrap_or_else(|| pool.cut(capacity))),
            pool: Arc::downgrade(pool),
        };
        RegisteredBuf {
            region: Arc::new(region),
            offset: 0,
            length,
        }
    }

    /// Allocates a buffer of `length` zero bytes.
    pub fn allocate_zeroed(&self, length: usize) -> RegisteredBuf {
        let mut buf = self.allocate(length);
        buf.fill(0);
        buf
    }

    /// Allocates a buffer with a copy of `bytes`.
    pub fn copy_from(&self, bytes: &[u8]) -> RegisteredBuf {
        let mut buf = self.allocate(bytes.len());
        buf.copy_from_slice(bytes);
        buf
    }
}

/// Writable bytes with a single owner. No other buffer covers these bytes, so writing them is
/// sound.
pub struct RegisteredBuf {
    region: Arc<Region>,
    offset: usize,
    length: usize,
}

impl RegisteredBuf {
    /// The number of bytes.
    pub fn len(&self) -> usize {
        self.length
    }

    /// Whether it has no bytes.
    pub fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// The id of the region. Transports use it as the key of the registration.
    pub fn region_id(&self) -> u64 {
        self.region.extent().slab.id()
    }

    /// The whole region, for its registration.
    pub fn region(&self) -> RegionHandle<'_> {
        self.region.extent().slab.handle()
    }

    /// The position of this view in its region.
    pub fn region_offset(&self) -> usize {
        self.region.extent().offset + self.offset
    }

    /// The position of the first byte in `memory`; `None` when the buffer lies elsewhere.
    pub fn position_in(&self, memory: &SharedMemory) -> Option<u64> {
        self.region.position_in(memory, self.offset)
    }

    /// Ensures that this memory is not used for other buffers after this one, because another
    /// process may still access it. Does nothing if no other process can.
    pub fn retire(&self) {
        self.region.retire();
    }

    /// Splits off the first `at` bytes into a buffer of their own. `self` keeps the rest.
    ///
    /// # Panics
    /// When `at` is beyond the end.
    #[must_use]
    pub fn split_to(&mut self, at: usize) -> RegisteredBuf {
        assert!(at <= self.length, "split at {at} of {}", self.length);
        let head = RegisteredBuf {
            region: self.region.clone(),
            offset: self.offset,
            length: at,
        };
        self.offset += at;
        self.length -= at;
        head
    }

    /// Joins two adjacent buffers.
    ///
    /// # Errors
    /// Returns `next` when it does not directly follow `self` in the same region.
    pub fn unsplit(&mut self, next: RegisteredBuf) -> Result<(), RegisteredBuf> {
        if Arc::ptr_eq(&self.region, &next.region) && self.offset + self.length == next.offset {
            self.length += next.length;
            Ok(())
        } else {
            Err(next)
        }
    }

    /// Shortens the buffer to at most `length` bytes.
    pub fn truncate(&mut self, length: usize) {
        self.length = self.length.min(length);
    }

    /// Ends writing. The result can be shared and read.
    pub fn freeze(self) -> SharedBuf {
        SharedBuf {
            region: self.region,
            offset: self.offset,
            length: self.length,
        }
    }
}

impl Deref for RegisteredBuf {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        // SAFETY: the view is inside the region, which is completely initialized, and no other view
        // overlaps it.
        unsafe { slice::from_raw_parts(self.region.start(self.offset).as_ptr(), self.length) }
    }
}

impl DerefMut for RegisteredBuf {
    #[inline]
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: as for deref. `&mut self` and the uniqueness of views make the access exclusive.
        unsafe { slice::from_raw_parts_mut(self.region.start(self.offset).as_ptr(), self.length) }
    }
}

impl fmt::Debug for RegisteredBuf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RegisteredBuf({} bytes)", self.length)
    }
}

/// Bytes that can be shared and read, but not written.
#[derive(Clone)]
pub struct SharedBuf {
    region: Arc<Region>,
    offset: usize,
    length: usize,
}

impl SharedBuf {
    /// The number of bytes.
    pub fn len(&self) -> usize {
        self.length
    }

    /// Whether it has no bytes.
    pub fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// The id of the region. Transports use it as the key of the registration.
    pub fn region_id(&self) -> u64 {
        self.region.extent().slab.id()
    }

    /// The whole region, for its registration.
    pub fn region(&self) -> RegionHandle<'_> {
        self.region.extent().slab.handle()
    }

    /// The position of this view in its region.
    pub fn region_offset(&self) -> usize {
        self.region.extent().offset + self.offset
    }

    /// The position of the first byte in `memory`; `None` when the buffer lies elsewhere.
    pub fn position_in(&self, memory: &SharedMemory) -> Option<u64> {
        self.region.position_in(memory, self.offset)
    }

    /// See `RegisteredBuf::retire`.
    pub fn retire(&self) {
        self.region.retire();
    }

    /// A view of a part of the buffer.
    ///
    /// # Panics
    /// When `range` is not inside the buffer.
    #[must_use]
    pub fn slice(&self, range: Range<usize>) -> SharedBuf {
        assert!(
            range.start <= range.end && range.end <= self.length,
            "slice {range:?} of {}",
            self.length
        );
        SharedBuf {
            region: self.region.clone(),
            offset: self.offset + range.start,
            length: range.end - range.start,
        }
    }
}

impl Deref for SharedBuf {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        // SAFETY: the view is inside the region. It was frozen, so nothing writes to it any more.
        unsafe { slice::from_raw_parts(self.region.start(self.offset).as_ptr(), self.length) }
    }
}

impl AsRef<[u8]> for SharedBuf {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl fmt::Debug for SharedBuf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SharedBuf({} bytes)", self.length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_aligned_and_recycled() {
        let pool = BufPool::new(1 << 20);
        let buf = pool.allocate(5000);
        let (region, start) = (buf.region_id(), buf.as_ptr());
        assert_eq!((buf.len(), start as usize % BUF_ALIGN), (5000, 0));
        drop(buf);
        let again = pool.allocate(8000);
        assert_eq!((again.region_id(), again.as_ptr()), (region, start));
        assert_eq!(
            again.region_offset() + again.region().start.as_ptr() as usize,
            start as usize
        );
    }

    /// Buffers of one slab must not share memory.
    #[test]
    fn extents_of_a_slab_do_not_overlap() {
        let pool = BufPool::new(64 << 20);
        for length in [1, 4096, 65536, 1 << 20, 3 << 20] {
            let mut bufs: Vec<_> = (0..40).map(|_| pool.allocate(length)).collect();
            for (value, buf) in (0..).zip(&mut bufs) {
                buf.fill(value);
            }
            for (value, buf) in (0..).zip(&bufs) {
                assert!(buf.iter().all(|&byte| byte == value), "{length}");
            }
        }
    }

    #[test]
    fn a_large_slab_is_aligned_to_huge_pages() {
        let pool = BufPool::new(8 << 20);
        let (first, second) = (pool.allocate(1 << 20), pool.allocate(1 << 20));
        assert_eq!(first.region_id(), second.region_id());
        assert_eq!(first.region().start.as_ptr() as usize % (2 << 20), 0);
        assert_eq!(first.region().length, 2 << 20);
    }

    #[test]
    fn unused_memory_is_bounded() {
        let pool = BufPool::new(8192);
        drop((pool.allocate(8192), pool.allocate(8192)));
        assert_eq!(pool.0.free.lock().idle_bytes, 8192);
        let pool = BufPool::new(1 << 20);
        for length in [4096, 65536, 1 << 20] {
            let freed = regions_freed();
            let bufs: Vec<_> = (0..100).map(|_| pool.allocate(length)).collect();
            drop(bufs);
            assert!(pool.0.free.lock().idle_bytes <= 1 << 20, "{length}");
            assert!(length == 4096 || regions_freed() > freed, "{length}");
        }
    }

    #[test]
    fn the_memory_of_a_burst_is_freed_when_it_is_old() {
        let pool = BufPool::new(2 << 20);
        pool.keep_bursts(8 << 20);
        let burst = |count| {
            drop(
                (0..count)
                    .map(|_| pool.allocate(2 << 20))
                    .collect::<Vec<_>>(),
            )
        };
        let idle = || pool.0.free.lock().idle_bytes >> 20;
        burst(6);
        pool.free_old();
        assert_eq!(idle(), 8);
        burst(2);
        pool.free_old();
        assert_eq!(idle(), 4);
        pool.free_old();
        assert_eq!(idle(), 2);
    }

    /// Neither unused memory of another size nor partly used slabs prevent the reuse of memory of
    /// this size.
    #[test]
    fn memory_is_reused_whatever_was_allocated_before() {
        for kept in [0, 1] {
            let pool = BufPool::new(4 << 20);
            let burst: Vec<_> = (0..16 * 200).map(|_| pool.allocate(4096)).collect();
            let burst = burst.into_iter().enumerate();
            let stay: Vec<_> = burst.filter(|(at, _)| at % 16 < kept).collect();
            let regions: std::collections::BTreeSet<u64> = (0..100)
                .map(|_| pool.allocate(1 << 20).region_id())
                .collect();
            assert_eq!(regions.len(), 1, "with {} in use", stay.len());
            assert!(pool.0.free.lock().idle_bytes <= 4 << 20);
        }
    }

    #[test]
    fn halves_can_be_written_separately_and_joined() {
        let pool = BufPool::new(0);
        let mut tail = pool.allocate_zeroed(10);
        let mut head = tail.split_to(4);
        head.fill(1);
        tail.fill(2);
        let stranger = pool.allocate(4);
        assert!(head.unsplit(stranger).is_err());
        assert!(head.unsplit(tail).is_ok());
        assert_eq!(&head[..], [1, 1, 1, 1, 2, 2, 2, 2, 2, 2]);
        let shared = head.freeze();
        assert_eq!(&shared.slice(3..5)[..], [1, 2]);
    }

    /// A device may access registered memory until the registration has ended.
    #[test]
    fn a_registration_is_made_once_and_keeps_the_memory() {
        struct Registration {
            _owner: Arc<dyn Any + Send + Sync>,
            memory: *const u8,
        }
        // SAFETY: the test reads the memory only while the owner exists.
        unsafe impl Send for Registration {}
        // SAFETY: as above.
        unsafe impl Sync for Registration {}

        let pool = BufPool::new(0);
        let buf = pool.copy_from(b"abc");
        let register = |device| {
            let memory = buf.as_ptr();
            let make = |owner| {
                let _owner = owner;
                Ok::<_, ()>(Arc::new(Registration { _owner, memory }))
            };
            buf.region().registration(device, make).unwrap()
        };
        let (first, other) = (register(1), register(2));
        assert!(Arc::ptr_eq(&first, &register(1)) && !Arc::ptr_eq(&first, &other));
        drop(other);
        drop(buf);
        assert_eq!(Arc::strong_count(&first), 1);
        assert_eq!(
            // SAFETY: the registration keeps the memory, and nothing writes to it now.
            unsafe { std::slice::from_raw_parts(first.memory, 3) },
            b"abc"
        );
    }

    /// Checks protocol HS14.
    #[test]
    fn a_later_burst_registers_no_memory_again() {
        let (pool, registered) = (BufPool::new(0), std::cell::Cell::new(0));
        pool.keep_bursts(8 * HUGE_PAGE_BYTES);
        for _burst in 0..2 {
            for buf in [(); 8].map(|()| pool.allocate(HUGE_PAGE_BYTES)) {
                let register = |_owner| {
                    registered.update(|count| count + 1);
                    Ok::<_, ()>(Arc::new(()))
                };
                buf.region().registration(1, register).unwrap();
            }
            (0..3).for_each(|_| pool.free_old());
        }
        assert_eq!(registered.get(), 8);
    }

    #[test]
    fn memory_outlives_its_pool() {
        let pool = BufPool::new(1 << 20);
        let shared = pool.copy_from(b"abc").freeze();
        drop(pool);
        assert_eq!(&shared[..], b"abc");
    }
}
