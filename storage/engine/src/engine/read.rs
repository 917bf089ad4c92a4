//! Reads chunks: whole blocks are read from the device and compared with their checksums (D3), then
//! the requested part is returned.
//!
//! Blocks lie in the slot, or in the log if a small update wrote them. The reader holds the version
//! until the read has ended, and thereby its slot and segments, so that their bytes cannot be
//! reused in the meantime. A read that the device does not end in time has failed, and its bytes
//! are not used.

mod batch;

use std::{
    ops::Range,
    sync::{Arc, LazyLock},
};

use common::{
    buf::{RegisteredBuf, SharedBuf},
    trace::{self, Subject},
};
use futures::future::try_join_all;
use types::{checksum::Checksum, chunk::ChunkId};

use super::{ChunkKey, Engine, Inner, ReadOut, ReadVersion};
use crate::{
    blocks::checksums::join,
    checkpoint,
    chunk_meta::{Detail, StoredSums, Version},
    device::FileId,
    error::EngineError,
    group::{BLOCK_BYTES, block_count, round_up},
    log::{Location, Segment},
    metrics,
    slots::Slot,
};

pub use self::batch::{BatchRead, PlannedRead, Verify};

/// The checksums of a version may be evicted from memory. If the store has newer ones by then,
/// another task has replaced the version, and the read is retried with the new version. This many
/// retries in a row can only be caused by a fault.
const LOOKUPS_MAX: usize = 64;

static NO_SUMS: LazyLock<Arc<Detail>> = LazyLock::new(|| Arc::new(Detail::in_slot([])));

impl Engine {
    /// Reads up to `length` bytes of one version, starting at `offset`. Returns fewer bytes when
    /// the chunk ends earlier.
    ///
    /// # Errors
    /// `NotFound` when that version does not exist, `ChunkCorrupt`, `ReadFailed`, `UnknownTarget`,
    /// `Failed`.
    pub async fn read(
        &self,
        key: ChunkKey,
        version: ReadVersion,
        offset: u32,
        length: u32,
    ) -> Result<ReadOut, EngineError> {
        let _step = trace::step("disk", Subject::None);
        self.inner.health.check()?;
        let (version, source) = self
            .inner
            .source_to_read(key, version, offset..offset.saturating_add(length))
            .await?;
        let head = version.head;
        let end = offset.saturating_add(length).min(head.length);
        let out = |data, checksum| ReadOut {
            data,
            checksum,
            chunk_length: head.length,
            version: head.version,
        };
        let source = match source {
            Some(source) if offset < end => source,
            _ => {
                let nothing = self.inner.buffers.allocate(0).freeze();
                return Ok(out(nothing, Checksum::of(&[])));
            }
        };
        let blocks = offset / BLOCK_BYTES..block_count(end);
        let first_byte = blocks.start * BLOCK_BYTES;
        let buf = self
            .inner
            .buffers
            .allocate(((blocks.end - blocks.start) * BLOCK_BYTES) as usize);
        let buf = match self.inner.read_blocks(&source, blocks, buf).await {
            // Only the checksums of the blocks say which one is damaged.
            Err(error @ EngineError::ChunkCorrupt { .. }) if source.detail.sums.is_empty() => {
                return Err(Box::pin(self.scrub_chunk(key)).await?.unwrap_or(error));
            }
            read => read?,
        };
        let range = (offset - first_byte) as usize..(end - first_byte) as usize;
        let checksum = checksum_of_range(&source, offset..end, &buf[range.clone()]);
        Ok(out(buf.freeze().slice(range), checksum))
    }
}

/// A version to read from. Holds the version rather than its slot: `fold` takes every additional
/// reference to a slot as another version that uses it.
pub(crate) struct Source {
    chunk: ChunkId,
    version: Arc<Version>,
    pub(crate) detail: Arc<Detail>,
}

impl Source {
    /// The source for a range, if that needs nothing from the record store. A whole chunk
    /// is compared with the checksum in its record (protocol GW3).
    fn at_hand(chunk: ChunkId, version: Arc<Version>, range: &Range<u32>) -> Option<Self> {
        let is_whole = range.start == 0 && range.end >= version.head.length;
        let detail = match version.content.as_ref()?.detail() {
            Some(detail) => detail,
            None if is_whole => NO_SUMS.clone(),
            None if version.head.length <= BLOCK_BYTES => {
                Arc::new(Detail::in_slot([version.head.checksum]))
            }
            None => return None,
        };
        Some(Self {
            chunk,
            version,
            detail,
        })
    }

    pub(crate) fn slot(&self) -> &Arc<Slot> {
        let content = self.version.content.as_ref();
        &content.expect("a source has content").slot
    }

    /// The file and the offset of a block in the slot.
    fn in_slot(&self, block: u32) -> (FileId, u64) {
        let position = self.slot().position();
        let offset = position.offset() + u64::from(block) * u64::from(BLOCK_BYTES);
        (position.group.into(), offset)
    }

    /// The length of the whole content.
    pub(crate) fn length(&self) -> u32 {
        self.version.head.length
    }

    /// Compares whole blocks with their checksums, starting with block `first`.
    fn verify(&self, first: u32, blocks: &[u8]) -> Result<(), EngineError> {
        let (sums, size) = match &*self.detail.sums {
            [] => (
                std::slice::from_ref(&self.version.head.checksum),
                round_up(self.length()),
            ),
            sums => (sums, BLOCK_BYTES),
        };
        for (block, stored) in (first..).zip(blocks.chunks(size as usize)) {
            let block_length = (self.length() - block * size).min(size) as usize;
            if sums.get(block as usize) != Some(&Checksum::of(&stored[..block_length])) {
                let (chunk, position) = (self.chunk, self.slot().position());
                tracing::error!(%chunk, block, %position, "stored bytes do not match their checksum");
                return Err(EngineError::ChunkCorrupt { chunk, block });
            }
        }
        Ok(())
    }
}

/// Consecutive blocks that are also stored consecutively.
pub(crate) enum Run {
    Slot,
    Log { segment: Arc<Segment>, at: u32 },
    Memory(SharedBuf),
}

/// The file and the offset of a block of the log.
fn in_log(segment: &Segment, block: u32) -> (FileId, u64) {
    (segment.file(), u64::from(block) * u64::from(BLOCK_BYTES))
}

impl Inner {
    /// The requested version, and the source of its bytes if it has any.
    async fn source_to_read(
        &self,
        key: ChunkKey,
        which: ReadVersion,
        range: Range<u32>,
    ) -> Result<(Arc<Version>, Option<Source>), EngineError> {
        for _ in 0..LOOKUPS_MAX {
            let version = self.version_to_read(key, which)?;
            if version.content.is_none() {
                return Ok((version, None));
            }
            if let Some(source) = Source::at_hand(key.chunk, version.clone(), &range) {
                return Ok((version, Some(source)));
            }
            if let Some(source) = self.source(key, &version).await? {
                return Ok((version, Some(source)));
            }
        }
        Err(self.checksums_missing(key))
    }

    pub(crate) fn checksums_missing(&self, key: ChunkKey) -> EngineError {
        let chunk = key.chunk;
        self.health.fail(format!(
            "the checksums of chunk {chunk} are missing in the record store"
        ))
    }

    fn version_to_read(
        &self,
        key: ChunkKey,
        version: ReadVersion,
    ) -> Result<Arc<Version>, EngineError> {
        let mut state = self.state.lock();
        let record = state.find(key)?;
        let version = record.and_then(|record| match version {
            ReadVersion::Committed => record.committed.as_ref(),
            ReadVersion::Pending => record.pending.as_ref().or(record.committed.as_ref()),
        });
        let existing = version.filter(|version| version.head.exists()).cloned();
        existing.ok_or(EngineError::NotFound { chunk: key.chunk })
    }

    /// The source of a version's bytes; `None` when it has none, or when it was replaced and its
    /// checksums are no longer stored.
    pub(crate) async fn source(
        &self,
        key: ChunkKey,
        version: &Arc<Version>,
    ) -> Result<Option<Source>, EngineError> {
        let Some(content) = &version.content else {
            return Ok(None);
        };
        let detail = match content.detail() {
            Some(detail) => Some(detail),
            None => match self.load_sums(vec![key]).await?.pop() {
                Some(sums) => self.keep_sums(key, version, &sums)?,
                None => None,
            },
        };
        Ok(detail.map(|detail| Source {
            chunk: key.chunk,
            version: version.clone(),
            detail,
        }))
    }

    /// Loads the checksums of some chunks from the store, on one thread.
    async fn load_sums(&self, keys: Vec<ChunkKey>) -> Result<Vec<StoredSums>, EngineError> {
        metrics::loaded_checksums(keys.len());
        let (store, limit) = (self.store.clone(), self.store_limit);
        let load = move || {
            keys.into_iter()
                .map(|key| checkpoint::load_sums(&*store, key))
                .collect::<Result<_, _>>()
        };
        let reason = match self.env.timeout(limit, self.env.blocking(load)).await {
            Ok(Ok(sums)) => return Ok(sums),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("the record store did not answer within {limit:?}"),
        };
        Err(self.health.fail(reason))
    }

    /// Gives a version its checksums. `None` if the store has those of a later one.
    fn keep_sums(
        &self,
        key: ChunkKey,
        version: &Version,
        sums: &StoredSums,
    ) -> Result<Option<Arc<Detail>>, EngineError> {
        let Some(content) = &version.content else {
            return Ok(None);
        };
        let Some(stored) = sums.of(&version.head, content.slot.position()) else {
            return Ok(None);
        };
        let detail = Arc::new(Detail::in_slot(crate::stored::checksums_from(&stored.sums)));
        if detail.sums.len() != block_count(version.head.length) as usize {
            return Err(self.checksums_missing(key));
        }
        content.set_detail(detail.clone());

        Ok(Some(detail))
    }

    /// Reads blocks into `buf`, which has exactly their size, and verifies them. Bytes behind the
    /// end of the content in its last block are undefined.
    pub(crate) async fn read_blocks(
        &self,
        source: &Source,
        blocks: Range<u32>,
        mut buf: RegisteredBuf,
    ) -> Result<RegisteredBuf, EngineError> {
        let detail = &*source.detail;
        let buf = if detail.overlay.is_empty() {
            self.read_run(source, Run::Slot, blocks.start, buf).await?
        } else {
            let mut reads = Vec::new();
            for (run, first, count) in runs(detail, blocks.clone()) {
                let part = buf.split_to((count * BLOCK_BYTES) as usize);
                reads.push(self.read_run(source, run, first, part));
            }
            let mut parts = try_join_all(reads).await?.into_iter();
            let mut whole = parts.next().unwrap_or(buf);
            for part in parts {
                let joined = whole.unsplit(part);
                assert!(joined.is_ok(), "the parts are adjacent");
            }
            whole
        };
        source.verify(blocks.start, &buf)?;
        Ok(buf)
    }

    async fn read_run(
        &self,
        source: &Source,
        run: Run,
        first: u32,
        mut buf: RegisteredBuf,
    ) -> Result<RegisteredBuf, EngineError> {
        let (file, offset) = match &run {
            Run::Slot => source.in_slot(first),
            Run::Log { segment, at } => in_log(segment, *at),
            Run::Memory(bytes) => {
                buf.copy_from_slice(bytes);
                return Ok(buf);
            }
        };
        let read = self.slots.device().read(file, offset, buf).await;
        read.map_err(|error| EngineError::ReadFailed {
            chunk: source.chunk,
            reason: error.to_string(),
        })
    }
}

/// Splits the blocks into runs. Returns each with its first block and the number of blocks.
pub(crate) fn runs(detail: &Detail, blocks: Range<u32>) -> Vec<(Run, u32, u32)> {
    let mut runs: Vec<(Run, u32, u32)> = Vec::new();
    let mut overlay = detail.overlay.iter().peekable();
    while overlay
        .next_if(|(block, _)| *block < blocks.start)
        .is_some()
    {}
    for block in blocks {
        let logged = overlay.next_if(|(overlaid, _)| *overlaid == block);
        let run = match logged.map(|(_, logged)| (logged.data.location(), logged.at)) {
            None => Run::Slot,
            Some((Location::Log { segment, at }, index)) => Run::Log {
                segment,
                at: at + index,
            },
            Some((Location::Memory(bytes), index)) => {
                let start = (index * BLOCK_BYTES) as usize;
                Run::Memory(bytes.slice(start..start + BLOCK_BYTES as usize))
            }
        };
        match (runs.last_mut(), &run) {
            (Some((Run::Slot, _, count)), Run::Slot) => *count += 1,
            (
                Some((Run::Log { segment, at }, _, count)),
                Run::Log {
                    segment: next,
                    at: to,
                },
            ) if segment.number == next.number && *at + *count == *to => {
                *count += 1;
            }
            _ => runs.push((run, block, 1)),
        }
    }
    runs
}

/// The checksum of a range of the content. Combines the known checksums of whole blocks. It needs
/// `bytes` only for partial blocks, which must have been verified.
fn checksum_of_range(source: &Source, range: Range<u32>, bytes: &[u8]) -> Checksum {
    if range == (0..source.length()) {
        return source.version.head.checksum;
    }
    let mut checksum = Checksum::default();
    let mut at = range.start;
    while at < range.end {
        let block = at / BLOCK_BYTES;
        let block_end = (block * BLOCK_BYTES + BLOCK_BYTES).min(source.length());
        let end = block_end.min(range.end);
        let whole = at.is_multiple_of(BLOCK_BYTES) && end == block_end;
        checksum = match source.detail.sums.get(block as usize) {
            Some(&known) if whole => join(checksum, known, end - at),
            _ => {
                let part = (at - range.start) as usize..(end - range.start) as usize;
                checksum.append(&bytes[part])
            }
        };
        at = end;
    }
    checksum
}
