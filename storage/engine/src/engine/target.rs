//! Creates, lists and removes targets. The chunks of a target are removed in pages.

use types::{
    chunk::ChunkId,
    id::{ChainId, TargetId},
    version::ChainVersion,
};

use super::{ChunkKey, Engine, NewRecord};
use crate::{
    chunk_meta::{RecordKey, RecordValue},
    committer::{Entry, Urgency},
    error::EngineError,
    log::entry::LogEntry,
    state::{FIRST, LAST, TargetState},
};

/// The number of chunks that are removed at a time.
const REMOVAL_PAGE: usize = 1024;

impl Engine {
    /// The targets on this disk.
    pub fn targets(&self) -> Vec<TargetId> {
        self.inner.state.lock().targets.keys().copied().collect()
    }

    /// The chain that a target belongs to.
    pub fn chain_of(&self, target: TargetId) -> Option<ChainId> {
        let state = self.inner.state.lock();
        state.targets.get(&target).map(|target| target.chain)
    }

    /// The last version of its chain in which a target has served on this disk; 0 if none is
    /// stored.
    pub fn chain_version(&self, target: TargetId) -> ChainVersion {
        self.inner
            .chain_versions
            .get(target)
            .unwrap_or(ChainVersion(0))
    }

    /// Raises `chain_version`, durably. This works also when the disk is full.
    ///
    /// # Errors
    /// `UnknownTarget`, `Failed`.
    pub async fn store_chain_version(
        &self,
        target: TargetId,
        version: ChainVersion,
    ) -> Result<(), EngineError> {
        self.inner.state.lock().target(target)?;
        self.inner.chain_versions.set(target, Some(version)).await
    }

    /// The number of chunk records of a target, including version floors; 0 for a target that is
    /// not on this disk.
    pub fn chunk_count(&self, target: TargetId) -> u64 {
        let state = self.inner.state.lock();
        state
            .targets
            .get(&target)
            .map_or(0, |target| target.chunks.count())
    }

    /// Creates a target, durably. Succeeds when it already exists for the same chain.
    ///
    /// # Errors
    /// `TargetExists` when it exists for another chain or is being removed, `Failed`.
    pub async fn create_target(&self, target: TargetId, chain: ChainId) -> Result<(), EngineError> {
        self.inner.health.check()?;
        {
            let mut state = self.inner.state.lock();
            match state.targets.get(&target) {
                Some(existing) if existing.chain == chain && !existing.removing => {}
                Some(existing) => {
                    let chain = existing.chain;
                    return Err(EngineError::TargetExists { target, chain });
                }
                None => {
                    state.targets.insert(target, TargetState::new(chain));
                    let entry = LogEntry::Target { target, chain };
                    let after = vec![(RecordKey::Target(target), RecordValue::Target(chain))];
                    self.enqueue_plain(after, &entry);
                }
            }
        }
        self.sync().await
    }

    /// Removes a target and all its chunks. If this is interrupted, the target still exists with
    /// some of its chunks. Call it again in that case.
    ///
    /// # Errors
    /// `UnknownTarget`, `Failed`.
    pub async fn remove_target(&self, target: TargetId) -> Result<(), EngineError> {
        self.inner.health.check()?;
        match self.inner.state.lock().targets.get_mut(&target) {
            Some(state) => state.removing = true,
            None => return Err(EngineError::UnknownTarget { target }),
        }
        self.inner.chain_versions.set(target, None).await?;
        while self.remove_page(target) {
            self.sync().await?;
        }
        {
            let mut state = self.inner.state.lock();
            // The removal of the target includes its channel table, so the log needs no separate
            // entry for it.
            let mut after = state.clear_channels(target);
            state.targets.remove(&target);
            after.push((RecordKey::Target(target), RecordValue::Gone));
            self.enqueue_plain(after, &LogEntry::TargetGone { target });
        }
        self.sync().await
    }

    /// Removes some chunks. Returns false when there were none left.
    fn remove_page(&self, target: TargetId) -> bool {
        let mut state = self.inner.state.lock();
        let page: Vec<ChunkId> = match state.targets.get(&target) {
            Some(target) => target
                .chunks
                .between(FIRST, LAST)
                .take(REMOVAL_PAGE)
                .map(|it| it.id()),
            None => return false,
        }
        .collect();
        for &chunk in &page {
            let key = ChunkKey { target, chunk };
            let change = NewRecord::dropped(key);
            // The sync that follows waits for all of them.
            drop(self.inner.install(&mut state, key, change, Urgency::Later));
        }
        !page.is_empty()
    }

    /// Queues a change that concerns no chunk. The caller holds the lock of `state`.
    pub(super) fn enqueue_plain(&self, after: Vec<(RecordKey, RecordValue)>, entry: &LogEntry) {
        let entry = Entry {
            encoded: entry.encode(),
            payload: None,
            after,
            dirty: None,
            replaced: None,
        };
        // The caller waits with `sync`.
        drop(self.inner.committer.enqueue(entry, Urgency::Later));
    }
}
