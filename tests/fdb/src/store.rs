//! The store: all versions of all keys, and the ranges that were written at each version. It is
//! strictly serializable by the rules of FoundationDB's developer guide: a commit fails if
//! something that it read was written after the version that it read.

use std::{
    collections::{BTreeMap, VecDeque},
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    ops::Range,
    sync::{
        LazyLock, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Instant,
};

use crate::{
    COMMIT_UNKNOWN, Code, KEY_TOO_LARGE, NOT_COMMITTED, TRANSACTION_TOO_LARGE, TRANSACTION_TOO_OLD,
    VALUE_TOO_LARGE,
};

/// A transaction may read versions that are at most this old: five seconds.
const VERSIONS_KEPT: u64 = 5_000_000;
/// The longest key, including the prefix that the caller adds.
const KEY_BYTES_MAX: usize = 10_000;
const VALUE_BYTES_MAX: usize = 100_000;

/// A page ends with the item that reaches this size, whatever the caller asks for.
const PAGE_BYTES_MAX: usize = 80_000;
/// A shard ends behind one in this many keys. Real ones are far larger, so that their borders are
/// rarely met.
pub(crate) static SHARD_KEYS: AtomicU64 = AtomicU64::new(8);
const TRANSACTION_BYTES_MAX: usize = 10_000_000;

pub(crate) type Key = Vec<u8>;

/// The values of a key with the versions that wrote them, oldest first; `None` if the key was
/// removed.
type Values = Vec<(u64, Option<Vec<u8>>)>;

/// One change of a transaction.
pub(crate) enum Mutation {
    Set(Key, Vec<u8>),
    ClearRange(Range<Key>),
    Add(Key, [u8; 8]),
    Max(Key, [u8; 8]),
    /// Ten bytes at this position are replaced by the commit's versionstamp.
    SetStamped(Key, usize, Vec<u8>),
}

#[derive(Default)]
pub(crate) struct Commit {
    pub(crate) read_version: Option<u64>,
    pub(crate) reads: Vec<Range<Key>>,
    pub(crate) writes: Vec<Range<Key>>,
    pub(crate) mutations: Vec<Mutation>,
    /// The first write that exceeded a limit.
    pub(crate) failure: Option<Code>,
}

impl Commit {
    /// What counts for the limit: the changes, and the ranges for conflicts.
    fn bytes(&self) -> usize {
        let of_range = |it: &Range<Key>| it.start.len() + it.end.len();
        let changes = self.mutations.iter().map(|it| match it {
            Mutation::Set(key, value) | Mutation::SetStamped(key, _, value) => {
                key.len() + value.len()
            }
            Mutation::ClearRange(range) => of_range(range),
            Mutation::Add(key, _) | Mutation::Max(key, _) => key.len() + 8,
        });
        changes
            .chain(self.reads.iter().chain(&self.writes).map(of_range))
            .sum()
    }

    /// `sent` is the key as the interface receives it. For a key with a versionstamp, this includes
    /// the position at its end.
    pub(crate) fn write(&mut self, sent: &[u8], value: &[u8], mutation: Mutation) {
        if sent.len() > KEY_BYTES_MAX {
            self.failure.get_or_insert(KEY_TOO_LARGE);
        } else if value.len() > VALUE_BYTES_MAX {
            self.failure.get_or_insert(VALUE_TOO_LARGE);
        } else {
            self.mutations.push(mutation);
        }
    }

    pub(crate) fn clear(&mut self, range: Range<Key>) {
        let range = possible(range);
        if range.start < range.end {
            self.mutations.push(Mutation::ClearRange(range));
        }
    }

    pub(crate) fn add_read_conflict(&mut self, range: Range<Key>) {
        self.reads.push(possible(range));
    }

    pub(crate) fn add_write_conflict(&mut self, range: Range<Key>) {
        let range = possible(range);
        if range.start < range.end {
            self.writes.push(range);
        }
    }
}

/// The same range, limited to keys that can exist. A range with only longer keys becomes empty and
/// is ignored without an error.
fn possible(mut range: Range<Key>) -> Range<Key> {
    range.start.truncate(KEY_BYTES_MAX + 1);
    range.end.truncate(KEY_BYTES_MAX + 1);
    range
}

pub(crate) struct Store {
    keys: BTreeMap<Key, Values>,
    /// Recently written ranges, to detect conflicts and to find old versions that can be removed.
    written: VecDeque<(u64, Range<Key>)>,
    version: u64,
    commits: u64,
    /// No version before the last recovery can be read.
    first: u64,
    saved: BTreeMap<Key, Values>,
    /// The conflicts by the first four capitals of their key, which name a table of Penstock.
    pub(crate) conflicts: BTreeMap<String, u64>,
}

/// The only store of the process.
pub(crate) fn with<T>(work: impl FnOnce(&mut Store) -> T) -> T {
    static STORE: Mutex<Store> = Mutex::new(Store {
        keys: BTreeMap::new(),
        written: VecDeque::new(),
        version: 1,
        commits: 0,
        first: 0,
        saved: BTreeMap::new(),
        conflicts: BTreeMap::new(),
    });
    work(&mut STORE.lock().expect("nothing panics with this lock"))
}

/// Keys and values, and whether there are more.
pub(crate) type Page = (Vec<(Key, Vec<u8>)>, bool);

/// How much of a range is requested, and from which end.
pub(crate) struct Limits {
    pub(crate) items: usize,
    /// The page ends with the item that reaches this limit.
    pub(crate) bytes: usize,
    pub(crate) reverse: bool,
}

fn fill(found: impl Iterator<Item = (Key, Vec<u8>)>, limits: &Limits) -> Page {
    let (mut items, mut bytes) = (Vec::new(), 0);
    for (key, value) in found {
        bytes += key.len() + value.len();
        let ends_shard = BuildHasherDefault::<DefaultHasher>::default()
            .hash_one(&key)
            .is_multiple_of(SHARD_KEYS.load(Relaxed));
        items.push((key, value));
        if items.len() == limits.items || bytes >= limits.bytes.min(PAGE_BYTES_MAX) || ends_shard {
            return (items, true);
        }
    }
    (items, false)
}

impl Store {
    pub(crate) fn recover(&mut self) {
        self.version = self.version() + 1;
        self.first = self.version;
    }

    pub(crate) fn save(&mut self) {
        self.saved = self.keys.clone();
    }

    pub(crate) fn restore(&mut self) {
        self.keys = self.saved.clone();
        self.recover();
    }

    /// The newest version. It advances by a million per second, whether there are commits or not.
    pub(crate) fn version(&mut self) -> u64 {
        static BEGUN: LazyLock<Instant> = LazyLock::new(Instant::now);
        let now = u64::try_from(BEGUN.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.version = self.version.max(now);
        self.version
    }

    /// Checks that a version can still be read.
    pub(crate) fn check(&mut self, version: u64) -> Result<&Self, Code> {
        if version < self.first || version + VERSIONS_KEPT < self.version() {
            Err(TRANSACTION_TOO_OLD)
        } else {
            Ok(self)
        }
    }

    pub(crate) fn get(&self, key: &[u8], version: u64) -> Option<Vec<u8>> {
        value_at(self.keys.get(key)?, version)
    }

    pub(crate) fn page(&self, range: Range<Key>, limits: Limits, version: u64) -> Page {
        if range.start >= range.end {
            return (Vec::new(), false);
        }
        let present = |(key, versions): (&Key, &Values)| {
            value_at(versions, version).map(|value| (key.clone(), value))
        };
        let keys = self.keys.range(range);
        if limits.reverse {
            fill(keys.rev().filter_map(present), &limits)
        } else {
            fill(keys.filter_map(present), &limits)
        }
    }

    /// Returns the version of the commit, or `None` if it writes nothing. Such a commit is not even
    /// checked for conflicts.
    pub(crate) fn commit(&mut self, commit: Commit) -> Result<Option<u64>, Code> {
        if let Some(code) = commit.failure {
            return Err(code);
        }
        if commit.mutations.is_empty() && commit.writes.is_empty() {
            return Ok(None);
        }
        if commit.bytes() > TRANSACTION_BYTES_MAX {
            return Err(TRANSACTION_TOO_LARGE);
        }
        self.commits += 1;
        let fault = fault_at(self.commits);
        match fault {
            Some(Fault::Conflict) => return Err(NOT_COMMITTED),
            Some(Fault::Lost) => return Err(COMMIT_UNKNOWN),
            Some(Fault::Committed) | None => {}
        }
        if let Some(read) = commit.read_version {
            self.check(read)?;
            let since = self.written.iter().rev();
            let mut since = since.take_while(|(version, _)| *version > read);
            let hit = |range: &Range<Key>| commit.reads.iter().any(|read| overlap(read, range));
            if let Some((_, range)) = since.find(|(_, range)| hit(range)) {
                let table = range
                    .start
                    .iter()
                    .map(|it| char::from(*it))
                    .filter(char::is_ascii_uppercase)
                    .take(4);
                *self.conflicts.entry(table.collect()).or_default() += 1;
                return Err(NOT_COMMITTED);
            }
        }
        self.version = self.version() + 1;
        for range in commit.writes {
            self.written.push_back((self.version, range));
        }
        for mutation in commit.mutations {
            self.apply(mutation);
        }
        self.forget();
        match fault {
            Some(_) => Err(COMMIT_UNKNOWN),
            None => Ok(Some(self.version)),
        }
    }

    /// Removes the versions that no transaction can read any more.
    fn forget(&mut self) {
        let oldest = self.version.saturating_sub(VERSIONS_KEPT);
        while self
            .written
            .front()
            .is_some_and(|(version, _)| *version < oldest)
            && let Some((_, range)) = self.written.pop_front()
        {
            let keys: Vec<Key> = self.keys.range(range).map(|(key, _)| key.clone()).collect();
            for key in keys {
                let Some(values) = self.keys.get_mut(&key) else {
                    continue;
                };
                let newer = values.partition_point(|(version, _)| *version <= oldest);
                values.drain(..newer.saturating_sub(1));
                if matches!(values[..], [(version, None)] if version <= oldest) {
                    self.keys.remove(&key);
                }
            }
        }
    }

    fn apply(&mut self, mutation: Mutation) {
        match mutation {
            Mutation::Set(key, value) => self.put(key, Some(value)),
            Mutation::ClearRange(range) => {
                let doomed: Vec<Key> = self
                    .keys
                    .range(range.clone())
                    .map(|(key, _)| key.clone())
                    .collect();
                doomed.into_iter().for_each(|key| self.put(key, None));
                self.written.push_back((self.version, range));
            }
            Mutation::Add(key, delta) => {
                let sum =
                    u64::from_le_bytes(self.number(&key)).wrapping_add(u64::from_le_bytes(delta));
                self.put(key, Some(sum.to_le_bytes().to_vec()));
            }
            Mutation::Max(key, other) => {
                let greater = u64::from_le_bytes(self.number(&key)).max(u64::from_le_bytes(other));
                self.put(key, Some(greater.to_le_bytes().to_vec()));
            }
            Mutation::SetStamped(mut key, place, value) => {
                key[place..place + 8].copy_from_slice(&self.version.to_be_bytes());
                key[place + 8..place + 10].fill(0);
                self.put(key, Some(value));
            }
        }
    }

    /// A value as a number: truncated, or extended with zeros.
    fn number(&self, key: &[u8]) -> [u8; 8] {
        let mut number = [0; 8];
        let value = self.get(key, self.version).unwrap_or_default();
        for (to, from) in number.iter_mut().zip(value) {
            *to = from;
        }
        number
    }

    fn put(&mut self, key: Key, value: Option<Vec<u8>>) {
        let after = [&key[..], &[0]].concat();
        self.written.push_back((self.version, key.clone()..after));
        self.keys
            .entry(key)
            .or_default()
            .push((self.version, value));
    }
}

fn value_at(versions: &Values, version: u64) -> Option<Vec<u8>> {
    let known = versions
        .iter()
        .rev()
        .find(|(written, _)| *written <= version);
    known.and_then(|(_, value)| value.clone())
}

fn overlap(one: &Range<Key>, other: &Range<Key>) -> bool {
    one.start < other.end && other.start < one.end
}

/// Faults of a commit.
#[derive(Clone, Copy)]
enum Fault {
    Conflict,
    /// The result is unknown, and the commit did not take place.
    Lost,
    /// The result is unknown, and the commit took place.
    Committed,
}

/// The fault for the commit with this number, if `PENSTOCK_FDB_FAULTS` requests any.
fn fault_at(number: u64) -> Option<Fault> {
    let every = std::env::var("PENSTOCK_FDB_FAULTS").ok()?;
    let every: u64 = every.parse().ok().filter(|every| *every > 0)?;
    match (number % every, number / every % 3) {
        (0, 0) => Some(Fault::Conflict),
        (0, 1) => Some(Fault::Lost),
        (0, _) => Some(Fault::Committed),
        _ => None,
    }
}
