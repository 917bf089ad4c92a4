//! How a process finds the servers of its cluster. Clients and servers need this.
//!
//! The cluster file names the managers ([`ClusterConfig`]). [`MgmtdClient`] finds the leading one.
//! [`RoutingCache`] has the newest routing map, which names all other servers. [`Retries`] decides
//! what to do after a failed request. [`gather`] joins what goes to one node at the same time.
//!
//! Invariant: a server that is dead, restarting or moved is a pause and not an error, until the
//! deadline of the operation (protocol F3). `StatusCode::retry` decides which requests are
//! repeated.
#![warn(missing_docs)]

pub mod gather;

mod cluster_config;
mod metrics;
mod mgmtd;
mod principals;
mod prober;
mod retry;
mod routing_cache;
mod session_clock;

pub use types::timeouts::OPERATION_LIMIT;

pub use crate::{
    cluster_config::{ClientKey, ClusterConfig, follow_group},
    metrics::retried,
    mgmtd::{MgmtdClient, is_for_another_member},
    principals::follow_principals,
    prober::Prober,
    retry::{Retries, RetryState, is_for_another_replica, is_outage, is_silence},
    routing_cache::{LongWait, RoutingCache},
    session_clock::SessionClock,
};
