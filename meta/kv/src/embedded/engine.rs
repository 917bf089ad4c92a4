//! The interface to fjall: reads of a snapshot, batches, and syncs of the journal. Only this file
//! and `trees` call fjall.
//!
//! The keys of users are stored unchanged in two trees (`trees`). The store's own keys start with
//! 0xFF, which is not allowed in keys of users. The version of the last commit is part of every
//! batch, so it always matches the data.

use std::{io, path::Path, sync::Arc};

use bytes::Bytes;
use fjall::{
    Database, KeyspaceCreateOptions, LsmError, PersistMode, Readable,
    compaction::Leveled,
    config::{HashRatioPolicy, PartitioningPolicy, PinningPolicy},
};
use journal::{JournalError, VERSION_KEY, Versions};

use super::{config::EmbeddedConfig, journal::Journal, record_cache::RecordCache, trees::Trees};
use crate::{
    batch::{Base, Changes},
    error::KvError,
    key::KeyRange,
    limits,
    transaction::{CommitVersion, RangeOptions, RangePage},
};

/// The size of a file. fjall's own choice of 64 MiB makes merges that need more than `space` keeps
/// free.
const TABLE_BYTES: u64 = 16 << 20;
/// The limit for the journals of memtables that are not on disk yet. fjall's minimum is 64 MiB.
const JOURNAL_BYTES_MAX: u64 = 128 << 20;

pub(super) struct Engine {
    database: Database,
    trees: Trees,
    journal: Journal,
    versions: Versions,
}

/// Why the engine cannot be opened.
#[derive(Debug, thiserror::Error)]
pub(super) enum EngineError {
    #[error(transparent)]
    Journal(#[from] JournalError),
    #[error(transparent)]
    Fjall(#[from] fjall::Error),
}

/// How far a batch must get before the write returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Durability {
    OperatingSystem,
    StableStorage,
}

impl Engine {
    pub(super) fn open(path: &Path, config: &EmbeddedConfig) -> Result<Self, EngineError> {
        let checked = journal::check(path)?;
        let database = Database::builder(path)
            .cache_size(config.block_cache_bytes())
            .worker_threads(config.worker_threads.max(1))
            .max_journaling_size(JOURNAL_BYTES_MAX)
            .open()?;
        // One entry per level. Without partitioning, a lookup that misses the cache reads and
        // hashes the filter of a whole table. The first three levels hold at most 0.7 GB. Their
        // filters and indexes stay in memory, which takes 2 % of that.
        let partitioned = || PartitioningPolicy::new([false, false, false, true]);
        let in_memory = || PinningPolicy::new([true, true, true, false]);
        let options = || {
            let merges = Leveled::default().with_table_target_size(TABLE_BYTES);
            KeyspaceCreateOptions::default()
                .max_memtable_size(u64::MAX)
                .compaction_strategy(Arc::new(merges))
                .filter_block_partitioning_policy(partitioned())
                .index_block_partitioning_policy(partitioned())
                .filter_block_pinning_policy(in_memory())
                .index_block_pinning_policy(in_memory())
                .data_block_hash_ratio_policy(HashRatioPolicy::all(1.33))
        };
        let trees = Trees::open(
            &database,
            options,
            &config.short_lived,
            config.memtable_bytes(),
        )?;
        let versions = checked.confirm(trees.long_lived.get(VERSION_KEY)?.as_deref())?;
        Ok(Self {
            versions,
            database,
            trees,
            journal: Journal::new(path),
        })
    }

    /// Only the owner of the committer may call this, between two batches.
    pub(super) fn snapshot(&self) -> fjall::Snapshot {
        self.database.snapshot()
    }

    /// The version of the last commit; 0 in an empty store.
    pub(super) fn last_version(&self) -> CommitVersion {
        CommitVersion(self.versions.last())
    }

    pub(super) fn get(
        &self,
        snapshot: &fjall::Snapshot,
        key: &[u8],
    ) -> Result<Option<Bytes>, KvError> {
        let value = snapshot.get(self.trees.of(key), key).map_err(read_error)?;
        Ok(value.map(Bytes::from))
    }

    pub(super) fn is_short_lived(&self, key: &[u8]) -> bool {
        self.trees.is_short_lived(key)
    }

    /// A page of these ranges, which are in order, and the key that follows it.
    pub(super) fn page(
        &self,
        snapshot: &fjall::Snapshot,
        ranges: &[KeyRange],
        options: RangeOptions,
    ) -> Result<(RangePage, Option<Bytes>), KvError> {
        let mut page = RangePage::default();
        let mut parts: smallvec::SmallVec<_, 1> = ranges
            .iter()
            .flat_map(|range| self.trees.parts(range))
            .collect();
        if options.reverse {
            parts.reverse();
        }
        let mut bytes = 0;
        for (part, tree) in parts {
            let mut items = snapshot.range(tree, part.begin.as_ref()..part.end.as_ref());
            while let Some(item) = if options.reverse {
                items.next_back()
            } else {
                items.next()
            } {
                if page.items.len() == options.limit || bytes >= limits::PAGE_BYTES_MAX {
                    page.more = true;
                    return Ok((page, Some(item.key().map_err(read_error)?.into())));
                }
                let (key, value) = item.into_inner().map_err(read_error)?;
                bytes += key.len() + value.len();
                page.items.push((key.into(), value.into()));
            }
        }
        Ok((page, None))
    }

    /// Writes `changes` as one batch. After an error the engine accepts no more writes. Whether
    /// this batch was written is only known after the store was opened again.
    pub(super) fn write(
        &self,
        changes: &Changes,
        version: CommitVersion,
        durability: Durability,
    ) -> Result<(), fjall::Error> {
        let mode = match durability {
            Durability::OperatingSystem => PersistMode::Buffer,
            Durability::StableStorage => PersistMode::SyncData,
        };
        self.trees.wait_for_workers(&self.database)?;
        let mut batch =
            fjall::OwnedWriteBatch::with_capacity(self.database.clone(), changes.len() + 1)
                .durability(Some(mode));
        for (key, change) in changes {
            let tree = self.trees.of(key);
            match change {
                Some(value) => batch.insert(tree, key.clone(), value.clone()),
                None => batch.remove(tree, key.clone()),
            }
        }
        let stamp = self.versions.stamp(version.0, self.database.seqno());
        batch.insert(
            &self.trees.long_lived,
            Bytes::from_static(VERSION_KEY),
            stamp,
        );
        batch.commit()?;
        if durability == Durability::StableStorage {
            self.versions.synced(version.0);
        }
        Ok(())
    }

    /// Whether the next write may have to wait for fjall's workers, or to seal the memtables.
    pub(super) fn has_backlog(&self) -> bool {
        self.trees.has_backlog()
    }

    /// How many times the memtables have the size at which they are sealed.
    pub(super) fn memtable_fill(&self) -> u64 {
        self.trees.memtable_bytes() / self.trees.memtable_bytes_max
    }

    /// Seals the memtables. fjall writes them to disk in the background.
    pub(super) fn rotate(&self) -> Result<(), fjall::Error> {
        self.trees.rotate()
    }

    /// Makes everything written so far durable. `written` is the version of a batch whose write has
    /// returned.
    pub(super) fn sync(&self, written: CommitVersion) -> Result<(), fjall::Error> {
        self.journal.sync()?;
        // This writes nothing. It returns an error that fjall has met in the background, which our
        // own sync would miss.
        self.database.persist(PersistMode::Buffer)?;
        self.versions.synced(written.0);
        Ok(())
    }
}

/// The latest version, which the committer reads.
pub(super) struct Latest<'a> {
    pub(super) engine: &'a Engine,
    pub(super) cache: (&'a RecordCache, CommitVersion),
    pub(super) snapshot: &'a fjall::Snapshot,
}

impl Base for Latest<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        let (cache, version) = self.cache;
        let cached = cache.get(key, version);
        cached.map_or_else(|| self.engine.get(self.snapshot, key), Ok)
    }

    fn keys(&self, range: &KeyRange) -> Result<Vec<Bytes>, KvError> {
        let mut keys = Vec::new();
        for (part, tree) in self.engine.trees.parts(range) {
            let bounds = part.begin.as_ref()..part.end.as_ref();
            for item in self.snapshot.range(tree, bounds) {
                keys.push(item.key().map_err(read_error)?.into());
            }
        }
        Ok(keys)
    }
}

fn read_error(error: fjall::Error) -> KvError {
    match error {
        fjall::Error::Io(error) | fjall::Error::Storage(LsmError::Io(error)) => KvError::Io {
            action: "read the key-value store",
            kind: error.kind(),
            detail: error.to_string(),
        },
        error => KvError::Corrupt {
            detail: error.to_string(),
        },
    }
}

/// Describes a failed write to the operator.
pub(super) fn write_failure(action: &str, error: &fjall::Error, free_bytes: u64) -> String {
    use io::ErrorKind::{QuotaExceeded, StorageFull};
    match error {
        fjall::Error::Io(error) if matches!(error.kind(), StorageFull | QuotaExceeded) => {
            format!("cannot {action}: {error}; free some space and start again")
        }
        fjall::Error::Io(error) => format!("cannot {action}: {error}"),
        // fjall writes the reason of a background failure only to its log.
        fjall::Error::Poisoned => format!(
            "cannot {action}: an earlier write in the background failed (see the log); {free_bytes} bytes are free"
        ),
        error => format!("cannot {action}: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dead_worker_causes_an_error_and_no_hang() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(dir.path(), &EmbeddedConfig::default()).unwrap();
        let write = |number: u32| {
            let changes = Changes::from([("key".into(), Some(vec![0; 10_000].into()))]);
            let version = CommitVersion(number.into());
            engine.write(&changes, version, Durability::OperatingSystem)
        };
        write(0).unwrap();
        let tree = &engine.trees.long_lived;
        tree.rotate_memtable_and_wait().unwrap();
        let tables = tables(dir.path());
        assert!(!tables.is_empty());
        for table in tables {
            let damaged = vec![0x55; std::fs::read(&table).unwrap().len()];
            std::fs::write(&table, damaged).unwrap();
        }
        // The worker panics while it merges the damaged table.
        let failed = (1..100).find_map(|number| {
            let written = write(number).and_then(|()| engine.rotate());
            written.err()
        });
        assert!(matches!(failed, Some(fjall::Error::Poisoned)), "{failed:?}");
    }

    fn tables(dir: &Path) -> Vec<std::path::PathBuf> {
        let entries = std::fs::read_dir(dir)
            .unwrap()
            .map(|entry| entry.unwrap().path());
        let (dirs, files): (Vec<_>, Vec<_>) = entries.partition(|path| path.is_dir());
        let here = files.into_iter().filter(|_| dir.ends_with("tables"));
        here.chain(dirs.iter().flat_map(|dir| tables(dir)))
            .collect()
    }

    /// Only merged tables have partitioned filters and indexes. With less data this test would not
    /// read any of them.
    #[test]
    fn partitioned_filters_and_indexes_find_exactly_the_stored_keys() {
        const KEYS: u32 = 100_000;
        let dir = tempfile::tempdir().unwrap();
        let config = EmbeddedConfig::default();
        let engine = Engine::open(dir.path(), &config).unwrap();
        // Only even numbers are stored, so that each missing key lies between two existing ones.
        let key = |number: u32| Bytes::copy_from_slice(&number.to_be_bytes());
        let item = |number: u32| (key(2 * number), key(number));
        let all = (0..KEYS).map(item).map(|(key, value)| (key, Some(value)));
        let written = engine.write(&all.collect(), CommitVersion(1), Durability::StableStorage);
        written.unwrap();
        let tree = &engine.trees.long_lived;
        tree.rotate_memtable_and_wait().unwrap();
        tree.major_compact().unwrap();
        let merged = tree.table_count() - tree.l0_table_count();
        assert!(merged > 0, "nothing was merged");
        drop(engine);

        let engine = Engine::open(dir.path(), &config).unwrap();
        let snapshot = engine.snapshot();
        assert_eq!(engine.last_version(), CommitVersion(1));
        for number in 0..KEYS {
            let (key, value) = item(number);
            assert_eq!(engine.get(&snapshot, &key), Ok(Some(value)));
            let missing = (2 * number + 1).to_be_bytes();
            assert_eq!(engine.get(&snapshot, &missing), Ok(None));
        }
        for first in (0..KEYS - 100).step_by(997) {
            // Both ends of the range lie between existing keys.
            let range = KeyRange::new(key(2 * first - first.min(1)), key(2 * (first + 100) - 1));
            let mut expected: Vec<_> = (first..first + 100).map(item).collect();
            for reverse in [false, true] {
                let options = RangeOptions {
                    reverse,
                    ..RangeOptions::default()
                };
                let (page, _) = engine
                    .page(&snapshot, std::slice::from_ref(&range), options)
                    .unwrap();
                assert_eq!(page.items, expected, "from {first}, reverse: {reverse}");
                expected.reverse();
            }
        }
    }
}
