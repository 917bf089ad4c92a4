//! The store on the disk of one machine: our own transactions on top of fjall's log-structured
//! merge tree.
//!
//! fjall provides snapshots, atomic batches and a journal. The parts that determine the speed are
//! our own:
//! 1. The committer takes all waiting transactions, checks them with the `resolver`, and writes one
//!    batch (`committer`). Only the owner of its lock writes. Between two batches it takes the
//!    snapshot that all new transactions share (`View`). A snapshot taken without the lock could
//!    contain half a batch, because fjall also publishes sequence numbers when a background flush
//!    ends.
//! 2. One task syncs the journal of a cache, within an interval after a commit or at once when
//!    `sync` is called (`syncer`). All waiting callers share one fdatasync.
//! 3. One task seals memtables that have reached their size (`rotator`).
//!
//! After a failed write or sync the store refuses all further operations (`failure`). What the disk
//! holds then is only known after the store was opened again. fjall does the same, so a restart is
//! necessary in any case. Running out of space would have the same effect. Therefore commits are
//! refused with `Full`, before anything is written, while some space is still free (`space`).

mod committer;
mod config;
mod engine;
mod failure;
mod gaps;
mod journal;
mod open;
mod range_set;
mod record_cache;
mod rotator;
mod space;
mod syncer;
mod trees;

use std::{fmt, path::Path, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use common::{
    data_dir::DataDir,
    env::{Env, Task},
    shutdown::ShutdownSignal,
    sync::Mutex,
};
use tokio::sync::{mpsc, oneshot};

use self::{
    committer::{Committer, DiskWork, Job},
    engine::Engine,
    failure::Failure,
    gaps::Gaps,
    record_cache::RecordCache,
    rotator::RotationState,
    space::Space,
    syncer::SyncState,
};
pub use self::{
    config::{EmbeddedConfig, SyncPolicy},
    open::OpenError,
};
use crate::{
    batch::CommitRequest,
    error::KvError,
    key::{KeyRange, successor},
    optimistic::{Backend, OptimisticTransaction, Snapshot},
    transaction::{CommitVersion, Frozen, Kv, RangeOptions, RangePage, Transaction},
};

/// Range reads of at most this many items run on the calling thread; a cached item takes about
/// 1 us. Longer ones run on a separate thread.
const INLINE_ITEMS_MAX: usize = 128;

/// The store on disk. Call `close`, or drop the store and its transactions, to release the
/// directory.
pub struct EmbeddedKv {
    shared: Arc<OpenStore>,
    ends: Mutex<Option<Ends>>,
}

/// Signals the end of the background tasks.
struct Ends {
    committer: oneshot::Receiver<()>,
    syncer: Task<()>,
    rotator: Task<()>,
}

struct OpenStore {
    env: Env,
    config: EmbeddedConfig,
    /// `None` after the store was closed.
    jobs: Mutex<Option<mpsc::Sender<Job>>>,
    committer: Mutex<Committer>,
    disk_work: DiskWork,
    /// The version that new transactions read.
    view: Mutex<Arc<View>>,
    sync: SyncState,
    rotation: RotationState,
    failure: Failure,
    space: Space,
    cache: RecordCache,
    gaps: Gaps,
    engine: Engine,
    /// The last field, so that the directory stays locked until the engine is dropped.
    dir: DataDir,
}

/// A version of the store that can be read.
struct View {
    snapshot: fjall::Snapshot,
    version: CommitVersion,
}

/// The state of the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EmbeddedStatus {
    /// The last commit.
    pub committed: CommitVersion,
    /// The last commit that is durable.
    pub synced: CommitVersion,
    /// Why the store has stopped, if it has.
    pub failure: Option<String>,
}

impl EmbeddedKv {
    /// Opens the store in `dir`, or creates it if the directory is missing or empty. Must be called
    /// inside a runtime. After `shutdown` every commit is synced at once. The store can be used
    /// until it is closed or dropped.
    ///
    /// # Errors
    /// See `OpenError`.
    pub fn open(
        env: &Env,
        dir: &Path,
        config: EmbeddedConfig,
        shutdown: ShutdownSignal,
    ) -> Result<Arc<Self>, OpenError> {
        let (shared, jobs) = open::open(env, dir, config)?;
        let (done, committer) = oneshot::channel();
        committer::start(env, shared.clone(), jobs, done).map_err(OpenError::Thread)?;
        let syncer = env.spawn("kv-sync", syncer::run(shared.clone(), shutdown));
        let rotator = env.spawn("kv-rotate", rotator::run(shared.clone()));
        let ends = Mutex::new(Some(Ends {
            committer,
            syncer,
            rotator,
        }));
        Ok(Arc::new(Self { shared, ends }))
    }

    /// Whether a store in `dir` is open, or is closed and still has readers.
    pub fn is_open(dir: &Path) -> bool {
        open::is_open(dir)
    }

    /// This store as the cache of a log. It needs `SyncPolicy::Chains`.
    pub fn as_cache(self: &Arc<Self>) -> Arc<dyn crate::logged::Cache> {
        Arc::new(crate::logged::CacheOf {
            store: self.clone(),
            backend: self.shared.clone(),
        })
    }

    /// The state of the store.
    pub fn status(&self) -> EmbeddedStatus {
        let (committed, synced) = self.shared.sync.versions();
        EmbeddedStatus {
            committed,
            synced,
            failure: self.shared.failure.reason(),
        }
    }

    /// Closes the store: waits for commits under way and syncs. The directory is released when the
    /// last transaction is dropped. Later commits fail with `Closed`.
    ///
    /// # Errors
    /// When the last sync fails, or the store has failed before.
    pub async fn close(&self) -> Result<(), KvError> {
        let ends = self.ends.lock().take();
        self.shared.jobs.lock().take();
        if let Some(ends) = ends {
            // An error means that the thread has ended, which is what this waits for.
            let _gone = ends.committer.await.is_err();
            self.shared.sync.close();
            self.shared.rotation.close();
            ends.syncer.join().await;
            ends.rotator.join().await;
        }
        self.shared.failure.check()
    }
}

impl Drop for EmbeddedKv {
    fn drop(&mut self) {
        self.shared.jobs.lock().take();
        self.shared.sync.close();
        self.shared.rotation.close();
    }
}

impl fmt::Debug for EmbeddedKv {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EmbeddedKv")
            .field("dir", &self.shared.dir.path())
            .field("version", &self.shared.view.lock().version)
            .finish()
    }
}

#[async_trait]
impl Kv for EmbeddedKv {
    fn begin(&self) -> Box<dyn Transaction> {
        Box::new(OptimisticTransaction::new(self.shared.clone()))
    }

    async fn sync(&self) -> Result<(), KvError> {
        self.shared.sync.wait(&self.shared.failure).await
    }

    fn freeze(&self) -> Result<Option<Arc<dyn Frozen>>, KvError> {
        Ok(Some(Arc::new(self.shared.snapshot()?)))
    }

    fn is_full(&self) -> bool {
        self.shared.space.free().is_below_reserve()
    }
}

#[async_trait]
impl Frozen for SharedView {
    async fn page(&self, range: &KeyRange) -> Result<RangePage, KvError> {
        Snapshot::page(self, range, RangeOptions::default()).await
    }
}

impl OpenStore {
    /// Reads a page. In a queue, this skips the known gaps, and notes those before and behind the
    /// page.
    fn page(
        &self,
        view: &View,
        range: &KeyRange,
        options: RangeOptions,
    ) -> Result<RangePage, KvError> {
        let read =
            |parts: &[KeyRange]| self.checked(self.engine.page(&view.snapshot, parts, options));
        if options.reverse || !self.gaps.is_in_queue(range) {
            return read(std::slice::from_ref(range)).map(|(page, _)| page);
        }
        let parts = self.gaps.rest(range, view.version);
        let (page, next) = read(&parts)?;
        let end = next.unwrap_or_else(|| range.end.clone());
        let first = page.items.first().map_or(&end, |(key, _)| key);
        let before = KeyRange::new(range.begin.clone(), first.clone());
        let behind = page
            .items
            .last()
            .map(|(key, _)| KeyRange::new(successor(key), end));
        for gap in [before].into_iter().chain(behind) {
            // A read never waits for the committer. The next one will find the gap again.
            if !gap.is_empty()
                && parts.iter().any(|part| part.overlaps(&gap))
                && let Some(committer) = self.committer.try_lock()
                && committer.is_unchanged(&gap, view.version)
            {
                self.gaps.add(gap, view.version);
            }
        }
        Ok(page)
    }

    /// Stops a cache when a read has failed, so that its owner replaces it (protocol NL6).
    fn checked<T>(&self, read: Result<T, KvError>) -> Result<T, KvError> {
        if let (Err(error), SyncPolicy::Chains) = (&read, self.config.sync) {
            self.failure.set(error.to_string());
        }
        read
    }
}

impl Backend for OpenStore {
    type Snapshot = SharedView;
    const IS_REMOTE: bool = false;

    fn snapshot(self: &Arc<Self>) -> Result<SharedView, KvError> {
        self.failure.check()?;
        Ok(SharedView {
            view: self.view.lock().clone(),
            shared: self.clone(),
        })
    }

    async fn commit(
        &self,
        _snapshot: Option<SharedView>,
        request: CommitRequest,
    ) -> Result<CommitVersion, KvError> {
        let jobs = self.jobs.lock().clone().ok_or(KvError::Closed)?;
        let (reply, answer) = oneshot::channel();
        // The store closes only when `jobs` was dropped, so it also waits for a commit on this
        // thread.
        if let Some(job) = committer::commit_here(self, Job { request, reply })
            && jobs.send(job).await.is_err()
        {
            self.failure.check()?;
            return Err(KvError::Closed);
        }
        drop(jobs);
        // Without an answer the committer has panicked while it processed this transaction.
        answer.await.unwrap_or(Err(KvError::CommitUnknown))
    }
}

/// A version of the store that a transaction uses.
struct SharedView {
    view: Arc<View>,
    shared: Arc<OpenStore>,
}

impl Snapshot for SharedView {
    async fn version(&self) -> Result<CommitVersion, KvError> {
        Ok(self.view.version)
    }

    async fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        self.shared.failure.check()?;
        let (shared, view) = (&self.shared, &self.view);
        if shared.engine.is_short_lived(key) {
            return shared.checked(shared.engine.get(&view.snapshot, key));
        }
        if let Some(value) = shared.cache.get(key, view.version) {
            return Ok(value);
        }
        let found = shared.checked(shared.engine.get(&view.snapshot, key))?;
        shared.cache.offer(key, found.as_deref(), view.version);
        Ok(found)
    }

    async fn page(&self, range: &KeyRange, options: RangeOptions) -> Result<RangePage, KvError> {
        self.shared.failure.check()?;
        if options.limit <= INLINE_ITEMS_MAX {
            return self.shared.page(&self.view, range, options);
        }
        let (shared, view, range) = (self.shared.clone(), self.view.clone(), range.clone());
        self.shared
            .env
            .blocking(move || shared.page(&view, &range, options))
            .await
    }
}
