//! The mover: it fetches the files of data sets from buckets (protocol DS1 to DS27), and is the
//! only process that knows buckets and has their keys. For the rest of the cluster it is an
//! ordinary client.
//!
//! Any number of movers may run. They have no data of their own. For each chunk the cluster's map
//! names one that fetches it, and for each data set one that lists the bucket
//! (`RoutingInfo::movers_for`). While processes have different maps, two movers may do the same
//! work. That costs requests, and does no harm.

mod answers;
mod bucket;
mod config;
mod data_sets;
mod duty;
mod eviction;
mod fetch;
mod files;
mod jobs;

pub mod local_bucket;
mod memory;
mod metrics;
mod refresh;
mod server;
mod space;
mod tasks;
mod uploads;
mod uses;

pub use crate::{
    config::{BucketConfig, MoverConfig},
    server::ServeError,
};
