//! The transaction that all stores use. It buffers writes, remembers reads, and passes both to its
//! store when it commits.

use std::{panic::Location, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use futures::FutureExt as _;

use crate::{
    atomic::AtomicOp,
    batch::CommitRequest,
    error::KvError,
    key::{KEY_SPACE_END, KeyRange},
    limits,
    transaction::{
        CommitVersion, ConflictSets, RangeOptions, RangePage, Read, ReadMode, Reads, Transaction,
    },
    versionstamp::Versionstamp,
    write_buffer::{Own, WriteBuffer, apply_all},
};

/// Most transactions read no more keys for conflict.
const USUAL_READS: usize = 8;
/// The fewest items that are asked of a remote store in a range that the transaction has written.
const PAGE_MIN: usize = 16;

/// A kind of batches: the place in the code that asks for their size.
pub(crate) type Job = &'static Location<'static>;

/// A version of a store.
pub(crate) trait Snapshot: Sized + Send + Sync + 'static {
    fn version(&self) -> impl Future<Output = Result<CommitVersion, KvError>> + Send;

    fn get(&self, key: &[u8]) -> impl Future<Output = Result<Option<Bytes>, KvError>> + Send;

    /// Like `Transaction::get_range`, but without the writes of a transaction.
    fn page(
        &self,
        range: &KeyRange,
        options: RangeOptions,
    ) -> impl Future<Output = Result<RangePage, KvError>> + Send;

    /// See `Transaction::prefetch`.
    fn prefetch(&self, _reads: Reads) -> impl Future<Output = Result<(), KvError>> + Send {
        std::future::ready(Ok(()))
    }

    /// See `Transaction::rehearsal`.
    fn rehearsal(&self) -> Option<Self> {
        None
    }

    /// See `Transaction::batch_size`.
    fn batch_size(&mut self, _job: Job, most: usize) -> usize {
        most
    }
}

/// A store as its transactions use it.
pub(crate) trait Backend: Send + Sync + 'static {
    type Snapshot: Snapshot;
    /// Whether a snapshot is read over the network.
    const IS_REMOTE: bool;

    /// The current version of the store. It includes every commit that was acknowledged before.
    fn snapshot(self: &Arc<Self>) -> Result<Self::Snapshot, KvError>;

    /// `snapshot` is what the transaction has read, if anything.
    fn commit(
        &self,
        snapshot: Option<Self::Snapshot>,
        request: CommitRequest,
    ) -> impl Future<Output = Result<CommitVersion, KvError>> + Send;
}

pub(crate) struct OptimisticTransaction<B: Backend> {
    backend: Arc<B>,
    /// The snapshot. It is taken at the first read.
    snapshot: Option<B::Snapshot>,
    reads: Vec<KeyRange>,
    read_bytes: usize,
    writes: WriteBuffer,
    /// The error of the first write that exceeded a limit.
    failure: Option<KvError>,
    finished: bool,
}

impl<B: Backend> OptimisticTransaction<B> {
    pub(crate) fn new(backend: Arc<B>) -> Self {
        Self {
            backend,
            snapshot: None,
            reads: Vec::new(),
            read_bytes: 0,
            writes: WriteBuffer::default(),
            failure: None,
            finished: false,
        }
    }

    /// Takes the snapshot if that has not been done yet.
    fn take_snapshot(&mut self) -> Result<(), KvError> {
        self.check_usable()?;
        if self.snapshot.is_none() {
            self.snapshot = Some(self.backend.snapshot()?);
        }
        Ok(())
    }

    fn snapshot(&self) -> &B::Snapshot {
        let snapshot = self.snapshot.as_ref();
        snapshot.expect("every read takes the snapshot first")
    }

    fn check_usable(&self) -> Result<(), KvError> {
        if self.finished {
            return Err(KvError::Finished);
        }
        self.failure.clone().map_or(Ok(()), Err)
    }

    fn note_read(&mut self, range: KeyRange, mode: ReadMode) {
        if mode == ReadMode::Serializable && !range.is_empty() {
            if self.reads.is_empty() {
                self.reads.reserve(USUAL_READS);
            }
            self.read_bytes += range.begin.len() + range.end.len();
            self.reads.push(range);
        }
    }

    fn fail(&mut self, error: KvError) {
        self.failure.get_or_insert(error);
    }

    /// Runs `write` if the key and value are within the limits.
    fn write(&mut self, key: &[u8], value: &[u8], write: impl FnOnce(&mut WriteBuffer)) {
        if let Err(error) = check_key(key) {
            self.fail(error);
        } else if value.len() > limits::VALUE_BYTES_MAX {
            self.fail(KvError::ValueTooLarge);
        } else {
            write(&mut self.writes);
        }
    }

    async fn read(&mut self, key: &[u8], mode: ReadMode) -> Result<Option<Bytes>, KvError> {
        check_key(key)?;
        self.take_snapshot()?;
        let base = match self.writes.own(key) {
            Own::Value(value) => return Ok(value),
            Own::Atomic(_) | Own::Nothing => self.snapshot().get(key).await?,
        };
        if mode == ReadMode::Serializable {
            self.note_read(KeyRange::single(key), mode);
        }
        match self.writes.own(key) {
            Own::Atomic(ops) => Ok(apply_all(ops, base)),
            Own::Value(_) | Own::Nothing => Ok(base),
        }
    }

    /// A page of the store, combined with the transaction's own writes.
    async fn merged_page(
        &self,
        range: &KeyRange,
        options: RangeOptions,
    ) -> Result<RangePage, KvError> {
        if !self.writes.touches(range) {
            return self.snapshot().page(range, options).await;
        }
        let mut items = Vec::new();
        let mut left = range.clone();
        let mut asked = options;
        if B::IS_REMOTE {
            // Otherwise each key that the transaction has removed would cost a round trip. With few
            // different limits, pages are read once.
            let limit = options
                .limit
                .saturating_add(self.writes.points_in(range).count());
            asked.limit = limit
                .max(PAGE_MIN)
                .checked_next_power_of_two()
                .unwrap_or(usize::MAX);
        }
        loop {
            let stored = self.snapshot().page(&left, asked).await?;
            let rest = stored.rest(&left, options.reverse);
            let covered = match &rest {
                None => left.clone(),
                Some(rest) if options.reverse => KeyRange::new(rest.end.clone(), left.end.clone()),
                Some(rest) => KeyRange::new(left.begin.clone(), rest.begin.clone()),
            };
            let seen = self.writes.overlay(&covered, stored.items);
            let wanted = options.limit - items.len();
            let cut = seen.len() > wanted;
            if options.reverse {
                items.extend(seen.into_iter().rev().take(wanted));
            } else {
                items.extend(seen.into_iter().take(wanted));
            }
            // An empty page gives no position to continue from, so this continues until there is an
            // item or the range ends.
            match rest {
                Some(rest) if !cut && items.is_empty() => left = rest,
                rest => {
                    let more = cut || rest.is_some();
                    return Ok(RangePage { items, more });
                }
            }
        }
    }
}

#[async_trait]
impl<B: Backend> Transaction for OptimisticTransaction<B> {
    fn get<'a>(&'a mut self, key: &'a [u8], mode: ReadMode) -> Read<'a> {
        if B::IS_REMOTE {
            return Read::later(self.read(key, mode));
        }
        Read::now(
            self.read(key, mode)
                .now_or_never()
                .expect("a local store reads a key without waiting"),
        )
    }

    fn is_remote(&self) -> bool {
        B::IS_REMOTE
    }

    async fn prefetch(&mut self, reads: Reads) -> Result<(), KvError> {
        reads.keys.iter().try_for_each(|key| check_key(key))?;
        reads.ranges.iter().try_for_each(check_range)?;
        self.take_snapshot()?;
        self.snapshot().prefetch(reads).await
    }

    fn rehearsal(&mut self) -> Option<Box<dyn Transaction>> {
        self.take_snapshot().ok()?;
        let snapshot = Some(self.snapshot().rehearsal()?);
        let backend = self.backend.clone();
        Some(Box::new(Self {
            snapshot,
            ..Self::new(backend)
        }))
    }

    fn batch_size(&mut self, most: usize) -> usize {
        if let Err(error) = self.take_snapshot() {
            self.fail(error);
        }
        let (snapshot, job) = (self.snapshot.as_mut(), Location::caller());
        snapshot.map_or(most, |snapshot| snapshot.batch_size(job, most))
    }

    fn bytes(&self) -> usize {
        self.writes.bytes() + self.read_bytes
    }

    async fn get_range(
        &mut self,
        range: KeyRange,
        options: RangeOptions,
        mode: ReadMode,
    ) -> Result<RangePage, KvError> {
        check_range(&range)?;
        self.take_snapshot()?;
        if range.is_empty() || options.limit == 0 {
            return Ok(RangePage {
                items: Vec::new(),
                more: !range.is_empty(),
            });
        }
        let page = self.merged_page(&range, options).await?;
        let covered = match page.rest(&range, options.reverse) {
            None => range,
            Some(rest) if options.reverse => KeyRange::new(rest.end, range.end),
            Some(rest) => KeyRange::new(range.begin, rest.begin),
        };
        self.note_read(covered, mode);
        Ok(page)
    }

    fn set(&mut self, key: &[u8], value: &[u8]) {
        self.write(key, value, |writes| writes.set(key, value));
    }

    fn clear(&mut self, key: &[u8]) {
        self.write(key, &[], |writes| writes.clear(key));
    }

    fn clear_range(&mut self, range: KeyRange) {
        match check_range(&range) {
            Ok(()) => self.writes.clear_range(&range),
            Err(error) => self.fail(error),
        }
    }

    fn atomic_add(&mut self, key: &[u8], delta: i64) {
        self.write(key, &[], |writes| writes.atomic(key, AtomicOp::Add(delta)));
    }

    fn atomic_max(&mut self, key: &[u8], value: u64) {
        self.write(key, &[], |writes| writes.atomic(key, AtomicOp::Max(value)));
    }

    fn set_versionstamped_key(&mut self, prefix: &[u8], suffix: &[u8], value: &[u8]) {
        let length = prefix.len() + Versionstamp::LENGTH + suffix.len();
        if length > limits::KEY_BYTES_MAX {
            self.fail(KvError::KeyTooLarge);
        } else if prefix.is_empty() {
            // Such a key would start with the version, which could grow into the range of the
            // store's own keys.
            self.fail(KvError::KeyReserved);
        } else {
            self.write(prefix, value, |writes| {
                writes.set_stamped(prefix, suffix, value);
            });
        }
    }

    fn add_read_conflict(&mut self, range: KeyRange) {
        match check_range(&range).and_then(|()| self.take_snapshot()) {
            Ok(()) => self.note_read(range, ReadMode::Serializable),
            Err(error) => self.fail(error),
        }
    }

    fn add_write_conflict(&mut self, range: KeyRange) {
        match check_range(&range) {
            Ok(()) => self.writes.add_conflict(range),
            Err(error) => self.fail(error),
        }
    }

    fn conflicts(&self) -> ConflictSets {
        let mut reads = self.reads.clone();
        reads.sort();
        reads.dedup();
        ConflictSets {
            reads,
            writes: self.writes.conflict_ranges(),
        }
    }

    async fn commit(&mut self) -> Result<CommitVersion, KvError> {
        self.check_usable()?;
        self.finished = true;
        let snapshot = self.snapshot.take();
        let read_version = match &snapshot {
            Some(snapshot) => Some(snapshot.version().await?),
            None => None,
        };
        if self.writes.is_empty() {
            return Ok(read_version.unwrap_or_default());
        }
        if self.bytes() > limits::TRANSACTION_BYTES_MAX {
            return Err(KvError::TooLarge);
        }
        let request = CommitRequest {
            read_version,
            reads: std::mem::take(&mut self.reads),
            writes: std::mem::take(&mut self.writes),
        };
        self.backend.commit(snapshot, request).await
    }
}

fn check_key(key: &[u8]) -> Result<(), KvError> {
    if key.len() > limits::KEY_BYTES_MAX {
        Err(KvError::KeyTooLarge)
    } else if key >= KEY_SPACE_END {
        Err(KvError::KeyReserved)
    } else {
        Ok(())
    }
}

/// The end of a range can be the end of all keys of users, or the successor of the longest key.
fn check_range(range: &KeyRange) -> Result<(), KvError> {
    if range.begin.len() > limits::KEY_BYTES_MAX || range.end.len() > limits::KEY_BYTES_MAX + 1 {
        Err(KvError::KeyTooLarge)
    } else if range.end.as_ref() > KEY_SPACE_END {
        Err(KvError::KeyReserved)
    } else {
        Ok(())
    }
}
