//! The log of a disk: every change of a record, and the data of small updates. It is written in
//! batches, each of which becomes durable as a whole.
//!
//! The log consists of segment files of equal size that are reused in a cycle. Each use of a file
//! as a segment gets a new segment number, which is never used again. Every batch contains this
//! number, so that batches left over from an earlier use of the file are recognized. A file is
//! filled with zeros when it is created: later writes then change no metadata of the file system,
//! and a sync costs one flush of the device.
//!
//! A segment is needed while an `Arc<Segment>` of it exists. The log itself holds the segments that
//! a replay would read. Every `LogData`, the location of blocks that have not been folded into
//! their slots yet, holds its segment. When the last `Arc` is dropped, the file can be reused.

pub(crate) mod batch;
pub(crate) mod entry;
pub(crate) mod replay;
mod segment;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt, io,
    sync::{Arc, Weak},
};

use common::{
    buf::{BufPool, SharedBuf},
    collect::CollectTree as _,
    sync::Mutex,
};
use tokio::sync::{Notify, futures::Notified};
use types::checksum::Checksum;

use self::batch::BatchId;
pub(crate) use self::segment::{Location, LogData, Segment};
use crate::{
    blocks::checksums,
    device::{Device, FileId},
    group::BLOCK_BYTES,
};

/// The number of segments that the log is divided into.
const SEGMENT_COUNT: u64 = 16;
/// A segment must hold the largest batch with one entry: the checksums of a chunk of 64 MiB, or a
/// small update.
pub(crate) const SEGMENT_BYTES_MIN: u64 = 256 << 10;
const SEGMENT_BYTES_MAX: u64 = 64 << 20;
/// The number of files that are created at the start, so that chunks can still be removed when the
/// file system is full: one is being written, one waits to be folded, and one is needed for
/// folding.
const FILES_MIN: u64 = 3;
/// Files are filled with zeros in writes of this size.
const ZERO_PIECE_BYTES: u64 = 1 << 20;

/// The size of a segment for a log of this size.
pub(crate) fn segment_bytes(log_bytes: u64) -> u64 {
    let bytes = (log_bytes / SEGMENT_COUNT).clamp(SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX);
    bytes - bytes % u64::from(BLOCK_BYTES)
}

/// The position in the log from which a replay starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LogStart {
    /// The random number that identifies the disk.
    pub(crate) disk: u64,
    /// The first segment that may contain the batches to replay.
    pub(crate) segment: u64,
    /// The first batch that is not yet in the record store.
    pub(crate) batch: u64,
}

/// Whole blocks for the payload of a batch.
#[derive(Clone, Debug)]
pub(crate) struct PayloadPart {
    pub(crate) bytes: SharedBuf,
    /// The checksum of all bytes, if it is known. They are not hashed again then.
    pub(crate) checksum: Option<Checksum>,
}

impl From<SharedBuf> for PayloadPart {
    fn from(bytes: SharedBuf) -> Self {
        let checksum = None;
        Self { bytes, checksum }
    }
}

/// The checksum of these parts, one after the other.
fn checksum_of(parts: &[PayloadPart]) -> Checksum {
    parts.iter().fold(Checksum::default(), |before, part| {
        let length = u32::try_from(part.bytes.len()).expect("a part fits into a segment");
        let joined = |checksum| checksums::join(before, checksum, length);
        part.checksum
            .map_or_else(|| before.append(&part.bytes), joined)
    })
}

/// A batch that was appended and is durable.
#[derive(Debug)]
pub(crate) struct Appended {
    pub(crate) batch: u64,
    pub(crate) segment: Arc<Segment>,
    /// The block of the segment at which the payload starts.
    pub(crate) payload_at: u32,
    pub(crate) bytes: u64,
    disk: u64,
}

impl Appended {
    /// The start of a replay that reads only what follows this batch.
    pub(crate) fn next(&self) -> LogStart {
        LogStart {
            disk: self.disk,
            segment: self.segment.number,
            batch: self.batch + 1,
        }
    }
}

/// How full the log is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fill {
    pub(crate) used_segments: u64,
    pub(crate) segments_max: u64,
}

impl Fill {
    /// Whether the oldest segments should be folded now.
    pub(crate) fn needs_folding(self) -> bool {
        self.used_segments * 2 > self.segments_max
    }

    /// Whether updates must wait until segments have been freed.
    pub(crate) fn is_full(self) -> bool {
        self.used_segments + 1 >= self.segments_max
    }
}

/// See the description of this module. Clones share the same log.
#[derive(Clone)]
pub(crate) struct Log(Arc<LogFiles>);

impl fmt::Debug for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Log").field("fill", &self.fill()).finish()
    }
}

struct LogFiles {
    device: Arc<dyn Device>,
    buffers: BufPool,
    disk: u64,
    segment_bytes: u64,
    /// The number of files that the log may have while the file system has space.
    files_wanted: u64,
    state: Mutex<Segments>,
    /// Notified when a file can be reused.
    freed: Notify,
}

struct Segments {
    /// Files that are not in use.
    free: VecDeque<u32>,
    /// The number of files that have the current segment size.
    files: u64,
    /// The maximum number of such files. Never below `FILES_MIN`: with fewer files nothing could be
    /// folded, and updates that wait for folding would wait forever.
    files_max: u64,
    /// Larger than the number of every existing file. A `u64`, so that it can exceed the largest
    /// file number.
    next_file: u64,
    next_segment: u64,
    next_batch: u64,
    /// The segment that is being written, and its next free block.
    current: Option<(Arc<Segment>, u32)>,
    /// The segments that a replay would read.
    retained: BTreeMap<u64, Arc<Segment>>,
    /// All segments that are still referenced.
    alive: BTreeMap<u64, Weak<Segment>>,
    /// The number of segments in use whose files have another size.
    other_size_in_use: u64,
    /// Files to be removed, because they have another size or exceed `files_max`.
    to_remove: Vec<u32>,
}

impl Segments {
    /// Makes a file available that is no longer in use. Removes it instead when the log has more
    /// files than it may have.
    fn release_file(&mut self, file: u32) {
        if self.files > self.files_max {
            self.files -= 1;
            self.to_remove.push(file);
        } else {
            self.free.push_back(file);
        }
    }

    fn used_segments(&self) -> u64 {
        self.files + self.other_size_in_use - self.free.len() as u64
    }
}

/// What is needed to open a log.
pub(crate) struct LogParts {
    pub(crate) device: Arc<dyn Device>,
    pub(crate) buffers: BufPool,
    pub(crate) log_bytes: u64,
    /// The existing files with their sizes in bytes.
    pub(crate) files: Vec<(u32, u64)>,
    /// Where a replay would start.
    pub(crate) start: LogStart,
    /// The file of each segment, by segment number.
    pub(crate) segments: BTreeMap<u64, u32>,
    /// Larger than every segment number that was ever used.
    pub(crate) next_segment: u64,
    /// Larger than every batch number that was ever used.
    pub(crate) next_batch: u64,
}

impl Log {
    /// Opens a log that continues in a new segment. Also returns the existing segments by number.
    /// The caller must hold those that contain needed blocks until it has created the `LogData` of
    /// these blocks. The others become free when they are dropped.
    pub(crate) fn new(parts: LogParts) -> (Self, BTreeMap<u64, Arc<Segment>>) {
        let segment_bytes = segment_bytes(parts.log_bytes);
        let sizes: BTreeMap<u32, u64> = parts.files.iter().copied().collect_tree();
        let reusable = |file: u32| sizes.get(&file) == Some(&segment_bytes);
        let holding: BTreeSet<u32> = parts.segments.values().copied().collect_tree();
        let (free, to_remove): (Vec<u32>, Vec<u32>) = sizes
            .keys()
            .filter(|file| !holding.contains(file))
            .partition(|&&file| reusable(file));
        let reusable_held = holding.iter().filter(|&&file| reusable(file)).count();
        let files_wanted = (parts.log_bytes / segment_bytes).max(FILES_MIN + 1);
        let log = Self(Arc::new(LogFiles {
            device: parts.device,
            buffers: parts.buffers,
            disk: parts.start.disk,
            segment_bytes,
            files_wanted,
            state: Mutex::new(Segments {
                files: (free.len() + reusable_held) as u64,
                files_max: files_wanted,
                next_file: sizes
                    .keys()
                    .next_back()
                    .map_or(0, |&file| u64::from(file) + 1),
                free: free.into(),
                next_segment: parts.next_segment,
                next_batch: parts.next_batch,
                current: None,
                retained: BTreeMap::new(),
                alive: BTreeMap::new(),
                other_size_in_use: (holding.len() - reusable_held) as u64,
                to_remove,
            }),
            freed: Notify::new(),
        }));
        let mut found = BTreeMap::new();
        let mut state = log.0.state.lock();
        for (number, file) in parts.segments {
            let segment = Arc::new(Segment {
                number,
                file,
                reusable: reusable(file),
                blocks: blocks_of(sizes.get(&file).copied().unwrap_or(0)),
                data: Mutex::default(),
                log: Arc::downgrade(&log.0),
            });
            state.alive.insert(number, Arc::downgrade(&segment));
            if number >= parts.start.segment {
                state.retained.insert(number, segment.clone());
            }
            found.insert(number, segment);
        }
        drop(state);
        (log, found)
    }

    /// Creates files until the log has its minimum number of them. Files of another size do not
    /// count.
    ///
    /// # Errors
    /// When there is not enough space for them, for example because files of another size take it.
    pub(crate) async fn prepare(&self) -> io::Result<()> {
        self.remove_files().await?;
        while self.0.state.lock().files < FILES_MIN {
            let file = self.create_file().await?;
            self.0.state.lock().free.push_back(file);
        }
        Ok(())
    }

    async fn remove_files(&self) -> io::Result<()> {
        let to_remove = std::mem::take(&mut self.0.state.lock().to_remove);
        for file in to_remove {
            self.0.device.remove(FileId::Log(file)).await?;
        }
        Ok(())
    }

    pub(crate) fn fill(&self) -> Fill {
        let state = self.0.state.lock();
        Fill {
            used_segments: state.used_segments(),
            segments_max: state.files_max,
        }
    }

    /// Bytes that the log may still allocate from the file system.
    pub(crate) fn unallocated_bytes(&self) -> u64 {
        let state = self.0.state.lock();
        state.files_max.saturating_sub(state.files) * self.0.segment_bytes
    }

    /// How many blocks may be moved to the end of the log. They fit into the existing files, even
    /// when half of each segment remains unused behind its last batch. At least half a segment may
    /// always be moved, unless the file system is known to have no space for another file.
    pub(crate) fn movable_blocks(&self) -> u64 {
        let capacity = u64::from(self.segment_blocks());
        let state = self.0.state.lock();
        let current = state.current.as_ref();
        let rest = current.map_or(0, |(_, at)| capacity - u64::from(*at));
        let room = (state.free.len() as u64 * capacity + rest) / 2;
        if state.files_max == self.0.files_wanted {
            room.max(capacity / 2)
        } else {
            room
        }
    }

    pub(crate) fn segment_bytes(&self) -> u64 {
        self.0.segment_bytes
    }

    pub(crate) fn segment_blocks(&self) -> u32 {
        blocks_of(self.0.segment_bytes)
    }

    /// Completes when a file may have become free.
    pub(crate) fn freed(&self) -> Notified<'_> {
        self.0.freed.notified()
    }

    /// Where a replay would start if everything appended so far were in the record store.
    pub(crate) fn end(&self) -> LogStart {
        let state = self.0.state.lock();
        LogStart {
            disk: self.0.disk,
            segment: match &state.current {
                Some((segment, _)) => segment.number,
                None => state.next_segment,
            },
            batch: state.next_batch,
        }
    }

    /// Releases the segments that a replay no longer needs, because the record store contains
    /// everything before `start`.
    pub(crate) fn release_before(&self, start: LogStart) {
        let released = {
            let mut state = self.0.state.lock();
            let kept = state.retained.split_off(&start.segment);
            std::mem::replace(&mut state.retained, kept)
        };
        // Without the lock: dropping a segment takes it.
        drop(released);
    }

    /// The segments in use, oldest first, except the one that is being written.
    pub(crate) fn oldest(&self) -> Vec<Arc<Segment>> {
        let state = self.0.state.lock();
        let current = state.current.as_ref().map(|(segment, _)| segment.number);
        let alive = state.alive.iter();
        alive
            .filter(|&(&number, _)| Some(number) != current)
            .filter_map(|(_, segment)| segment.upgrade())
            .collect()
    }

    /// The segments with blocks that are still needed.
    pub(crate) fn needed(&self) -> Vec<Arc<Segment>> {
        let alive: Vec<Arc<Segment>> = {
            let state = self.0.state.lock();
            let alive = state.alive.values();
            alive.filter_map(Weak::upgrade).collect()
        };
        let needed = alive.into_iter();
        needed
            .filter(|segment| !segment.live_data().is_empty())
            .collect()
    }

    /// Writes a batch and makes it durable. Must not be called concurrently. The payload ends with
    /// `padding` bytes that need not be kept.
    pub(crate) async fn append(
        &self,
        entries: &[Vec<u8>],
        payload: &[PayloadPart],
        padding: usize,
    ) -> io::Result<Appended> {
        let head_bytes = batch::head_blocks(entries) * BLOCK_BYTES as usize;
        let payload_bytes: usize = payload.iter().map(|part| part.bytes.len()).sum();
        let total = head_bytes + payload_bytes;
        let blocks = u32::try_from(total / BLOCK_BYTES as usize).map_err(io::Error::other)?;
        let (segment, at) = self.room(blocks).await?;
        // The first bytes of a file say which segment it is.
        let is_compact = at > 0 && batch::is_compact(entries, payload_bytes, padding);
        let (head_bytes, total, blocks) = if is_compact {
            (0, payload_bytes, 1)
        } else {
            (head_bytes, total, blocks)
        };
        let mut buf = self.0.buffers.allocate(total);
        let mut offset = head_bytes;
        for PayloadPart { bytes, .. } in payload {
            buf[offset..offset + bytes.len()].copy_from_slice(bytes);
            offset += bytes.len();
        }
        let batch = self.0.state.lock().next_batch;
        let id = BatchId {
            disk: self.0.disk,
            segment: segment.number,
            batch,
        };
        if is_compact {
            batch::seal_compact(&mut buf, id, entries);
        } else {
            batch::seal(&mut buf, id, entries, checksum_of(payload));
        }
        let device = &self.0.device;
        let offset = u64::from(at) * u64::from(BLOCK_BYTES);
        let written = device.write_durably(segment.file(), offset, buf.freeze());
        written.await?;
        crate::metrics::logged(total);
        let mut state = self.0.state.lock();
        state.next_batch += 1;
        if let Some((_, next)) = &mut state.current {
            *next = at + blocks;
        }
        drop(state);
        Ok(Appended {
            batch,
            segment,
            payload_at: at + u32::try_from(head_bytes / BLOCK_BYTES as usize).unwrap_or(0),
            bytes: total as u64,
            disk: self.0.disk,
        })
    }

    /// Returns a segment with space for this many blocks, and the block at which to write them.
    async fn room(&self, blocks: u32) -> io::Result<(Arc<Segment>, u32)> {
        let capacity = self.segment_blocks();
        if blocks > capacity {
            return Err(io::Error::other(
                "a batch is larger than a segment of the log",
            ));
        }
        let free = {
            let mut state = self.0.state.lock();
            if let Some((segment, at)) = &state.current
                && at + blocks <= capacity
            {
                return Ok((segment.clone(), *at));
            }
            state.free.pop_front()
        };
        let file = match free {
            Some(file) => file,
            None => self.create_file().await?,
        };
        let mut state = self.0.state.lock();
        let segment = Arc::new(Segment {
            number: state.next_segment,
            file,
            reusable: true,
            blocks: capacity,
            data: Mutex::default(),
            log: Arc::downgrade(&self.0),
        });
        state.next_segment += 1;
        state.alive.insert(segment.number, Arc::downgrade(&segment));
        state.retained.insert(segment.number, segment.clone());
        let before = state.current.replace((segment.clone(), 0));
        drop(state);
        // Without the lock: dropping a segment takes it.
        drop(before);
        Ok((segment, 0))
    }

    /// Creates a file that is filled with zeros.
    async fn create_file(&self) -> io::Result<u32> {
        let number = {
            let mut state = self.0.state.lock();
            let number = u32::try_from(state.next_file);
            let number = number
                .map_err(|_| io::Error::other("all numbers for files of the log are used up"))?;
            state.next_file += 1;
            number
        };
        let file = FileId::Log(number);
        self.0.device.create(file).await?;
        if let Err(error) = self.fill_with_zeros(file).await {
            // An incomplete file only wastes space. If it cannot be removed now, the next opening
            // removes it.
            if let Err(error) = self.0.device.remove(file).await {
                tracing::warn!(%error, %file, "cannot remove an incomplete file of the log");
            }
            return Err(error);
        }
        self.0.state.lock().files += 1;
        Ok(number)
    }

    async fn fill_with_zeros(&self, file: FileId) -> io::Result<()> {
        let (device, bytes) = (&self.0.device, self.0.segment_bytes);
        device.reserve(file, bytes).await?;
        let zeros = self
            .0
            .buffers
            .allocate_zeroed(to_usize(ZERO_PIECE_BYTES.min(bytes)));
        let zeros = zeros.freeze();
        let mut offset = 0;
        while offset < bytes {
            let part = zeros.slice(0..to_usize(ZERO_PIECE_BYTES.min(bytes - offset)));
            offset += part.len() as u64;
            device.write(file, offset - part.len() as u64, part).await?;
        }
        device.sync(file).await
    }

    /// Removes unneeded files. Then creates a file in advance when no free one is left and the log
    /// may still grow.
    pub(crate) async fn grow_ahead(&self) -> io::Result<()> {
        if let Err(error) = self.remove_files().await {
            tracing::warn!(%error, "cannot remove an unneeded file of the log before the disk is opened again");
        }
        let wanted = {
            let state = self.0.state.lock();
            state.free.is_empty() && state.files < state.files_max
        };
        if wanted {
            match self.create_file().await {
                Ok(file) => self.0.state.lock().free.push_back(file),
                Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                    // Continue with the existing files.
                    let mut state = self.0.state.lock();
                    state.files_max = state.files.max(FILES_MIN);
                    tracing::warn!(
                        segments = state.files,
                        "the file system is full, so the log stops growing"
                    );
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// The number of whole blocks in a file of this size.
fn blocks_of(bytes: u64) -> u32 {
    u32::try_from(bytes / u64::from(BLOCK_BYTES)).unwrap_or(u32::MAX)
}

fn to_usize(bytes: u64) -> usize {
    usize::try_from(bytes).expect("segments have an upper limit")
}
