//! Files that consist of several layers (protocol LY2 to LY4). Storage nodes know no stacks, so the
//! client looks for each chunk.
//!
//! Nothing here asks for a stack. The caller does that after an error that `is_outdated`.

mod holes;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Range, RangeInclusive},
};

use common::{
    buf::{ProgramBuf, RegisteredBuf, SharedBuf},
    env::Mistake,
    sync::Mutex,
};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use types::{
    chain::Chain,
    chunk::{ChunkId, Update},
    id::{ChainId, InodeId},
    inode::Inode,
    layer::{Layer, Stack},
    layout::{ChunkRange, LayerUse, Layout},
    rpc::storage::{
        BATCH_LENGTH_MAX, FoundChunk, Guard, LastChunk, Marker, SealLayers, SealRequest,
    },
    status::{Status, StatusCode},
    version::ChunkVersion,
};

use super::{
    PARTS_MAX, StorageClient,
    read::{Found, join},
    write_request::Job,
};
use crate::stripe;

/// The most chunks of one file about which something is remembered.
const KNOWN_MAX: usize = 1 << 16;

/// Whether an error says that the file has another stack by now.
pub fn is_outdated(status: &Status) -> bool {
    matches!(status.code, StatusCode::Sealed | StatusCode::LayerGone)
}

/// One version of the stack of a file, and what this client has found out about its chunks.
#[derive(Debug)]
pub struct Layers {
    pub(super) file: InodeId,
    stack: Stack,
    /// Whether the inode stores the stack. That of an ordinary file does not.
    has_layers: bool,
    is_valid: bool,
    /// That of the top.
    layout: Layout,
    /// Those of the frozen layers, for reads.
    frozen: Vec<Layout>,
    /// Chunks that the top has. Below the limit, it never loses one.
    in_top: Mutex<BTreeSet<u32>>,
    /// For some chunks: how many of the frozen layers lack it.
    lacking: Mutex<BTreeMap<u32, usize>>,
}

impl Layers {
    /// The layers of a file, also of an ordinary one. `None` for other inodes.
    pub fn of(file: &Inode) -> Option<Self> {
        Some(Self {
            has_layers: file.has_layers(),
            ..Self::new(file.id, file.stack(), file.layout()?.clone())
        })
    }

    pub(super) fn new(file: InodeId, stack: Stack, mut layout: Layout) -> Self {
        let is_valid = stack.is_valid(&layout) && layout.is_valid();
        layout.rare.edit().layer = Some(LayerUse::TopOf(file));
        Self {
            file,
            has_layers: false,
            is_valid,
            layout,
            frozen: stack
                .frozen
                .iter()
                .map(|it| it.layout.for_frozen())
                .collect(),
            stack,
            in_top: Mutex::default(),
            lacking: Mutex::default(),
        }
    }

    /// The stack.
    pub fn stack(&self) -> &Stack {
        &self.stack
    }

    /// The layout for updates of the top.
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Whether these attributes have the same stack.
    pub fn is_of(&self, file: &Inode) -> bool {
        self.has_layers.then_some(&self.stack) == file.rare.layers.as_ref()
    }

    /// The position of the uppermost layer that may have a range, as far as earlier reads have
    /// shown. If it has all bytes of the range, they are those of the file.
    pub fn uppermost(&self, range: Range<u64>) -> Option<usize> {
        self.check().ok()?;
        if self.stack.top.is_some() {
            return Some(0);
        }
        let index = u32::try_from(range.start / u64::from(self.layout.chunk_size)).ok()?;
        let is_one_chunk = range.end <= self.start_of(index) + u64::from(self.layout.chunk_size);
        let position = if self.frozen.len() > 1 && is_one_chunk {
            self.frozen_with(index).next()?.0
        } else {
            0
        };
        (range.end <= self.stack.frozen.get(position)?.limit).then_some(position)
    }

    /// The id and the layout for reads of a layer that [`uppermost`](Self::uppermost) has returned.
    pub fn at(&self, position: usize) -> (InodeId, &Layout) {
        match self.stack.top {
            Some(top) => (top, &self.layout),
            None => (self.stack.frozen[position].id, &self.frozen[position]),
        }
    }

    fn check(&self) -> Result<(), Status> {
        let message = || format!("the layers of inode {} are not valid", self.file);
        self.is_valid
            .then_some(())
            .ok_or_else(|| Status::new(StatusCode::Malformed, message()).refused())
    }

    /// The bytes of a chunk that frozen layers can have.
    fn frozen_bytes(&self, index: u32) -> u32 {
        self.stack
            .frozen
            .first()
            .map_or(0, |layer| layer.bytes_of(index))
    }

    /// The frozen layers that may have a chunk, with their positions and their layouts for reads.
    fn frozen_with(&self, index: u32) -> impl Iterator<Item = (usize, (&Layer, &Layout))> {
        let lacking = self.lacking.lock().get(&index).copied().unwrap_or(0);
        let frozen = self.stack.frozen.iter().zip(&self.frozen).enumerate();
        frozen
            .skip(lacking)
            .filter(move |(_, (layer, _))| layer.bytes_of(index) > 0)
    }

    fn note_in_top(&self, indices: impl IntoIterator<Item = u32>) {
        let mut known = self.in_top.lock();
        if known.len() >= KNOWN_MAX {
            known.clear();
        }
        known.extend(indices);
    }

    fn note_lacking(&self, index: u32, layers: usize) {
        let mut known = self.lacking.lock();
        if known.len() >= KNOWN_MAX {
            known.clear();
        }
        known.insert(index, layers);
    }

    fn start_of(&self, index: u32) -> u64 {
        u64::from(index) * u64::from(self.layout.chunk_size)
    }
}

impl StorageClient {
    /// To be called before the chunks of these layers are used in another way than by this module.
    ///
    /// # Errors
    /// `Malformed` when the stack is not valid.
    pub fn use_layers(&self, layers: &Layers) -> Result<(), Status> {
        if let Some(meta) = &self.shared.options.capabilities {
            let ids = layers.stack.all(&layers.layout).map(|(id, _)| id);
            meta.granted().note_layers(layers.file, ids);
        }
        layers.check()
    }

    /// Reads a range of one chunk. `layout` is that for the top.
    pub(super) async fn read_part(
        &self,
        layers: &Layers,
        layout: &Layout,
        part: ChunkRange,
        mut buf: RegisteredBuf,
    ) -> (Result<Found, Status>, RegisteredBuf) {
        let index = part.chunk.index;
        let offset = layers.start_of(index) + u64::from(part.offset);
        if let Some(top) = layers.stack.top {
            match self.read_chunks(top, layout, offset, buf).await {
                (Ok(Found::NotAll), back) => buf = back,
                read => return read,
            }
        }
        for (position, (layer, layout)) in layers.frozen_with(index) {
            let found;
            let kept = layer.bytes_of(index).saturating_sub(part.offset) as usize;
            if layout.is_coded() && kept < buf.len() {
                // It has no stripes behind its end.
                let (found, front) = self
                    .read_chunks(layer.id, layout, offset, buf.split_to(kept))
                    .await;
                buf.fill(0);
                let (length, pool) = (part.length as usize, self.shared.endpoint.buffers());
                return (
                    found.map(|_| Found::Short),
                    join([front, buf].into_iter(), length, pool),
                );
            }
            (found, buf) = self.read_chunks(layer.id, layout, offset, buf).await;
            match found {
                Ok(Found::NotAll) => layers.note_lacking(index, position + 1),
                Ok(_) if kept < buf.len() => {
                    buf[kept..].fill(0);
                    return (Ok(Found::Short), buf);
                }
                found => return (found, buf),
            }
        }
        buf.fill(0);
        (Ok(Found::NotAll), buf)
    }

    /// Reads a range of one chunk into the memory of a program (protocol ZC2). Only `Found::All`
    /// means that it is filled.
    pub(super) async fn read_layers_into(
        &self,
        layers: &Layers,
        offset: u64,
        into: &ProgramBuf,
    ) -> Result<Found, Status> {
        self.use_layers(layers)?;
        let part = stripe::one_chunk(layers.file, &layers.layout, offset, into.len())?;
        if let Some(top) = layers.stack.top {
            match self.land(top, &layers.layout, offset, into).await? {
                Found::NotAll => {}
                found => return Ok(found),
            }
        }
        let index = part.chunk.index;
        for (position, (layer, layout)) in layers.frozen_with(index) {
            if layer.bytes_of(index) < part.offset + part.length {
                return Ok(Found::Short);
            }
            match self.land(layer.id, layout, offset, into).await? {
                Found::NotAll => layers.note_lacking(index, position + 1),
                found => return Ok(found),
            }
        }
        Ok(Found::NotAll)
    }

    /// Copies the chunks to the top that an update of this range changes only in part
    /// (protocol LY3). An empty range stands for an append there.
    ///
    /// # Errors
    /// As `write`. Nothing that programs see has changed then.
    pub async fn copy_up(&self, layers: &Layers, range: Range<u64>) -> Result<(), Status> {
        self.use_layers(layers)?;
        let size = u64::from(layers.layout.chunk_size);
        let last = range.end.saturating_sub(1).max(range.start);
        for index in BTreeSet::from([range.start / size, last / size]) {
            let Ok(index) = u32::try_from(index) else {
                continue;
            };
            let (start, bytes) = (layers.start_of(index), layers.frozen_bytes(index));
            let is_covered = range.start <= start && range.end >= start + u64::from(bytes);
            if bytes > 0 && !is_covered && !layers.in_top.lock().contains(&index) {
                self.copy_chunk_up(layers, index)
                    .await
                    .map_err(Status::refused)?;
            }
        }
        Ok(())
    }

    async fn copy_chunk_up(&self, layers: &Layers, index: u32) -> Result<(), Status> {
        let Some(top) = layers.stack.top else {
            return Ok(());
        };
        let found = self.chunks_from(top, &layers.layout, index).await?;
        // A chunk that has only a pending version may still be discarded.
        let committed = found.iter().filter(|chunk| chunk.version.0 > 0);
        layers.note_in_top(committed.clone().map(|chunk| chunk.index));
        if committed.take(1).any(|chunk| chunk.index == index) {
            return Ok(());
        }
        for layer in layers
            .stack
            .frozen
            .iter()
            .filter(|it| it.bytes_of(index) > 0)
        {
            if let Some(data) = self.read_chunk(layer, index).await? {
                self.store_first(&layers.layout, ChunkId { inode: top, index }, data)
                    .await?;
                break;
            }
        }
        layers.note_in_top([index]);
        Ok(())
    }

    /// The bytes below the limit of a chunk of a frozen layer. `None` if the layer lacks it.
    ///
    /// # Errors
    /// As `read`.
    pub async fn read_chunk(&self, layer: &Layer, index: u32) -> Result<Option<SharedBuf>, Status> {
        let length = if layer.layout.is_coded() {
            Some(layer.bytes_of(index))
        } else {
            let found = self.chunks_from(layer.id, &layer.layout, index).await?;
            let own = found.first().filter(|it| it.index == index);
            own.map(|it| it.length.min(layer.bytes_of(index)))
        };
        // Only a read says whether the chunk is missing because the layer was removed.
        let buf = self
            .shared
            .endpoint
            .buffers()
            .allocate(length.unwrap_or(0).max(1) as usize);
        let start = u64::from(index) * u64::from(layer.layout.chunk_size);
        let (read, mut buf) = self
            .read_chunks(layer.id, &layer.layout.for_frozen(), start, buf)
            .await;
        match (length, read?) {
            (None, Found::NotAll) => Ok(None),
            (Some(length @ 0), Found::Short) | (Some(length), Found::All) => {
                buf.truncate(length as usize);
                Ok(Some(buf.freeze()))
            }
            _ => {
                let message = format!("chunk {index} of the frozen layer {} has changed", layer.id);
                Err(Status::new(StatusCode::DataLost, message))
            }
        }
    }

    /// Stores a chunk, unless it has ever existed.
    ///
    /// # Errors
    /// As `write`.
    pub async fn store_first(
        &self,
        layout: &Layout,
        chunk: ChunkId,
        data: SharedBuf,
    ) -> Result<(), Status> {
        let mut job = match u32::try_from(data.len()).unwrap_or(u32::MAX) {
            0 => Job::without_payload(layout, chunk, Update::Extend { length: 0 }),
            length => Job::write(
                layout,
                ChunkRange {
                    chunk,
                    offset: 0,
                    length,
                },
                data,
            ),
        };
        if !self.shared.env.makes_mistake(Mistake::CopyUpAgain) {
            job.guard = Guard::Until(ChunkVersion(0));
        }
        match self.shared.update(&job, None, None, self.deadline()).await {
            Err(status) if status.code != StatusCode::ChunkChanged => Err(status),
            _ => Ok(()),
        }
    }

    /// Sends an update that changes nothing to each chain of these chunks.
    ///
    /// # Errors
    /// `Sealed`; else as `write`.
    pub async fn check_top(
        &self,
        inode: InodeId,
        layout: &Layout,
        indices: RangeInclusive<u32>,
    ) -> Result<(), Status> {
        let update = Update::Truncate {
            length: layout.chunk_size,
        };
        let indices = indices.take(layout.stripe_size as usize);
        let changes = indices.map(|index| (ChunkId { inode, index }, update, Guard::None));
        self.shared
            .change(layout, changes.collect(), self.deadline())
            .await
            .map(drop)
    }

    /// A page of the chunks of a layer from this one on, on its chain.
    async fn chunks_from(
        &self,
        layer: InodeId,
        layout: &Layout,
        index: u32,
    ) -> Result<Vec<FoundChunk>, Status> {
        let columns = self.columns(layout).await?;
        let chain = columns[index as usize % columns.len()];
        Ok(self
            .shared
            .chunks_on(chain, layer, index, self.deadline())
            .await?
            .chunks)
    }

    /// The lengths of all chunks of a layer, by their indices. A coded layer has all of them
    /// (protocol EC5).
    ///
    /// # Errors
    /// When a chain did not answer before the deadline.
    pub async fn chunk_lengths(
        &self,
        layer: InodeId,
        layout: &Layout,
    ) -> Result<BTreeMap<u32, u32>, Status> {
        if let Some(coding) = layout.coding() {
            return Ok(coding.chunk_lengths(layout.chunk_size));
        }
        let columns = &self.columns(layout).await?;
        let chains = BTreeSet::from_iter(columns.iter().copied());
        // A chunk on another chain than its own is never read.
        let own = |chain| async move {
            let mut chunks = self.chunks_of(chain, layer).await?;
            chunks.retain(|it| columns.get(it.index as usize % columns.len()) == Some(&chain));
            Ok::<_, Status>(chunks)
        };
        let lists: Vec<_> = chains.into_iter().map(own).collect();
        let lists: Vec<_> = stream::iter(lists)
            .buffer_unordered(PARTS_MAX)
            .try_collect()
            .await?;
        Ok(lists
            .into_iter()
            .flatten()
            .map(|chunk| (chunk.index, chunk.length))
            .collect())
    }

    /// The length of each chunk that a file with these layers shows, by index.
    ///
    /// # Errors
    /// As `chunk_lengths`.
    pub async fn visible_lengths(&self, layers: &Layers) -> Result<BTreeMap<u32, u32>, Status> {
        self.use_layers(layers)?;
        let mut lists = Vec::new();
        for (layer, layout) in layers.stack.all(&layers.layout) {
            lists.push(self.chunk_lengths(layer, layout).await?);
        }
        Ok(layers.stack.visible(lists))
    }

    /// Sets the markers of layers on a chain, and returns the last chunk of each (protocol LY4).
    /// Only metadata servers may do this.
    ///
    /// # Errors
    /// When the chain did not do this before the deadline.
    pub async fn seal_on(
        &self,
        chain: ChainId,
        layers: &[InodeId],
        marker: Marker,
    ) -> Result<Vec<Option<LastChunk>>, Status> {
        let mut all = Vec::with_capacity(layers.len());
        for layers in layers.chunks(BATCH_LENGTH_MAX) {
            let request = |chain: &Chain, _| SealRequest {
                chain: chain.id,
                chain_version: chain.version,
                layers: layers.to_vec(),
                marker,
            };
            let is_good = |last: &Vec<_>| last.len() == layers.len();
            all.extend(
                self.shared
                    .ask_head::<SealLayers>(chain, None, request, is_good, self.deadline())
                    .await?,
            );
        }
        Ok(all)
    }
}
