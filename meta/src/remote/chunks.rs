//! The chunk storage as the namespace needs it, behind a trait so that tests need no storage nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

use async_trait::async_trait;
use common::sync::Mutex;
use tokio::sync::Notify;
use types::{
    chunk::ChunkId,
    id::{ChainId, InodeId},
    layer::{Layer, Stack},
    layout::Layout,
    routing::RoutingInfo,
    rpc::{
        mover::EncodeRequest,
        storage::{
            FoundChunk, HeldOfFile, LastChunk, ListFilesReply, Marker, MeasureFilesReply, Removal,
            Removed,
        },
    },
    status::{Status, StatusCode},
    version::ChunkVersion,
};

/// The chunks of files.
#[async_trait]
pub trait Chunks: Send + Sync + fmt::Debug + 'static {
    /// Removes chunks of removed files for a short time, and returns a result for each.
    async fn remove(&self, removals: &[Removal]) -> Vec<Result<Removed, Status>>;

    /// Finds the chunks of a file from the one that would hold the byte at offset `length`. Also
    /// returns whether there may be more.
    async fn behind(
        &self,
        inode: InodeId,
        layout: &Layout,
        length: u64,
    ) -> Result<(Vec<FoundChunk>, bool), Status>;

    /// Cuts the chunks that `behind` has found. A chunk is cut only in the version in which it was
    /// found, so that a late call removes no newer data. Returns `ChunkChanged` when a chunk was
    /// written to since.
    async fn cut(
        &self,
        inode: InodeId,
        layout: &Layout,
        length: u64,
        found: Vec<FoundChunk>,
    ) -> Result<(), Status>;

    /// The last chunk of a file.
    async fn last_chunk(
        &self,
        inode: InodeId,
        layout: &Layout,
    ) -> Result<Option<LastChunk>, Status>;

    /// How many bytes the chunks of a file hold.
    async fn held(&self, inode: InodeId, layout: &Layout) -> Result<u64, Status>;

    /// A page of the files that have chunks on a chain, starting at a chunk.
    async fn files_on(&self, chain: ChainId, from: ChunkId) -> Result<ListFilesReply, Status>;

    /// How much data a chain holds of each file: a page of files, starting at a chunk.
    async fn measure_on(&self, chain: ChainId, from: ChunkId) -> Result<MeasureFilesReply, Status>;

    /// Removes the chunks of a file from one chain; returns how many there were.
    async fn remove_from(&self, chain: ChainId, inode: InodeId) -> Result<u64, Status>;

    /// Sets the markers of layers on one chain, and returns the last chunk of each there
    /// (protocol LY4).
    async fn seal_on(
        &self,
        chain: ChainId,
        layers: &[InodeId],
        marker: Marker,
    ) -> Result<Vec<Option<LastChunk>>, Status>;

    /// The lengths of all chunks of a layer, by their indices.
    async fn lengths(&self, layer: InodeId, layout: &Layout) -> Result<BTreeMap<u32, u32>, Status>;

    /// Copies what a frozen layer has of a chunk to a new layer with this layout.
    async fn copy(&self, from: &Layer, to: ChunkId, layout: &Layout) -> Result<(), Status>;

    /// Stores some stripes of a coded layer.
    async fn encode(&self, request: &EncodeRequest) -> Result<(), Status>;

    /// The stripes of a coded layer that lack a shard.
    async fn incomplete_stripes(&self, layer: &Layer) -> Result<Vec<u32>, Status>;
}

/// How many bytes the chunks hold that a file with these layers shows.
pub(crate) async fn held_by(
    chunks: &dyn Chunks,
    stack: &Stack,
    layout: &Layout,
) -> Result<u64, Status> {
    if let (Some(top), []) = (stack.top, &stack.frozen[..]) {
        return chunks.held(top, layout).await;
    }
    let lists = lengths_of(chunks, stack, layout).await?;
    Ok(stack.visible(lists).into_values().map(u64::from).sum())
}

/// `Chunks::lengths` of each layer, from the top down.
pub(crate) async fn lengths_of(
    chunks: &dyn Chunks,
    stack: &Stack,
    layout: &Layout,
) -> Result<Vec<BTreeMap<u32, u32>>, Status> {
    let lists = stack
        .all(layout)
        .map(|(layer, layout)| chunks.lengths(layer, layout));
    futures::future::try_join_all(Vec::from_iter(lists)).await
}

/// Chunks in memory without content, all on one chain. Tests can make the calls fail.
#[derive(Debug, Default)]
pub struct MemChunks {
    chunks: Mutex<BTreeMap<ChunkId, MemChunk>>,
    /// The last version that was given out.
    clock: Mutex<u32>,
    markers: Mutex<BTreeMap<InodeId, Marker>>,
    broken: Mutex<bool>,
    calls: Mutex<u64>,
    held: Mutex<Option<(Step, Arc<Held>)>>,
}

/// The most chunks or files in one result. It is small, so that tests see several pages.
const FOUND_MAX: usize = 3;
/// The chain of all chunks.
const CHAIN: ChainId = ChainId(2);

/// A step at which a truncate or a merge can be paused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Before it searches for chunks.
    Find,
    /// Before it cuts the chunks.
    Cut,
    /// Before a merge copies a chunk.
    Copy,
    /// After it has listed the chunks of a layer.
    Listed,
}

/// A paused truncate or merge.
#[derive(Debug, Default)]
pub struct Held {
    /// Notified when it has reached the step.
    pub reached: Notify,
    /// Notify this to continue it.
    pub release: Notify,
}

/// The first chunk that may lose bytes when a file is cut, and how many of its bytes are kept.
fn boundary(layout: &Layout, length: u64) -> Option<(u32, u32)> {
    let size = u64::from(layout.chunk_size);
    let first = u32::try_from(length / size).ok()?;
    Some((first, u32::try_from(length % size).ok()?))
}

#[derive(Clone, Copy, Debug, Default)]
struct MemChunk {
    length: u32,
    version: ChunkVersion,
}

impl MemChunks {
    /// Records a write of the bytes up to `end`.
    ///
    /// # Panics
    /// When `end` is beyond the last chunk index.
    pub fn write(&self, inode: InodeId, layout: &Layout, end: u64) {
        self.write_at(inode, layout, 0, end);
    }

    /// Records a write of `length` bytes at `offset`.
    pub fn write_at(&self, inode: InodeId, layout: &Layout, offset: u64, length: u64) {
        let mut chunks = self.chunks.lock();
        for part in layout.split(inode, offset, length) {
            let chunk = chunks.entry(part.chunk).or_default();
            chunk.length = chunk.length.max(part.offset + part.length);
            chunk.version = self.new_version();
        }
    }

    fn new_version(&self) -> ChunkVersion {
        let mut clock = self.clock.lock();
        *clock += 1;
        ChunkVersion(*clock)
    }

    /// How many bytes the chunks of a file hold.
    pub fn bytes_of(&self, inode: InodeId) -> u64 {
        let found = self.of(inode, 0);
        found.iter().map(|(_, chunk)| u64::from(chunk.length)).sum()
    }

    /// The marker of a layer.
    pub fn marker(&self, layer: InodeId) -> Option<Marker> {
        self.markers.lock().get(&layer).copied()
    }

    fn check_unsealed(&self, layer: InodeId) -> Result<(), Status> {
        if self.marker(layer).is_some() {
            Err(Status::new(StatusCode::Sealed, "the layer is sealed"))
        } else {
            Ok(())
        }
    }

    /// How many chunks there are.
    pub fn count(&self) -> usize {
        self.chunks.lock().len()
    }

    /// How many calls there were.
    pub fn call_count(&self) -> u64 {
        *self.calls.lock()
    }

    /// Makes every call fail from now on, or succeed again.
    pub fn set_broken(&self, broken: bool) {
        *self.broken.lock() = broken;
    }

    /// Pauses the next truncate or merge that reaches this step.
    pub fn hold(&self, step: Step) -> Arc<Held> {
        let held = Arc::<Held>::default();
        *self.held.lock() = Some((step, held.clone()));
        held
    }

    async fn wait(&self, step: Step) {
        let held = self.held.lock().take_if(|(at, _)| *at == step);
        if let Some((_, held)) = held {
            held.reached.notify_one();
            held.release.notified().await;
        }
    }

    fn check(&self) -> Result<(), Status> {
        *self.calls.lock() += 1;
        if *self.broken.lock() {
            return Err(Status::new(StatusCode::Unreachable, "storage is away"));
        }
        Ok(())
    }

    fn of(&self, inode: InodeId, from_index: u32) -> Vec<(ChunkId, MemChunk)> {
        let id = |index| ChunkId { inode, index };
        let chunks = self.chunks.lock();
        let found = chunks.range(id(from_index)..=id(u32::MAX));
        found.map(|(id, chunk)| (*id, *chunk)).collect()
    }
}

#[async_trait]
impl Chunks for MemChunks {
    async fn seal_on(
        &self,
        _chain: ChainId,
        layers: &[InodeId],
        marker: Marker,
    ) -> Result<Vec<Option<LastChunk>>, Status> {
        self.check()?;
        let seal = |layer: &InodeId| {
            self.markers
                .lock()
                .entry(*layer)
                .and_modify(|it| *it = marker.max(*it))
                .or_insert(marker);
            self.of(*layer, 0).last().map(|(id, chunk)| LastChunk {
                index: id.index,
                length: chunk.length,
            })
        };
        Ok(layers.iter().map(seal).collect())
    }

    async fn lengths(&self, layer: InodeId, layout: &Layout) -> Result<BTreeMap<u32, u32>, Status> {
        self.check()?;
        let found = self.of(layer, 0);
        if let Some(coding) = layout
            .coding()
            .filter(|it| found.len() == it.stripes() as usize)
        {
            return Ok(coding.chunk_lengths(layout.chunk_size));
        }
        self.wait(Step::Listed).await;
        Ok(found
            .iter()
            .map(|(id, chunk)| (id.index, chunk.length))
            .collect())
    }

    async fn copy(&self, from: &Layer, to: ChunkId, _layout: &Layout) -> Result<(), Status> {
        self.check()?;
        self.wait(Step::Copy).await;
        let mut chunks = self.chunks.lock();
        let index = if from.layout.is_coded() { 0 } else { to.index };
        if let Some(chunk) = chunks
            .get(&ChunkId {
                inode: from.id,
                index,
            })
            .copied()
        {
            chunks.insert(
                to,
                MemChunk {
                    length: chunk.length.min(from.bytes_of(to.index)),
                    ..chunk
                },
            );
        }
        Ok(())
    }

    /// One full chunk stands for each stripe.
    async fn encode(&self, request: &EncodeRequest) -> Result<(), Status> {
        self.check()?;
        self.wait(Step::Copy).await;
        let (layer, size) = (&request.layer, u64::from(request.layer.layout.chunk_size));
        let (first, count) = (
            u64::from(request.stripes.start),
            request.stripes.len() as u64,
        );
        self.write_at(layer.id, &layer.layout, first * size, count * size);
        Ok(())
    }

    async fn incomplete_stripes(&self, layer: &Layer) -> Result<Vec<u32>, Status> {
        self.check()?;
        let (chunks, stripes) = (
            self.chunks.lock(),
            layer.layout.coding().map_or(0, |it| it.stripes()),
        );
        Ok(Vec::from_iter((0..stripes).filter(|&index| {
            !chunks.contains_key(&ChunkId {
                inode: layer.id,
                index,
            })
        })))
    }

    async fn remove(&self, removals: &[Removal]) -> Vec<Result<Removed, Status>> {
        let remove = |&Removal {
                          inode, is_layer, ..
                      }| {
            self.check()?;
            let chunks = self.of(inode, 0).len() as u64;
            if chunks > 0 && (is_layer || self.marker(inode).is_some()) {
                self.markers.lock().insert(inode, Marker::Retired);
            }
            self.chunks.lock().retain(|id, _| id.inode != inode);
            Ok(Removed {
                chunks,
                is_done: true,
            })
        };
        removals.iter().map(remove).collect()
    }

    async fn files_on(&self, chain: ChainId, from: ChunkId) -> Result<ListFilesReply, Status> {
        self.check()?;
        let chunks = self.chunks.lock();
        let mut files: Vec<_> = match chain {
            CHAIN => chunks.range(from..).map(|(id, _)| id.inode).collect(),
            _ => Vec::new(),
        };
        files.dedup();
        let next = files.get(FOUND_MAX).map(|inode| ChunkId {
            inode: *inode,
            index: 0,
        });
        files.truncate(FOUND_MAX);
        Ok(ListFilesReply { files, next })
    }

    async fn measure_on(&self, chain: ChainId, from: ChunkId) -> Result<MeasureFilesReply, Status> {
        self.check()?;
        let chunks = self.chunks.lock();
        // One chunk in each page, so that most files are spread over several pages.
        let mut found = chunks.range(from..).filter(|_| chain == CHAIN);
        let files = found.next().map(|(id, chunk)| HeldOfFile {
            is_sealed: self.marker(id.inode).is_some(),
            inode: id.inode,
            bytes: chunk.length.into(),
            last: LastChunk {
                index: id.index,
                length: chunk.length,
            },
        });
        Ok(MeasureFilesReply {
            files: files.into_iter().collect(),
            next: found.next().map(|(id, _)| *id),
        })
    }

    async fn remove_from(&self, chain: ChainId, inode: InodeId) -> Result<u64, Status> {
        Ok(self
            .remove(&[Removal {
                chain,
                inode,
                is_layer: false,
            }])
            .await
            .remove(0)?
            .chunks)
    }

    async fn behind(
        &self,
        inode: InodeId,
        layout: &Layout,
        length: u64,
    ) -> Result<(Vec<FoundChunk>, bool), Status> {
        self.check()?;
        self.wait(Step::Find).await;
        let Some((first, _)) = boundary(layout, length) else {
            return Ok((Vec::new(), false));
        };
        let found = self.of(inode, first).into_iter();
        let found = found.map(|(id, chunk)| FoundChunk {
            index: id.index,
            version: chunk.version,
            length: chunk.length,
        });
        let mut found: Vec<_> = found.collect();
        let more = found.len() > FOUND_MAX;
        found.truncate(FOUND_MAX);
        Ok((found, more))
    }

    async fn cut(
        &self,
        inode: InodeId,
        layout: &Layout,
        length: u64,
        found: Vec<FoundChunk>,
    ) -> Result<(), Status> {
        self.check()?;
        self.wait(Step::Cut).await;
        self.check_unsealed(inode)?;
        let Some((first, kept)) = boundary(layout, length) else {
            return Ok(());
        };
        let mut result = Ok(());
        let mut chunks = self.chunks.lock();
        for seen in found {
            let id = ChunkId {
                inode,
                index: seen.index,
            };
            match chunks.get_mut(&id) {
                Some(now) if now.version != seen.version => {
                    let why = "the chunk was written to since it was found";
                    result = Err(Status::new(StatusCode::ChunkChanged, why));
                }
                Some(now) if id.index == first && kept > 0 => {
                    now.length = now.length.min(kept);
                    now.version = self.new_version();
                }
                _ => {
                    chunks.remove(&id);
                }
            }
        }
        result
    }

    async fn held(&self, inode: InodeId, _layout: &Layout) -> Result<u64, Status> {
        self.check()?;
        Ok(self.bytes_of(inode))
    }

    async fn last_chunk(
        &self,
        inode: InodeId,
        _layout: &Layout,
    ) -> Result<Option<LastChunk>, Status> {
        self.check()?;
        let found = self.of(inode, 0);
        Ok(found.last().map(|(id, chunk)| LastChunk {
            index: id.index,
            length: chunk.length,
        }))
    }
}

/// The chains of a file that the map knows.
pub(crate) fn chains_of(map: &RoutingInfo, layout: &Layout) -> BTreeSet<ChainId> {
    BTreeSet::from_iter(layout.chains(map))
}
