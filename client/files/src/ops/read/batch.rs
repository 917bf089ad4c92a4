//! Reads that share their work (protocol BA3), and reads into the memory of a program (ZC2).
//!
//! Most reads need nothing but the chains: the range is inside of the file, none of its bytes are
//! buffered here, all chunks exist, and no other client has changed the file meanwhile. Only
//! another read gets a future of its own, which begins again.

use std::sync::{Arc, atomic::AtomicUsize};

use client::{Content, Found, Layers, ReadRange, StorageClient, is_outdated};
use common::{
    buf::{BUF_ALIGN, ProgramBuf, RegisteredBuf},
    env::Instant,
};
use futures::{
    FutureExt as _, StreamExt as _, TryFutureExt as _, future::BoxFuture, stream::FuturesUnordered,
};
use types::{id::InodeId, layout::Layout, status::Status};

use super::{Landed, Read};
use crate::{
    FileSystem,
    read::Freshness,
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

/// The index of a read, and its bytes as in `Read`.
pub type BatchResult = (usize, Result<(Option<RegisteredBuf>, Found), Status>);

/// Reads under way. Dropping this abandons those that are not done.
pub struct ReadBatch<'a> {
    files: &'a FileSystem,
    began: Instant,
    /// The reads that the chains were asked for, with their indices and layers.
    asked: Vec<(usize, BatchRead, Readable, usize)>,
    /// Some are of data sets. Then the chains get little time, and failed reads begin again.
    has_objects: bool,
    chains: Option<client::Reads>,
    others: Option<FuturesUnordered<BoxFuture<'a, BatchResult>>>,
}

impl std::fmt::Debug for ReadBatch<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReadBatch").finish_non_exhaustive()
    }
}

/// An open file, as far as the chains alone can answer reads.
#[derive(Clone)]
struct Readable {
    open: Arc<FileHandle>,
    layers: Option<Arc<Layers>>,
    /// Up to where its bytes are those of the file. 0 if they may not be.
    end: u64,
}

impl Readable {
    /// The position of the layer to ask, if the read probably needs nothing else.
    fn position(&self, storage: &StorageClient, read: &BatchRead) -> Option<usize> {
        let file = &self.open.file;
        match &self.layers {
            _ if read.length == 0 || read.end() > self.end => None,
            Some(layers) => layers.uppermost(read.offset..read.end()),
            None => (file.data_set.is_none() || storage.is_served(&file.layout, read.offset))
                .then_some(0),
        }
    }

    fn layer(&self, position: usize) -> (InodeId, &Layout) {
        let file = &self.open.file;
        self.layers
            .as_ref()
            .map_or((file.inode, &file.layout), |it| it.at(position))
    }
}

impl FileSystem {
    fn on_chains(&self, open: Arc<FileHandle>) -> Readable {
        let file = &open.file;
        // The buffer first, because bytes leave it only once they are on the chains.
        let is_sent = file.buffer.lock().is_empty();
        let is_sent = is_sent && !self.ctx.delegations.has_data_of(file.inode);
        let (length, layers) = (file.length(), file.layers());
        let is_usable = layers.as_deref().is_none_or(|layers| {
            file.data_set.is_none()
                && self.ctx.is_current(file, layers)
                && self.ctx.client.storage.use_layers(layers).is_ok()
        });
        Readable {
            open,
            layers,
            end: if is_sent && is_usable { length } else { 0 },
        }
    }

    /// Whether a range is inside of a file that has no unreported writes here.
    pub fn is_settled(&self, read: &BatchRead) -> bool {
        self.ctx.handles.file(read.handle).is_ok_and(|open| {
            let file = &open.file;
            !file.is_dirty() && read.end() <= file.length() && file.check_kept().is_ok()
        })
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
    /// [`read`](Self::read) with [`Freshness::UpToEnd`].
    pub fn read_many(&self, reads: impl ExactSizeIterator<Item = BatchRead>) -> ReadBatch<'_> {
        let asked = Vec::with_capacity(reads.len());
        let mut batch = ReadBatch {
            files: self,
            began: self.env().now(),
            asked,
            chains: None,
            has_objects: false,
            others: None,
        };
        let (storage, mut last) = (self.ctx.storage().ok(), None::<(HandleId, Readable)>);
        let mut bytes = 0;
        for (index, read) in reads.enumerate() {
            if last.as_ref().is_none_or(|(id, ..)| *id != read.handle) {
                let open = self.ctx.handles.file(read.handle).ok();
                last = open.map(|open| (read.handle, self.on_chains(open)));
            }
            let open = last
                .as_ref()
                .zip(storage.as_ref())
                .and_then(|((_, open), storage)| Some((open, open.position(storage, &read)?)));
            match open {
                Some((open, position)) => {
                    batch.has_objects |= open.open.file.data_set.is_some();
                    bytes += (read.length as usize).next_multiple_of(BUF_ALIGN);
                    batch.asked.push((index, read, open.clone(), position));
                }
                _ => batch.read_alone(index, read),
            }
        }
        let mut memory: Option<RegisteredBuf> = None;
        let ranges = batch.asked.iter().map(|(_, read, open, position)| {
            // A disk can write only to whole pages.
            let pages = (read.length as usize).next_multiple_of(BUF_ALIGN);
            memory.take_if(|memory| memory.len() < pages);
            let memory = memory
                .get_or_insert_with(|| self.buffers().allocate(bytes.min(SHARED_BYTES).max(pages)));
            let (mut buf, (inode, layout)) = (memory.split_to(pages), open.layer(*position));
            bytes -= pages;
            buf.truncate(read.length as usize);
            ReadRange {
                inode,
                layout,
                offset: read.offset,
                buf,
            }
        });
        let storage = storage.map(|it| {
            if batch.has_objects {
                it.before_bucket()
            } else {
                it
            }
        });
        batch.chains = storage.map(|storage| storage.read_many(ranges));
        batch
    }

    /// Reads into the memory of a program. `None` if the read needs more than the chains.
    pub(super) async fn land(
        &self,
        handle: HandleId,
        offset: u64,
        into: ProgramBuf,
    ) -> Result<Option<Read>, Status> {
        let (open, began) = (self.ctx.handles.file(handle)?, self.env().now());
        if open
            .file
            .layers()
            .is_some_and(|layers| !self.ctx.is_current(&open.file, &layers))
        {
            Box::pin(self.ctx.refresh_layers(&open.file, began)).await?;
        }
        let (readable, end) = (
            self.on_chains(open),
            offset.saturating_add(into.len() as u64),
        );
        let file = &readable.open.file;
        if end > readable.end {
            return Ok(None);
        }
        let content = match file.data_set {
            Some(_) => Content::Object(file.inode, &file.layout, &AtomicUsize::new(0)),
            None => file.content(readable.layers.as_deref()),
        };
        match self.ctx.storage()?.read(content, offset, into).await {
            (Err(status), _) if !is_outdated(&status) => Err(status),
            (Ok(found @ Found::All), bytes) if end <= self.unchanged(file, began) => {
                self.ctx.uses.count(file, end - offset, 0);
                let landed = if bytes.is_some() {
                    Landed::InBuffer
                } else {
                    Landed::There
                };
                Ok(Some(Read {
                    bytes,
                    found,
                    landed,
                }))
            }
            _ => Ok(None),
        }
    }
}

impl ReadBatch<'_> {
    fn read_alone(&mut self, index: usize, read: BatchRead) {
        let reading = self.files.parts.reads.read_file(
            read.handle,
            read.offset,
            read.length,
            Freshness::UpToEnd,
        );
        let pool = self.files.buffers();
        let reading = reading.map_ok(|(bytes, found)| (bytes.map(|it| it.joined(pool)), found));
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
            let (index, read, Readable { open, .. }, _) = &self.asked[index];
            last.take_if(|(id, _)| *id != read.handle);
            let (_, end) = *last
                .get_or_insert_with(|| (read.handle, self.files.unchanged(&open.file, self.began)));
            match result {
                Ok(Found::All) if read.end() <= end => {
                    self.files.ctx.uses.count(&open.file, read.length.into(), 0);
                    done.push((*index, Ok((Some(buf), Found::All))));
                }
                Err(status) if !is_outdated(&status) && !self.has_objects => {
                    done.push((*index, Err(status)))
                }
                _ => self.read_alone(*index, *read),
            }
            next = self.chains.as_mut().and_then(client::Reads::ready);
        }
    }
}
