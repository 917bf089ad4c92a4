//! The calling side of a connection: connecting, and sending requests.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use common::{
    buf::{ProgramBuf, RegionHandle, RegisteredBuf, SharedBuf, SharedMemory},
    descriptors,
    env::{Env, Instant},
    sync::{Permit, Semaphore},
    trace::TraceId,
};
use tokio::{net::TcpStream, sync::oneshot};
use types::{
    access::{PublicKey, split_address},
    status::{Status, StatusCode},
};

use super::{
    CloseReason, Context,
    calls::{Call, CallTable},
    greeting::{self, Greeted},
    link::{Closed, FEW_REQUESTS, Link},
    offer::Offer,
    push,
    reader::FrameReader,
    writer::OutFrame,
};
use crate::{
    config::NetConfig,
    connection::{Connection, OfProgram, Outgoing, RawReply, Route, Started, unreachable},
    frame::{
        self, FLAG_DESTINATIONS_IN_MEMORY, FLAG_IN_PARTS, FLAG_JOINS_PUSHES,
        FLAG_SOURCES_IN_MEMORY, FLAG_WATCHED, FrameError, Header, Kind, Lane, Position,
    },
    protection::Protection,
    soon::Soon,
    transport::{OwnMemory, tls::NotListed},
};

/// Resolves `host:port` or `host:port#KEY`, connects to it, and exchanges Hellos. A server on this
/// host gets access to `memory`, in which the buffers of calls may lie. Servers on other hosts may
/// use RDMA.
///
/// # Errors
/// Unreachable, or Unsupported when there is no common protocol version.
pub(crate) async fn connect(
    context: Context,
    address: &str,
    lane: Lane,
    memory: Option<&Arc<SharedMemory>>,
) -> Result<Arc<dyn Connection>, Status> {
    let (host, key) = split_address(address).map_err(|error| {
        let message = format!("the address `{address}` is wrong: {error}");
        Status::new(StatusCode::InvalidArgument, message)
    })?;
    if let Some(rdma) = &context.rdma {
        // The server would wait for the Hello meanwhile.
        rdma.open(&context.env).await;
    }
    // Read before the greeting, so that a key that is set meanwhile leads to another connection.
    let protection = context.protection.clone().filter(|_| key.is_some());
    let keyed = protection.map(|protection| (protection.key_count(), protection));
    let stream = open(&context, host).await?;
    let (offer, again_at) = Offer::choose(&context, host, lane, &stream, memory).await;
    let mut is_withdrawn = false;
    let greeted = match greet(&context, stream, lane, key, &offer).await {
        Err(reason) if offer.may_cause(&reason) => {
            is_withdrawn = true;
            offer.log(&context, &reason);
            let stream = open(&context, host).await?;
            greet(&context, stream, lane, key, &Offer::Nothing).await
        }
        greeted => greeted,
    };
    // A server without RDMA has not failed.
    let has_failed = match &greeted {
        Ok(greeted) => greeted.memory.is_none() && greeted.hello.rdma.is_some() || is_withdrawn,
        Err(reason) => offer.may_cause(reason),
    };
    let again_at = offer.note(&context, host, has_failed).or(again_at);
    let failed = |reason: CloseReason| {
        let code = match &reason {
            CloseReason::Io(error) if is_refusal(error) => StatusCode::NotListed,
            CloseReason::Refused { reason } if reason == greeting::NO_KEY => StatusCode::NotListed,
            CloseReason::Version { .. } | CloseReason::Refused { .. } => StatusCode::Unsupported,
            _ => StatusCode::Unreachable,
        };
        Status::new(code, format!("{host}: {reason}"))
    };
    Ok(start(
        context,
        host,
        greeted.map_err(failed)?,
        again_at,
        keyed,
    ))
}

/// Whether the server does not accept the key of this process.
fn is_refusal(error: &io::Error) -> bool {
    error
        .get_ref()
        .is_some_and(|reason| reason.is::<NotListed>())
}

async fn open(context: &Context, host: &str) -> Result<TcpStream, Status> {
    let limit = Duration::from_millis(context.config.connect_ms_max);
    match context.env.timeout(limit, TcpStream::connect(host)).await {
        Ok(Ok(stream)) => Ok(stream),
        // This says nothing about the peer, which may be healthy.
        Ok(Err(error)) if descriptors::are_used_up(&error) => {
            let message = format!("no descriptor is left to connect to {host}: {error}");
            Err(Status::new(StatusCode::Overloaded, message).refused())
        }
        Ok(Err(error)) => Err(unreachable(format!("cannot connect to {host}: {error}"))),
        Err(_) => {
            let ms = limit.as_millis();
            Err(unreachable(format!("{host} did not answer within {ms} ms")))
        }
    }
}

async fn greet(
    context: &Context,
    stream: TcpStream,
    lane: Lane,
    key: Option<PublicKey>,
    offer: &Offer,
) -> Result<Greeted<Box<dyn OwnMemory>>, CloseReason> {
    let ms = context.config.connect_ms_max;
    let greeting = greeting::greet_server(context, stream, lane, key, offer);
    let greeted = context.env.timeout(Duration::from_millis(ms), greeting);
    greeted.await.unwrap_or(Err(CloseReason::Handshake { ms }))
}

/// Starts the tasks of a connection. A better transport may work from `again_at` on.
fn start(
    context: Context,
    host: &str,
    greeted: Greeted<Box<dyn OwnMemory>>,
    again_at: Option<Instant>,
    keyed: Option<(u64, Protection)>,
) -> Arc<dyn Connection> {
    let Greeted {
        mut reader,
        socket,
        hello,
        memory,
        ..
    } = greeted;
    socket.reset_on_close();
    let link = Link::new(&context, host.into(), socket, Arc::default());
    let (shared, can_land) = (Arc::new(CallTable::new(link, memory)), reader.can_land());
    reader.progress = shared.liveness.received.clone();
    shared.link.adopt(
        context
            .env
            .spawn_here("client-liveness", shared.clone().watch()),
    );
    let (reading, writing) = (shared.clone(), shared.clone());
    let stall = context.config.stall();
    shared
        .link
        .adopt(context.env.spawn_here("client-writer", async move {
            let reason = writing.link.write_frames(stall).await;
            writing.close(&reason);
        }));
    shared
        .link
        .adopt(context.env.spawn_here("client-reader", async move {
            let reason = read_replies(&reading, &mut reader).await;
            reading.close(&reason);
        }));
    let outstanding = hello.outstanding_max.min(context.config.outstanding_max);
    Arc::new(FramedConnection {
        env: context.env,
        config: context.config,
        shared,
        can_land,
        again_at,
        keyed,
        outstanding: Semaphore::new(outstanding.max(1)),
        next_request: AtomicU64::new(1),
        was_silent: AtomicBool::new(false),
    })
}

/// Reads frames until the connection fails.
async fn read_replies(shared: &CallTable, reader: &mut FrameReader) -> CloseReason {
    loop {
        if let Err(reason) = read_reply(shared, reader).await {
            return reason;
        }
    }
}

async fn read_reply(shared: &CallTable, reader: &mut FrameReader) -> Result<(), CloseReason> {
    let header = reader.header().await?;
    let body = reader.bytes(header.body_and_table_length()).await?;
    if frame::body_checksum(&body) != header.body_checksum {
        return Err(FrameError::BodyChecksum.into());
    }
    match header.kind {
        Kind::Reply => shared.complete(&header, body),
        Kind::Results => shared.pass_results(&header, body)?,
        Kind::Push => push::read(shared, reader, &header, body).await?,
        Kind::Progress => shared.liveness.note(&header, shared.link.progress.bytes()),
        Kind::Goodbye => {
            let reason = String::from_utf8_lossy(&body);
            tracing::debug!(peer = %shared.link.peer, %reason, "the peer sent a Goodbye");
            shared.retired.store(true, Ordering::Release);
        }
        Kind::Hello | Kind::Request => {
            let what = "a frame that only clients send";
            return Err(FrameError::Inconsistent { what }.into());
        }
    }
    Ok(())
}

struct FramedConnection {
    env: Env,
    config: Arc<NetConfig>,
    shared: Arc<CallTable>,
    /// See `FrameReader::can_land`.
    can_land: bool,
    /// When to connect again, to try RDMA.
    again_at: Option<Instant>,
    /// If the server has a key: how many keys this process had had when it connected.
    keyed: Option<(u64, Protection)>,
    outstanding: Semaphore,
    next_request: AtomicU64,
    /// See `retire_if_silent`.
    was_silent: AtomicBool,
}

impl Drop for FramedConnection {
    fn drop(&mut self) {
        self.shared.close(&CloseReason::Local);
    }
}

/// A call in the table of its connection. Dropping it ends the wait for the reply. A caller often
/// stops waiting because it has learned in another way that the peer is gone. So this is treated
/// like a missed deadline.
pub(crate) struct Begun<'a> {
    connection: &'a FramedConnection,
    id: u64,
    deadline: Instant,
    /// Ends when the request is queued.
    sending: Soon<'a, Result<(), Closed>>,
    /// Whether the request is queued, so that the server will get it.
    is_sent: bool,
    is_answered: bool,
    receiver: oneshot::Receiver<RawReply>,
    _permit: Permit<&'a Semaphore>,
}

impl Begun<'_> {
    /// Waits until the request is sent and answered.
    pub(crate) async fn reply(&mut self) -> RawReply {
        let connection = self.connection;
        let exchange = async {
            // When the link is closed, the receiver gets that error, too.
            self.is_sent = (&mut self.sending).await.is_ok();
            (&mut self.receiver).await
        };
        match connection.env.timeout_at(self.deadline, exchange).await {
            Ok(Ok(reply)) => {
                self.is_answered = true;
                reply
            }
            Ok(Err(_)) => RawReply::unsent(connection.shared.broken(), Vec::new()),
            Err(_) => RawReply {
                result: Err(connection.late()),
                destinations: self.end().unwrap_or_default(),
            },
        }
    }

    /// Returns the destinations, without those that are still in use. `None` when the reply has
    /// come.
    fn end(&self) -> Option<Vec<Option<RegisteredBuf>>> {
        let destinations = self.connection.shared.abandon(self.id, self.is_sent)?;
        self.connection.retire_if_silent();
        Some(destinations)
    }
}

impl Drop for Begun<'_> {
    fn drop(&mut self) {
        if !self.is_answered {
            drop(self.end());
        }
    }
}

impl FramedConnection {
    /// Sends a request, or queues it.
    fn begin<'a>(&'a self, mut request: Outgoing, permit: Permit<&'a Semaphore>) -> Started<'a> {
        let destinations = std::mem::take(&mut request.bulk.destinations);
        let unsent = |status, bufs| Started::Other(Soon::now(RawReply::unsent(status, bufs)));
        let id = self.next_request.fetch_add(1, Ordering::Relaxed);
        let now = self.env.now();
        let memory = self.shared.memory.as_deref();
        // Within a host, there is no network that could fail.
        let is_watched = request.is_watched() && self.transport() != "shm";
        let flags = flag(request.results.is_some(), FLAG_IN_PARTS) | flag(is_watched, FLAG_WATCHED);
        let prepared = prepare(
            &self.config,
            id,
            &mut request,
            flags,
            &destinations,
            memory,
            now,
        );
        let Prepared {
            frame,
            sources,
            is_filled_directly,
        } = match prepared {
            Ok(prepared) => prepared,
            Err(error) => {
                let message = format!("request to {}: {error}", self.shared.link.peer);
                let status = Status::new(StatusCode::InvalidArgument, message);
                return unsent(status, destinations);
            }
        };
        let Some((landing, source)) = hand_over(request.program) else {
            let status = Status::new(StatusCode::Cancelled, "a read of the request has ended");
            return unsent(status, destinations);
        };
        let (call, receiver) = Call::new(destinations, landing, request.results);
        let call = call.accessed(sources, source, is_filled_directly);
        let under_way = match self.register(id, call, now) {
            Ok(under_way) => under_way,
            Err(destinations) => return unsent(self.shared.broken(), destinations),
        };
        if is_watched {
            self.shared.liveness.called.notify_one();
        }
        let sending = (self.shared.link).send(frame.at_once(under_way <= FEW_REQUESTS));
        Started::Framed(Begun {
            connection: self,
            id,
            deadline: request.deadline,
            is_sent: matches!(sending, Soon::Now(_)),
            sending,
            is_answered: false,
            receiver,
            _permit: permit,
        })
    }

    /// Makes a call when fewer others are under way.
    async fn call_later(&self, request: Outgoing) -> RawReply {
        let permit = Permit::take(&self.outstanding, 1);
        match self.env.timeout_at(request.deadline, permit).await {
            Ok(Some(permit)) => self.begin(request, permit).reply().await,
            Ok(None) | Err(_) => RawReply::unsent(self.late(), request.bulk.destinations),
        }
    }
}

#[async_trait]
impl Connection for FramedConnection {
    fn call(&self, request: Outgoing) -> Started<'_> {
        match Permit::try_take(&self.outstanding, 1) {
            Some(permit) => self.begin(request, permit),
            None => Started::Other(Soon::later(self.call_later(request))),
        }
    }

    async fn route(&self, program: &OfProgram) -> Option<Route> {
        let Some(memory) = &self.shared.memory else {
            return (program.is_source || self.can_land).then_some(Route::Frames);
        };
        let (position, shut_out) = memory.lend(&self.env, &program.buf).await?;
        Some(Route::Direct(position, shut_out))
    }

    fn is_open(&self) -> bool {
        self.is_intact() && !self.was_silent.load(Ordering::Acquire)
    }

    fn is_given_up(&self) -> bool {
        self.is_intact() && self.was_silent.load(Ordering::Acquire)
    }

    fn is_silent(&self) -> bool {
        let longest = Duration::from_millis(self.config.connect_ms_max);
        let table = self.shared.table.lock();
        let since = table.as_ref().and_then(|table| table.unanswered_since);
        since.is_some_and(|since| self.env.now().saturating_duration_since(since) >= longest)
    }

    fn is_replaceable(&self) -> bool {
        self.again_at.is_some_and(|time| self.env.now() >= time)
    }

    fn transport(&self) -> &'static str {
        let memory = self.shared.memory.as_ref();
        memory.map_or("tcp", |memory| memory.transport())
    }
}

impl FramedConnection {
    fn late(&self) -> Status {
        let message = format!("{} did not answer in time", self.shared.link.peer);
        Status::new(StatusCode::DeadlineExceeded, message)
    }

    /// Called after a call without an answer. When the peer has been silent for too long, its
    /// machine may be gone, which the kernel detects only after a while. The next call then gets a
    /// new connection, which either works or fails at once.
    fn retire_if_silent(&self) {
        if self.is_silent() {
            self.was_silent.store(true, Ordering::Release);
        }
    }

    /// Whether it can take calls, apart from the silence of the peer.
    fn is_intact(&self) -> bool {
        let (keyed, memory) = (self.keyed.as_ref(), self.shared.memory.as_ref());
        self.shared.link.is_open()
            && keyed.is_none_or(|(count, protection)| protection.key_count() == *count)
            && !self.shared.retired.load(Ordering::Acquire)
            && !memory.is_some_and(|memory| memory.is_full())
    }

    /// Adds a call to the table. Returns how many are under way with it. Gives the destinations
    /// back when the connection is closed.
    fn register(&self, id: u64, call: Call, now: Instant) -> Result<usize, Vec<RegisteredBuf>> {
        let mut table = self.shared.table.lock();
        let Some(table) = table.as_mut() else {
            return Err(call.into_destinations());
        };
        table.calls.insert(id, call);
        table.unanswered_since.get_or_insert(now);
        Ok(table.calls.len())
    }
}

/// What a call keeps of the memory of a program: its destinations, or a source that the server
/// reads directly. `None` if a loan has ended.
fn hand_over(program: Vec<OfProgram>) -> Option<(Vec<ProgramBuf>, Option<ProgramBuf>)> {
    let (mut destinations, mut source) = (Vec::new(), None);
    for OfProgram {
        buf,
        is_source,
        route,
    } in program
    {
        match (is_source, route) {
            (true, Route::Frames) => {}
            // A late server need not be shut out: it changes nothing here, and other bytes do not
            // match the checksum.
            (true, Route::Direct(..)) => source = Some(buf),
            (false, Route::Frames) => destinations.push(buf),
            (false, Route::Direct(_, shut_out)) => {
                if !buf.give_to_device(shut_out) {
                    destinations.iter().for_each(ProgramBuf::device_has_ended);
                    return None;
                }
                destinations.push(buf);
            }
        }
    }
    Some((destinations, source))
}

/// A request that can be sent.
struct Prepared {
    frame: OutFrame,
    /// The sources that are not in the frame, because the server reads them directly.
    sources: Vec<SharedBuf>,
    /// Whether the server writes to the destinations directly.
    is_filled_directly: bool,
}

/// Makes the frame of a request and checks it against the limits. Buffers in `memory` do not travel
/// in frames.
fn prepare(
    config: &NetConfig,
    id: u64,
    request: &mut Outgoing,
    flags: u16,
    destinations: &[RegisteredBuf],
    memory: Option<&dyn OwnMemory>,
    now: Instant,
) -> Result<Prepared, FrameError> {
    let sources = std::mem::take(&mut request.bulk.sources);
    let mut body = std::mem::take(&mut request.body);
    let program = |is_source| {
        request
            .program
            .iter()
            .filter(move |it| it.is_source == is_source)
    };
    let position = |region: RegionHandle<'_>, offset| memory?.position(&region, offset);
    let of_program = |program: &OfProgram| match program.route {
        Route::Frames => (None, program.buf.len()),
        Route::Direct(position, _) => (Some(position), program.buf.len()),
    };
    let of_sources = sources
        .iter()
        .map(|buf| (position(buf.region(), buf.region_offset()), buf.len()))
        .chain(program(true).map(of_program));
    let of_destinations = destinations
        .iter()
        .map(|buf| (position(buf.region(), buf.region_offset()), buf.len()))
        .chain(program(false).map(of_program));
    let source_count = sources.len() + program(true).count();
    let count = destinations.len() + program(false).count();
    let too_many = |_| FrameError::TooLarge {
        what: "a bulk table",
        found: (source_count + count) as u64,
        max: u64::from(config.buffers_max),
    };
    let mut header = Header::new(Kind::Request);
    header.request_id = id;
    header.service = request.service;
    header.method = request.method;
    header.method_version = request.method_version;
    header.source_count = u16::try_from(source_count).map_err(too_many)?;
    header.destination_count = u16::try_from(count).map_err(too_many)?;
    header.body_length = u32::try_from(body.len()).unwrap_or(u32::MAX);
    header.payload_length = sources
        .iter()
        .map(|source| source.len())
        .chain(program(true).map(|it| it.buf.len()))
        .sum::<usize>() as u64;
    header.deadline_ms = remaining_ms(request.deadline, now);
    header.trace = request.trace.map_or(0, TraceId::number);
    header.check(config)?;
    let are_read_directly = append_table(&mut body, of_sources)?;
    let is_filled_directly = append_table(&mut body, of_destinations)?;
    header.flags = flags
        | flag(count > 1, FLAG_JOINS_PUSHES)
        | flag(are_read_directly, FLAG_SOURCES_IN_MEMORY)
        | flag(is_filled_directly, FLAG_DESTINATIONS_IN_MEMORY);
    header.body_checksum = frame::body_checksum(&body);
    let (payload, sources) = if are_read_directly {
        (Vec::new(), sources)
    } else {
        (sources, Vec::new())
    };
    Ok(Prepared {
        frame: OutFrame::new(&header, body, payload).ending_with(
            program(true)
                .find(|_| !are_read_directly)
                .map(|it| it.buf.clone()),
        ),
        sources,
        is_filled_directly,
    })
}

fn flag(is_set: bool, flag: u16) -> u16 {
    if is_set { flag } else { 0 }
}

/// Appends buffers to the bulk table. Takes their positions in the memory that the server can
/// access, and their lengths. If one of them lies elsewhere, the key of each is its position in the
/// call. Returns whether the server accesses them.
fn append_table(
    body: &mut Vec<u8>,
    buffers: impl Iterator<Item = (Option<Position>, usize)> + Clone,
) -> Result<bool, FrameError> {
    let (start, mut are_in_memory) = (body.len(), true);
    let in_memory = buffers.clone().map_while(|(position, length)| {
        are_in_memory = position.is_some();
        Some((position?, length))
    });
    frame::append_table(body, in_memory)?;
    if are_in_memory {
        return Ok(body.len() > start);
    }
    body.truncate(start);
    let in_call = (0..)
        .zip(buffers)
        .map(|(key, (_, length))| (Position { key, access_key: 0 }, length));
    frame::append_table(body, in_call).map(|()| false)
}

/// The time that is left, rounded up, so that a deadline in less than a millisecond is not missed
/// at once.
fn remaining_ms(deadline: Instant, now: Instant) -> u32 {
    let left = deadline.saturating_duration_since(now);
    u32::try_from(left.as_micros().div_ceil(1000)).unwrap_or(u32::MAX)
}
