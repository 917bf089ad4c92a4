//! Many reads with one submission to the device (protocol BA4).
//!
//! This is for reads that need nothing but one range of a slot or of the log. `Engine::read` does
//! the others.

use std::{io, ops::Range, sync::Arc};

use common::{
    buf::{ForeignBuf, RegisteredBuf, SharedBuf},
    trace::{self, Subject},
};
use types::{checksum::Checksum, id::TargetId, version::ChunkVersion};

use super::{ChunkKey, Engine, NO_SUMS, ReadVersion, Run, Source, checksum_of_range, in_log, runs};
use crate::{
    device::{DeviceRead, ReadResult, ReadTarget},
    error::EngineError,
    group::{BLOCK_BYTES, block_count},
    log::Segment,
};

/// Waking a thread costs more than loading the checksums of a chunk from a cache. But loads that
/// need the disk should not all wait for each other.
const LOADS_PER_THREAD: usize = 8;

/// Which bytes the engine compares with their checksums.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verify {
    /// All.
    All,
    /// Only blocks of which a part is wanted. The caller compares the rest with the checksum that
    /// they should have (protocol ZC4).
    PartialBlocks,
}

/// A range of the committed version of a chunk. The version can be read as long as this exists.
pub struct PlannedRead {
    source: Source,
    range: Range<u32>,
    /// The segment and its block, if the range lies in the log.
    in_log: Option<(Arc<Segment>, u32)>,
    into: Option<ForeignBuf>,
    /// Its target, while its checksums are only in the record store.
    unloaded: Option<TargetId>,
}

impl std::fmt::Debug for PlannedRead {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "PlannedRead({}, {:?})", self.source.chunk, self.range)
    }
}

/// The result of a planned read.
#[derive(Debug)]
pub struct BatchRead {
    /// `None` if the bytes are in the memory of the client.
    pub data: Option<SharedBuf>,
    /// Their number. There are fewer than requested when the chunk ends earlier.
    pub length: u32,
    /// The checksum that they should have.
    pub checksum: Checksum,
    /// The length of the whole chunk in this version.
    pub chunk_length: u32,
    /// The version.
    pub version: ChunkVersion,
}

impl PlannedRead {
    /// How many bytes it returns.
    pub fn length(&self) -> u32 {
        self.range.end - self.range.start
    }

    /// The reads of the disk that it can need: one more if its checksums are not in memory.
    pub fn operations(&self) -> u64 {
        1 + u64::from(self.unloaded.is_some())
    }

    /// Lets the device write the bytes into memory of a client, if they are whole blocks. `lend`
    /// gets the number of bytes.
    ///
    /// The client can change them at any time, so only the client can verify them. Returns whether
    /// that is done.
    pub fn lend(&mut self, lend: impl FnOnce(usize) -> Option<ForeignBuf>) -> bool {
        if self.range.start.is_multiple_of(BLOCK_BYTES)
            && self.range.end.is_multiple_of(BLOCK_BYTES)
        {
            self.into = lend(self.length() as usize);
        }
        self.into.is_some()
    }

    fn unloaded_key(&self) -> Option<ChunkKey> {
        let (target, chunk) = (self.unloaded?, self.source.chunk);
        Some(ChunkKey { target, chunk })
    }

    fn blocks(&self) -> Range<u32> {
        self.range.start / BLOCK_BYTES..block_count(self.range.end)
    }

    fn bytes_of_blocks(&self) -> usize {
        self.blocks().len() * BLOCK_BYTES as usize
    }

    fn finish(self, buf: Option<RegisteredBuf>, verify: Verify) -> Result<BatchRead, EngineError> {
        let (source, range, blocks) = (&self.source, self.range.clone(), self.blocks());
        let skipped = (range.start % BLOCK_BYTES) as usize;
        if let Some(buf) = &buf {
            let last = buf.len() - BLOCK_BYTES as usize;
            let is_cut = !range.end.is_multiple_of(BLOCK_BYTES) && range.end < source.length();
            if verify == Verify::All {
                source.verify(blocks.start, buf)?;
            } else {
                if skipped > 0 {
                    source.verify(blocks.start, &buf[..BLOCK_BYTES as usize])?;
                }
                if is_cut {
                    source.verify(blocks.end - 1, &buf[last..])?;
                }
            }
        }
        let data = buf.map(|buf| buf.freeze().slice(skipped..skipped + range.len()));
        Ok(BatchRead {
            checksum: checksum_of_range(source, range, data.as_deref().unwrap_or_default()),
            data,
            length: self.length(),
            chunk_length: source.length(),
            version: source.version.head.version,
        })
    }

    fn failed(&self, error: &io::Error) -> EngineError {
        let (chunk, reason) = (self.source.chunk, error.to_string());
        EngineError::ReadFailed { chunk, reason }
    }
}

impl Engine {
    /// Finds up to `length` bytes of the committed version of a chunk. `None` if they do not exist,
    /// or if they do not lie in one piece on the device.
    pub fn plan_read(&self, key: ChunkKey, offset: u32, length: u32) -> Option<PlannedRead> {
        self.inner.health.check().ok()?;
        let version = self
            .inner
            .version_to_read(key, ReadVersion::Committed)
            .ok()?;

        let range = offset..offset.saturating_add(length).min(version.head.length);
        version.content.as_ref()?;
        let at_hand = Source::at_hand(key.chunk, version.clone(), &range);
        let unloaded = at_hand.is_none().then_some(key.target);
        let source = at_hand.unwrap_or_else(|| Source {
            chunk: key.chunk,
            version,
            detail: NO_SUMS.clone(),
        });
        if range.is_empty() {
            return None;
        }
        let mut read = PlannedRead {
            source,
            range,
            in_log: None,
            into: None,
            unloaded,
        };
        let (blocks, detail) = (read.blocks(), &read.source.detail);
        if detail
            .overlay
            .iter()
            .any(|(block, _)| blocks.contains(block))
        {
            let Ok([(Run::Log { segment, at }, ..)]) = <[_; 1]>::try_from(runs(detail, blocks))
            else {
                return None;
            };
            read.in_log = Some((segment, at));
        }
        Some(read)
    }

    /// Loads the checksums that reads lack. `Engine::read` handles those for which it fails.
    async fn load_for(&self, reads: &mut [PlannedRead]) {
        let mut lacking = Vec::from_iter(
            reads
                .iter_mut()
                .filter_map(|it| Some((it.unloaded_key()?, it))),
        );
        let mut loads = Vec::new();
        for some in lacking.chunks(LOADS_PER_THREAD) {
            loads.push(self.inner.load_sums(some.iter().map(|it| it.0).collect()));
        }
        let loaded = futures::future::try_join_all(loads)
            .await
            .unwrap_or_default();
        for ((key, read), sums) in lacking.iter_mut().zip(loaded.iter().flatten()) {
            if let Ok(Some(detail)) = self.inner.keep_sums(*key, &read.source.version, sums) {
                (read.source.detail, read.unloaded) = (detail, None);
            }
        }
    }

    /// Performs reads, and calls `done` for each in their order. It gets `None` for a read that
    /// cannot use the memory of the client, or whose checksums were replaced. The errors are
    /// `ChunkCorrupt` and `ReadFailed`.
    pub async fn read_planned(
        &self,
        mut reads: Vec<PlannedRead>,
        verify: Verify,
        mut done: impl FnMut(Option<Result<BatchRead, EngineError>>),
    ) {
        let _step = trace::step("disk", Subject::None);
        if reads.iter().any(|it| it.unloaded.is_some()) {
            Box::pin(self.load_for(&mut reads)).await;
        }
        let own = reads.iter().filter(|read| read.into.is_none());
        let (bytes, mut memory) = (own.map(PlannedRead::bytes_of_blocks).sum(), None);
        let requests = reads.iter_mut().map(|read| {
            let (file, offset) = match &read.in_log {
                Some((segment, at)) => in_log(segment, *at),
                None => read.source.in_slot(read.blocks().start),
            };
            let into = read.into.take().map_or_else(
                || {
                    let memory = memory.get_or_insert_with(|| self.inner.buffers.allocate(bytes));
                    ReadTarget::Own(memory.split_to(read.bytes_of_blocks()))
                },
                ReadTarget::Foreign,
            );
            DeviceRead { file, offset, into }
        });
        let requests: Vec<_> = requests.collect();
        let results: Vec<ReadResult> = match self.inner.slots.device().read_all(requests).await {
            Ok(results) => results,
            Err(error) => {
                return reads
                    .iter()
                    .for_each(|read| done(Some(Err(read.failed(&error)))));
            }
        };
        for (read, result) in reads.into_iter().zip(results) {
            done(match result {
                _ if read.unloaded.is_some() => None,
                Ok(buf) => Some(read.finish(buf, verify)),
                Err(error) if is_of_memory(&error) => None,
                Err(error) => Some(Err(read.failed(&error))),
            });
        }
    }
}

/// Whether a direct read failed because of the memory or because the device does not offer it, and
/// not because of the disk.
fn is_of_memory(error: &io::Error) -> bool {
    let kinds = [io::ErrorKind::Unsupported, io::ErrorKind::OutOfMemory];
    kinds.contains(&error.kind()) || error.raw_os_error() == Some(libc::EFAULT)
}
