//! Writes the bytes of a new version to their location: the log, the space after the committed
//! bytes, or a new slot.
//!
//! Every write starts at the start of a block and is padded with zeros to the end of a block. A
//! slot is written strictly from start to end (`Slot::claim`). Old bytes that are kept are verified
//! when they are read, and unchanged blocks keep their checksums.

use std::{ops::Range, sync::Arc};

use common::buf::{RegisteredBuf, SharedBuf};
use tokio::sync::SemaphorePermit;
use types::{checksum::Checksum, stored_namespace::is_log};

use super::{
    super::read::Source,
    Shape,
    plan::{Plan, kept_blocks},
};
use crate::{
    blocks::{
        Blocks, Locations, Patch,
        checksums::{Hashed, of_blocks, of_whole, replace_block, replace_end},
    },
    chunk_meta::{Content, Detail, Logged},
    engine::{Inner, UpdateRequest},
    error::EngineError,
    group::{BLOCK_BYTES, DEVICE_BLOCK_BYTES, SizeClass, block_count, round_down, round_up},
    log::{
        LogData, PayloadPart,
        entry::{StoredBody, StoredPatch},
    },
    slots::{Purpose, Slot},
    stored::{StoredPosition, checksums_to},
};

/// The number of blocks that updates may build in memory at the same time: 256 MiB, four of the
/// largest chunks. Without this limit, small requests such as many `Extend`s could make a node
/// allocate gigabytes.
pub(in crate::engine) const BUILD_BLOCKS_MAX: usize = (256 << 20) / BLOCK_BYTES as usize;

/// The content of a new version that is not durable yet.
pub(super) struct Written {
    pub(super) content: Option<Content>,
    /// The checksum of the whole content.
    pub(super) checksum: Checksum,
    /// How the content is described in the log.
    pub(super) body: StoredBody,
    /// The blocks to write into the log.
    pub(super) payload: Option<(Arc<LogData>, PayloadPart)>,
    /// Whether bytes were written to the slot.
    pub(super) in_slot: bool,
}

impl Written {
    /// The bytes of the last block, if it is partial and the payload ends the content.
    pub(super) fn partial_last_block<'a>(
        &'a self,
        request: &'a UpdateRequest,
        shape: &Shape,
    ) -> Option<&'a [u8]> {
        let length = (shape.length % BLOCK_BYTES) as usize;
        if length == 0 || shape.payload.as_ref()?.end != shape.length {
            return None;
        }
        if self.in_slot {
            request.payload.as_ref()?.rchunks_exact(length).next()
        } else {
            let (_, logged) = self.payload.as_ref()?;
            logged
                .bytes
                .rchunks(BLOCK_BYTES as usize)
                .next()?
                .get(..length)
        }
    }
}

/// Bytes in memory that are to be written.
struct Image {
    /// Consecutive buffers. Together they are whole blocks.
    buffers: Vec<SharedBuf>,
    /// The checksums of the blocks, without the padding at the end.
    sums: Vec<Checksum>,
}

/// The committed version that an update applies to.
#[derive(Clone, Copy)]
pub(super) struct Base<'a> {
    pub(super) checksum: Checksum,
    pub(super) source: &'a Source,
}

impl Inner {
    pub(super) async fn write_content(
        &self,
        request: &UpdateRequest,
        base: Option<Base<'_>>,
        shape: &Shape,
    ) -> Result<Written, EngineError> {
        let old = base.map(|base| (base.source.length(), &**base.source.slot()));
        let before = old.map(|(_, slot)| slot.position().group.class);
        let class = SizeClass::of_chunk(
            request.key.chunk,
            shape.length.max(self.slot_bytes_min),
            before,
        );
        let class = class.expect("the shape was checked against the largest class");
        let plan = Plan::of(class, shape, old, self.small_update_bytes);
        match (plan, base) {
            (Plan::Empty, _) => Ok(Written {
                content: None,
                checksum: Checksum::of(&[]),
                body: StoredBody::Empty,
                payload: None,
                in_slot: false,
            }),
            (Plan::Same, Some(base)) => Ok(Written {
                content: Some(Content::new(
                    base.source.slot().clone(),
                    Some(base.source.detail.clone()),
                )),
                checksum: base.checksum,
                body: StoredBody::Same,
                payload: None,
                in_slot: false,
            }),
            (Plan::Truncate, Some(base)) => self.truncate(base, shape.length).await,
            (Plan::Log(blocks), Some(base)) => self.log(request, base, shape, blocks).await,
            (Plan::Append(from), Some(base)) => self.append(request, base, shape, from).await,
            (Plan::Copy, base) => {
                self.copy(request, base.map(|base| base.source), shape, class)
                    .await
            }
            (Plan::Same | Plan::Truncate | Plan::Log(_) | Plan::Append(_), None) => {
                unreachable!("these plans are made only for existing content")
            }
        }
    }

    /// Keeps the first `length` bytes of the old content in its slot.
    async fn truncate(&self, base: Base<'_>, length: u32) -> Result<Written, EngineError> {
        let mut patches = Vec::new();
        let last = round_down(length) / BLOCK_BYTES;
        if !length.is_multiple_of(BLOCK_BYTES) {
            let buf = self.buffers.allocate(BLOCK_BYTES as usize);
            let buf = self.read_blocks(base.source, last..last + 1, buf).await?;
            let rest = (length % BLOCK_BYTES) as usize;
            patches.push(Patch {
                first: last,
                sums: vec![Checksum::of(&buf[..rest])],
                locations: Locations::Kept,
            });
        }
        let keep = block_count(length);
        Ok(patched(base, length, keep, &patches, None))
    }

    /// Puts the changed blocks into the log.
    async fn log(
        &self,
        request: &UpdateRequest,
        base: Base<'_>,
        shape: &Shape,
        blocks: Range<u32>,
    ) -> Result<Written, EngineError> {
        let bytes = self
            .changed_blocks(request, base.source, shape, blocks.clone())
            .await?;
        let content = (shape.length - blocks.start * BLOCK_BYTES) as usize;
        let hashed = shape.hashed_at(&blocks);
        let sums: Vec<Checksum> = match hashed {
            Some(hashed) => hashed.blocks().to_vec(),
            None => of_blocks(&bytes[..content.min(bytes.len())]).collect(),
        };
        // Only metadata servers read these chunks, so no client can see a header in the padding.
        let padding = if is_log(request.key.chunk.inode) {
            bytes.len().saturating_sub(content)
        } else {
            0
        };
        let data = LogData::new(request.key, bytes.clone(), padding);
        let patch = logged(blocks.start, sums, &data, 0);
        let keep = block_count(base.source.length());
        let checksum = hashed.map(Hashed::whole);
        let payload = Some((data, PayloadPart { bytes, checksum }));
        Ok(patched(base, shape.length, keep, &[patch], payload))
    }

    /// Builds the changed blocks: the payload, zeros, and the kept bytes of blocks that change only
    /// partly.
    async fn changed_blocks(
        &self,
        request: &UpdateRequest,
        source: &Source,
        shape: &Shape,
        blocks: Range<u32>,
    ) -> Result<SharedBuf, EngineError> {
        let bytes = blocks.start * BLOCK_BYTES..blocks.end * BLOCK_BYTES;
        if let (Some(payload), Some(range)) = (&request.payload, &shape.payload)
            && *range == bytes
        {
            let checksum = match &shape.hashed {
                Some(hashed) => hashed.whole(),
                None => Checksum::of(payload),
            };
            if checksum != request.payload_checksum {
                return Err(payload_mismatch(request));
            }
            return Ok(payload.clone());
        }
        let mut buf = self
            .buffers
            .allocate_zeroed((bytes.end - bytes.start) as usize);
        let mut stays: Vec<u32> = [blocks.start, blocks.end - 1]
            .into_iter()
            .filter(|&block| shape.keeps_part_of(block))
            .collect();
        stays.dedup();
        for block in stays {
            let kept = shape
                .kept
                .saturating_sub(block * BLOCK_BYTES)
                .min(BLOCK_BYTES) as usize;
            let to = ((block - blocks.start) * BLOCK_BYTES) as usize;
            if let Some(old) = self.last_blocks.get(&source.detail, block) {
                buf[to..to + kept].copy_from_slice(&old[..kept]);
            } else {
                let old = self.buffers.allocate(BLOCK_BYTES as usize);
                let old = self.read_blocks(source, block..block + 1, old).await?;
                buf[to..to + kept].copy_from_slice(&old[..kept]);
            }
        }
        place_payload(&mut buf, bytes.start, request, shape);
        Ok(buf.freeze())
    }

    /// Writes new bytes after the old ones in their slot, starting at block `from`, which has been
    /// claimed. If the last old block is partial, its new content goes into the log.
    async fn append(
        &self,
        request: &UpdateRequest,
        base: Base<'_>,
        shape: &Shape,
        from: u32,
    ) -> Result<Written, EngineError> {
        let start = from * BLOCK_BYTES;
        let mut patches = Vec::new();
        let mut payload = None;
        if !base.source.length().is_multiple_of(BLOCK_BYTES) {
            let changed = self.changed_blocks(request, base.source, shape, from - 1..from);
            let bytes = changed.await?;
            let data = LogData::new(request.key, bytes.clone(), 0);
            patches.push(logged(from - 1, of_blocks(&bytes).collect(), &data, 0));
            payload = Some((data, bytes.into()));
        }
        let mut _permit = None;
        let image = match &request.payload {
            Some(payload) if shape.payload.as_ref().is_some_and(|at| at.start == start) => {
                self.payload_image(request, payload, shape)?
            }
            _ => {
                _permit = self.build_permits(shape.length - start).await;
                let mut buf = self
                    .buffers
                    .allocate_zeroed(round_up(shape.length - start) as usize);
                place_payload(&mut buf, start, request, shape);
                image_of(buf, shape.length - start)
            }
        };
        patches.push(Patch {
            first: from,
            sums: image.sums,
            locations: Locations::Slot,
        });
        self.write_image(base.source.slot(), start, image.buffers)
            .await?;
        let keep = block_count(base.source.length());
        let mut written = patched(base, shape.length, keep, &patches, payload);
        written.in_slot = true;
        Ok(written)
    }

    /// Writes the whole content to a new slot.
    async fn copy(
        &self,
        request: &UpdateRequest,
        old: Option<&Source>,
        shape: &Shape,
        class: SizeClass,
    ) -> Result<Written, EngineError> {
        let purpose = match old {
            _ if request.key.chunk.is_needed_to_remove() => Purpose::NamespaceLog,
            Some(old) if old.slot().position().group.class >= class => Purpose::NewVersion,
            _ if types::stored_namespace::owns(request.key.chunk.inode) => Purpose::NamespaceImage,
            _ => Purpose::NewChunk,
        };
        let slot = self.allocate(class, purpose).await?;
        let mut _permit = None;
        let (checksum, image) = match &request.payload {
            Some(payload) if shape.payload == Some(0..shape.length) => (
                request.payload_checksum,
                self.payload_image(request, payload, shape)?,
            ),
            _ => {
                _permit = self.build_permits(shape.length).await;
                let image = self.merge(request, old, shape).await?;
                (of_whole(&image.sums, shape.length), image)
            }
        };
        let position = StoredPosition::of(slot.position());
        let sums = checksums_to(&image.sums);
        if round_up(shape.length) <= self.small_update_bytes {
            // Write only to the log now, which needs one sync instead of two. The bytes are folded
            // into the slot later.
            let bytes = self.concatenate(image.buffers);
            let data = LogData::new(request.key, bytes.clone(), 0);
            let detail = Blocks::in_slot(Vec::new()).patched(0, &[logged(0, image.sums, &data, 0)]);
            let detail = detail.expect("a patch of all blocks fits");
            return Ok(Written {
                content: Some(Content::new(slot, Some(Arc::new(detail)))),
                checksum,
                body: StoredBody::Logged { position, sums },
                payload: Some((data, bytes.into())),
                in_slot: false,
            });
        }
        let claimed = slot.claim(0, round_up(shape.length));
        assert!(claimed, "a new slot has not been written");
        self.write_image(&slot, 0, image.buffers).await?;
        let detail = Arc::new(Blocks::in_slot(image.sums));
        Ok(Written {
            content: Some(Content::new(slot, Some(detail))),
            checksum,
            body: StoredBody::Whole { position, sums },
            payload: None,
            in_slot: true,
        })
    }

    /// Waits for a permit to build this many bytes in memory. It is held only while reading from
    /// and writing to the device, so every waiting update gets its permit eventually.
    async fn build_permits(&self, bytes: u32) -> Option<SemaphorePermit<'_>> {
        // The semaphore is never closed. If it were, the limit would not apply.
        self.build_permits
            .acquire_many(block_count(bytes))
            .await
            .ok()
    }

    pub(crate) fn concatenate(&self, buffers: Vec<SharedBuf>) -> SharedBuf {
        if let [piece] = &buffers[..] {
            return piece.clone();
        }
        let mut buf = self
            .buffers
            .allocate(buffers.iter().map(|piece| piece.len()).sum());
        let mut at = 0;
        for piece in buffers {
            buf[at..at + piece.len()].copy_from_slice(&piece);
            at += piece.len();
        }
        buf.freeze()
    }

    pub(crate) async fn write_image(
        &self,
        slot: &Arc<Slot>,
        from: u32,
        buffers: Vec<SharedBuf>,
    ) -> Result<(), EngineError> {
        let class = slot.position().group.class;
        let written = slot.write(from, buffers).await;
        written.map_err(|error| self.slots.failed(class, "write a chunk", &error))
    }

    /// Prepares a payload that starts at the start of a block. It is written without a copy; only a
    /// partial last block is copied.
    fn payload_image(
        &self,
        request: &UpdateRequest,
        payload: &SharedBuf,
        shape: &Shape,
    ) -> Result<Image, EngineError> {
        let hashed = (shape.hashed.clone()).unwrap_or_else(|| Hashed::new(payload.clone()));
        if hashed.whole() != request.payload_checksum {
            return Err(payload_mismatch(request));
        }
        let (length, sums) = (length_of(payload), hashed.blocks().to_vec());
        let aligned = payload
            .as_ptr()
            .addr()
            .is_multiple_of(DEVICE_BLOCK_BYTES as usize);
        let whole = if aligned { round_down(length) } else { 0 } as usize;
        let mut buffers = Vec::with_capacity(2);
        if whole > 0 {
            buffers.push(payload.slice(0..whole));
        }
        if whole < payload.len() {
            let rest = &payload[whole..];
            let mut buf = self.buffers.allocate(round_up(length_of(rest)) as usize);
            buf[..rest.len()].copy_from_slice(rest);
            buf[rest.len()..].fill(0);
            buffers.push(buf.freeze());
        }
        Ok(Image { buffers, sums })
    }

    /// Combines old bytes, zeros and the payload in one buffer.
    async fn merge(
        &self,
        request: &UpdateRequest,
        old: Option<&Source>,
        shape: &Shape,
    ) -> Result<Image, EngineError> {
        let mut buf = self.buffers.allocate(round_up(shape.length) as usize);
        if let Some(source) = old {
            buf = self.read_kept(source, shape, buf).await?;
        }
        let payload = shape.payload.clone().unwrap_or(shape.kept..shape.kept);
        let (kept, total) = (shape.kept as usize, buf.len());
        if kept < payload.start as usize {
            buf[kept..payload.start as usize].fill(0);
        }
        buf[kept.max(payload.end as usize)..total].fill(0);
        place_payload(&mut buf, 0, request, shape);
        let sums = (0..block_count(shape.length)).map(|block| {
            let start = block * BLOCK_BYTES;
            let range = start..(start + BLOCK_BYTES).min(shape.length);
            match old {
                Some(old) if is_untouched(&range, old.length(), shape) => {
                    old.detail.sums[block as usize]
                }
                _ => Checksum::of(&buf[range.start as usize..range.end as usize]),
            }
        });
        let sums = sums.collect();
        Ok(Image {
            buffers: vec![buf.freeze()],
            sums,
        })
    }

    /// Reads the old blocks that contain kept bytes into their positions in the buffer.
    async fn read_kept(
        &self,
        source: &Source,
        shape: &Shape,
        mut buf: RegisteredBuf,
    ) -> Result<RegisteredBuf, EngineError> {
        let [before, after] = kept_blocks(shape);
        let bytes = |blocks: u32| (blocks * BLOCK_BYTES) as usize;
        let mut head = buf.split_to(bytes(before.end));
        let gap = buf.split_to(bytes(after.start - before.end));
        let tail = buf.split_to(bytes(after.end - after.start));
        let read = async |blocks: Range<u32>, buf: RegisteredBuf| {
            if blocks.is_empty() {
                Ok(buf)
            } else {
                self.read_blocks(source, blocks, buf).await
            }
        };
        let (read_head, read_tail) = futures::join!(read(before, head), read(after, tail));
        head = read_head?;
        for part in [gap, read_tail?, buf] {
            let joined = head.unsplit(part);
            assert!(joined.is_ok(), "the parts are adjacent");
        }
        Ok(head)
    }
}

/// A patch of blocks that lie in the log, starting at block `at` of `data`.
fn logged(first: u32, sums: Vec<Checksum>, data: &Arc<LogData>, at: u32) -> Patch<Logged> {
    let locations = (at..at + length_of_blocks(&sums)).map(|at| Logged {
        data: data.clone(),
        at,
    });
    Patch {
        first,
        locations: Locations::Log(locations.collect()),
        sums,
    }
}

/// The first `keep` blocks of the old content with patches applied.
fn patched(
    base: Base<'_>,
    length: u32,
    keep: u32,
    patches: &[Patch<Logged>],
    payload: Option<(Arc<LogData>, PayloadPart)>,
) -> Written {
    let old = &base.source.detail;
    let detail: Detail = old
        .patched(keep, patches)
        .expect("the patches were made for this content");
    let checksum = if length == base.source.length() {
        let changed = patches
            .iter()
            .flat_map(|patch| (patch.first..).zip(&patch.sums));
        changed.fold(base.checksum, |whole, (block, &new)| {
            let end = ((block + 1) * BLOCK_BYTES).min(length);
            replace_block(whole, old.sums[block as usize], new, length - end)
        })
    } else if let Some(first) = patches.first().map(|it| it.first)
        && length > base.source.length()
        && first == base.source.length() / BLOCK_BYTES
    {
        // The blocks before the first patch are the same, so only the others are combined.
        let (start, sums) = (first * BLOCK_BYTES, &detail.sums[first as usize..]);
        let old_rest = old.sums.get(first as usize).copied().unwrap_or_default();
        let rests = [
            (old_rest, base.source.length() - start),
            (of_whole(sums, length - start), length - start),
        ];
        replace_end(base.checksum, rests)
    } else {
        of_whole(&detail.sums, length)
    };
    Written {
        content: Some(Content::new(
            base.source.slot().clone(),
            Some(Arc::new(detail)),
        )),
        checksum,
        body: StoredBody::Patched {
            keep,
            patches: patches.iter().map(StoredPatch::new).collect(),
        },
        payload,
        in_slot: false,
    }
}

fn payload_mismatch(request: &UpdateRequest) -> EngineError {
    EngineError::PayloadMismatch {
        chunk: request.key.chunk,
    }
}

/// Whether a block of the new content is identical to the old block.
fn is_untouched(block: &Range<u32>, old_length: u32, shape: &Shape) -> bool {
    let same_length = block.end == (block.start + BLOCK_BYTES).min(old_length);
    let covered = shape
        .payload
        .as_ref()
        .is_some_and(|payload| payload.start < block.end && block.start < payload.end);
    block.end <= shape.kept && same_length && !covered
}

fn length_of(bytes: &[u8]) -> u32 {
    u32::try_from(bytes.len()).expect("the length was checked against the maximum chunk size")
}

fn length_of_blocks(sums: &[Checksum]) -> u32 {
    u32::try_from(sums.len()).expect("the length was checked against the maximum chunk size")
}

/// Copies the part of the payload that falls into `buf`. The buffer starts at byte `from` of the
/// content.
fn place_payload(buf: &mut [u8], from: u32, request: &UpdateRequest, shape: &Shape) {
    if let (Some(range), Some(payload)) = (&shape.payload, &request.payload) {
        let end = from.saturating_add(length_of(buf));
        let (start, end) = (range.start.max(from), range.end.min(end));
        if start < end {
            let part = &payload[(start - range.start) as usize..(end - range.start) as usize];
            buf[(start - from) as usize..(end - from) as usize].copy_from_slice(part);
        }
    }
}

/// A filled buffer of whole blocks, of which the first `length` bytes are content.
fn image_of(buf: RegisteredBuf, length: u32) -> Image {
    let sums = of_blocks(&buf[..length as usize]).collect();
    Image {
        buffers: vec![buf.freeze()],
        sums,
    }
}
