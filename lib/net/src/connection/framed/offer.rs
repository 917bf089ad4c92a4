//! What a client offers to a server when it connects, so that the server can access its buffers
//! directly.
//!
//! Within a host this is shared memory, and between hosts RDMA. The connection uses TCP if the
//! server does not accept the offer, or if it does not work. Then the client tries again later,
//! with another connection.

use std::{io, sync::Arc};

use common::{
    buf::SharedMemory,
    env::{Instant, LineDecision},
};
use tokio::net::TcpStream;

use super::{CONNECTION_LINES, CloseReason, Context};
use crate::{
    frame::Lane,
    transport::rdma::{Candidate, Path},
};

pub(super) enum Offer {
    Nothing,
    Memory(Arc<SharedMemory>),
    Rdma(Candidate),
}

/// Logs why a connection within this host uses TCP.
pub(super) fn log_no_memory(context: &Context, reason: &str) {
    if let LineDecision::Log { left_out } = CONNECTION_LINES.admit(context.env.now()) {
        tracing::info!(reason, left_out, "no shared memory on this host; using TCP");
    }
}

/// Logs why a connection uses TCP although RDMA was offered.
pub(super) fn log_no_rdma(context: &Context, reason: &str) {
    if let LineDecision::Log { left_out } = CONNECTION_LINES.admit(context.env.now()) {
        tracing::warn!(reason, left_out, "no RDMA for a connection; using TCP");
    }
}

/// The IP addresses of a connection.
pub(super) fn path(stream: &TcpStream) -> Option<Path> {
    Some(Path {
        local: stream.local_addr().ok()?.ip(),
        peer: stream.peer_addr().ok()?.ip(),
    })
}

/// Whether the peer has an address of this host, in this network namespace.
pub(super) fn is_local(path: Path) -> bool {
    path.local == path.peer || path.local.is_loopback() && path.peer.is_loopback()
}

impl Offer {
    /// The offer for a server. If RDMA did not work with it the last time, also returns when to try
    /// again.
    pub(super) async fn choose(
        context: &Context,
        host: &str,
        lane: Lane,
        stream: &TcpStream,
        memory: Option<&Arc<SharedMemory>>,
    ) -> (Self, Option<Instant>) {
        let Some(path) = path(stream) else {
            return (Self::Nothing, None);
        };
        let is_local = is_local(path);
        let rdma = context.rdma.as_ref();
        let rdma = rdma.filter(|rdma| !is_local || rdma.is_used_within_host());
        match (rdma, memory) {
            (Some(rdma), _) => match rdma.next_candidate(&context.env, host, lane, path).await {
                Ok(candidate) => (candidate.map_or(Self::Nothing, Self::Rdma), None),
                Err(again_at) => (Self::Nothing, Some(again_at)),
            },
            (None, Some(memory)) if is_local => (Self::Memory(memory.clone()), None),
            (None, _) => (Self::Nothing, None),
        }
    }

    /// Whether connecting without the offer may work after this failure.
    pub(super) fn may_cause(&self, reason: &CloseReason) -> bool {
        match (self, reason) {
            (Self::Nothing, _)
            | (
                _,
                CloseReason::Version { .. }
                | CloseReason::Refused { .. }
                | CloseReason::NoKey { .. }
                | CloseReason::OtherCluster,
            ) => false,
            // A server of this host that does not answer has another reason for it.
            // The server does not accept the key of this process.
            (_, CloseReason::Io(error)) if error.kind() == io::ErrorKind::PermissionDenied => false,
            (Self::Memory(_), reason) => !matches!(reason, CloseReason::Handshake { .. }),
            (Self::Rdma(_), _) => true,
        }
    }

    /// Logs that the offer did not work.
    pub(super) fn log(&self, context: &Context, reason: &CloseReason) {
        match self {
            Self::Nothing => {}
            Self::Memory(_) => log_no_memory(context, &reason.to_string()),
            Self::Rdma(candidate) => {
                let reason = match reason {
                    CloseReason::Handshake { ms } => format!(
                        "no answer within {ms} ms; the network must pass packets of this length to UDP port 4791"
                    ),
                    reason => reason.to_string(),
                };
                log_no_rdma(context, &format!("{candidate}: {reason}"));
            }
        }
    }

    /// Notes whether the offer has failed. Returns when to make it again.
    pub(super) fn note(&self, context: &Context, host: &str, has_failed: bool) -> Option<Instant> {
        let rdma = context.rdma.as_ref()?;
        match self {
            Self::Rdma(_) if has_failed => Some(rdma.failed(&context.env, host)),
            Self::Rdma(_) => {
                rdma.succeeded(host);
                None
            }
            Self::Nothing | Self::Memory(_) => None,
        }
    }
}
