//! The loads on a chain: the order in which a file is read or written, and reads and writes through
//! the client library.

use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering},
};

use client::{Content, StorageClient};
use common::buf::{BufPool, RegisteredBuf};
use measure::{
    Failure, LARGE_BYTES,
    load::{Payloads, Random, Work},
};
use types::{id::InodeId, layout::Layout};

/// The file that is read and written.
#[derive(Clone, Debug)]
pub(crate) struct File {
    pub(crate) storage: StorageClient,
    pub(crate) inode: InodeId,
    pub(crate) layout: Layout,
    /// The number of chunks, each with `LARGE_BYTES`.
    pub(crate) chunks: u32,
}

/// Reads at random offsets.
pub(crate) struct Reader {
    file: File,
    /// Reused for all reads, like in an application. `None` only after a failed read.
    buf: Option<RegisteredBuf>,
    length: u32,
    random: Random,
}

impl Reader {
    pub(crate) fn new(file: &File, buffers: &BufPool, length: u32, random: Random) -> Self {
        Self {
            file: file.clone(),
            buf: Some(buffers.allocate(length as usize)),
            length,
            random,
        }
    }
}

impl Work for Reader {
    async fn step(&mut self) -> Result<bool, Failure> {
        let offset = random_offset(self.file.chunks, self.length, &mut self.random);
        let buf = self.buf.take().ok_or("an earlier read failed")?;
        let (storage, layout) = (&self.file.storage, &self.file.layout);
        let (result, buf) = storage
            .read(Content::Chunks(self.file.inode, layout), offset, buf)
            .await;
        result?;
        self.buf = Some(buf);
        Ok(true)
    }
}

/// The order of offsets.
#[derive(Clone, Debug)]
pub(crate) enum Order {
    /// Consecutive chunks, with a counter that all tasks share. Starts again after the last chunk.
    Forward {
        next: Arc<AtomicU32>,
        /// The total number of operations.
        end: u32,
    },
    Random,
}

impl Order {
    /// Consecutive chunks, `end` in total.
    pub(crate) fn forward(end: u32) -> Self {
        Self::Forward {
            next: Arc::default(),
            end,
        }
    }

    /// The offset of the next operation on `length` bytes of a file with this many chunks; `None`
    /// at the end.
    pub(crate) fn next(&self, chunks: u32, length: u32, random: &mut Random) -> Option<u64> {
        match self {
            Self::Random => Some(random_offset(chunks, length, random)),
            Self::Forward { next, end } => {
                let number = next.fetch_add(1, Ordering::Relaxed);
                (number < *end).then(|| u64::from(number % chunks) * u64::from(LARGE_BYTES))
            }
        }
    }
}

/// A random offset for `length` bytes, aligned to `length`.
fn random_offset(chunks: u32, length: u32, random: &mut Random) -> u64 {
    let chunk = random.below(chunks);
    let inside = random.below(LARGE_BYTES / length) * length;
    u64::from(chunk) * u64::from(LARGE_BYTES) + u64::from(inside)
}

/// Writes. Each write is durable on all replicas when it completes.
pub(crate) struct Writer {
    pub(crate) file: File,
    pub(crate) payloads: Payloads,
    pub(crate) length: u32,
    pub(crate) order: Order,
    pub(crate) random: Random,
}

impl Work for Writer {
    async fn step(&mut self) -> Result<bool, Failure> {
        let chunks = self.file.chunks;
        let Some(offset) = self.order.next(chunks, self.length, &mut self.random) else {
            return Ok(false);
        };
        let (payload, _checksum) = self.payloads.choose(self.length, &mut self.random);
        let (storage, layout) = (&self.file.storage, &self.file.layout);
        storage
            .write(self.file.inode, layout, offset, payload)
            .await?;
        Ok(true)
    }
}
