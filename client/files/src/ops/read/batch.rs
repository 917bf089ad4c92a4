//! Reads that share their work (protocol BA3), and reads into the memory of a program (ZC2).
//!
//! Most reads need nothing but the chains: the range is inside of the file, none of its bytes are
//! buffered here, all chunks exist, and no other client has changed the file meanwhile. Only
//! another read gets a future of its own, which begins again with `FileSystem::read_up_to_end`.

use std::sync::Arc;

use client::{Found, Layers, ReadRange, is_outdated};
use common::{
    buf::{BUF_ALIGN, ProgramBuf, RegisteredBuf},
    env::Instant,
};
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use types::{id::InodeId, layout::Layout, status::Status};

use crate::{
    FileSystem,
    tables::{
        handles::{FileHandle, HandleId},
        open_file::OpenFile,
    },
};

/// Small reads share buffers of this size. A read that takes long keeps all of its buffer.
const SHARED_BYTES: usize = 128 << 10;

/// A range of an open file.
#[derive(Clone, Copy, Debug)]
pub struct BatchRead {
    /// The open file.
    pub handle: HandleId,
    /// The first byte.
    pub offset: u64,
    /// The number of bytes.
    pub length: u32,
}

impl BatchRead {
    fn end(&self) -> u64 {
        self.offset.saturating_add(self.length.into())
    }
}

/// The index of a read, and what `FileSystem::read_up_to_end` returns for it.
pub type BatchResult = (usize, Result<(Option<RegisteredBuf>, Found), Status>);

/// Reads under way. Dropping this abandons those that are not done.
pub struct ReadBatch<'a> {
    files: &'a FileSystem,
    began: Instant,
    /// The reads that the chains were asked for, with their indices.
    asked: Vec<(usize, BatchRead, Readable)>,
    chains: Option<client::Reads>,
    others: Option<FuturesUnordered<BoxFuture<'a, BatchResult>>>,
}

impl std::fmt::Debug for ReadBatch<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReadBatch").finish_non_exhaustive()
    }
}

/// Where the bytes of `FileSystem::read_into` are.
#[derive(Debug)]
pub enum Landed {
    /// All are in the memory of the program.
    There,
    /// All are in a buffer, because of the transport or because another replica was asked.
    InBuffer(RegisteredBuf),
    /// The read needs more than the chains. The caller has to use `FileSystem::read_up_to_end`.
    Nowhere,
}

/// The layer of an open file that most reads need.
#[derive(Clone)]
struct Readable {
    open: Arc<FileHandle>,
    layers: Option<Arc<Layers>>,
    /// Up to where its bytes are those of the file. 0 if they may not be.
    end: u64,
}

impl Readable {
    fn layer(&self) -> (InodeId, &Layout) {
        let (file, first) = (
            &self.open.file,
            self.layers.as_deref().and_then(Layers::first),
        );
        first.map_or((file.inode, &file.layout), |(id, layout, _)| (id, layout))
    }
}

impl FileSystem {
    fn first_layer(&self, open: Arc<FileHandle>) -> Readable {
        let file = &open.file;
        // The buffer first, because bytes leave it only once they are on the chains.
        let is_sent = file.data_set.is_none() && file.buffer.lock().is_empty();
        let (length, layers) = (if is_sent { file.length() } else { 0 }, file.layers());
        let limit = layers.as_deref().map_or(u64::MAX, |layers| {
            let is_usable = self.ctx.is_current(file, layers)
                && self.ctx.client.storage.use_layers(layers).is_ok();
            layers
                .first()
                .filter(|_| is_usable)
                .map_or(0, |(_, _, limit)| limit)
        });
        Readable {
            open,
            layers,
            end: length.min(limit),
        }
    }

    /// Up to where bytes that a read has just got from the chains are in a file. 0 if the metadata
    /// server has to be asked.
    fn unchanged(&self, file: &OpenFile, began: Instant) -> u64 {
        if file.was_changed(self.leases(), began) {
            0
        } else {
            file.length()
        }
    }

    /// Begins reads of open files. Each has the result and the errors of
    /// [`read_up_to_end`](Self::read_up_to_end).
    pub fn read_batch(&self, reads: impl ExactSizeIterator<Item = BatchRead>) -> ReadBatch<'_> {
        let asked = Vec::with_capacity(reads.len());
        let mut batch = ReadBatch {
            files: self,
            began: self.env().now(),
            asked,
            chains: None,
            others: None,
        };
        let (storage, mut last) = (self.ctx.storage().ok(), None::<(HandleId, Readable)>);
        let mut bytes = 0;
        for (index, read) in reads.enumerate() {
            if last.as_ref().is_none_or(|(id, ..)| *id != read.handle) {
                let open = self.ctx.handles.file(read.handle).ok();
                last = open.map(|open| (read.handle, self.first_layer(open)));
            }
            match &last {
                Some((_, open))
                    if read.length > 0 && read.end() <= open.end && storage.is_some() =>
                {
                    bytes += (read.length as usize).next_multiple_of(BUF_ALIGN);
                    batch.asked.push((index, read, open.clone()));
                }
                _ => batch.read_alone(index, read),
            }
        }
        let mut memory: Option<RegisteredBuf> = None;
        let ranges = batch.asked.iter().map(|(_, read, open)| {
            // A disk can write only to whole pages.
            let pages = (read.length as usize).next_multiple_of(BUF_ALIGN);
            memory.take_if(|memory| memory.len() < pages);
            let memory = memory
                .get_or_insert_with(|| self.buffers().allocate(bytes.min(SHARED_BYTES).max(pages)));
            let (mut buf, (inode, layout)) = (memory.split_to(pages), open.layer());
            bytes -= pages;
            buf.truncate(read.length as usize);
            ReadRange {
                inode,
                layout,
                offset: read.offset,
                buf,
            }
        });
        batch.chains = storage.map(|storage| storage.read_many(ranges));
        batch
    }

    /// Reads a range of one chunk of an open file into the memory of a program. **A late replica
    /// may write to it until the caller has ended the loan.** Unless the bytes are `There`, its
    /// content is undefined.
    ///
    /// # Errors
    /// As [`read`](Self::read), and `InvalidArgument` if the range is not inside of one chunk.
    pub async fn read_into(
        &self,
        handle: HandleId,
        offset: u64,
        into: ProgramBuf,
    ) -> Result<Landed, Status> {
        let (open, began) = (self.ctx.handles.file(handle)?, self.env().now());
        if open
            .file
            .layers()
            .is_some_and(|layers| !self.ctx.is_current(&open.file, &layers))
        {
            Box::pin(self.ctx.refresh_layers(&open.file, began)).await?;
        }
        let (readable, end) = (
            self.first_layer(open),
            offset.saturating_add(into.len() as u64),
        );
        let file = &readable.open.file;
        if end > readable.end {
            return Ok(Landed::Nowhere);
        }
        let storage = self.ctx.storage()?;
        let read = match &readable.layers {
            Some(layers) => storage
                .read_layers_into(layers, offset, &into)
                .await
                .map(|found| (found, None)),
            None => {
                storage
                    .read_into(file.inode, &file.layout, offset, into)
                    .await
            }
        };
        let (found, buf) = match read {
            Err(status) if is_outdated(&status) => return Ok(Landed::Nowhere),
            read => read?,
        };
        Ok(
            if found == Found::All && end <= self.unchanged(file, began) {
                buf.map_or(Landed::There, Landed::InBuffer)
            } else {
                Landed::Nowhere
            },
        )
    }
}

impl ReadBatch<'_> {
    fn read_alone(&mut self, index: usize, read: BatchRead) {
        let reading = self
            .files
            .read_up_to_end(read.handle, read.offset, read.length);
        let others = self.others.get_or_insert_default();
        others.push(reading.map(move |result| (index, result)).boxed());
    }

    /// Waits until reads have ended, and adds their results to `done`. Returns false if there are
    /// no more. Nothing is lost when the returned future is dropped.
    pub async fn next(&mut self, done: &mut Vec<BatchResult>) -> bool {
        let before = done.len();
        while done.len() == before {
            let (chains, others) = (self.chains.as_mut(), self.others.as_mut());
            tokio::select! {
                biased;
                Some(result) = async { others?.next().await } => done.push(result),
                Some(first) = async { chains?.next().await } => self.take(first, done),
                else => return false,
            }
        }
        true
    }

    /// Takes what the chains have returned together.
    fn take(&mut self, first: client::RangeRead, done: &mut Vec<BatchResult>) {
        let (mut next, mut last) = (Some(first), None);
        while let Some(client::RangeRead { index, result, buf }) = next {
            let (index, read, Readable { open, .. }) = &self.asked[index];
            last.take_if(|(id, _)| *id != read.handle);
            let (_, end) = *last
                .get_or_insert_with(|| (read.handle, self.files.unchanged(&open.file, self.began)));
            match result {
                Ok(Found::All) if read.end() <= end => {
                    done.push((*index, Ok((Some(buf), Found::All))))
                }
                Err(status) if !is_outdated(&status) => done.push((*index, Err(status))),
                _ => self.read_alone(*index, *read),
            }
            next = self.chains.as_mut().and_then(client::Reads::ready);
        }
    }
}
