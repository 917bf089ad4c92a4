//! Damages real journals of fjall (protocol DU6). These tests also fail if another release of fjall
//! has another format.

use std::{fs, panic::catch_unwind};

use fjall::{Database, Keyspace, KeyspaceCreateOptions, PersistMode};
use tempfile::TempDir;

use super::*;
use crate::{VERSION_KEY, versions::SYNCED_FILE};

const BATCHES: u8 = 3;

struct Store {
    database: Database,
    tree: Keyspace,
    versions: Versions,
}

impl Store {
    fn open(dir: &Path) -> Result<Self, String> {
        let opened = catch_unwind(|| -> Result<Self, Box<dyn std::error::Error>> {
            let checked = check(dir)?;
            let database = Database::builder(dir).worker_threads(1).open()?;
            let tree = database.keyspace("data", KeyspaceCreateOptions::default)?;
            let versions = checked.confirm(tree.get(VERSION_KEY)?.as_deref())?;
            Ok(Self {
                database,
                tree,
                versions,
            })
        });
        let opened = opened.map_err(|_| "a panic".to_owned())?;
        opened.map_err(|error| error.to_string())
    }

    /// Each batch replaces a key of the one before it, so the content shows their order.
    fn write(&self, number: u8) {
        let mut batch = self.database.batch().durability(Some(PersistMode::Buffer));
        batch.insert(&self.tree, [number], [number]);
        batch.insert(&self.tree, [number + 1], [number]);
        let stamp = self.versions.stamp(number.into(), self.database.seqno());
        batch.insert(&self.tree, VERSION_KEY, stamp);
        batch.commit().unwrap();
    }

    fn has_everything(&self) -> bool {
        (1..=BATCHES).all(|number| self.tree.get([number]).unwrap().as_deref() == Some(&[number]))
    }
}

/// A closed database, its journal, and the batches in it.
fn written(synced: u8) -> (TempDir, PathBuf, Vec<Vec<u8>>) {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    (1..=BATCHES).for_each(|number| store.write(number));
    store.versions.synced(synced.into());
    drop(store);
    let journal = batches::list(dir.path()).unwrap().remove(0);
    let bytes = batches::load(&journal).unwrap();
    let (mut rest, mut all) = (bytes.as_slice(), Vec::new());
    while let Some((_, after)) = batches::next(rest) {
        all.push(rest[..rest.len() - after.len()].to_vec());
        rest = after;
    }
    assert_eq!(all.len(), usize::from(BATCHES));
    (dir, journal, all)
}

#[test]
fn after_any_flipped_bit_the_store_is_complete_or_refused_and_unchanged() {
    let (dir, journal, batches) = written(BATCHES);
    let good = batches.concat();
    for bit in 0..good.len() * 8 {
        let mut bytes = good.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        fs::write(&journal, &bytes).unwrap();
        match Store::open(dir.path()) {
            Ok(store) => assert!(store.has_everything(), "bit {bit}"),
            Err(error) => assert_eq!(fs::read(&journal).unwrap(), bytes, "bit {bit}: {error}"),
        }
    }
}

#[test]
fn a_journal_may_lose_only_what_was_not_synced() {
    let (dir, journal, batches) = written(2);
    let (good, synced) = (batches.concat(), batches[..2].concat().len());
    for length in 0..good.len() {
        let mut bytes = good.clone();
        bytes[length..].fill(0);
        fs::write(&journal, &bytes).unwrap();
        match Store::open(dir.path()) {
            Ok(store) => assert!(length >= synced && store.versions.last() == 2, "{length}"),
            Err(error) => {
                assert!(length < synced, "{length}: {error}");
                assert!(error.contains("version 2 was synced"), "{length}: {error}");
            }
        }
    }
}

#[test]
fn a_gap_at_the_end_of_an_older_journal_is_found() {
    let (dir, journal, batches) = written(BATCHES);
    fs::write(journal.with_file_name("9.jnl"), &batches[2]).unwrap();
    let complete = batches[..2].concat();
    for length in 0..=complete.len() {
        fs::write(&journal, [&complete[..length], &[0; 99]].concat()).unwrap();
        match check(dir.path()) {
            Ok(_checked) => assert_eq!(length, complete.len()),
            Err(JournalError::Damaged { .. }) => assert!(length < complete.len()),
            Err(error) => panic!("{length}: {error}"),
        }
    }
}

#[test]
fn a_store_without_its_synced_version_opens_and_is_checked_from_then_on() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    store.tree.insert("without a version", "").unwrap();
    store.write(1);
    drop(store);
    fs::remove_file(dir.path().join(SYNCED_FILE)).unwrap();
    Store::open(dir.path()).unwrap().write(2);
    assert_eq!(Store::open(dir.path()).unwrap().versions.last(), 2);
    let pinned = fs::read(dir.path().join(SYNCED_FILE)).unwrap();
    assert_eq!(pinned[..8], [2, 0, 0, 0, 0, 0, 0, 0]);
    assert_eq!(versions::load_synced(dir.path()), 2);
}

#[test]
fn damage_in_the_synced_version_loses_nothing() {
    let (dir, _journal, _batches) = written(BATCHES);
    let path = dir.path().join(SYNCED_FILE);
    let good = fs::read(&path).unwrap();
    for index in 0..good.len() {
        let mut bytes = good.clone();
        bytes[index] ^= 0x10;
        fs::write(&path, bytes).unwrap();
        assert!(Store::open(dir.path()).unwrap().has_everything());
        assert_eq!(fs::read(&path).unwrap(), good);
    }
}

#[test]
fn a_store_whose_tables_are_ahead_of_its_accepted_journal_opens_again_and_again() {
    let (dir, journal, batches) = written(BATCHES);
    let store = Store::open(dir.path()).unwrap();
    store.tree.rotate_memtable_and_wait().unwrap();
    drop(store);
    fs::write(&journal, &batches[0]).unwrap();
    fs::remove_file(dir.path().join(SYNCED_FILE)).unwrap();
    for number in BATCHES + 1..BATCHES + 4 {
        Store::open(dir.path()).unwrap().write(number);
    }
}
