//! Folding: empties the oldest segments of the log by copying the blocks of small updates into the
//! slots that they belong to.
//!
//! A block in a slot may be overwritten only if its old bytes cannot be read any more: every
//! version that uses the slot must have this block in the log. This is true when the committed
//! version is the only user of the slot (no version is pending there, and no reader holds an older
//! version), and when its commit is durable, so that after a crash the block is read from the log
//! as well. Updates that run at the same time are based on the committed version, so they also have
//! the block in the log.
//!
//! Several segments are folded together:
//! 1. Find the blocks in them that are still needed, and the committed versions of their chunks.
//! 2. Flush the log, so that these commits are durable.
//! 3. Read the segments in windows, verify the blocks, write them to their slots, and sync the
//!    groups.
//! 4. Change the committed versions so that they use the blocks in the slots. This includes a
//!    version that was committed in the meantime, if it still has exactly this block in the log.
//! 5. Try again the chunks that were in use. If the log is full, copy the remaining blocks of
//!    segments that are less than half in use to the end of the log. Fuller segments are kept,
//!    because two of them would not fit into one.
//!
//! After the next checkpoint no record refers to the segments, and their files are free.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use common::{buf::SharedBuf, collect::CollectTree as _};
use futures::{StreamExt as _, stream};
use types::checksum::Checksum;

use super::{Inner, NewRecord};
use crate::{
    blocks::Blocks,
    chunk_meta::{Content, Detail, Logged, Record, RecordKey, RecordValue, Version},
    committer::{Entry, Urgency},
    error::EngineError,
    group::{BLOCK_BYTES, GroupId},
    log::{
        LogData, Segment,
        entry::{BlockRun, LogEntry, LogRef},
    },
    stored::ChunkKey,
};

/// The number of blocks that are read from a segment at a time.
const WINDOW_BLOCKS: u32 = 256;
/// The maximum number of concurrent writes to slots. More writes would delay batches of the log on
/// the device. Of 8, 16, 24, 32 and 64, the value 24 gave the most overwrites per second.
const WRITES_MAX: usize = 24;
/// The maximum number of windows that are read concurrently.
const READS_MAX: usize = 4;
/// How often folding is attempted for chunks that are in use.
const ATTEMPTS: u32 = 3;

/// The result of folding some segments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Folded {
    pub(crate) chunks: u64,
    pub(crate) blocks: u64,
    /// The number of blocks that were copied to the end of the log.
    pub(crate) moved: u64,
    /// Whether data could not be read, was damaged, or had no space in its slot.
    pub(crate) stuck: bool,
}

/// A committed version with blocks that can be folded.
struct Candidate {
    key: ChunkKey,
    version: Arc<Version>,
    detail: Arc<Detail>,
    blocks: Vec<Block>,
}

/// A block to fold: its index in the content and its location in the log.
struct Block {
    index: u32,
    logged: Logged,
    location: LogRef,
}

/// The needed content of segments, by segment number and window.
struct Windows(BTreeMap<(u64, u32), SharedBuf>);

impl Inner {
    /// Folds as many blocks of these segments as possible.
    pub(crate) async fn fold(&self, segments: &[Arc<Segment>]) -> Result<Folded, EngineError> {
        let mut folded = Folded::default();
        if !self.can_fold(segments) && self.sparse(segments).is_empty() {
            return Ok(folded);
        }
        let windows = self.read_windows(segments, &mut folded).await;
        for _ in 0..ATTEMPTS {
            let keys = live_keys(segments);
            if keys.is_empty() {
                return Ok(folded);
            }
            let before = folded.blocks;
            self.fold_chunks(keys, &windows, &mut folded).await?;
            // The folded blocks are released when the change is durable.
            self.committer.flush().wait(&self.health).await?;
            if folded.blocks == before {
                break;
            }
        }
        let sparse = self.sparse(segments);
        self.move_to_log_end(&sparse, &windows, &mut folded).await?;
        Ok(folded)
    }

    /// Whether reading the segments is worthwhile. It is not if all their blocks belong to pending
    /// versions or to committed versions that share a slot with a pending one, which can last for a
    /// long time.
    fn can_fold(&self, segments: &[Arc<Segment>]) -> bool {
        let numbers: BTreeSet<u64> = segments.iter().map(|segment| segment.number).collect_tree();
        let lies_there = |logged: &Logged| {
            let location = logged.data.log_ref();
            location.is_some_and(|location| numbers.contains(&location.segment))
        };
        let keys = live_keys(segments);
        let state = self.state.lock();
        let mut records = keys.into_iter().filter_map(|key| state.in_use(key));
        records.any(|record| {
            let committed = record.committed.as_ref();
            let Some(content) = committed.and_then(|version| version.content.as_ref()) else {
                return false;
            };
            let pending = record.pending.as_ref().and_then(|version| version.slot());
            let is_below = pending.is_some_and(|slot| Arc::ptr_eq(slot, &content.slot));
            let detail = content.detail();
            let mut overlay = detail.iter().flat_map(|detail| &detail.overlay);
            !is_below && overlay.any(|(_, logged)| lies_there(logged))
        })
    }

    /// The segments that are to be moved if the log is full: so few of their blocks are needed that
    /// fewer segments are in use afterwards.
    fn sparse(&self, segments: &[Arc<Segment>]) -> Vec<Arc<Segment>> {
        if !self.log.fill().is_full() {
            return Vec::new();
        }
        let mut room = self.log.movable_blocks();
        let sparse = segments.iter().filter(|segment| {
            let live = segment.live_blocks();
            let fits = live > 0 && live * 2 < u64::from(segment.blocks) && live <= room;
            if fits {
                room -= live;
            }
            fits
        });
        sparse.cloned().collect()
    }

    /// Reads the windows of segments that contain needed blocks.
    async fn read_windows(&self, segments: &[Arc<Segment>], folded: &mut Folded) -> Windows {
        let mut wanted = Vec::new();
        for segment in segments {
            let live = segment.live_data().into_iter();
            let windows: BTreeSet<u32> = live
                .flat_map(|(data, location)| {
                    location.at / WINDOW_BLOCKS..=(location.at + data.blocks - 1) / WINDOW_BLOCKS
                })
                .collect_tree();
            wanted.extend(windows.into_iter().map(|window| (segment.clone(), window)));
        }
        let reads = stream::iter(wanted.into_iter().map(|(segment, window)| async move {
            let first = window * WINDOW_BLOCKS;
            let count = WINDOW_BLOCKS.min(segment.blocks.saturating_sub(first));
            let buf = self.buffers.allocate((count * BLOCK_BYTES) as usize);
            let offset = u64::from(first) * u64::from(BLOCK_BYTES);
            let read = self.slots.device().read(segment.file(), offset, buf).await;
            match read {
                Ok(buf) => Some(((segment.number, window), buf.freeze())),
                Err(error) => {
                    // The blocks remain in the log. A reader gets the same error and uses another
                    // replica.
                    tracing::warn!(%error, ?segment, window, "cannot read the log");
                    None
                }
            }
        }));
        let reads: Vec<_> = reads.buffer_unordered(READS_MAX).collect().await;
        folded.stuck |= reads.iter().any(Option::is_none);
        Windows(reads.into_iter().flatten().collect())
    }

    /// Folds the blocks of these chunks that are in the windows.
    async fn fold_chunks(
        &self,
        keys: BTreeSet<ChunkKey>,
        windows: &Windows,
        folded: &mut Folded,
    ) -> Result<(), EngineError> {
        let chosen: Vec<(ChunkKey, Arc<Version>)> = {
            let state = self.state.lock();
            keys.into_iter()
                .filter_map(|key| Some((key, state.in_use(key)?.committed.clone()?)))
                .collect()
        };
        self.committer.flush().wait(&self.health).await?;
        let candidates: Vec<Candidate> = {
            let state = self.state.lock();
            let alone = chosen
                .into_iter()
                .filter(|(key, version)| is_only_user(state.in_use(*key), version));
            alone
                .filter_map(|(key, version)| Candidate::of(key, version, windows))
                .collect()
        };
        let writes = candidates
            .iter()
            .enumerate()
            .flat_map(|(index, candidate)| {
                let runs = candidate.runs(windows).into_iter();
                runs.map(move |(first, parts)| async move {
                    (index, self.write_run(candidate, first, parts).await)
                })
            });
        let written: Vec<_> = stream::iter(writes.collect::<Vec<_>>())
            .buffer_unordered(WRITES_MAX)
            .collect()
            .await;
        let mut damaged = BTreeSet::new();
        for (index, written) in written {
            if !written? {
                damaged.insert(index);
            }
        }
        folded.stuck |= !damaged.is_empty();
        let sound = candidates
            .iter()
            .enumerate()
            .filter(|(index, _)| !damaged.contains(index))
            .map(|(_, candidate)| candidate);
        let groups: BTreeSet<GroupId> = sound.clone().filter_map(Candidate::group).collect();
        let synced = stream::iter(groups.into_iter().map(|group| self.slots.sync(group)));
        let synced: Vec<_> = synced.buffer_unordered(WRITES_MAX).collect().await;
        synced.into_iter().collect::<Result<(), _>>()?;
        for candidate in sound {
            self.publish_folded(candidate, folded);
        }
        Ok(())
    }

    /// Writes consecutive blocks to the slot. Returns false when they are damaged. In this case
    /// they remain in the log, so that a reader detects the damage and repairs it.
    async fn write_run(
        &self,
        candidate: &Candidate,
        first: u32,
        parts: Vec<SharedBuf>,
    ) -> Result<bool, EngineError> {
        let Some(content) = &candidate.version.content else {
            return Ok(false);
        };
        let length = candidate.version.head.length;
        let mut whole = Vec::with_capacity(parts.len());
        for (block, piece) in (first..).zip(parts) {
            let start = block * BLOCK_BYTES;
            let rest = length.saturating_sub(start).min(BLOCK_BYTES) as usize;
            let expected = candidate.detail.sums.get(block as usize);
            if expected != Some(&Checksum::of(&piece[..rest])) {
                tracing::error!(chunk = %candidate.key.chunk, block, "a block in the log is damaged");
                return Ok(false);
            }
            if rest == piece.len() {
                whole.push(piece);
            } else {
                // Bytes behind the end of the content may be old data. Replace them with zeros.
                let mut padded = self.buffers.allocate_zeroed(BLOCK_BYTES as usize);
                padded[..rest].copy_from_slice(&piece[..rest]);
                whole.push(padded.freeze());
            }
        }
        let count = u32::try_from(whole.len()).expect("a window is small");
        content.slot.claim_up_to((first + count) * BLOCK_BYTES);
        let bytes = vec![self.concatenate(whole)];
        let written = self.write_image(&content.slot, first * BLOCK_BYTES, bytes);
        match written.await {
            Ok(()) => Ok(true),
            // Some file systems allocate space only when it is written. The blocks remain in the
            // log.
            Err(EngineError::NoSpace { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Changes the committed version so that it uses the blocks in the slot instead of those in the
    /// log.
    fn publish_folded(&self, candidate: &Candidate, folded: &mut Folded) {
        let Some(before) = &candidate.version.content else {
            return;
        };
        let key = candidate.key;
        let mut state = self.state.lock();
        let Some(record) = state.in_use(key).cloned() else {
            return;
        };
        let committed = record.committed.as_ref();
        let Some((version, content, detail)) = committed.and_then(|version| {
            let content = version.content.as_ref()?;
            Some((version, content, content.detail()?))
        }) else {
            return;
        };
        if !Arc::ptr_eq(&content.slot, &before.slot) {
            return;
        }
        let (gone, left): (Vec<_>, Vec<_>) = detail
            .overlay
            .iter()
            .cloned()
            .partition(|(index, logged)| candidate.has(*index, logged));
        if gone.is_empty() {
            return;
        }
        let rest = Blocks {
            sums: detail.sums.clone(),
            overlay: left,
        };
        let entry = LogEntry::Folded {
            key: key.into(),
            version: version.head.version,
            blocks: BlockRun::of(gone.iter().map(|(index, _)| *index)),
        };
        let committed = Version {
            head: version.head,
            content: Some(Content::new(content.slot.clone(), Some(Arc::new(rest)))),
        };
        let record = Record {
            committed: Some(Arc::new(committed)),
            pending: record.pending,
        };
        let change = NewRecord::plain(Some(record), &entry);
        drop(self.install(&mut state, key, change, Urgency::Later));
        folded.chunks += 1;
        folded.blocks += gone.len() as u64;
    }

    /// Copies the needed blocks of segments to the end of the log.
    async fn move_to_log_end(
        &self,
        segments: &[Arc<Segment>],
        windows: &Windows,
        folded: &mut Folded,
    ) -> Result<(), EngineError> {
        for (data, from) in segments.iter().flat_map(|segment| segment.live_data()) {
            // The blocks are not verified here, because readers compare them with their checksums
            // wherever they are.
            let parts = (0..data.blocks).map(|block| windows.block(from.plus(block)));
            let Some(parts) = parts.collect::<Option<Vec<_>>>() else {
                continue;
            };
            folded.moved += u64::from(data.blocks);
            self.move_data(data, from, self.concatenate(parts));
        }
        self.committer.flush().wait(&self.health).await
    }

    fn move_data(&self, data: Arc<LogData>, from: LogRef, bytes: SharedBuf) {
        let entry = LogEntry::Moved {
            from,
            blocks: data.blocks,
        };
        let key = data.key;
        let state = self.state.lock();
        // Include the record in the next checkpoint, so that it is stored with the new location.
        let record = state.in_use(key).cloned();
        let entry = Entry {
            encoded: entry.encode(),
            payload: Some((data, bytes.into())),
            after: record
                .map(|record| (RecordKey::Chunk(key), RecordValue::Chunk(record)))
                .into_iter()
                .collect(),
            dirty: None,
            replaced: None,
        };
        // The flush that follows waits for the entry. Enqueue it under the lock, so that records
        // change in the order of the log.
        drop(self.committer.enqueue(entry, Urgency::Later));
    }
}

impl Windows {
    fn block(&self, location: LogRef) -> Option<SharedBuf> {
        let window = self
            .0
            .get(&(location.segment, location.at / WINDOW_BLOCKS))?;
        let start = (location.at % WINDOW_BLOCKS * BLOCK_BYTES) as usize;
        let end = start + BLOCK_BYTES as usize;
        (end <= window.len()).then(|| window.slice(start..end))
    }

    fn contains(&self, location: LogRef) -> bool {
        self.0
            .contains_key(&(location.segment, location.at / WINDOW_BLOCKS))
    }
}

impl Candidate {
    /// The blocks of a version that are in the windows; `None` when there are none.
    fn of(key: ChunkKey, version: Arc<Version>, windows: &Windows) -> Option<Self> {
        let detail = version.content.as_ref()?.detail()?;
        let blocks: Vec<Block> = detail
            .overlay
            .iter()
            .filter_map(|(index, logged)| {
                let location = logged.data.log_ref()?.plus(logged.at);
                windows.contains(location).then(|| Block {
                    index: *index,
                    logged: logged.clone(),
                    location,
                })
            })
            .collect();
        (!blocks.is_empty()).then_some(Self {
            key,
            version,
            detail,
            blocks,
        })
    }

    /// Whether exactly this block of the log is among the blocks.
    fn has(&self, index: u32, logged: &Logged) -> bool {
        let at = self
            .blocks
            .binary_search_by_key(&index, |block| block.index);
        at.is_ok_and(|at| {
            let own = &self.blocks[at].logged;
            Arc::ptr_eq(&own.data, &logged.data) && own.at == logged.at
        })
    }

    fn group(&self) -> Option<GroupId> {
        Some(self.version.slot()?.position().group)
    }

    /// The blocks grouped into consecutive runs: the index of the first block, and the bytes of
    /// each.
    fn runs(&self, windows: &Windows) -> Vec<(u32, Vec<SharedBuf>)> {
        let mut runs: Vec<(u32, Vec<SharedBuf>)> = Vec::new();
        for block in &self.blocks {
            let Some(bytes) = windows.block(block.location) else {
                continue;
            };
            match runs.last_mut() {
                Some((first, parts)) if *first as usize + parts.len() == block.index as usize => {
                    parts.push(bytes);
                }
                _ => runs.push((block.index, vec![bytes])),
            }
        }
        runs
    }
}

/// The chunks that need blocks in these segments.
fn live_keys(segments: &[Arc<Segment>]) -> BTreeSet<ChunkKey> {
    let live = segments.iter().flat_map(|segment| segment.live_data());
    live.map(|(data, _)| data.key).collect()
}

/// Whether this is the committed version, and no pending version or reader uses its slot.
fn is_only_user(record: Option<&Record>, version: &Arc<Version>) -> bool {
    let alone = version
        .content
        .as_ref()
        .is_some_and(|content| Arc::strong_count(&content.slot) == 1);
    let committed = record.and_then(|record| record.committed.as_ref());
    alone && committed.is_some_and(|committed| Arc::ptr_eq(committed, version))
}
