//! Performs one I/O of a ring.
//!
//! Small I/Os run in the task of their ring, so that many of them share its wake-ups. Each large one has a task of its
//! own, because computing checksums and copying bytes takes long, and is cut into pieces that run in parallel.

use std::{ops::Range, pin::pin, sync::Arc};

use client::Found;
use common::trace;
use discovery::OPERATION_LIMIT;
use files::{Needs, WriteOptions};
use futures::{StreamExt as _, stream::FuturesUnordered};
use ring::Direction;
use rustix::io::Errno;

use crate::{
    failure::Failure, memory::Memory, metrics, open_file::OpenFile, shared::RingSessions,
    stalls::UserStalls,
};

/// The longest small I/O. For these, a wake-up costs more than the rest.
const SMALL_BYTES: u64 = 64 << 10;
/// The size of a piece is that of a chunk, within these bounds. Writing a part of a chunk costs the storage node more
/// than writing all of it.
const PIECE_MIN: u64 = 1 << 20;
const PIECE_MAX: u64 = 4 << 20;
/// The pieces of one I/O that run at the same time: enough for every chain of a stripe.
const PIECES_MAX: usize = 16;

/// What all I/Os of a ring have in common.
#[derive(Debug)]
pub(crate) struct Kind {
    pub(crate) user: u32,
    pub(crate) stalls: Arc<UserStalls>,
    pub(crate) direction: Direction,
    pub(crate) priority: i32,
    /// Whether a read fails if a part of the range was never written.
    pub(crate) forbids_holes: bool,
}

/// An I/O whose ranges and rights were checked.
#[derive(Debug)]
pub(crate) struct Io {
    pub(crate) shared: Arc<RingSessions>,
    pub(crate) kind: Arc<Kind>,
    pub(crate) file: Arc<OpenFile>,
    pub(crate) memory: Arc<Memory>,
    pub(crate) memory_offset: u64,
    pub(crate) file_offset: u64,
    pub(crate) length: u64,
}

impl Io {
    /// Returns how many bytes were read or written. Writes are on all replicas then, and programs on this machine see
    /// them.
    ///
    /// # Errors
    /// The errno for the program.
    pub(crate) async fn perform(self) -> Result<u64, Errno> {
        let env = self.shared.files.env().clone();
        let (started, direction, name) = (env.now(), self.kind.direction, self.name());
        if let Some(resumed) = self.shared.files.until_resumed(self.file.open.inode)
            && env.timeout(OPERATION_LIMIT, resumed).await.is_err()
        {
            return Err(Errno::IO);
        }
        let performed = match self.length {
            0 => Ok(0),
            1..=SMALL_BYTES => self.perform_small().await,
            _ => {
                let task = env.spawn("ring-io", self.perform_large());
                let joined = task.join().await;
                joined.unwrap_or(Err(Failure::Refused(Errno::IO)))
            }
        };
        metrics::io(direction, env.now().saturating_duration_since(started));
        performed.map_err(|failure| failure.errno(name))
    }

    fn name(&self) -> &'static str {
        match self.kind.direction {
            Direction::Read => "ring.read",
            Direction::Write => "ring.write",
        }
    }

    async fn perform_small(self) -> Result<u64, Failure> {
        let done = Box::pin(self.run_in_budget(0..self.length)).await;
        self.refresh_page_cache().await;
        done
    }

    async fn perform_large(self) -> Result<u64, Failure> {
        let (mut next, mut end) = (0, self.length);
        let mut failure: Option<(u64, Failure)> = None;
        let mut running = FuturesUnordered::new();
        loop {
            while next < end && failure.is_none() && running.len() < PIECES_MAX {
                let piece = next..self.end_of_piece(next);
                next = piece.end;
                running.push(async { (piece.clone(), self.run_in_budget(piece).await) });
            }
            // All that were started have to end: a write that is given up can still change the file later.
            let Some((piece, done)) = running.next().await else {
                break;
            };
            match done {
                // The file ends here.
                Ok(done) if done < piece.end - piece.start => end = end.min(piece.start + done),
                Ok(_) => {}
                Err(error) => {
                    let first = failure.as_ref().map_or(u64::MAX, |(start, _)| *start);
                    if piece.start < first {
                        failure = Some((piece.start, error));
                    }
                }
            }
        }
        drop(running);
        self.refresh_page_cache().await;
        match failure {
            Some((start, failure)) if start < end => Err(failure),
            _ => Ok(end),
        }
    }

    /// Where the piece ends that begins at `start`. Pieces end at multiples of their size in the file.
    fn end_of_piece(&self, start: u64) -> u64 {
        let size = u64::from(self.file.open.chunk_size).clamp(PIECE_MIN, PIECE_MAX);
        let left = size - (self.file_offset + start) % size;
        self.length.min(start + left)
    }

    async fn run_in_budget(&self, piece: Range<u64>) -> Result<u64, Failure> {
        let bytes = usize::try_from(piece.end - piece.start).map_err(|_| Errno::INVAL)?;
        let (user, priority) = (self.kind.user, self.kind.priority);
        let _memory = self.shared.budget.take(user, priority, bytes).await;
        Box::pin(self.run(piece)).await
    }

    /// Reads or writes a part of the range, as one operation of the user. The future is large, so callers allocate it only
    /// when it starts.
    async fn run(&self, part: Range<u64>) -> Result<u64, Failure> {
        let files = &self.shared.files;
        // The time limit begins after this. Otherwise I/Os would fail only because there are many.
        let _permit = files.admit(self.kind.user, Needs::Storage).await?;
        let work = async {
            match self.kind.direction {
                Direction::Read => self.read(part).await,
                // Much larger than the future of a read.
                Direction::Write => Box::pin(self.write(part)).await,
            }
        };
        // The mount ends.
        let limited = files.operation(work).ok_or(Errno::NOTCONN)?;
        let request = trace::Request::new(files.env(), self.name());
        trace::watch(files.env(), request, pin!(limited)).await
    }

    async fn read(&self, part: Range<u64>) -> Result<u64, Failure> {
        let (files, handle) = (&self.shared.files, self.file.open.handle);
        if self.kind.forbids_holes {
            // What was written a moment ago may not be on the chains yet.
            Box::pin(files.settle(handle)).await?;
        }
        let length = u32::try_from(part.end - part.start).map_err(|_| Errno::INVAL)?;
        let read = files.read_up_to_end(handle, self.file_offset + part.start, length);
        let (bytes, found) = read.await?;
        if self.kind.forbids_holes && found == Found::NotAll {
            return Err(Errno::NODATA.into());
        }
        let bytes = bytes.as_deref().unwrap_or_default();
        let (offset, stalls) = (self.memory_offset + part.start, &self.kind.stalls);
        stalls.until_allowed().await;
        stalls.watch(|| self.memory.write(offset, bytes))?;
        Ok(bytes.len() as u64)
    }

    async fn write(&self, part: Range<u64>) -> Result<u64, Failure> {
        let (files, handle) = (&self.shared.files, self.file.open.handle);
        let length = usize::try_from(part.end - part.start).map_err(|_| Errno::INVAL)?;
        let mut bytes = files.buffers().allocate(length);
        let (offset, stalls) = (self.memory_offset + part.start, &self.kind.stalls);
        stalls.until_allowed().await;
        stalls.watch(|| self.memory.read(offset, &mut bytes))?;
        let options = WriteOptions {
            appends: false,
            is_durable: self.file.is_synchronous,
        };
        let offset = self.file_offset + part.start;
        let written = files.write(handle, offset, bytes.freeze(), options).await?;
        Ok(written as u64)
    }

    /// After a write, programs that read the file without a ring must not get older data from the page cache.
    async fn refresh_page_cache(&self) {
        if self.kind.direction == Direction::Write {
            let handle = self.file.open.handle;
            self.shared.files.refresh_page_cache(handle).await;
        }
    }
}
