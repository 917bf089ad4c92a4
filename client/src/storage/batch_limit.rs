//! Limits what one call has under way.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::storage::PARTS_MAX;
use discovery::gather::{BYTES_MAX, ENTRIES_MAX};

/// As many entries as `PARTS_MAX` requests hold: many small ones, or a few large ones.
pub(super) const LOAD_MAX: usize = PARTS_MAX * ENTRIES_MAX;

/// How much of `LOAD_MAX` an entry with so many bytes takes.
pub(super) fn load_of(bytes: usize) -> usize {
    (bytes.min(BYTES_MAX) * ENTRIES_MAX)
        .div_ceil(BYTES_MAX)
        .max(1)
}

/// Permits for `LOAD_MAX`. Clones share their permits.
#[derive(Clone, Debug)]
pub(super) struct BatchLimit(Arc<Semaphore>);

impl Default for BatchLimit {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(LOAD_MAX)))
    }
}

impl BatchLimit {
    /// Waits for the permit of an entry. It is held while the entry is under way, but not during
    /// pauses. A call of a single entry needs no permit.
    pub(super) async fn pass(limit: Option<&Self>, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let Self(permits) = limit?;
        let weight = u32::try_from(load_of(bytes)).unwrap_or(u32::MAX);
        if let Ok(permit) = permits.clone().try_acquire_many_owned(weight) {
            return Some(permit);
        }
        // The semaphore is never closed. If it were, this entry would not be counted.
        permits.clone().acquire_many_owned(weight).await.ok()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn many_small_entries_or_a_few_large_ones_pass() {
        let count = |bytes| {
            let limit = BatchLimit::default();
            let mut permits = Vec::new();
            while let Some(permit) = BatchLimit::pass(Some(&limit), bytes).now_or_never() {
                permits.push(permit);
            }
            permits.len()
        };
        assert_eq!(count(0), PARTS_MAX * ENTRIES_MAX);
        assert_eq!(count(4096), PARTS_MAX * ENTRIES_MAX);
        assert_eq!(count(BYTES_MAX), PARTS_MAX);
        assert_eq!(count(usize::MAX / ENTRIES_MAX), PARTS_MAX);
    }
}
