//! The connection of a program. When the program ends or closes it, everything that it has
//! registered ends too.

use std::{
    collections::BTreeMap,
    future::pending,
    io,
    os::{
        fd::{AsFd as _, OwnedFd},
        unix::net::UnixStream as StdStream,
    },
    sync::Arc,
};

use common::{
    descriptors::{self, Untrusted},
    env::Env,
    shutdown::{Shutdown, ShutdownSignal},
    sync::Mutex,
};
use files::Tenant;
use handover::{Found, HandoverRecord, Kind};
use ring::{
    FORBID_HOLES, RingOptions,
    protocol::{
        layout::{Request, RingMemory, size_for},
        message::{Answer, Command, LENGTH, MemoryId, VERSION, encode_reply, number_of, numbered},
        socket::{Waiting, receive_command, send_message},
    },
};
use rustix::io::Errno;
use tokio::{io::Interest, net::UnixStream, sync::mpsc};

use crate::{
    batching::Batching,
    io::Kind as IoKind,
    memory::Memory,
    open_file::OpenFile,
    process::{self, Process},
    queue::Queue,
    quota::{Resource, Share},
    records::{
        CommandRecord, IoRecord, Left, LeftSession, MemoryRecord, RingRecord, SessionId,
        SessionRecord, Taken,
    },
    ring_task::RingTask,
    shared::RingSessions,
    stalls::UserStalls,
    tables::Tables,
};

/// Exists while a session or a ring runs. The end of the mount waits until there are none.
pub(crate) type Alive = mpsc::Sender<()>;

/// The connection of one program, which owns everything that the program has registered.
#[derive(Debug)]
pub(crate) struct Session {
    shared: Arc<RingSessions>,
    tables: Arc<Tables>,
    /// Processes of the same user can share memory, also in other containers.
    user: u32,
    tenant: Tenant,
    stalls: Arc<UserStalls>,
    process: Option<i32>,
    /// Identifies the session for `RingServer::control`.
    id: SessionId,
    ids: Mutex<BTreeMap<u32, KnownMemory>>,
    /// Ends the rings.
    ended: Shutdown,
    alive: Alive,
    _share: Share,
    _left: Left,
}

/// Memory that the session has registered.
#[derive(Debug)]
struct KnownMemory {
    id: MemoryId,
    /// Whether this session has made the memory.
    owns_id: bool,
    /// A previous process has registered it.
    is_resumed: bool,
    _left: Left,
}

/// A reply with its descriptors.
type Reply = Result<(Answer, Vec<Arc<OwnedFd>>), Errno>;

fn about_memory(number: u32, size: u64) -> Answer {
    Answer {
        number,
        size,
        ..Answer::default()
    }
}

/// Serves a program until it ends, or `server_ended` is triggered.
pub(crate) async fn serve(
    shared: Arc<RingSessions>,
    connection: Untrusted<UnixStream>,
    server_ended: ShutdownSignal,
    alive: Alive,
) {
    // From a new generator, because programs see the ids and must not be able to compute those of
    // others.
    let id = Env::real().random_u128().to_le_bytes();
    let handover = shared.files.handover().clone();
    let held = handover.hold(&[connection.as_fd()]);
    let session = SessionRecord {
        id,
        held: held.number(),
    };
    let left = Left {
        kept: handover.keep(Kind::RingSession, &session),
        _held: held,
    };
    if let Some(session) = Session::new(shared, &connection, id, left, alive) {
        session.run(&connection, server_ended, None).await;
    }
}

/// Takes over a program that a previous process has served. The result serves it. `None` if the
/// program has ended.
pub(crate) fn resume(
    shared: &Arc<RingSessions>,
    session: Taken<SessionRecord>,
    left: LeftSession,
    server_ended: ShutdownSignal,
    alive: &Alive,
) -> Option<impl Future<Output = ()> + use<>> {
    let socket = StdStream::from(session.files.into_iter().next()?);
    let connection = socket
        .set_nonblocking(true)
        .and_then(|()| UnixStream::from_std(socket));
    let connection = Untrusted::from(connection.ok()?);
    let session = Session::new(
        shared.clone(),
        &connection,
        session.content.id,
        session.left,
        alive.clone(),
    )?;
    let command = session.take_over(left);
    Some(async move { session.run(&connection, server_ended, command).await })
}

/// Copies the next command without taking it. `None` if anything else comes next.
fn peek_command(connection: &UnixStream) -> Result<Option<[u8; LENGTH]>, Errno> {
    // One byte more, so that a longer message is recognized.
    let mut bytes = [0; LENGTH + 1];
    let length = descriptors::peek(connection, &mut bytes)?;
    Ok(bytes[..length].try_into().ok())
}

/// The next message, which stays in the socket. `None` when the program has closed the connection,
/// or it has failed.
async fn peek(connection: &UnixStream) -> Option<[u8; LENGTH]> {
    let peek = || peek_command(connection).map_err(io::Error::from);
    let peeked = connection.async_io(Interest::READABLE, peek).await;
    peeked.ok().flatten()
}

impl Session {
    /// `None` if the user has too many sessions, or the program has ended.
    fn new(
        shared: Arc<RingSessions>,
        connection: &UnixStream,
        id: SessionId,
        left: Left,
        alive: Alive,
    ) -> Option<Self> {
        let peer = connection.peer_cred().ok()?;
        let user = peer.uid();
        let tenant = process::tenant(user, peer.pid().map_or(0, i32::unsigned_abs));
        let Ok(share) = shared.quotas.take(tenant, Resource::Sessions, 1) else {
            shared.log_offence(user, peer.pid(), "the user has too many sessions");
            return None;
        };
        Some(Self {
            stalls: shared.stalls.of(shared.files.env(), tenant),
            shared,
            tables: Arc::default(),
            user,
            tenant,
            process: peer.pid(),
            id,
            ids: Mutex::default(),
            ended: Shutdown::new(),
            alive,
            _share: share,
            _left: left,
        })
    }

    /// `command` is one that the previous process has taken, and to which it may not have replied.
    async fn run(
        &self,
        connection: &UnixStream,
        mut server_ended: ShutdownSignal,
        command: Option<Found<CommandRecord>>,
    ) {
        let process = self.process.and_then(Process::find);
        let process_ended = async {
            match process {
                Some(process) => process.end().await,
                None => pending().await,
            }
        };
        let ended = tokio::select! {
            ended = self.answer_all(connection, command) => ended,
            () = process_ended => Ok(()),
            () = server_ended.wait() => Ok(()),
        };
        if let Err(reason) = ended {
            self.shared.log_offence(self.user, self.process, reason);
        }
        self.end();
    }

    /// # Errors
    /// What the program has done wrong.
    async fn answer_all(
        &self,
        connection: &UnixStream,
        earlier: Option<Found<CommandRecord>>,
    ) -> Result<(), &'static str> {
        let mut is_known = self.shared.sessions.lock().contains_key(&self.id);
        if let Some(earlier) = earlier {
            let message = earlier.content.message.as_slice();
            // Otherwise the previous process has not taken it.
            if peek_command(connection)
                .ok()
                .flatten()
                .as_ref()
                .map(|next| &next[..])
                != Some(message)
                && let Ok(message) = message.try_into()
            {
                self.handle(connection, message, &mut is_known).await?;
            }
        }
        while let Some(message) = peek(connection).await {
            let command = CommandRecord {
                session: self.id,
                message: message.to_vec(),
            };
            let handover = self.shared.files.handover();
            let kept = handover.keep(Kind::RingCommand, &command);
            let _taken = receive_command(connection).is_ok();
            self.handle(connection, &message, &mut is_known).await?;
            drop(kept);
        }
        Ok(())
    }

    async fn handle(
        &self,
        connection: &UnixStream,
        message: &[u8; LENGTH],
        is_known: &mut bool,
    ) -> Result<(), &'static str> {
        let command = Command::decode(message).ok_or("a message is malformed")?;
        let reply = match &command {
            Command::Hello { version: VERSION } => {
                *is_known = true;
                self.greet()
            }
            Command::Hello { .. } => Err(Errno::PROTONOSUPPORT),
            _ if !*is_known => return Err("the first message is missing"),
            Command::MakeRing(options) => self.make_ring(options).await,
            _ => self.answer(&command),
        };
        if command.has_reply() {
            let number = number_of(message);
            send_reply(connection, reply, number).map_err(|_| "a reply cannot be sent")?;
        }
        Ok(())
    }

    /// Takes over what the program has registered in the previous process. Returns a command
    /// without reply.
    fn take_over(&self, left: LeftSession) -> Option<Found<CommandRecord>> {
        let (files, quotas) = (&self.shared.files, &self.shared.quotas);
        for mut memory in left.memories {
            let MemoryRecord { number, id, .. } = memory.content;
            let opened = memory.files.pop().ok_or(Errno::BADF);
            let opened =
                opened.and_then(|file| Memory::open(files.env(), quotas, self.tenant, file));
            let Ok(opened) = opened.map(Arc::new) else {
                continue;
            };
            let owns_id =
                memory.content.owns_id && self.shared.memories.add(self.user, id, &opened).is_ok();
            self.tables.memories.put(number, opened);
            let known = KnownMemory {
                id,
                owns_id,
                is_resumed: true,
                _left: memory.left,
            };
            self.ids.lock().insert(number, known);
        }
        for file in left.files {
            let (open, share) = (
                files.resumed_duplicate(file.content.handle),
                quotas.take(self.tenant, Resource::Files, 1),
            );
            if let (Ok(open), Ok(share)) = (open, share) {
                let is_synchronous = file.content.is_synchronous;
                let open =
                    OpenFile::new(files, &self.tables.write_rings, open, is_synchronous, share);
                let _kept = open.kept.set(file.kept).is_ok();
                self.tables.files.put(file.content.number, Arc::new(open));
            }
        }
        for (ring, ios) in left.rings {
            if let Err(errno) = self.take_over_ring(ring, ios) {
                tracing::warn!(user = self.user, %errno, "a ring has ended with the previous process");
            }
        }
        // Last, because files can be registered from here on.
        let _hello = self.greet();
        left.command
    }

    fn take_over_ring(
        &self,
        ring: Taken<RingRecord>,
        ios: Vec<Found<IoRecord>>,
    ) -> Result<(), Errno> {
        let files = <[OwnedFd; 2]>::try_from(ring.files);
        let [memory, socket] = files.map_err(|_| Errno::BADF)?;
        let Some(Command::MakeRing(options)) = Command::decode(&ring.content.command) else {
            return Err(Errno::PROTO);
        };
        let memory = RingMemory::open(memory.as_fd(), options.entries)?;
        let socket = StdStream::from(socket);
        let socket = socket
            .set_nonblocking(true)
            .and_then(|()| UnixStream::from_std(socket));
        let queue = Queue::resume(
            memory,
            self.stalls.clone(),
            socket.map_err(|_| Errno::IO)?,
            options.entries,
        );
        let begun = ios.into_iter();
        let begun =
            begun.filter(|io| !queue.is_past(io.content.count, io.kept.get(IoRecord::RESULT)));
        let begun: Vec<_> = begun.map(|io| (io.content.request(), io.kept)).collect();
        if u32::try_from(begun.len()) != Ok(queue.under_way()) {
            return Err(Errno::PROTO);
        }
        // The previous process may have published results without a wake-up.
        queue.wake();
        self.start_ring(&options, queue, ring.left, begun)
    }

    fn greet(&self) -> Reply {
        let known = (self.tenant, self.tables.clone());
        self.shared.sessions.lock().insert(self.id, known);
        let answer = Answer {
            id: self.id,
            ..Answer::default()
        };
        Ok((answer, Vec::new()))
    }

    fn answer(&self, command: &Command) -> Reply {
        match command {
            Command::Hello { .. } | Command::MakeRing(_) => Err(Errno::PROTO),
            Command::MakeMemory { id, size } => {
                // The previous process may have made it, and died before the reply.
                if let Some(number) = self.own_memory(id)
                    && let Some(memory) = self.tables.memories.get(number)
                    && memory.size() == *size
                {
                    return Ok((about_memory(number, *size), vec![memory.file()]));
                }
                let (env, quotas) = (self.shared.files.env(), &self.shared.quotas);
                let memory = Arc::new(Memory::create(env, quotas, self.tenant, *size)?);
                let file = memory.file();
                self.shared.memories.add(self.user, *id, &memory)?;
                let number = self.remember(*id, true, memory)?;
                Ok((about_memory(number, *size), vec![file]))
            }
            Command::OpenMemory { id } => {
                let known = self.shared.memories.find(self.user, *id);
                let share = self
                    .shared
                    .quotas
                    .take(self.tenant, Resource::Memories, 1)?;
                let memory = known.ok_or(Errno::NOENT)?.duplicate(share);
                let (size, file) = (memory.size(), memory.file());
                let number = self.remember(*id, false, Arc::new(memory))?;
                Ok((about_memory(number, size), vec![file]))
            }
            Command::ForgetMemory { memory } => {
                let known = self.ids.lock().get(memory).map(|known| known.id);
                let id = known.ok_or(Errno::BADF)?;
                if let Some(memory) = self.tables.memories.get(*memory) {
                    self.shared.memories.forget(self.user, id, &memory);
                }
                Ok(Default::default())
            }
            Command::DropMemory { memory } => {
                let known = self.ids.lock().remove(memory);
                let memory = self.tables.memories.remove(*memory);
                if let (Some(known), Some(memory)) = (known, memory)
                    && known.owns_id
                {
                    self.shared.memories.forget(self.user, known.id, &memory);
                }
                Ok(Default::default())
            }
            Command::CloseFile { file } => {
                drop(self.tables.files.remove(*file));
                Ok(Default::default())
            }
        }
    }

    /// The memory that this session has made with an id, if the previous process has done that.
    fn own_memory(&self, id: &MemoryId) -> Option<u32> {
        let ids = self.ids.lock();
        let mut own = ids.iter();
        let own = own.find(|(_, known)| known.id == *id && known.owns_id && known.is_resumed);
        own.map(|(number, _)| *number)
    }

    fn remember(&self, id: MemoryId, owns_id: bool, memory: Arc<Memory>) -> Result<u32, Errno> {
        let handover = self.shared.files.handover();
        let held = handover.hold(&[memory.file().as_fd()]);
        let number = self.tables.memories.add(memory).ok_or(Errno::NOTCONN)?;
        let memory = MemoryRecord {
            session: self.id,
            number,
            id,
            owns_id,
            held: held.number(),
        };
        let known = KnownMemory {
            id,
            owns_id,
            is_resumed: false,
            _left: Left {
                kept: handover.keep(Kind::RingMemory, &memory),
                _held: held,
            },
        };
        self.ids.lock().insert(number, known);
        Ok(number)
    }

    async fn make_ring(&self, options: &RingOptions) -> Reply {
        if !Batching::new(options).fits(options.entries) {
            return Err(Errno::INVAL);
        }
        // Allocating the memory of a large ring takes many milliseconds.
        let (env, entries) = (self.shared.files.env(), options.entries);
        let made = env.blocking(move || RingMemory::create(entries)).await;
        let (memory, file) = made?;
        let sockets = socket_pair();
        let (here, there) =
            sockets.map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO))?;
        let handover = self.shared.files.handover();
        let held = handover.hold(&[file.as_fd(), here.as_fd()]);
        let ring = RingRecord {
            session: self.id,
            command: Command::MakeRing(options.clone()).encode().to_vec(),
            held: held.number(),
        };
        let left = Left {
            kept: handover.keep(Kind::Ring, &ring),
            _held: held,
        };
        let queue = Queue::new(memory, self.stalls.clone(), here, options.entries);
        self.start_ring(options, queue, left, Vec::new())?;
        Ok((Answer::default(), vec![Arc::new(file), Arc::new(there)]))
    }

    /// Starts the task of a ring. `begun` are I/Os that are under way already.
    fn start_ring(
        &self,
        options: &RingOptions,
        queue: Queue,
        left: Left,
        begun: Vec<(Request, HandoverRecord)>,
    ) -> Result<(), Errno> {
        let (quotas, size) = (&self.shared.quotas, size_for(options.entries)?);
        let shares = [
            quotas.take(self.tenant, Resource::Rings, 1)?,
            quotas.take(self.tenant, Resource::RingBytes, size as u64)?,
        ];
        let task = RingTask {
            rest: queue.rest(left.kept.get(RingRecord::BEGUN)),
            shared: self.shared.clone(),
            tables: self.tables.clone(),
            kind: Arc::new(IoKind {
                departures: Arc::default(),
                tenant: self.tenant,
                process: self.process.map_or(0, i32::unsigned_abs),
                stalls: self.stalls.clone(),
                direction: options.direction,
                priority: options.priority,
                forbids_holes: options.flags & FORBID_HOLES != 0,
                verifies: false.into(),
                is_introduced: false.into(),
            }),
            queue,
            batching: Batching::new(options),
            is_full: false,
            seen: 0,
            results: Arc::default(),
            pause: None,
            _shares: shares,
            barriers: (options.direction == ring::Direction::Write)
                .then(|| self.tables.write_rings.add()),
            due: Vec::new(),
            left,
            begun,
        };
        let (ended, alive) = (self.ended.signal(), self.alive.clone());
        let _task = self.shared.files.env().spawn("ring", async move {
            task.serve(ended).await;
            drop(alive);
        });
        Ok(())
    }

    fn end(&self) {
        self.ended.trigger();
        self.shared.sessions.lock().remove(&self.id);
        let ids = std::mem::take(&mut *self.ids.lock());
        for (number, known) in ids.into_iter().filter(|(_, known)| known.owns_id) {
            if let Some(memory) = self.tables.memories.get(number) {
                self.shared.memories.forget(self.user, known.id, &memory);
            }
        }
        self.tables.end();
    }
}

/// The sockets of a ring. The second one is for the program.
fn socket_pair() -> io::Result<(UnixStream, OwnedFd)> {
    let (here, there) = StdStream::pair()?;
    // Linux 5.14 has no urgent bytes, but accepts this too.
    rustix::net::sockopt::set_socket_oobinline(&here, true)?;
    here.set_nonblocking(true)?;
    Ok((UnixStream::from_std(here)?, there.into()))
}

/// Never waits for the program.
fn send_reply(connection: &UnixStream, reply: Reply, number: u64) -> Result<(), Errno> {
    let (reply, files) = match reply {
        Ok((answer, files)) => (Ok(answer), files),
        Err(errno) => (Err(errno), Vec::new()),
    };
    let descriptors: Vec<_> = files.iter().map(|file| file.as_fd()).collect();
    let message = numbered(encode_reply(&reply), number);
    match send_message(connection, &message, &descriptors, Waiting::Forbidden) {
        // The program has closed the connection, and the next message says so.
        Ok(()) | Err(Errno::PIPE | Errno::CONNRESET) => Ok(()),
        // Without a reply, the program would wait. The end of the session ends that.
        Err(errno) => Err(errno),
    }
}
