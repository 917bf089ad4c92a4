//! Tests of the engine through its public interface: against a simple map, and through crashes,
//! faults and full disks.

#![allow(
    clippy::cast_possible_truncation,
    clippy::unwrap_used,
    reason = "tests compute test data byte by byte, and their helpers may panic"
)]

/// Prints measured numbers even when the test passes, so that a count that is too small is noticed.
macro_rules! say {
    ($($text:tt)*) => {
        $crate::support::say(&format!($($text)*))
    };
}

mod append;
mod channels;
mod check;
mod compaction;
mod crash;
mod failing;
mod faults;
mod flips;
mod folding;
mod growth;
mod hashed;
mod history;
mod kill;
mod lifecycle;
mod model;
mod namespace_log;
mod scrub;
mod shrinking;
mod space;
mod support;
mod workload;
