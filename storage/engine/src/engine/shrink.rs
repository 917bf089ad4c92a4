//! Makes the free slots of a full disk usable for chunks of any size (protocol E12).
//!
//! When the file system has no space for a slot, a pass moves the chunks out of the ends of some
//! group files, as compaction does, and cuts these files. The update that needs the space waits for
//! that. A disk that is not full copies nothing for this purpose.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use common::{collect::CollectTree as _, env::Instant, sync::Mutex};
use tokio::sync::watch;

use super::{
    Inner,
    compact::{Next, SLOT_BYTES_MAX},
};
use crate::{
    allocator::Tails,
    chunk_meta::Version,
    error::EngineError,
    group::{GroupId, SizeClass},
    slots::{Purpose, Slot},
    stored::ChunkKey,
};

/// The space that one pass gains. It examines all records, so it must not be much less.
const PASS_BYTES: u64 = 256 << 20;
/// How long an update waits for space before it is refused.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// How long a group is skipped whose last chunk could not be moved.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The state that updates share with the background task.
#[derive(Debug, Default)]
pub(crate) struct Shrinking {
    is_wanted: AtomicBool,
    /// Gets a value at the end of each pass: whether it had any tails.
    ended: watch::Sender<bool>,
    pass: Mutex<Option<Pass>>,
    /// Groups that are not tried again before the given time.
    paused: Mutex<BTreeMap<GroupId, Instant>>,
}

/// A pass over all records.
#[derive(Debug)]
struct Pass {
    tails: Tails,
    /// The last chunk that was examined.
    after: Option<ChunkKey>,
}

impl Inner {
    /// Allocates a slot for an update. Waits if free slots of other sizes have its space.
    pub(crate) async fn allocate(
        &self,
        class: SizeClass,
        purpose: Purpose,
    ) -> Result<Arc<Slot>, EngineError> {
        match self.slots.allocate(class, purpose).await {
            // In a box, because all other updates would need the memory.
            Err(EngineError::NoSpace { .. }) => {
                Box::pin(self.allocate_after_shrinking(class, purpose)).await
            }
            result => result,
        }
    }

    async fn allocate_after_shrinking(
        &self,
        class: SizeClass,
        purpose: Purpose,
    ) -> Result<Arc<Slot>, EngineError> {
        let (deadline, mut ended) = (self.env.now() + WAIT_MAX, self.shrinking.ended.subscribe());
        loop {
            let has_shrunk = self.shrink_for(class, purpose).await
                && self.env.timeout_at(deadline, ended.changed()).await.is_ok()
                && *ended.borrow();
            match self.slots.allocate(class, purpose).await {
                Err(EngineError::NoSpace { .. }) if has_shrunk && self.env.now() < deadline => {}
                result => return result,
            }
        }
    }

    /// Asks for a pass if that can make space for such a slot. Returns whether it has.
    pub(super) async fn shrink_for(&self, class: SizeClass, purpose: Purpose) -> bool {
        let helps = self.slots.would_fit_after_shrinking(class, purpose).await;
        if helps {
            self.shrinking.is_wanted.store(true, Ordering::Relaxed);
            self.wake.notify_one();
        }
        helps
    }

    /// Performs one step of a pass, or less if `interrupted` returns true. Returns whether the pass
    /// has further steps.
    pub(super) async fn shrink(&self, interrupted: impl Fn() -> bool) -> Result<bool, EngineError> {
        let Some(mut pass) = self.current_shrinking() else {
            return Ok(false);
        };
        let (mut copied_bytes, mut ended) = (0, pass.tails.is_empty());
        while copied_bytes < SLOT_BYTES_MAX && !ended && !interrupted() {
            match self.next_movable(&mut pass.after, &|it| pass.tails.contains(it)) {
                Next::Movable(key, version) => {
                    copied_bytes += self.move_before(key, &version, &pass.tails).await?
                }
                Next::Continue => tokio::task::yield_now().await,
                Next::End => ended = true,
            }
        }
        // The old slots become free when the moves are durable.
        self.committer.flush().wait(&self.health).await?;
        if !ended {
            *self.shrinking.pass.lock() = Some(pass);
            return Ok(true);
        }
        for group in pass.tails.groups() {
            if !self.slots.trim(group).await? {
                self.shrinking
                    .paused
                    .lock()
                    .insert(group, self.env.now() + RETRY_DELAY);
            }
        }
        self.shrinking.is_wanted.store(false, Ordering::Relaxed);
        self.shrinking.ended.send_replace(!pass.tails.is_empty());
        Ok(false)
    }

    /// The current pass, or a new one if one is wanted.
    fn current_shrinking(&self) -> Option<Pass> {
        if !self.shrinking.is_wanted.load(Ordering::Relaxed) {
            return None;
        }
        let begun = self.shrinking.pass.lock().take();
        begun.or_else(|| {
            let (now, mut paused) = (self.env.now(), self.shrinking.paused.lock());
            paused.retain(|_, until| *until > now);
            let tails = self
                .slots
                .tails(PASS_BYTES, &paused.keys().copied().collect_tree());
            Some(Pass { tails, after: None })
        })
    }

    /// Moves a chunk out of a tail, or skips it. Returns the number of bytes of its new slot.
    async fn move_before(
        &self,
        key: ChunkKey,
        version: &Arc<Version>,
        tails: &Tails,
    ) -> Result<u64, EngineError> {
        let Some(class) = version.slot().map(|slot| slot.position().group.class) else {
            return Ok(0);
        };
        let mut slot = self.slots.take_before(class, tails);
        if slot.is_none() {
            // The chunks that were just moved count twice until that is durable.
            self.committer.flush().wait(&self.health).await?;
            slot = self.slots.take_before(class, tails);
        }
        let Some(slot) = slot else {
            return Ok(0);
        };
        match self.copy_to(key, version, slot).await {
            Ok(_) | Err(EngineError::NoSpace { .. }) => {}
            Err(error @ (EngineError::ChunkCorrupt { .. } | EngineError::ReadFailed { .. })) => {
                tracing::warn!(%error, "cannot shrink a group completely, because a chunk cannot be read");
            }
            Err(error) => return Err(error),
        }
        Ok(class.slot_bytes().into())
    }
}
