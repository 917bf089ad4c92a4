//! Records the latencies of operations in a fixed amount of memory. It counts them per range of
//! nanoseconds, with 64 ranges for each power of two, so percentiles are exact to 1.6 per cent.

use std::time::Duration;

/// The number of ranges per power of two, as a logarithm.
const RANGE_BITS: u32 = 6;
const RANGES: u64 = 1 << RANGE_BITS;
/// The number of powers of two above the first ranges, which have one nanosecond each. This covers
/// some hours.
const POWERS: u32 = 38;
const COUNTS: usize = (POWERS as usize + 1) << RANGE_BITS;

/// The latencies of some operations.
#[derive(Clone, Debug)]
pub struct Latencies {
    counts: Vec<u64>,
    total: u64,
}

impl Default for Latencies {
    fn default() -> Self {
        Self {
            counts: vec![0; COUNTS],
            total: 0,
        }
    }
}

impl Latencies {
    /// Adds one operation.
    pub fn add(&mut self, took: Duration) {
        let nanos = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        self.counts[range(nanos)] += 1;
        self.total += 1;
    }

    /// Adds the operations of `other`.
    pub fn merge(&mut self, other: &Self) {
        for (mine, theirs) in self.counts.iter_mut().zip(&other.counts) {
            *mine += theirs;
        }
        self.total += other.total;
    }

    /// The latency in microseconds that this part of the operations (0 to 1) did not exceed; `None`
    /// when there are no operations.
    pub fn microseconds(&self, part: f64) -> Option<f64> {
        let mut left = self.total as f64 * part;
        for (range, &count) in (0..).zip(&self.counts) {
            left -= count as f64;
            if count > 0 && left <= 0.0 {
                return Some(upper(range) as f64 / 1000.0);
            }
        }
        None
    }
}

/// The range of a number of nanoseconds.
fn range(nanos: u64) -> usize {
    if nanos < RANGES {
        return usize::try_from(nanos).unwrap_or(0);
    }
    let power = u64::from(nanos.ilog2() - RANGE_BITS);
    let range = (power + 1) * RANGES + (nanos >> power) - RANGES;
    usize::try_from(range).map_or(COUNTS - 1, |range| range.min(COUNTS - 1))
}

/// The highest number of nanoseconds in a range.
fn upper(range: u64) -> u64 {
    if range < RANGES {
        return range;
    }
    let power = range / RANGES - 1;
    ((range % RANGES + RANGES + 1) << power) - 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_number_is_in_its_range() {
        for power in 0..40 {
            for nanos in [(1_u64 << power) - 1, 1 << power, (1 << power) * 5 / 4 + 3] {
                let range = range(nanos) as u64;
                assert!(nanos <= upper(range), "{nanos}");
                assert!(range == 0 || nanos > upper(range - 1), "{nanos}");
                assert!(upper(range) - nanos <= nanos / RANGES, "{nanos}");
            }
        }
        assert_eq!(range(u64::MAX), COUNTS - 1);
    }

    #[test]
    fn percentiles_of_what_was_counted() {
        let mut latencies = Latencies::default();
        assert_eq!(latencies.microseconds(0.5), None);
        for micros in 1..=100 {
            let mut one = Latencies::default();
            one.add(Duration::from_micros(micros));
            latencies.merge(&one);
        }
        let half = latencies.microseconds(0.5).unwrap();
        let most = latencies.microseconds(0.99).unwrap();
        assert!((50.0..51.0).contains(&half), "{half}");
        assert!((99.0..101.0).contains(&most), "{most}");
    }
}
