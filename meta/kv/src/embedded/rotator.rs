//! Seals the memtables when they have reached their size, so that fjall's workers write them to
//! disk.
//!
//! fjall can do this itself, but then it sends a message to its workers for every batch, through a
//! queue of 1,000 entries that the workers use as well. While all workers are busy the queue fills
//! up, and they wait for each other forever. (We saw this with fjall 3.1.13 and one worker: the
//! memtable grew without bound.) So we configure fjall without a limit and seal the memtables here.
//! That takes 10 ms or more. Commits wait only for a small part of it, because it runs in a task of
//! its own.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::SeqCst},
};

use tokio::sync::Notify;

use super::{
    OpenStore,
    engine::{Engine, write_failure},
};

/// At this many times its size, the committer seals the memtable itself, because the task cannot
/// keep up.
const OVERSIZE: u64 = 2;

#[derive(Default)]
pub(super) struct RotationState {
    closing: AtomicBool,
    wanted: Notify,
}

impl RotationState {
    /// Called after each batch.
    pub(super) fn written(&self, engine: &Engine) -> Result<(), fjall::Error> {
        let fill = engine.memtable_fill();
        if fill >= OVERSIZE {
            return engine.rotate();
        }
        if fill > 0 {
            self.wanted.notify_one();
        }
        Ok(())
    }

    pub(super) fn close(&self) {
        self.closing.store(true, SeqCst);
        self.wanted.notify_one();
    }
}

/// The background task. It ends after `close` or a failure.
pub(super) async fn run(shared: Arc<OpenStore>) {
    loop {
        shared.rotation.wanted.notified().await;
        if shared.rotation.closing.load(SeqCst) || shared.failure.check().is_err() {
            return;
        }
        let worker = shared.clone();
        let rotate = move || {
            if worker.engine.memtable_fill() > 0 {
                worker.disk_work.run(|| worker.engine.rotate())?;
            }
            Ok(())
        };
        if let Err(error) = shared.env.blocking(rotate).await {
            stop(&shared, &error);
        }
    }
}

/// Stops the store because of an error.
pub(super) fn stop(shared: &OpenStore, error: &fjall::Error) {
    let free_bytes = shared.space.free().free_bytes();
    let reason = write_failure("seal the memtable", error, free_bytes);
    shared.failure.set(reason);
    shared.sync.wake();
}
