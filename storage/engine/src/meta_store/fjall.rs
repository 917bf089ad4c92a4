//! Stores records in fjall, a log-structured merge tree, with one keyspace and one batch and one
//! fdatasync per write.
//!
//! Calls of fjall may block (it busy-waits when its own flushes lag behind), so each one runs on a
//! thread for blocking work. The memory is limited by a small memtable, a small cache, and one
//! worker thread.
//!
//! fjall stops permanently when its journal hits a full disk. So there is a reserve file next to
//! it, which is deleted when the file system runs short of space. Then records, and therefore
//! removals, can still be written. fjall cannot open a store whose creation was interrupted, so a
//! new store is created under another name first. A store whose journals lack synced batches is
//! refused (protocol DU6).

mod copy;

use std::{
    fmt,
    fs::{self, File},
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    sync::Arc,
};

use async_trait::async_trait;
use common::{env::Env, sync::Mutex};
use fjall::{
    AbstractTree as _, Database, Keyspace, KeyspaceCreateOptions, PersistMode,
    config::PartitioningPolicy,
};
use journal::{VERSION_KEY, Versions};
use rustix::fs::{FallocateFlags, fallocate, statvfs};

use super::{MetaStore, MetaStoreError, RecordChange};

const KEYSPACE: &str = "records";
/// The size at which a memtable is written to disk, unless the cache is very small.
const MEMTABLE_BYTES: u64 = 4 << 20;
/// The smallest limit that fjall accepts for its journals.
const JOURNAL_BYTES_MAX: u64 = 64 << 20;
/// Enough for a journal. Smaller on small disks, where it is limited to this fraction of the disk.
const RESERVE_BYTES: u64 = 64 << 20;
const RESERVE_DISK_PARTS: u64 = 50;

/// Records on disk.
#[derive(Debug)]
pub struct FjallStore {
    env: Env,
    inner: Arc<Inner>,
}

struct Inner {
    path: PathBuf,
    /// `None` after `close`.
    open: Mutex<Option<Open>>,
    reserve: Reserve,
    /// The directory of a copy, which is removed when the store is dropped.
    _copy: Option<copy::TemporaryDir>,
}

#[derive(Clone)]
struct Open {
    database: Database,
    records: Keyspace,
    versions: Arc<Versions>,
    memtable_bytes: u64,
}

impl fmt::Debug for Inner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inner")
            .field("path", &self.path)
            .finish_non_exhaustive()
    }
}

impl FjallStore {
    /// Opens the store `meta` in `dir`. Creates it when it is missing.
    ///
    /// # Errors
    /// When the file system reports an error, or the existing store cannot be read.
    pub async fn open(env: &Env, dir: &Path, cache_bytes: u64) -> Result<Self, MetaStoreError> {
        let dir = dir.to_owned();
        let inner = env.blocking(move || Inner::open(&dir, cache_bytes)).await?;
        Ok(Self {
            env: env.clone(),
            inner: Arc::new(inner),
        })
    }
}

impl FjallStore {
    /// Opens a copy of the store `meta` in `dir`, because fjall writes to a store when it opens it,
    /// and `dir` must not change.
    ///
    /// # Errors
    /// When the store does not exist, or cannot be copied or read.
    pub async fn open_copy(
        env: &Env,
        dir: &Path,
        cache_bytes: u64,
    ) -> Result<Self, MetaStoreError> {
        let dir = dir.to_owned();
        let name = format!("penstock-check-{:016x}", env.random_u64());
        let open = move || Inner::open_copy(&dir, &name, cache_bytes);
        let inner = env.blocking(open).await?;
        Ok(Self {
            env: env.clone(),
            inner: Arc::new(inner),
        })
    }
}

impl Inner {
    fn open_copy(dir: &Path, name: &str, cache_bytes: u64) -> Result<Self, MetaStoreError> {
        let path = dir.join("meta");
        let copied = copy::TemporaryDir::new(name).and_then(|temporary| {
            let to = temporary.path().join("meta");
            copy::copy_store(&path, &to)?;
            Ok((temporary, to))
        });
        let (temporary, to) = copied.map_err(|error| failure("copy", &path, error.to_string()))?;
        let open =
            open_database(&to, cache_bytes).map_err(|reason| failure("open", &path, reason))?;
        Ok(Self {
            reserve: Reserve::none(temporary.path()),
            path,
            open: Mutex::new(Some(open)),
            _copy: Some(temporary),
        })
    }

    fn open(dir: &Path, cache_bytes: u64) -> Result<Self, MetaStoreError> {
        let path = dir.join("meta");
        if !path.exists() {
            create(dir, &path, cache_bytes).map_err(|reason| failure("create", &path, reason))?;
        }
        let open =
            open_database(&path, cache_bytes).map_err(|reason| failure("open", &path, reason))?;
        Ok(Self {
            reserve: Reserve::new(dir),
            path,
            open: Mutex::new(Some(open)),
            _copy: None,
        })
    }

    fn write(&self, changes: Vec<RecordChange>) -> Result<(), MetaStoreError> {
        self.reserve.remove_if_short();
        self.with_open(
            "write",
            |Open {
                 database,
                 records,
                 versions,
                 memtable_bytes,
             }| {
                let mut batch = database.batch().durability(Some(PersistMode::SyncData));
                for (key, value) in changes {
                    match value {
                        Some(value) => batch.insert(records, key, value),
                        None => batch.remove(records, key),
                    }
                }
                let version = versions.last() + 1;
                batch.insert(
                    records,
                    VERSION_KEY,
                    versions.stamp(version, database.seqno()),
                );
                batch.commit().map_err(|error| error.to_string())?;
                versions.synced(version);
                // fjall would keep the limit with which the store was made.
                if records.tree.active_memtable().size() > *memtable_bytes {
                    records
                        .rotate_memtable()
                        .map_err(|error| error.to_string())?;
                }
                Ok(())
            },
        )
    }

    fn scan(&self, prefix: u8, visit: &mut dyn FnMut(&[u8], &[u8])) -> Result<(), MetaStoreError> {
        self.with_open("read", |Open { records, .. }| {
            for item in records.prefix([prefix]) {
                let (key, value) = item.into_inner().map_err(|error| error.to_string())?;
                visit(&key, &value);
            }
            Ok(())
        })
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, MetaStoreError> {
        self.with_open("read", |Open { records, .. }| {
            let value = records.get(key).map_err(|error| error.to_string())?;
            Ok(value.map(|value| value.to_vec()))
        })
    }

    fn with_open<T>(
        &self,
        action: &'static str,
        work: impl FnOnce(&Open) -> Result<T, String>,
    ) -> Result<T, MetaStoreError> {
        // Do not hold the lock during the work: a write may take long, and reads need not wait for
        // it.
        let open = self.open.lock().clone();
        let result = match &open {
            Some(open) => guarded(|| work(open)),
            None => Err("the store is closed".to_owned()),
        };
        result.map_err(|reason| failure(action, &self.path, reason))
    }
}

/// fjall panics on some kinds of damage. Converts these panics to errors.
fn guarded<T>(work: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        Err(text.unwrap_or_else(|| "unknown damage".to_owned()))
    })
}

#[async_trait]
impl MetaStore for FjallStore {
    fn scan(&self, prefix: u8, visit: &mut dyn FnMut(&[u8], &[u8])) -> Result<(), MetaStoreError> {
        self.inner.scan(prefix, visit)
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, MetaStoreError> {
        self.inner.get(key)
    }

    async fn write(&self, changes: Vec<RecordChange>) -> Result<(), MetaStoreError> {
        let inner = self.inner.clone();
        self.env.blocking(move || inner.write(changes)).await
    }

    async fn close(&self) {
        let inner = self.inner.clone();
        // Dropping the database waits for its threads.
        self.env
            .blocking(move || drop(inner.open.lock().take()))
            .await;
    }
}

fn failure(action: &'static str, path: &Path, reason: String) -> MetaStoreError {
    MetaStoreError {
        action,
        path: path.to_owned(),
        reason,
    }
}

fn create(dir: &Path, path: &Path, cache_bytes: u64) -> Result<(), String> {
    let new_path = dir.join("meta.new");
    let io = |error: io::Error| error.to_string();
    if new_path.exists() {
        fs::remove_dir_all(&new_path).map_err(io)?;
    }
    let open = open_database(&new_path, cache_bytes)?;
    let synced = open.database.persist(PersistMode::SyncAll);
    synced.map_err(|error| error.to_string())?;
    drop(open);
    fs::rename(&new_path, path).map_err(io)?;
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(io)
}

fn open_database(path: &Path, cache_bytes: u64) -> Result<Open, String> {
    let open = || -> Result<Open, Box<dyn std::error::Error>> {
        let checked = journal::check(path)?;
        let memtable_bytes = MEMTABLE_BYTES.min(4 * cache_bytes);
        let database = Database::builder(path)
            .cache_size(cache_bytes)
            .worker_threads(1)
            .max_journaling_size(JOURNAL_BYTES_MAX)
            .open()?;
        // Without partitions, each lookup that misses the cache reads and hashes the filter of a
        // whole table, which has megabytes.
        let in_parts = || PartitioningPolicy::new([false, true]);
        let options = || {
            KeyspaceCreateOptions::default()
                .max_memtable_size(u64::MAX)
                .expect_point_read_hits(true)
                .filter_block_partitioning_policy(in_parts())
                .index_block_partitioning_policy(in_parts())
        };
        let records = database.keyspace(KEYSPACE, options)?;
        let versions = Arc::new(checked.confirm(records.get(VERSION_KEY)?.as_deref())?);
        Ok(Open {
            database,
            records,
            versions,
            memtable_bytes,
        })
    };
    guarded(|| open().map_err(|error| error.to_string()))
}

/// The reserve file. It may be missing, because a disk may be full from the start.
struct Reserve {
    dir: PathBuf,
    path: PathBuf,
    bytes: u64,
    /// Whether the file exists.
    held: Mutex<bool>,
}

impl Reserve {
    /// For a copy of a store, which needs no reserve.
    fn none(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            path: dir.join("reserve"),
            bytes: 0,
            held: Mutex::new(false),
        }
    }

    fn new(dir: &Path) -> Self {
        let disk_bytes = statvfs(dir).map_or(0, |status| status.f_blocks * status.f_frsize);
        let reserve = Self {
            dir: dir.to_owned(),
            path: dir.join("reserve"),
            bytes: RESERVE_BYTES.min(disk_bytes / RESERVE_DISK_PARTS),
            held: Mutex::new(false),
        };
        if let Err(error) = reserve.create_if_plenty() {
            tracing::warn!(%error, path = %reserve.path.display(), "cannot create the reserve file for records");
        }
        reserve
    }

    fn available_bytes(&self) -> u64 {
        // If the free space is unknown, assume that there is enough.
        statvfs(&self.dir).map_or(u64::MAX, |status| status.f_bavail * status.f_frsize)
    }

    /// Creates the file if it is missing and the file system has several times its size free.
    fn create_if_plenty(&self) -> io::Result<()> {
        let exists = self.path.exists();
        *self.held.lock() = exists;
        if exists || self.bytes == 0 || self.available_bytes() < 4 * self.bytes {
            return Ok(());
        }
        let file = File::create(&self.path)?;
        match fallocate(&file, FallocateFlags::empty(), 0, self.bytes) {
            Ok(()) => {
                *self.held.lock() = true;
                Ok(())
            }
            Err(error) => {
                fs::remove_file(&self.path)?;
                Err(error.into())
            }
        }
    }

    /// Deletes the file when the file system runs short of space. The check takes about a
    /// microsecond.
    fn remove_if_short(&self) {
        let mut held = self.held.lock();
        if !*held || self.available_bytes() >= self.bytes / 2 {
            return;
        }
        tracing::warn!(
            path = %self.path.display(),
            "the file system is nearly full; deleting the reserve file so that records can still be written. Free some space"
        );
        match fs::remove_file(&self.path) {
            Ok(()) => *held = false,
            Err(error) => {
                tracing::error!(%error, path = %self.path.display(), "cannot remove the reserve");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn contents(store: &FjallStore) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut records = Vec::new();
        let mut visit = |key: &[u8], value: &[u8]| records.push((key.to_vec(), value.to_vec()));
        store.scan(b'a', &mut visit).unwrap();
        records
    }

    #[tokio::test]
    async fn batches_survive_reopening_in_order() {
        let dir = tempfile::tempdir().unwrap();
        let env = Env::real();
        let store = FjallStore::open(&env, dir.path(), 1 << 20).await.unwrap();
        let set = |key: &str, value: &str| (key.into(), Some(value.into()));
        store
            .write(vec![set("a2", "1"), set("a1", "2"), set("b1", "9")])
            .await
            .unwrap();
        store
            .write(vec![("a2".into(), None), set("a3", "3")])
            .await
            .unwrap();
        store.close().await;
        assert!(store.write(vec![set("a4", "4")]).await.is_err());
        let store = FjallStore::open(&env, dir.path(), 1 << 20).await.unwrap();
        let expected: Vec<(Vec<u8>, Vec<u8>)> =
            vec![("a1".into(), "2".into()), ("a3".into(), "3".into())];
        assert_eq!(contents(&store), expected);
        assert_eq!(store.get(b"b1").unwrap(), Some(b"9".to_vec()));
        assert_eq!(store.get(b"a2").unwrap(), None);
    }

    #[tokio::test]
    async fn a_copy_has_the_same_records_and_does_not_change_the_original() {
        let dir = tempfile::tempdir().unwrap();
        let env = Env::real();
        let missing = FjallStore::open_copy(&env, dir.path(), 1 << 20).await;
        assert!(missing.unwrap_err().to_string().contains("meta"));
        let store = FjallStore::open(&env, dir.path(), 1 << 20).await.unwrap();
        // Write more than fits into a memtable, so that there are tables on disk.
        for batch in 0..9_u32 {
            let key = |index: u32| format!("a{batch}-{index:05}").into_bytes();
            let changes = (0..1000).map(|index| (key(index), Some(vec![b'x'; 1000])));
            store.write(changes.collect()).await.unwrap();
        }
        let expected = contents(&store);
        store.close().await;
        drop(store);
        let before = copy::fingerprint(dir.path());
        let copy = FjallStore::open_copy(&env, dir.path(), 1 << 20)
            .await
            .unwrap();
        let temporary = copy.inner._copy.as_ref().unwrap().path().to_owned();
        assert!(temporary.join("meta").is_dir());
        assert_eq!(contents(&copy), expected);
        let change = (b"a".to_vec(), Some(b"changed".to_vec()));
        copy.write(vec![change]).await.unwrap();
        copy.close().await;
        drop(copy);
        assert!(!temporary.exists());
        assert_eq!(copy::fingerprint(dir.path()), before);
        assert!(before.len() > 4, "{before:?}");
    }

    /// Only merged tables have partitioned filters and indexes. With fewer records no partition
    /// would be read.
    #[tokio::test]
    async fn partitioned_filters_and_indexes_find_every_record_and_no_other() {
        const RECORDS: u32 = 100_000;
        let dir = tempfile::tempdir().unwrap();
        let env = Env::real();
        let store = FjallStore::open(&env, dir.path(), 1 << 20).await.unwrap();
        // Use only even numbers, so that missing keys lie between existing ones.
        let key = |number: u32| [b"a".as_slice(), &number.to_be_bytes()].concat();
        let numbers: Vec<u32> = (0..RECORDS).collect();
        for batch in numbers.chunks(10_000) {
            let set = |&number: &u32| (key(2 * number), Some(number.to_le_bytes().to_vec()));
            store.write(batch.iter().map(set).collect()).await.unwrap();
        }
        let open = store.inner.open.lock().clone().unwrap();
        let records = open.records.clone();
        // A compaction merges nothing while the last records are being written to a table.
        let begin = env.now();
        while records.table_count() == 0 || records.l0_table_count() > 0 {
            let waited = env.now() - begin;
            assert!(waited < Duration::from_secs(60), "nothing was merged");
            records.rotate_memtable_and_wait().unwrap();
            records.major_compact().unwrap();
        }
        drop((open, records));

        let removed = (0..RECORDS)
            .step_by(10)
            .map(|number| (key(2 * number), None));
        store.write(removed.collect()).await.unwrap();
        store.close().await;
        drop(store);
        let store = FjallStore::open(&env, dir.path(), 1 << 20).await.unwrap();
        let expected =
            |number: u32| (!number.is_multiple_of(10)).then(|| number.to_le_bytes().to_vec());
        for number in 0..RECORDS {
            assert_eq!(store.get(&key(2 * number)).unwrap(), expected(number));
            assert_eq!(store.get(&key(2 * number + 1)).unwrap(), None);
        }
        let left = (0..RECORDS).filter_map(|number| Some((key(2 * number), expected(number)?)));
        assert_eq!(contents(&store), left.collect::<Vec<_>>());
    }

    #[tokio::test]
    async fn an_incomplete_store_is_created_again() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("meta.new")).unwrap();
        fs::write(dir.path().join("meta.new/0.jnl"), "torn").unwrap();
        let store = FjallStore::open(&Env::real(), dir.path(), 1 << 20)
            .await
            .unwrap();
        assert!(contents(&store).is_empty());
    }
}
