//! The serving side of connections: listening and the admission of requests.
//!
//! Admission control bounds what a peer can make a server hold: requests on its connection, payload
//! and replies of all connections (`budget`), and the connections themselves (`connections`). The
//! server reads no further requests from a connection at its limit. A request waits for payload
//! memory at most `admission_ms_max`. Then the server skips its payload and answers Overloaded.
//! Otherwise servers that forward to each other could wait for each other's memory until their
//! deadlines. Small requests do not wait. Each key has memory of its own for them, and gets
//! Overloaded beyond it.
//!
//! Shutdown: 1. the port is closed; 2. every peer gets a Goodbye and nothing more is read from
//! it; 3. requests under way are answered, for at most `drain_ms_max`; 4. connections close.

use std::{
    io,
    net::SocketAddr,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use common::{
    buf::{BUF_ALIGN, BufPool, SharedBuf},
    env::{Instant, IoThreads, LineDecision, Traffic},
    shutdown::{Shutdown, ShutdownSignal},
    sync::{Permit, Semaphore},
    trace::TraceId,
};
use futures::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use tokio::{
    net::TcpListener,
    sync::{Notify, oneshot, watch},
};
use types::status::{Status, StatusCode};

use super::{
    CONNECTION_LINES, CloseReason, Context,
    answer::{FramedBulk, FramedReply},
    budget::Reserved,
    connections::{Capacity, Connections, Owner, Peer},
    destinations::Destinations,
    greeting::{self, Greeted, Introduced, goodbye},
    handshakes::Handshakes,
    link::Link,
    liveness,
    reader::FrameReader,
    record_close,
    writer::OutFrame,
};
use crate::{
    buf::RemoteBuf,
    cluster_mark,
    connection::{Accept, Arrived, ReplyTo as _, ServeError, Server},
    frame::{
        BulkTable, FLAG_DESTINATIONS_IN_MEMORY, FLAG_IN_PARTS, FLAG_JOINS_PUSHES,
        FLAG_SOURCES_IN_MEMORY, FrameError, Header, Hello, Kind, Lane,
    },
    metrics,
    protection::List,
    transport::{MemoryError, Sources, shm::PeerMemories},
};

mod policy;

/// Requests up to this size need no payload memory.
const SMALL_REQUEST: u64 = 64 << 10;
/// About what the task of a request takes in addition to its content.
const REQUEST_OVERHEAD: u64 = 4 << 10;

/// A frame must arrive within `stall_ms_max` and the time that its payload takes at this rate.
const PAYLOAD_BYTES_PER_MS: u64 = 1 << 10;

/// The longest deadline of a request, whatever its caller says.
const REQUEST_MS_MAX: u32 = 10 * 60 * 1000;

/// How long an idle connection that is being closed still takes requests, which its peer sent
/// before it got the Goodbye.
const GOODBYE_PERIOD: Duration = Duration::from_secs(1);

/// How long the connection of an invitation lasts. It is not closed when the key leaves the list.
const INVITATION_PERIOD: Duration = Duration::from_secs(10);

/// The pause after a failed accept, which usually fails because the process has no descriptor left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The most connections that the kernel keeps until they are accepted. A client that finds no space
/// there loses a second.
const BACKLOG: i32 = 4096;

/// Listens at `host:port`.
///
/// # Errors
/// See `ServeError`.
pub(crate) async fn listen(
    context: Context,
    host: &str,
    buffers: BufPool,
    threads: Option<IoThreads>,
    accept: Accept,
    shutdown: ShutdownSignal,
) -> Result<Server, ServeError> {
    let address = host.to_owned();
    let listener = TcpListener::bind(host).await;
    let bound = listener.and_then(|listener| {
        rustix::net::listen(&listener, BACKLOG)?;
        Ok((listener.local_addr()?, listener))
    });
    let (address, listener) = match bound {
        Ok((local, listener)) => (with_key(&local.to_string(), &context), listener),
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            return Err(ServeError::AddressInUse { address });
        }
        Err(source) => return Err(ServeError::Listen { address, source }),
    };
    let kill = Shutdown::new();
    let server = Arc::new(FrameServer {
        buffers,
        threads,
        accept,
        connections: Arc::new(Connections::new(&context)),
        memories: PeerMemories::default(),
        context: context.clone(),
    });
    let keep = kill.clone();
    let task = context.env.spawn("server", async move {
        // The signal fires when its last sender is gone, and a `Server` may be dropped.
        let killed = keep.signal();
        tokio::select! {
            biased;
            () = server.follow_policy() => {}
            () = accept_until(&server, listener, shutdown, killed.clone()) => {}
        }
        server.stop(killed).await;
    });
    Ok(Server::new(address, kill, task))
}

/// The address at which clients find this server.
fn with_key(host: &str, context: &Context) -> String {
    match &context.protection {
        Some(protection) => protection.address(host),
        None => host.to_owned(),
    }
}

struct FrameServer {
    context: Context,
    buffers: BufPool,
    threads: Option<IoThreads>,
    accept: Accept,
    connections: Arc<Connections>,
    /// What clients of this host have passed.
    memories: PeerMemories,
}

async fn accept_until(
    server: &Arc<FrameServer>,
    listener: TcpListener,
    mut shutdown: ShutdownSignal,
    mut killed: ShutdownSignal,
) {
    let protection = server.context.protection.clone();
    let mut list = protection.map(|protection| protection.subscribe());
    let handshakes = Handshakes::new(&server.context);
    let mut unknown = FuturesUnordered::new();
    loop {
        let accepted = tokio::select! {
            // Connections that have to be closed are closed before more are accepted.
            biased;
            principals = next_list(&mut list) => {
                server.connections.close_removed(&principals);
                continue;
            }
            () = shutdown.wait() => return,
            () = killed.wait() => return,
            Some(ended) = unknown.next() => {
                if let Some((introduced, peer)) = ended {
                    server.start(introduced, peer);
                }
                continue;
            }
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, peer)) => unknown.push(handshakes.introduce(stream, peer)),
            Err(error) => {
                let now = server.context.env.now();
                if let LineDecision::Log { left_out } = CONNECTION_LINES.admit(now) {
                    tracing::warn!(%error, left_out, "cannot accept a connection");
                }
                // Usually this process has no descriptor left, and closing a connection frees one.
                let chosen = {
                    let mut entries = server.connections.entries.lock();
                    server.connections.choose_to_close(&mut entries)
                };
                if let Some(id) = chosen {
                    server.close_for_another(id);
                }
                server.context.env.sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Waits for a new list of those who may connect.
async fn next_list(list: &mut Option<watch::Receiver<Arc<List>>>) -> Arc<List> {
    if let Some(list) = list
        && list.changed().await.is_ok()
    {
        return list.borrow_and_update().clone();
    }
    std::future::pending().await
}

impl FrameServer {
    /// Starts to serve a connection, unless there are too many and none of them can be closed.
    fn start(self: &Arc<Self>, introduced: Introduced, address: SocketAddr) {
        let client = introduced.identified.as_ref();
        let owner = client.map_or(Owner::Address(address.ip()), |client| {
            Owner::Key(client.key)
        });
        let peer: Arc<str> = address.to_string().into();
        let mut entries = self.connections.entries.lock();
        let capacity = self.connections.capacity(&mut entries);
        if matches!(capacity, Capacity::None) {
            let max = u64::from(self.context.config.connections_max);
            let reason = FrameError::TooLarge {
                what: "a number of connections",
                found: max + 1,
                max,
            };
            record_close(&self.context.env, &peer, &reason.into());
            return;
        }
        let id = self.connections.next_id();
        let server = self.clone();
        let task = self.context.env.spawn("server-connection", async move {
            metrics::connection_opened();
            Open(server, id).serve(introduced, peer).await;
        });
        entries.insert(id, self.connections.entry(task, owner));
        drop(entries);
        if let Capacity::InPlaceOf(other) = capacity {
            self.close_for_another(other);
        }
    }

    /// Closes a connection to make room for another one. A peer that has sent requests gets a
    /// Goodbye first, and the requests that it sends until it has read that are answered, so that
    /// none is lost.
    fn close_for_another(self: &Arc<Self>, id: u64) {
        let Some(peer) = self
            .peer(id)
            .filter(|peer| peer.asked.load(Ordering::Relaxed) > 0)
        else {
            self.connections.end(id, &CloseReason::Idle);
            return;
        };
        let why = "the connection was idle, and the server needs it for another peer";
        let limit = Duration::from_millis(self.context.config.drain_ms_max);
        self.retire(peer, why, CloseReason::Idle, limit);
    }

    /// Sends a Goodbye, and closes the connection when its requests are answered, or after `limit`.
    fn retire(
        self: &Arc<Self>,
        peer: Arc<Peer>,
        why: &'static str,
        reason: CloseReason,
        limit: Duration,
    ) {
        let server = self.clone();
        let closing = async move {
            let (header, body) = goodbye(why);
            peer.link
                .try_send(OutFrame::new(&header, body.into(), Vec::new()));
            server.context.env.sleep(GOODBYE_PERIOD).await;
            server.end_reader(peer.id);
            let drained = server.context.env.timeout(limit, server.drain(&peer));
            if drained.await.is_err() {
                tracing::debug!(peer = %peer.link.peer, "a connection was closed while it had requests under way");
            }
            peer.link.close(&reason);
        };
        drop(self.context.env.spawn("server-close", closing));
    }

    fn peer(&self, id: u64) -> Option<Arc<Peer>> {
        self.connections.entries.lock().get(&id)?.peer.clone()
    }

    /// Runs a step of a handshake that has begun at `began`.
    async fn in_time<T>(
        &self,
        began: Instant,
        step: impl Future<Output = Result<T, CloseReason>>,
    ) -> Result<T, CloseReason> {
        let ms = self.context.config.handshake_ms_max;
        let ended = self
            .context
            .env
            .timeout_at(began + Duration::from_millis(ms), step);
        ended.await.unwrap_or(Err(CloseReason::Handshake { ms }))
    }

    /// Serves a connection from the Hello of its client to its end.
    async fn run(
        self: &Arc<Self>,
        id: u64,
        introduced: Introduced,
        hello: Hello,
        began: Instant,
        peer: Arc<str>,
    ) {
        let greeting = greeting::greet_client(&self.context, &self.memories, introduced, hello);
        let greeted = self.in_time(began, greeting).await;
        let Greeted {
            mut reader,
            socket,
            hello,
            memory,
            identified,
            key,
            encryption,
        } = match greeted {
            Ok(greeted) => greeted,
            Err(reason) => {
                record_close(&self.context.env, &peer, &reason);
                return;
            }
        };
        let replies = self.connections.replies.enter(id);
        let progress = replies.progress.clone();
        let link = Link::new(&self.context, peer, socket, progress);
        let outstanding = self.context.config.outstanding_max;
        let peer = Arc::new(Peer {
            id,
            link,
            cluster: hello.cluster,
            small: identified
                .as_ref()
                .map(|client| self.connections.small_memory(client.key)),
            identified: identified.map(Arc::new),
            key,
            encryption,
            memory,
            outstanding: Arc::new(Semaphore::new(outstanding)),
            outstanding_max: outstanding,
            watched: Notify::new(),
            asked: AtomicU64::new(0),
            payload: self.connections.payload.enter(id),
            replies,
        });
        reader.progress = peer.payload.progress.clone();
        let (server, writing) = (self.clone(), peer.clone());
        let stall = self.context.config.stall();
        peer.link
            .adopt(self.context.env.spawn_here("server-writer", async move {
                let reason = writing.link.write_frames(stall).await;
                writing.link.close(&reason);
                server.end_reader(id);
            }));
        peer.link.adopt(
            self.context
                .env
                .spawn_here("server-liveness", liveness::report(peer.clone())),
        );
        if self.enter(&peer) {
            let reason = self.read_requests(&peer, &mut reader).await;
            peer.link.close(&reason);
        }
    }

    /// Adds a peer to the entry of its connection. Returns whether its requests may be read;
    /// otherwise it is closed.
    fn enter(self: &Arc<Self>, peer: &Arc<Peer>) -> bool {
        let is_wanted = match self.connections.entries.lock().get_mut(&peer.id) {
            Some(entry) => {
                entry.peer = Some(peer.clone());
                true
            }
            None => false,
        };
        if !is_wanted {
            // It was closed for another connection during the handshake.
            peer.link.close(&CloseReason::Idle);
            return false;
        }
        // From now on, `close_removed` finds it. The list may have changed before.
        let protection = self.context.protection.as_ref();
        if protection.is_some_and(|protection| !peer.is_listed(&protection.subscribe().borrow())) {
            peer.link.close(&CloseReason::Removed);
            return false;
        }
        self.check_policy(peer)
    }

    /// Ends the task that reads from a connection.
    fn end_reader(&self, id: u64) {
        if let Some(entry) = self.connections.entries.lock().get(&id) {
            entry.task.abort();
        }
    }

    async fn read_requests(
        self: &Arc<Self>,
        peer: &Arc<Peer>,
        reader: &mut FrameReader,
    ) -> CloseReason {
        let reading = async {
            loop {
                if let Err(reason) = self.read_request(peer, reader).await {
                    return reason;
                }
            }
        };
        let client = peer.identified.as_ref();
        if client.is_some_and(|client| client.principal.invited) {
            let ended = self.context.env.timeout(INVITATION_PERIOD, reading).await;
            return ended.unwrap_or(CloseReason::Local);
        }
        reading.await
    }

    async fn read_request(
        self: &Arc<Self>,
        peer: &Arc<Peer>,
        reader: &mut FrameReader,
    ) -> Result<(), CloseReason> {
        let header = reader.header().await?;
        // This server may have learned its cluster after the client connected.
        if cluster_mark::differ(peer.cluster, self.context.cluster.get()) {
            return Err(CloseReason::OtherCluster);
        }
        if header.kind != Kind::Request {
            let what = "a frame that only servers send";
            return Err(FrameError::Inconsistent { what }.into());
        }
        let arrived = self.context.env.now();
        let deadline_ms = header.deadline_ms.min(REQUEST_MS_MAX);
        let deadline = arrived + Duration::from_millis(deadline_ms.into());
        self.connections.note_request(peer, &header);
        let is_crowded = peer.outstanding.available() == 0;
        let outstanding = Permit::take(peer.outstanding.clone(), 1).await;
        let mut reply_to = Box::new(FramedReply {
            peer: peer.clone(),
            config: self.context.config.clone(),
            request_id: header.request_id,
            in_memory: None,
            small: None,
            _outstanding: outstanding.ok_or(CloseReason::Local)?,
        });
        let reserved = self.admit(&mut reply_to, &header).await;
        let has_waited = !matches!(reserved, Some(None)) || is_crowded;
        let admitted = if has_waited {
            self.context.env.now()
        } else {
            arrived
        };
        let ms = self.context.config.stall_ms_max + header.payload_length / PAYLOAD_BYTES_PER_MS;
        let receiving = pin!(self.receive(&header, peer, reader, reserved.is_some()));
        let limit = admitted + Duration::from_millis(ms);
        let received = match self.context.env.timeout_at(limit, receiving).await {
            Ok(received) => received?,
            Err(_) => return Err(CloseReason::Slow { ms }),
        };
        let (Some(mut memory), Some(mut received)) = (reserved, received) else {
            let message = "too much payload is under way in this server";
            let status = Status::new(StatusCode::Overloaded, message).refused();
            reply_to.reply(Err(status)).await;
            return Ok(());
        };
        if let Some(reserved) = &mut memory {
            peer.payload.progress.end();
            reserved.arrived();
        }
        reply_to.in_memory = received.in_memory.clone();
        let admitted = Admitted {
            header,
            peer: peer.clone(),
            arrived,
            admitted,
            deadline,
            reply_to,
            memory,
        };
        let Some(remote) = received.remote.take() else {
            self.run_request(admitted, received);
            return Ok(());
        };
        // Meanwhile, this connection receives the next request.
        let reading = self.clone().read_sources(admitted, received, remote, ms);
        drop(self.context.env.spawn("server-sources", reading));
        Ok(())
    }

    /// Runs a request when a device has read its sources, for which it has `ms` milliseconds.
    async fn read_sources(
        self: Arc<Self>,
        admitted: Admitted,
        mut received: Received,
        remote: RemoteSources,
        ms: u64,
    ) {
        let limit = Duration::from_millis(ms);
        let reason = match self.context.env.timeout(limit, remote).await {
            Ok(Ok(sources)) => {
                received.sources = sources;
                self.run_request(admitted, received);
                return;
            }
            Ok(Err(error)) => error.into(),
            Err(_) => CloseReason::Slow { ms },
        };
        admitted.peer.link.close(&reason);
    }

    fn run_request(&self, admitted: Admitted, received: Received) {
        let Admitted {
            header,
            peer,
            deadline,
            ..
        } = admitted;
        let (name, identified) = (peer.link.peer.clone(), peer.identified.clone());
        let bulk = FramedBulk {
            connections: self.connections.clone(),
            joins_pushes: header.flags & FLAG_JOINS_PUSHES != 0,
            peer,
            request_id: header.request_id,
            deadline,
            sources: received.sources,
            destinations: received.destinations,
            in_memory: received.in_memory,
        };
        (self.accept)(Arrived {
            service: header.service,
            method: header.method,
            method_version: header.method_version,
            deadline,
            trace: TraceId::from_number(header.trace),
            arrived: admitted.arrived,
            admitted: admitted.admitted,
            peer: name,
            identified,
            body: received.body,
            bulk: Box::new(bulk),
            in_parts: header.flags & FLAG_IN_PARTS != 0,
            reply_to: admitted.reply_to,
            admission: match admitted.memory {
                Some(memory) => Box::new(memory),
                None => Box::new(()),
            },
        });
    }

    /// Reads the rest of a request's frame, or skips it when the request was not admitted.
    async fn receive(
        &self,
        header: &Header,
        peer: &Peer,
        reader: &mut FrameReader,
        admitted: bool,
    ) -> Result<Option<Received>, CloseReason> {
        let are_in_memory = header.flags & FLAG_SOURCES_IN_MEMORY != 0;
        if !admitted {
            let body_and_table = header.body_and_table_length() as u64;
            let payload = if are_in_memory {
                0
            } else {
                header.payload_length
            };
            reader.skip(body_and_table + payload).await?;
            return Ok(None);
        }
        let bytes = reader.bytes(header.body_and_table_length()).await?;
        let (body, table) = BulkTable::split(header, bytes)?;
        let mut sources = Vec::with_capacity(table.sources.len());
        let mut remote: Option<RemoteSources> = None;
        if are_in_memory {
            let memory = peer.memory.as_ref().ok_or(MemoryError::NotPassed)?;
            let moved = |bytes| reader.progress.moved(bytes);
            match memory.read(&table.sources, &self.buffers, &moved).await? {
                Sources::Read(read) => sources = read,
                Sources::Reading(reading) => remote = Some(reading),
            }
        } else {
            for source in &table.sources {
                let mut buf = self.buffers.allocate(source.length() as usize);
                reader.fill(&mut buf).await?;
                sources.push(buf.freeze());
            }
        }
        let is_written = header.flags & FLAG_DESTINATIONS_IN_MEMORY != 0;
        let in_memory = if is_written {
            Some(Destinations::new(
                peer.memory.as_deref(),
                &table.destinations,
            )?)
        } else {
            None
        };
        Ok(Some(Received {
            body,
            sources,
            remote,
            destinations: table.destinations,
            in_memory: in_memory.map(Arc::new),
        }))
    }

    /// Reserves memory for the content of a request; `None` when there was none for too long. Small
    /// requests must not wait behind payload. They count against the memory of their key until they
    /// are answered.
    async fn admit(&self, reply_to: &mut FramedReply, header: &Header) -> Option<Option<Reserved>> {
        let peer = &reply_to.peer;
        let buffers = u64::from(header.source_count) * BUF_ALIGN as u64;
        let body_and_table = header.body_and_table_length() as u64;
        let bytes = body_and_table + header.payload_length.max(buffers);
        if bytes <= SMALL_REQUEST {
            let bytes = u32::try_from(bytes + REQUEST_OVERHEAD).ok()?;
            if let Some(small) = peer.small.clone() {
                reply_to.small = Some(Permit::try_take(small, bytes)?);
            }
            return Some(None);
        }
        let limit = Duration::from_millis(self.context.config.admission_ms_max);
        let until = self.context.env.now() + limit;
        let end = |id| self.connections.end(id, &CloseReason::HeldUp);
        let memory = &self.connections.payload;
        let reserved = memory.reserve(&peer.payload, bytes, until, end).await?;
        peer.payload.progress.begin();
        Some(Some(reserved))
    }

    /// Closes every connection, after a Goodbye and a bounded wait for its running requests, or at
    /// once when the server is killed.
    async fn stop(&self, mut killed: ShutdownSignal) {
        let peers: Vec<Arc<Peer>> = {
            let connections = self.connections.entries.lock();
            for entry in connections.values() {
                entry.task.abort();
            }
            connections
                .values()
                .filter_map(|entry| entry.peer.clone())
                .collect()
        };
        if !killed.is_triggered() {
            for peer in &peers {
                let (header, body) = goodbye("the server is stopping");
                peer.link
                    .try_send(OutFrame::new(&header, body.into(), Vec::new()));
            }
            let limit = Duration::from_millis(self.context.config.drain_ms_max);
            let drained = futures::future::join_all(peers.iter().map(|peer| self.drain(peer)));
            tokio::select! {
                done = self.context.env.timeout(limit, drained) => {
                    if done.is_err() {
                        tracing::warn!("requests under way did not end before the server stopped");
                    }
                }
                () = killed.wait() => {}
            }
        }
        for peer in &peers {
            peer.link.close(&CloseReason::Local);
        }
    }

    /// Waits until every request of a connection is answered and the kernel has the replies.
    async fn drain(&self, peer: &Peer) {
        let all = Permit::take(&*peer.outstanding, peer.outstanding_max).await;
        let (written, receiver) = oneshot::channel();
        let (header, body) = goodbye("the server has stopped");
        let frame = OutFrame::new(&header, body.into(), Vec::new()).on_written(written);
        if all.is_some() && peer.link.send(frame).await.is_ok() {
            // An error means that the writer is gone: nothing is left to wait for.
            let _gone = receiver.await.is_err();
        }
    }
}

/// Removes a connection from the list when its task ends, also when the task is aborted.
struct Open(Arc<FrameServer>, u64);

impl Open {
    /// Serves the connection, on an I/O thread if its client asks for that (protocol BA5).
    async fn serve(self, mut introduced: Introduced, peer: Arc<str>) {
        let began = self.0.context.env.now();
        let hello = match self.0.in_time(began, introduced.hello()).await {
            Ok(hello) => hello,
            Err(reason) => return record_close(&self.0.context.env, &peer, &reason),
        };
        let Some(threads) = self
            .0
            .threads
            .clone()
            .filter(|_| hello.lane == Lane::Thread)
        else {
            return self.0.run(self.1, introduced, hello, began, peer).await;
        };
        let moved = async move {
            let Self(server, id) = &self;
            match introduced.move_here(&server.context) {
                Ok(introduced) => server.run(*id, introduced, hello, began, peer).await,
                Err(reason) => record_close(&server.context.env, &peer, &reason),
            }
        };
        Box::pin(threads.run(Traffic::Reads, moved)).await;
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        metrics::connection_closed();
        self.0.connections.payload.leave(self.1);
        self.0.connections.replies.leave(self.1);
        self.0.connections.entries.lock().remove(&self.1);
    }
}

/// Returns the sources of a request when a device has read them.
type RemoteSources = BoxFuture<'static, Result<Vec<SharedBuf>, MemoryError>>;

/// A request that was admitted, and what it holds until its handler runs.
struct Admitted {
    header: Header,
    peer: Arc<Peer>,
    arrived: Instant,
    admitted: Instant,
    deadline: Instant,
    reply_to: Box<FramedReply>,
    memory: Option<Reserved>,
}

/// The content of a request.
struct Received {
    body: Bytes,
    sources: Vec<SharedBuf>,
    /// Returns the sources, if they are not here yet.
    remote: Option<RemoteSources>,
    destinations: Vec<RemoteBuf>,
    /// The destinations, if they lie in the client's memory.
    in_memory: Option<Arc<Destinations>>,
}
