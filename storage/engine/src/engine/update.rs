//! Updates of chunks: a new version is written to free space, and then becomes the pending version.
//!
//! 1. `Shape` describes what the new content consists of. Pure.
//! 2. `Plan` decides where its bytes go. Pure.
//! 3. `Inner::write_content` writes the bytes there, or keeps them in memory if they go into the
//!    log.
//! 4. `Inner::publish` changes the record in memory and passes it to the committer, which makes it
//!    durable.
//!
//! Each update runs until it has finished, even if its caller is cancelled.
//! Otherwise its slot could become free while the device is still writing to it.

mod content;
mod last_blocks;
mod plan;
mod shape;

use std::{panic::AssertUnwindSafe, pin::pin, sync::Arc};

use common::{
    env::pin_with,
    panics,
    trace::{self, Subject},
};
use futures::FutureExt as _;
use types::{
    chunk::{ChunkId, ChunkMeta},
    id::{InodeId, TargetId},
    rpc::storage::Change,
    stored_namespace::is_log,
    version::{ChainVersion, ChunkVersion},
};

use self::{
    content::{Base, Written},
    shape::Shape,
};
use super::{ChunkKey, Engine, Inner, MEMORY_PERCENT_MAX, NewRecord, UpdateRequest, Updated};
use crate::{
    blocks::{Blocks, checksums::Hashed},
    channels::StoredDone,
    chunk_meta::{Content, Head, Logged, Record, Version},
    committer::{Durability, Urgency},
    error::EngineError,
    log::{LogData, entry::LogEntry},
    stored::StoredHead,
};

pub(super) use self::{content::BUILD_BLOCKS_MAX, last_blocks::LastBlocks};

const PANICKED: &str = "an update of a chunk panicked";

impl Engine {
    /// Applies an update to the committed content and makes the result durable as the pending
    /// version. Replaces an existing pending version.
    ///
    /// # Errors
    /// `NoSpace`, `OutOfRange`, `InvalidRequest`, `PayloadMismatch`, `UnknownTarget`;
    /// `ChunkCorrupt` and `ReadFailed` when old bytes that are part of the new content cannot be
    /// read; `VersionMismatch` when another version was committed during the update; `Failed`.
    /// Except after `Failed`, nothing has changed.
    pub async fn update(&self, request: UpdateRequest) -> Result<Updated, EngineError> {
        self.update_hashed(request, None).await
    }

    /// Like `update`, for a payload whose block checksums the caller already has. They must be the
    /// checksums of the request's payload.
    ///
    /// # Errors
    /// Like `update`.
    pub async fn update_hashed(
        &self,
        request: UpdateRequest,
        hashed: Option<Hashed>,
    ) -> Result<Updated, EngineError> {
        self.inner.health.check()?;
        let inner = self.inner.clone();
        let is_small = matches!(request.change.payload_length(), Some(bytes) if bytes <= inner.small_update_bytes);
        let work = || async move {
            let _guard = inner.health.fail_on_panic(PANICKED);
            inner.update(request, hashed).await
        };
        if !is_small {
            return self.run_to_completion(work).await;
        }
        // A task of its own would cost more than the work (protocol CC6).
        let _step = trace::step("disk", Subject::None);
        let work = pin_with(|| AssertUnwindSafe(panics::contained_task(work())).catch_unwind());
        let result = self.inner.env.finish_anyway("engine-update", work).await;
        result.unwrap_or_else(|_| Err(self.inner.health.fail(PANICKED.to_owned())))
    }

    /// Copies the committed bytes of a chunk to another slot, as compaction does. Returns false
    /// when the chunk has no committed bytes, a version is pending, or no slot is available. The
    /// change becomes durable soon, at the latest with the next `sync`.
    ///
    /// # Errors
    /// `ChunkCorrupt` and `ReadFailed` when the bytes cannot be read, `UnknownTarget`, `Failed`.
    pub async fn relocate(&self, key: ChunkKey) -> Result<bool, EngineError> {
        self.inner.health.check()?;
        let inner = self.inner.clone();
        self.run_to_completion(|| async move {
            let _guard = inner.health.fail_on_panic(PANICKED);
            inner.relocate(key).await
        })
        .await
    }

    /// Runs work on slots in its own task, which continues even if the caller is cancelled.
    async fn run_to_completion<T, F>(&self, work: impl FnOnce() -> F) -> Result<T, EngineError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, EngineError>> + Send + 'static,
    {
        let _step = trace::step("disk", Subject::None);
        let work = pin_with(|| panics::contained_task(work()));
        let task = self.inner.env.spawn("engine-update", work);
        let result = task.join().await;
        result.unwrap_or_else(|| Err(self.inner.health.fail(PANICKED.to_owned())))
    }

    /// Commits the pending version under this chain version. Succeeds when it is already committed.
    /// The commit becomes durable soon, at the latest with the next `sync`.
    ///
    /// # Errors
    /// `VersionMismatch` when this version is neither pending nor committed, `UnknownTarget`,
    /// `Failed`.
    pub async fn commit(
        &self,
        key: ChunkKey,
        update_version: ChunkVersion,
        chain_version: ChainVersion,
    ) -> Result<ChunkMeta, EngineError> {
        self.inner.health.check()?;
        trace::waiting("disk", pin!(self.inner.committer.wait_for_space())).await?;
        let mut state = self.inner.state.lock();
        let record = state.find(key)?.cloned();
        let record = record.unwrap_or_default();
        match (&record.committed, &record.pending) {
            (_, Some(pending)) if pending.head.version == update_version => {
                let head = StoredHead {
                    chain_version,
                    ..pending.head.into()
                };
                let committed = Version {
                    head: head.into(),
                    content: pending.content.as_ref().map(Content::share),
                };
                let record = Record {
                    committed: Some(Arc::new(committed)),
                    pending: None,
                };
                let meta = record.meta(key.chunk);
                let entry = LogEntry::Commit {
                    key: key.into(),
                    version: update_version,
                    chain_version,
                };
                // The commit need not be durable when this returns: the record of the pending
                // version is, and that is enough (W6).
                let mut change = NewRecord::plain(Some(record), &entry);
                let done = StoredDone::of(key.chunk, &head);
                change.channels = state.put_channels(key.target, done);
                drop(self.inner.install(&mut state, key, change, Urgency::Later));
                Ok(meta)
            }
            (Some(committed), _) if committed.head.version == update_version => {
                Ok(record.meta(key.chunk))
            }
            _ => Err(mismatch(key, update_version, Some(&record))),
        }
    }

    /// Discards the pending version, durably. Succeeds when nothing is pending.
    ///
    /// # Errors
    /// `UnknownTarget`, `Failed`.
    pub async fn discard_pending(&self, key: ChunkKey) -> Result<(), EngineError> {
        self.inner.health.check()?;
        let durability = {
            let mut state = self.inner.state.lock();
            match state.find(key)? {
                Some(record) if record.pending.is_some() => {
                    let committed = record.committed.clone();
                    let record = committed.map(|committed| Record {
                        committed: Some(committed),
                        pending: None,
                    });
                    let entry = LogEntry::Discard { key: key.into() };
                    let change = NewRecord::plain(record, &entry);
                    self.inner
                        .install(&mut state, key, change, Urgency::Awaited)
                }
                _ => return Ok(()),
            }
        };
        durability.wait(&self.inner.health).await
    }

    /// Removes a chunk with all its versions, durably. Succeeds when the chunk does not exist.
    ///
    /// # Errors
    /// `UnknownTarget`, `Failed`.
    pub async fn drop_chunk(&self, key: ChunkKey) -> Result<(), EngineError> {
        self.inner.health.check()?;
        let durability = {
            let mut state = self.inner.state.lock();
            if state.find(key)?.is_none() {
                return Ok(());
            }
            self.inner
                .install(&mut state, key, NewRecord::dropped(key), Urgency::Awaited)
        };
        durability.wait(&self.inner.health).await
    }

    /// Drops the records of the removed chunks of a file, without a sync. Returns these chunks.
    ///
    /// # Errors
    /// `UnknownTarget`, `Failed`.
    pub async fn drop_removed(
        &self,
        target: TargetId,
        inode: InodeId,
    ) -> Result<Vec<ChunkId>, EngineError> {
        const PAGE: usize = 256;
        let (mut dropped, mut next) = (Vec::new(), Some(0));
        while let Some(index) = next {
            self.inner.committer.wait_for_space().await?;
            let page = self.list_of_file(target, ChunkId { inode, index }, PAGE)?;
            next = page
                .get(PAGE - 1)
                .and_then(|last| last.id.index.checked_add(1));
            let mut state = self.inner.state.lock();
            for key in page.iter().map(|it| ChunkKey {
                target,
                chunk: it.id,
            }) {
                let newest = state.find(key)?.and_then(|record| record.versions().last());
                if newest.is_some_and(|it| !it.head.exists()) {
                    drop(self.inner.install(
                        &mut state,
                        key,
                        NewRecord::dropped(key),
                        Urgency::Later,
                    ));
                    dropped.push(key.chunk);
                }
            }
        }
        Ok(dropped)
    }
}

impl Inner {
    async fn update(
        &self,
        request: UpdateRequest,
        hashed: Option<Hashed>,
    ) -> Result<Updated, EngineError> {
        self.wait_for_log_space().await?;
        self.committer.wait_for_space().await?;
        loop {
            if let Some(updated) = self.try_update(&request, hashed.as_ref()).await? {
                return Ok(updated);
            }
            // The chunk was moved to another slot during the update. This is rare, so the loop
            // ends.
        }
    }

    /// Returns `None` when the chunk was moved to another slot during the update.
    async fn try_update(
        &self,
        request: &UpdateRequest,
        hashed: Option<&Hashed>,
    ) -> Result<Option<Updated>, EngineError> {
        let base = self.committed(request.key)?;
        let mut shape = Shape::of(base.as_ref().map(|base| &base.head), request)?;
        // A resync must be able to copy what a node of the same size has.
        let is_urgent = matches!(request.change, Change::Replace { .. })
            || types::stored_namespace::owns(request.key.chunk.inode);
        if base.is_none()
            && shape.exists
            && !request.key.chunk.is_needed_to_remove()
            && self.memory_percent() >= if is_urgent { 100 } else { MEMORY_PERCENT_MAX }
        {
            return Err(EngineError::NoMemory);
        }
        let payload = request.payload.as_ref().map(|payload| payload.len());
        shape.hashed = hashed
            .filter(|hashed| payload == Some(hashed.len()))
            .cloned();
        let mut written = self.write(request, base.as_ref(), &shape).await;
        if matches!(written, Err(EngineError::NoSpace { .. })) && !self.committer.is_idle() {
            // Replaced slots become free when their replacements are durable.
            self.committer.flush().wait(&self.health).await?;
            written = self.write(request, base.as_ref(), &shape).await;
        }
        if let Err(EngineError::NoSpace {
            slot_bytes,
            is_evicting,
            ..
        }) = &mut written
        {
            *is_evicting =
                !request.key.chunk.inode.is_cached() && self.state.lock().cached_bytes() > 0;
            self.slots.note_refusal(self.env.now(), *slot_bytes);
        }
        let Some(written) = written? else {
            return Ok(None);
        };
        let updated = Updated {
            length: shape.length,
            checksum: written.checksum,
        };
        let published = self.publish(request, base.as_ref(), &shape, written)?;
        let Some(durability) = published else {
            return Ok(None);
        };
        durability.wait(&self.health).await?;
        Ok(Some(updated))
    }

    fn committed(&self, key: ChunkKey) -> Result<Option<Arc<Version>>, EngineError> {
        let mut state = self.state.lock();
        let record = state.find(key)?;
        Ok(record.and_then(|record| record.committed.clone()))
    }

    /// Returns `None` when the chunk was moved to another slot during the update.
    async fn write(
        &self,
        request: &UpdateRequest,
        base: Option<&Arc<Version>>,
        shape: &Shape,
    ) -> Result<Option<Written>, EngineError> {
        let existing = base.filter(|base| base.content.is_some());
        let source = match existing {
            None => None,
            Some(version) => match self.source(request.key, version).await? {
                Some(source) => Some((version.head.checksum, source)),
                // The version was replaced or moved, and the store no longer has its checksums.
                None => {
                    let current = self.committed(request.key)?;
                    let moved = current.is_some_and(|current| {
                        current.head.is_same(version.head) && !Arc::ptr_eq(&current, version)
                    });
                    let mismatch = || mismatch(request.key, request.update_version, None);
                    return if moved { Ok(None) } else { Err(mismatch()) };
                }
            },
        };
        let base = source.as_ref().map(|(checksum, source)| Base {
            checksum: *checksum,
            source,
        });
        let written = self.write_content(request, base, shape).await?;
        if is_log(request.key.chunk.inode)
            && let Some(bytes) = written.partial_last_block(request, shape)
            && let Some(content) = &written.content
            && let Some(detail) = content.detail()
        {
            self.last_blocks.insert(&detail, bytes);
        }
        Ok(Some(written))
    }

    /// Returns `None` when the chunk was moved to another slot during the update.
    fn publish(
        &self,
        request: &UpdateRequest,
        base: Option<&Arc<Version>>,
        shape: &Shape,
        written: Written,
    ) -> Result<Option<Durability>, EngineError> {
        let key = request.key;
        let head = StoredHead {
            version: request.update_version,
            chain_version: request.chain_version,
            exists: shape.exists,
            length: shape.length,
            checksum: written.checksum,
            tag: request.tag,
            seconds: StoredHead::seconds_of(self.env.wall()),
        };
        let entry = LogEntry::Update {
            key: key.into(),
            head,
            body: written.body,
        };
        let encoded = entry.encode();
        let content = written.content.as_ref();
        let dirty = content.filter(|content| written.in_slot || content.slot.is_beyond_durable());
        let dirty = dirty.map(|content| content.slot.position().group);
        let pending = Arc::new(Version {
            head: head.into(),
            content: written.content,
        });
        let mut state = self.state.lock();
        let current = state.find(key)?;
        let committed = current.and_then(|record| record.committed.clone());
        match Applies::of(committed.as_deref(), base.map(|base| &**base)) {
            Applies::Yes => {
                let own = written.payload.as_ref().map(|(data, _)| data);
                drop_folded_blocks(&pending, committed.as_ref(), base, own);
            }
            Applies::Moved => return Ok(None),
            Applies::No => return Err(mismatch(key, request.update_version, current)),
        }
        let record = Record {
            committed,
            pending: Some(pending),
        };
        let change = NewRecord {
            record: Some(record),
            encoded,
            payload: written.payload,
            dirty,
            channels: Vec::new(),
        };
        Ok(Some(self.install(
            &mut state,
            key,
            change,
            Urgency::Awaited,
        )))
    }
}

/// Removes blocks from the overlay of a new version that were folded into the slot since the update
/// began. In the log, the entry of the folding precedes that of the update, so after a replay the
/// new version also has these blocks in the slot. `own` are the blocks that the update itself put
/// into the log.
fn drop_folded_blocks(
    pending: &Version,
    committed: Option<&Arc<Version>>,
    base: Option<&Arc<Version>>,
    own: Option<&Arc<LogData>>,
) {
    if committed.map(Arc::as_ptr) == base.map(Arc::as_ptr) {
        return;
    }
    let detail = |version: &Version| version.content.as_ref()?.detail();
    let (Some(content), Some(made)) = (&pending.content, detail(pending)) else {
        return;
    };
    let still_logged = committed.and_then(|committed| detail(committed));
    let still_logged = still_logged.as_ref().map_or(&[][..], |left| &left.overlay);
    let mut overlay = made.overlay.clone();
    overlay.retain(|(block, logged)| {
        let is_here = |left: &Logged| Arc::ptr_eq(&left.data, &logged.data) && left.at == logged.at;
        let at = still_logged.binary_search_by_key(block, |(block, _)| *block);
        own.is_some_and(|own| Arc::ptr_eq(own, &logged.data))
            || at.is_ok_and(|at| is_here(&still_logged[at].1))
    });
    if overlay.len() < made.overlay.len() {
        let sums = made.sums.clone();
        content.set_detail(Arc::new(Blocks { sums, overlay }));
    }
}

/// Whether an update that was prepared for one version can be applied to the committed version.
enum Applies {
    /// It is the same version in the same slot.
    Yes,
    /// It is the same version, but in another slot.
    Moved,
    No,
}

impl Applies {
    fn of(committed: Option<&Version>, base: Option<&Version>) -> Self {
        match (committed, base) {
            (None, None) => Self::Yes,
            (Some(committed), Some(base)) if committed.is_same(base) => Self::Yes,
            (Some(committed), Some(base)) if committed.head.is_same(base.head) => Self::Moved,
            _ => Self::No,
        }
    }
}

fn mismatch(key: ChunkKey, wanted: ChunkVersion, record: Option<&Record>) -> EngineError {
    let version = |version: &Option<Arc<Version>>| {
        let head: Option<Head> = version.as_ref().map(|version| version.head);
        head.map(|head| head.version)
    };
    EngineError::VersionMismatch {
        chunk: key.chunk,
        wanted,
        committed: record
            .and_then(|record| version(&record.committed))
            .unwrap_or_default(),
        pending: record.and_then(|record| version(&record.pending)),
    }
}

#[cfg(test)]
mod tests {
    use common::{buf::BufPool, env::Env};
    use types::{
        checksum::Checksum,
        chunk::{ChunkId, Update},
        id::{ChainId, InodeId, TargetId},
    };

    use super::*;
    use crate::{
        config::EngineConfig,
        device::mem::{MemDevice, PowerSwitch},
        engine::Change,
        meta_store::mem::MemStore,
    };

    fn write(key: ChunkKey, version: u32, offset: u32, bytes: &[u8]) -> UpdateRequest {
        UpdateRequest {
            key,
            chunk_size: 1 << 20,
            change: Change::Update(Update::Write {
                offset,
                length: u32::try_from(bytes.len()).unwrap(),
            }),
            update_version: ChunkVersion(version),
            chain_version: ChainVersion(1),
            tag: None,
            payload: Some(BufPool::new(0).copy_from(bytes).freeze()),
            payload_checksum: Checksum::of(bytes),
        }
    }

    async fn engine_with_target() -> (Engine, TargetId) {
        let (env, power) = (Env::seeded(1), PowerSwitch::lasting());
        let device = Arc::new(MemDevice::new(&env, power.clone()));
        let (store, pool) = (Arc::new(MemStore::new(power)), BufPool::new(1 << 20));
        let config = EngineConfig {
            log_bytes: 1 << 20,
            preallocate_bytes: 1 << 20,
            ..EngineConfig::default()
        };
        let opened = Engine::open_on(&env, device, store, config, pool).await;
        let (engine, target) = (opened.unwrap(), TargetId(1));
        engine.create_target(target, ChainId(1)).await.unwrap();
        (engine, target)
    }

    #[tokio::test]
    async fn large_updates_wait_for_memory_permits_and_small_ones_do_not() {
        let (engine, target) = engine_with_target().await;
        let key = |index| ChunkKey {
            target,
            chunk: ChunkId {
                inode: InodeId(1),
                index,
            },
        };
        engine
            .update(write(key(0), 1, 0, &[1; 9000]))
            .await
            .unwrap();
        let committed = engine.commit(key(0), ChunkVersion(1), ChainVersion(1));
        committed.await.unwrap();
        let inner = &engine.inner;
        let all = inner
            .build_permits
            .acquire_many(BUILD_BLOCKS_MAX as u32)
            .await
            .unwrap();
        let mut extend = write(key(1), 1, 0, &[]);
        extend.change = Change::Update(Update::Extend { length: 1 << 20 });
        extend.payload = None;
        let mut extending = std::pin::pin!(engine.update(extend));
        assert!(futures::poll!(&mut extending).is_pending());
        engine
            .update(write(key(0), 2, 0, &[2; 4096]))
            .await
            .unwrap();
        assert!(futures::poll!(&mut extending).is_pending());
        drop(all);
        assert_eq!(extending.await.unwrap().length, 1 << 20);
        assert_eq!(inner.build_permits.available_permits(), BUILD_BLOCKS_MAX);
    }

    /// An update that began before blocks were folded is published afterwards.
    #[tokio::test]
    async fn blocks_folded_during_an_update_are_in_the_slot_of_the_new_version() {
        let (engine, target) = engine_with_target().await;
        let chunk = ChunkId {
            inode: InodeId(1),
            index: 0,
        };
        let key = ChunkKey { target, chunk };
        for (version, bytes) in [(1, &[1; 100_000][..]), (2, &[2; 4096])] {
            let request = write(key, version, 0, bytes);
            engine.update(request).await.unwrap();
            let committed = engine.commit(key, ChunkVersion(version), ChainVersion(1));
            committed.await.unwrap();
        }
        let inner = &engine.inner;
        let request = write(key, 3, 5 * 4096, &[3; 4096]);
        let base = inner.committed(key).unwrap();
        let folded = inner.fold(&inner.log.needed()).await.unwrap();
        assert_eq!(folded.blocks, 1);
        let shape = Shape::of(base.as_ref().map(|base| &base.head), &request).unwrap();
        let written = inner.write(&request, base.as_ref(), &shape).await.unwrap();
        let published = inner.publish(&request, base.as_ref(), &shape, written.unwrap());
        let durability = published.unwrap().unwrap();
        durability.wait(&inner.health).await.unwrap();
        let state = inner.state.lock();
        let pending = state.in_use(key).unwrap().pending.as_ref().unwrap();
        let detail = pending.content.as_ref().unwrap().detail();
        let blocks: Vec<u32> = detail
            .unwrap()
            .overlay
            .iter()
            .map(|&(block, _)| block)
            .collect();
        assert_eq!(blocks, [5]);
    }
}
