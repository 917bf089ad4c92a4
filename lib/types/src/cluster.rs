//! The map of a cluster, and its jobs and settings.

pub mod chain;
pub mod job;
pub mod node;
pub mod older;
pub mod routing;
pub mod routing_delta;
pub mod setting;
pub mod stored_namespace;
pub mod target;
