//! The cluster manager: it knows which nodes are alive and which targets serve, and publishes the
//! map (protocol sections 2 and 3).
//!
//! Commands (`command`) in the log of a Raft group (`raft`) change the replicated state (`cluster`,
//! `apply`). The leader also keeps some state in memory (`lease`, `client_sessions`). From it, the
//! leader's loop (`keeper`) derives decisions by a pure function (`transition`). A second one
//! (`schedule`) moves replicas, and `health` judges the cluster. Reasons and the table of
//! transitions: `docs/internals/design/replication.md`.
//!
//! Invariant: a decision is one log entry, made while it is certain that this manager leads
//! (`leadership`). Versions never decrease and are never reused.

pub mod config;
mod leader;
pub mod server;
pub mod state;

mod manager;
mod metrics;
mod raft;

pub use config::{FirstPrincipal, MgmtdConfig};
#[cfg(fuzzing)]
pub use raft::fuzzing;
pub use raft::{RaftStartError, fix_randomness};
pub use role::{Role, Running};
pub use server::{RecoverError, Recovered, Recovery, ServeError, recover, serve_on};

pub use self::{leader::facts::JobSettings, raft::membership::MembershipError};
