//! What a connection does for the layers above it: `Connection` (the client side of a call),
//! `BulkAccess` (the server side of its buffers), `ReplyTo`. Connections between processes send
//! frames (`framed`). `mem` replaces them within a process, for tests and simulations.
//!
//! Contract of `Connection::call`: its reply comes by the deadline. The call may be dropped at any
//! time. After that, nothing writes to the buffers of the call, except a reader that is just
//! filling one of them and therefore owns it. A destination is returned with the reply only when
//! nothing can write to it any more. A server that accesses buffers directly may do so until it
//! replies, and until then the transport holds them. Contract of `ReplyTo` and of
//! `BulkAccess::send_results`: what they send arrives after the data of every push that has
//! returned before.

use std::{io, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use common::{
    buf::{BufPool, ForeignBuf, ProgramBuf, RegisteredBuf, SharedBuf, ShutOut},
    env::{Instant, Task},
    shutdown::Shutdown,
    trace::TraceId,
};
use tokio::sync::mpsc;
use types::{
    rpc::Service,
    status::{Status, StatusCode},
};

use self::mem::MemNetwork;
use crate::{
    buf::{Bulk, Next, Push},
    cluster_mark::ClusterMark,
    config::NetConfig,
    frame::Position,
    protection::{Identified, Protection},
    soon::Soon,
    transport::{PushPermit, rdma::Rdma},
};

pub(crate) mod framed;
pub(crate) mod mem;

/// Which transports an endpoint has; tcp always.
#[derive(Clone, Debug, Default)]
pub struct Transports {
    /// For addresses `mem://name`.
    pub mem: Option<MemNetwork>,
    /// Whether a server on this host gets direct access to the buffers of calls.
    pub shared_memory: bool,
    /// Whether connections use RDMA when both sides have it.
    pub rdma: Option<Rdma>,
    /// How the process proves who it is. `None` in a cluster that everyone can use who reaches it.
    pub protection: Option<Protection>,
    /// At a server: the threads for the connections that clients use for the reads of rings
    /// (protocol BA5).
    pub threads: Option<common::env::IoThreads>,
    /// The cluster that the process belongs to.
    pub(crate) cluster: ClusterMark,
    /// Whether its connections stay in TLS also in a trusted network.
    pub(crate) needs_encryption: bool,
}

impl Transports {
    /// The same transports, with a key.
    #[must_use]
    pub fn protected(self, protection: Option<Protection>) -> Self {
        Self { protection, ..self }
    }

    /// Only tcp.
    pub fn tcp() -> Self {
        Self::default()
    }

    /// The fastest transport for each server: shared memory within this host, RDMA where both sides
    /// have it, or else tcp.
    pub fn automatic() -> Self {
        Self {
            rdma: Some(Rdma::between_hosts()),
            ..Self::shm()
        }
    }

    /// RDMA where both sides have it, also within this host, or else tcp.
    pub fn rdma() -> Self {
        Self {
            rdma: Some(Rdma::everywhere()),
            ..Self::default()
        }
    }

    /// For a server: RDMA with other hosts where both sides have it, or else tcp.
    pub fn for_servers() -> Self {
        Self {
            rdma: Some(Rdma::between_hosts()),
            ..Self::default()
        }
    }

    /// tcp, and shared memory with servers of this host.
    pub fn shm() -> Self {
        Self {
            shared_memory: true,
            ..Self::default()
        }
    }

    /// tcp, and a network inside the process.
    pub fn with_mem(network: MemNetwork) -> Self {
        Self {
            mem: Some(network),
            ..Self::default()
        }
    }

    /// A pool for an endpoint with these transports, which keeps at most `idle_bytes_max` bytes of
    /// unused memory.
    pub fn buffers(&self, idle_bytes_max: usize) -> BufPool {
        if self.shared_memory {
            BufPool::shared(idle_bytes_max)
        } else {
            BufPool::new(idle_bytes_max)
        }
    }
}

/// Why an endpoint does not serve.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// Another process listens at the address.
    #[error(
        "address {address} is already in use; another process listens there, choose another with `listen`"
    )]
    AddressInUse {
        /// The address.
        address: String,
    },
    /// The system refused the address.
    #[error("cannot listen on {address}: {source}")]
    Listen {
        /// The address.
        address: String,
        /// The error of the system.
        source: io::Error,
    },
    /// This process has no transport for the address.
    #[error("cannot listen on {address}: this process has no such transport")]
    NoTransport {
        /// The address.
        address: String,
    },
}

/// A running server. It continues to serve after this value is dropped, until its shutdown signal.
#[derive(Debug)]
pub struct Server {
    address: String,
    kill: Shutdown,
    task: Task<()>,
}

impl Server {
    pub(crate) fn new(address: String, kill: Shutdown, task: Task<()>) -> Self {
        Self {
            address,
            kill,
            task,
        }
    }

    /// The address in use, with the port that was chosen for port 0.
    pub fn address(&self) -> String {
        self.address.clone()
    }

    /// Waits until the server has ended: after its shutdown signal, when all requests under way are
    /// answered or the drain time is over.
    pub async fn join(self) {
        // A server task that panicked has ended as well; the panic hook has logged it.
        let _ended = self.task.join().await;
    }

    /// Ends the server at once: connections break and replies are lost. For tests of what callers
    /// see after a crash.
    pub async fn kill(self) {
        self.kill.trigger();
        self.join().await;
    }
}

/// Takes a request from a transport: starts its handler and returns at once.
pub(crate) type Accept = Arc<dyn Fn(Arrived) + Send + Sync>;

/// The method that checks a path. It has a short limit too.
pub(crate) const CHECK_PATH: u16 = 104;

/// A request as transports carry it.
pub(crate) struct Outgoing {
    /// The method's name in logs.
    pub(crate) name: &'static str,
    pub(crate) service: u16,
    pub(crate) method: u16,
    pub(crate) method_version: u16,
    pub(crate) deadline: Instant,
    /// The request that this call is part of; `None` when it is not traced.
    pub(crate) trace: Option<TraceId>,
    /// The caller, then the request.
    pub(crate) body: Vec<u8>,
    pub(crate) bulk: Bulk,
    /// The only source or all destinations, if they are in the memory of a program. `bulk` has no
    /// buffer then.
    pub(crate) program: Vec<OfProgram>,
    /// Takes the results that come before the reply. Its capacity is the number of parts of the
    /// request.
    pub(crate) results: Option<mpsc::Sender<RawResults>>,
}

impl Outgoing {
    /// Whether the call fails when its connection makes no progress (protocol GR1). Calls to
    /// managers have short limits instead: in an overload, new connections would add to their load.
    pub(crate) fn is_watched(&self) -> bool {
        !matches!(
            Service::from_number(self.service),
            Some(Service::Mgmtd | Service::Raft)
        ) && (self.service, self.method) != (Service::Test as u16, CHECK_PATH)
    }
}

/// A buffer of a call in the memory of a program (protocol ZC2, ZC6).
pub(crate) struct OfProgram {
    pub(crate) buf: ProgramBuf,
    /// Otherwise it is a destination.
    pub(crate) is_source: bool,
    pub(crate) route: Route,
}

/// How bytes travel between a server and the memory of a program.
pub(crate) enum Route {
    /// In frames, which are sent from there or received there.
    Frames,
    /// The server accesses this position, until it is shut out.
    Direct(Position, ShutOut),
}

/// Results of some parts of a request whose other parts still run.
pub(crate) struct RawResults {
    pub(crate) body: Bytes,
    /// The destinations that belong to the caller again, by their position in the call.
    pub(crate) destinations: Vec<(usize, RegisteredBuf)>,
}

/// The result of a call, before it is decoded.
pub(crate) struct RawReply {
    pub(crate) result: Result<Bytes, Status>,
    /// In the order of the call. `None` stands for a destination that came with earlier results, or
    /// that the transport still holds.
    pub(crate) destinations: Vec<Option<RegisteredBuf>>,
}

impl RawReply {
    /// The result with all destinations, or with none when one is missing.
    pub(crate) fn whole(self) -> (Result<Bytes, Status>, Vec<RegisteredBuf>) {
        let destinations: Option<Vec<_>> = self.destinations.into_iter().collect();
        (self.result, destinations.unwrap_or_default())
    }

    /// The reply to a call that was not sent.
    pub(crate) fn unsent(status: Status, destinations: Vec<RegisteredBuf>) -> Self {
        Self {
            result: Err(status),
            destinations: destinations.into_iter().map(Some).collect(),
        }
    }
}

/// A call that has begun. It may be dropped at any time.
pub(crate) enum Started<'a> {
    Framed(framed::Begun<'a>),
    Other(Soon<'a, RawReply>),
}

impl Started<'_> {
    /// Returns by the deadline. The reply has a destination only when nothing can write to it any
    /// more.
    pub(crate) async fn reply(&mut self) -> RawReply {
        match self {
            Self::Framed(begun) => begun.reply().await,
            Self::Other(reply) => reply.await,
        }
    }
}

/// The client side of a connection.
#[async_trait]
pub(crate) trait Connection: Send + Sync {
    /// Begins to send a request.
    fn call(&self, request: Outgoing) -> Started<'_>;
    /// How a call can use the memory of a program. `None` if it needs a buffer.
    async fn route(&self, program: &OfProgram) -> Option<Route>;
    /// Whether another connection may use a better transport. Calls use this one until there is
    /// another.
    fn is_replaceable(&self) -> bool {
        false
    }
    /// Whether it is not open only because its peer has been silent for a while. Calls can still
    /// succeed if that was an overload.
    fn is_given_up(&self) -> bool {
        false
    }
    /// Whether calls have been without any answer for a long time.
    fn is_silent(&self) -> bool {
        false
    }
    /// False once no new call can succeed. The pool opens another connection then.
    fn is_open(&self) -> bool;
    /// The name of the transport: tcp, shm, rdma or mem.
    fn transport(&self) -> &'static str;
}

/// The server's access to the buffers of a request.
#[async_trait]
pub(crate) trait BulkAccess: Send + Sync {
    fn destination_length(&self, index: usize) -> Option<usize>;
    fn source(&self, index: usize) -> Option<&SharedBuf>;
    /// Waits until this many bytes may be sent to the client, at most until the request's deadline.
    fn permit_push(&self, bytes: usize) -> Soon<'_, Result<PushPermit, Status>>;
    /// The caller has checked indices and ranges, and that there is at least one push.
    fn push(
        &self,
        pushes: Vec<Push>,
        push_permit: PushPermit,
        next: Next,
    ) -> Soon<'_, Result<(), Status>>;
    /// False if `lend` returns `None` for all destinations.
    fn may_lend(&self) -> bool {
        false
    }
    /// A part of a destination into which a device can write directly; `None` when the transport
    /// cannot do that. The caller has checked index and range.
    fn lend(&self, _index: usize, _offset: usize, _length: usize) -> Option<ForeignBuf> {
        None
    }
    /// Sends results before the reply, and gives destinations back. The caller has checked that the
    /// client takes results, and the indices.
    async fn send_results(&self, body: Vec<u8>, destinations: &[usize]) -> Result<(), Status>;
}

/// Sends the reply of a request.
pub(crate) trait ReplyTo: Send {
    fn reply(&mut self, result: Result<Vec<u8>, Status>) -> Soon<'_, ()>;
    /// Ends a request whose caller no longer waits. The transport may still hold its buffers.
    fn end(&mut self) -> Soon<'_, ()>;
}

/// A request as a transport hands it to the server.
pub(crate) struct Arrived {
    pub(crate) service: u16,
    pub(crate) method: u16,
    pub(crate) method_version: u16,
    pub(crate) deadline: Instant,
    pub(crate) trace: Option<TraceId>,
    /// When its first byte was read, and when it was admitted.
    pub(crate) arrived: Instant,
    pub(crate) admitted: Instant,
    pub(crate) peer: Arc<str>,
    /// Who has sent it, if the server is protected.
    pub(crate) identified: Option<Arc<Identified>>,
    pub(crate) body: Bytes,
    pub(crate) bulk: Box<dyn BulkAccess>,
    /// Whether the client takes results before the reply.
    pub(crate) in_parts: bool,
    pub(crate) reply_to: Box<dyn ReplyTo>,
    /// The permits that bound the requests under way; given back when the request is dropped.
    pub(crate) admission: Box<dyn Send + Sync>,
}

pub(crate) fn unreachable(message: impl Into<String>) -> Status {
    Status::new(StatusCode::Unreachable, message)
}

/// Replaces a reply that exceeds the limits of the peers.
pub(crate) fn check_reply(
    config: &NetConfig,
    result: Result<Vec<u8>, Status>,
) -> Result<Vec<u8>, Status> {
    let max = config.body_bytes_max as usize;
    match result {
        Ok(body) if body.len() > max => {
            let message = format!("a reply of {} bytes, at most {max} are allowed", body.len());
            Err(Status::new(StatusCode::Internal, message))
        }
        Err(mut status) if status.message.len() > MESSAGE_BYTES_MAX => {
            let cut = (0..=MESSAGE_BYTES_MAX)
                .rev()
                .find(|at| status.message.is_char_boundary(*at));
            status.message.truncate(cut.unwrap_or(0));
            Err(status)
        }
        other => other,
    }
}

/// A longer message of a status is cut.
const MESSAGE_BYTES_MAX: usize = 4096;
