//! A fixed set of key ranges, for questions that each read and each write asks.

use crate::key::{KeyRange, head};

/// Sorted and disjoint ranges, none of which is empty.
#[derive(Debug)]
pub(crate) struct RangeSet {
    ranges: Vec<KeyRange>,
    /// The `head` of the begin and of the end of each. They answer nearly all questions.
    heads: Vec<(u128, u128)>,
}

impl RangeSet {
    /// The keys of all these ranges.
    pub(crate) fn new(ranges: &[KeyRange]) -> Self {
        let mut sorted: Vec<_> = ranges.iter().filter(|range| !range.is_empty()).collect();
        sorted.sort();
        let mut ranges: Vec<KeyRange> = Vec::new();
        for range in sorted {
            match ranges.last_mut() {
                Some(last) if range.begin <= last.end => {
                    last.end = range.end.clone().max(last.end.clone());
                }
                _ => ranges.push(range.clone()),
            }
        }
        let heads = ranges.iter().map(|it| (head(&it.begin), head(&it.end)));
        Self {
            heads: heads.collect(),
            ranges,
        }
    }

    /// The ranges that end after a key.
    pub(crate) fn after(&self, key: &[u8]) -> &[KeyRange] {
        &self.ranges[self.first_after(head(key), key)..]
    }

    fn first_after(&self, head: u128, key: &[u8]) -> usize {
        let mut index = self.heads.partition_point(|(_, end)| *end < head);
        while self.heads.get(index).is_some_and(|(_, end)| *end == head)
            && *self.ranges[index].end <= *key
        {
            index += 1;
        }
        index
    }

    /// The range that contains a key.
    pub(crate) fn find(&self, key: &[u8]) -> Option<&KeyRange> {
        let head = head(key);
        let index = self.first_after(head, key);
        let ((begin, _), range) = (self.heads.get(index)?, &self.ranges[index]);
        (*begin < head || *begin == head && *range.begin <= *key).then_some(range)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Keys that are equal in their heads, or only apart from zeros at their ends.
    fn keys() -> Vec<Vec<u8>> {
        let ends: [&[u8]; 6] = [b"", b"\0", b"\0\0", b"\0a", b"a", b"\xff"];
        let begins = [0, 1, 15, 16, 17].map(|length| vec![b'a'; length]);
        let keys = begins
            .iter()
            .flat_map(|it| ends.map(|end| [it, end].concat()));
        keys.collect()
    }

    #[test]
    fn a_set_has_the_keys_of_its_ranges_and_no_others() {
        let keys = keys();
        let key = |index: usize| keys[index % keys.len()].clone();
        for seed in 0..keys.len() * keys.len() {
            let ranges = [
                KeyRange::new(key(seed), key(seed / keys.len())),
                KeyRange::new(key(seed * 7 + 3), key(seed * 7 + 5)),
            ];
            let set = RangeSet::new(&ranges);
            for key in &keys {
                let is_inside = ranges.iter().any(|it| it.contains(key));
                assert_eq!(set.find(key).is_some(), is_inside, "{ranges:?} {key:?}");
                let later = set.ranges.iter().filter(|it| *it.end > **key);
                assert_eq!(set.after(key).len(), later.count());
            }
        }
    }
}
