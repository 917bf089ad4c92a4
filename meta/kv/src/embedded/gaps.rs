//! Ranges that are known to have no keys, so that range reads can skip them.
//!
//! The tree keeps a tombstone for each removed key until a compaction reaches its last level, and a
//! range read has to step over all of them. A reader that takes the first keys of a queue and
//! removes them would therefore need quadratic time.
//!
//! Invariant: a gap has no key in any version from its own up to the last one. So the committer has
//! to `cut` each new key out before it publishes a version, and only the owner of the committer may
//! `add` a gap.

use std::{
    collections::BTreeMap,
    ops::Bound::{Excluded, Included, Unbounded},
};

use bytes::Bytes;
use common::sync::Mutex;

use super::range_set::RangeSet;
use crate::{key::KeyRange, transaction::CommitVersion};

/// The most gaps. When there are so many, the next new one replaces all.
const GAPS_MAX: usize = 4096;

/// The end of each gap and its version, by its begin. They do not overlap.
type Known = BTreeMap<Bytes, (Bytes, CommitVersion)>;

/// The ranges of queues that have no keys, so that reads need not step over their tombstones.
pub(super) struct Gaps {
    /// See `EmbeddedConfig::queues`. All gaps lie in them.
    queues: RangeSet,
    known: Mutex<Known>,
}

/// The gaps that overlap a range, in order.
fn overlapping(known: &Known, range: &KeyRange) -> Vec<(KeyRange, CommitVersion)> {
    let (begin, end) = (range.begin.as_ref(), range.end.as_ref());
    let before = known
        .range::<[u8], _>((Unbounded, Excluded(begin)))
        .next_back();
    let inside = known.range::<[u8], _>((Included(begin), Excluded(end)));
    let all = before.into_iter().chain(inside);
    let all = all.map(|(begin, (end, since))| (KeyRange::new(begin.clone(), end.clone()), *since));
    all.filter(|(gap, _)| gap.overlaps(range)).collect()
}

/// Takes a range out of all gaps.
fn remove(known: &mut Known, range: &KeyRange) {
    for (gap, since) in overlapping(known, range) {
        known.remove(&gap.begin);
        for rest in [
            KeyRange::new(gap.begin, range.begin.clone()),
            KeyRange::new(range.end.clone(), gap.end),
        ] {
            if !rest.is_empty() && known.len() < GAPS_MAX {
                known.insert(rest.begin, (rest.end, since));
            }
        }
    }
}

impl Gaps {
    pub(super) fn new(queues: &[KeyRange]) -> Self {
        Self {
            queues: RangeSet::new(queues),
            known: Mutex::default(),
        }
    }

    /// Whether the other functions may be called with this range and its parts.
    pub(super) fn is_in_queue(&self, range: &KeyRange) -> bool {
        let queue = self.queues.find(&range.begin);
        queue.is_some_and(|queue| range.end <= queue.end) && !range.is_empty()
    }

    /// The parts of a range that can have keys in this version, in order.
    pub(super) fn rest(&self, range: &KeyRange, version: CommitVersion) -> Vec<KeyRange> {
        let (gaps, mut begin, mut parts) = (
            overlapping(&self.known.lock(), range),
            range.begin.clone(),
            Vec::new(),
        );
        for (gap, _) in gaps.into_iter().filter(|(_, since)| *since <= version) {
            parts.push(KeyRange::new(
                std::mem::replace(&mut begin, gap.end),
                gap.begin,
            ));
        }
        parts.push(KeyRange::new(begin, range.end.clone()));
        parts.retain(|part| !part.is_empty());
        parts
    }

    /// Notes a range that has had no key from this version on.
    pub(super) fn add(&self, gap: KeyRange, since: CommitVersion) {
        let mut known = self.known.lock();
        remove(&mut known, &gap);
        if known.len() >= GAPS_MAX {
            known.clear();
        }
        known.insert(gap.begin, (gap.end, since));
    }

    /// Notes that any key is about to exist.
    pub(super) fn cut(&self, key: &[u8]) {
        if self.queues.find(key).is_some() {
            remove(&mut self.known.lock(), &KeyRange::single(key));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Kv as _, ReadMode,
        embedded::{EmbeddedConfig, EmbeddedKv},
        transaction::RangeOptions,
    };

    fn range(begin: &'static str, end: &'static str) -> KeyRange {
        KeyRange::new(begin, end)
    }

    #[test]
    fn a_gap_holds_from_its_version_on_and_never_for_a_new_key() {
        let (gaps, all) = (Gaps::new(&[range("a", "z")]), range("a", "z"));
        gaps.add(range("c", "m"), CommitVersion(5));
        gaps.add(range("k", "p"), CommitVersion(6));
        assert_eq!(gaps.rest(&all, CommitVersion(4)), [range("a", "z")]);
        assert_eq!(
            gaps.rest(&all, CommitVersion(5)),
            [range("a", "c"), range("k", "z")]
        );
        gaps.cut(b"e");
        assert_eq!(
            gaps.rest(&range("d", "q"), CommitVersion(6)),
            [range("e", "e\0"), range("p", "q")]
        );
        assert!(gaps.is_in_queue(&all) && !gaps.is_in_queue(&range("b", "zz")));
    }

    #[tokio::test]
    async fn a_queue_is_not_read_from_its_start_again() {
        let (env, dir) = (common::env::Env::real(), tempfile::tempdir().unwrap());
        let (queue, shutdown) = (KeyRange::prefix(b"q"), common::shutdown::Shutdown::new());
        let config = EmbeddedConfig {
            queues: vec![queue.clone()],
            ..EmbeddedConfig::default()
        };
        let store = EmbeddedKv::open(&env, dir.path(), config, shutdown.signal()).unwrap();
        let write = async |set: &[u8], cleared: &[u8]| {
            let mut txn = store.begin();
            txn.set(set, b"");
            txn.clear(cleared);
            txn.commit().await.unwrap();
            // The committer may still have its lock.
            drop(store.shared.committer.lock());
        };
        let keys = async |txn: &mut dyn crate::Transaction| {
            let page = txn
                .get_range(queue.clone(), RangeOptions::default(), ReadMode::Snapshot)
                .await;
            Vec::from_iter(page.unwrap().items.into_iter().map(|(key, _)| key))
        };
        write(b"q1", b"q0").await;
        let (mut first, mut second) = (store.begin(), store.begin());
        first.get(b"x", ReadMode::Snapshot).await.unwrap();
        write(b"q5", b"q1").await;
        assert_eq!(keys(&mut *second).await, ["q5"]);
        assert_eq!(
            store.shared.gaps.rest(&queue, store.status().committed),
            [KeyRange::single(b"q5")]
        );
        // An old version neither uses the new gaps, nor adds its own.
        assert_eq!(keys(&mut *first).await, ["q1"]);
        write(b"q3", b"q0").await;
        assert_eq!(keys(&mut *second).await, ["q5"]);
        assert_eq!(keys(&mut *store.begin()).await, ["q3", "q5"]);
    }
}
