//! A store whose commits are entries of a replicated log. A local store is its cache
//! (protocol NL2).
//!
//! The owner of the log drives it. It takes a `Batch` of commits, appends the entry, and only then
//! lets the cache apply it. So **the cache is never ahead of the log.** Each write to the cache
//! also stores the position in the log, so no entry is applied twice.

mod entry;

use std::{fmt, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use common::{
    env::{Env, Instant, Mistake},
    sync::Mutex,
};
use tokio::sync::{mpsc, oneshot};

pub use self::entry::entry_of_records;
use crate::{
    batch::CommitRequest,
    error::KvError,
    key::KeyRange,
    metrics,
    optimistic::{Backend, OptimisticTransaction, Snapshot},
    transaction::{CommitVersion, Frozen, Kv, RangeOptions, RangePage, Transaction},
    versionstamp::Versionstamp,
    write_buffer::WriteBuffer,
};

/// The key of the position. It is beyond the keys of users, so backups and images do not have it.
const POSITION: &[u8] = b"\xff/position";
/// The length of the queue of commits.
const JOBS_MAX: usize = 1024;
/// A batch of this size gets no further transactions.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// The record with which a client gets a term is not larger.
const TINY_BYTES: usize = 80;

/// A local store that can be the cache of a log.
pub(crate) trait Cacheable: Backend {
    /// Whether a transaction could commit now.
    fn check(&self, request: &CommitRequest) -> Result<(), KvError>;
}

/// A local store, and its position in the log.
#[async_trait]
pub trait Cache: Send + Sync + 'static {
    /// The store. Commits through it are not logged.
    fn store(&self) -> Arc<dyn Kv>;

    /// Applies entries, and stores the position behind them.
    ///
    /// # Errors
    /// `Corrupt` for bytes that are no entry; the error of the store.
    async fn apply(&self, entries: &[Bytes], position: &[u8]) -> Result<(), KvError>;

    /// Lets `kv` use this store until the result is dropped.
    fn serve(&self, kv: &Arc<LoggedKv>) -> Commits;
}

/// The position that was stored last in a version of a cache.
///
/// # Errors
/// The error of the store.
pub async fn position(version: &dyn Frozen) -> Result<Option<Bytes>, KvError> {
    let page = version.page(&KeyRange::single(POSITION)).await?;
    Ok(page.items.into_iter().next().map(|(_, value)| value))
}

pub(crate) struct CacheOf<B> {
    pub(crate) store: Arc<dyn Kv>,
    pub(crate) backend: Arc<B>,
}

#[async_trait]
impl<B: Cacheable> Cache for CacheOf<B> {
    fn store(&self) -> Arc<dyn Kv> {
        self.store.clone()
    }

    async fn apply(&self, entries: &[Bytes], position: &[u8]) -> Result<(), KvError> {
        let mut writes = WriteBuffer::default();
        entries
            .iter()
            .try_for_each(|it| entry::decode(it, &mut writes))?;
        write(&*self.backend, writes, position).await.map(drop)
    }

    fn serve(&self, kv: &Arc<LoggedKv>) -> Commits {
        let (sender, jobs) = mpsc::channel(JOBS_MAX);
        let served = Arc::new(Served {
            env: kv.env.clone(),
            store: self.store.clone(),
            backend: self.backend.clone(),
            jobs: sender,
            valid_until: Mutex::new(kv.env.now()),
        });
        *kv.served.lock() = Some(served.clone());
        Commits {
            kv: kv.clone(),
            served,
            jobs,
        }
    }
}

async fn write<B: Backend>(
    backend: &B,
    mut writes: WriteBuffer,
    position: &[u8],
) -> Result<CommitVersion, KvError> {
    writes.set(POSITION, position);
    backend
        .commit(
            None,
            CommitRequest {
                writes,
                ..CommitRequest::default()
            },
        )
        .await
}

type Reply = oneshot::Sender<Result<CommitVersion, KvError>>;

/// A cache while this process writes the log.
struct Served<B> {
    env: Env,
    store: Arc<dyn Kv>,
    backend: Arc<B>,
    jobs: mpsc::Sender<(CommitRequest, Reply)>,
    /// No other process writes the log before this time.
    valid_until: Mutex<Instant>,
}

/// `Served` for any kind of store.
#[async_trait]
trait AnyServed: Send + Sync {
    fn begin(self: Arc<Self>) -> Box<dyn Transaction>;
    fn store(&self) -> &dyn Kv;
    fn valid_until(&self) -> &Mutex<Instant>;
    fn check_valid(&self) -> Result<(), KvError>;
    fn check(&self, request: &CommitRequest) -> Result<(), KvError>;
    async fn version(&self) -> Result<CommitVersion, KvError>;
    async fn write(&self, writes: WriteBuffer, position: &[u8]) -> Result<CommitVersion, KvError>;
}

#[async_trait]
impl<B: Cacheable> AnyServed for Served<B> {
    fn begin(self: Arc<Self>) -> Box<dyn Transaction> {
        Box::new(OptimisticTransaction::new(self))
    }

    fn store(&self) -> &dyn Kv {
        &*self.store
    }

    fn valid_until(&self) -> &Mutex<Instant> {
        &self.valid_until
    }

    fn check_valid(&self) -> Result<(), KvError> {
        if self.jobs.is_closed() {
            return Err(KvError::Closed);
        }
        if self.env.now() < *self.valid_until.lock()
            || self.env.makes_mistake(Mistake::ReadWithoutLog)
        {
            return Ok(());
        }
        Err(KvError::Unavailable {
            reason: "the chain of its log accepts no writes".to_owned(),
        })
    }

    fn check(&self, request: &CommitRequest) -> Result<(), KvError> {
        self.backend.check(request)
    }

    async fn version(&self) -> Result<CommitVersion, KvError> {
        self.backend.snapshot()?.version().await
    }

    async fn write(&self, writes: WriteBuffer, position: &[u8]) -> Result<CommitVersion, KvError> {
        write(&*self.backend, writes, position).await
    }
}

impl<B: Cacheable> Backend for Served<B> {
    type Snapshot = B::Snapshot;
    const IS_REMOTE: bool = false;

    fn snapshot(self: &Arc<Self>) -> Result<B::Snapshot, KvError> {
        let snapshot = self.backend.snapshot()?;
        // Afterwards, because the process may pause in between.
        self.check_valid().map(|()| snapshot)
    }

    async fn commit(
        &self,
        _: Option<B::Snapshot>,
        request: CommitRequest,
    ) -> Result<CommitVersion, KvError> {
        let (reply, answer) = oneshot::channel();
        self.jobs
            .send((request, reply))
            .await
            .map_err(|_| KvError::Closed)?;
        answer.await.unwrap_or(Err(KvError::CommitUnknown))
    }
}

/// The store for transactions. While no cache is served, they fail with `Closed`.
pub struct LoggedKv {
    env: Env,
    served: Mutex<Option<Arc<dyn AnyServed>>>,
    /// See `set_short_until`.
    short_until: Mutex<Option<Instant>>,
}

impl LoggedKv {
    /// A store without a cache.
    pub fn new(env: &Env) -> Arc<Self> {
        Arc::new(Self {
            env: env.clone(),
            served: Mutex::default(),
            short_until: Mutex::default(),
        })
    }

    /// Until this time, the log has little space. Only commits that remove something, and tiny
    /// ones, are accepted.
    pub fn set_short_until(&self, until: Instant) {
        let mut short = self.short_until.lock();
        *short = (*short).max(Some(until));
    }

    fn served(&self) -> Option<Arc<dyn AnyServed>> {
        self.served.lock().clone()
    }
}

impl fmt::Debug for LoggedKv {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LoggedKv(serves: {})", self.served().is_some())
    }
}

#[async_trait]
impl Kv for LoggedKv {
    fn begin(&self) -> Box<dyn Transaction> {
        match self.served() {
            Some(served) => served.begin(),
            None => Box::new(OptimisticTransaction::new(Arc::new(NoCache))),
        }
    }

    /// Every commit is durable already.
    async fn sync(&self) -> Result<(), KvError> {
        Ok(())
    }

    fn freeze(&self) -> Result<Option<Arc<dyn Frozen>>, KvError> {
        let served = self.served().ok_or(KvError::Closed)?;
        let frozen = served.store().freeze()?;
        served.check_valid().map(|()| frozen)
    }

    fn is_short(&self) -> bool {
        self.short_until
            .lock()
            .is_some_and(|until| self.env.now() < until)
    }

    fn is_full(&self) -> bool {
        self.served().is_some_and(|served| served.store().is_full())
    }
}

struct NoCache;

impl Backend for NoCache {
    type Snapshot = Self;
    const IS_REMOTE: bool = false;

    fn snapshot(self: &Arc<Self>) -> Result<Self, KvError> {
        Err(KvError::Closed)
    }

    async fn commit(&self, _: Option<Self>, _: CommitRequest) -> Result<CommitVersion, KvError> {
        Err(KvError::Closed)
    }
}

impl Snapshot for NoCache {
    async fn version(&self) -> Result<CommitVersion, KvError> {
        Err(KvError::Closed)
    }

    async fn get(&self, _: &[u8]) -> Result<Option<Bytes>, KvError> {
        Err(KvError::Closed)
    }

    async fn page(&self, _: &KeyRange, _: RangeOptions) -> Result<RangePage, KvError> {
        Err(KvError::Closed)
    }
}

/// The transactions that wait for the log.
pub struct Commits {
    kv: Arc<LoggedKv>,
    served: Arc<dyn AnyServed>,
    jobs: mpsc::Receiver<(CommitRequest, Reply)>,
}

/// Transactions that commit together. If this is dropped, they get `CommitUnknown`.
#[derive(Debug, Default)]
pub struct Batch {
    writes: WriteBuffer,
    replies: Vec<Reply>,
}

impl Batch {
    /// What has to be logged. It is empty if nothing changes.
    pub fn entry(&self) -> Vec<u8> {
        entry::encode(&self.writes)
    }

    /// Whether a transaction waits for it.
    pub fn is_awaited(&self) -> bool {
        !self.replies.is_empty()
    }
}

impl Commits {
    /// Allows reads until this time.
    pub fn set_valid_until(&self, until: Instant) {
        *self.served.valid_until().lock() = until;
    }

    /// Waits for transactions that can commit. The previous batch must be applied. Nothing is lost
    /// if the future is dropped.
    pub async fn next(&mut self) -> Batch {
        let mut batch = Batch::default();
        while batch.writes.bytes() < BATCH_BYTES_MAX {
            let job = if batch.is_awaited() {
                self.jobs.try_recv().ok()
            } else {
                self.jobs.recv().await
            };
            let Some((mut request, reply)) = job else {
                break;
            };
            match self.admit(&batch, &mut request).await {
                Ok(()) if batch.is_awaited() => batch.writes.append(&request.writes),
                Ok(()) => batch.writes = request.writes,
                Err(error) => {
                    metrics::count_refusal(&error);
                    let _is_gone = reply.send(Err(error)).is_err();
                    continue;
                }
            }
            batch.replies.push(reply);
        }
        batch
    }

    async fn admit(&self, batch: &Batch, request: &mut CommitRequest) -> Result<(), KvError> {
        self.served.check(request)?;
        if self.kv.is_short() && request.writes.bytes() > TINY_BYTES && !request.writes.removes() {
            return Err(KvError::Full);
        }
        if request
            .reads
            .iter()
            .any(|range| batch.writes.conflicts_with(range))
        {
            return Err(KvError::Conflict);
        }
        if !request.writes.stamped().is_empty() {
            // Other caches have other versions, so the log gets the complete keys.
            let version = CommitVersion(self.served.version().await?.0 + 1);
            request.writes.fill_stamps(Versionstamp::new(version, 0));
        }
        Ok(())
    }

    /// Applies a batch whose entry is in the log before `position`, and answers its transactions.
    ///
    /// # Errors
    /// The error of the cache. It lacks the batch then, and must not be served any longer.
    pub async fn apply(&self, batch: Batch, position: &[u8]) -> Result<(), KvError> {
        let version = self.served.write(batch.writes, position).await?;
        if !batch.replies.is_empty() {
            metrics::count_batch(batch.replies.len());
        }
        for reply in batch.replies {
            let _is_gone = reply.send(Ok(version)).is_err();
        }
        Ok(())
    }
}

impl Drop for Commits {
    fn drop(&mut self) {
        self.kv.served.lock().take();
        self.jobs.close();
        while let Ok((_, reply)) = self.jobs.try_recv() {
            let _is_gone = reply.send(Err(KvError::Closed)).is_err();
        }
    }
}

impl fmt::Debug for Commits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Commits({} waiting)", self.jobs.len())
    }
}
