//! The names of this crate's metrics, and the only functions that record them.

use std::time::Duration;

use ::metrics::{counter, histogram};
use ring::Direction;

/// Time from the start of an I/O of a ring to its completion, by direction.
const IO_SECONDS: &str = "ring_io_seconds";
/// Accesses to the memory of a user that have blocked a thread, so that the rings of this user were paused.
const PAUSES: &str = "ring_pauses_total";

pub(crate) fn io(direction: Direction, took: Duration) {
    let direction = match direction {
        Direction::Read => "read",
        Direction::Write => "write",
    };
    histogram!(IO_SECONDS, "direction" => direction).record(took.as_secs_f64());
}

pub(crate) fn paused() {
    counter!(PAUSES).increment(1);
}
