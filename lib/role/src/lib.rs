//! What all server processes have in common: they read a configuration, open a data directory,
//! listen, send heartbeats to the managers, and shut down in order. Each role, for example the
//! metadata server, adds its own part.
//!
//! `Role` connects a configuration with the function that starts its server. That function opens
//! the role's data, calls `Starting::listen`, adds its background tasks, and ends with
//! `Starting::run`.
//!
//! Invariant: this crate depends on no role. The roles pass in everything that differs between
//! them.

mod advertised;
mod audience;
mod claim;
mod data_disk;
mod error;
mod fair;
mod heartbeat;
mod key;
mod key_store;
mod presence;
mod program;
mod reporting;
mod reports;
mod role;
mod run;
mod running;
mod settings;
mod starting;
mod stored_map;

pub use crate::{
    advertised::{advertised_address, ip_towards, is_connectable},
    audience::Audience,
    claim::{ClaimStep, Claimant, Directory, NodeClaim},
    data_disk::DataDisk,
    error::StartError,
    fair::{FairQueue, OPERATION_COST, Permit},
    heartbeat::Reporter,
    key::{read_key, read_or_make_key, sync_name},
    key_store::KeyStore,
    presence::Presence,
    program::main,
    reports::{Recipient, Reports},
    role::{Role, endpoint, fast_endpoint, open_data_dir, tcp_endpoint},
    run::{RunError, Serve, run},
    running::Running,
    settings::{OPERATOR_FILE, Settings, SharedKey, check_setting, reference, shared_keys},
    starting::{Addresses, Starting},
    stored_map::StoredMap,
};

/// The most worker threads of a server that serves clients.
pub const WORKERS_MAX: usize = 64;
