//! Sets of user ids or group ids, as operators write them: `1000-1999,2500`.

use std::{fmt, ops::RangeInclusive, str::FromStr};

use serde::{Deserialize, Serialize};

/// The most ranges of a set that an operator gives.
const RANGES_MAX: usize = 64;

/// A set of user ids or group ids, as a list of ranges. Each range has its first and its last id.
/// Ranges may overlap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdSet(Vec<(u32, u32)>);

impl IdSet {
    /// All ids, including 0.
    pub fn all() -> Self {
        Self::from(0..=u32::MAX)
    }

    /// Whether the set has no id.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the set has this id.
    pub fn contains(&self, id: u32) -> bool {
        let mut ranges = self.0.iter();
        ranges.any(|(first, last)| (*first..=*last).contains(&id))
    }

    /// The same set with one more id.
    #[must_use]
    pub fn with(&self, id: u32) -> Self {
        let mut ranges = self.0.clone();
        match ranges.first_mut() {
            _ if self.contains(id) => {}
            Some((first, _)) if first.checked_sub(1) == Some(id) => *first = id,
            _ => ranges.push((id, id)),
        }
        Self(ranges)
    }

    /// The ids that both sets have. Only the first ranges count of a set that has too many.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        let common = |own: &(u32, u32)| {
            let (first, last) = *own;
            other
                .0
                .iter()
                .map(move |it| (first.max(it.0), last.min(it.1)))
        };
        let ranges = self.0.iter().take(RANGES_MAX).flat_map(common);
        Self(ranges.filter(|(first, last)| first <= last).collect())
    }

    /// The ids, range by range.
    pub fn ids(&self) -> impl Iterator<Item = u32> {
        self.0.iter().flat_map(|(first, last)| *first..=*last)
    }

    pub(crate) fn is_valid(&self) -> bool {
        // One more, because an id may have been added with `with`.
        self.0.len() <= RANGES_MAX + 1 && self.0.iter().all(|(first, last)| first <= last)
    }
}

impl From<RangeInclusive<u32>> for IdSet {
    fn from(range: RangeInclusive<u32>) -> Self {
        Self(vec![range.into_inner()])
    }
}

impl FromIterator<RangeInclusive<u32>> for IdSet {
    fn from_iter<T: IntoIterator<Item = RangeInclusive<u32>>>(ranges: T) -> Self {
        Self(ranges.into_iter().map(RangeInclusive::into_inner).collect())
    }
}

impl fmt::Display for IdSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let range = |(first, last): &(u32, u32)| {
            if first == last {
                first.to_string()
            } else {
                format!("{first}-{last}")
            }
        };
        f.write_str(&self.0.iter().map(range).collect::<Vec<_>>().join(","))
    }
}

impl FromStr for IdSet {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let range = |text: &str| {
            let (first, last) = text.split_once('-').unwrap_or((text, text));
            let range = first.parse::<u32>().ok().zip(last.parse::<u32>().ok());
            range.filter(|(first, last)| first <= last)
        };
        let ranges: Option<Vec<_>> = text.split(',').map(range).collect();
        let ranges = ranges.filter(|ranges| ranges.len() <= RANGES_MAX);
        ranges.map(Self).ok_or_else(|| {
            format!("give up to {RANGES_MAX} numbers or ranges, for example 1000-1999,2500")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_set_can_be_parsed_from_its_displayed_form() {
        let set: IdSet = "5-7,9".parse().unwrap();
        assert_eq!(set.ids().collect::<Vec<_>>(), [5, 6, 7, 9]);
        assert!((0..12).all(|id| set.contains(id) == set.ids().any(|found| found == id)));
        let texts = [6, 4, 0].map(|id| set.with(id).to_string());
        assert_eq!(texts, ["5-7,9", "4-7,9", "5-7,9,0"]);
        for wrong in ["", "7-5", "1,", "-1", "a", "1-2-3", "4294967296"] {
            assert!(wrong.parse::<IdSet>().is_err(), "{wrong}");
        }
    }
}
