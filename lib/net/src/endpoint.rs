//! How a process uses the network: it calls other processes and serves their calls. A process has
//! one endpoint, which all its parts share.
//!
//! Addresses: `tcp://host:port`, `host:port` (the same), `host:port#KEY` for a server that must
//! have this public key, `mem://name`. Calls to a server on the same host use shared memory if the
//! endpoint's buffers lie in it (`Transports::buffers`), and calls to other hosts use RDMA if both
//! sides have it. `host:port+host:port#KEY` names a server with several paths.

mod multipath;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    pin::pin,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use common::{
    buf::{BufPool, ProgramBuf, RegisteredBuf},
    env::{Env, Instant, pin_with},
    shutdown::ShutdownSignal,
    sync::Mutex,
    trace::{self, Current, Subject},
};
use futures::future::BoxFuture;
use tokio::sync::mpsc;
use types::{
    access::{at_with_key_of, paths, without_key},
    codec::{self, DecodeError},
    envelope::{ReplyFields, RequestFields},
    id::{ClientId, ClusterId, InodeId, RequestId},
    rpc::{Caller, Rpc},
    status::{Detail, Status, StatusCode},
    stored_namespace,
    user::Identity,
};

use crate::{
    buf::Bulk,
    config::NetConfig,
    connection::{
        Connection, OfProgram, Outgoing, RawReply, RawResults, Route, ServeError, Server, Started,
        Transports,
        framed::{self, Context},
    },
    metrics,
    pool::{Pool, Purpose},
    protection::{Protection, client_id},
    rpc::{
        METHOD_VERSION,
        server::{self, Handler},
    },
    soon::Soon,
};

/// The result of a call.
#[derive(Debug)]
pub struct Reply<T> {
    /// The response, or why there is none.
    pub result: Result<T, Status>,
    /// The destinations, filled as far as the server pushed. After a timeout or a broken connection
    /// their content is undefined. The list may then be empty, because the transport still holds a
    /// buffer: allocate new ones.
    pub destinations: Vec<RegisteredBuf>,
}

/// A request of several parts. Each part may be answered before the others.
#[derive(Debug)]
pub struct Parts<'a, R> {
    /// The request with all parts.
    pub request: &'a R,
    /// The number of parts.
    pub count: usize,
    /// The buffers of all parts. Each destination belongs to one part.
    pub bulk: Bulk,
}

/// An encoded request. Code that handles it is compiled once, and not for each type of request.
#[derive(Clone, Debug)]
pub struct EncodedRequest {
    /// The name of the method, for logs and metrics.
    pub name: &'static str,
    /// The number of the service.
    pub service: u16,
    /// The number of the method.
    pub method: u16,
    /// The request, without the caller.
    pub body: Vec<u8>,
}

impl EncodedRequest {
    /// Encodes a request of `M`.
    pub fn of<M: Rpc>(request: &M::Request) -> Self {
        Self {
            name: M::NAME,
            service: M::SERVICE as u16,
            method: M::METHOD,
            body: codec::encode_body(request),
        }
    }

    /// Decodes the response to a request of `M`.
    ///
    /// # Errors
    /// `Malformed`
    pub fn decode_response<M: Rpc>(response: &Bytes) -> Result<M::Response, Status> {
        decode::<M>(response)
    }

    /// Like `decode_response`, and also returns the fields of its envelope.
    ///
    /// # Errors
    /// `Malformed`; `Unsupported` if the reply needs a newer release.
    pub fn decode_reply<M: Rpc>(body: &Bytes) -> Result<(M::Response, ReplyFields), Status> {
        let decoded = codec::decode_body::<(M::Response, Option<ReplyFields>)>(body);
        let (response, fields) = decoded.map_err(|error| malformed::<M>(&error))?;
        let fields = fields.unwrap_or_default();
        fields.extensions.check("reply")?;
        Ok((response, fields))
    }
}

/// A process's access to the network, through which it makes and serves calls. Cheap to clone;
/// clones share connections.
#[derive(Clone)]
pub struct Endpoint(Arc<Inner>);

struct Inner {
    env: Env,
    buffers: BufPool,
    config: Arc<NetConfig>,
    transports: Transports,
    pool: Pool,
    multipaths: Mutex<BTreeMap<String, Arc<multipath::Multipath>>>,
    /// See `take_unanswered`.
    unanswered: Arc<Mutex<BTreeSet<String>>>,
    for_names: OnceLock<Endpoint>,
}

/// The most addresses that `take_unanswered` returns.
const UNANSWERED_MAX: usize = 64;

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Endpoint")
            .field("transports", &self.0.transports)
            .finish_non_exhaustive()
    }
}

impl Endpoint {
    /// An endpoint without connections. Needs a tokio runtime from its first call on.
    pub fn new(env: &Env, transports: Transports, buffers: BufPool, config: NetConfig) -> Self {
        let config = Arc::new(config);
        Self(Arc::new(Inner {
            unanswered: Arc::default(),
            for_names: OnceLock::new(),
            env: env.clone(),
            multipaths: Mutex::default(),
            pool: Pool::new(
                env.clone(),
                config.clone(),
                transports.clone(),
                &buffers,
                Purpose::Shared,
            ),
            buffers,
            config,
            transports,
        }))
    }

    /// The same endpoint with connections of its own, for one of the `IoThreads`. Their tasks run
    /// on the thread that makes the calls, and a storage node gives them one of its threads too
    /// (protocol BA5).
    #[must_use]
    pub fn for_one_thread(&self) -> Self {
        self.with_own_connections(Purpose::Thread, &self.0.transports)
    }

    /// Like `for_one_thread`, for the small updates of that thread. A storage node serves them on
    /// its shared runtime, where its logs are written.
    #[must_use]
    pub fn for_updates_of_thread(&self) -> Self {
        self.with_own_connections(Purpose::UpdatesOfThread, &self.0.transports)
    }

    /// This endpoint with connections of its own, for the thread of heartbeats. They are still sent
    /// on a connection that has become silent, until there is a new one (protocol M10).
    #[must_use]
    pub fn for_heartbeats(&self) -> Self {
        self.with_own_connections(Purpose::Heartbeats, &self.0.transports)
    }

    /// This endpoint with connections of its own, for requests that must not wait behind others
    /// (protocol FA3).
    #[must_use]
    pub fn for_urgent_calls(&self) -> Self {
        self.with_own_connections(Purpose::Shared, &self.0.transports)
    }

    /// This endpoint with connections of its own, for calls that carry names to or from a storage
    /// node or mover. They are encrypted also in a trusted network (protocol AU16).
    pub fn for_names(&self) -> &Self {
        self.0.for_names.get_or_init(|| {
            let transports = Transports {
                needs_encryption: true,
                ..self.0.transports.clone()
            };
            self.with_own_connections(Purpose::Shared, &transports)
        })
    }

    /// The endpoint for calls that carry the chunks of a file. The log and the image of the
    /// namespace consist of names.
    pub fn for_chunks_of(&self, inode: InodeId) -> &Self {
        if stored_namespace::owns(inode) {
            self.for_names()
        } else {
            self
        }
    }

    fn with_own_connections(&self, purpose: Purpose, transports: &Transports) -> Self {
        let Inner {
            env,
            buffers,
            config,
            unanswered,
            ..
        } = &*self.0;
        Self(Arc::new(Inner {
            env: env.clone(),
            buffers: buffers.clone(),
            config: config.clone(),
            transports: transports.clone(),
            multipaths: Mutex::default(),
            pool: Pool::new(
                env.clone(),
                config.clone(),
                transports.clone(),
                buffers,
                purpose,
            ),
            unanswered: unanswered.clone(),
            for_names: OnceLock::new(),
        }))
    }

    /// Closes the connections to an address when their calls have ended. A later call connects
    /// again.
    pub fn disconnect(&self, address: &str) {
        if let Some(for_names) = self.0.for_names.get() {
            for_names.disconnect(address);
        }
        self.0.multipaths.lock().remove(address);
        for host in paths(address) {
            self.0.pool.disconnect(&at_with_key_of(host, address));
        }
    }

    pub(crate) fn env(&self) -> &Env {
        &self.0.env
    }

    /// The pool that buffers for bulk data come from.
    pub fn buffers(&self) -> &BufPool {
        &self.0.buffers
    }

    /// How this process proves who it is, if it has a key or can get one.
    pub fn protection(&self) -> Option<&Protection> {
        self.0.transports.protection.as_ref()
    }

    /// A new id for a client that sends its requests through this endpoint (protocol AU9).
    pub fn new_client_id(&self) -> ClientId {
        let number = self.0.env.random_u128();
        let own = self.protection().and_then(Protection::own_key);
        own.map_or(ClientId(number), |key| client_id(key, number))
    }

    /// The caller of requests for which no server stores a result.
    pub fn own_caller(&self) -> Caller {
        Caller {
            client: self.new_client_id(),
            request: RequestId(0),
            identity: Identity::root(),
            grant: None,
            fields: RequestFields::default(),
        }
    }

    /// Notes which cluster this process belongs to. Servers of other clusters refuse its
    /// connections from now on, and it refuses clients of other clusters.
    pub fn join_cluster(&self, cluster: ClusterId) {
        self.0.transports.cluster.set(cluster);
    }

    /// Calls `M` at `address`, and connects first when there is no connection. All of it ends by
    /// `deadline`.
    ///
    /// Dropping the future ends the wait for the reply. The server runs the request to its end
    /// nevertheless.
    pub async fn call<M: Rpc>(
        &self,
        address: &str,
        caller: &Caller,
        request: &M::Request,
        bulk: Bulk,
        deadline: Instant,
    ) -> Reply<M::Response> {
        self.call_with::<M>(address, outgoing_of::<M>(caller, request, bulk, deadline))
            .await
    }

    /// Like `call`, with destinations in the memory of a program (protocol ZC2). If the transport
    /// cannot put the bytes there, the reply has a buffer for each one instead. **The server may
    /// write to a range until its loan has ended,** also after this call.
    pub async fn call_into<M: Rpc>(
        &self,
        address: &str,
        caller: &Caller,
        request: &M::Request,
        into: impl IntoIterator<Item = ProgramBuf>,
        deadline: Instant,
    ) -> Reply<M::Response> {
        let outgoing = outgoing_of::<M>(caller, request, Bulk::default(), deadline);
        self.call_with::<M>(address, with_program(outgoing, into, false))
            .await
    }

    /// Like `call`, with one source in sealed memory of a program (protocol ZC6). If the loan
    /// refuses an access, the call fails or the server gets zeros. So the request has to have a
    /// checksum of the bytes.
    pub async fn call_from<M: Rpc>(
        &self,
        address: &str,
        caller: &Caller,
        request: &M::Request,
        from: ProgramBuf,
        deadline: Instant,
    ) -> Reply<M::Response> {
        let outgoing = outgoing_of::<M>(caller, request, Bulk::default(), deadline);
        self.call_with::<M>(address, with_program(outgoing, [from], true))
            .await
    }

    async fn call_with<M: Rpc>(&self, address: &str, outgoing: Outgoing) -> Reply<M::Response> {
        let started = self.0.env.now();
        let (result, destinations) = self.exchange(address, outgoing).await.whole();
        let result = result.and_then(|body| decode::<M>(&body));
        self.note(M::NAME, started, result.as_ref().err());
        Reply {
            result,
            destinations,
        }
    }

    /// Like `call`, for a request that is already encoded. Returns the encoded response.
    pub async fn call_encoded(
        &self,
        address: &str,
        caller: &Caller,
        request: &EncodedRequest,
        bulk: Bulk,
        deadline: Instant,
    ) -> Reply<Bytes> {
        let started = self.0.env.now();
        let outgoing = outgoing(caller, request, bulk, deadline);
        let (result, destinations) = self.exchange(address, outgoing).await.whole();
        self.note(request.name, started, result.as_ref().err());
        Reply {
            result,
            destinations,
        }
    }

    /// Calls `M` with a request of several parts. Passes results to `hand_on` as soon as they
    /// arrive, with the destinations that belong to the caller again, by their position in the
    /// bulk. The results in the reply come last.
    ///
    /// # Errors
    /// Why there is no reply, with the destinations that are left, except those that the transport
    /// still holds.
    pub async fn call_in_parts<M: Rpc>(
        &self,
        address: &str,
        caller: &Caller,
        parts: Parts<'_, M::Request>,
        deadline: Instant,
        mut hand_on: impl FnMut(M::Response, Vec<(usize, RegisteredBuf)>) + Send,
    ) -> Result<(), (Status, Vec<(usize, RegisteredBuf)>)> {
        let started = self.0.env.now();
        // A single part has nothing to wait for.
        let (sender, mut results) = (parts.count > 1)
            .then(|| mpsc::channel(parts.count))
            .unzip();
        let outgoing = Outgoing {
            results: sender,
            ..outgoing_of::<M>(caller, parts.request, parts.bulk, deadline)
        };
        let mut exchange = self.exchange(address, outgoing);
        let mut malformed = None;
        let mut take = |RawResults { body, destinations }| match decode::<M>(&body) {
            Ok(results) => hand_on(results, destinations),
            Err(status) => malformed = Some(status),
        };
        let reply = loop {
            let Some(results) = &mut results else {
                break exchange.await;
            };
            tokio::select! {
                biased;
                Some(some) = results.recv() => take(some),
                reply = &mut exchange => break reply,
            }
        };
        while let Some(some) = results.as_mut().and_then(|results| results.try_recv().ok()) {
            take(some);
        }
        let mut left = Vec::with_capacity(reply.destinations.len());
        let destinations = (0..).zip(reply.destinations);
        left.extend(destinations.filter_map(|(place, buf)| Some((place, buf?))));
        let last = match malformed {
            Some(status) => Err(status),
            None => reply.result.and_then(|body| decode::<M>(&body)),
        };
        self.note(M::NAME, started, last.as_ref().err());
        match last {
            Ok(last) => {
                hand_on(last, left);
                Ok(())
            }
            Err(status) => Err((status, left)),
        }
    }

    /// Counts a call.
    fn note(&self, name: &'static str, started: Instant, failure: Option<&Status>) {
        let took = self.0.env.now().saturating_duration_since(started);
        metrics::call(name, failure.map(|status| status.code), took);
    }

    /// Calls `M` without bulk data.
    ///
    /// # Errors
    /// The error that the server answered; Unreachable; DeadlineExceeded.
    pub async fn ask<M: Rpc>(
        &self,
        address: &str,
        caller: &Caller,
        request: &M::Request,
        deadline: Instant,
    ) -> Result<M::Response, Status> {
        self.call::<M>(address, caller, request, Bulk::default(), deadline)
            .await
            .result
    }

    /// Sends one request and returns its reply, both as bytes. A call that is part of another
    /// request carries its trace id, others get an id of their own.
    ///
    /// The future is boxed, so that its code is compiled once here and not for each type of
    /// request.
    pub(crate) fn exchange<'a>(
        &'a self,
        address: &'a str,
        outgoing: Outgoing,
    ) -> BoxFuture<'a, RawReply> {
        if trace::current() != Current::None {
            return pin_with(|| self.send(address, outgoing));
        }
        let request = trace::Request::new(&self.0.env, outgoing.name);
        pin_with(|| async move {
            trace::watch(&self.0.env, request, pin!(self.send(address, outgoing))).await
        })
    }

    async fn send(&self, address: &str, mut outgoing: Outgoing) -> RawReply {
        outgoing.trace = trace::current_id();
        let peer = self.0.pool.peer(address);
        let _step = trace::step(outgoing.name, Subject::Peer(peer.name.clone()));
        // The connection for small calls reads ahead, which would be a copy.
        let longest = if outgoing.program.is_empty() {
            outgoing.bulk.longest()
        } else {
            usize::MAX
        };
        let reply = if peer.has_several_paths {
            pin_with(|| self.send_on_any_path(address, longest, outgoing)).await
        } else {
            match self.0.pool.get(&peer, longest, outgoing.deadline).await {
                Ok(connection) => self.send_on(&*connection, outgoing).reply().await,
                Err(status) => RawReply::unsent(
                    status.with_detail(Detail::NotSent),
                    outgoing.bulk.destinations,
                ),
            }
        };
        match &reply.result {
            Ok(_) => trace::succeeded(),
            Err(status) => {
                trace::failed(status);
                self.note_unanswered(address, status.code);
            }
        }
        reply
    }

    fn send_on<'a>(
        &'a self,
        connection: &'a dyn Connection,
        mut outgoing: Outgoing,
    ) -> Started<'a> {
        if outgoing.program.is_empty() {
            return connection.call(outgoing);
        }
        Started::Other(Soon::later(async move {
            match self.route(connection, &mut outgoing).await {
                Ok(()) => connection.call(outgoing).reply().await,
                Err(status) => RawReply::unsent(status, Vec::new()),
            }
        }))
    }

    /// Replaces the memory of a program by buffers, unless the connection can use all of it.
    async fn route(
        &self,
        connection: &dyn Connection,
        outgoing: &mut Outgoing,
    ) -> Result<(), Status> {
        let routing = async {
            for program in &mut outgoing.program {
                program.route = connection.route(program).await?;
            }
            Some(())
        };
        // The first registration with a card can take long.
        if let Ok(Some(())) = self.0.env.timeout_at(outgoing.deadline, routing).await {
            return Ok(());
        }
        let refused = || {
            Status::new(
                StatusCode::Cancelled,
                "the memory of the program cannot be read now",
            )
        };
        let (bulk, pool) = (&mut outgoing.bulk, &self.0.buffers);
        for OfProgram { buf, is_source, .. } in outgoing.program.drain(..) {
            if is_source {
                bulk.sources.push(buf.copy(pool).ok_or_else(refused)?)
            } else {
                bulk.destinations.push(pool.allocate(buf.len()))
            }
        }
        Ok(())
    }

    fn note_unanswered(&self, address: &str, code: StatusCode) {
        if matches!(code, StatusCode::Unreachable | StatusCode::DeadlineExceeded) {
            let mut unanswered = self.0.unanswered.lock();
            if unanswered.len() < UNANSWERED_MAX {
                unanswered.insert(address.to_owned());
            }
        }
    }

    /// The addresses at which a call has got no answer since this was called last.
    pub fn take_unanswered(&self) -> BTreeSet<String> {
        std::mem::take(&mut self.0.unanswered.lock())
    }

    /// The transport of large calls to a server: `tcp`, `shm`, `rdma` or `mem`. Connects first when
    /// there is no connection.
    ///
    /// # Errors
    /// Unreachable; DeadlineExceeded.
    pub async fn transport_to(
        &self,
        address: &str,
        deadline: Instant,
    ) -> Result<&'static str, Status> {
        Ok(self
            .connection_to(address, usize::MAX, deadline)
            .await?
            .transport())
    }

    /// The connection for a call whose longest buffer has `longest` bytes.
    pub(crate) async fn connection_to(
        &self,
        address: &str,
        longest: usize,
        deadline: Instant,
    ) -> Result<Arc<dyn Connection>, Status> {
        let peer = self.0.pool.peer(address);
        if peer.has_several_paths {
            return Ok(self.choose_path(address, None, longest, deadline).await?.0);
        }
        self.0.pool.get(&peer, longest, deadline).await
    }

    /// Serves `handler` at `listen` until shutdown. May be called for several addresses.
    ///
    /// # Errors
    /// When the address cannot be used.
    pub async fn serve(
        &self,
        listen: &str,
        handler: Arc<dyn Handler>,
        shutdown: ShutdownSignal,
    ) -> Result<Server, ServeError> {
        let accept = server::dispatch(&self.0.env, handler, self.protection().cloned());
        if let Some(name) = listen.strip_prefix("mem://") {
            let Some(network) = &self.0.transports.mem else {
                let address = listen.to_owned();
                return Err(ServeError::NoTransport { address });
            };
            let Inner { env, config, .. } = &*self.0;
            return network.listen(
                env,
                config,
                without_key(name),
                accept,
                self.protection().cloned(),
                shutdown,
            );
        }
        let context = Context {
            env: self.0.env.clone(),
            config: self.0.config.clone(),
            rdma: self.0.transports.rdma.clone(),
            cluster: self.0.transports.cluster.clone(),
            protection: self.0.transports.protection.clone(),
            needs_encryption: false,
        };
        let host = without_key(listen.strip_prefix("tcp://").unwrap_or(listen));
        let (buffers, threads) = (self.0.buffers.clone(), self.0.transports.threads.clone());
        framed::listen(context, host, buffers, threads, accept, shutdown).await
    }
}

/// About the bytes that a request needs for each of its buffers: the part that names it, and its
/// entry in the bulk table.
const BYTES_PER_BUFFER: usize = 64;

fn outgoing_of<M: Rpc>(
    caller: &Caller,
    request: &M::Request,
    bulk: Bulk,
    deadline: Instant,
) -> Outgoing {
    let buffers = bulk.sources.len() + bulk.destinations.len();
    let body = codec::encode_body_with(&(caller, request), buffers * BYTES_PER_BUFFER);
    Outgoing::new(M::NAME, M::SERVICE as u16, M::METHOD, body, bulk, deadline)
}

fn with_program(
    outgoing: Outgoing,
    bufs: impl IntoIterator<Item = ProgramBuf>,
    is_source: bool,
) -> Outgoing {
    let program = Vec::from_iter(bufs.into_iter().map(|buf| OfProgram {
        buf,
        is_source,
        route: Route::Frames,
    }));
    Outgoing {
        program,
        ..outgoing
    }
}

fn outgoing(caller: &Caller, request: &EncodedRequest, bulk: Bulk, deadline: Instant) -> Outgoing {
    let mut body = codec::encode_body_with(caller, request.body.len());
    body.extend_from_slice(&request.body);
    Outgoing::new(
        request.name,
        request.service,
        request.method,
        body,
        bulk,
        deadline,
    )
}

impl Outgoing {
    fn new(
        name: &'static str,
        service: u16,
        method: u16,
        body: Vec<u8>,
        bulk: Bulk,
        deadline: Instant,
    ) -> Self {
        Self {
            name,
            service,
            method,
            method_version: METHOD_VERSION,
            deadline,
            trace: None,
            body,
            bulk,
            program: Vec::new(),
            results: None,
        }
    }
}

fn decode<M: Rpc>(body: &Bytes) -> Result<M::Response, Status> {
    Ok(EncodedRequest::decode_reply::<M>(body)?.0)
}

fn malformed<M: Rpc>(error: &DecodeError) -> Status {
    metrics::failed_call(M::NAME, StatusCode::Malformed);
    let message = format!("reply of {}: {error}", M::NAME);
    Status::new(StatusCode::Malformed, message)
}
