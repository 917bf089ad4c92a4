//! Metadata servers: the namespace in a transactional key-value store.
//!
//! Layers from top to bottom: `server` is the process. `service` turns requests into transactions,
//! and `merge` combines several requests into one transaction. `ops` has one file per operation,
//! and uses `filesets` for their policies. `operation` has the executor of both. `store` has one
//! file per kind of key. `truncate`, `gc`, `orphans` and `prune` work outside the transactions of
//! requests. The rules that need no store are pure functions: `permission`, `length`, `resolve`,
//! `chain_picker`.
//!
//! Invariant: the store holds all durable state. The leases of clients are only in memory, at the
//! server with which each has its term. On FoundationDB all servers serve, and tell each other of
//! changes (protocol MS1 to MS10).

pub mod background;
pub mod config;
mod delegations;
pub mod error;
pub mod rules;
mod startup;

pub mod filesets;
pub mod store;

pub mod backup;

pub mod leases;
pub mod limiters;
pub mod operation;
pub mod ops;
pub mod resolve;

pub mod service;

mod metrics;
pub mod offline;
pub mod on_chains;
pub mod remote;
pub mod server;

pub use role::{Role, Running};

pub use crate::{
    config::{KvKind, MetaConfig},
    error::MetaError,
    server::{ServeError, Store, serve_on, serve_remote},
};
