//! What the names in directories lead to. With leases, the kernel asks for each name of a path
//! again and again, and gets its answers from here.

use std::{
    collections::{BTreeMap, HashMap, hash_map::Entry},
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

use super::shrink_sparse;
use client::{MetaLeases, Since};
use common::{
    config::memory::scaled,
    env::Instant,
    sync::{Mutex, Sharded},
};
use rustc_hash::FxHashMap;
use types::{
    dentry::{NAME_LENGTH_MAX, Name, flaw_of_name},
    fileset::SNAPSHOTS,
    id::InodeId,
    lease::Fact,
};

/// With more names, all of them are dropped. About 100 MB.
const NAMES_MAX: usize = 1_000_000;

/// Names that are gone are dropped when the table has doubled, and grown by so many more.
const SWEEP_AFTER: usize = 4096;

/// A directory without names is not dropped for this long.
const EMPTY_KEPT: Duration = Duration::from_secs(10);
/// After so many lookups in a directory that needed a server, the client lists it (protocol LE11).
/// Programs look for many names that do not exist, for example modules and libraries.
const LOOKUPS: u32 = 3;
/// After each listing, the next one needs so many times as many lookups as before.
const LOOKUPS_FACTOR: u32 = 4;
/// The most names of a directory that is listed.
pub(crate) const LISTED_MAX: usize = 4096;

/// After so many lookups of existing names in the order of a listing, the client asks for the next
/// ones before programs do. With random names, this happens once in 40,000 lookups.
const IN_ORDER: u32 = 8;

/// All names in a directory, in byte order, and since when they are known.
#[derive(Debug)]
pub(crate) struct Names {
    pub(crate) names: Vec<(Vec<u8>, InodeId)>,
    pub(crate) since: Since,
}

/// The part of a [`Cache`](super::Cache) that has the names.
#[derive(Debug)]
pub struct NameCache {
    leases: MetaLeases,
    /// By directory.
    shards: Sharded<Mutex<Table>>,
    /// The sum of their counts.
    count: AtomicUsize,
    /// The count after the last sweep.
    kept: AtomicUsize,
}

#[derive(Debug, Default)]
struct Table {
    count: usize,
    directories: FxHashMap<InodeId, Directory>,
}

#[derive(Debug, Default)]
struct Directory {
    /// Users choose these keys, so the hash has a random seed.
    names: HashMap<Box<[u8]>, Known, foldhash::fast::RandomState>,
    /// Set if all names in it are known since then: it was made here, or listed. Each later change
    /// of this client leaves an entry in `names`.
    complete_since: Option<Since>,
    /// A sweep has dropped an outdated name since then, which may exist. Facts share the slots of
    /// their notices, so this happens also while the directory is unchanged.
    has_gaps: bool,
    /// When a server was last asked for all of its names.
    fetched: Option<Instant>,
    /// How many lookups in it needed a server.
    lookups: u32,
    /// How often it was listed.
    listed: u32,
    /// The last existing name for which a server was asked, and how many before it were in byte
    /// order.
    last: Box<[u8]>,
    in_order: u32,
    /// The client is asking for the next names.
    is_ahead: bool,
}

/// `None` for a name that does not exist.
type Known = (Option<InodeId>, Since);

impl NameCache {
    pub(crate) fn new(leases: &MetaLeases) -> Self {
        Self {
            leases: leases.clone(),
            shards: Sharded::default(),
            count: AtomicUsize::new(0),
            kept: AtomicUsize::new(0),
        }
    }

    fn shard(&self, directory: InodeId) -> &Mutex<Table> {
        self.shards.of(directory.0)
    }

    /// Makes a change after which a shard may have another count.
    fn change(&self, shard: &Mutex<Table>, change: impl FnOnce(&mut Table)) {
        let table = &mut *shard.lock();
        let before = table.count;
        change(table);
        self.count
            .fetch_add(table.count.wrapping_sub(before), Relaxed);
    }

    /// What a name leads to: `Some(None)` if it does not exist, and `None` if the metadata server
    /// has to be asked.
    pub fn find(&self, directory: InodeId, name: &[u8]) -> Option<Option<InodeId>> {
        let (found, since) = self.last_known(directory, name)?;
        let fact = Fact::Name(directory, name.to_vec());
        self.leases.is_valid(&fact, since).then_some(found)
    }

    /// Also returns how long this is valid.
    pub fn find_for(&self, directory: InodeId, name: &[u8]) -> Option<(Option<InodeId>, Duration)> {
        let (found, since) = self.last_known(directory, name)?;
        let fact = Fact::Name(directory, name.to_vec());
        let left = self.leases.left(&fact, since);
        (!left.is_zero()).then_some((found, left))
    }

    /// What the table says of a name, valid or not.
    fn last_known(&self, directory: InodeId, name: &[u8]) -> Option<Known> {
        // These names are not in the table, and the metadata server has an error of its own for
        // names that are too long.
        if matches!(name, b"." | b"..") || name.len() > NAME_LENGTH_MAX {
            return None;
        }
        let names = self.shard(directory).lock();
        let known = names.directories.get(&directory)?;
        match known.names.get(name) {
            Some(known) => Some(*known),
            // Listings leave it out.
            None if name == SNAPSHOTS => None,
            None => Some((None, known.complete_since?)),
        }
    }

    /// Notes what a metadata server has answered. Without leases, the kernel keeps names itself.
    pub fn knows(&self, Name { directory, name }: Name<'_>, inode: Option<InodeId>, since: Since) {
        if self.leases.are_granted() {
            self.insert(Name::new(directory, name), inode, since);
        }
    }

    /// Forgets all names.
    pub fn clear(&self) {
        for shard in self.shards.all() {
            self.change(shard, |table| *table = Table::default());
        }
        self.kept.store(0, Relaxed);
    }

    /// Does the same as `knows`, also without leases.
    pub(crate) fn insert(
        &self,
        Name { directory, name }: Name<'_>,
        inode: Option<InodeId>,
        since: Since,
    ) {
        // A file without a name is created with an empty one.
        if flaw_of_name(name).is_some() {
            return;
        }
        let count = self.count.load(Relaxed);
        if count >= scaled(NAMES_MAX) {
            self.clear();
        } else if count >= 2 * self.kept.load(Relaxed) + SWEEP_AFTER {
            // So that other threads do not begin to sweep too.
            self.kept.store(count, Relaxed);
            for shard in self.shards.all() {
                self.change(shard, |table| self.sweep(table, directory));
            }
            self.kept.store(self.count.load(Relaxed), Relaxed);
        }
        self.change(self.shard(directory), |names| {
            let known = names.directories.entry(directory).or_default();
            if known.names.insert(name.into(), (inode, since)).is_none() {
                names.count += 1;
            }
        });
    }

    /// Notes that all names of a directory are known now, for example none because it was made
    /// here.
    pub(crate) fn made(&self, directory: InodeId, since: Since) {
        if self.leases.are_granted() {
            self.change(self.shard(directory), |names| {
                names.count += 1;
                let known = names.directories.entry(directory).or_default();
                known.complete_since = Some(since.with_own_changes());
            });
        }
    }

    /// Notes a lookup that needed a server. Returns whether the directory should be listed.
    pub(crate) fn asked(&self, directory: InodeId) -> bool {
        if !self.leases.are_granted() {
            return false;
        }
        let mut names = self.shard(directory).lock();
        let Some(known) = names.directories.get_mut(&directory) else {
            return false;
        };
        known.lookups = known.lookups.saturating_add(1);
        let wanted = LOOKUPS.saturating_mul(LOOKUPS_FACTOR.saturating_pow(known.listed));
        let is_enough = known.lookups >= wanted;
        known.listed += u32::from(is_enough);
        is_enough
    }

    /// Notes that a server was asked for an existing name. Returns whether programs ask for one
    /// name after the other, as `ls -l` and `find -size` do. The caller then asks for the next
    /// ones, and calls `got_ahead`.
    pub(crate) fn goes_on(&self, Name { directory, name }: Name<'_>) -> bool {
        if !self.leases.are_granted() {
            return false;
        }
        let mut names = self.shard(directory).lock();
        let Some(known) = names.directories.get_mut(&directory) else {
            return false;
        };
        known.in_order = if *known.last < *name {
            known.in_order.saturating_add(1)
        } else {
            0
        };
        known.last = name.into();
        let begins = known.in_order >= IN_ORDER && !known.is_ahead;
        if begins {
            // Programs may use a few names of a large directory in order. Then the next ones are
            // useless.
            (known.is_ahead, known.in_order) = (true, 0);
        }
        begins
    }

    /// Notes that the next names were asked for.
    pub(crate) fn got_ahead(&self, directory: InodeId) {
        if let Some(known) = self.shard(directory).lock().directories.get_mut(&directory) {
            known.is_ahead = false;
        }
    }

    /// Notes all names of a directory. `is_exact` says whether no change of this client can have
    /// crossed the listing.
    pub(super) fn listed(&self, directory: InodeId, all: Names, is_exact: impl FnOnce() -> bool) {
        if !self.leases.are_granted() {
            return;
        }
        let since = all.since;
        let is_known: Vec<bool> = all
            .names
            .iter()
            .map(|(name, _)| self.find(directory, name).is_some())
            .collect();
        if self.count.load(Relaxed) + all.names.len() >= scaled(NAMES_MAX) {
            self.clear();
        }
        // All at once: if the table were emptied in between, names would seem to be missing.
        self.change(self.shard(directory), |names| {
            let known = names.directories.entry(directory).or_default();
            let (is_exact, before) = (is_exact(), known.names.len());
            if is_exact {
                let fact = |name: &[u8]| Fact::Name(directory, name.to_vec());
                known
                    .names
                    .retain(|name, (_, since)| !self.leases.is_outdated(&fact(name), *since));
                names.count = names.count.saturating_sub(before - known.names.len());
            }
            for ((name, inode), is_known) in all.names.into_iter().zip(is_known) {
                match known.names.entry(name.into()) {
                    // What a program has changed here may be newer than the listing.
                    Entry::Occupied(_) if is_known => {}
                    Entry::Occupied(mut old) => drop(old.insert((Some(inode), since))),
                    Entry::Vacant(new) => {
                        new.insert((Some(inode), since));
                        names.count += 1;
                    }
                }
            }
            known.fetched = Some(since.asked);
            known.has_gaps = false;
            known.complete_since = Some(if is_exact {
                since.with_own_changes()
            } else {
                since
            });
            names.count += 1;
        });
    }

    /// All names of a directory in byte order, if they are known and at most `count_max`.
    pub(crate) fn all(
        &self,
        directory: InodeId,
        count_max: usize,
    ) -> Option<Vec<(Vec<u8>, InodeId)>> {
        let names = self.shard(directory).lock();
        let known = names.directories.get(&directory)?;
        known
            .complete_since
            .filter(|it| !known.has_gaps && self.leases.has_same_names(directory, *it))?;
        if known
            .names
            .values()
            .filter(|it| it.0.is_some())
            .nth(count_max)
            .is_some()
        {
            return None;
        }
        let mut all = Vec::new();
        for (name, (inode, since)) in BTreeMap::from_iter(&known.names) {
            // An outdated entry can stand for a name that this client has added.
            let is_outdated = self
                .leases
                .left(&Fact::Name(directory, name.to_vec()), *since)
                .is_zero();
            // Listings leave out the name of the snapshots, unless it is an ordinary one.
            if is_outdated || inode.is_some() && **name == *SNAPSHOTS {
                return None;
            }
            all.extend(inode.map(|it| (name.to_vec(), it)));
        }
        Some(all)
    }

    /// When a server was last asked for all names of a directory.
    pub(crate) fn fetched(&self, directory: InodeId) -> Option<Instant> {
        self.shard(directory)
            .lock()
            .directories
            .get(&directory)?
            .fetched
    }

    /// Whether all names of a directory were known at some time.
    pub(crate) fn was_listed(&self, directory: InodeId) -> bool {
        let names = self.shard(directory).lock();
        names
            .directories
            .get(&directory)
            .is_some_and(|it| it.complete_since.is_some())
    }

    /// What the known names of a directory have led to, in the order of the names. Empty for a
    /// large directory.
    pub(crate) fn inodes_in(&self, directory: InodeId) -> Vec<InodeId> {
        let names = self.shard(directory).lock();
        let known = names
            .directories
            .get(&directory)
            .filter(|it| it.names.len() <= LISTED_MAX);
        let known = known.into_iter().flat_map(|it| &it.names);
        let sorted =
            BTreeMap::from_iter(known.filter_map(|(name, (inode, _))| Some((name, (*inode)?))));
        sorted.into_values().collect()
    }

    /// Forgets the names of a directory that is removed.
    pub(crate) fn forget(&self, directory: InodeId) {
        self.change(self.shard(directory), |names| {
            let known = names.directories.remove(&directory);
            names.count = names
                .count
                .saturating_sub(known.map_or(0, |it| it.names.len()));
        });
    }

    /// Notes the end of a change of a name that was made here. `inode` is what it leads to now.
    pub(crate) fn changed_to(
        &self,
        Name { directory, name }: Name<'_>,
        inode: Option<InodeId>,
        since: Since,
    ) {
        let fact = Fact::Name(directory, name.to_vec());
        let since = self.leases.changed_to(&fact, since);
        self.knows(Name::new(directory, name), inode, since);
    }

    /// Notes that a name was changed here, or may have been.
    pub(crate) fn changed(&self, Name { directory, name }: Name<'_>) {
        let before = self.leases.asks();
        // First, because a complete directory says that a name without an entry does not exist.
        self.knows(Name::new(directory, name), None, before);
        self.leases.changed(&Fact::Name(directory, name.to_vec()));
        // A sweep may have dropped the entry before it was outdated.
        self.knows(Name::new(directory, name), None, before);
    }

    /// Drops missing and outdated names, and directories without names other than `in_use`.
    fn sweep(&self, table: &mut Table, in_use: InodeId) {
        table.count = 0;
        table.directories.retain(|id, known| {
            known.names.retain(|name, (inode, since)| {
                let fact = Fact::Name(*id, name.to_vec());
                let is_outdated = |since| self.leases.is_outdated(&fact, since);
                // Without its entry, a valid listing would say that the name does not exist.
                if is_outdated(*since) || !since.is_cacheable() {
                    let is_kept = !known.complete_since.is_none_or(is_outdated);
                    known.has_gaps |= !is_kept;
                    is_kept
                } else {
                    inode.is_some()
                }
            });
            known.names.shrink_to_fit();
            // Programs make many directories before they fill them.
            let is_new = known
                .complete_since
                .is_some_and(|it| self.leases.now() < it.asked + EMPTY_KEPT);
            table.count += known.names.len() + usize::from(is_new);
            !known.names.is_empty() || is_new || *id == in_use
        });
        shrink_sparse(&mut table.directories);
    }
}

#[cfg(test)]
mod tests {
    use common::env::Env;

    use super::*;

    const DIRECTORY: InodeId = InodeId(5);

    #[tokio::test(start_paused = true)]
    async fn removed_names_and_directories_are_dropped() {
        for count in [2 * SWEEP_AFTER, 20 * SWEEP_AFTER] {
            let leases = MetaLeases::granted(&Env::seeded(1));
            let (names, since) = (NameCache::new(&leases), || leases.asks().cacheable());
            // An answer that a listing has overtaken.
            names.made(DIRECTORY, since());
            names.knows(Name::new(DIRECTORY, b"late"), None, leases.asks());
            for id in (10..).map(InodeId).take(count) {
                names.changed_to(Name::new(id, b"removed"), None, since());
                names.knows(Name::new(id, b"evicted"), Some(id), since());
                leases.notify(vec![Fact::Name(id, b"evicted".to_vec())]);
                assert_eq!(names.find(DIRECTORY, b"late"), None);
            }
            let directories = names.shards.all().map(|it| it.lock().directories.len());
            assert!(names.count.load(Relaxed).max(directories.sum()) < SWEEP_AFTER + 10);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn notices_about_other_directories_take_no_name_from_a_listing() {
        let leases = MetaLeases::granted(&Env::seeded(1));
        let (names, since) = (NameCache::new(&leases), || leases.asks().cacheable());
        let entry = |number: u64| (format!("{number:03}").into_bytes(), InodeId(100 + number));
        let existing = Vec::from_iter((0..200).map(entry));
        let listing = || Names {
            names: existing.clone(),
            since: since(),
        };
        let before = since();
        names.listed(DIRECTORY, listing(), || true);
        let is_outdated = |name: &[u8]| names.find(DIRECTORY, name).is_none();
        let mut others = (1000..).map(InodeId);
        while !existing.iter().any(|(name, _)| is_outdated(name)) {
            leases.notify(Vec::from_iter(others.next().map(Fact::Inode)));
        }
        assert!(leases.has_same_names(DIRECTORY, before));
        for id in others.take(SWEEP_AFTER) {
            names.knows(Name::new(id, b"name"), Some(id), since());
        }
        assert_eq!(names.all(DIRECTORY, 200).map(|all| all.len()), None);
        names.listed(DIRECTORY, listing(), || true);
        assert_eq!(names.all(DIRECTORY, 200), Some(existing));
    }

    #[tokio::test(start_paused = true)]
    async fn the_next_names_are_asked_for_if_programs_use_the_order_of_a_listing() {
        let leases = MetaLeases::granted(&Env::seeded(1));
        let names = NameCache::new(&leases);
        let asks = |name: u32| {
            let name = format!("{name:04}");
            let place = Name::new(DIRECTORY, name.as_bytes());
            names.knows(place, Some(InodeId(6)), leases.asks().cacheable());
            names.goes_on(place)
        };
        let begins = |range: std::ops::Range<u32>| range.filter(|name| asks(*name)).count();
        // Only one request is under way.
        assert_eq!((begins(0..7), begins(7..8), begins(8..20)), (0, 1, 0));
        names.got_ahead(DIRECTORY);
        assert!(asks(500) && !asks(3));
        names.got_ahead(DIRECTORY);
        assert_eq!((begins(4..11), begins(11..13)), (0, 1));
    }

    #[tokio::test(start_paused = true)]
    async fn a_directory_is_listed_after_some_lookups_that_needed_a_server() {
        let leases = MetaLeases::granted(&Env::seeded(1));
        let names = NameCache::new(&leases);
        let since = || leases.asks().cacheable();
        let lookups = |count: u32| (0..count).filter(|_| names.asked(DIRECTORY)).count();
        assert!(!names.asked(DIRECTORY));
        names.knows(Name::new(DIRECTORY, b"a"), Some(InodeId(6)), since());
        assert_eq!((lookups(LOOKUPS - 1), lookups(1)), (0, 1));
        assert_eq!(names.find(DIRECTORY, b"missing"), None);
        let all = Names {
            names: vec![(b"a".to_vec(), InodeId(7)), (b"b".to_vec(), InodeId(8))],
            since: since(),
        };
        // Made here while the server answered.
        names.changed_to(Name::new(DIRECTORY, b"new"), Some(InodeId(9)), since());
        names.listed(DIRECTORY, all, || false);
        let found =
            [b"a".as_slice(), b"b", b"new", b"missing"].map(|name| names.find(DIRECTORY, name));
        let expected = [Some(6), Some(8), Some(9), None].map(|id| Some(id.map(InodeId)));
        assert_eq!(found, expected);
        // If the server has to be asked nevertheless, others change the directory.
        assert_eq!((lookups(8), lookups(1)), (0, 1));

        // The table is emptied before the names are noted, and not in between.
        names.change(names.shard(DIRECTORY), |it| it.count = NAMES_MAX - 2);
        let all = Names {
            names: vec![(b"a".to_vec(), InodeId(7)), (b"b".to_vec(), InodeId(8))],
            since: since(),
        };
        names.listed(DIRECTORY, all, || false);
        let found = [b"a".as_slice(), b"b", b"new"].map(|name| names.find(DIRECTORY, name));
        assert_eq!(
            found,
            [Some(Some(InodeId(7))), Some(Some(InodeId(8))), Some(None)]
        );
    }
}
