//! Rebuilds the state of a disk in memory when it is opened: the records of the last checkpoint,
//! with the later entries of the log applied. Slots that these records refer to are marked as used,
//! all others are free (E6).
//!
//! Data whose record never became durable lies in slots that no record refers to, so it is
//! discarded. Pending versions are kept. If records contradict each other or the files, the disk is
//! not opened: an operator has to examine it before more data is lost.

mod replayed;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use types::id::TargetId;

use self::replayed::{PlainRecord, PlainVersion};
use crate::{
    blocks::Blocks,
    channels::ChannelTable,
    chunk_meta::{
        CHUNK_PREFIX, Content, Detail, Logged, Record, RecordKey, StoredRecord, StoredVersion,
        TARGET_PREFIX, Version, decode_record, decode_target,
    },
    error::OpenError,
    group::{Position, block_count, round_up},
    log::{LogData, Segment, entry::LogRef},
    meta_store::MetaStore,
    slots::{Slot, SlotPool},
    state::{State, TargetState},
    stored::{ChunkKey, StoredHead, StoredPosition},
};

pub(crate) use self::replayed::{Replayed, apply};

/// The maximum number of contradictions that an error lists. It also contains their total number.
const PROBLEMS_SHOWN: usize = 16;

/// One contradiction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Contradiction {
    /// The chunk whose record is invalid because of this; `None` when it concerns more than one
    /// chunk.
    pub(crate) key: Option<ChunkKey>,
    pub(crate) text: String,
}

/// All contradictions that were found.
#[derive(Debug, Default)]
pub(crate) struct Problems(Vec<Contradiction>);

impl Problems {
    pub(crate) fn add(&mut self, text: String) {
        self.0.push(Contradiction { key: None, text });
    }

    fn add_of(&mut self, key: ChunkKey, reason: &str) {
        let ChunkKey { target, chunk } = key;
        self.0.push(Contradiction {
            key: Some(key),
            text: format!("chunk {chunk} of target {target}: {reason}"),
        });
    }

    pub(crate) fn list(&self) -> &[Contradiction] {
        &self.0
    }

    /// Removes the contradictions that concern a single chunk, and returns these chunks.
    pub(crate) fn take_chunks(&mut self) -> BTreeSet<ChunkKey> {
        let keys = self.0.iter().filter_map(|problem| problem.key).collect();
        self.0.retain(|problem| problem.key.is_none());
        keys
    }

    pub(crate) fn into_result(self) -> Result<(), OpenError> {
        let count = self.0.len();
        if count == 0 {
            return Ok(());
        }
        let shown = self.0.into_iter().take(PROBLEMS_SHOWN);
        Err(OpenError::Inconsistent {
            count,
            problems: shown.map(|problem| problem.text).collect(),
        })
    }
}

/// The state of a disk after it was rebuilt.
pub(crate) struct Rebuilt {
    pub(crate) state: State,
    /// The records that the store does not contain yet. The next checkpoint writes them.
    pub(crate) changed: Vec<RecordKey>,
}

/// Rebuilds the state from the store and the log. Leaves out contradictory records and lists them
/// as problems. Blocks: not for async threads.
///
/// # Errors
/// When the store cannot be read.
pub(crate) fn rebuild(
    store: &dyn MetaStore,
    slots: &SlotPool,
    replayed: Replayed,
    segments: BTreeMap<u64, Arc<Segment>>,
) -> Result<(Rebuilt, Problems), OpenError> {
    let mut rebuild = Rebuild {
        slots,
        moved: replayed.moved,
        moves_followed: 0,
        data: BTreeMap::new(),
        segments,
        state: State::new(slots),
        taken: 0,
        problems: replayed.problems,
    };
    store.scan(TARGET_PREFIX, &mut |key, value| {
        rebuild.target(key, value);
    })?;
    let mut changed = Vec::new();
    for (target, chain) in replayed.targets {
        changed.push(RecordKey::Target(target));
        let targets = &mut rebuild.state.targets;
        match chain {
            Some(chain) => drop(targets.insert(target, TargetState::new(chain))),
            None => drop(targets.remove(&target)),
        }
    }
    changed.extend(
        replayed
            .changed_channels
            .into_iter()
            .map(RecordKey::Channel),
    );
    rebuild.channels(replayed.channels);
    let (touched, unknown_chunks) = (replayed.chunks, replayed.unknown_chunks);
    let mut overlaid = Vec::new();
    store.scan(CHUNK_PREFIX, &mut |key, value| {
        let is_touched = |key| touched.contains_key(&key) || unknown_chunks.contains(&key);
        if let Some(key) = rebuild.chunk(key, value, is_touched) {
            overlaid.push((key, value.to_vec()));
        }
    })?;
    for (key, value) in overlaid {
        let sums = store.get(&RecordKey::Sums(key).to_bytes())?;
        match PlainRecord::decode(Some(&value), sums.as_deref()) {
            Ok(record) => {
                // The new location of a moved block must be in the store before the log may discard
                // the move.
                if rebuild.plain(key, &record) {
                    changed.push(RecordKey::Chunk(key));
                }
            }
            Err(reason) => rebuild.insert(key, Err(reason)),
        }
    }
    for (key, record) in touched {
        changed.push(RecordKey::Chunk(key));
        if !record.is_empty() {
            // The key is already in the list.
            let _moved = rebuild.plain(key, &record);
        }
    }
    let (state, problems) = rebuild.finish();
    Ok((Rebuilt { state, changed }, problems))
}

struct Rebuild<'a> {
    slots: &'a SlotPool,
    moved: BTreeMap<LogRef, LogRef>,
    /// How often a record referred to a block that was moved.
    moves_followed: u64,
    /// The blocks in the log that records refer to.
    data: BTreeMap<LogRef, Arc<LogData>>,
    segments: BTreeMap<u64, Arc<Segment>>,
    state: State,
    /// The number of slots that its records refer to.
    taken: u64,
    problems: Problems,
}

impl Rebuild<'_> {
    fn target(&mut self, key: &[u8], value: &[u8]) {
        match (RecordKey::from_bytes(key), decode_target(value)) {
            (Some(RecordKey::Target(target)), Ok(stored)) => {
                self.state
                    .targets
                    .insert(target, TargetState::new(stored.chain));
            }
            (_, Err(error)) => self.problems.add(format!("target {key:02x?}: {error}")),
            (_, Ok(_)) => self.problems.add(format!("key {key:02x?} is invalid")),
        }
    }

    /// Assigns the channel tables to their targets.
    fn channels(&mut self, tables: BTreeMap<TargetId, ChannelTable>) {
        for (target, table) in tables {
            match self.state.targets.get_mut(&target) {
                Some(state) => state.channels = table,
                None if table.is_empty() => {}
                None => {
                    let reason =
                        format!("there are channels of target {target}, which does not exist");
                    self.problems.add(reason);
                }
            }
        }
    }

    /// Adds a record of the store. Returns its key if some of its blocks lie in the log, because
    /// then its checksums are also needed.
    fn chunk(
        &mut self,
        key: &[u8],
        value: &[u8],
        is_touched: impl Fn(ChunkKey) -> bool,
    ) -> Option<ChunkKey> {
        let Some(RecordKey::Chunk(key)) = RecordKey::from_bytes(key) else {
            self.problems.add(format!("key {key:02x?} is invalid"));
            return None;
        };
        if is_touched(key) {
            return None;
        }
        let record = match decode_record(value) {
            Ok(stored) => {
                let versions = [&stored.committed, &stored.pending];
                let mut versions = versions.into_iter().flatten();
                if versions.any(|version| !version.overlay.is_empty()) {
                    return Some(key);
                }
                self.adopt(key, &stored, |_| None)
            }
            Err(error) => Err(error.to_string()),
        };
        self.insert(key, record);
        self.state.rest(key);
        None
    }

    /// Adds a record together with the blocks of its versions. Returns true when some of the blocks
    /// were moved.
    fn plain(&mut self, key: ChunkKey, record: &PlainRecord) -> bool {
        let version = |version: &Option<PlainVersion>| version.as_ref().map(PlainVersion::stored);
        let stored = StoredRecord {
            committed: version(&record.committed),
            pending: version(&record.pending),
        };
        let versions = [record.committed.as_ref(), record.pending.as_ref()];
        let blocks = |head: &StoredHead| {
            let mut versions = versions.into_iter().flatten();
            let version = versions.find(|version| version.head == *head)?;
            Some(&version.content.as_ref()?.1)
        };
        let moves_followed = self.moves_followed;
        let record = self.adopt(key, &stored, blocks);
        self.insert(key, record);
        self.moves_followed > moves_followed
    }

    fn insert(&mut self, key: ChunkKey, record: Result<Record, String>) {
        match record {
            Ok(record) if self.state.targets.contains_key(&key.target) => {
                self.taken += record.slots().count() as u64;
                self.state.replace(key, Some(record));
            }
            Ok(_) => self.problems.add_of(key, "its target does not exist"),
            Err(reason) => self.problems.add_of(key, &reason),
        }
    }

    /// Checks that exactly the slots of the records are marked as used (E6). A slot that two
    /// records refer to has been reported as a problem before.
    fn finish(mut self) -> (State, Problems) {
        let mut problems = Vec::new();
        self.slots.check_taken(self.taken, &mut problems);
        for problem in problems {
            self.problems.add(problem);
        }
        (self.state, self.problems)
    }

    /// Marks the slots of a record as used and creates the record in memory. `blocks` returns the
    /// blocks of a version if they are not in the store.
    fn adopt<'b>(
        &mut self,
        key: ChunkKey,
        stored: &StoredRecord,
        blocks: impl Fn(&StoredHead) -> Option<&'b Blocks<LogRef>>,
    ) -> Result<Record, String> {
        let mut slots: BTreeMap<Position, (Option<Arc<Slot>>, u32)> = BTreeMap::new();
        let versions = || stored.committed.iter().chain(&stored.pending);
        for version in versions() {
            if let Some(position) = check_version(version)? {
                let (_, end) = slots.entry(position).or_default();
                *end = round_up(version.head.length).max(*end);
            }
        }
        for (position, (slot, end)) in &mut slots {
            *slot = Some(self.slots.adopt(*position, *end)?);
        }
        let mut version = |stored: &Option<StoredVersion>| -> Result<Option<Arc<Version>>, String> {
            let Some(stored) = stored else {
                return Ok(None);
            };
            let position = stored.position.and_then(StoredPosition::position);
            let slot = position.and_then(|position| slots.get(&position)?.0.clone());
            let content = match slot {
                None => None,
                Some(slot) => {
                    let detail = self.detail(key, stored, blocks(&stored.head))?;
                    Some(Content::new(slot, detail))
                }
            };
            Ok(Some(Arc::new(Version {
                head: stored.head.into(),
                content,
            })))
        };
        Ok(Record {
            committed: version(&stored.committed)?,
            pending: version(&stored.pending)?,
        })
    }

    /// The blocks of a version for its record in memory; `None` when they can be loaded from the
    /// store.
    fn detail(
        &mut self,
        key: ChunkKey,
        stored: &StoredVersion,
        blocks: Option<&Blocks<LogRef>>,
    ) -> Result<Option<Arc<Detail>>, String> {
        let Some(blocks) = blocks else {
            return Ok(None);
        };
        let detail = blocks.map(|&location| self.logged(key, location))?;
        if detail.sums.len() != block_count(stored.head.length) as usize {
            return Err(format!(
                "{} checksums for {} bytes",
                detail.sums.len(),
                stored.head.length
            ));
        }
        Ok(Some(Arc::new(detail)))
    }

    fn logged(&mut self, key: ChunkKey, location: LogRef) -> Result<Logged, String> {
        let mut location = location;
        // A block may have been moved several times. The loop ends, because moves only go forward.
        while let Some(&moved) = self.moved.get(&location) {
            location = moved;
            self.moves_followed += 1;
        }
        if let Some(data) = self.data.get(&location) {
            return Ok(Logged {
                data: data.clone(),
                at: 0,
            });
        }
        let segment = self.segments.get(&location.segment).ok_or_else(|| {
            format!(
                "a block lies in segment {} of the log, which does not exist",
                location.segment
            )
        })?;
        if location.at >= segment.blocks {
            return Err(format!(
                "a block lies behind the end of segment {} of the log",
                location.segment
            ));
        }
        let data = LogData::found(key, segment, location.at);
        self.data.insert(location, data.clone());
        Ok(Logged { data, at: 0 })
    }
}

/// Checks that the fields of a version fit together. Returns its position.
fn check_version(version: &StoredVersion) -> Result<Option<Position>, String> {
    let head = &version.head;
    let Some(stored) = version.position else {
        return if head.length == 0 && version.overlay.is_empty() {
            Ok(None)
        } else {
            Err(format!("{} bytes without a slot", head.length))
        };
    };
    let position = stored.position().ok_or("its size class does not exist")?;
    if !head.exists || head.length == 0 {
        return Err(format!("slot {position} without bytes"));
    }
    if head.length > position.group.class.slot_bytes() {
        return Err(format!("{} bytes in slot {position}", head.length));
    }
    let end = block_count(head.length);
    let mut last = None;
    for &(block, _) in &version.overlay {
        if block >= end || last >= Some(block) {
            return Err(format!(
                "invalid list of blocks in the log at block {block} of {end}"
            ));
        }
        last = Some(block);
    }
    Ok(Some(position))
}
