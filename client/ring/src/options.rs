//! The options of a ring.

use std::time::Duration;

/// A flag of [`RingOptions::flags`]: a read fails with `-ENODATA` when a part of the range was
/// never written. Otherwise such a part reads as zeros.
pub const FORBID_HOLES: u64 = 2;

/// Whether a ring reads or writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// From files to memory.
    Read,
    /// From memory to files.
    Write,
}

/// The options of a ring.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RingOptions {
    /// The most I/Os that are prepared and whose results were not returned by
    /// [`Ring::wait`](crate::Ring::wait). From 1 to 1,048,576.
    pub entries: u32,
    /// Whether the ring reads or writes.
    pub direction: Direction,
    /// When the daemon starts I/Os. With 0, it starts each one as soon as possible. With a positive
    /// number, it starts them in batches of exactly this size. With a negative number, it waits up
    /// to `timeout` for a batch of this size or a full ring, and does not wait if `timeout` is
    /// zero.
    pub depth: i32,
    /// With a `depth` other than 0: how long an I/O waits for a complete batch. If this is zero, a
    /// batch with a positive `depth` has no time limit.
    pub timeout: Duration,
    /// Large I/Os of rings with a lower number are performed first. The default is 0.
    pub priority: i32,
    /// [`FORBID_HOLES`]. Other flags have no effect.
    pub flags: u64,
}

impl RingOptions {
    /// 64 entries, and each I/O is started as soon as possible.
    pub fn new(direction: Direction) -> Self {
        Self {
            entries: 64,
            direction,
            depth: 0,
            timeout: Duration::ZERO,
            priority: 0,
            flags: 0,
        }
    }
}
