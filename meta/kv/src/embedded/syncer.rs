//! Syncs the journal of a cache: within an interval after a commit, or at once when a caller waits.
//!
//! Three versions describe the state: `synced` <= `committed`, and a caller waits while `wanted` >
//! `synced`. One fdatasync covers all commits before its start, for all waiting callers. The task
//! sleeps while there is nothing to sync.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
};

use common::shutdown::ShutdownSignal;
use tokio::sync::{Notify, watch};

use super::{
    OpenStore,
    engine::{Durability, write_failure},
    failure::Failure,
};
use crate::{error::KvError, metrics, transaction::CommitVersion};

pub(super) struct SyncState {
    committed: AtomicU64,
    wanted: AtomicU64,
    synced: watch::Sender<u64>,
    closing: AtomicBool,
    /// Notified when there is something to sync, or the store is closed.
    dirty: Notify,
    /// Notified when the sync must not wait for the interval.
    urgent: Notify,
}

impl SyncState {
    /// Starts with everything up to `version` synced.
    pub(super) fn new(version: CommitVersion) -> Self {
        Self {
            committed: AtomicU64::new(version.0),
            wanted: AtomicU64::new(0),
            synced: watch::channel(version.0).0,
            closing: AtomicBool::new(false),
            dirty: Notify::new(),
            urgent: Notify::new(),
        }
    }

    /// The committer has written all commits up to `version`. It calls this before it answers the
    /// callers.
    pub(super) fn committed(&self, version: CommitVersion, durability: Durability) {
        self.committed.store(version.0, SeqCst);
        match durability {
            Durability::StableStorage => self.synced(version.0),
            Durability::OperatingSystem => self.dirty.notify_one(),
        }
    }

    /// The last commit, and the last one that was synced.
    pub(super) fn versions(&self) -> (CommitVersion, CommitVersion) {
        let synced = *self.synced.borrow();
        let committed = self.committed.load(SeqCst);
        (CommitVersion(committed), CommitVersion(synced))
    }

    /// Waits until everything committed before the call is synced.
    pub(super) async fn wait(&self, failure: &Failure) -> Result<(), KvError> {
        let target = self.committed.load(SeqCst);
        let mut synced = self.synced.subscribe();
        if *synced.borrow_and_update() < target {
            self.wanted.fetch_max(target, SeqCst);
            self.urgent.notify_one();
        }
        loop {
            failure.check()?;
            if *synced.borrow_and_update() >= target {
                return Ok(());
            }
            if synced.changed().await.is_err() {
                return Err(KvError::Closed);
            }
        }
    }

    /// Makes all waiting callers check for a failure.
    pub(super) fn wake(&self) {
        self.synced.send_modify(|_same| ());
        self.dirty.notify_one();
    }

    /// Syncs the remaining commits and ends the task.
    pub(super) fn close(&self) {
        self.closing.store(true, SeqCst);
        self.dirty.notify_one();
        self.urgent.notify_one();
    }

    fn synced(&self, version: u64) {
        self.synced
            .send_modify(|synced| *synced = version.max(*synced));
    }
}

/// The background task. It ends after `close` or a failure.
pub(super) async fn run(shared: Arc<OpenStore>, mut shutdown: ShutdownSignal) {
    let state = &shared.sync;
    while shared.failure.check().is_ok() {
        let synced = *state.synced.borrow();
        if state.committed.load(SeqCst) <= synced {
            if state.closing.load(SeqCst) {
                return;
            }
            state.dirty.notified().await;
            continue;
        }
        let is_urgent = state.wanted.load(SeqCst) > synced || state.closing.load(SeqCst);
        if !is_urgent && !shutdown.is_triggered() {
            tokio::select! {
                () = shared.env.sleep(shared.config.cache_sync_delay) => {}
                () = state.urgent.notified() => {}
                () = shutdown.wait() => {}
            }
        }
        sync_once(&shared).await;
    }
    state.wake();
}

async fn sync_once(shared: &Arc<OpenStore>) {
    let target = shared.sync.committed.load(SeqCst);
    let begun = shared.env.now();
    let worker = shared.clone();
    let sync = move || {
        worker
            .disk_work
            .run(|| worker.engine.sync(CommitVersion(target)))
    };
    let outcome = shared.env.blocking(sync).await;
    match outcome {
        Ok(()) => {
            metrics::count_sync(shared.env.now().duration_since(begun));
            shared.sync.synced(target);
        }
        Err(error) => {
            let free_bytes = shared.space.free().free_bytes();
            let reason = write_failure("sync the journal", &error, free_bytes);
            shared.failure.set(reason);
        }
    }
}
