//! The map of a cluster, where the chunks of files are in it, and its jobs and settings.

pub mod chain;
pub mod claim;
pub mod code;
pub mod job;
pub mod layout;
pub mod node;
pub mod routing;
pub mod routing_delta;
pub mod served;
pub mod setting;
pub mod stopping;
pub mod stored_namespace;
pub mod target;
