//! The engine of one disk: its public interface. `update` and `read` handle the bytes.
//!
//! The state in memory is authoritative: `State` contains every record, under one lock that is
//! never held across I/O. The committer writes records in the order in which they change there. An
//! update is visible as pending as soon as its data is written, and it is acknowledged when it is
//! durable in the log.
//!
//! The replica, which uses the engine, serializes the updates of a chunk. If two updates run
//! concurrently nevertheless, the later one becomes the pending version, and neither contains a
//! mixture of both.

mod chain_versions;
mod channels;
mod compact;
mod fold;
mod maintain;
pub(crate) mod read;
mod scrub;
mod shrink;
mod target;
mod update;

use std::{
    collections::BTreeSet,
    path::Path,
    pin::pin,
    sync::{Arc, OnceLock},
    time::Duration,
};

use common::{
    buf::{BufPool, SharedBuf},
    data_dir::{DataDir, DataDirError},
    env::Env,
    sync::Mutex,
};
use futures::future::BoxFuture;
use tokio::sync::{Notify, Semaphore};
use types::{
    checksum::Checksum,
    chunk::{ChunkId, ChunkMeta, MEMORY_PERCENT_MAX, UpdateTag},
    id::{InodeId, TargetId},
    layout::CHUNK_SIZE_MAX,
    rpc::mgmtd::DiskTimes,
    version::{ChainVersion, ChunkVersion},
};

use self::{
    chain_versions::ChainVersions, compact::Compaction, maintain::Maintenance, shrink::Shrinking,
};
use crate::{
    checkpoint::Checkpointer,
    chunk_meta::{Record, RecordKey, RecordValue},
    committer::{Committer, Durability, Entry, Urgency},
    config::EngineConfig,
    device::{self, Device, watched::WatchedDevice},
    error::{EngineError, OpenError},
    group::GroupId,
    health::Health,
    log::{Log, LogData, PayloadPart, entry::LogEntry},
    meta_store::{MetaStore, fjall::FjallStore},
    open::{self, Contradictions},
    slots::SlotPool,
    state::{LAST, State},
};

pub use types::rpc::storage::Change;

pub use self::read::{BatchRead, PlannedRead, Verify};
pub use self::scrub::{ScrubBudget, ScrubDamage, Scrubbed};
pub use crate::{slots::Space, state::CheckReport, stored::ChunkKey};

/// The role that the `VERSION` file of a disk names.
const ROLE: &str = "disk";
/// Increases when a release can no longer read the format of earlier releases.
const FORMAT_VERSION: u32 = 6;

/// The memory for a chunk at rest, with what its page and the allocator waste.
const RECORD_BYTES: u64 = 50;

/// Locks the directory of a disk. Creates it when it is missing or empty. Blocks the thread.
///
/// # Errors
/// See `DataDirError`.
pub fn disk_dir(dir: &Path) -> Result<DataDir, DataDirError> {
    DataDir::open(dir, ROLE, FORMAT_VERSION)
}

/// Locks the directory of an existing disk without changing it. Blocks the thread.
///
/// # Errors
/// See `DataDirError`.
pub fn existing_disk_dir(dir: &Path) -> Result<DataDir, DataDirError> {
    DataDir::open_existing(dir, ROLE, FORMAT_VERSION)
}

/// An update to make durable.
#[derive(Clone, Debug)]
pub struct UpdateRequest {
    /// The chunk.
    pub key: ChunkKey,
    /// The size limit of the chunk.
    pub chunk_size: u32,
    /// The change.
    pub change: Change,
    /// The version that the update creates. The engine does not check it; the replica decides which
    /// version may follow.
    pub update_version: ChunkVersion,
    /// The chain version under which it is made.
    pub chain_version: ChainVersion,
    /// Identifies the update of a client, so that it takes effect exactly once.
    pub tag: Option<UpdateTag>,
    /// The bytes of a write or replacement.
    pub payload: Option<SharedBuf>,
    /// The checksum of the payload. The caller has verified it. The engine compares it again where
    /// this costs nothing.
    pub payload_checksum: Checksum,
}

/// The content after an update.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Updated {
    /// The length of the content in bytes.
    pub length: u32,
    /// The checksum of the content; that of no bytes after a removal.
    pub checksum: Checksum,
}

/// Which version to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadVersion {
    /// The committed version.
    Committed,
    /// The pending version, or the committed version when none is pending.
    Pending,
}

/// A part of one version of a chunk.
#[derive(Clone, Debug)]
pub struct ReadOut {
    /// The verified bytes. There are fewer than requested when the chunk ends earlier.
    pub data: SharedBuf,
    /// The checksum of these bytes.
    pub checksum: Checksum,
    /// The length of the whole chunk in this version.
    pub chunk_length: u32,
    /// The version.
    pub version: ChunkVersion,
}

/// The chunks of one disk. Clones share the same engine. Call `close` before dropping it; otherwise
/// the next opening recovers it as after a crash.
#[derive(Clone)]
pub struct Engine {
    inner: Arc<Inner>,
}

pub(crate) struct Inner {
    pub(crate) env: Env,
    pub(crate) buffers: BufPool,
    pub(crate) health: Arc<Health>,
    pub(crate) watched: Arc<WatchedDevice>,
    pub(crate) committer: Committer,
    pub(crate) checkpointer: Arc<Checkpointer>,
    chain_versions: Arc<ChainVersions>,
    pub(crate) log: Log,
    pub(crate) state: Mutex<State>,
    pub(crate) slots: SlotPool,
    pub(crate) store: Arc<dyn MetaStore>,
    /// How long the record store may take to answer.
    pub(crate) store_limit: Duration,
    /// Updates that change at most this many bytes are written into the log together with their
    /// data.
    pub(crate) small_update_bytes: u32,
    slot_bytes_min: u32,
    /// So many records fit into their memory.
    records_max: u64,
    /// Limits the number of blocks that updates build in memory at the same time.
    build_permits: Semaphore,
    last_blocks: update::LastBlocks,
    /// Notified when there is background work.
    pub(crate) wake: Arc<Notify>,
    /// Bytes of the file system that are reserved for records.
    reserve_bytes: u64,
    pub(crate) compaction: Compaction,
    shrinking: Shrinking,
    maintenance: OnceLock<Maintenance>,
    /// The last field: the directory must remain locked until everything above has been dropped.
    dir: Option<DataDir>,
}

impl std::fmt::Debug for Engine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let dir = self.inner.dir.as_ref().map(DataDir::path);
        f.debug_struct("Engine")
            .field("dir", &dir)
            .finish_non_exhaustive()
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        // Dropping the records frees all slots. The groups must not be deleted as if they were
        // empty.
        self.slots.freeze();
    }
}

impl Engine {
    /// Opens the disk in `dir`. Creates it when the directory is missing or empty.
    ///
    /// # Errors
    /// See `OpenError`.
    pub fn open<'a>(
        env: &'a Env,
        dir: &'a Path,
        config: EngineConfig,
        buffers: BufPool,
    ) -> BoxFuture<'a, Result<Engine, OpenError>> {
        Box::pin(async move {
            let dir = dir.to_owned();
            let data_dir = env.blocking(move || disk_dir(&dir)).await?;
            Self::open_locked(env, data_dir, config, buffers).await
        })
    }

    /// Opens the disk in a directory that `disk_dir` has locked.
    ///
    /// # Errors
    /// See `OpenError`.
    pub fn open_locked<'a>(
        env: &'a Env,
        data_dir: DataDir,
        config: EngineConfig,
        buffers: BufPool,
    ) -> BoxFuture<'a, Result<Engine, OpenError>> {
        Box::pin(async move {
            Self::open_in(env, data_dir, &config, buffers, Contradictions::Refuse).await
        })
    }

    /// Like `open_locked`, with a choice of how contradictions are handled.
    pub(crate) async fn open_in(
        env: &Env,
        data_dir: DataDir,
        config: &EngineConfig,
        buffers: BufPool,
        contradictions: Contradictions,
    ) -> Result<Engine, OpenError> {
        let dir = data_dir.path();
        let store = FjallStore::open(env, dir, config.cache_bytes).await?;
        let device = device::open(env, dir, config).await;
        let device = device.map_err(|source| OpenError::Io {
            action: "open the files of the disk in",
            path: dir.to_owned(),
            source,
        })?;
        Self::build(
            env,
            device,
            Arc::new(store),
            config,
            buffers,
            Some(data_dir),
            contradictions,
        )
        .await
    }

    /// Opens the disk that consists of this device and this record store.
    ///
    /// # Errors
    /// See `OpenError`.
    pub fn open_on<'a>(
        env: &'a Env,
        device: Arc<dyn Device>,
        store: Arc<dyn MetaStore>,
        config: EngineConfig,
        buffers: BufPool,
    ) -> BoxFuture<'a, Result<Engine, OpenError>> {
        Box::pin(async move {
            Self::build(
                env,
                device,
                store,
                &config,
                buffers,
                None,
                Contradictions::Refuse,
            )
            .await
        })
    }

    async fn build(
        env: &Env,
        device: Arc<dyn Device>,
        store: Arc<dyn MetaStore>,
        config: &EngineConfig,
        buffers: BufPool,
        dir: Option<DataDir>,
        contradictions: Contradictions,
    ) -> Result<Engine, OpenError> {
        let wake = Arc::new(Notify::new());
        let opened = open::open(
            env,
            device,
            store.clone(),
            config,
            &buffers,
            &wake,
            contradictions,
        )
        .await?;
        let chain_versions = {
            let (own, store, checkpointer) =
                (env.clone(), store.clone(), opened.checkpointer.clone());
            env.blocking(move || ChainVersions::load(own, &*store, checkpointer))
                .await?
        };
        let committer = Committer::start(
            env,
            opened.log.clone(),
            opened.slots.clone(),
            opened.checkpointer.clone(),
            opened.health.clone(),
        );
        let inner = Arc::new(Inner {
            env: env.clone(),
            buffers,
            health: opened.health,
            watched: opened.watched,
            committer,
            checkpointer: opened.checkpointer,
            chain_versions: Arc::new(chain_versions),
            log: opened.log,
            state: Mutex::new(opened.state),
            slots: opened.slots,
            store,
            store_limit: config.hang_limit(),
            small_update_bytes: config.small_update_bytes,
            slot_bytes_min: config.slot_bytes_min.min(CHUNK_SIZE_MAX),
            records_max: (config.record_bytes / RECORD_BYTES).max(1),
            build_permits: Semaphore::new(update::BUILD_BLOCKS_MAX),
            last_blocks: update::LastBlocks::default(),
            wake,
            reserve_bytes: opened.reserve_bytes,
            compaction: Compaction::default(),
            shrinking: Shrinking::default(),
            maintenance: OnceLock::new(),
            dir,
        });
        let maintenance = Maintenance::start(&inner);
        inner.maintenance.get_or_init(|| maintenance);
        // Work may be left over from before the disk was closed.
        inner.wake.notify_one();
        Ok(Engine { inner })
    }

    /// The metadata of a chunk; `None` when the engine has no record of it.
    ///
    /// # Errors
    /// `UnknownTarget`, `Failed`.
    pub fn get(&self, key: ChunkKey) -> Result<Option<ChunkMeta>, EngineError> {
        self.inner.health.check()?;
        self.inner.state.lock().get(key)
    }

    /// The metadata of the chunks of a target in order, starting at `from`. Includes version floors
    /// and chunks that have only a pending version.
    ///
    /// # Errors
    /// `UnknownTarget`, `Failed`.
    pub fn list(
        &self,
        target: TargetId,
        from: ChunkId,
        limit: usize,
    ) -> Result<Vec<ChunkMeta>, EngineError> {
        self.list_up_to(target, from, limit, LAST)
    }

    /// Like `list`, but only for chunks of the same file as `from`.
    ///
    /// # Errors
    /// `UnknownTarget`, `Failed`.
    pub fn list_of_file(
        &self,
        target: TargetId,
        from: ChunkId,
        limit: usize,
    ) -> Result<Vec<ChunkMeta>, EngineError> {
        self.list_up_to(target, from, limit, ChunkId::all_of(from.inode))
    }

    fn list_up_to(
        &self,
        target: TargetId,
        from: ChunkId,
        limit: usize,
        last: ChunkId,
    ) -> Result<Vec<ChunkMeta>, EngineError> {
        self.inner.health.check()?;
        let state = self.inner.state.lock();
        let chunks = state.target(target)?.chunks.between(from, last).take(limit);
        Ok(chunks.map(|entry| state.meta(target, entry)).collect())
    }

    /// Index and length of the highest committed chunk of a file that has bytes. An empty one says
    /// nothing about the length of the file.
    ///
    /// # Errors
    /// `UnknownTarget`, `Failed`.
    pub fn last_chunk(
        &self,
        target: TargetId,
        inode: InodeId,
    ) -> Result<Option<(u32, u32)>, EngineError> {
        self.inner.health.check()?;
        let state = self.inner.state.lock();
        let chunks = state
            .target(target)?
            .chunks
            .between(ChunkId { inode, index: 0 }, ChunkId::all_of(inode));
        let last = chunks
            .rev()
            .map(|entry| state.meta(target, entry))
            .find(|it| it.length > 0);
        Ok(last.map(|it| (it.id.index, it.length)))
    }

    /// Makes everything that was acknowledged durable, including commits.
    ///
    /// # Errors
    /// `Failed`.
    pub async fn sync(&self) -> Result<(), EngineError> {
        self.inner.health.check()?;
        self.inner.committer.flush().wait(&self.inner.health).await
    }

    /// The space usage of the disk. If half of the memory for records is in use, the capacity is at
    /// most what chunks like the present ones can take with all of it (protocol GW6).
    pub fn space(&self) -> Space {
        let mut space = Space {
            memory_percent: self.inner.memory_percent(),
            ..self.inner.slots.space()
        };
        if space.memory_percent >= 50 {
            let possible = space.used_bytes * MEMORY_PERCENT_MAX
                / space.memory_percent.min(MEMORY_PERCENT_MAX);
            space.capacity_bytes = space.capacity_bytes.min(possible);
        }
        space
    }

    /// The number of records of chunks, including removed ones.
    pub fn records(&self) -> u64 {
        self.inner.state.lock().records
    }

    /// The number of removed chunks that still have a record.
    pub fn floors(&self) -> u64 {
        self.inner.state.lock().floors
    }

    /// The directory of a real disk.
    pub fn dir(&self) -> Option<&DataDir> {
        self.inner.dir.as_ref()
    }

    /// Asks the file system how much space it has left. If it does not say, the last measurement
    /// stays.
    pub async fn measure_space(&self) {
        if let Err(error) = self.inner.slots.measure(self.inner.env.now()).await {
            tracing::debug!(%error, "cannot determine the free space of a disk");
        }
        // Otherwise the disk would be reported as full until the next update arrives.
        for (class, purpose) in self.inner.slots.unmet() {
            self.inner.shrink_for(class, purpose).await;
        }
    }

    /// How long operations of the disk have taken since the last call.
    pub fn times(&self) -> DiskTimes {
        self.inner.watched.times()
    }

    /// The part of the used space that belongs to data sets (protocol DS10).
    pub fn cached_bytes(&self) -> u64 {
        self.inner.state.lock().cached_bytes()
    }

    /// Bytes of the slots that a target uses, without those of data sets; 0 for a target that is
    /// not on this disk.
    pub fn used_by(&self, target: TargetId) -> u64 {
        let state = self.inner.state.lock();
        state
            .targets
            .get(&target)
            .map_or(0, |target| target.used_bytes - target.cached_bytes)
    }

    /// Why the disk is out of service; `None` when it is in service.
    pub fn failure(&self) -> Option<String> {
        self.inner.health.failure()
    }

    /// Takes the disk out of service, as a failed write does.
    pub fn fail(&self, reason: &str) {
        drop(self.inner.health.fail(reason.to_owned()));
    }

    /// Checks the invariants: exactly the slots in use are marked as used, no slot is shared by two
    /// chunks, and lengths fit.
    ///
    /// # Errors
    /// A description of each violation.
    pub fn check(&self) -> Result<CheckReport, Vec<String>> {
        let mut problems = Vec::new();
        let report = self
            .inner
            .state
            .lock()
            .check(&self.inner.slots, &mut problems);
        if problems.is_empty() {
            Ok(report)
        } else {
            Err(problems)
        }
    }

    /// Whether a pool of threads does the I/O instead of io_uring.
    pub fn uses_threads(&self) -> bool {
        self.inner.slots.device().uses_threads()
    }

    /// Collects device operations until the returned guard is dropped, and then submits them
    /// together: submitting eight operations costs as much as submitting one. Hold the guard only
    /// while starting operations, never while waiting for them.
    pub fn hold(&self) -> Held<'_> {
        let device = &**self.inner.slots.device();
        device.hold();
        Held(device)
    }

    /// Makes everything durable and shuts the engine down. Later calls fail.
    pub fn close<'a>(&'a self) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            if let Some(maintenance) = self.inner.maintenance.get() {
                maintenance.stop().await;
            }
            self.inner.committer.close().await;
            // After a checkpoint the next opening has nothing to replay. If it fails, everything is
            // still in the log.
            if let Err(error) = self.inner.checkpointer.run(&self.inner.log).await {
                tracing::warn!(%error, "closing the disk without a final checkpoint");
            }
            self.inner.health.close();
            self.inner.slots.freeze();
            self.inner.slots.device().close().await;
            self.inner.store.close().await;
        })
    }

    /// The slots of the committed and the pending version of a chunk. For tests and tools.
    pub fn positions(&self, key: ChunkKey) -> BTreeSet<crate::Position> {
        let mut state = self.inner.state.lock();
        let record = state.record(key);
        record
            .into_iter()
            .flat_map(Record::slots)
            .map(|slot| slot.position())
            .collect()
    }
}

/// See `Engine::hold`.
#[derive(Debug)]
pub struct Held<'a>(&'a dyn Device);

impl Drop for Held<'_> {
    fn drop(&mut self) {
        self.0.release();
    }
}

/// A change of a record, and its entry in the log.
pub(crate) struct NewRecord {
    pub(crate) record: Option<Record>,
    pub(crate) encoded: Vec<u8>,
    pub(crate) payload: Option<(Arc<LogData>, PayloadPart)>,
    /// The group whose data must be durable before the entry is written.
    pub(crate) dirty: Option<GroupId>,
    /// The records of channels that change together with the chunk.
    pub(crate) channels: Vec<(RecordKey, RecordValue)>,
}

impl NewRecord {
    /// A change that consists only of its log entry.
    pub(crate) fn plain(record: Option<Record>, entry: &LogEntry) -> Self {
        Self {
            record,
            encoded: entry.encode(),
            payload: None,
            dirty: None,
            channels: Vec::new(),
        }
    }

    /// The removal of all that is stored about a chunk.
    pub(crate) fn dropped(key: ChunkKey) -> Self {
        Self::plain(None, &LogEntry::Drop { key: key.into() })
    }
}

impl Inner {
    fn memory_percent(&self) -> u64 {
        self.state.lock().records * 100 / self.records_max
    }

    /// Changes a record in memory and passes the change to the committer. The caller holds the lock
    /// of `state`, so that both see the changes in the same order.
    pub(crate) fn install(
        &self,
        state: &mut State,
        key: ChunkKey,
        change: NewRecord,
        urgency: Urgency,
    ) -> Durability {
        let record = change.record;
        let replaced = state.replace(key, record.clone());
        let mut after = change.channels;
        after.reserve_exact(1);
        after.push((
            RecordKey::Chunk(key),
            record.map_or(RecordValue::Gone, RecordValue::Chunk),
        ));
        let entry = Entry {
            encoded: change.encoded,
            payload: change.payload,
            after,
            dirty: change.dirty,
            replaced,
        };
        self.committer.enqueue(entry, urgency)
    }

    /// Waits until the log has space for more updates.
    async fn wait_for_log_space(&self) -> Result<(), EngineError> {
        /// The maximum time between two checks for free space.
        const CHECK_INTERVAL: Duration = Duration::from_millis(50);
        while self.log.fill().is_full() {
            let mut freed = pin!(self.log.freed());
            // Register before checking, so that no notification is missed.
            freed.as_mut().enable();
            if !self.log.fill().is_full() {
                return Ok(());
            }
            self.health.check()?;
            self.wake.notify_one();
            // The loop checks whether there is space, so the result of the wait does not matter.
            let _freed = self.env.timeout(CHECK_INTERVAL, freed).await;
        }
        Ok(())
    }
}
