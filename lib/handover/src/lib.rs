//! What a process leaves to the next process.
//!
//! The process of a mount can die while programs use it. Another process holds the descriptors of
//! the mount ([`store`]), starts the next process, and passes them on. Everything else that the
//! next process must know lies in memory that both can map: [`Handover`]. The process keeps it up
//! to date all the time, because it does not know when it dies.
//!
//! The memory has records. Each is complete before it becomes valid, so the next process never
//! finds half of one. Only one process uses the memory at a time.
//!
//! Where all processes of a container can end together, holders in several containers copy each
//! other ([`holders`]).

mod fields;
mod held;
pub mod holders;
mod kept;
mod memory;
pub mod mount_table;
mod process;
mod records;
pub mod store;

use rustix::time::{ClockId, clock_gettime};

pub use self::{
    fields::{Field, Word},
    held::Held,
    kept::Kept,
    memory::Area,
    process::is_dying,
    records::{Counter, FORMAT, Found, Handover, HandoverRecord, Kind, Location},
};

/// Nanoseconds on the clock that all processes of this host share (CLOCK_MONOTONIC).
pub fn monotonic_ns() -> u64 {
    let now = clock_gettime(ClockId::Monotonic);
    let (seconds, nanos) = (u64::try_from(now.tv_sec), u64::try_from(now.tv_nsec));
    seconds.unwrap_or_default() * 1_000_000_000 + nanos.unwrap_or_default()
}
