//! The state of the disk in memory: its targets and the record of each chunk.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
};

use types::{
    chunk::ChunkId,
    id::{ChainId, ChannelId, ClientId, InodeId, TargetId},
};

use crate::{
    channels::{ChannelKey, ChannelTable, StoredDone},
    chunk_meta::{Record, RecordKey, RecordValue, Version},
    error::EngineError,
    group::{Position, SizeClass, block_count},
    slots::SlotPool,
    stored::ChunkKey,
};

#[derive(Debug)]
pub(crate) struct TargetState {
    pub(crate) chain: ChainId,
    /// Bytes of all slots that its chunks use.
    pub(crate) used_bytes: u64,
    /// The part of them that belongs to data sets.
    pub(crate) cached_bytes: u64,
    /// Set while the target is being removed.
    pub(crate) removing: bool,
    pub(crate) chunks: BTreeMap<ChunkId, Record>,
    pub(crate) channels: ChannelTable,
}

impl TargetState {
    pub(crate) fn new(chain: ChainId) -> Self {
        Self {
            chain,
            used_bytes: 0,
            cached_bytes: 0,
            removing: false,
            chunks: BTreeMap::new(),
            channels: ChannelTable::default(),
        }
    }

    /// Counts the bytes of slots that a chunk has taken and freed.
    pub(crate) fn count(&mut self, chunk: ChunkId, added: u64, removed: u64) {
        self.used_bytes = self.used_bytes + added - removed;
        if chunk.inode.is_cached() {
            self.cached_bytes = self.cached_bytes + added - removed;
        }
    }

    /// The chunks in order, starting at `from`.
    pub(crate) fn from(&self, from: ChunkId) -> impl Iterator<Item = (ChunkId, &Record)> {
        let chunks = self.chunks.range(from..);
        chunks.map(|(&chunk, record)| (chunk, record))
    }

    /// The chunks of one file, in descending order.
    pub(crate) fn of_inode(&self, inode: InodeId) -> impl Iterator<Item = (ChunkId, &Record)> {
        let chunk = |index| ChunkId { inode, index };
        let chunks = self.chunks.range(chunk(0)..=chunk(u32::MAX)).rev();
        chunks.map(|(&chunk, record)| (chunk, record))
    }
}

/// The result of a successful `Engine::check`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckReport {
    /// The number of targets.
    pub targets: u64,
    /// The number of chunk records, including version floors.
    pub chunks: u64,
    /// The number of slots that records refer to.
    pub slots: u64,
    /// The number of slots that are held by reads, by updates, and by replaced records whose
    /// replacement is not durable yet.
    pub held_slots: u64,
    /// The number of group files.
    pub groups: u64,
}

#[derive(Debug, Default)]
pub(crate) struct State {
    pub(crate) targets: BTreeMap<TargetId, TargetState>,
}

impl State {
    /// The target, unless it does not exist or is being removed.
    pub(crate) fn target(&self, target: TargetId) -> Result<&TargetState, EngineError> {
        let state = self.targets.get(&target).filter(|state| !state.removing);
        state.ok_or(EngineError::UnknownTarget { target })
    }

    /// The bytes of the slots that belong to data sets, in the targets that stay.
    pub(crate) fn cached_bytes(&self) -> u64 {
        let staying = self.targets.values().filter(|target| !target.removing);
        staying.map(|target| target.cached_bytes).sum()
    }

    pub(crate) fn record(&self, key: ChunkKey) -> Option<&Record> {
        self.targets.get(&key.target)?.chunks.get(&key.chunk)
    }

    /// Stores or removes a record and returns the previous one. The target must exist.
    pub(crate) fn replace(&mut self, key: ChunkKey, record: Option<Record>) -> Option<Record> {
        let target = self.targets.get_mut(&key.target);
        let target = target.expect("chunks change only in existing targets");
        let added = record.as_ref().map_or(0, Record::slot_bytes);
        let before = match record {
            Some(record) => target.chunks.insert(key.chunk, record),
            None => target.chunks.remove(&key.chunk),
        };
        let removed = before.as_ref().map_or(0, Record::slot_bytes);
        target.count(key.chunk, added, removed);
        before
    }

    /// Adds the results of updates to the channel table of a target. Returns the records that have
    /// changed. The target must exist.
    pub(crate) fn put_channels(
        &mut self,
        target: TargetId,
        done: impl IntoIterator<Item = StoredDone>,
    ) -> Vec<(RecordKey, RecordValue)> {
        let state = self.targets.get_mut(&target);
        let state = state.expect("channels change only in existing targets");
        let put = |done| state.channels.put(done);
        let changed: Vec<_> = done.into_iter().flat_map(put).collect();
        self.channel_records(target, changed)
    }

    /// Clears the channel table of a target. Returns the records that have changed.
    pub(crate) fn clear_channels(&mut self, target: TargetId) -> Vec<(RecordKey, RecordValue)> {
        let state = self.targets.get_mut(&target);
        let cleared = state.map_or_else(Vec::new, |state| state.channels.clear());
        self.channel_records(target, cleared)
    }

    fn channel_records(
        &self,
        target: TargetId,
        channels: Vec<(ClientId, ChannelId)>,
    ) -> Vec<(RecordKey, RecordValue)> {
        let record = |(client, channel)| {
            let key = ChannelKey {
                target,
                client,
                channel,
            };
            (RecordKey::Channel(key), self.channel_value(key))
        };
        channels.into_iter().map(record).collect()
    }

    /// The value that the store should have for a channel.
    pub(crate) fn channel_value(&self, key: ChannelKey) -> RecordValue {
        let target = self.targets.get(&key.target);
        let stored = target.and_then(|target| target.channels.get(key.client, key.channel));
        stored.map_or(RecordValue::Gone, RecordValue::Channel)
    }

    pub(crate) fn chunks(&self) -> impl Iterator<Item = (ChunkKey, &Record)> {
        self.all_after(None)
    }

    /// The first chunk after `after` in the order of keys, or the first of all. Skips targets that
    /// are being removed.
    pub(crate) fn after(&self, after: Option<ChunkKey>) -> Option<(ChunkKey, &Record)> {
        let mut chunks = self.all_after(after);
        chunks.find(|(key, _)| !self.targets[&key.target].removing)
    }

    /// The chunks after `after` in the order of keys, or all chunks.
    pub(crate) fn all_after(
        &self,
        after: Option<ChunkKey>,
    ) -> impl Iterator<Item = (ChunkKey, &Record)> {
        let from = after.map_or(TargetId(0), |after| after.target);
        let targets = self.targets.range(from..);
        targets.flat_map(move |(&target, state)| {
            let start = match after {
                Some(after) if after.target == target => Bound::Excluded(after.chunk),
                _ => Bound::Unbounded,
            };
            let chunks = state.chunks.range((start, Bound::Unbounded));
            chunks.map(move |(&chunk, record)| (ChunkKey { target, chunk }, record))
        })
    }

    /// Checks that the slots marked as used are those that records refer to and those that are
    /// held, and that each chunk fits its slot.
    pub(crate) fn check(&self, slots: &SlotPool, problems: &mut Vec<String>) -> CheckReport {
        let referenced = referenced(self.chunks(), problems);
        let (held_slots, groups) = slots.check(&referenced, problems);
        let mut chunks = 0;
        for (&target, state) in &self.targets {
            let sum: u64 = state.chunks.values().map(Record::slot_bytes).sum();
            chunks += state.chunks.len() as u64;
            if sum != state.used_bytes {
                let counted = state.used_bytes;
                problems.push(format!(
                    "target {target} counts {counted} used bytes, but its slots have {sum}"
                ));
            }
        }
        CheckReport {
            targets: self.targets.len() as u64,
            chunks,
            slots: referenced.len() as u64,
            held_slots,
            groups,
        }
    }
}

/// The slots that records refer to. Adds an entry to `problems` for each slot that two chunks use
/// and each version that does not fit its slot.
fn referenced<'a>(
    chunks: impl Iterator<Item = (ChunkKey, &'a Record)>,
    problems: &mut Vec<String>,
) -> BTreeSet<Position> {
    let mut referenced = BTreeSet::new();
    for (key, record) in chunks {
        for slot in record.slots() {
            if !referenced.insert(slot.position()) {
                problems.push(format!(
                    "slot {} belongs to chunk {} of target {} and to another chunk",
                    slot.position(),
                    key.chunk,
                    key.target
                ));
            }
        }
        for version in record.versions() {
            if let Some(problem) = version_problem(key.chunk, version) {
                problems.push(format!("chunk {}: {problem}", key.chunk));
            }
        }
    }
    referenced
}

/// Why a version does not fit its slot or its list of blocks.
fn version_problem(chunk: ChunkId, version: &Version) -> Option<&'static str> {
    let length = version.head.length;
    let Some(content) = &version.content else {
        return (length > 0).then_some("bytes without a slot");
    };
    if SizeClass::of_chunk(chunk, length) != Some(content.slot.position().group.class) {
        return Some("bytes that do not fit their slot");
    }
    let detail = content.detail.load_full()?;
    let blocks = block_count(length);
    let beyond = detail
        .overlay
        .last()
        .is_some_and(|(block, _)| *block >= blocks);
    (beyond || detail.sums.len() != blocks as usize).then_some("bytes that do not fit their blocks")
}
