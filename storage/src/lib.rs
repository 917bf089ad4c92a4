//! A storage node. It has targets on its disks. Each target is the membership of one disk in one
//! chain (protocol sections 6 to 8).
//!
//! Layers, from top to bottom:
//!
//! | modules | what they do |
//! | --- | --- |
//! | `server`, `heartbeat`, `service`, `parts` | start the node, keep its lease, receive requests |
//! | `follow_maps`, `lifecycle` | start the tasks of the targets, and follow the map |
//! | `serve_write`, `serve_forwarded`, `serve_read`, `confirm`, `file_chunks`, `resync`, `repair`, `scrub` | the drivers: they do the I/O that `replica` decides |
//! | `disk_watch`, `links` | notice disks that come and go, and measure the network |
//! | `change`, `forwarder`, `reach` | make a version here and at the successor |
//! | `node`, `target`, `disk`, `lease`, `forward_budget`, `pace` | the state that all share |
//! | `replica` | the decisions, without I/O |
//!
//! Invariant: a driver changes a chunk only while it holds the chunk lock (`chunk_locks`), and
//! answers only while the node's lease is valid and the peer knows the same version of the chain.

mod background;
pub mod config;
pub mod disk_check;
mod serve;
pub mod server;

mod chunk_locks;
mod confirm_rounds;
mod disk;
mod forward_budget;
mod forwards;
mod lease;
mod map_file;
mod metrics;
mod node;
mod pace;
mod replica;
mod service;
mod target;

#[cfg(test)]
mod tests;

pub use engine::device::uring::try_io_uring;
pub use role::{Role, Running};

pub use crate::{
    config::StorageConfig,
    disk::{
        OpenedDisk,
        mark::{InitError, make as init_disk},
    },
    server::{ServeError, serve_on},
};
