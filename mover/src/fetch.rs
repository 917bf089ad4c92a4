//! Fetches chunks from buckets and stores them on their chains (protocol DS5 to DS9).
//!
//! A chunk is fetched once, however many clients wait for it. They get their bytes from memory as
//! soon as the bucket has sent them, before the chunk is stored. Only complete chunks are stored,
//! each as one update. If there is no room, a chunk stays in memory for a moment. `load` asks the
//! bucket, and `prefetch` fetches what programs will probably read next.

mod load;
mod prefetch;

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use client::{Client, Content, Found};
use common::{buf::SharedBuf, env::Instant, sync::Mutex};
use net::Incoming;
use tokio::sync::watch;
use types::{
    capability::Right,
    checksum::Checksum,
    chunk::ChunkId,
    id::ChainId,
    rpc::{
        meta::{GetAttr, InodeRequest},
        mover::{FetchReply, FetchRequest},
    },
    status::{Status, StatusCode},
    user::Identity,
};

use self::prefetch::Prefetch;
use crate::{files::SourceFile, memory::Memory, metrics, refresh::Refresher, uses::Uses};

/// How long a chunk may take to be stored. It stays in memory meanwhile.
const STORE_LIMIT: Duration = Duration::from_secs(30);
/// How long a mover looks whether a chunk is stored already.
const LOOK_LIMIT: Duration = Duration::from_secs(1);
/// So much before a request ends, it is answered, so that the client does not ask another mover for
/// the same.
const ANSWER_EARLIER: Duration = Duration::from_secs(1);
/// How long a chunk without room stays in memory. Clients read it in parts, and the ranks of a job
/// at nearly the same time.
const KEPT: Duration = Duration::from_secs(5);

type Fetched = Result<SharedBuf, Status>;

/// Why a chunk is fetched.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reason {
    /// A program waits for it.
    Read,
    /// A user wants it to be stored.
    Load,
    /// A program may read it soon.
    Ahead,
}

/// A chunk that is being fetched or stored.
#[derive(Clone, Debug)]
struct UnderWay {
    fetched: watch::Receiver<Option<Fetched>>,
    /// Whether the chunk exists in the end.
    stored: watch::Receiver<Option<Result<bool, Status>>>,
    /// A program has asked for it.
    is_read: bool,
}

/// Chunks that have found no room, oldest first.
#[derive(Debug, Default)]
struct Passing {
    chunks: VecDeque<(ChunkId, Instant, SharedBuf)>,
    bytes: u64,
}

impl Passing {
    fn trim(&mut self, now: Instant, bytes_max: u64) {
        while let Some((_, until, data)) = self.chunks.front()
            && (*until <= now || self.bytes > bytes_max)
        {
            self.bytes -= data.len() as u64;
            self.chunks.pop_front();
        }
    }
}

/// The chunks that are on their way from buckets to chains. All clients that need one share its
/// fetch.
#[derive(Debug)]
pub(crate) struct Fetches {
    client: Client,
    lists: Refresher,
    uses: Arc<Uses>,
    chunks: Mutex<BTreeMap<ChunkId, UnderWay>>,
    passing: Mutex<Passing>,
    memory: Memory,
    memory_bytes: u64,
    prefetch: Prefetch,
}

impl Fetches {
    pub(crate) fn new(lists: &Refresher, uses: &Arc<Uses>, memory_bytes: u64) -> Arc<Self> {
        Arc::new(Self {
            client: lists.duty.client.clone(),
            lists: lists.clone(),
            uses: uses.clone(),
            chunks: Mutex::default(),
            passing: Mutex::default(),
            memory: Memory::new(memory_bytes),
            memory_bytes,
            prefetch: Prefetch::new(memory_bytes / 2),
        })
    }

    /// Answers `Fetch`.
    pub(crate) async fn answer(
        self: &Arc<Self>,
        request: FetchRequest,
        incoming: &Incoming,
    ) -> Result<FetchReply, Status> {
        incoming.check_capability(request.capability.as_ref(), request.inode, Right::Read)?;
        let early = incoming.deadline.checked_sub(ANSWER_EARLIER);
        let deadline = early.unwrap_or(incoming.deadline);
        let file = self.lists.files.get(request.inode, deadline).await?;
        let chunk = ChunkId {
            inode: request.inode,
            index: request.index,
        };
        let whole = file.range_of(request.index);
        let start = whole.start + u64::from(request.offset);
        let range = start..start + u64::from(request.length);
        if range.end > whole.end || whole.is_empty() {
            let message = format!(
                "{request:?} lies outside of a file of {} bytes",
                file.length
            );
            return Err(Status::new(StatusCode::InvalidArgument, message));
        }
        if request.length == 0 {
            let under_way = self.begin(&file, chunk, Reason::Load);
            return Ok(FetchReply {
                checksum: Checksum::default(),
                is_stored: self.result(under_way.stored, deadline).await??,
            });
        }
        let passing = self
            .passing
            .lock()
            .chunks
            .iter()
            .rfind(|(id, ..)| *id == chunk)
            .map(|(.., data)| data.clone());
        let data = match passing {
            Some(data) => data,
            None => {
                self.result(self.begin(&file, chunk, Reason::Read).fetched, deadline)
                    .await??
            }
        };
        let offset = request.offset as usize;
        let bytes = data.slice(offset..offset + request.length as usize);
        let checksum = Checksum::of(&bytes);
        incoming.push(request.destination, 0, bytes).await?;
        Ok(FetchReply {
            checksum,
            is_stored: false,
        })
    }

    /// Waits for a result of the task that fetches a chunk.
    async fn result<T: Clone>(
        &self,
        mut result: watch::Receiver<Option<T>>,
        deadline: Instant,
    ) -> Result<T, Status> {
        let waited = result.wait_for(Option::is_some);
        let known = self.client.env.timeout_at(deadline, waited).await;
        // An error means that the task has panicked.
        let known = known.map_err(|_| late())?.map_err(|_| lost())?;
        known.clone().ok_or_else(lost)
    }

    /// The chain of a chunk, if it serves.
    fn chain_of(&self, file: &SourceFile, index: u32) -> Option<ChainId> {
        let map = self.client.routing.current();
        let chain = file.layout.chain_of(&map, index)?;
        chain.head().map(|_| chain.id)
    }

    fn has_space(&self, file: &SourceFile, index: u32) -> bool {
        self.chain_of(file, index)
            .is_some_and(|chain| self.lists.space.has(chain, file.set))
    }

    /// Starts to fetch a chunk, unless this is under way.
    fn begin(self: &Arc<Self>, file: &Arc<SourceFile>, chunk: ChunkId, reason: Reason) -> UnderWay {
        let mut chunks = self.chunks.lock();
        let under_way = chunks
            .entry(chunk)
            .or_insert_with(|| self.start(file, chunk, reason));
        let is_first = reason == Reason::Read && !std::mem::replace(&mut under_way.is_read, true);
        let under_way = under_way.clone();
        metrics::under_way(chunks.len());
        drop(chunks);
        if is_first && self.has_space(file, chunk.index) {
            self.prefetch_after(file, chunk.index);
        }
        under_way
    }

    fn start(self: &Arc<Self>, file: &Arc<SourceFile>, chunk: ChunkId, reason: Reason) -> UnderWay {
        let (fetched, stored) = (watch::Sender::new(None), watch::Sender::new(None));
        let under_way = UnderWay {
            fetched: fetched.subscribe(),
            stored: stored.subscribe(),
            is_read: false,
        };
        let (fetches, file) = (self.clone(), file.clone());
        let _task = self.client.env.spawn("fetch", async move {
            let ended = Ended(&fetches, chunk);
            let run = fetches.run(&file, chunk, reason, &fetched).await;
            // Before the result is known, so that a client that asks again after a failure starts a
            // new attempt.
            drop(ended);
            if fetched.borrow().is_none() {
                fetched.send_replace(Some(Err(run.clone().err().unwrap_or_else(lost))));
            }
            stored.send_replace(Some(run));
        });
        under_way
    }

    /// Fetches and stores a chunk. Returns whether it exists then.
    ///
    /// # Errors
    /// When it could not be fetched.
    async fn run(
        self: &Arc<Self>,
        file: &SourceFile,
        chunk: ChunkId,
        reason: Reason,
        fetched: &watch::Sender<Option<Fetched>>,
    ) -> Result<bool, Status> {
        self.uses.note_use(file.set, &file.key, file.inode);
        let range = file.range_of(chunk.index);
        let _memory = self.memory.reserve(range.end - range.start).await;
        // Another client may have caused this since the first one looked.
        if self.chain_of(file, chunk.index).is_some()
            && let Some(data) = self.read_stored(file, chunk, &range).await
        {
            fetched.send_replace(Some(Ok(data)));
            return Ok(true);
        }
        if reason != Reason::Read && !self.has_space(file, chunk.index) {
            return Ok(false);
        }
        let data = self.load(file, range, reason).await?.freeze();
        fetched.send_replace(Some(Ok(data.clone())));
        let is_stored = self.store(file, chunk, data.clone()).await;
        let is_read = || self.chunks.lock().get(&chunk).is_some_and(|it| it.is_read);
        if !is_stored && (reason != Reason::Load || is_read()) {
            self.keep(chunk, data);
        }
        Ok(is_stored)
    }

    /// Keeps a chunk in memory for a moment.
    fn keep(self: &Arc<Self>, chunk: ChunkId, data: SharedBuf) {
        let (now, bytes_max) = (self.client.env.now(), self.memory_bytes / 4);
        let mut passing = self.passing.lock();
        passing.trim(now, bytes_max.saturating_sub(data.len() as u64));
        passing.bytes += data.len() as u64;
        passing.chunks.push_back((chunk, now + KEPT, data));
        let this = self.clone();
        let _task = self.client.env.spawn("passing", async move {
            this.client.env.sleep(KEPT).await;
            this.passing.lock().trim(this.client.env.now(), u64::MAX);
        });
    }

    /// The content of a chunk that exists. Removes it if it is damaged, so that it is stored again.
    async fn read_stored(
        &self,
        file: &SourceFile,
        chunk: ChunkId,
        range: &Range<u64>,
    ) -> Option<SharedBuf> {
        let until = self.client.env.now() + LOOK_LIMIT;
        let storage = self.client.storage.until(until);
        let buffers = self.client.endpoint.buffers();
        // Most chunks do not exist, so little is read first.
        for length in [1, range.end - range.start] {
            let buf = buffers.allocate(usize::try_from(length).ok()?);
            let read = storage.read(Content::Chunks(file.inode, &file.layout), range.start, buf);
            let (found, buf) = read.await;
            match found {
                Ok(Found::All | Found::Short) => {}
                Ok(Found::NotAll) => return None,
                Err(status) => {
                    if [StatusCode::ChunkCorrupt, StatusCode::ChecksumMismatch]
                        .contains(&status.code)
                    {
                        tracing::warn!(%chunk, %status, "a damaged chunk is fetched again");
                        self.remove(file, chunk).await;
                        let length = range.end - range.start;
                        self.uses.count_stored(file.set, -length.cast_signed());
                    }
                    return None;
                }
            }
            if length == range.end - range.start {
                return Some(buf.freeze());
            }
        }
        None
    }

    /// Stores a complete chunk if there is room. Returns whether it exists then.
    async fn store(&self, file: &SourceFile, chunk: ChunkId, data: SharedBuf) -> bool {
        let storage = self
            .client
            .storage
            .until(self.client.env.now() + STORE_LIMIT);
        let length = data.len() as u64;
        let chain = self.chain_of(file, chunk.index);
        if !chain.is_some_and(|chain| self.lists.space.take(chain, file.set, length)) {
            return false;
        }
        if let Err(status) = storage.store_chunk(&file.layout, chunk, data).await {
            tracing::info!(%chunk, %status, "a chunk that was fetched cannot be stored");
            return false;
        }
        self.uses.count_stored(file.set, length.cast_signed());
        // The file may have been removed meanwhile, and its chunks before this one was stored.
        let (root, request) = (Identity::root(), InodeRequest { inode: file.inode });
        let known = self.client.meta.call::<GetAttr>(&root, &request).await;
        if known.is_err_and(|status| status.code == StatusCode::Stale) {
            self.lists.files.forget(file.inode);
            self.remove(file, chunk).await;
            return false;
        }
        true
    }

    async fn remove(&self, file: &SourceFile, chunk: ChunkId) {
        let until = self.client.env.now() + STORE_LIMIT;
        let storage = self.client.storage.until(until);
        let indices = chunk.index..=chunk.index;
        let removed = storage.remove_chunks(file.inode, &file.layout, indices);
        if let Err(status) = removed.await {
            tracing::info!(%chunk, %status, "cannot remove a chunk");
        }
    }
}

/// Ends the entry of a chunk, also if its task panics.
struct Ended<'a>(&'a Fetches, ChunkId);

impl Drop for Ended<'_> {
    fn drop(&mut self) {
        let mut chunks = self.0.chunks.lock();
        chunks.remove(&self.1);
        metrics::under_way(chunks.len());
    }
}

fn late() -> Status {
    let message = "the bucket has not sent the data in time";
    Status::new(StatusCode::BucketUnavailable, message)
}

/// The task that fetched the chunk has panicked, or has found no room for it before a program
/// asked.
fn lost() -> Status {
    Status::new(StatusCode::BucketUnavailable, "the fetch was interrupted")
}
