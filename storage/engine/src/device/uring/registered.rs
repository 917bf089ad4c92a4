//! Files and memory regions that are registered with a ring.
//!
//! A read into a registered region does not need to pin its pages. This saves a third of the
//! processor time for a read of 1 MiB, and a tenth for one of 4 KiB. Registering a region costs
//! more than a single I/O saves, so a region is registered only after several uses, and a region in
//! steady use is never replaced by another. Registration is an optimization: operations on anything
//! else use the descriptor and the address.
//!
//! Invariant: a slot is reused only while its `in_use` is 0, so no entry in the ring refers to a
//! slot that has changed. A region's id always stands for the same memory, because ids are never
//! reused. The kernel holds registered pages itself. At worst it keeps freed memory until the ring
//! has no more completions to handle, but it never writes to memory that belongs to another owner.

use std::{
    collections::HashMap,
    fs::File,
    io,
    os::fd::{AsRawFd, RawFd},
    sync::{Arc, Weak},
};

use common::buf::{RegionHandle, RegionLife, regions_freed};
use io_uring::IoUring;

use crate::device::files::OpenFile;

/// The number of slots for files. Further files use their descriptors, because replacing one costs
/// a system call.
const FILES_MAX: u32 = 512;
/// The slot after them, for the file of `keep`.
const KEPT_FILE: u32 = FILES_MAX;

/// The number of slots for regions: the maximum number of operations in flight.
const REGIONS_MAX: u32 = 1024;

/// The maximum amount of memory that is registered for one disk. It can be neither swapped nor
/// freed. It is part of the memory that `BufPool` keeps.
const REGISTERED_BYTES_MAX: usize = 128 << 20;

/// Larger regions are not registered, because they would replace too many others.
const REGION_BYTES_MAX: usize = 16 << 20;

/// A region is registered at this use.
const USES_BEFORE: u32 = 4;

/// The number of regions whose uses are counted at the same time. The index is the remainder of the
/// region's id.
const CANDIDATES: usize = 1024;

/// A slot may be reused for another region when it was not used during this many operations.
const IDLE_OPERATIONS: u64 = 65_536;

/// A slot in one of the kernel's tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Slot(u32);

impl Slot {
    /// The number by which entries of the ring refer to a file.
    pub(super) fn file(self) -> RawFd {
        RawFd::try_from(self.0).unwrap_or(RawFd::MAX)
    }

    /// The number by which entries of the ring refer to a buffer.
    pub(super) fn buffer(self) -> u16 {
        u16::try_from(self.0).unwrap_or(u16::MAX)
    }

    fn index(self) -> usize {
        self.0 as usize
    }
}

/// The content of a slot. `life` can be upgraded as long as the registered object has users other
/// than the kernel.
#[derive(Debug)]
struct SlotContent<T> {
    key: u64,
    life: Weak<T>,
    bytes: usize,
    in_use: u32,
    last_use: u64,
}

impl<T> SlotContent<T> {
    fn is_dead(&self) -> bool {
        self.in_use == 0 && self.life.strong_count() == 0
    }
}

/// Maps keys to slots.
#[derive(Debug)]
struct Table<T> {
    held: Vec<Option<SlotContent<T>>>,
    by_key: HashMap<u64, Slot>,
    free: Vec<Slot>,
    bytes: usize,
    /// Increases with each use.
    clock: u64,
}

impl<T> Table<T> {
    fn new(slots: u32) -> Self {
        Self {
            held: (0..slots).map(|_| None).collect(),
            by_key: HashMap::new(),
            free: (0..slots).rev().map(Slot).collect(),
            bytes: 0,
            clock: 0,
        }
    }

    /// The slot of a key. Marks it as in use.
    fn take(&mut self, key: u64) -> Option<Slot> {
        self.clock += 1;
        let slot = *self.by_key.get(&key)?;
        let held = self.held[slot.index()].as_mut()?;
        held.in_use += 1;
        held.last_use = self.clock;
        Some(slot)
    }

    /// Ends one use of a slot.
    fn give_back(&mut self, slot: Slot) {
        if let Some(held) = &mut self.held[slot.index()] {
            held.in_use = held.in_use.saturating_sub(1);
        }
    }

    fn insert(&mut self, slot: Slot, key: u64, life: Weak<T>, bytes: usize) {
        self.by_key.insert(key, slot);
        self.bytes += bytes;
        self.held[slot.index()] = Some(SlotContent {
            key,
            life,
            bytes,
            in_use: 0,
            last_use: self.clock,
        });
    }

    fn forget(&mut self, slot: Slot) {
        if let Some(held) = self.held[slot.index()].take() {
            self.by_key.remove(&held.key);
            self.bytes -= held.bytes;
            self.free.push(slot);
        }
    }

    fn is_dead(&self, slot: Slot) -> bool {
        self.held[slot.index()]
            .as_ref()
            .is_some_and(SlotContent::is_dead)
    }

    fn dead(&self) -> Vec<Slot> {
        let slots = (0..).map(Slot).take(self.held.len());
        slots.filter(|slot| self.is_dead(*slot)).collect()
    }

    /// The least recently used slot that is not in use.
    fn oldest(&self) -> Option<(Slot, u64)> {
        let slots = (0..).map(Slot).zip(&self.held);
        let unused = slots.filter_map(|(slot, held)| {
            let held = held.as_ref().filter(|held| held.in_use == 0)?;
            Some((slot, held.last_use))
        });
        unused.min_by_key(|(_, last_use)| *last_use)
    }
}

/// The tables of registered files and regions of one ring.
#[derive(Debug)]
pub(super) struct Registered {
    /// `None` when the kernel does not support such a table.
    files: Option<Table<OpenFile>>,
    /// `None` when the kernel does not support such a table or does not allow more locked memory.
    regions: Option<Table<RegionLife>>,
    candidates: Vec<(u64, u32)>,
    /// The value of `regions_freed` when freed regions were last searched for.
    regions_freed: u64,
    /// Until the clock of `regions` reaches this value, no slot can have been idle long enough to
    /// be reused.
    full_until: u64,
}

impl Registered {
    pub(super) fn new(ring: &IoUring) -> Self {
        // A sparse table would need Linux 5.19. With a low limit of open files, this fails.
        let files = ring
            .submitter()
            .register_files(&[-1; KEPT_FILE as usize + 1])
            .is_ok();
        let regions = ring
            .submitter()
            .register_buffers_sparse(REGIONS_MAX)
            .is_ok();
        Self {
            files: files.then(|| Table::new(FILES_MAX)),
            regions: regions.then(|| Table::new(REGIONS_MAX)),
            candidates: vec![(0, 0); CANDIDATES],
            regions_freed: regions_freed(),
            full_until: 0,
        }
    }

    /// Must be called before the first operation.
    pub(super) fn register_nothing(&mut self) {
        (self.files, self.regions) = (None, None);
    }

    /// Makes the ring hold a file for as long as the ring exists. If the process is killed, the
    /// kernel frees the ring's table only after all its operations have ended.
    pub(super) fn keep(&self, ring: &IoUring, file: &File) -> io::Result<()> {
        if self.files.is_none() {
            return Err(io::Error::other(
                "the kernel refuses to register files; is `ulimit -n` below 1024?",
            ));
        }
        ring.submitter()
            .register_files_update(KEPT_FILE, &[file.as_raw_fd()])
            .map(drop)
    }

    /// Releases the file of `keep`. No operation may be running.
    pub(super) fn release_kept(&self, ring: &IoUring) {
        if let Err(error) = ring.submitter().register_files_update(KEPT_FILE, &[-1]) {
            tracing::debug!(%error, "the lock on the disk is released only when the ring is freed");
        }
    }

    /// The slot of a file. It is in use until `done`.
    pub(super) fn take_file(&mut self, ring: &IoUring, file: &Arc<OpenFile>) -> Option<Slot> {
        let key = file.number();
        let table = self.files.as_mut()?;
        if let Some(slot) = table.take(key) {
            return Some(slot);
        }
        let slot = *table.free.last()?;
        let update = ring
            .submitter()
            .register_files_update(slot.0, &[file.as_raw_fd()]);
        if let Err(error) = update {
            tracing::debug!(%error, "cannot register a file with the ring");
            return None;
        }
        table.free.pop();
        table.insert(slot, key, Arc::downgrade(file), 0);
        table.take(key)
    }

    /// The slot of a region. It is in use until `done`.
    pub(super) fn take_region(
        &mut self,
        ring: &IoUring,
        region: &RegionHandle<'_>,
    ) -> Option<Slot> {
        let table = self.regions.as_mut()?;
        if let Some(slot) = table.take(region.id) {
            return Some(slot);
        }
        if region.length > REGION_BYTES_MAX {
            return None;
        }
        let remainder = usize::try_from(region.id % CANDIDATES as u64).ok()?;
        let (id, uses) = &mut self.candidates[remainder];
        if *id != region.id {
            (*id, *uses) = (region.id, 0);
        }
        *uses += 1;
        if *uses < USES_BEFORE {
            return None;
        }
        *uses = 0;
        self.free_space(ring, region.length)?;
        self.register_region(ring, region)
    }

    /// Ensures that there is a free slot and enough bytes remain. Returns `None` when all regions
    /// that could be replaced are in use.
    fn free_space(&mut self, ring: &IoUring, bytes: usize) -> Option<()> {
        let table = self.regions.as_ref()?;
        if table.clock < self.full_until {
            return None;
        }
        loop {
            let table = self.regions.as_ref()?;
            if !table.free.is_empty() && table.bytes + bytes <= REGISTERED_BYTES_MAX {
                return Some(());
            }
            let (slot, last_use) = table.oldest()?;
            if last_use + IDLE_OPERATIONS > table.clock {
                self.full_until = last_use + IDLE_OPERATIONS;
                return None;
            }
            self.unregister_region(ring, slot);
        }
    }

    fn register_region(&mut self, ring: &IoUring, region: &RegionHandle<'_>) -> Option<Slot> {
        let table = self.regions.as_mut()?;
        let slot = *table.free.last()?;
        let memory = libc::iovec {
            iov_base: region.start.as_ptr().cast(),
            iov_len: region.length,
        };
        if let Err(error) = update_buffer(ring, slot, memory) {
            // Usually a limit on locked memory, so trying again would fail as well.
            tracing::debug!(%error, "cannot register more buffers with the ring");
            self.full_until = u64::MAX;
            return None;
        }
        table.free.pop();
        table.insert(slot, region.id, Arc::downgrade(region.life), region.length);
        table.take(region.id)
    }

    fn unregister_region(&mut self, ring: &IoUring, slot: Slot) {
        let nothing = libc::iovec {
            iov_base: std::ptr::null_mut(),
            iov_len: 0,
        };
        if let Err(error) = update_buffer(ring, slot, nothing) {
            tracing::warn!(%error, "cannot unregister a buffer; its memory stays locked");
        }
        if let Some(table) = &mut self.regions {
            table.forget(slot);
        }
    }

    fn unregister_file(&mut self, ring: &IoUring, slot: Slot) {
        if let Err(error) = ring.submitter().register_files_update(slot.0, &[-1]) {
            tracing::warn!(%error, "cannot unregister a file; its space stays in use");
        }
        if let Some(table) = &mut self.files {
            table.forget(slot);
        }
    }

    /// Ends the use of slots by a completed operation. Unregisters the file if it has been closed
    /// and this was its last use.
    pub(super) fn done(&mut self, ring: &IoUring, file: Option<Slot>, region: Option<Slot>) {
        if let (Some(slot), Some(table)) = (region, &mut self.regions) {
            table.give_back(slot);
        }
        if let (Some(slot), Some(table)) = (file, &mut self.files) {
            table.give_back(slot);
            if table.is_dead(slot) {
                self.unregister_file(ring, slot);
            }
        }
    }

    /// Unregisters files that are not open any more. Otherwise removed files would keep their
    /// space.
    pub(super) fn release_files(&mut self, ring: &IoUring) {
        let dead = self.files.as_ref().map(Table::dead).unwrap_or_default();
        for slot in dead {
            self.unregister_file(ring, slot);
        }
    }

    /// Unregisters regions that have been freed.
    pub(super) fn release_regions(&mut self, ring: &IoUring) {
        let freed = regions_freed();
        if freed == self.regions_freed {
            return;
        }
        self.regions_freed = freed;
        let dead = self.regions.as_ref().map(Table::dead).unwrap_or_default();
        for slot in dead {
            self.unregister_region(ring, slot);
            self.full_until = 0;
        }
    }
}

fn update_buffer(ring: &IoUring, slot: Slot, memory: libc::iovec) -> io::Result<()> {
    // SAFETY: the memory is a live region (or nothing). The kernel itself holds the pages until
    // they are unregistered. It writes to them only for entries that name this slot, and their
    // operations own the region.
    unsafe {
        ring.submitter()
            .register_buffers_update(slot.0, &[memory], None)
    }
}

#[cfg(test)]
mod tests {
    use common::buf::BufPool;

    use super::*;

    fn ring() -> (IoUring, Registered) {
        let ring = IoUring::new(8).unwrap();
        let registered = Registered::new(&ring);
        assert!(registered.files.is_some() && registered.regions.is_some());
        (ring, registered)
    }

    #[test]
    fn a_closed_file_is_unregistered_after_its_last_use() {
        let (ring, mut registered) = ring();
        let file = Arc::new(OpenFile::new(tempfile::tempfile().unwrap()));
        let slot = registered.take_file(&ring, &file);
        assert!(slot.is_some());
        assert_eq!(registered.take_file(&ring, &file), slot);
        drop(file);
        registered.done(&ring, slot, None);
        registered.release_files(&ring);
        assert_eq!(registered.files.as_ref().unwrap().by_key.len(), 1);
        registered.done(&ring, slot, None);
        assert!(registered.files.as_ref().unwrap().by_key.is_empty());
    }

    #[test]
    fn files_that_do_not_fit_replace_no_others() {
        let (ring, mut registered) = ring();
        let file = || Arc::new(OpenFile::new(tempfile::tempfile().unwrap()));
        let used = file();
        let slot = registered.take_file(&ring, &used);
        for _ in 1..FILES_MAX {
            let other = file();
            let taken = registered.take_file(&ring, &other);
            assert!(taken.is_some() && taken != slot);
            // The file is closed while it is registered, like a file that was evicted without a
            // later release.
            registered.files.as_mut().unwrap().give_back(taken.unwrap());
        }
        assert_eq!(registered.take_file(&ring, &file()), None);
        assert_eq!(registered.take_file(&ring, &used), slot);
    }

    #[test]
    fn a_region_is_registered_after_several_uses_until_it_is_freed() {
        let (ring, mut registered) = ring();
        let pool = BufPool::new(0);
        let buf = pool.allocate(8192);
        for _ in 1..USES_BEFORE {
            assert_eq!(registered.take_region(&ring, &buf.region()), None);
        }
        let slot = registered.take_region(&ring, &buf.region());
        assert!(slot.is_some());
        assert_eq!(registered.regions.as_ref().unwrap().bytes, 8192);
        drop(buf);
        registered.release_regions(&ring);
        assert_eq!(registered.regions.as_ref().unwrap().bytes, 8192);
        registered.done(&ring, None, slot);
        drop(pool.allocate(4096));
        registered.release_regions(&ring);
        assert_eq!(registered.regions.as_ref().unwrap().bytes, 0);
    }

    #[test]
    fn regions_in_steady_use_keep_their_slots() {
        let (ring, mut registered) = ring();
        let pool = BufPool::new(0);
        let regions: Vec<_> = (0..9).map(|_| pool.allocate(REGION_BYTES_MAX)).collect();
        let mut take = |index: usize| {
            let mut slot = None;
            for _ in 0..USES_BEFORE {
                slot = registered.take_region(&ring, &regions[index].region());
                registered.done(&ring, None, slot);
            }
            slot
        };
        let slots: Vec<_> = (0..8).map(&mut take).collect();
        assert!(slots.iter().all(Option::is_some));
        assert_eq!(take(8), None);
        assert_eq!(take(0), slots[0]);
        for _ in 0..IDLE_OPERATIONS / u64::from(USES_BEFORE) + 1 {
            take(0);
        }
        assert!(take(8).is_some());
        assert_eq!(take(0), slots[0]);
    }
}
