//! Writes the records that are durable in the log into the record store, so that old parts of the
//! log can be reused.
//!
//! Invariant: after a checkpoint the store contains exactly the state after one batch of the log,
//! and names this batch. A replay starts with the next one.
//!
//! The store's records may refer to blocks in the log that no record in memory refers to any more.
//! So each checkpoint holds the segments that records needed when it was made, until the next
//! checkpoint is complete.

use std::{sync::Arc, time::Duration};

use common::{env::Env, sync::Mutex};
use indexmap::IndexMap;
use rustc_hash::FxBuildHasher;
use tokio::sync::Notify;
use types::codec;

use crate::{
    chunk_meta::{
        Record, RecordKey, RecordValue, StoredSums, StoredVersionSums, decode_sums,
        encode_log_start, encode_target,
    },
    config::EngineConfig,
    error::EngineError,
    health::Health,
    log::{Appended, Log, LogStart, Segment},
    meta_store::{MetaStore, MetaStoreError, RecordChange},
    stored::{ChunkKey, StoredPosition, checksums_to},
};

/// A checkpoint is due when this fraction of the log has been written.
const LOG_PARTS: u64 = 8;
/// A checkpoint is also due when this many records have changed. This limits the memory for them
/// and the size of the store's write batch.
const RECORDS_MAX: usize = 32_768;

pub(crate) struct Checkpointer {
    store: Arc<dyn MetaStore>,
    health: Arc<Health>,

    due_bytes: u64,
    /// How long the record store may take to answer.
    limit: Duration,
    env: Env,
    changed: Mutex<Changed>,
    /// The segments that the records of the last checkpoint may refer to.
    needed: Mutex<Vec<Arc<Segment>>>,
    /// The store takes one write at a time.
    writing: tokio::sync::Mutex<()>,
    /// Notified when a checkpoint is due.
    pub(crate) wake: Arc<Notify>,
}

#[derive(Default)]
struct Changed {
    records: Records,
    /// Bytes that were written to the log since the last checkpoint.
    bytes: u64,
    start: Option<LogStart>,
}

impl std::fmt::Debug for Checkpointer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let records = self.changed.lock().records.len();
        f.debug_struct("Checkpointer")
            .field("records", &records)
            .finish_non_exhaustive()
    }
}

impl Checkpointer {
    pub(crate) fn new(
        env: &Env,
        store: Arc<dyn MetaStore>,
        health: Arc<Health>,
        config: &EngineConfig,
        wake: Arc<Notify>,
    ) -> Self {
        Self {
            store,
            health,

            due_bytes: config.log_bytes / LOG_PARTS,
            limit: config.hang_limit(),
            env: env.clone(),
            changed: Mutex::default(),
            needed: Mutex::default(),
            writing: tokio::sync::Mutex::default(),
            wake,
        }
    }

    /// Adds the changes of a batch that has become durable.
    pub(crate) fn add(
        &self,
        changes: impl Iterator<Item = Vec<(RecordKey, RecordValue)>>,
        at: &Appended,
    ) {
        let mut changed = self.changed.lock();
        changes.for_each(|of_entry| changed.records.extend(of_entry));
        changed.bytes += at.bytes;
        changed.start = Some(at.next());
        if changed.is_due(self.due_bytes) {
            self.wake.notify_one();
        }
    }

    /// Adds the changes that were found in the log when the disk was opened, and the segments that
    /// records refer to.
    pub(crate) fn add_found(
        &self,
        changes: Vec<(RecordKey, RecordValue)>,
        start: LogStart,
        needed: Vec<Arc<Segment>>,
    ) {
        let mut changed = self.changed.lock();
        changed.records.extend(changes);
        changed.start = Some(start);
        *self.needed.lock() = needed;
    }

    pub(crate) fn is_due(&self) -> bool {
        self.changed.lock().is_due(self.due_bytes)
    }

    /// Writes all changes to the store. Must not be called concurrently.
    pub(crate) async fn run(&self, log: &Log) -> Result<(), EngineError> {
        self.health.check()?;
        let (mut changed, needed) = {
            let mut changed = self.changed.lock();
            // Query the log under the lock: the committer releases what a batch replaces only after
            // it has called `add`.
            (std::mem::take(&mut *changed), log.needed())
        };
        let Some(start) = changed.start else {
            // Nothing has changed: the store has the same records as the memory, and these are the
            // segments that they need.
            self.hold(needed);
            return Ok(());
        };
        let records = std::mem::take(&mut changed.records);
        let store = self.store.clone();
        let encoded = self.env.blocking(move || encode(&*store, records, start));
        let written = async {
            let (records, changes) = encoded.await?;
            self.write(changes).await?;
            Ok(records)
        };
        // From now on these records can rest (`state`).
        drop(self.within_limit(written).await?);
        self.hold(needed);
        log.release_before(start);
        Ok(())
    }

    /// Writes records that the log does not describe, at any time. They are durable on return.
    pub(crate) async fn write_unlogged(
        &self,
        changes: Vec<RecordChange>,
    ) -> Result<(), EngineError> {
        self.health.check()?;
        if changes.is_empty() {
            return Ok(());
        }
        self.within_limit(self.write(changes)).await
    }

    async fn write(&self, changes: Vec<RecordChange>) -> Result<(), MetaStoreError> {
        let _writing = self.writing.lock().await;
        self.store.write(changes).await
    }

    /// Takes the disk out of service if the store fails or hangs.
    async fn within_limit<T>(
        &self,
        work: impl Future<Output = Result<T, MetaStoreError>>,
    ) -> Result<T, EngineError> {
        let result = self
            .env
            .timeout(self.limit, work)
            .await
            .unwrap_or_else(|_| {
                Err(MetaStoreError {
                    action: "write",
                    path: "meta".into(),
                    reason: format!("the store did not answer within {:?}", self.limit),
                })
            });
        result.map_err(|error| self.fail(&error.to_string()))
    }

    /// Takes the disk out of service, because the state of its store is unknown.
    pub(crate) fn fail(&self, reason: &str) -> EngineError {
        self.health.fail(reason.to_owned())
    }

    fn hold(&self, needed: Vec<Arc<Segment>>) {
        let before = std::mem::replace(&mut *self.needed.lock(), needed);
        // Without the lock: this may drop the last reference to a segment.
        drop(before);
    }
}

impl Changed {
    fn is_due(&self, due_bytes: u64) -> bool {
        self.bytes > due_bytes || self.records.len() > RECORDS_MAX
    }
}

type Records = IndexMap<RecordKey, RecordValue, FxBuildHasher>;

/// Encodes the changes for the store. Blocks the thread.
fn encode(
    store: &dyn MetaStore,
    mut records: Records,
    start: LogStart,
) -> Result<(Records, Vec<RecordChange>), MetaStoreError> {
    // The store reads and writes neighbouring keys faster.
    records.sort_unstable_keys();
    let mut changes = vec![(
        RecordKey::LogStart.to_bytes(),
        Some(encode_log_start(start)),
    )];
    for (&key, value) in &records {
        let stored = match value {
            RecordValue::Chunk(record) => Some(codec::encode(&record.stored())),
            RecordValue::Target(chain) => Some(encode_target(*chain)),
            RecordValue::Channel(channel) => Some(codec::encode(channel)),
            RecordValue::Gone => None,
        };
        changes.push((key.to_bytes(), stored));
        if let RecordKey::Chunk(key) = key {
            let sums = match value {
                RecordValue::Chunk(record) => sums_of(store, key, record)?,
                RecordValue::Target(_) | RecordValue::Channel(_) | RecordValue::Gone => None,
            };
            let sums = sums.map(|sums| codec::encode(&sums));
            changes.push((RecordKey::Sums(key).to_bytes(), sums));
        }
    }
    Ok((records, changes))
}

/// The checksums of a record. Those that are not in memory are already in the store.
fn sums_of(
    store: &dyn MetaStore,
    key: ChunkKey,
    record: &Record,
) -> Result<Option<StoredSums>, MetaStoreError> {
    let mut sums = StoredSums::default();
    for version in record.versions() {
        let Some(content) = &version.content else {
            continue;
        };
        let position = content.slot.position();
        let stored = match content.detail() {
            Some(detail) => StoredVersionSums {
                version: version.head.version,
                checksum: version.head.checksum,
                length: version.head.length,
                position: StoredPosition::of(position),
                sums: checksums_to(&detail.sums),
            },
            None => {
                let before = load_sums(store, key)?;
                let found = before.of(&version.head, position);
                found.cloned().ok_or_else(|| missing(key))?
            }
        };
        sums.versions.push(stored);
    }
    Ok((!sums.versions.is_empty()).then_some(sums))
}

/// Loads the checksums of a chunk from the store. Blocks the thread.
pub(crate) fn load_sums(
    store: &dyn MetaStore,
    key: ChunkKey,
) -> Result<StoredSums, MetaStoreError> {
    match store.get(&RecordKey::Sums(key).to_bytes())? {
        None => Ok(StoredSums::default()),
        Some(bytes) => decode_sums(&bytes).map_err(|error| MetaStoreError {
            action: "read",
            path: "meta".into(),
            reason: format!("the checksums of chunk {}: {error}", key.chunk),
        }),
    }
}

fn missing(key: ChunkKey) -> MetaStoreError {
    MetaStoreError {
        action: "read",
        path: "meta".into(),
        reason: format!("the checksums of chunk {} are missing", key.chunk),
    }
}
