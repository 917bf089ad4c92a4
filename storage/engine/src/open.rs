//! Opens a disk: combines the log and the record store into the state in memory.
//!
//! 1. Find the position from which the log must be replayed. It is in the record store. A disk
//!    without it is new.
//! 2. Read the log from there (`log::replay`) and apply its entries (`recovery`).
//! 3. Mark the slots that records refer to as used. All others are free.
//! 4. Sync the log. The previous process may have been killed before it could sync what was read.
//! 5. Write the replayed changes into the record store, so that the next opening need not replay
//!    them again.

pub(crate) mod recovery;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
};

use common::{buf::BufPool, env::Env};
use futures::future::try_join_all;
use tokio::sync::Notify;
use types::chunk::ChunkId;

use self::recovery::{Problems, Rebuilt};
use crate::{
    checkpoint::Checkpointer,
    chunk_meta::{
        CHUNK_PREFIX, Record, RecordKey, RecordValue, TARGET_PREFIX, decode_log_start,
        encode_log_start,
    },
    config::EngineConfig,
    device::{Device, FileId, watched::WatchedDevice},
    error::OpenError,
    group::GroupId,
    health::Health,
    log,
    log::{
        Log, LogStart, Segment,
        entry::{LogEntry, LogRef},
    },
    meta_store::MetaStore,
    slots::{Limits, SlotPool},
    state::State,
};

/// The reserve for records is at most this fraction of the file system: a tenth.
const RESERVE_PARTS: u64 = 10;

/// A full disk has about so many group files, so that all can stay open (protocol GW3).
const GROUPS: u64 = 4096;

/// What to do with chunks whose records contradict other data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Contradictions {
    /// Do not open the disk (E6).
    Refuse,
    /// Drop these chunks, which loses their data. Only on request of an operator.
    Drop,
}

/// The parts of an open disk.
pub(crate) struct Opened {
    pub(crate) health: Arc<Health>,
    pub(crate) watched: Arc<WatchedDevice>,
    pub(crate) log: Log,
    pub(crate) slots: SlotPool,
    pub(crate) state: State,
    pub(crate) checkpointer: Arc<Checkpointer>,
    pub(crate) reserve_bytes: u64,
}

/// The files of a disk by kind, with their sizes.
pub(crate) struct DiskFiles {
    pub(crate) groups: Vec<(GroupId, u64)>,
    log: Vec<(u32, u64)>,
}

/// The content of a disk. Reading it has changed nothing.
pub(crate) struct DiskContents {
    pub(crate) watched: Arc<WatchedDevice>,
    pub(crate) slots: SlotPool,
    limits: Limits,
    pub(crate) groups: Vec<(GroupId, u64)>,
    health: Arc<Health>,
    log: Log,
    pub(crate) log_files: Vec<u32>,
    /// The number of log segments that were read, and of entries that were not yet in the record
    /// store.
    pub(crate) log_segments: usize,
    pub(crate) log_entries: usize,
    pub(crate) rebuilt: Rebuilt,
    pub(crate) problems: Problems,
}

pub(crate) async fn open(
    env: &Env,
    device: Arc<dyn Device>,
    store: Arc<dyn MetaStore>,
    config: &EngineConfig,
    buffers: &BufPool,
    wake: &Arc<Notify>,
    contradictions: Contradictions,
) -> Result<Opened, OpenError> {
    let start = find_start(env, &device, &store).await?;
    let read = read(env, device, store.clone(), config, buffers, wake, start).await?;
    let DiskContents {
        slots,
        limits,
        watched,
        health,
        log,
        mut rebuilt,
        mut problems,
        log_files,
        log_entries,
        ..
    } = read;
    let dropped = match contradictions {
        Contradictions::Refuse => BTreeSet::new(),
        Contradictions::Drop => problems.take_chunks(),
    };
    problems.into_result()?;
    for &key in &dropped {
        // A target without a horizon would take the files that it has forgotten for new ones. The
        // empty one covers all ids, and is stored by the same checkpoint as the drops (GW1).
        if key.chunk == ChunkId::HORIZON && rebuilt.state.targets.contains_key(&key.target) {
            rebuilt.state.replace(key, Some(Record::without_bytes()));
        }
    }
    if log_entries > 0 {
        sync_log(slots.device(), &log_files).await?;
    }
    log.prepare().await.map_err(failed("create the log"))?;
    slots.remove_empty_groups(Some(env.now())).await;
    let checkpointer = Checkpointer::new(env, store, health.clone(), config, wake.clone());
    let dropped = dropped.into_iter().map(RecordKey::Chunk);
    let changed: Vec<(RecordKey, RecordValue)> = rebuilt
        .changed
        .iter()
        .copied()
        .chain(dropped)
        .map(|key| (key, value_of(&rebuilt.state, key)))
        .collect();
    // Also needed without new entries: the segments that were read become free.
    if !log_files.is_empty() {
        checkpointer.add_found(changed, log.end(), log.needed());
        let written = checkpointer.run(&log).await;
        written.map_err(|error| OpenError::Checkpoint {
            reason: error.to_string(),
        })?;
    }
    rebuilt.state.cache_bytes_max = config.sums_cache_bytes;
    Ok(Opened {
        watched,
        health,
        log,
        slots,
        state: rebuilt.state,
        checkpointer: Arc::new(checkpointer),
        reserve_bytes: limits.records_reserve,
    })
}

/// Reads a disk and combines the log and the records in memory.
///
/// # Errors
/// When something cannot be read, or an acknowledged part of the log is missing.
pub(crate) async fn read(
    env: &Env,
    device: Arc<dyn Device>,
    store: Arc<dyn MetaStore>,
    config: &EngineConfig,
    buffers: &BufPool,
    wake: &Arc<Notify>,
    start: LogStart,
) -> Result<DiskContents, OpenError> {
    let watched = Arc::new(WatchedDevice::new(env, device, config.hang_limit()));
    let device: Arc<dyn Device> = watched.clone();
    let files = device.list().await.map_err(failed("list the files"))?;
    let DiskFiles { groups, log: files } = DiskFiles::of(&files);
    let log_files = files.iter().map(|&(file, _)| file).collect();
    let (log, entries, found) = read_log(&device, config, buffers, files, start).await?;
    let log_segments = found.range(start.segment..).count();
    let log_entries = entries.len();
    let health = Arc::new(Health::default());
    let available = device.available_bytes().await;
    let available = available.map_err(failed("query free space"))?;
    let limits = limits(config, &groups, available, &log);
    let slots = SlotPool::new(
        device,
        health.clone(),
        limits.clone(),
        &groups,
        wake.clone(),
    );
    let measured = slots.measure(env.now()).await;
    measured.map_err(failed("query free space"))?;
    let (rebuilt, problems) = {
        let slots = slots.clone();
        env.blocking(move || {
            let replayed = recovery::apply(&*store, entries)?;
            recovery::rebuild(&*store, &slots, replayed, found)
        })
        .await?
    };
    Ok(DiskContents {
        watched,
        slots,
        limits,
        groups,
        health,
        log,
        log_files,
        log_segments,
        log_entries,
        rebuilt,
        problems,
    })
}

/// Syncs the log files that were read. A killed process may leave batches that can be read but are
/// not durable, so the next power failure could remove them. Nothing may be based on them before
/// this sync.
async fn sync_log(device: &Arc<dyn Device>, files: &[u32]) -> Result<(), OpenError> {
    let synced = files.iter().map(|&file| device.sync(FileId::Log(file)));
    let synced = try_join_all(synced).await;
    synced.map(drop).map_err(failed("make the log durable"))
}

type OpenedLog = (Log, Vec<(LogEntry, LogRef)>, BTreeMap<u64, Arc<Segment>>);

/// Reads the log. Also returns the entries that are not yet in the record store, and the segments
/// that were found.
async fn read_log(
    device: &Arc<dyn Device>,
    config: &EngineConfig,
    buffers: &BufPool,
    files: Vec<(u32, u64)>,
    start: LogStart,
) -> Result<OpenedLog, OpenError> {
    let replay = log::replay::replay(device, buffers, &files, start).await?;
    let (log, found) = Log::new(log::LogParts {
        device: device.clone(),
        buffers: buffers.clone(),
        log_bytes: config.log_bytes,
        files,
        start,
        segments: replay.segments,
        next_segment: replay.next_segment,
        next_batch: replay.next_batch,
    });
    Ok((log, replay.entries, found))
}

fn failed(action: &'static str) -> impl FnOnce(io::Error) -> OpenError {
    move |source| OpenError::Device { action, source }
}

impl DiskFiles {
    pub(crate) fn of(files: &[(FileId, u64)]) -> Self {
        let mut listed = Self {
            groups: Vec::new(),
            log: Vec::new(),
        };
        for &(id, bytes) in files {
            match id {
                FileId::Group(group) => listed.groups.push((group, bytes)),
                FileId::Log(number) => listed.log.push((number, bytes)),
            }
        }
        listed
    }
}

/// The position from which the log must be replayed. Initializes a new disk.
///
/// # Errors
/// When something cannot be read. Also when there are files but no records: such a disk is not new,
/// and must not be opened as an empty one.
async fn find_start(
    env: &Env,
    device: &Arc<dyn Device>,
    store: &Arc<dyn MetaStore>,
) -> Result<LogStart, OpenError> {
    let found = {
        let store = store.clone();
        env.blocking(move || read_start(&*store)).await?
    };
    if let Some(start) = found {
        return Ok(start);
    }
    let files = device.list().await.map_err(failed("list the files"))?;
    if !files.is_empty() {
        let mut problems = Problems::default();
        let count = files.len();
        problems.add(format!(
            "there are {count} files of chunks and of the log, but no records"
        ));
        problems.into_result()?;
    }
    let start = LogStart {
        // A new file of the log is filled with zeros, so 0 is not a valid number.
        disk: env.random_u64().max(1),
        segment: 1,
        batch: 1,
    };
    let change = (
        RecordKey::LogStart.to_bytes(),
        Some(encode_log_start(start)),
    );
    store.write(vec![change]).await?;
    Ok(start)
}

/// The position from which the log must be replayed; `None` for a new disk. Blocks the thread.
///
/// # Errors
/// When the store cannot be read, or contains records but not this position.
pub(crate) fn read_start(store: &dyn MetaStore) -> Result<Option<LogStart>, OpenError> {
    let mut problems = Problems::default();
    match store.get(&RecordKey::LogStart.to_bytes())? {
        Some(bytes) => match decode_log_start(&bytes) {
            Ok(start) => return Ok(Some(start)),
            Err(error) => problems.add(format!("the start of the log: {error}")),
        },
        None => {
            let mut records = 0;
            for prefix in [TARGET_PREFIX, CHUNK_PREFIX] {
                store.scan(prefix, &mut |_, _| records += 1)?;
            }
            if records > 0 {
                problems.add(format!(
                    "there are {records} records, but the start of the log is missing"
                ));
            }
        }
    }
    problems.into_result()?;
    Ok(None)
}

fn value_of(state: &State, key: RecordKey) -> RecordValue {
    match key {
        RecordKey::Chunk(key) => match state.in_use(key) {
            Some(record) => RecordValue::Chunk(record.clone()),
            None => RecordValue::Gone,
        },
        RecordKey::Target(target) => match state.targets.get(&target) {
            Some(state) => RecordValue::Target(state.chain),
            None => RecordValue::Gone,
        },
        RecordKey::Channel(key) => state.channel_value(key),
        RecordKey::Sums(_) | RecordKey::LogStart => {
            unreachable!("these keys are never listed as changed")
        }
    }
}

fn limits(config: &EngineConfig, groups: &[(GroupId, u64)], available: u64, log: &Log) -> Limits {
    let group_bytes: u64 = groups.iter().map(|(_, bytes)| bytes).sum();
    let available = available.saturating_sub(log.unallocated_bytes());
    let file_system_bytes = group_bytes.saturating_add(available);
    let records_reserve = config.reserve_bytes.min(file_system_bytes / RESERVE_PARTS);
    Limits {
        capacity_bytes: match config.capacity_bytes {
            0 => u64::MAX,
            bytes => bytes,
        },
        records_reserve,
        reserve_bytes: Arc::new((records_reserve + log.unallocated_bytes()).into()),
        preallocate_bytes: config.preallocate_bytes,
        group_bytes: (file_system_bytes / GROUPS).min(config.group_bytes_max),
        keep_empty: std::time::Duration::from_secs(config.keep_empty_seconds),
    }
}
