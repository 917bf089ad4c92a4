//! Tests of the namespace with chunks in memory, one behaviour per file. `store` chooses the
//! key-value store: in memory, or on disk.

#![allow(clippy::unwrap_used, reason = "a test may")]

mod acls;
mod backups;
mod budgets;
mod caches;
mod check;
mod commuting;
mod concurrency;
mod conflicts;
mod data_sets;
mod delegations;
mod extensions;
mod filesets;
mod flags;
mod garbage;
mod grants;
mod hostile;
mod idempotency;
mod inner_trees;
mod limits;
mod locks;
mod merging;
mod model;
mod names;
mod orphans;
mod permissions;
mod publishing;
mod rename;
mod server;
mod sessions;
mod slow_store;
mod small_trees;
mod store;
mod support;
mod truncate;
mod uploads;
mod xattrs;
