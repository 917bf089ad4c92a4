//! The traits that every store implements. All of them can be used as trait objects.
//!
//! A transaction reads the version of the store that is current at its first read, combined with
//! its own writes. It commits if nothing that it has read in `Serializable` mode was written since.
//! There are no locks, and dropping a transaction ends it. If a `commit` future is dropped, it is
//! unknown whether the commit takes effect, as with error 1021.

use std::{
    fmt,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::{BoxFuture, Either, Ready, join_all, ready};

use crate::{
    error::KvError,
    key::{KeyRange, successor},
};

/// The position of a commit in the order of all commits. It increases with every commit that
/// writes. Transactions that share a commit (protocol RO2) have the same version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CommitVersion(pub u64);

/// Whether a commit requires that the read data has not changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadMode {
    /// Adds the read data to the read conflict ranges.
    Serializable,
    /// Adds nothing.
    Snapshot,
}

/// How much of a range to read, and from which end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RangeOptions {
    /// The most items of a page. A page can have fewer although there are more items: see
    /// `RangePage::more`.
    pub limit: usize,
    /// Reads from the last key to the first.
    pub reverse: bool,
}

impl Default for RangeOptions {
    fn default() -> Self {
        Self {
            limit: usize::MAX,
            reverse: false,
        }
    }
}

/// Part of a range: its first items in the requested direction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangePage {
    /// Keys with their values.
    pub items: Vec<(Bytes, Bytes)>,
    /// There may be more items. Continue with `rest`.
    pub more: bool,
}

impl RangePage {
    /// The part of `range` after this page; `None` when the range was read to its end.
    pub fn rest(&self, range: &KeyRange, reverse: bool) -> Option<KeyRange> {
        if !self.more {
            return None;
        }
        let Some((last, _)) = self.items.last() else {
            return Some(range.clone());
        };
        Some(if reverse {
            KeyRange::new(range.begin.clone(), last.clone())
        } else {
            KeyRange::new(successor(last), range.end.clone())
        })
    }
}

/// The ranges that can cause conflicts, sorted and without duplicates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConflictSets {
    /// The transaction fails if another one writes here before it commits.
    pub reads: Vec<KeyRange>,
    /// Other transactions that have read here fail.
    pub writes: Vec<KeyRange>,
}

/// What a transaction is about to read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reads {
    /// Single keys.
    pub keys: Vec<Vec<u8>>,
    /// Short ranges, which are read from their first key.
    pub ranges: Vec<KeyRange>,
}

impl From<Vec<Vec<u8>>> for Reads {
    fn from(keys: Vec<Vec<u8>>) -> Self {
        let ranges = Vec::new();
        Self { keys, ranges }
    }
}

type Value = Result<Option<Bytes>, KvError>;

/// The future of `Transaction::get`. That of a local store needs no allocation.
#[must_use = "the result may be an error, or may not be there yet"]
pub struct Read<'a>(Either<Ready<Value>, BoxFuture<'a, Value>>);

impl<'a> Read<'a> {
    pub(crate) fn now(value: Value) -> Self {
        Self(Either::Left(ready(value)))
    }

    /// A read that may have to wait.
    pub fn later(read: impl Future<Output = Value> + Send + 'a) -> Self {
        Self(Either::Right(Box::pin(read)))
    }
}

impl Future for Read<'_> {
    type Output = Value;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Value> {
        Pin::new(&mut self.0).poll(cx)
    }
}

impl fmt::Debug for Read<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Read")
    }
}

/// A store.
#[async_trait]
pub trait Kv: Send + Sync + fmt::Debug + 'static {
    /// Starts a transaction. It reads the store as it is at its first read.
    fn begin(&self) -> Box<dyn Transaction>;

    /// Starts one of the few transactions that keep servers and clients alive. They do not wait
    /// when the store throttles all others.
    fn begin_urgent(&self) -> Box<dyn Transaction> {
        self.begin()
    }

    /// Tells the store how many servers use it, so that they can share the capacity of a key
    /// (protocol RO1).
    fn set_server_count(&self, _count: usize) {}

    /// Returns once everything committed before the call is on stable storage. Only the cache of a
    /// log needs this call: in a store that serves requests, each commit is durable (protocol DU7).
    ///
    /// # Errors
    /// Any `KvError` that does not concern a transaction.
    async fn sync(&self) -> Result<(), KvError>;

    /// The current version of the store, which can be read for longer than a transaction may live.
    /// `None` when the store cannot keep a version that long.
    ///
    /// # Errors
    /// When the store has failed.
    fn freeze(&self) -> Result<Option<Arc<dyn Frozen>>, KvError> {
        Ok(None)
    }

    /// Whether commits that add data fail with `Full` now.
    fn is_full(&self) -> bool {
        false
    }

    /// Whether the store has space only for changes that free some (protocol NL7).
    fn is_short(&self) -> bool {
        false
    }
}

/// A version of a store. While it is in use, the store keeps data that was overwritten or removed
/// since.
#[async_trait]
pub trait Frozen: Send + Sync + 'static {
    /// A page of a range, in the order of keys.
    ///
    /// # Errors
    /// Any `KvError` that does not concern a transaction.
    async fn page(&self, range: &KeyRange) -> Result<RangePage, KvError>;
}

/// A transaction. If a write exceeds a limit, the next read or the commit returns the error.
#[async_trait]
pub trait Transaction: Send {
    /// The value of a key, including the transaction's own writes.
    ///
    /// # Errors
    /// `TooOld`, `Unavailable`, or a permanent error.
    fn get<'a>(&'a mut self, key: &'a [u8], mode: ReadMode) -> Read<'a>;

    /// Whether each read needs a round trip over the network. Then `prefetch` saves time.
    fn is_remote(&self) -> bool;

    /// Reads in advance, all at once, so that later calls of `get` and `get_range` need not wait.
    /// Does not affect conflicts.
    ///
    /// # Errors
    /// Those of `get`.
    async fn prefetch(&mut self, reads: Reads) -> Result<(), KvError>;

    /// For a remote store: another transaction on the same version, without the writes of this one.
    /// What it reads, this one gets without waiting. It must not be committed. See `rehearse`.
    fn rehearsal(&mut self) -> Option<Box<dyn Transaction>>;

    /// How many items this transaction should process, if it is a batch of up to `most`. The number
    /// is halved whenever such a batch has become too old, and grows again when batches are fast.
    /// Each place that calls this has its own number, so a fast job does not affect a slow one.
    #[track_caller]
    fn batch_size(&mut self, most: usize) -> usize;

    /// The size so far, which must not exceed `limits::TRANSACTION_BYTES_MAX`.
    fn bytes(&self) -> usize;

    /// A page of a range, including the transaction's own writes, but without its versionstamped
    /// keys. In `Serializable` mode the range that the page covers is added to the read conflicts,
    /// so that keys which are added there later conflict, too.
    ///
    /// # Errors
    /// Those of `get`.
    async fn get_range(
        &mut self,
        range: KeyRange,
        options: RangeOptions,
        mode: ReadMode,
    ) -> Result<RangePage, KvError>;

    /// Writes a key.
    fn set(&mut self, key: &[u8], value: &[u8]);

    /// Removes a key.
    fn clear(&mut self, key: &[u8]);

    /// Removes all keys in a range.
    fn clear_range(&mut self, range: KeyRange);

    /// Adds to a value: a little-endian number of 8 bytes, which wraps around. A missing value
    /// counts as 0. Reads nothing for conflict.
    fn atomic_add(&mut self, key: &[u8], delta: i64);

    /// Sets a value to the maximum of itself and `value`: a little-endian unsigned number of 8
    /// bytes. A missing value counts as 0. Reads nothing for conflict.
    fn atomic_max(&mut self, key: &[u8], value: u64);

    /// Writes the key `prefix` + versionstamp of this commit + `suffix`.
    fn set_versionstamped_key(&mut self, prefix: &[u8], suffix: &[u8], value: &[u8]);

    /// Makes the transaction fail if another one writes in `range` first.
    fn add_read_conflict(&mut self, range: KeyRange);

    /// Makes other transactions fail if they have read in `range`.
    fn add_write_conflict(&mut self, range: KeyRange);

    /// The conflict sets so far. Tests use them to check exactly which keys an operation reads and
    /// writes.
    fn conflicts(&self) -> ConflictSets;

    /// Commits the transaction. Without writes and write conflicts this always succeeds.
    ///
    /// # Errors
    /// `Conflict`, `TooOld`, `CommitUnknown`, `Unavailable`, or a permanent error.
    async fn commit(&mut self) -> Result<CommitVersion, KvError>;
}

/// All items of a range, which must be small enough for the memory.
///
/// # Errors
/// Those of `Transaction::get`.
pub async fn read_all(
    txn: &mut dyn Transaction,
    range: KeyRange,
    mode: ReadMode,
) -> Result<Vec<(Bytes, Bytes)>, KvError> {
    let options = RangeOptions::default();
    let mut page = txn.get_range(range.clone(), options, mode).await?;
    while let Some(rest) = page.rest(&range, false) {
        let next = txn.get_range(rest, options, mode).await?;
        page.items.extend(next.items);
        page.more = next.more;
    }
    Ok(page.items)
}

/// Prepares a transaction on a remote store for a loop over `items`, so that the loop does not read
/// key after key. It runs `work` for all items at the same time, and drops the results and the
/// writes. So the whole loop needs as many round trips as one item.
pub async fn rehearse<'env, I, T, F>(
    txn: &mut dyn Transaction,
    items: impl IntoIterator<Item = I>,
    work: F,
) where
    F: for<'a> Fn(&'a mut (dyn Transaction + 'env), I) -> BoxFuture<'a, T>,
{
    let rehearsals = items.into_iter();
    let rehearsals = rehearsals.map_while(|item| Some((txn.rehearsal()?, item)));
    let (mut txns, items): (Vec<_>, Vec<_>) = rehearsals.unzip();
    let runs = txns.iter_mut().zip(items);
    let runs: Vec<_> = runs.map(|(txn, item)| work(&mut **txn, item)).collect();
    join_all(runs).await;
}
