//! The traffic of all disks in the last hour, for the charts of the page (protocol OP25). A new
//! leader begins it again.

use std::collections::VecDeque;

use common::env::WallTime;

use super::{facts::Facts, lease::usual_and_slow};

/// The time that a sample covers, in seconds.
pub(crate) const SAMPLE_SECONDS: u64 = 10;
/// The time that the samples cover.
pub(crate) const HISTORY_SECONDS: u64 = 3600;

/// Three pairs of values: bytes per second and operations per second, each of reads and writes, and
/// the time of an operation on the typical and on the slowest disk, in microseconds.
pub(crate) type Values = [[f64; 2]; 3];

/// The mean of the looks at the cluster in one period.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    /// The beginning of the period, in seconds since 1970.
    pub(crate) second: u64,
    looks: f64,
    pub(crate) values: Values,
}

/// The samples, oldest first.
#[derive(Clone, Debug, Default)]
pub(crate) struct Traffic(pub(crate) VecDeque<Sample>);

impl Traffic {
    /// Adds a look at the cluster.
    pub(crate) fn note(&mut self, now: WallTime, facts: &Facts) {
        let second = now.0 / 1_000_000_000 / SAMPLE_SECONDS * SAMPLE_SECONDS;
        // The clock may have been set back.
        self.0
            .retain(|it| it.second <= second && it.second + HISTORY_SECONDS >= second);
        let values = values_of(facts);
        match self.0.back_mut().filter(|last| last.second == second) {
            Some(last) => {
                last.looks += 1.0;
                for (mean, value) in last
                    .values
                    .as_flattened_mut()
                    .iter_mut()
                    .zip(values.as_flattened())
                {
                    *mean += (value - *mean) / last.looks;
                }
            }
            None => self.0.push_back(Sample {
                second,
                looks: 1.0,
                values,
            }),
        }
    }
}

fn values_of(facts: &Facts) -> Values {
    let sum = |[reads, writes]: [f64; 2], [read, written]: [u64; 2]| {
        [reads + read as f64, writes + written as f64]
    };
    let traffic = facts.reports.values().flat_map(|it| &it.measured.traffic);
    let disks = facts.details.values().flat_map(|it| &it.disks);
    let times: Vec<u64> = facts
        .disks
        .values()
        .filter_map(|it| it.times.median_micros)
        .collect();
    let slowest = times.iter().copied().max().unwrap_or(0);
    [
        traffic.map(|it| [it.read, it.written]).fold([0.0; 2], sum),
        disks.map(|it| [it.reads, it.writes]).fold([0.0; 2], sum),
        [usual_and_slow(times).0 as f64, slowest as f64],
    ]
}
