//! Slabs: large allocations that are divided into extents of equal size. They use huge pages where
//! possible.
//!
//! A disk transfers 1 MiB in one request only if the memory is mostly contiguous, because a request
//! has a limited number of segments (254 with virtio), and 1 MiB of scattered pages needs 256.
//! Slabs are also the units that a transport or an io_uring registers, so one registration serves
//! many small buffers.
//!
//! A slab without used extents is idle. A pool keeps a limited amount of idle slabs, the most
//! recently used ones. Allocations use the oldest slab that has a free extent, so that after a
//! burst the newer slabs become idle.

use std::{
    alloc::{GlobalAlloc, Layout, System, handle_alloc_error},
    any::Any,
    cmp::Reverse,
    ptr::NonNull,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use rustix::mm::{Advice, madvise};

use super::{
    BUF_ALIGN, HUGE_PAGE_BYTES, Owner, RegionHandle, RegionLife,
    shared::{SharedMemory, SharedRange},
};
use crate::sync::Mutex;

/// The number of extents in a slab of small extents.
const EXTENTS: usize = 16;

static NEXT_REGION: AtomicU64 = AtomicU64::new(1);

/// One allocation. A transport registers it once, by its `id`, and keeps the registration while the
/// slab lives.
pub(super) struct Slab {
    start: NonNull<u8>,
    bytes: usize,
    /// Declared before `memory`, so that devices give up the memory first.
    region: RegionState,
    memory: Arc<Memory>,
    extent_bytes: usize,
}

/// What devices know of a region.
pub(super) struct RegionState {
    pub(super) id: u64,
    /// By the number of the device.
    registrations: Mutex<Vec<(u64, Arc<dyn Any + Send + Sync>)>>,
    /// Locked while one is made, which can take long.
    registering: Mutex<()>,
    pub(super) life: Arc<RegionLife>,
}

impl RegionState {
    pub(super) fn new() -> Self {
        Self {
            id: NEXT_REGION.fetch_add(1, Ordering::Relaxed),
            registrations: Mutex::default(),
            registering: Mutex::default(),
            life: Arc::new(RegionLife(())),
        }
    }

    pub(super) fn known_registration<T: Any + Send + Sync>(&self, device: u64) -> Option<Arc<T>> {
        let registrations = self.registrations.lock();
        let (_, found) = registrations.iter().find(|(owner, _)| *owner == device)?;
        found.clone().downcast().ok()
    }

    /// See `RegionHandle::registration`.
    pub(super) fn registration<T: Any + Send + Sync, E>(
        &self,
        device: u64,
        register: impl FnOnce() -> Result<Arc<T>, E>,
    ) -> Result<Arc<T>, E> {
        let _alone = self.registering.lock();
        if let Some(known) = self.known_registration(device) {
            return Ok(known);
        }
        let registration = register()?;
        self.registrations
            .lock()
            .push((device, registration.clone()));
        Ok(registration)
    }
}

/// Where the memory of a slab comes from. It is freed when this is dropped.
enum Memory {
    /// An allocation of this process.
    Private(NonNull<u8>, Layout),
    /// Memory that another process can access.
    Shared(SharedRange),
}

// SAFETY: as for Slab.
unsafe impl Send for Memory {}
// SAFETY: as for Slab.
unsafe impl Sync for Memory {}

impl Drop for Memory {
    fn drop(&mut self) {
        if let Self::Private(start, layout) = self {
            // SAFETY: the memory was allocated in `allocate_private` with this layout, and is freed
            // only here.
            unsafe { System.dealloc(start.as_ptr(), *layout) };
        }
    }
}

// SAFETY: the memory is plain bytes. The views of its extents determine which code can access which
// part.
unsafe impl Send for Slab {}
// SAFETY: as for Send.
unsafe impl Sync for Slab {}

impl Slab {
    /// Allocates zeroed memory for extents of this size, which is a power of two and at least
    /// `BUF_ALIGN`. The memory is in `shared` if that is given and has any left.
    fn allocate(bytes: usize, extent_bytes: usize, shared: Option<&Arc<SharedMemory>>) -> Self {
        let shared = shared.and_then(|memory| SharedRange::take(memory, bytes));
        let (start, memory) = match shared {
            Some(range) => (range.start(), Memory::Shared(range)),
            None => {
                let (start, layout) = allocate_private(bytes);
                (start, Memory::Private(start, layout))
            }
        };
        Self {
            start,
            bytes,
            region: RegionState::new(),
            memory: Arc::new(memory),
            extent_bytes,
        }
    }

    fn bytes(&self) -> usize {
        self.bytes
    }

    fn extents(&self) -> usize {
        self.bytes() / self.extent_bytes
    }

    pub(super) fn id(&self) -> u64 {
        self.region.id
    }

    pub(super) fn handle(&self) -> RegionHandle<'_> {
        RegionHandle::new(&self.region, self.start, self.bytes, Owner::Slab(self))
    }

    /// Keeps the memory allocated.
    pub(super) fn owner(&self) -> Arc<dyn Any + Send + Sync> {
        self.memory.clone()
    }

    /// The position of the slab in `memory`; `None` when it lies elsewhere.
    pub(super) fn position_in(&self, memory: &SharedMemory) -> Option<usize> {
        match &*self.memory {
            Memory::Private(..) => None,
            Memory::Shared(range) => range.position_in(memory),
        }
    }

    /// See `RegisteredBuf::retire`.
    pub(super) fn retire(&self) {
        if let Memory::Shared(range) = &*self.memory {
            range.retire();
        }
    }

    pub(super) fn is_retired(&self) -> bool {
        match &*self.memory {
            Memory::Private(..) => false,
            Memory::Shared(range) => range.is_retired(),
        }
    }

    /// The memory at `offset` from the start of the slab.
    #[inline]
    pub(super) fn at(&self, offset: usize) -> NonNull<u8> {
        assert!(offset <= self.bytes(), "outside of the slab");
        // SAFETY: callers stay inside their extent, and thereby inside the allocation.
        unsafe { self.start.add(offset) }
    }
}

/// Allocates zeroed memory of this process.
fn allocate_private(bytes: usize) -> (NonNull<u8>, Layout) {
    let huge = bytes >= HUGE_PAGE_BYTES;
    let align = if huge { HUGE_PAGE_BYTES } else { BUF_ALIGN };
    let layout =
        Layout::from_size_align(bytes, align).expect("sizes of buffers are far below isize::MAX");
    // This does not use the global allocator, which may return memory that was touched before and
    // consists of small pages.
    //
    // SAFETY: the size of the layout is not zero, because extents have at least BUF_ALIGN bytes.
    let start = unsafe { System.alloc(layout) };
    let Some(start) = NonNull::new(start) else {
        handle_alloc_error(layout)
    };
    if huge {
        // SAFETY: the range was just allocated, and the advice does not change its content.
        let advised = unsafe { madvise(start.as_ptr().cast(), bytes, Advice::LinuxHugepage) };
        if let Err(error) = advised {
            // The kernel does not support huge pages. This only costs speed.
            tracing::debug!(%error, "no huge pages for buffers");
        }
    }
    // SAFETY: the allocation has this many bytes. This first access must come after the advice.
    unsafe { start.as_ptr().write_bytes(0, bytes) };
    (start, layout)
}

/// A part of a slab with one user.
pub(super) struct Extent {
    pub(super) slab: Arc<Slab>,
    /// The position in the slab.
    pub(super) offset: usize,
}

/// The free extents of a slab, at least one.
struct FreeSlab {
    slab: Arc<Slab>,
    /// One bit for each extent.
    extents: u32,
    /// If all extents are free: the value of `FreeExtents::idle_count` when the slab became idle.
    idle_since: Option<u64>,
}

/// The free extents of a pool.
#[derive(Default)]
pub(super) struct FreeExtents {
    /// By the logarithm of the size of their extents. The oldest slab of each size is the last one.
    slabs: Vec<Vec<FreeSlab>>,
    pub(super) idle_bytes: usize,
    /// Increases each time that a slab becomes idle.
    idle_count: u64,
    /// Its value at the last call of `take_old`.
    old_count: u64,
}

impl FreeExtents {
    pub(super) fn take(&mut self, extent_bytes: usize) -> Option<Extent> {
        let slabs = self.slabs.get_mut(extent_bytes.ilog2() as usize)?;
        let free = slabs.last_mut()?;
        if free.idle_since.take().is_some() {
            self.idle_bytes -= free.slab.bytes();
        }
        let offset = free.extents.trailing_zeros() as usize * extent_bytes;
        free.extents &= free.extents - 1;
        let slab = match free.extents {
            0 => slabs.pop()?.slab,
            _ => free.slab.clone(),
        };
        Some(Extent { slab, offset })
    }

    /// The slabs with extents of the same size, and where `slab` is or belongs among them.
    fn find(&mut self, slab: &Slab) -> (&mut Vec<FreeSlab>, Result<usize, usize>) {
        let size = slab.extent_bytes.ilog2() as usize;
        if self.slabs.len() <= size {
            self.slabs.resize_with(size + 1, Vec::new);
        }
        let found = self.slabs[size].binary_search_by(|it| slab.id().cmp(&it.slab.id()));
        (&mut self.slabs[size], found)
    }

    pub(super) fn give_back(&mut self, extent: Extent) {
        let (Extent { slab, offset }, next) = (extent, self.idle_count + 1);
        let (size, bytes) = (slab.extent_bytes.ilog2(), slab.bytes());
        let free = match self.find(&slab) {
            (slabs, Ok(index)) => &mut slabs[index],
            (slabs, Err(index)) => {
                let free = FreeSlab {
                    slab,
                    extents: 0,
                    idle_since: None,
                };
                slabs.insert_mut(index, free)
            }
        };
        free.extents |= 1 << (offset >> size);
        if free.extents + 1 == 1 << (bytes >> size) {
            free.idle_since = Some(next);
            (self.idle_count, self.idle_bytes) = (next, self.idle_bytes + bytes);
        }
    }

    /// Removes the free extents of a slab that is in use. The caller drops them after it has
    /// released the lock.
    pub(super) fn forget(&mut self, slab: &Slab) -> Option<Arc<Slab>> {
        let (slabs, found) = self.find(slab);
        Some(slabs.remove(found.ok()?).slab)
    }

    /// Does the same as `take_surplus` with the slabs that have been idle since the last call,
    /// and that are not registered.
    pub(super) fn take_old(&mut self, idle_bytes_max: usize) -> Vec<Arc<Slab>> {
        let newest = std::mem::replace(&mut self.old_count, self.idle_count);
        let is_old =
            |since, slab: &Slab| since <= newest && slab.region.registrations.lock().is_empty();
        self.take_surplus(idle_bytes_max, is_old)
    }

    /// Removes idle slabs, of any size, that exceed the limit of the pool, the oldest ones first.
    /// `may_go` gets the `idle_since` of each. The caller frees them after releasing the lock.
    pub(super) fn take_surplus(
        &mut self,
        idle_bytes_max: usize,
        may_go: impl Fn(u64, &Slab) -> bool,
    ) -> Vec<Arc<Slab>> {
        let mut surplus = Vec::new();
        if self.idle_bytes <= idle_bytes_max {
            return surplus;
        }
        let all = self.slabs.iter().flatten();
        let idle = all.filter_map(|it| Some((it.idle_since?, &it.slab)));
        let mut idle = Vec::from_iter(idle.filter(|(since, slab)| may_go(*since, slab)));
        idle.sort_unstable_by_key(|(since, _)| Reverse(*since));
        while self.idle_bytes > idle_bytes_max
            && let Some((_, slab)) = idle.pop()
        {
            self.idle_bytes -= slab.bytes();
            surplus.push(slab.clone());
        }
        surplus.iter().for_each(|slab| drop(self.forget(slab)));
        surplus
    }
}

/// Allocates a new slab. It has several extents if that is useful and within the limit of the pool.
/// Returns the first extent and the others.
pub(super) fn cut(
    extent_bytes: usize,
    idle_bytes_max: usize,
    shared: Option<&Arc<SharedMemory>>,
) -> (Extent, Vec<Extent>) {
    let bytes = (extent_bytes * EXTENTS)
        .min(HUGE_PAGE_BYTES)
        .max(extent_bytes);
    let bytes = if bytes <= idle_bytes_max {
        bytes
    } else {
        extent_bytes
    };
    let slab = Arc::new(Slab::allocate(bytes, extent_bytes, shared));
    let rest = (1..slab.extents()).map(|index| Extent {
        slab: slab.clone(),
        offset: index * extent_bytes,
    });
    let rest = rest.collect();
    (Extent { slab, offset: 0 }, rest)
}
