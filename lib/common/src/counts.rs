//! Counts the allocations and the readings of the clock of this process. Times are noisy, and these
//! counts are not, so tests have budgets for them. `/metrics` shows them.

use std::{
    alloc::{GlobalAlloc, Layout},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use crate::sync::thread_number;

/// What is counted.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Count {
    /// Calls of the allocator that return memory.
    Allocations,
    /// Through `Env`. The runtime also reads the clock, whenever a thread goes to sleep.
    ClockReadings,
}

/// Threads count in different cache lines, unless there are more of them than this.
const SHARDS: usize = 256;

#[repr(align(128))]
struct Shard([AtomicU64; 2]);

static COUNTS: [Shard; SHARDS] = [const { Shard([const { AtomicU64::new(0) }; 2]) }; SHARDS];

impl Count {
    /// An atomic addition would take longer than an allocation. Without one, threads that share a
    /// shard can miss a few counts.
    #[inline(always)]
    pub(crate) fn add(self) {
        let count = &COUNTS[thread_number() % SHARDS].0[self as usize];
        count.store(count.load(Relaxed).wrapping_add(1), Relaxed);
    }

    pub(crate) fn total(self) -> u64 {
        let shards = COUNTS.iter();
        shards.map(|it| it.0[self as usize].load(Relaxed)).sum()
    }
}

/// An allocator that counts its calls.
#[derive(Debug)]
pub struct Counting<A>(pub A);

// SAFETY: all calls are passed on unchanged.
unsafe impl<A: GlobalAlloc> GlobalAlloc for Counting<A> {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        Count::Allocations.add();
        // SAFETY: the caller keeps the same rules.
        unsafe { self.0.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        Count::Allocations.add();
        // SAFETY: the same.
        unsafe { self.0.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        Count::Allocations.add();
        // SAFETY: the same.
        unsafe { self.0.realloc(pointer, layout, size) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: the same.
        unsafe { self.0.dealloc(pointer, layout) }
    }
}
