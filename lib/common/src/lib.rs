//! Support code that all roles need. It knows nothing about chunks, inodes or chains.
//!
//! Invariant: only `env` reads a clock, creates randomness or spawns tasks. Only `buf` owns aligned
//! memory.

pub mod backoff;
pub mod buf;
pub mod collect;
pub mod config;
pub mod counts;
pub mod data_dir;
pub mod descriptors;
pub mod env;
pub mod host;
pub mod http;
pub mod logging;
pub mod metrics;
pub mod panics;
pub mod private;
pub mod shutdown;
pub mod sync;
pub mod testing;
pub mod text;
pub mod trace;
pub mod worker;
