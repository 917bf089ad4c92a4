//! The settings of the embedded store.

use std::time::Duration;

use documented::DocumentedFields;
use serde::{Deserialize, Serialize};

use crate::key::KeyRange;

/// When a commit becomes durable. A commit is always passed to the operating system before it is
/// acknowledged, so it survives a crash of the process. `Kv::sync` always waits for durability.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SyncPolicy {
    /// Before the commit is acknowledged.
    Always,
    /// The store is the cache of a log on the chains, which has each commit before it is
    /// acknowledged (protocol NL2).
    Chains,
}

/// The settings. All of them have defaults.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, DocumentedFields)]
#[serde(default, deny_unknown_fields)]
pub struct EmbeddedConfig {
    /// Where commits are before they are acknowledged. "chains": in a replicated log on the chains,
    /// of which the data directory is a cache. "always": on the disk of this server.
    pub sync: SyncPolicy,
    /// With "chains": the chain table for the namespace.
    pub table: u32,
    /// With "chains": when the log is longer than this and than the image of the namespace, a new
    /// image replaces both.
    pub log_bytes: u64,
    /// Memory for caches: three quarters for recently used records, the rest for blocks read from
    /// disk.
    pub cache_bytes: u64,
    /// Threads that write tables to disk and merge them.
    pub worker_threads: usize,
    /// Free space below which changes are refused (at most 2 % of the device).
    pub space_reserve_bytes: u64,
    /// Ranges of keys whose records are removed soon. The program sets them, not the operator. When
    /// a store is opened again, ranges can be added but not removed.
    #[serde(skip)]
    pub short_lived: Vec<KeyRange>,
    /// Ranges of keys that are read from their start, although many of those keys were removed. The
    /// store remembers which parts of them are empty. The program sets them.
    #[serde(skip)]
    pub queues: Vec<KeyRange>,
    /// With "chains": the cache is synced within this time after a commit. Only the duration of
    /// the next start depends on it. The program sets it.
    #[serde(skip)]
    pub cache_sync_delay: Duration,
}

impl Default for EmbeddedConfig {
    fn default() -> Self {
        Self {
            sync: SyncPolicy::Chains,
            table: 1,
            log_bytes: 256 << 20,
            cache_bytes: 256 << 20,
            // One thread is enough for a store of about 60 GB. With several threads, fjall 3.1
            // makes the first one wake the others for every merge, repeatedly while one is running.
            worker_threads: 1,
            space_reserve_bytes: 0,
            short_lived: Vec::new(),
            queues: Vec::new(),
            cache_sync_delay: Duration::from_secs(1),
        }
    }
}

impl EmbeddedConfig {
    /// The part for single records. Records are read at random, and a block contains only one
    /// wanted record among about forty.
    pub(super) fn record_cache_bytes(&self) -> u64 {
        self.cache_bytes / 4 * 3
    }

    pub(super) fn block_cache_bytes(&self) -> u64 {
        self.cache_bytes / 4
    }

    /// The size at which the tables in memory are sealed (see `rotator`). Under load, some more
    /// wait to be written to disk.
    pub(super) fn memtable_bytes(&self) -> u64 {
        self.cache_bytes.clamp(256 << 10, 8 << 20)
    }
}
