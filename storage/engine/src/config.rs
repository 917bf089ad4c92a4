//! Settings of one disk.

use std::time::Duration;

use common::config::Config;
use documented::DocumentedFields;
use serde::{Deserialize, Serialize};

/// How the disk's files are read and written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeviceKind {
    /// io_uring; falls back to `Direct` where the kernel refuses it.
    Uring,
    /// pread and pwrite on a pool of threads.
    Direct,
}

/// Settings of one disk. Every field has a default.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, DocumentedFields)]
#[serde(default, deny_unknown_fields)]
pub struct EngineConfig {
    /// Bytes that chunks may take on this disk; 0: the size of the file system.
    pub capacity_bytes: u64,
    /// "uring" (io_uring, falls back to direct) or "direct" (threads).
    pub device: DeviceKind,
    /// Maximum number of reads and writes in flight.
    pub queue_depth: u32,
    /// Memory for cached blocks of the record store.
    pub cache_bytes: u64,
    /// Memory for chunks in use: 300 bytes each, and 1 KiB of checksums for each MiB.
    pub sums_cache_bytes: u64,
    /// Memory for the records of all chunks. New chunks are refused when it is nearly used up.
    pub record_bytes: u64,
    /// The smallest slot for a chunk.
    pub slot_bytes_min: u32,
    /// A group file has a 4,096th of the disk up to this size, and at least 256 slots.
    pub group_bytes_max: u64,
    /// Empty group files are kept this long for new chunks, unless space is short.
    pub keep_empty_seconds: u64,
    /// Size of the log; when half of it is in use, small updates are folded into their slots.
    pub log_bytes: u64,
    /// Updates that change at most this many bytes are written into the log first; 0 disables this.
    pub small_update_bytes: u32,
    /// Group files grow by this much, or by one slot when that is more.
    pub preallocate_bytes: u64,
    /// Bytes of the file system that files never use, so that records can always be written.
    pub reserve_bytes: u64,
    /// The disk is taken out of service when a device operation takes longer than this.
    pub hang_seconds: u64,
}

impl Default for EngineConfig {
    fn default() -> Self {
        Self {
            capacity_bytes: 0,
            device: DeviceKind::Uring,
            queue_depth: 128,
            cache_bytes: 4 << 20,
            sums_cache_bytes: 64 << 20,
            record_bytes: 1 << 50,
            slot_bytes_min: 4096,
            group_bytes_max: 16 << 30,
            keep_empty_seconds: 60,
            log_bytes: 128 << 20,
            small_update_bytes: 64 << 10,
            preallocate_bytes: 16 << 20,
            reserve_bytes: 256 << 20,
            hang_seconds: 60,
        }
    }
}

impl EngineConfig {
    /// How long the device or the record store may take to answer.
    pub(crate) fn hang_limit(&self) -> Duration {
        Duration::from_secs(self.hang_seconds.max(1))
    }
}

impl Config for EngineConfig {}

#[cfg(test)]
mod tests {}
