//! Limits the memory for checksums of blocks: the recently used ones stay in memory.
//!
//! It contains only committed versions whose checksums are also in the record store, from where
//! they can be loaded again. The oldest are evicted first, even if they are still in use. This
//! costs one read of the store from time to time.

use std::{
    collections::VecDeque,
    sync::{Arc, Weak},
};

use common::sync::Mutex;

use crate::chunk_meta::Version;

/// The memory for an entry besides its checksums.
const ENTRY_BYTES: u64 = 64;

#[derive(Debug)]
pub(crate) struct SumsCache {
    limit_bytes: u64,
    queue: Mutex<Queue>,
}

#[derive(Debug, Default)]
struct Queue {
    versions: VecDeque<(Weak<Version>, u64)>,
    bytes: u64,
}

impl SumsCache {
    pub(crate) fn new(limit_bytes: u64) -> Self {
        Self {
            limit_bytes,
            queue: Mutex::default(),
        }
    }

    /// Adds a version whose checksums are in memory and in the store. May evict others.
    pub(crate) fn note(&self, version: &Arc<Version>) {
        let detail = version
            .content
            .as_ref()
            .and_then(|content| content.detail.load_full());
        let Some(detail) = detail.filter(|detail| detail.overlay.is_empty()) else {
            return;
        };
        let bytes = ENTRY_BYTES + size_of_val(&*detail.sums) as u64;
        let mut queue = self.queue.lock();
        queue.versions.push_back((Arc::downgrade(version), bytes));
        queue.bytes += bytes;
        while queue.bytes > self.limit_bytes
            && let Some((oldest, bytes)) = queue.versions.pop_front()
        {
            queue.bytes -= bytes;
            if let Some(oldest) = oldest.upgrade()
                && let Some(content) = &oldest.content
            {
                content.detail.store(None);
            }
        }
    }
}
