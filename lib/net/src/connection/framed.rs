//! Connections that send frames over a stream of bytes (`transport`): the calls of a client, the
//! requests of a server, and their limits. Frames emulate the one-sided model of bulk data: a
//! request carries the bytes of its sources, and a push is a frame of its own, whose payload is
//! read from the socket straight into the caller's buffer. If the transport gives the server access
//! to the buffers of the client, their bytes are not in frames.
//!
//! A connection begins on TCP. If both sides can, it changes to shared memory or RDMA while they
//! greet each other.
//!
//! | file | what |
//! | --- | --- |
//! | `budget` | the memory that peers make a server hold, and how connections share it |
//! | `greeting` | how a connection begins |
//! | `handshakes` | the connections that have not shown a known key yet |
//! | `offer` | whether it uses shared memory or RDMA |
//! | `greeting/local_socket` | how both sides change to shared memory |
//! | `greeting/queue_pairs` | how both sides change to RDMA |
//! | `link` | one connection: the queue of frames to write, who writes them, closing |
//! | `liveness` | tells a slow connection from a dead one |
//! | `writer` | writes frames to a socket, many in one system call |
//! | `reader` | reads frames from a socket, bounded in size and time |
//! | `client` | connecting, and sending requests |
//! | `calls` | calls that wait for replies, and their buffers |
//! | `connections` | the connections of a server, and which of them is closed when there are too many |
//! | `destinations` | the destinations of a request in the memory of its client |
//! | `answer` | the payload, the destinations and the reply of a request at a server |
//! | `server` | listening, admission of requests |
//! | `server/policy` | what a server does with its connections when the policy of the cluster changes |

use std::{io, sync::Arc, time::Duration};

use common::env::{Env, LineDecision, LineLimit};

use crate::{
    cluster_mark::ClusterMark,
    config::NetConfig,
    frame::FrameError,
    metrics,
    protection::Protection,
    transport::{
        MemoryError,
        rdma::{Rdma, RdmaError},
    },
};

mod answer;
mod budget;
mod calls;
mod client;
mod connections;
mod destinations;
mod greeting;
mod handshakes;
mod link;
mod liveness;
mod offer;
mod push;
mod reader;
mod server;
mod writer;

pub(crate) use client::{Begun, connect};
pub(crate) use server::listen;

/// Warnings about connections: one line a second, however many peers fail.
static CONNECTION_LINES: LineLimit = LineLimit::new(1, Duration::from_secs(1));

/// What every part of a connection needs.
#[derive(Clone)]
pub(crate) struct Context {
    pub(crate) env: Env,
    pub(crate) config: Arc<NetConfig>,
    /// The cards of this process, if it uses RDMA.
    pub(crate) rdma: Option<Rdma>,
    pub(crate) cluster: ClusterMark,
    /// `None` in a cluster that everyone can use who reaches it.
    pub(crate) protection: Option<Protection>,
    /// At a client: the connection is for names (`Endpoint::for_names`).
    pub(crate) needs_encryption: bool,
}

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CloseReason {
    #[error("the peer closed the connection")]
    PeerClosed,
    #[error("the peer closed the connection in the middle of a frame")]
    Cut,
    #[error("{0}")]
    Frame(#[from] FrameError),
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("the peer sent no Hello within {ms} ms")]
    Handshake { ms: u64 },
    #[error("the peer sent nothing in the middle of a frame for {ms} ms")]
    ReadStalled { ms: u64 },
    #[error("the peer read nothing for {ms} ms")]
    WriteStalled { ms: u64 },
    #[error("a frame of the peer was not complete after {ms} ms")]
    Slow { ms: u64 },
    #[error(
        "the peer held memory that others waited for, and transferred nearly nothing for {} ms or more",
        budget::PATIENCE.as_millis()
    )]
    HeldUp,
    #[error("the connection makes no progress")]
    Dead,
    #[error("it was idle, and the server needed it for another peer")]
    Idle,
    #[error(
        "it had not shown a known key yet, and too many other connections were waiting to do so"
    )]
    Crowded,
    #[error(
        "the peer speaks protocol versions {min} to {max}, this release {} to {}",
        crate::frame::VERSION_MIN,
        crate::frame::VERSION_MAX
    )]
    Version { min: u16, max: u16 },
    #[error("it belongs to another cluster, which uses the same address now or has used it before")]
    OtherCluster,
    #[error("{what}")]
    NoKey { what: &'static str },
    #[error("TLS: {0}")]
    Tls(#[from] rustls::Error),
    #[error("its key is not on the list any more")]
    Removed,
    #[error("{0}")]
    Memory(#[from] MemoryError),
    #[error("no shared memory with the server: {reason}")]
    NotShared { reason: String },
    #[error("no RDMA with the server: {0}")]
    NoRdma(#[from] RdmaError),
    #[error("the peer refused: {reason}")]
    Refused { reason: String },
    #[error("closed on this side")]
    Local,
}

impl CloseReason {
    /// The reason in metrics.
    fn label(&self) -> &'static str {
        match self {
            Self::PeerClosed => "peer_closed",
            Self::Cut => "cut",
            Self::Frame(_) => "malformed",
            Self::Io(error) if error.kind() == io::ErrorKind::ConnectionReset => "peer_closed",
            Self::Io(_) => "io",
            Self::Handshake { .. } => "handshake_timeout",
            Self::ReadStalled { .. } => "read_stalled",
            Self::WriteStalled { .. } => "write_stalled",
            Self::Slow { .. } => "slow",
            Self::HeldUp => "held_up",
            Self::Dead => "dead",
            Self::Idle => "idle",
            Self::Crowded => "crowded",
            Self::Version { .. } => "version",
            Self::OtherCluster => "other_cluster",
            Self::NoKey { .. } => "no_key",
            Self::Tls(_) => "tls",
            Self::Removed => "removed",
            Self::Memory(_) => "memory",
            Self::NotShared { .. } => "not_shared",
            Self::NoRdma(_) => "no_rdma",
            Self::Refused { .. } => "refused",
            Self::Local => "local",
        }
    }

    /// Whether it is logged as a warning.
    fn is_suspicious(&self) -> bool {
        match self {
            Self::PeerClosed | Self::Local | Self::Refused { .. } => false,
            // A key that is not accepted.
            Self::Io(error) => error.kind() == io::ErrorKind::PermissionDenied,
            Self::Cut
            | Self::Frame(_)
            | Self::Handshake { .. }
            | Self::ReadStalled { .. }
            | Self::WriteStalled { .. }
            | Self::Slow { .. }
            | Self::HeldUp
            | Self::Dead
            | Self::Idle
            | Self::Crowded
            | Self::NoKey { .. }
            | Self::Tls(_)
            | Self::Removed
            | Self::Memory(_)
            | Self::NotShared { .. }
            | Self::NoRdma(_)
            | Self::Version { .. }
            | Self::OtherCluster => true,
        }
    }
}

/// Counts and logs the end of a connection.
fn record_close(env: &Env, peer: &str, reason: &CloseReason) {
    metrics::closed(reason.label());
    if !reason.is_suspicious() {
        tracing::debug!(peer, %reason, "connection closed");
    } else if let LineDecision::Log { left_out } = CONNECTION_LINES.admit(env.now()) {
        tracing::warn!(peer, %reason, left_out, "connection closed");
    }
}

#[cfg(test)]
mod tests;
