//! Reads files of data sets. A chunk that does not exist is not a hole: it was not fetched from the
//! bucket yet, or was removed to make room (protocol DS5). A mover fetches it.
//!
//! The bucket has all bytes, so a chain that does not serve never makes such a read fail (DS9).

use std::time::Duration;

use common::{
    buf::{RegisteredBuf, SharedBuf},
    env::Instant,
};
use discovery::is_silence;
use net::Bulk;
use types::{
    capability::Right,
    checksum::Checksum,
    chunk::ChunkId,
    layout::{ChunkRange, Layout},
    node::Node,
    routing::RoutingInfo,
    rpc::{
        BulkIndex,
        mover::{Fetch, FetchReply, FetchRequest, RunTask, TaskRequest, TaskState},
        storage::{DiskUse, GetDiskUse, Guard},
    },
    status::{Status, StatusCode},
};

use crate::{
    metrics,
    storage::{Found, StorageClient, write_request::Job},
    stripe,
};

/// How long a chain may take before the bytes are fetched from the bucket. This is longer than the
/// managers need to replace a dead replica.
const CHAIN_LIMIT: Duration = Duration::from_secs(8);
/// How long a mover may take before another one is asked.
const ATTEMPT_LIMIT: Duration = Duration::from_secs(20);
/// How long a mover may take to answer about a task before another one is asked. A mover says after
/// a second how far it is.
const TASK_ATTEMPT_LIMIT: Duration = Duration::from_secs(3);

impl StorageClient {
    /// Whether the chain of the chunk at `offset` has a replica that serves.
    pub fn is_served(&self, layout: &Layout, offset: u64) -> bool {
        let index = u32::try_from(offset / u64::from(layout.chunk_size.max(1)));
        index.is_ok_and(|index| serves(&self.shared.routing.current(), layout, index))
    }

    /// A client for a first attempt to read chunks of a data set. After any failure, the caller
    /// reads `Content::Object` into a buffer.
    #[must_use]
    pub fn before_bucket(&self) -> Self {
        self.until(self.deadline().min(self.shared.env.now() + CHAIN_LIMIT / 4))
    }

    /// Returns how many bytes came from a mover.
    pub(super) async fn read_or_fetch_part(
        &self,
        layout: &Layout,
        chunk: ChunkRange,
        mut buf: RegisteredBuf,
    ) -> (Result<usize, Status>, RegisteredBuf) {
        let (deadline, length) = (self.deadline(), buf.len());
        if serves(&self.shared.routing.current(), layout, chunk.chunk.index) {
            let start = u64::from(chunk.chunk.index) * u64::from(layout.chunk_size);
            let offset = start + u64::from(chunk.offset);
            let limited = self.until(deadline.min(self.shared.env.now() + CHAIN_LIMIT));
            let read = limited.read_chunks(chunk.chunk.inode, layout, offset, buf);
            let (read, back) = read.await;
            buf = back;
            match read {
                Ok(Found::All | Found::Short) => return (Ok(0), buf),
                Ok(Found::NotAll) => {}
                Err(status) => {
                    tracing::debug!(chunk = %chunk.chunk, %status, "reading from the bucket");
                }
            }
        }
        let (fetched, buf) = self.fetch(chunk, buf, deadline).await;
        (fetched.map(|_| length), buf)
    }

    /// Stores a complete chunk, unless there is one.
    ///
    /// # Errors
    /// As `write`.
    pub async fn store_chunk(
        &self,
        layout: &Layout,
        chunk: ChunkId,
        data: SharedBuf,
    ) -> Result<(), Status> {
        let length = data.len();
        let range = ChunkRange {
            chunk,
            offset: 0,
            length: u32::try_from(length).unwrap_or(u32::MAX),
        };
        let job = Job {
            guard: Guard::Unwritten,
            ..Job::write(layout, range, data)
        };
        let stored = self.shared.update(&job, None, None, self.deadline()).await;
        match stored {
            Err(status) if status.code == StatusCode::NotAtEnd => Ok(()),
            Err(status) => Err(status),
            Ok(_) => {
                metrics::bytes_written(length);
                Ok(())
            }
        }
    }

    /// Makes a mover store a chunk of a file that belongs to a data set, if it is not there.
    /// Returns false if there is no room.
    ///
    /// # Errors
    /// As `read`.
    pub async fn store_fetched(&self, chunk: ChunkId) -> Result<bool, Status> {
        let chunk = ChunkRange {
            chunk,
            offset: 0,
            length: 0,
        };
        let buf = self.shared.endpoint.buffers().allocate(0);
        let (fetched, _buf) = self.fetch(chunk, buf, self.deadline()).await;
        fetched.map(|reply| reply.is_stored)
    }

    /// How full the disks of a storage node are, with the chunks of data sets. One attempt is made.
    ///
    /// # Errors
    /// When the node does not answer before the deadline.
    pub async fn disk_use(&self, node: &Node) -> Result<Vec<DiskUse>, Status> {
        let (address, caller) = (
            node.addresses.first().map_or("", |it| it),
            self.shared.caller(),
        );
        self.shared
            .endpoint
            .ask::<GetDiskUse>(address, &caller, &(), self.deadline())
            .await
    }

    /// Lets a mover work on a file or directory of a data set, and waits until it is done, however
    /// long that takes. `progress` is called about once a second.
    ///
    /// # Errors
    /// Those of the task; when no mover runs, or none has answered for the usual time.
    pub async fn run_task(
        &self,
        request: &TaskRequest,
        mut progress: impl FnMut(&TaskState) + Send,
    ) -> Result<TaskState, Status> {
        let shared = &*self.shared;
        let (mut retries, mut silent) = (shared.retries("mover.run_task", self.deadline()), 0);
        loop {
            let map = shared.routing.current();
            let movers = map.movers_for(ChunkId::all_of(request.inode));
            let mover = movers.get(silent % movers.len().max(1));
            let address = mover.and_then(|mover| mover.addresses.first());
            let address = address.ok_or_else(no_mover)?;
            let (caller, until) = (
                shared.caller(),
                retries.attempt_deadline(TASK_ATTEMPT_LIMIT),
            );
            match shared
                .endpoint
                .for_names()
                .ask::<RunTask>(address, &caller, request, until)
                .await
            {
                Ok(state) if state.is_done => return Ok(state),
                Ok(state) => {
                    progress(&state);
                    retries = shared.retries("mover.run_task", self.deadline());
                }
                Err(status) if is_silence(status.code) || status.code == StatusCode::NotReady => {
                    silent += 1;
                    retries.wait(status, map.version).await?;
                }
                Err(status) => return Err(status),
            }
        }
    }

    /// Asks the mover that is responsible for the chunk. If it does not answer, asks the next one.
    async fn fetch(
        &self,
        chunk: ChunkRange,
        buf: RegisteredBuf,
        deadline: Instant,
    ) -> (Result<FetchReply, Status>, RegisteredBuf) {
        let (shared, length) = (&*self.shared, buf.len());
        let mut retries = shared.retries("mover.fetch", shared.limited(deadline));
        let mut request = FetchRequest {
            inode: chunk.chunk.inode,
            index: chunk.chunk.index,
            offset: chunk.offset,
            length: chunk.length,
            destination: BulkIndex(0),
            capability: None,
        };
        let (mut buf, mut silent) = (Some(buf), 0);
        let new = || shared.endpoint.buffers().allocate(length);
        loop {
            request.capability = match shared
                .capability(request.inode, Right::Read, deadline)
                .await
            {
                Ok(capability) => capability,
                Err(status) => return (Err(status), buf.take().unwrap_or_else(new)),
            };
            let map = shared.routing.current();
            let movers = map.movers_for(chunk.chunk);
            let mover = movers.get(silent % movers.len().max(1));
            let asked = match mover.and_then(|mover| mover.addresses.first()) {
                Some(address) => {
                    let until = retries.attempt_deadline(ATTEMPT_LIMIT);
                    let bulk = match length {
                        0 => Bulk::default(),
                        _ => Bulk::destination(buf.take().unwrap_or_else(new)),
                    };
                    let caller = shared.caller();
                    let call = shared
                        .endpoint
                        .call::<Fetch>(address, &caller, &request, bulk, until);
                    let mut reply = call.await;
                    buf = reply.destinations.pop();
                    reply.result
                }
                None => Err(no_mover()),
            };
            let bytes = buf.get_or_insert_with(new);
            let status = match asked {
                Ok(reply) if reply.checksum == Checksum::of(bytes) => {
                    metrics::bytes_read(length);
                    return (Ok(reply), buf.take().unwrap_or_else(new));
                }
                Ok(_) => Status::new(
                    StatusCode::ChecksumMismatch,
                    "the bytes from the mover do not match their checksum",
                ),
                Err(status) => status,
            };
            shared.failed_with(request.capability, request.inode, &status);
            if is_silence(status.code) || status.code == StatusCode::NotReady {
                silent += 1;
            }
            if let Err(status) = retries.wait(status, map.version).await {
                return (Err(status), buf.take().unwrap_or_else(new));
            }
        }
    }
}

fn no_mover() -> Status {
    let message = "the file is in a bucket, and no mover runs that could reach it; see `penstock mover --help`";
    Status::new(StatusCode::Unreachable, message)
}

/// Whether a replica of the chunk serves.
fn serves(map: &RoutingInfo, layout: &Layout, index: u32) -> bool {
    let chain = stripe::chain_of(map, layout, index);
    chain.is_ok_and(|chain| chain.serving().next().is_some())
}
