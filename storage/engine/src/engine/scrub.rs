//! Scrub (protocol E9): reads the committed version of each chunk and compares it with its
//! checksums. It proceeds in the order of keys, in steps of limited size.
//!
//! A step holds only one version and one buffer at a time, to disturb other operations as little as
//! possible. If the version is replaced during the read, damage in it no longer matters, because it
//! will not be read again. So damage is reported only if the version is still the committed one
//! afterwards.

use std::sync::Arc;

use super::{ChunkKey, Engine, Inner};
use crate::{
    chunk_meta::Version,
    error::EngineError,
    group::{BLOCK_BYTES, block_count},
};

/// The number of blocks in one read.
const PIECE_BLOCKS: u32 = (1 << 20) / BLOCK_BYTES;
/// The maximum number of records per step. Records without bytes are skipped, but looking at them
/// takes time as well.
const RECORDS_MAX: u64 = 4096;

/// Limits the work of one step. A step always verifies at least one chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScrubBudget {
    /// Bytes of the slots of verified chunks.
    pub slot_bytes: u64,
    /// The number of verified chunks with bytes.
    pub chunks: u64,
}

/// A chunk whose stored bytes are damaged or cannot be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScrubDamage {
    /// The chunk.
    pub key: ChunkKey,
    /// `ChunkCorrupt` with the first damaged block, or `ReadFailed`.
    pub error: EngineError,
}

/// The result of one step.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scrubbed {
    /// The number of verified chunks with bytes.
    pub chunks: u64,
    /// The number of bytes in these chunks.
    pub bytes: u64,
    /// Bytes of their slots. Over all chunks, this is about the used space of the disk.
    pub slot_bytes: u64,
    /// The damaged chunks among them.
    pub damages: Vec<ScrubDamage>,
    /// Where the next step continues; `None` after the last chunk.
    pub next: Option<ChunkKey>,
}

impl Engine {
    /// Verifies the chunks after `after`, or from the first chunk on.
    ///
    /// # Errors
    /// `Failed`. The disk is then out of service, and the results of this step are lost.
    pub async fn scrub(
        &self,
        after: Option<ChunkKey>,
        budget: ScrubBudget,
    ) -> Result<Scrubbed, EngineError> {
        let mut scrubbed = Scrubbed::default();
        let mut cursor = after;
        for _ in 0..RECORDS_MAX {
            self.inner.health.check()?;
            let Some((key, version, was_at_rest)) = self.inner.committed_after(cursor) else {
                scrubbed.next = None;
                return Ok(scrubbed);
            };
            cursor = Some(key);
            scrubbed.next = cursor;
            if let Some(version) = &version
                && let Some(content) = &version.content
            {
                scrubbed.chunks += 1;
                scrubbed.bytes += u64::from(version.head.length);
                scrubbed.slot_bytes += u64::from(content.slot.bytes());
                if let Some(error) = self.inner.verify(key, version).await? {
                    scrubbed.damages.push(ScrubDamage { key, error });
                }
            }
            drop(version);
            if was_at_rest {
                // Otherwise a scrub would fill the cache.
                self.inner.state.lock().rest(key);
            }
            let is_spent =
                scrubbed.slot_bytes >= budget.slot_bytes || scrubbed.chunks >= budget.chunks;
            if is_spent && scrubbed.chunks > 0 {
                break;
            }
        }
        Ok(scrubbed)
    }

    /// Verifies the committed bytes of one chunk. Returns the damage, or `None` when there is none
    /// or the chunk has no bytes.
    ///
    /// # Errors
    /// `Failed`.
    pub async fn scrub_chunk(&self, key: ChunkKey) -> Result<Option<EngineError>, EngineError> {
        self.inner.health.check()?;
        match self.inner.committed_of(key) {
            Some(version) => self.inner.verify(key, &version).await,
            None => Ok(None),
        }
    }
}

impl Inner {
    /// The first chunk after `after` with its committed version, and whether it was at rest.
    fn committed_after(
        &self,
        after: Option<ChunkKey>,
    ) -> Option<(ChunkKey, Option<Arc<Version>>, bool)> {
        let mut state = self.state.lock();
        let key = state.after(after)?;
        let was_at_rest = state.in_use(key).is_none();
        Some((key, state.record(key)?.committed.clone(), was_at_rest))
    }

    fn committed_of(&self, key: ChunkKey) -> Option<Arc<Version>> {
        let mut state = self.state.lock();
        state.record(key)?.committed.clone()
    }

    /// Verifies the stored bytes of a version. Damage counts only if the version is still committed
    /// afterwards.
    async fn verify(
        &self,
        key: ChunkKey,
        version: &Arc<Version>,
    ) -> Result<Option<EngineError>, EngineError> {
        match self.read_through(key, version).await {
            Ok(()) => Ok(None),
            Err(error @ (EngineError::ChunkCorrupt { .. } | EngineError::ReadFailed { .. })) => {
                let current = self.committed_of(key);
                let is_current = current.is_some_and(|current| current.is_same(version));
                Ok(is_current.then_some(error))
            }
            Err(error) => Err(error),
        }
    }

    async fn read_through(&self, key: ChunkKey, version: &Arc<Version>) -> Result<(), EngineError> {
        let Some(source) = self.source(key, version).await? else {
            let current = self.committed_of(key);
            let is_current = current.is_some_and(|current| Arc::ptr_eq(&current, version));
            // The checksums of a replaced version may be missing; those of the committed version
            // must exist.
            return match (&version.content, is_current) {
                (Some(_), true) => Err(self.checksums_missing(key)),
                _ => Ok(()),
            };
        };
        let end = block_count(source.length());
        let mut first = 0;
        while first < end {
            let count = PIECE_BLOCKS.min(end - first);
            let buf = self.buffers.allocate((count * BLOCK_BYTES) as usize);
            drop(self.read_blocks(&source, first..first + count, buf).await?);
            first += count;
        }
        Ok(())
    }
}
