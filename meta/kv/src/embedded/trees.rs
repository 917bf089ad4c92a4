//! Chooses the log-structured merge tree for a key: one tree has long-lived records, the other
//! those that are removed soon (`EmbeddedConfig::short_lived`).
//!
//! A tree keeps markers for removed records until it merges them away, and a range read has to skip
//! all of them. With a tree of their own, short-lived records do not slow down reads and merges of
//! the others.

use std::time::Duration;

use fjall::{AbstractTree, Database, Keyspace, KeyspaceCreateOptions, PersistMode, Readable};

use super::range_set::RangeSet;
use crate::key::KeyRange;

/// Records moved in one batch.
const MOVE_MAX: usize = 10_000;

pub(super) struct Trees {
    pub(super) long_lived: Keyspace,
    pub(super) short_lived: Keyspace,
    short_lived_ranges: RangeSet,
    pub(super) memtable_bytes_max: u64,
}

impl Trees {
    pub(super) fn open(
        database: &Database,
        options: impl Fn() -> KeyspaceCreateOptions,
        short_lived_ranges: &[KeyRange],
        memtable_bytes_max: u64,
    ) -> Result<Self, fjall::Error> {
        let trees = Self {
            long_lived: database.keyspace("data", &options)?,
            short_lived: database.keyspace("short-lived", &options)?,
            short_lived_ranges: RangeSet::new(short_lived_ranges),
            memtable_bytes_max,
        };
        trees.move_records(database)?;
        Ok(trees)
    }

    pub(super) fn of(&self, key: &[u8]) -> &Keyspace {
        if self.is_short_lived(key) {
            &self.short_lived
        } else {
            &self.long_lived
        }
    }

    pub(super) fn is_short_lived(&self, key: &[u8]) -> bool {
        self.short_lived_ranges.find(key).is_some()
    }

    /// Splits `range` where the tree changes. The parts are in order.
    pub(super) fn parts(&self, range: &KeyRange) -> smallvec::SmallVec<(KeyRange, &Keyspace), 1> {
        let mut parts = smallvec::SmallVec::new();
        let mut rest = range.clone();
        for short_lived in self.short_lived_ranges.after(&range.begin) {
            let inside = rest.intersection(short_lived);
            if inside.is_empty() {
                break;
            }
            let before = KeyRange::new(rest.begin, inside.begin.clone());
            if !before.is_empty() {
                parts.push((before, &self.long_lived));
            }
            rest.begin = inside.end.clone();
            parts.push((inside, &self.short_lived));
        }
        if !rest.is_empty() {
            parts.push((rest, &self.long_lived));
        }
        parts
    }

    /// The size of the memtables.
    pub(super) fn memtable_bytes(&self) -> u64 {
        let bytes = |tree: &Keyspace| tree.tree.active_memtable().size();
        bytes(&self.long_lived) + bytes(&self.short_lived)
    }

    /// Whether a memtable or the merges are behind: the next write may then have to wait, or to
    /// seal the memtables.
    pub(super) fn has_backlog(&self) -> bool {
        let is_behind = |tree: &Keyspace| {
            tree.tree.sealed_memtable_count() >= 2 || tree.tree.l0_run_count() >= 18
        };
        is_behind(&self.long_lived)
            || is_behind(&self.short_lived)
            || self.memtable_bytes() >= self.memtable_bytes_max * 3 / 2
    }

    /// Waits while fjall's workers are far behind. Must be called before each batch. `commit` of
    /// fjall also waits, at 4 sealed memtables or 30 runs, but forever if the workers have died.
    /// This function waits earlier, so that it does not come to that.
    pub(super) fn wait_for_workers(&self, database: &Database) -> Result<(), fjall::Error> {
        let is_behind = |tree: &Keyspace| {
            tree.tree.sealed_memtable_count() >= 3 || tree.tree.l0_run_count() >= 25
        };
        while is_behind(&self.long_lived) || is_behind(&self.short_lived) {
            // This writes nothing. It returns an error that a worker has met.
            database.persist(PersistMode::Buffer)?;
            std::thread::park_timeout(Duration::from_millis(10));
        }
        Ok(())
    }

    /// Seals both memtables, because a journal can only be removed when both are on disk.
    pub(super) fn rotate(&self) -> Result<(), fjall::Error> {
        self.long_lived.rotate_memtable()?;
        self.short_lived.rotate_memtable()?;
        Ok(())
    }

    /// Moves records to the tree for short-lived ones that a process with fewer ranges has written
    /// to the other tree.
    fn move_records(&self, database: &Database) -> Result<(), fjall::Error> {
        for range in self.short_lived_ranges.after(b"") {
            let mut rest = range.clone();
            loop {
                let bounds = rest.begin.as_ref()..rest.end.as_ref();
                let snapshot = database.snapshot();
                let found = snapshot.range(&self.long_lived, bounds).take(MOVE_MAX);
                let found: Vec<_> = found
                    .map(|item| item.into_inner())
                    .collect::<Result<_, _>>()?;
                let Some((last, _value)) = found.last() else {
                    break;
                };
                rest.begin = KeyRange::single(last).end;
                let mut batch = database.batch().durability(Some(PersistMode::SyncData));
                for (key, value) in found {
                    batch.remove(&self.long_lived, key.clone());
                    batch.insert(&self.short_lived, key, value);
                }
                self.wait_for_workers(database)?;
                batch.commit()?;
                if self.memtable_bytes() >= self.memtable_bytes_max {
                    self.rotate()?;
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(begin: &str, end: &str) -> KeyRange {
        KeyRange::new(begin.to_owned(), end.to_owned())
    }

    fn open(path: &std::path::Path, ranges: &[KeyRange]) -> (Database, Trees) {
        let database = Database::builder(path).open().unwrap();
        let trees =
            Trees::open(&database, KeyspaceCreateOptions::default, ranges, 8 << 20).unwrap();
        (database, trees)
    }

    #[test]
    fn keys_and_ranges_are_assigned_to_their_trees() {
        let dir = tempfile::tempdir().unwrap();
        let ranges = [
            range("m", "n"),
            range("x", "x"),
            range("c", "d"),
            range("d", "f"),
        ];
        let (_database, trees) = open(dir.path(), &ranges);
        let name = |tree: &Keyspace| tree.name().to_string();
        for (key, expected) in [
            ("b", "data"),
            ("c", "short-lived"),
            ("e", "short-lived"),
            ("f", "data"),
            ("m1", "short-lived"),
            ("x", "data"),
        ] {
            assert_eq!(name(trees.of(key.as_bytes())), expected, "{key}");
        }
        let parts = |begin, end| {
            let parts = trees.parts(&range(begin, end));
            let parts = parts.into_iter().map(|(part, tree)| (part, name(tree)));
            parts.collect::<Vec<_>>()
        };
        let part = |begin, end, tree: &str| (range(begin, end), tree.to_owned());
        assert_eq!(parts("a", "b"), [part("a", "b", "data")]);
        assert_eq!(parts("c", "e"), [part("c", "e", "short-lived")]);
        assert_eq!(parts("e", "e"), []);
        let expected = [
            part("a", "c", "data"),
            part("c", "f", "short-lived"),
            part("f", "m", "data"),
            part("m", "m5", "short-lived"),
        ];
        assert_eq!(parts("a", "m5"), expected);
        assert_eq!(
            parts("d", "g"),
            [part("d", "f", "short-lived"), part("f", "g", "data")]
        );
    }

    #[test]
    fn records_in_the_wrong_tree_are_moved() {
        let dir = tempfile::tempdir().unwrap();
        let (database, trees) = open(dir.path(), &[]);
        for key in ["a", "b", "c"] {
            trees.of(key.as_bytes()).insert(key, key).unwrap();
        }
        drop((database, trees));
        let (database, trees) = open(dir.path(), &[range("b", "c")]);
        let snapshot = database.snapshot();
        let keys = |tree| {
            let keys = snapshot.iter(tree).map(|item| item.key().unwrap().to_vec());
            keys.collect::<Vec<_>>()
        };
        assert_eq!(keys(&trees.long_lived), [b"a", b"c"]);
        assert_eq!(keys(&trees.short_lived), [b"b"]);
    }
}
