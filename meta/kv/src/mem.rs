//! A store in memory, for tests and simulation. It is serializable like the others. Its data is
//! lost when the process ends.
//!
//! Each key keeps its versions for as long as a transaction may read them, so a snapshot needs no
//! copy.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    ops::Bound::{Excluded, Included},
    sync::Arc,
};

use async_trait::async_trait;
use bytes::Bytes;
use common::{
    env::{Env, Instant},
    sync::Mutex,
};

use crate::{
    batch::{Base, Batch, CommitRequest},
    error::KvError,
    key::KeyRange,
    limits,
    optimistic::{Backend, OptimisticTransaction, Snapshot},
    resolver::{ENTRIES_MAX, Resolver},
    transaction::{CommitVersion, Frozen, Kv, RangeOptions, RangePage, Transaction},
};

/// The store in memory.
pub struct MemKv(pub(crate) Arc<MemStore>);

pub(crate) struct MemStore {
    env: Env,
    state: Mutex<MemData>,
}

struct MemData {
    keys: BTreeMap<Bytes, Versions>,
    current: CommitVersion,
    /// The last commit before the last `sync`.
    synced: CommitVersion,
    resolver: Resolver,
    /// Which key was changed in which version. It is used to drop old versions.
    log: VecDeque<(CommitVersion, Bytes)>,
}

/// The values of a key, oldest first; `None` means that the key was removed.
type Versions = Vec<(CommitVersion, Option<Bytes>)>;

impl MemKv {
    /// An empty store.
    pub fn new() -> Arc<Self> {
        // Only the clock is used, which is that of tokio.
        Self::with_clock(&Env::real())
    }

    /// An empty store that uses the clock of `env`, which may have another speed.
    pub fn with_clock(env: &Env) -> Arc<Self> {
        let state = MemData {
            keys: BTreeMap::new(),
            current: CommitVersion(0),
            synced: CommitVersion(0),
            resolver: Resolver::new(CommitVersion(0), ENTRIES_MAX),
            log: VecDeque::new(),
        };
        Arc::new(Self(Arc::new(MemStore {
            env: env.clone(),
            state: Mutex::new(state),
        })))
    }

    /// This store as the cache of a log.
    pub fn as_cache(self: &Arc<Self>) -> Arc<dyn crate::logged::Cache> {
        Arc::new(crate::logged::CacheOf {
            store: self.clone(),
            backend: self.0.clone(),
        })
    }

    /// Another store with the same content.
    pub fn copy(&self) -> Arc<Self> {
        let (copy, from) = (Self::with_clock(&self.0.env), self.0.state.lock());
        let last = |(key, versions): (&Bytes, &Versions)| {
            Some((
                key.clone(),
                vec![(CommitVersion(0), Some(value_at(versions, from.current)?))],
            ))
        };
        copy.0.state.lock().keys = from.keys.iter().filter_map(last).collect();
        copy
    }

    /// Whether there was a commit since the last `sync`.
    pub fn has_unsynced(&self) -> bool {
        let state = self.0.state.lock();
        state.synced < state.current
    }

    /// Simulates a loss of power: undoes the commits since the last `sync`. Open transactions must
    /// not be used afterwards.
    ///
    /// # Panics
    /// If these commits are older than a transaction can be.
    pub fn lose_unsynced(&self) {
        let state = &mut *self.0.state.lock();
        let synced = state.synced;
        assert!(
            state.resolver.oldest() <= synced,
            "the synced version is gone"
        );
        state.keys.retain(|_, versions| {
            versions.retain(|(written, _)| *written <= synced);
            !versions.is_empty()
        });
    }
}

impl fmt::Debug for MemKv {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.0.state.lock();
        f.debug_struct("MemKv")
            .field("keys", &state.keys.len())
            .field("current", &state.current)
            .finish()
    }
}

#[async_trait]
impl Kv for MemKv {
    fn begin(&self) -> Box<dyn Transaction> {
        Box::new(OptimisticTransaction::new(self.0.clone()))
    }

    async fn sync(&self) -> Result<(), KvError> {
        let mut state = self.0.state.lock();
        state.synced = state.current;
        Ok(())
    }

    fn freeze(&self) -> Result<Option<Arc<dyn Frozen>>, KvError> {
        let state = self.0.state.lock();
        let present = |(key, versions): (&Bytes, &Versions)| {
            value_at(versions, state.current).map(|value| (key.clone(), value))
        };
        let items = state.keys.iter().filter_map(present).collect();
        Ok(Some(Arc::new(MemCopy(items))))
    }
}

/// A copy of all data, because old versions are dropped after some time.
struct MemCopy(BTreeMap<Bytes, Bytes>);

#[async_trait]
impl Frozen for MemCopy {
    async fn page(&self, range: &KeyRange) -> Result<RangePage, KvError> {
        let bounds = (Included(range.begin.as_ref()), Excluded(range.end.as_ref()));
        let items = self.0.range::<[u8], _>(bounds);
        let items = items.map(|(key, value)| (key.clone(), value.clone()));
        Ok(fill_page(items, usize::MAX))
    }
}

pub(crate) struct MemSnapshot {
    shared: Arc<MemStore>,
    pub(crate) version: CommitVersion,
    taken: Instant,
}

impl MemSnapshot {
    fn check(&self, state: &MemData) -> Result<(), KvError> {
        if self.version < state.resolver.oldest() {
            return Err(KvError::TooOld);
        }
        self.check_age()
    }

    /// This store is as strict as FoundationDB, so that tests notice transactions which take too
    /// long.
    fn check_age(&self) -> Result<(), KvError> {
        if self.shared.env.now().duration_since(self.taken) > limits::TRANSACTION_AGE_MAX {
            Err(KvError::TooOld)
        } else {
            Ok(())
        }
    }
}

impl Snapshot for MemSnapshot {
    async fn version(&self) -> Result<CommitVersion, KvError> {
        Ok(self.version)
    }

    async fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        let state = self.shared.state.lock();
        self.check(&state)?;
        Ok(state.keys.get(key).and_then(|v| value_at(v, self.version)))
    }

    async fn page(&self, range: &KeyRange, options: RangeOptions) -> Result<RangePage, KvError> {
        let state = self.shared.state.lock();
        self.check(&state)?;
        let bounds = (Included(range.begin.as_ref()), Excluded(range.end.as_ref()));
        let present = |(key, versions): (&Bytes, &Versions)| {
            value_at(versions, self.version).map(|value| (key.clone(), value))
        };
        let keys = state.keys.range::<[u8], _>(bounds);
        Ok(if options.reverse {
            fill_page(keys.rev().filter_map(present), options.limit)
        } else {
            fill_page(keys.filter_map(present), options.limit)
        })
    }
}

/// Fills a page with items up to its limits.
fn fill_page(items: impl Iterator<Item = (Bytes, Bytes)>, limit: usize) -> RangePage {
    let mut page = RangePage::default();
    let mut bytes = 0;
    for (key, value) in items {
        if page.items.len() == limit || bytes >= limits::PAGE_BYTES_MAX {
            page.more = true;
            break;
        }
        bytes += key.len() + value.len();
        page.items.push((key, value));
    }
    page
}

fn value_at(versions: &Versions, version: CommitVersion) -> Option<Bytes> {
    let after = versions.partition_point(|(written, _value)| *written <= version);
    versions[..after]
        .last()
        .and_then(|(_v, value)| value.clone())
}

struct Latest<'a>(&'a BTreeMap<Bytes, Versions>);

impl Base for Latest<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        let versions = self.0.get(key);
        Ok(versions.and_then(|v| value_at(v, CommitVersion(u64::MAX))))
    }

    fn keys(&self, range: &KeyRange) -> Result<Vec<Bytes>, KvError> {
        let bounds = (Included(range.begin.as_ref()), Excluded(range.end.as_ref()));
        let keys = self.0.range::<[u8], _>(bounds);
        Ok(keys.map(|(key, _versions)| key.clone()).collect())
    }
}

impl Backend for MemStore {
    type Snapshot = MemSnapshot;
    const IS_REMOTE: bool = false;

    fn snapshot(self: &Arc<Self>) -> Result<MemSnapshot, KvError> {
        Ok(MemSnapshot {
            // First, so that the transaction never seems younger than its version.
            taken: self.env.now(),
            version: self.state.lock().current,
            shared: self.clone(),
        })
    }

    async fn commit(
        &self,
        snapshot: Option<MemSnapshot>,
        request: CommitRequest,
    ) -> Result<CommitVersion, KvError> {
        snapshot.iter().try_for_each(MemSnapshot::check_age)?;
        self.state.lock().commit(&self.env, &request)
    }
}

impl crate::logged::Cacheable for MemStore {
    fn check(&self, request: &CommitRequest) -> Result<(), KvError> {
        request.read_version.map_or(Ok(()), |version| {
            self.state.lock().resolver.check(version, &request.reads)
        })
    }
}

impl MemData {
    fn commit(&mut self, env: &Env, request: &CommitRequest) -> Result<CommitVersion, KvError> {
        let version = CommitVersion(self.current.0 + 1);
        let latest = Latest(&self.keys);
        let mut batch = Batch::new(&latest);
        batch.admit(&mut self.resolver, version, request)?;
        for (key, change) in batch.into_changes() {
            self.log.push_back((version, key.clone()));
            self.keys.entry(key).or_default().push((version, change));
        }
        self.current = version;
        self.resolver.advance(env.now(), version);
        self.drop_old();
        Ok(version)
    }

    /// Drops the versions that no transaction can read any more.
    fn drop_old(&mut self) {
        let oldest = self.resolver.oldest();
        while let Some((written, _key)) = self.log.front()
            && *written <= oldest
            && let Some((_version, key)) = self.log.pop_front()
        {
            let Some(versions) = self.keys.get_mut(&key) else {
                continue;
            };
            let readable = versions.partition_point(|(written, _value)| *written <= oldest);
            versions.drain(..readable.saturating_sub(1));
            if matches!(versions.as_slice(), [(written, None)] if *written <= oldest) {
                self.keys.remove(&key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transaction::ReadMode;

    async fn set(kv: &MemKv, key: &[u8], value: Option<&[u8]>) {
        let mut txn = kv.begin();
        match value {
            Some(value) => txn.set(key, value),
            None => txn.clear(key),
        }
        txn.commit().await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn versions_are_dropped_when_no_transaction_can_read_them() {
        let kv = MemKv::new();
        let env = Env::seeded(1);
        for _ in 0..10 {
            set(&kv, b"kept", Some(b"x")).await;
            set(&kv, b"removed", Some(b"x")).await;
        }
        set(&kv, b"removed", None).await;
        let mut old = kv.begin();
        assert_eq!(old.get(b"removed", ReadMode::Snapshot).await, Ok(None));
        for _ in 0..3 {
            env.sleep(limits::TRANSACTION_AGE_MAX).await;
            set(&kv, b"other", Some(b"x")).await;
        }
        let state = kv.0.state.lock();
        assert_eq!(state.keys[&b"kept"[..]].len(), 1);
        assert!(!state.keys.contains_key(&b"removed"[..]));
    }
}
