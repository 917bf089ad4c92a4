//! Fetches chunks from buckets and stores them on their chains (protocol DS5 to DS9).
//!
//! A chunk is fetched once, however many clients wait for it. They get their bytes from memory as soon as the bucket has sent them, before
//! the chunk is stored. Only complete chunks are stored, each as one update. If there is no room, clients get exactly the bytes that they
//! ask for, and nothing is stored.

use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use client::{Client, Found};
use common::{
    backoff::Backoff,
    buf::{RegisteredBuf, SharedBuf},
    env::Instant,
    sync::Mutex,
};
use net::{Incoming, Router};
use tokio::sync::watch;
use types::{
    capability::Right,
    checksum::Checksum,
    chunk::ChunkId,
    id::ChainId,
    rpc::{
        meta::{GetAttr, InodeRequest},
        mover::{Fetch, FetchReply, FetchRequest},
    },
    status::{Status, StatusCode},
    user::Identity,
};

use crate::{
    bucket::{Failure, Part},
    files::{Files, SourceFile},
    memory::Memory,
    metrics,
    space::Space,
    uses::Uses,
};

/// How long a part of an object is requested again and again. Clients ask again as well.
const FETCH_LIMIT: Duration = Duration::from_secs(45);
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// How long a chunk may take to be stored. It stays in memory meanwhile.
const STORE_LIMIT: Duration = Duration::from_secs(30);
/// How long a mover looks whether a chunk is stored already.
const LOOK_LIMIT: Duration = Duration::from_secs(1);
/// So much before a request ends, it is answered, so that the client does not ask another mover for the same.
const ANSWER_EARLIER: Duration = Duration::from_secs(1);

type Fetched = Result<SharedBuf, Status>;

/// A chunk that is being fetched or stored.
#[derive(Clone, Debug)]
struct UnderWay {
    fetched: watch::Receiver<Option<Fetched>>,
    /// Whether the chunk exists in the end.
    stored: watch::Receiver<Option<bool>>,
}

/// See the module documentation.
#[derive(Debug)]
pub(crate) struct Fetches {
    client: Client,
    files: Arc<Files>,
    space: Arc<Space>,
    uses: Arc<Uses>,
    chunks: Mutex<BTreeMap<ChunkId, UnderWay>>,
    memory: Memory,
}

/// The routes of the mover.
pub(crate) fn router(fetches: &Arc<Fetches>) -> Router {
    let fetches = fetches.clone();
    Router::new().on::<Fetch, _, _>(move |request, incoming| {
        let fetches = fetches.clone();
        async move { fetches.answer(request, &incoming).await }
    })
}

impl Fetches {
    pub(crate) fn new(
        client: &Client,
        files: &Arc<Files>,
        space: &Arc<Space>,
        uses: &Arc<Uses>,
        memory_bytes: u64,
    ) -> Arc<Self> {
        Arc::new(Self {
            client: client.clone(),
            files: files.clone(),
            space: space.clone(),
            uses: uses.clone(),
            chunks: Mutex::default(),
            memory: Memory::new(memory_bytes),
        })
    }

    async fn answer(
        self: &Arc<Self>,
        request: FetchRequest,
        incoming: &Incoming,
    ) -> Result<FetchReply, Status> {
        incoming.check_capability(request.capability.as_ref(), request.inode, Right::Read)?;
        let early = incoming.deadline.checked_sub(ANSWER_EARLIER);
        let deadline = early.unwrap_or(incoming.deadline);
        let file = self.files.get(request.inode, deadline).await?;
        let chunk = ChunkId {
            inode: request.inode,
            index: request.index,
        };
        let whole = range_of(&file, request.index);
        let start = whole.start + u64::from(request.offset);
        let range = start..start + u64::from(request.length);
        if range.end > whole.end || whole.is_empty() {
            let message = format!(
                "{request:?} lies outside of a file of {} bytes",
                file.length
            );
            return Err(Status::new(StatusCode::InvalidArgument, message));
        }
        if self.chain_with_space(&file, request.index).is_none() {
            return self
                .pass_through(&file, request, range, deadline, incoming)
                .await;
        }
        let under_way = self.begin(&file, chunk, whole);
        let data = self.result(under_way.fetched, deadline).await??;
        if request.length == 0 {
            let is_stored = self.result(under_way.stored, deadline).await?;
            return Ok(FetchReply {
                checksum: Checksum::default(),
                is_stored,
            });
        }
        let offset = request.offset as usize;
        let bytes = data.slice(offset..offset + request.length as usize);
        self.send(request, bytes, incoming).await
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

    async fn send(
        &self,
        request: FetchRequest,
        bytes: SharedBuf,
        incoming: &Incoming,
    ) -> Result<FetchReply, Status> {
        let checksum = Checksum::of(&bytes);
        incoming.push(request.destination, 0, bytes).await?;
        Ok(FetchReply {
            checksum,
            is_stored: false,
        })
    }

    /// Sends exactly the bytes that the client asks for, and stores nothing.
    async fn pass_through(
        &self,
        file: &SourceFile,
        request: FetchRequest,
        range: Range<u64>,
        deadline: Instant,
        incoming: &Incoming,
    ) -> Result<FetchReply, Status> {
        if range.is_empty() {
            return Ok(FetchReply {
                checksum: Checksum::default(),
                is_stored: false,
            });
        }
        let _memory = self.memory.reserve(range.end - range.start).await;
        let bytes = self.load(file, range, deadline).await?;
        self.send(request, bytes.freeze(), incoming).await
    }

    /// The chain of a chunk, if the chunk can be stored there.
    fn chain_with_space(&self, file: &SourceFile, index: u32) -> Option<ChainId> {
        let map = self.client.routing.current();
        let chain = file.layout.chain_of(&map, index)?;
        let serves = chain.head().is_some();
        (serves && self.space.has(chain.id, file.set)).then_some(chain.id)
    }

    /// Starts to fetch a chunk, unless this is under way.
    fn begin(
        self: &Arc<Self>,
        file: &Arc<SourceFile>,
        chunk: ChunkId,
        range: Range<u64>,
    ) -> UnderWay {
        let mut chunks = self.chunks.lock();
        if let Some(under_way) = chunks.get(&chunk) {
            return under_way.clone();
        }
        let (fetched, stored) = (watch::Sender::new(None), watch::Sender::new(None));
        let under_way = UnderWay {
            fetched: fetched.subscribe(),
            stored: stored.subscribe(),
        };
        chunks.insert(chunk, under_way.clone());
        metrics::under_way(chunks.len());
        let (fetches, file) = (self.clone(), file.clone());
        let _task = self.client.env.spawn("fetch", async move {
            let ended = Ended(&fetches, chunk);
            let run = fetches.run(&file, chunk, range, &fetched).await;
            // Before the result is known, so that a client that asks again after a failure starts a new attempt.
            drop(ended);
            stored.send_replace(Some(run == Ok(true)));
            if let Err(status) = run {
                fetched.send_replace(Some(Err(status)));
            }
        });
        under_way
    }

    /// Fetches and stores a chunk. Returns whether it exists then.
    ///
    /// # Errors
    /// When it could not be fetched.
    async fn run(
        &self,
        file: &SourceFile,
        chunk: ChunkId,
        range: Range<u64>,
        fetched: &watch::Sender<Option<Fetched>>,
    ) -> Result<bool, Status> {
        let _memory = self.memory.reserve(range.end - range.start).await;
        // Another client may have caused this since the first one looked.
        if let Some(data) = self.read_stored(file, chunk, &range).await {
            fetched.send_replace(Some(Ok(data)));
            return Ok(true);
        }
        let deadline = self.client.env.now() + FETCH_LIMIT;
        let loaded = self.load(file, range, deadline).await;
        let data = loaded.inspect_err(|status| {
            tracing::info!(%chunk, key = file.key, %status, "cannot fetch a chunk");
        });
        let data = data?.freeze();
        fetched.send_replace(Some(Ok(data.clone())));
        Ok(self.store(file, chunk, data).await)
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
            let read = storage.read(file.inode, &file.layout, range.start, buf);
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
                        self.note_stored(file, chunk, -length.cast_signed());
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

    /// Requests a part of an object until all of it is here. After a failure it continues where the answer has ended.
    async fn load(
        &self,
        file: &SourceFile,
        range: Range<u64>,
        deadline: Instant,
    ) -> Result<RegisteredBuf, Status> {
        let env = &self.client.env;
        let length = usize::try_from(range.end - range.start).unwrap_or(usize::MAX);
        let mut buf = self.client.endpoint.buffers().allocate(length);
        let (mut at, mut backoff) = (0, Backoff::new(PAUSE_MIN, PAUSE_MAX));
        loop {
            let part = Part {
                set: file.set,
                key: &file.key,
                etag: &file.etag,
                length: file.length,
                range: range.start + at as u64..range.end,
            };
            let take = |bytes: &[u8]| {
                buf[at..at + bytes.len()].copy_from_slice(bytes);
                at += bytes.len();
            };
            let got = env.timeout_at(deadline, file.bucket.get(&part, take)).await;
            match got {
                Ok(Ok(())) => return Ok(buf),
                Ok(Err(Failure::Again(reason))) => {
                    let pause = backoff.next_delay(env);
                    if env.now() + pause >= deadline {
                        return Err(Failure::Again(reason).into());
                    }
                    env.sleep(pause).await;
                }
                Ok(Err(failure)) => return Err(failure.into()),
                Err(_) => return Err(late()),
            }
        }
    }

    /// Stores a complete chunk. Returns whether it exists then.
    async fn store(&self, file: &SourceFile, chunk: ChunkId, data: SharedBuf) -> bool {
        let storage = self
            .client
            .storage
            .until(self.client.env.now() + STORE_LIMIT);
        let length = data.len() as u64;
        if let Err(status) = storage.store_chunk(&file.layout, chunk, data).await {
            tracing::info!(%chunk, %status, "a chunk that was fetched cannot be stored");
            return false;
        }
        self.note_stored(file, chunk, length.cast_signed());
        // The file may have been removed meanwhile, and its chunks before this one was stored.
        let (root, request) = (Identity::root(), InodeRequest { inode: file.inode });
        let known = self.client.meta.call::<GetAttr>(&root, &request).await;
        if known.is_err_and(|status| status.code == StatusCode::Stale) {
            self.files.forget(file.inode);
            self.remove(file, chunk).await;
            return false;
        }
        true
    }

    /// Counts bytes that were stored, or removed if the number is negative.
    fn note_stored(&self, file: &SourceFile, chunk: ChunkId, bytes: i64) {
        let map = self.client.routing.current();
        if let Some(chain) = file.layout.chain_of(&map, chunk.index) {
            let now = self.client.env.now();
            self.space.note_change(chain.id, bytes, now);
        }
        self.uses.count(file.set, |uses| {
            uses.stored_bytes = uses.stored_bytes.wrapping_add_signed(bytes);
        });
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

/// The bytes of the object that a chunk holds.
pub(crate) fn range_of(file: &SourceFile, index: u32) -> Range<u64> {
    let size = u64::from(file.layout.chunk_size);
    let start = (u64::from(index) * size).min(file.length);
    start..(start + size).min(file.length)
}

fn late() -> Status {
    let message = "the bucket has not sent the data in time";
    Status::new(StatusCode::BucketUnavailable, message)
}

/// The task that fetched the chunk has panicked.
fn lost() -> Status {
    Status::new(StatusCode::BucketUnavailable, "the fetch was interrupted")
}
