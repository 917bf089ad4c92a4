//! The state of the disk in memory: its targets and the record of each chunk.
//!
//! A chunk *in use* has a `Record`, which holds its slots and can have the checksums of its blocks.
//! All others are *at rest*, and have only an entry in the index. A chunk can rest when nothing
//! else refers to its only version. The committer and the checkpoint hold each version until it is
//! in the record store, so its checksums can be loaded from there.

mod index;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use indexmap::IndexMap;
use rustc_hash::FxBuildHasher;
use types::{
    chunk::{ChunkId, ChunkMeta},
    id::{ChainId, ChannelId, ClientId, InodeId, TargetId},
};

use self::index::{Entry, Index};
use crate::{
    channels::{ChannelKey, ChannelTable, StoredChannel, StoredDone},
    chunk_meta::{Content, Record, RecordKey, RecordValue, Version},
    error::EngineError,
    group::{Position, block_count, round_up},
    slots::SlotPool,
    stored::{ChunkKey, StoredHead},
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
    pub(crate) chunks: Index,
    pub(crate) channels: ChannelTable,
}

impl TargetState {
    pub(crate) fn new(chain: ChainId) -> Self {
        Self {
            chain,
            used_bytes: 0,
            cached_bytes: 0,
            removing: false,
            chunks: Index::default(),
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

pub(crate) const FIRST: ChunkId = ChunkId {
    inode: InodeId(0),
    index: 0,
};
pub(crate) const LAST: ChunkId = ChunkId {
    inode: InodeId(u64::MAX),
    index: u32::MAX,
};

/// The memory of a chunk in use, with all its checksums.
fn cost(record: &Record) -> u64 {
    record
        .versions()
        .map(|it| 300 + 4 * u64::from(block_count(it.head.length)))
        .sum()
}

/// What a record adds to the sums of the disk.
#[derive(Default)]
struct Weight {
    cache_bytes: u64,
    slot_bytes: u64,
    floors: u64,
}

impl Weight {
    fn of(record: &Record) -> Self {
        Self {
            cache_bytes: cost(record),
            slot_bytes: record.slot_bytes(),
            floors: u64::from(record.versions().all(|it| !it.head.exists())),
        }
    }
}

fn channel_record(
    target: TargetId,
    client: ClientId,
    channel: ChannelId,
    stored: Option<StoredChannel>,
) -> (RecordKey, RecordValue) {
    let key = RecordKey::Channel(ChannelKey {
        target,
        client,
        channel,
    });
    (key, stored.map_or(RecordValue::Gone, RecordValue::Channel))
}

#[derive(Debug)]
pub(crate) struct State {
    pub(crate) targets: BTreeMap<TargetId, TargetState>,
    /// The number of chunks of all targets, including removed ones.
    pub(crate) records: u64,
    /// The removed ones among them.
    pub(crate) floors: u64,
    in_use: IndexMap<ChunkKey, Record, FxBuildHasher>,
    /// The sum of their `cost`.
    cache_bytes: u64,
    /// There is no limit until what was replayed from the log is in the record store.
    pub(crate) cache_bytes_max: u64,
    /// The position in `in_use` that `trim` has looked at last.
    hand: usize,
    slots: SlotPool,
}

impl State {
    pub(crate) fn new(slots: &SlotPool) -> Self {
        Self {
            targets: BTreeMap::new(),
            records: 0,
            floors: 0,
            in_use: IndexMap::default(),
            cache_bytes: 0,
            cache_bytes_max: u64::MAX,
            hand: 0,
            slots: slots.clone(),
        }
    }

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

    /// The record of a chunk in use. A chunk stays in use while one of its versions is held, is
    /// pending, or has blocks in the log.
    pub(crate) fn in_use(&self, key: ChunkKey) -> Option<&Record> {
        self.in_use.get(&key)
    }

    /// Keeps all chunks that are in use from resting, until the result is dropped.
    pub(crate) fn pin(&self) -> Vec<Record> {
        self.in_use.values().cloned().collect()
    }

    /// The record of a chunk, which is in use from now on.
    pub(crate) fn record(&mut self, key: ChunkKey) -> Option<&Record> {
        let index = self.index_of(key)?;
        Some(&self.in_use[index])
    }

    /// The position of a chunk in `in_use`, where it is from now on.
    #[inline]
    fn index_of(&mut self, key: ChunkKey) -> Option<usize> {
        self.in_use.get_index_of(&key).or_else(|| self.wake(key))
    }

    /// Makes the record of a chunk at rest.
    fn wake(&mut self, key: ChunkKey) -> Option<usize> {
        self.trim(4);
        let chunks = &mut self.targets.get_mut(&key.target)?.chunks;
        let entry = *chunks.get(key.chunk)?;
        chunks.put(Entry::in_use(key.chunk));
        let head = entry.head().expect("a chunk that is not in use is at rest");
        let slot = entry
            .position()
            .map(|it| self.slots.slot(it, round_up(head.length)));
        let version = Version {
            head: head.into(),
            content: slot.map(|slot| Content::new(slot, None)),
        };
        let record = Record {
            committed: Some(Arc::new(version)),
            pending: None,
        };
        self.cache_bytes += cost(&record);
        Some(self.in_use.insert_full(key, record).0)
    }

    /// Like `record`, but fails if the target does not exist or is being removed.
    pub(crate) fn find(&mut self, key: ChunkKey) -> Result<Option<&Record>, EngineError> {
        self.target(key.target)?;
        Ok(self.record(key))
    }

    /// Looks at up to `count` chunks in use while they take too much memory. Returns whether one of
    /// them rests now.
    pub(crate) fn trim(&mut self, count: usize) -> bool {
        let before = self.cache_bytes;
        for _ in 0..count.min(self.in_use.len()) {
            if self.cache_bytes <= self.cache_bytes_max {
                break;
            }
            // The newest chunk takes the place of one that rests, so it stays for a whole round.
            self.hand = (self.hand + 1) % self.in_use.len();
            let next = self.in_use.get_index(self.hand).map(|it| *it.0);
            next.and_then(|key| self.rest(key));
        }
        self.cache_bytes < before
    }

    /// Lets a chunk rest. `None` if it cannot.
    pub(crate) fn rest(&mut self, key: ChunkKey) -> Option<()> {
        let chunks = &mut self.targets.get_mut(&key.target)?.chunks;
        let record = self
            .in_use
            .get_mut(&key)
            .filter(|it| it.pending.is_none())?;
        let version = Arc::get_mut(record.committed.as_mut()?)?;
        if let Some(content) = &mut version.content {
            let is_in_slot = content.detail().is_none_or(|it| it.overlay.is_empty());
            Arc::get_mut(&mut content.slot)
                .filter(|_| is_in_slot)?
                .rest();
        }
        chunks.put(Entry::at_rest(key.chunk, version));
        self.cache_bytes -= cost(record);
        self.in_use.swap_remove(&key).map(drop)
    }

    /// Describes a chunk, if it has a record. Fails like `find`.
    pub(crate) fn get(&self, key: ChunkKey) -> Result<Option<ChunkMeta>, EngineError> {
        let target = self.target(key.target)?;
        // Markers are looked up by each request, and seldom exist.
        if key.chunk != ChunkId::marker(key.chunk.inode)
            && let Some(record) = self.in_use.get(&key)
        {
            return Ok(Some(record.meta(key.chunk)));
        }
        let entry = target.chunks.get(key.chunk);
        Ok(entry.map(|entry| self.meta(key.target, entry)))
    }

    /// Describes a chunk of a target.
    pub(crate) fn meta(&self, target: TargetId, entry: &Entry) -> ChunkMeta {
        let chunk = entry.id();
        let Some(head) = entry.head() else {
            return self.in_use[&ChunkKey { target, chunk }].meta(chunk);
        };
        ChunkMeta {
            id: chunk,
            exists: head.exists,
            length: head.length,
            commit_version: head.version,
            chain_version: head.chain_version,
            checksum: head.checksum,
            tag: None,
            pending: None,
        }
    }

    /// When the newest version of a chunk was written, in seconds since 1970.
    pub(crate) fn written_seconds(&self, key: ChunkKey) -> Option<u32> {
        let entry = self.targets.get(&key.target)?.chunks.get(key.chunk)?;
        let in_use = || {
            self.in_use[&key]
                .versions()
                .map(|it| StoredHead::from(it.head).seconds)
                .max()
        };
        entry.head().map(|head| head.seconds).or_else(in_use)
    }

    /// The slots of a chunk, each once.
    pub(crate) fn positions(
        &self,
        key: ChunkKey,
        entry: &Entry,
    ) -> impl Iterator<Item = Position> + use<'_> {
        let record = entry.head().is_none().then(|| &self.in_use[&key]);
        record
            .into_iter()
            .flat_map(Record::slots)
            .map(|slot| slot.position())
            .chain(entry.position())
    }

    /// Stores or removes a record and returns the previous one. The target must exist.
    pub(crate) fn replace(&mut self, key: ChunkKey, record: Option<Record>) -> Option<Record> {
        let (index, added) = (self.index_of(key), record.as_ref().map(Weight::of));
        self.records = self.records + u64::from(added.is_some()) - u64::from(index.is_some());
        let target = self.targets.get_mut(&key.target);
        let target = target.expect("chunks change only in existing targets");
        let before = match (index, record) {
            (Some(index), Some(record)) => Some(std::mem::replace(&mut self.in_use[index], record)),
            (None, Some(record)) => {
                target.chunks.put(Entry::in_use(key.chunk));
                self.in_use.insert(key, record)
            }
            (_, None) => {
                target.chunks.remove(key.chunk);
                self.in_use.swap_remove(&key)
            }
        };
        let removed = before.as_ref().map(Weight::of).unwrap_or_default();
        let added = added.unwrap_or_default();
        self.cache_bytes = self.cache_bytes + added.cache_bytes - removed.cache_bytes;
        self.floors = self.floors + added.floors - removed.floors;
        target.count(key.chunk, added.slot_bytes, removed.slot_bytes);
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
        // With space for the record of a chunk, which a commit adds.
        let mut records = Vec::with_capacity(2);
        for done in done {
            let changed = |(client, channel), stored| {
                records.push(channel_record(target, client, channel, stored));
            };
            state.channels.put(done, changed);
        }
        records
    }

    /// Clears the channel table of a target. Returns the records that have changed.
    pub(crate) fn clear_channels(&mut self, target: TargetId) -> Vec<(RecordKey, RecordValue)> {
        let state = self.targets.get_mut(&target);
        let cleared = state.map_or_else(Vec::new, |state| state.channels.clear());
        let record = |(client, channel)| channel_record(target, client, channel, None);
        cleared.into_iter().map(record).collect()
    }

    /// The value that the store should have for a channel.
    pub(crate) fn channel_value(&self, key: ChannelKey) -> RecordValue {
        let target = self.targets.get(&key.target);
        let stored = target.and_then(|target| target.channels.get(key.client, key.channel));
        stored.map_or(RecordValue::Gone, RecordValue::Channel)
    }

    /// The first chunk after `after` in the order of keys, or the first of all. Skips targets that
    /// are being removed.
    pub(crate) fn after(&self, after: Option<ChunkKey>) -> Option<ChunkKey> {
        let mut chunks = self.all_after(after).map(|(key, _)| key);
        chunks.find(|key| !self.targets[&key.target].removing)
    }

    /// The chunks after `after` in the order of keys, or all chunks.
    pub(crate) fn all_after(
        &self,
        after: Option<ChunkKey>,
    ) -> impl Iterator<Item = (ChunkKey, &Entry)> {
        let from = after.map_or(TargetId(0), |after| after.target);
        let targets = self.targets.range(from..);
        targets.flat_map(move |(&target, state)| {
            let first = after
                .filter(|it| it.target == target)
                .map_or(FIRST, |it| it.chunk);
            let chunks = state.chunks.between(first, LAST);
            chunks
                .map(move |entry| {
                    (
                        ChunkKey {
                            target,
                            chunk: entry.id(),
                        },
                        entry,
                    )
                })
                .skip_while(move |(key, _)| Some(*key) == after)
        })
    }

    /// Checks that the slots marked as used are those that records refer to and those that are
    /// held, and that each chunk fits its slot.
    pub(crate) fn check(&self, slots: &SlotPool, problems: &mut Vec<String>) -> CheckReport {
        let (mut referenced, mut sums) = (BTreeSet::new(), BTreeMap::<TargetId, u64>::new());
        for (key @ ChunkKey { target, chunk }, entry) in self.all_after(None) {
            for position in self.positions(key, entry) {
                *sums.entry(target).or_default() += u64::from(position.group.class.slot_bytes());
                if !referenced.insert(position) {
                    problems.push(format!("slot {position} belongs to chunk {chunk} of target {target} and to another chunk"));
                }
            }
            let versions = self.in_use(key).into_iter().flat_map(Record::versions);
            problems.extend(
                versions.filter_map(|it| Some(format!("chunk {chunk}: {}", version_problem(it)?))),
            );
        }
        let (held_slots, groups) = slots.check(&referenced, problems);
        let mut chunks = 0;
        for (&target, state) in &self.targets {
            let sum = sums.remove(&target).unwrap_or(0);
            chunks += state.chunks.count();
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

/// Why a version does not fit its slot or its list of blocks.
fn version_problem(version: &Version) -> Option<&'static str> {
    let length = version.head.length;
    let Some(content) = &version.content else {
        return (length > 0).then_some("bytes without a slot");
    };
    if length > content.slot.bytes() {
        return Some("bytes that do not fit their slot");
    }
    let detail = content.detail()?;
    let blocks = block_count(length);
    let beyond = detail
        .overlay
        .last()
        .is_some_and(|(block, _)| *block >= blocks);
    (beyond || detail.sums.len() != blocks as usize).then_some("bytes that do not fit their blocks")
}
