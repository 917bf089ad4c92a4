//! The transport inside one process, for tests and simulation. Bodies have the same bytes as on
//! tcp, but there are no sockets.
//!
//! A pull returns the caller's buffer itself. A push copies into the destination. Destinations lie
//! in a slot that the caller empties when it stops waiting, so a late push finds nothing to write
//! to. Every request and every reply passes `MemConnection::travel`, which decides whether it is
//! delayed, lost or doubled (`faults`).
//!
//! There is no TLS. A protected server is told the key of the caller, and looks it up for each
//! request.

mod faults;

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use common::{
    buf::{ProgramBuf, RegisteredBuf, SharedBuf},
    env::{Env, Instant},
    shutdown::{Shutdown, ShutdownSignal},
    sync::Mutex,
    trace::TraceId,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use types::{
    access::PublicKey,
    status::{Status, StatusCode},
    timeouts::{DEAD_INTERVALS, PROGRESS_INTERVAL},
};

use self::faults::{Cut, Fate, Faults, Leg};
use crate::{
    buf::{Next, Push},
    config::NetConfig,
    connection::{
        Accept, Arrived, BulkAccess, Connection, OfProgram, Outgoing, RawReply, RawResults,
        ReplyTo, Route, ServeError, Server, Started, check_reply, unreachable,
    },
    frame::FrameError,
    protection::{Identified, Protection},
    soon::Soon,
    transport::PushPermit,
};

pub use self::faults::{Gone, LinkFaults, LinkLimits};

/// A network of endpoints in this process, which listen under names. Clones are the same network.
#[derive(Clone, Default)]
pub struct MemNetwork {
    shared: Arc<NameTable>,
    /// The name of the host that calls through this value.
    host: Arc<str>,
}

#[derive(Default)]
struct NameTable {
    names: Mutex<BTreeMap<String, Arc<Listener>>>,
    faults: Mutex<Faults>,
    /// For some hosts: the time for one request, and when the last one is done.
    queues: Mutex<BTreeMap<String, (Duration, Option<common::env::Instant>)>>,
    /// For some hosts: the bytes in the bodies of their requests and replies.
    sent: Mutex<BTreeMap<String, u64>>,
}

impl fmt::Debug for MemNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = self.shared.names.lock();
        f.debug_list().entries(names.keys()).finish()
    }
}

/// More than a server ever has. As with real transports, only each connection has a limit.
const REQUESTS_MAX: u32 = 1 << 28;

struct Listener {
    /// The server's clock. A deadline is sent as the time that is left.
    env: Env,
    /// `None` once the server has ended. Callers may keep connections to it, and these must not
    /// keep the server's state alive.
    accept: Mutex<Option<Accept>>,
    protection: Option<Protection>,
    /// Each request that is under way has one of `REQUESTS_MAX` permits, so that a server that
    /// stops can wait for all.
    under_way: Arc<Semaphore>,
    /// Triggered when the server takes no new calls.
    stopping: Shutdown,
    closed: Shutdown,
}

impl Listener {
    /// Who has this key, if this server is protected.
    fn identify(&self, key: Option<PublicKey>) -> Result<Option<Arc<Identified>>, Status> {
        let Some(protection) = &self.protection else {
            return Ok(None);
        };
        let refusal = match key.and_then(|key| protection.identify_key(key)) {
            Some(identified) => return Ok(Some(Arc::new(identified))),
            None if protection.has_list() => {
                Status::new(StatusCode::NotListed, "the key is not on the list")
            }
            None => unreachable("the server has no list of keys yet"),
        };
        Err(refusal.refused())
    }

    /// Drops the server's state. That may run other code, so the lock is not held meanwhile.
    fn release(&self) {
        let accept = self.accept.lock().take();
        drop(accept);
    }
}

impl MemNetwork {
    /// A network without hosts.
    pub fn new() -> Self {
        Self::default()
    }

    /// From now on, a host needs this time before it handles a request, for one request after the
    /// other.
    pub fn set_service_time(&self, host: &str, time: Duration) {
        self.shared
            .queues
            .lock()
            .insert(host.to_owned(), (time, None));
    }

    /// The bytes in the requests and replies that a host has sent since the previous call, without
    /// headers and the payloads of updates. The first call returns 0.
    pub fn take_sent(&self, host: &str) -> u64 {
        let mut sent = self.shared.sent.lock();
        sent.insert(host.to_owned(), 0).unwrap_or(0)
    }

    fn count_sent(&self, host: &str, bytes: usize) {
        if let Some(sent) = self.shared.sent.lock().get_mut(host) {
            *sent += bytes as u64;
        }
    }

    /// The same network, for calls from this host. A host that listens has the name under which it
    /// does so.
    #[must_use]
    pub fn at(&self, host: &str) -> Self {
        Self {
            shared: self.shared.clone(),
            host: host.into(),
        }
    }

    /// Sets the faults between any two hosts from now on.
    pub fn set_faults(&self, faults: LinkFaults) {
        self.shared.faults.lock().links = faults;
    }

    /// Loses everything that one host sends to the other. The other direction still works.
    pub fn cut(&self, from: &str, to: &str) {
        self.cut_as(from, to, Cut::Silent);
    }

    /// Like `cut`, but calls fail at once, as they do when the system knows that the route is
    /// unreachable.
    pub fn refuse(&self, from: &str, to: &str) {
        self.cut_as(from, to, Cut::Refused);
    }

    /// Loses the requests of one host to the other, but not its replies, as a firewall does.
    pub fn block_calls(&self, from: &str, to: &str) {
        self.cut_as(from, to, Cut::Calls);
    }

    fn cut_as(&self, from: &str, to: &str, how: Cut) {
        let link = (from.to_owned(), to.to_owned());
        self.shared.faults.lock().cut.insert(link, how);
    }

    /// Limits what one host sends to the other from `now` on.
    pub fn limit(&self, from: &str, to: &str, limits: LinkLimits, now: Instant) {
        self.shared
            .faults
            .lock()
            .limits
            .insert((from.to_owned(), to.to_owned()), (limits, now));
    }

    /// Ends all cuts and limits.
    pub fn join(&self) {
        let mut faults = self.shared.faults.lock();
        faults.cut.clear();
        faults.limits.clear();
    }

    /// Removes a host, as a loss of power does: nothing gets from or to it any more, and it does
    /// not listen. With `Gone::Reset` its callers learn it at once, as they do from the kernel of a
    /// host whose process died.
    pub fn remove(&self, host: &str, how: Gone) {
        self.shared.faults.lock().gone.insert(host.to_owned());
        let listener = self.shared.names.lock().remove(host);
        if let Some(listener) = listener {
            listener.stopping.trigger();
            listener.release();
            if how == Gone::Reset {
                listener.closed.trigger();
            }
        }
    }

    /// Removes all hosts. The network and each server that listens on it hold each other, so
    /// without this call neither is freed.
    pub fn remove_all(&self) {
        let names: Vec<String> = self.shared.names.lock().keys().cloned().collect();
        for name in names {
            self.remove(&name, Gone::Reset);
        }
    }

    /// Brings back a host that was removed. It may listen again.
    pub fn bring_back(&self, host: &str) {
        self.shared.faults.lock().gone.remove(host);
    }

    pub(crate) fn connect(
        &self,
        env: &Env,
        config: &Arc<NetConfig>,
        name: &str,
        key: Option<PublicKey>,
    ) -> Result<Arc<dyn Connection>, Status> {
        let Some(listener) = self.shared.names.lock().get(name).cloned() else {
            return Err(unreachable(format!("no server listens at mem://{name}")));
        };
        Ok(Arc::new(MemConnection {
            env: env.clone(),
            config: config.clone(),
            network: self.clone(),
            name: name.to_owned(),
            key,
            outstanding: Arc::new(Semaphore::new(config.outstanding_max as usize)),
            stopping: listener.stopping.signal(),
            closed: listener.closed.signal(),
            listener,
        }))
    }

    pub(crate) fn listen(
        &self,
        env: &Env,
        config: &NetConfig,
        name: &str,
        accept: Accept,
        protection: Option<Protection>,
        mut shutdown: ShutdownSignal,
    ) -> Result<Server, ServeError> {
        let address = format!("mem://{name}");
        let with_key = protection.as_ref().map(|own| own.address(&address));
        let address = with_key.unwrap_or(address);
        let listener = Arc::new(Listener {
            protection,
            env: env.clone(),
            accept: Mutex::new(Some(accept)),
            under_way: Arc::new(Semaphore::new(REQUESTS_MAX as usize)),
            stopping: Shutdown::new(),
            closed: Shutdown::new(),
        });
        {
            let mut names = self.shared.names.lock();
            if names.contains_key(name) {
                return Err(ServeError::AddressInUse { address });
            }
            names.insert(name.to_owned(), listener.clone());
        }
        let kill = Shutdown::new();
        let keep = kill.clone();
        let (shared, name) = (self.shared.clone(), name.to_owned());
        let drain = config.drain_ms_max;
        let timer = env.clone();
        let task = env.spawn("mem-server", async move {
            // The signal fires when its last sender is gone, and a `Server` may be dropped.
            let mut killed = keep.signal();
            tokio::select! {
                () = shutdown.wait() => {}
                () = killed.wait() => {}
            }
            listener.stopping.trigger();
            {
                let mut names = shared.names.lock();
                // Another server may listen there, if this one was removed before.
                if names
                    .get(&name)
                    .is_some_and(|there| Arc::ptr_eq(there, &listener))
                {
                    names.remove(&name);
                }
            }
            let drained = timer.timeout(
                Duration::from_millis(drain),
                listener.under_way.acquire_many(REQUESTS_MAX),
            );
            tokio::select! {
                _ = drained => {}
                () = killed.wait() => {}
            }
            listener.closed.trigger();
            listener.release();
        });
        Ok(Server::new(address, kill, task))
    }
}

#[derive(Clone)]
struct MemConnection {
    env: Env,
    config: Arc<NetConfig>,
    /// The network with the name of the calling host.
    network: MemNetwork,
    name: String,
    /// The key of the caller.
    key: Option<PublicKey>,
    listener: Arc<Listener>,
    /// See `NetConfig::outstanding_max`.
    outstanding: Arc<Semaphore>,
    stopping: ShutdownSignal,
    closed: ShutdownSignal,
}

/// The destinations of a call that were not given back yet; `None` when the caller no longer waits.
type Slot = Arc<Mutex<Option<Vec<Option<RegisteredBuf>>>>>;

/// Empties the slot when the caller stops waiting, for any reason.
struct SlotGuard(Slot);

impl SlotGuard {
    fn empty(&self) -> Vec<Option<RegisteredBuf>> {
        self.0.lock().take().unwrap_or_default()
    }
}

impl Drop for SlotGuard {
    fn drop(&mut self) {
        drop(self.empty());
    }
}

impl MemConnection {
    async fn run_call(&self, request: Outgoing) -> RawReply {
        let (deadline, is_watched) = (request.deadline, request.is_watched());
        let lengths = request.bulk.destinations.iter().map(|buf| buf.len());
        let program = Vec::from_iter(request.program.into_iter().map(|program| program.buf));
        let lengths: Vec<usize> = lengths.chain(program.iter().map(ProgramBuf::len)).collect();
        let destinations = request.bulk.destinations.into_iter().map(Some);
        let slot: Slot = Arc::new(Mutex::new(Some(destinations.collect())));
        let guard = SlotGuard(slot.clone());
        let sources = request.bulk.sources;
        let checked = check_limits(&self.config, &request.body, &sources, &lengths);
        let message = Message {
            service: request.service,
            method: request.method,
            method_version: request.method_version,
            deadline,
            trace: request.trace,
            body: Bytes::from(request.body),
            sources,
            lengths,
            program,
            in_parts: request.results.is_some(),
            is_watched,
        };
        let exchange = async {
            checked?;
            self.exchange(&message, slot, &request.results).await
        };
        let mut closed = self.closed.clone();
        let result = tokio::select! {
            biased;
            done = self.env.timeout_at(deadline, exchange) => match done {
                Ok(result) => result,
                Err(_) => Err(Status::new(
                    StatusCode::DeadlineExceeded,
                    format!("mem://{} did not answer in time", self.name),
                )),
            },
            () = closed.wait() => Err(self.gone()),
            dead = self.until_vanished(&message) => Err(dead),
        };
        RawReply {
            result: result.map(Bytes::from),
            destinations: guard.empty(),
        }
    }
}

#[async_trait]
impl Connection for MemConnection {
    fn call(&self, request: Outgoing) -> Started<'_> {
        Started::Other(Soon::later(self.run_call(request)))
    }

    async fn route(&self, program: &OfProgram) -> Option<Route> {
        (!program.is_source).then_some(Route::Frames)
    }

    fn is_open(&self) -> bool {
        !self.stopping.is_triggered()
    }

    fn transport(&self) -> &'static str {
        "mem"
    }
}

/// A request on its way to the server.
#[derive(Clone)]
struct Message {
    service: u16,
    method: u16,
    method_version: u16,
    deadline: Instant,
    trace: Option<TraceId>,
    body: Bytes,
    sources: Vec<SharedBuf>,
    lengths: Vec<usize>,
    program: Vec<ProgramBuf>,
    in_parts: bool,
    is_watched: bool,
}

impl MemConnection {
    fn count_sent(&self, request: &Message, reply: Option<&Result<Vec<u8>, Status>>) {
        self.network
            .count_sent(&self.network.host, request.body.len());
        self.network
            .count_sent(&self.name, reply.into_iter().flatten().map(Vec::len).sum());
    }

    async fn exchange(
        &self,
        message: &Message,
        slot: Slot,
        parts: &Option<mpsc::Sender<RawResults>>,
    ) -> Result<Vec<u8>, Status> {
        let (sender, mut results) = mpsc::unbounded_channel();
        let payload = message.sources.iter().map(|source| source.len()).sum();
        let fate = self
            .travel(message, Leg::Request, message.body.len(), payload)
            .await?;
        let again = (fate == Fate::ArrivesTwice).then(|| self.draw_again());
        if again == Some(Duration::ZERO) {
            self.deliver_without_reply(message).await?;
        }
        let mut replied = self.deliver(message, slot, sender).await?;
        let reply = loop {
            tokio::select! {
                biased;
                Some(some) = results.recv() => self.forward_results(message, some, parts).await?,
                reply = &mut replied => break reply,
            }
        };
        // A request that was refused is not delivered again: callers rely on a refusal being final.
        if let (Some(after), Ok(Ok(_))) = (again, &reply) {
            self.deliver_again(message, after);
        }
        while let Ok(some) = results.try_recv() {
            self.forward_results(message, some, parts).await?;
        }
        self.count_sent(message, reply.as_ref().ok());
        let (body, payload) = match &reply {
            Ok(Ok(body)) => (body.len(), message.lengths.iter().sum()),
            _ => (0, 0),
        };
        self.travel(message, Leg::Reply, body, payload).await?;
        reply.map_err(|_| self.gone())?
    }

    /// Waits as long as a real connection needs to find that nothing arrives (protocol GR1).
    async fn until_dead(&self, message: &Message) -> Status {
        if !message.is_watched {
            std::future::pending::<()>().await;
        }
        self.env.sleep(DEAD_INTERVALS * PROGRESS_INTERVAL).await;
        unreachable(format!(
            "mem://{}: the connection makes no progress",
            self.name
        ))
    }

    /// Ends a call whose server has lost its power.
    async fn until_vanished(&self, message: &Message) -> Status {
        self.stopping.clone().wait().await;
        self.until_dead(message).await
    }

    /// Passes results to the caller before the reply.
    async fn forward_results(
        &self,
        message: &Message,
        some: RawResults,
        to: &Option<mpsc::Sender<RawResults>>,
    ) -> Result<(), Status> {
        self.travel(message, Leg::Reply, some.body.len(), 0).await?;
        let sent = to.as_ref().is_some_and(|to| to.try_send(some).is_ok());
        if sent { Ok(()) } else { Err(self.gone()) }
    }

    /// Passes a request to the server. The reply comes through the receiver.
    async fn deliver(
        &self,
        message: &Message,
        slot: Slot,
        results: mpsc::UnboundedSender<RawResults>,
    ) -> Result<oneshot::Receiver<Result<Vec<u8>, Status>>, Status> {
        let enqueue = |(time, last): &mut (Duration, Option<_>)| {
            *last.insert(self.env.now().max(last.unwrap_or_else(|| self.env.now())) + *time)
        };
        let turn = self
            .network
            .shared
            .queues
            .lock()
            .get_mut(&*self.name)
            .map(enqueue);
        if let Some(turn) = turn {
            self.env.sleep_until(turn).await;
        }
        let own = self.outstanding.clone().acquire_owned().await;
        let under_way = self.listener.under_way.clone().acquire_owned().await;
        let permits = own.ok().zip(under_way.ok()).ok_or_else(|| self.gone())?;
        let (sender, receiver) = oneshot::channel();
        let left = message.deadline.saturating_duration_since(self.env.now());
        let now = self.listener.env.now();
        let arrived = Arrived {
            service: message.service,
            method: message.method,
            method_version: message.method_version,
            deadline: now + left,
            trace: message.trace,
            arrived: now,
            admitted: now,
            peer: "mem".into(),
            identified: self.listener.identify(self.key)?,
            body: message.body.clone(),
            bulk: Box::new(MemBulk {
                server: (self.network.clone(), self.name.clone()),
                sources: message.sources.clone(),
                lengths: message.lengths.clone(),
                program: message.program.clone(),
                slot,
                results,
            }),
            in_parts: message.in_parts,
            reply_to: Box::new(MemReply {
                sender: Some(sender),
                config: self.config.clone(),
                _permits: permits,
            }),
            admission: Box::new(()),
        };
        match &*self.listener.accept.lock() {
            Some(accept) => accept(arrived),
            None => return Err(self.gone()),
        }
        Ok(receiver)
    }

    fn draw_again(&self) -> Duration {
        self.network.shared.faults.lock().draw_again(&self.env)
    }

    /// Passes a request to the server and drops everything that the server sends back.
    async fn deliver_without_reply(&self, message: &Message) -> Result<(), Status> {
        let (results, _) = mpsc::unbounded_channel();
        drop(self.deliver(message, Slot::default(), results).await?);
        Ok(())
    }

    /// Delivers the same request once more, perhaps long after the first one was answered.
    fn deliver_again(&self, message: &Message, after: Duration) {
        let (connection, message) = (self.clone(), message.clone());
        let again = async move {
            connection.env.sleep(after).await;
            drop(connection.deliver_without_reply(&message).await);
        };
        drop(self.env.spawn("mem-again", again));
    }

    /// Waits for the time that a message takes in one direction. Fails if it does not arrive.
    async fn travel(
        &self,
        call: &Message,
        leg: Leg,
        body: usize,
        payload: usize,
    ) -> Result<Fate, Status> {
        let (host, name) = (&*self.network.host, &*self.name);
        let (from, to) = match leg {
            Leg::Request => (host, name),
            Leg::Reply => (name, host),
        };
        let (fate, delay) = {
            let mut faults = self.network.shared.faults.lock();
            let (fate, delay) = faults.draw(&self.env, from, to, leg);
            faults
                .transmit(self.env.now(), from, to, body, payload)
                .map_or((Fate::Lost, delay), |time| (fate, delay + time))
        };
        if !delay.is_zero() {
            self.env.sleep(delay).await;
        }
        match fate {
            Fate::Arrives | Fate::ArrivesTwice => Ok(fate),
            Fate::Lost => Err(self.until_dead(call).await),
            Fate::Reset => Err(self.gone()),
        }
    }

    fn gone(&self) -> Status {
        unreachable(format!("mem://{} is gone", self.name))
    }
}

fn check_limits(
    config: &NetConfig,
    body: &[u8],
    sources: &[SharedBuf],
    destinations: &[usize],
) -> Result<(), Status> {
    let payload: usize = sources.iter().map(|source| source.len()).sum();
    let checks = [
        ("a body", body.len(), config.body_bytes_max),
        ("a payload", payload, config.payload_bytes_max),
        (
            "a bulk table",
            sources.len() + destinations.len(),
            u32::from(config.buffers_max),
        ),
    ];
    for (what, found, max) in checks {
        if found > max as usize {
            let error = FrameError::TooLarge {
                what,
                found: found as u64,
                max: u64::from(max),
            };
            return Err(Status::new(StatusCode::InvalidArgument, error.to_string()));
        }
    }
    Ok(())
}

struct MemBulk {
    /// Whose pushes these are.
    server: (MemNetwork, String),
    sources: Vec<SharedBuf>,
    lengths: Vec<usize>,
    program: Vec<ProgramBuf>,
    slot: Slot,
    results: mpsc::UnboundedSender<RawResults>,
}

#[async_trait]
impl BulkAccess for MemBulk {
    fn source(&self, index: usize) -> Option<&SharedBuf> {
        self.sources.get(index)
    }

    fn destination_length(&self, index: usize) -> Option<usize> {
        self.lengths.get(index).copied()
    }

    fn permit_push(&self, _bytes: usize) -> Soon<'_, Result<PushPermit, Status>> {
        // A push copies into the caller's memory at once, so nothing is under way.
        Soon::now(Ok(PushPermit::default()))
    }

    fn push(
        &self,
        pushes: Vec<Push>,
        _push_permit: PushPermit,
        _next: Next,
    ) -> Soon<'_, Result<(), Status>> {
        Soon::now(self.copy(pushes))
    }

    async fn send_results(&self, body: Vec<u8>, destinations: &[usize]) -> Result<(), Status> {
        let mut slot = self.slot.lock();
        let held = slot.as_mut().ok_or_else(gave_up)?;
        let given = destinations
            .iter()
            .map(|&index| Ok((index, held[index].take().ok_or_else(gave_up)?)));
        let results = RawResults {
            body: body.into(),
            destinations: given.collect::<Result<_, Status>>()?,
        };
        self.results.send(results).map_err(|_| gave_up())
    }
}

impl MemBulk {
    fn copy(&self, pushes: Vec<Push>) -> Result<(), Status> {
        let mut slot = self.slot.lock();
        let destinations = slot.as_mut().ok_or_else(gave_up)?;
        for Push {
            destination,
            offset,
            data,
        } in pushes
        {
            self.server.0.count_sent(&self.server.1, data.len());
            if let Some(program) = self.program.get(usize::from(destination.0)) {
                program.fill(offset, &data);
                continue;
            }
            let buf = destinations[usize::from(destination.0)].as_mut();
            buf.ok_or_else(gave_up)?[offset..offset + data.len()].copy_from_slice(&data);
        }
        Ok(())
    }
}

fn gave_up() -> Status {
    Status::new(StatusCode::Cancelled, "the caller no longer waits")
}

struct MemReply {
    /// `None` after the reply.
    sender: Option<oneshot::Sender<Result<Vec<u8>, Status>>>,
    config: Arc<NetConfig>,
    /// Given back when the reply is sent. A server that stops waits for all permits, and so loses
    /// no reply.
    _permits: (OwnedSemaphorePermit, OwnedSemaphorePermit),
}

impl ReplyTo for MemReply {
    fn reply(&mut self, result: Result<Vec<u8>, Status>) -> Soon<'_, ()> {
        let (sender, result) = (self.sender.take(), check_reply(&self.config, result));
        if sender.is_some_and(|sender| sender.send(result).is_err()) {
            tracing::trace!("the caller no longer waits");
        }
        Soon::now(())
    }

    fn end(&mut self) -> Soon<'_, ()> {
        Soon::now(())
    }
}
