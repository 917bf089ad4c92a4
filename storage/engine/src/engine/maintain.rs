//! The background work of an engine: checkpoints, folding, shrinking, compaction, deleting empty
//! groups, and creating files for the log in advance.
//!
//! All of it runs in one task, so that no two of these run at the same time. The task runs when it
//! is notified and at regular intervals. It ends when the engine is dropped.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use common::{
    env::{Env, Instant, Task},
    panics,
    sync::Mutex,
};

use super::Inner;
use crate::{error::EngineError, health::Health, log::Segment};

/// The number of segments that are folded before a checkpoint frees their files.
const SEGMENTS_AT_ONCE: usize = 4;
/// The interval between two runs without a notification. Needed because nothing notifies the task
/// when a group that could not be compacted can be tried again.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The pause after a pass of folding without progress. While the log is full, it doubles after each
/// further pass without progress.
const PAUSE_MIN: Duration = Duration::from_millis(10);
/// The maximum pause. It limits how much longer updates wait for log space after a chunk can be
/// folded again.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The disk is taken out of service after this many consecutive passes in which the log was full
/// and its data could not be read. Together they take at least a minute.
const STUCK_PASSES_MAX: u32 = 70;

#[derive(Debug)]
pub(super) struct Maintenance {
    stopping: Arc<AtomicBool>,
    wake: Arc<tokio::sync::Notify>,
    task: Mutex<Option<Task<()>>>,
}

impl Maintenance {
    pub(super) fn start(inner: &Arc<Inner>) -> Self {
        let stopping = Arc::new(AtomicBool::new(false));
        let wake = inner.wake.clone();
        let env = inner.env.clone();
        let health = inner.health.clone();
        let engine = Arc::downgrade(inner);
        let work = run(env, engine, health, wake.clone(), stopping.clone());
        let task = inner
            .env
            .spawn("engine-maintenance", panics::contained_task(work));
        Self {
            stopping,
            wake,
            task: Mutex::new(Some(task)),
        }
    }

    /// Stops the task after its current step.
    pub(super) async fn stop(&self) {
        self.stopping.store(true, Ordering::Relaxed);
        self.wake.notify_one();
        let task = self.task.lock().take();
        if let Some(task) = task {
            task.join().await;
        }
    }
}

/// One pass of folding over the segments of the log. Segments that cannot be emptied are skipped
/// and tried again in the next pass.
#[derive(Debug, Default)]
struct FoldingPass {
    /// The last segment that was tried, and the last segment of this pass. Newer segments wait for
    /// the next pass.
    tried: u64,
    end: u64,
    /// Whether blocks were folded or files became free.
    progress: bool,
    /// Whether data could not be read, or not be written to its slot.
    stuck: bool,
    /// The number of consecutive passes before this one that failed for this reason.
    stuck_passes: u32,
    /// The length and the end of the pause after the previous pass.
    pause: Duration,
    paused_until: Option<Instant>,
}

impl FoldingPass {
    /// Selects the segments to fold next from all segments in use.
    fn next(&mut self, mut segments: Vec<Arc<Segment>>) -> Vec<Arc<Segment>> {
        if self.end == 0 {
            self.end = segments.last().map_or(0, |last| last.number);
        }
        segments.retain(|segment| (self.tried + 1..=self.end).contains(&segment.number));
        segments.truncate(SEGMENTS_AT_ONCE);
        self.tried = segments.last().map_or(self.tried, |last| last.number);
        segments
    }

    /// Creates the next pass. It starts after a pause if this one made no progress.
    fn ended(&self, full: bool, now: Instant) -> Self {
        if self.progress {
            return Self::default();
        }
        let pause = if full {
            (self.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX)
        } else {
            PAUSE_MIN
        };
        Self {
            // Do not count chunks that are only in use, or pending for a long time: they can be
            // folded later.
            stuck_passes: if full && self.stuck {
                self.stuck_passes + 1
            } else {
                0
            },
            pause,
            paused_until: Some(now + pause),
            ..Self::default()
        }
    }
}

impl Drop for Maintenance {
    fn drop(&mut self) {
        if let Some(task) = self.task.lock().take() {
            task.abort();
        }
    }
}

/// Holds the engine only during one round of work, so that the engine can be dropped in between.
async fn run(
    env: Env,
    engine: Weak<Inner>,
    health: Arc<Health>,
    wake: Arc<tokio::sync::Notify>,
    stopping: Arc<AtomicBool>,
) {
    // Otherwise the disk would appear healthy but never free any space.
    let _guard = health.fail_on_panic("the maintenance task of the disk panicked");
    let mut pass = FoldingPass::default();
    loop {
        // A notification and a timeout have the same effect.
        let _woken = env.timeout(CHECK_INTERVAL, wake.notified()).await;
        let Some(inner) = engine.upgrade() else {
            return;
        };
        if stopping.load(Ordering::Relaxed) {
            return;
        }
        if let Err(error) = inner.maintain(&mut pass, &stopping).await {
            if inner.health.check().is_err() {
                return;
            }
            tracing::warn!(%error, "maintenance of a disk continues after an error");
        }
    }
}

impl Inner {
    async fn maintain(
        &self,
        pass: &mut FoldingPass,
        stopping: &AtomicBool,
    ) -> Result<(), EngineError> {
        self.grow_log().await?;
        if self.checkpointer.is_due() {
            self.checkpointer.run(&self.log).await?;
        }
        self.fold_oldest(pass, stopping).await?;
        while self.state.lock().trim(1024) {
            tokio::task::yield_now().await;
        }
        // Folding does not interrupt compaction, because it may be needed all the time.
        let interrupted = || {
            stopping.load(Ordering::Relaxed)
                || self.log.fill().is_full()
                || self.checkpointer.is_due()
        };
        // Updates wait for shrinking, and compaction would fill the tails again.
        if self.shrink(&interrupted).await? || self.compact(&interrupted).await? {
            // There may be more to compact. Check for more urgent work first.
            self.wake.notify_one();
        }
        self.slots.remove_empty_groups(Some(self.env.now())).await;
        Ok(())
    }

    /// Folds until half of the log is free, or for one pass over its segments, so that the other
    /// work can run as well.
    async fn fold_oldest(
        &self,
        pass: &mut FoldingPass,
        stopping: &AtomicBool,
    ) -> Result<(), EngineError> {
        if pass
            .paused_until
            .is_some_and(|until| until > self.env.now())
        {
            // Operations that need no log space continue during the pause and refill freed
            // segments. A checkpoint frees these again.
            if self.log.fill().is_full() {
                self.checkpointer.run(&self.log).await?;
            }
            return Ok(());
        }
        while self.log.fill().needs_folding() && !stopping.load(Ordering::Relaxed) {
            let segments = pass.next(self.log.oldest());
            if segments.is_empty() {
                return self.end_pass(pass);
            }
            let folded = self.fold(&segments).await?;
            tracing::debug!(?folded, ?segments, "folded");
            let tried: Vec<Weak<Segment>> = segments.iter().map(Arc::downgrade).collect();
            drop(segments);
            self.checkpointer.run(&self.log).await?;
            self.grow_log().await?;
            self.slots.remove_empty_groups(Some(self.env.now())).await;
            // Do not measure progress by how full the log is: new updates fill the freed space.
            pass.progress |=
                folded.blocks > 0 || tried.iter().any(|segment| segment.strong_count() == 0);
            pass.stuck |= folded.stuck;
        }
        Ok(())
    }

    /// Ends a pass so that the other work can run. If it made progress, the next pass follows at
    /// once.
    fn end_pass(&self, pass: &mut FoldingPass) -> Result<(), EngineError> {
        if pass.progress {
            self.wake.notify_one();
        }
        *pass = pass.ended(self.log.fill().is_full(), self.env.now());
        if pass.stuck_passes > STUCK_PASSES_MAX {
            let reason = "the log is full, and its data can be neither read nor folded";
            return Err(self.health.fail(reason.to_owned()));
        }
        Ok(())
    }

    /// Creates a file for the log before it is needed.
    async fn grow_log(&self) -> Result<(), EngineError> {
        let grown = self.log.grow_ahead().await;
        grown.map_err(|error| self.health.fail(format!("cannot grow the log: {error}")))?;
        self.slots
            .set_reserve(self.reserve_bytes + self.log.unallocated_bytes());
        Ok(())
    }
}
