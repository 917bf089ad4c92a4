//! How much data a file has after the writes of this client (protocol QU3). Pure.
//!
//! A chunk holds all bytes from its start up to the last one that was written. In a file with
//! holes, the client does not know which chunks exist. So it takes everything for a hole that it
//! has not written itself, and the result can be too high.

use std::{collections::BTreeMap, ops::Range};

use types::version::TruncateVersion;

/// The most ranges that are remembered. A write to a forgotten one counts again.
const RANGES_MAX: usize = 16_384;

/// What the metadata server has last said about the data of a file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Stored {
    pub(crate) truncate_version: TruncateVersion,
    pub(crate) length: u64,
    /// The length without the holes.
    pub(crate) data: u64,
}

/// An upper bound for the data that a file has after the writes of this client.
#[derive(Debug, Default)]
pub(crate) struct Filled {
    truncate_version: TruncateVersion,
    /// The greatest length at which the file had no holes.
    dense: u64,
    /// The ends of the ranges that are known to be data, by their starts. They do not touch each
    /// other.
    ranges: BTreeMap<u64, u64>,
    bytes: u64,
}

impl Filled {
    /// The most data that the file has.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Takes over what the server has said. Forgets everything else if the file was truncated.
    pub(crate) fn learn(&mut self, stored: Stored) {
        if stored.truncate_version != self.truncate_version {
            *self = Self::default();
            self.truncate_version = stored.truncate_version;
        }
        if stored.data < self.dense {
            // A hole was punched. The bytes stay, because they include writes that the server does
            // not know yet.
            self.forget_ranges();
        }
        if stored.data == stored.length && stored.length > self.dense {
            self.dense = stored.length;
            self.insert(0..stored.length);
        }
        self.bytes = self.bytes.max(stored.data);
    }

    /// Starts again from a count that may lack writes of `uncounted` bytes.
    pub(crate) fn recount(&mut self, stored: Stored, uncounted: u64) {
        self.forget_ranges();
        self.learn(stored);
        self.bytes = self.bytes.min(stored.data.saturating_add(uncounted));
    }

    /// Takes everything for a hole again. The bytes stay.
    pub(crate) fn forget_ranges(&mut self) {
        self.dense = 0;
        self.ranges.clear();
    }

    /// How many bytes of a range may be holes.
    pub(crate) fn missing(&self, range: &Range<u64>) -> u64 {
        let before = self.ranges.range(..range.end).rev();
        let overlapping = before.take_while(|(_, end)| **end > range.start);
        let known = overlapping.map(|(start, end)| range.end.min(*end) - range.start.max(*start));
        range.end - range.start - known.sum::<u64>()
    }

    /// Notes that a range becomes data.
    pub(crate) fn fill(&mut self, range: Range<u64>) {
        self.bytes = self.bytes.saturating_add(self.missing(&range));
        self.insert(range);
    }

    fn insert(&mut self, Range { mut start, mut end }: Range<u64>) {
        while let Some((&other_start, &other_end)) = self.ranges.range(..=end).next_back()
            && other_end >= start
        {
            self.ranges.remove(&other_start);
            (start, end) = (start.min(other_start), end.max(other_end));
        }
        if self.ranges.len() >= RANGES_MAX {
            self.ranges.pop_last();
        }
        self.ranges.insert(start, end);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(version: u64, length: u64, data: u64) -> Stored {
        Stored {
            truncate_version: TruncateVersion(version),
            length,
            data,
        }
    }

    #[test]
    fn each_byte_counts_once_after_any_three_writes() {
        let ranges = || (0..6).flat_map(|start| (start + 1..=6).map(move |end| start..end));
        let pairs = || ranges().flat_map(|a| ranges().map(move |b| (a.clone(), b)));
        for (dense, (a, b)) in (0..4).flat_map(|dense| pairs().map(move |it| (dense, it))) {
            for c in ranges() {
                let mut filled = Filled::default();
                filled.learn(stored(1, dense, dense));
                let writes = [a.clone(), b.clone(), c];
                writes.iter().for_each(|range| filled.fill(range.clone()));
                let is_data = |at: &u64| *at < dense || writes.iter().any(|it| it.contains(at));
                let expected = (0..6).filter(is_data).count() as u64;
                assert_eq!(filled.bytes(), expected, "{dense} {writes:?}");
                assert_eq!(filled.missing(&(0..6)), 6 - expected);
            }
        }
    }

    #[test]
    fn a_write_to_a_file_with_holes_counts_until_the_next_count() {
        let mut filled = Filled::default();
        filled.learn(stored(0, 100, 100));
        assert_eq!(filled.missing(&(0..10)), 0);
        // A hole was punched.
        filled.learn(stored(0, 100, 30));
        filled.fill(0..10);
        assert_eq!(filled.bytes(), 110);
        filled.fill(50..55);
        filled.recount(stored(0, 100, 30), 5);
        assert_eq!((filled.bytes(), filled.missing(&(0..10))), (35, 10));
        filled.recount(stored(0, 100, 30), 1000);
        assert_eq!(filled.bytes(), 35);
        filled.learn(stored(2, 0, 0));
        assert_eq!((filled.bytes(), filled.missing(&(0..10))), (0, 10));
    }
}
