//! The part of the slot pool that cuts the ends off group files (protocol E12).
//!
//! Invariant: a file is cut only behind its last slot in use, and while no file grows.

use std::{collections::BTreeSet, sync::Arc};

use super::{Purpose, Slot, SlotPool};
use crate::{
    allocator::{Allocator, Tails},
    error::EngineError,
    group::{GroupId, SizeClass},
};

impl SlotPool {
    /// Whether the file system lacks the space for a slot, and would have it without the free slots
    /// of the groups. Otherwise these stay: if another program has filled the file system, they are
    /// all that updates have.
    pub(crate) async fn would_fit_after_shrinking(
        &self,
        class: SizeClass,
        purpose: Purpose,
    ) -> bool {
        let Ok(available) = self.0.device.available_bytes().await else {
            return false;
        };
        let (limits, allocation) = (&self.0.limits, self.0.allocation.lock());
        let fits = |available| {
            allocation.room(limits, available, purpose) >= allocation.allocator.growth_for(class)
        };
        allocation.allows(limits, class, purpose)
            && !fits(available)
            && fits(available.saturating_add(allocation.allocator.stranded_bytes()))
    }

    /// The allocations for which the file system has had no space lately.
    pub(crate) fn unmet(&self) -> impl Iterator<Item = (SizeClass, Purpose)> + use<> {
        let allocation = self.0.allocation.lock();
        let refused = allocation
            .refused
            .map(|(_, class)| (class, Purpose::NewChunk));
        refused.into_iter().chain(
            allocation
                .overdrawn
                .map(|class| (class, Purpose::NewVersion)),
        )
    }

    /// See `Allocator::tails`.
    pub(crate) fn tails(&self, bytes_max: u64, skipped: &BTreeSet<GroupId>) -> Tails {
        self.0.allocation.lock().allocator.tails(bytes_max, skipped)
    }

    /// Allocates a slot for a chunk that leaves one of the tails. Like `take_outside`, it leaves
    /// the reserve to updates.
    pub(crate) fn take_before(&self, class: SizeClass, tails: &Tails) -> Option<Arc<Slot>> {
        let take = |allocator: &mut Allocator| allocator.take_before(class, tails);
        self.try_take(class, Purpose::NewChunk, take).ok()?
    }

    /// Cuts the free slots off the end of a group. Returns whether there were any.
    pub(crate) async fn trim(&self, group: GroupId) -> Result<bool, EngineError> {
        let _growth = self.0.growth.lock().await;
        let bytes = {
            let mut allocation = self.0.allocation.lock();
            if allocation.frozen {
                return Ok(false);
            }
            allocation.cuts += 1;
            allocation.allocator.trim(group)
        };
        let Some(bytes) = bytes else {
            return Ok(false);
        };
        match self.0.device.truncate(group.into(), bytes).await {
            // An empty group can be deleted at any time.
            Err(error)
                if self
                    .0
                    .allocation
                    .lock()
                    .allocator
                    .file_bytes(group)
                    .is_some() =>
            {
                Err(self.failed(group.class, "cut a group", &error))
            }
            Ok(()) | Err(_) => Ok(true),
        }
    }
}
