//! The memory for data on its way between buckets and chains.

use tokio::sync::{Semaphore, SemaphorePermit};

/// The unit in which memory is reserved.
const UNIT: u64 = 4096;

/// Bounds the bytes that a mover holds in memory.
#[derive(Debug)]
pub(crate) struct Memory {
    free: Semaphore,
    units: u32,
}

impl Memory {
    pub(crate) fn new(bytes: u64) -> Self {
        let units = u32::try_from(bytes / UNIT).unwrap_or(u32::MAX);
        Self {
            free: Semaphore::new(units as usize),
            units,
        }
    }

    /// Waits until there is memory for this many bytes, or all of it is free.
    pub(crate) async fn reserve(&self, bytes: u64) -> Option<SemaphorePermit<'_>> {
        let units = u32::try_from(bytes.div_ceil(UNIT)).unwrap_or(u32::MAX);
        self.free.acquire_many(units.min(self.units)).await.ok()
    }
}
