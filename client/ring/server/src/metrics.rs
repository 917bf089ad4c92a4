//! The names of this crate's metrics, and the only functions that record them.

use std::{sync::LazyLock, time::Duration};

use ::metrics::{Counter, Histogram, counter, histogram};
use ring::Direction;

/// Time from the start of an I/O of a ring to its completion, by direction.
const IO_SECONDS: &str = "ring_io_seconds";
/// Bytes that the mount has copied between its buffers and the memory of programs, by reason.
const COPIED_BYTES: &str = "ring_copied_bytes_total";
/// Accesses to the memory of a user that have blocked a thread, so that the rings of this user were
/// paused.
const PAUSES: &str = "ring_pauses_total";

/// Why bytes of an I/O are copied (protocol ZC7).
#[derive(Clone, Copy, Debug)]
pub(crate) enum Copied {
    /// An I/O of up to 64 KiB.
    Small,
    /// The program can cut its memory, and this is a write or bytes that it does not verify.
    Unsealed,
    /// The user has blocked a thread, or its bytes were wrong a moment ago.
    User,
    /// Shared memory, memory that cannot be pinned, or another replica.
    Transport,
    /// A hole, the end of the file, buffered data, a data set, small chunks, or a change by another
    /// client.
    File,
}

/// `count` I/Os have taken this long.
pub(crate) fn ios(direction: Direction, took: Duration, count: usize) {
    static KNOWN: LazyLock<[Histogram; 2]> =
        LazyLock::new(|| ["read", "write"].map(|it| histogram!(IO_SECONDS, "direction" => it)));
    KNOWN[usize::from(direction == Direction::Write)].record_many(took.as_secs_f64(), count);
}

pub(crate) fn copied(reason: Copied, bytes: usize) {
    const REASONS: [&str; 5] = ["small", "unsealed", "user", "transport", "file"];
    static KNOWN: LazyLock<[Counter; 5]> =
        LazyLock::new(|| REASONS.map(|it| counter!(COPIED_BYTES, "reason" => it)));
    KNOWN[reason as usize].increment(bytes as u64);
}

pub(crate) fn paused() {
    counter!(PAUSES).increment(1);
}
