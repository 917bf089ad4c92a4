//! Requests and replies between processes, and the bulk data that travels with them (protocol
//! section 10).
//!
//! Bulk data is one-sided: a caller registers buffers; the server pulls sources and pushes into
//! destinations. A transport moves the bytes; callers and handlers do not depend on which one it
//! is. The layers, from the top: `Endpoint` (typed calls, serving), `rpc` (dispatch, deadlines,
//! panics) and `pool` (connections to peers), `connection` (calls, limits, frames), `transport`
//! (tcp, shm, rdma), `frame` (the bytes, drawn in `docs/internals/format/wire.md`). A layer uses
//! only those below it. `protection` knows who may connect, and `capabilities` checks which files a
//! client may use.
//!
//! Invariant: `net` knows frames and `Status`, not chunks or the content of inodes; no message from
//! a peer can cause a panic or make it allocate more than its limits.
#![warn(missing_docs, clippy::cast_possible_truncation, clippy::cast_sign_loss)]

pub mod capabilities;
pub mod config;
pub mod endpoint;
pub mod probe;
pub mod protection;

mod buf;
mod cluster_mark;
mod connection;
mod fence;
mod frame;
mod metrics;
mod paths;
mod pool;
mod rpc;
mod soon;
mod transport;

pub use async_trait::async_trait;
pub use common::buf::{BufPool, RegisteredBuf, SharedBuf};

pub use crate::{
    buf::{Bulk, Next, Push, RemoteBuf},
    config::NetConfig,
    connection::{
        ServeError, Server, Transports,
        mem::{Gone, LinkFaults, LinkLimits, MemNetwork},
    },
    endpoint::{EncodedRequest, Endpoint, Parts, Reply},
    frame::RdmaClass,
    rpc::{
        router::Router,
        server::{HANDLER_PANICKED, Handler, Incoming},
    },
    transport::{
        PushPermit,
        rdma::{CardAddress, Rdma},
    },
};
