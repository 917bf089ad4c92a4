//! Decides whether a transaction may commit. All stores of our own use it. It is pure: the caller
//! passes the time.
//!
//! It remembers which keys were written in which version, back to an oldest version. A transaction
//! with an older read version is too old. The oldest version is the one that was current
//! `limits::TRANSACTION_AGE_MAX` ago, or a later one if more than `entries_max` writes would have
//! to be remembered.

use std::{
    collections::{BTreeMap, VecDeque, btree_map::Entry},
    time::Duration,
};

use common::env::Instant;

use crate::{
    error::KvError,
    key::{KeyRange, head},
    limits,
    transaction::CommitVersion,
};

/// The interval at which the current version is stored with its time. These samples determine the
/// oldest version.
const SAMPLE_EVERY: Duration = Duration::from_millis(100);

/// The most writes that are remembered. Each takes about 150 bytes.
pub(crate) const ENTRIES_MAX: usize = 100_000;

/// A key with its `head`, which decides most comparisons. Most keys need no allocation.
type Key = (u128, smallvec::SmallVec<u8, 32>);

fn key_of(key: &[u8]) -> Key {
    (head(key), key.into())
}

#[derive(Debug)]
pub(crate) struct Resolver {
    /// The last version that wrote each key. The keys are copies, because a reference could keep
    /// the memory of a whole table alive.
    points: BTreeMap<Key, CommitVersion>,
    /// The same writes in order of versions. An entry without an equal one in `points` was
    /// overwritten.
    point_log: VecDeque<(CommitVersion, Key)>,
    /// Written ranges in order of versions. A check searches them from the newest one back to the
    /// read version.
    ranges: VecDeque<(CommitVersion, KeyRange)>,
    /// All writes up to this version were forgotten.
    oldest: CommitVersion,
    /// Pairs of a time and the version that was current then.
    samples: VecDeque<(Instant, CommitVersion)>,
    entries_max: usize,
}

impl Resolver {
    /// Starts at version `current`, without any remembered writes.
    pub(crate) fn new(current: CommitVersion, entries_max: usize) -> Self {
        Self {
            points: BTreeMap::new(),
            point_log: VecDeque::new(),
            ranges: VecDeque::new(),
            oldest: current,
            samples: VecDeque::new(),
            entries_max,
        }
    }

    /// Transactions with an older read version are too old.
    pub(crate) fn oldest(&self) -> CommitVersion {
        self.oldest
    }

    /// Checks that nothing in `reads` was written after `read_version`.
    pub(crate) fn check(
        &self,
        read_version: CommitVersion,
        reads: &[KeyRange],
    ) -> Result<(), KvError> {
        if reads.is_empty() {
            return Ok(());
        }
        if read_version < self.oldest {
            return Err(KvError::TooOld);
        }
        let newest = self.point_log.back();
        let changed = newest.is_some_and(|(version, _key)| *version > read_version)
            && reads
                .iter()
                .any(|range| self.point_written(read_version, range));
        let recent = || {
            self.ranges
                .iter()
                .rev()
                .take_while(|(version, _range)| *version > read_version)
        };
        let covered = || recent().any(|(_v, range)| reads.iter().any(|read| read.overlaps(range)));
        if changed || covered() {
            return Err(KvError::Conflict);
        }
        Ok(())
    }

    fn point_written(&self, read_version: CommitVersion, range: &KeyRange) -> bool {
        if range.is_empty() {
            return false;
        }
        let from = self.points.range(key_of(&range.begin)..);
        from.take_while(|(key, _version)| *key.1 < *range.end)
            .any(|(_key, version)| *version > read_version)
    }

    /// Remembers writes of a commit. No call may have a lower version than the one before.
    pub(crate) fn record(
        &mut self,
        version: CommitVersion,
        writes: impl IntoIterator<Item = KeyRange>,
    ) {
        for range in writes {
            if range.is_single() {
                self.record_key(version, &range.begin);
            } else if !range.is_empty() {
                self.ranges.push_back((version, range));
            }
        }
    }

    /// Remembers that a commit has written one key.
    pub(crate) fn record_key(&mut self, version: CommitVersion, key: &[u8]) {
        let key = key_of(key);
        self.points.insert(key.clone(), version);
        self.point_log.push_back((version, key));
    }

    /// Forgets old writes. `current` is the last committed version at the time `now`. Must be
    /// called after each commit or batch of commits.
    pub(crate) fn advance(&mut self, now: Instant, current: CommitVersion) {
        let due = self
            .samples
            .back()
            .is_none_or(|(last, _version)| now.duration_since(*last) >= SAMPLE_EVERY);
        if due {
            self.samples.push_back((now, current));
        }
        while let Some((time, version)) = self.samples.front().copied()
            && now.duration_since(time) > limits::TRANSACTION_AGE_MAX + SAMPLE_EVERY
        {
            self.forget_up_to(version);
            self.samples.pop_front();
        }
        while self.point_log.len() + self.ranges.len() > self.entries_max {
            let point = self.point_log.front().map(|(version, _key)| *version);
            let range = self.ranges.front().map(|(version, _range)| *version);
            let Some(first) = [point, range].into_iter().flatten().min() else {
                break;
            };
            self.forget_up_to(first);
        }
    }

    fn forget_up_to(&mut self, version: CommitVersion) {
        self.oldest = self.oldest.max(version);
        while let Some((written, _key)) = self.point_log.front()
            && *written <= version
            && let Some((_version, key)) = self.point_log.pop_front()
        {
            if let Entry::Occupied(last) = self.points.entry(key)
                && *last.get() <= version
            {
                last.remove();
            }
        }
        while self
            .ranges
            .front()
            .is_some_and(|(written, _range)| *written <= version)
        {
            self.ranges.pop_front();
        }
        if self.point_log.capacity() > 4 * self.point_log.len() + 1024 {
            self.point_log.shrink_to(2 * self.point_log.len());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const V: fn(u64) -> CommitVersion = CommitVersion;

    fn range(begin: &'static str, end: &'static str) -> KeyRange {
        KeyRange::new(begin, end)
    }

    #[test]
    fn only_later_writes_conflict() {
        let mut resolver = Resolver::new(V(0), 100);
        resolver.record(V(5), vec![KeyRange::single(b"k"), range("p", "q")]);
        let single = [KeyRange::single(b"k")];
        assert_eq!(resolver.check(V(4), &single), Err(KvError::Conflict));
        assert_eq!(resolver.check(V(5), &single), Ok(()));
        let covering = [range("a", "z")];
        assert_eq!(resolver.check(V(4), &covering), Err(KvError::Conflict));
        assert_eq!(resolver.check(V(4), &[range("l", "p")]), Ok(()));
        assert_eq!(
            resolver.check(V(4), &[KeyRange::single(b"p!")]),
            Err(KvError::Conflict)
        );
        assert_eq!(resolver.check(V(4), &[]), Ok(()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_is_remembered_for_the_life_of_a_transaction() {
        let env = common::env::Env::seeded(1);
        let mut resolver = Resolver::new(V(0), 100);
        resolver.record(V(1), vec![KeyRange::single(b"k")]);
        resolver.advance(env.now(), V(1));
        env.sleep(limits::TRANSACTION_AGE_MAX).await;
        resolver.advance(env.now(), V(1));
        let reads = [KeyRange::single(b"k")];
        assert_eq!(resolver.check(V(0), &reads), Err(KvError::Conflict));
        env.sleep(SAMPLE_EVERY * 2).await;
        resolver.advance(env.now(), V(1));
        assert_eq!(resolver.check(V(0), &reads), Err(KvError::TooOld));
        assert_eq!(resolver.check(V(1), &reads), Ok(()));
        assert!(resolver.points.is_empty() && resolver.point_log.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn memory_is_bounded_by_forgetting_the_oldest() {
        let env = common::env::Env::seeded(1);
        let mut resolver = Resolver::new(V(0), 4);
        for version in 1..=10 {
            resolver.record(V(version), vec![KeyRange::single(&version.to_be_bytes())]);
            resolver.record(V(version), vec![range("a", "c")]);
            resolver.advance(env.now(), V(version));
        }
        assert_eq!((resolver.points.len(), resolver.ranges.len()), (2, 2));
        assert_eq!(resolver.oldest(), V(8));
        assert_eq!(
            resolver.check(V(7), &[range("x", "y")]),
            Err(KvError::TooOld)
        );
        assert_eq!(
            resolver.check(V(8), &[range("b", "b\0")]),
            Err(KvError::Conflict)
        );
    }
}
