//! The rings of a mount.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use common::{
    descriptors,
    env::{IoThreads, Polling},
    shutdown::{Shutdown, ShutdownSignal},
    sync::Mutex,
};
use files::{FileSystem, HandleId};
use handover::Kind;
use ring::protocol::control::{REGISTER, Registration, SOCKET, socket_reply};
use rustix::io::Errno;
use tokio::sync::mpsc;

use crate::{
    failure::errno_of,
    links::Links,
    listener::{Listener, Users},
    open_file::OpenFile,
    quota::Resource,
    records::{FileRecord, LeftRings},
    session::{self, Alive},
    shared::RingSessions,
};

/// How long `end` waits for I/Os under way.
const END_LIMIT: Duration = Duration::from_secs(10);
/// The pause after a program could not be accepted, because this process has no descriptor left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Serves the rings of all programs that use a mount.
#[derive(Debug)]
pub struct RingServer {
    shared: Arc<RingSessions>,
    socket: PathBuf,
    links: Links,
    shutdown: Shutdown,
    /// Taken by `end`.
    running: Mutex<Option<(Alive, mpsc::Receiver<()>)>>,
}

impl RingServer {
    /// Listens for programs that use the mount at `point`. Must be called on the runtime.
    ///
    /// # Errors
    /// When the socket cannot be made.
    pub fn start(
        files: &FileSystem,
        point: &Path,
        users: Users,
        polling: Polling,
        threads: IoThreads,
    ) -> io::Result<Self> {
        let listener = Listener::new(files.handover(), point, users)?;
        let socket = listener.path.clone();
        let (shared, shutdown) = (
            Arc::new(RingSessions::new(files.clone(), polling, threads)),
            Shutdown::new(),
        );
        let (alive, ended) = mpsc::channel(1);
        let accept = accept(alive.clone(), shared.clone(), listener, shutdown.signal());
        let _task = files.env().spawn("ring-listener", accept);
        Ok(Self {
            links: Links::new(files, &shared.memories, &shared.quotas),
            shared,
            socket,
            shutdown,
            running: Mutex::new(Some((alive, ended))),
        })
    }

    /// Continues what programs have left in the previous process. Must be called on the runtime,
    /// after `FileSystem::resume`, and before `control`.
    pub fn resume(&self, left: LeftRings) {
        let running = self.running.lock();
        let Some((alive, _)) = running.as_ref() else {
            return;
        };
        self.links.resume(left.links);
        for (taken, rest) in left.sessions {
            let ended = self.shutdown.signal();
            if let Some(served) = session::resume(&self.shared, taken, rest, ended, alive) {
                let _task = self.shared.files.env().spawn("ring-session", served);
            }
        }
    }

    /// The path of the socket.
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// The memory that programs have registered with symbolic links.
    pub fn links(&self) -> &Links {
        &self.links
    }

    /// Answers an ioctl(2) request on an open file of the mount. Returns `None` if it is not for
    /// rings. Must be called on the runtime.
    pub fn control(
        &self,
        handle: HandleId,
        command: u32,
        argument: &[u8],
    ) -> Option<Result<Vec<u8>, Errno>> {
        match command {
            SOCKET => {
                let reply = socket_reply(self.socket()).ok_or(Errno::NAMETOOLONG);
                Some(reply.map(Vec::from))
            }
            REGISTER => Some(match Registration::decode(argument) {
                Some(registration) => {
                    let file = self.register(handle, &registration);
                    file.map(|file| registration.reply(file).to_vec())
                }
                None => Err(Errno::INVAL),
            }),
            _ => None,
        }
    }

    /// Registers an open file in a session. Returns its number there.
    fn register(&self, handle: HandleId, registration: &Registration) -> Result<u32, Errno> {
        let files = &self.shared.files;
        let session = self
            .shared
            .sessions
            .lock()
            .get(&registration.session)
            .cloned();
        let (user, tables) = session.ok_or(Errno::NOTCONN)?;
        let share = self.shared.quotas.take(user, Resource::Files, 1)?;
        let open = files.duplicate(handle);
        let open = open.map_err(|status| errno_of(&status))?;
        let file = OpenFile::new(
            files,
            &tables.write_rings,
            open,
            registration.is_synchronous,
            share,
        );
        let file = Arc::new(file);
        // If the session has ended meanwhile, the file is closed here.
        let number = tables.files.add(file.clone()).ok_or(Errno::NOTCONN)?;
        let record = FileRecord {
            session: registration.session,
            number,
            handle: open.handle,
            first: open.first,
            is_synchronous: registration.is_synchronous,
        };
        let kept = files.handover().keep(Kind::RingFile, &record);
        let _kept = file.kept.set(kept).is_ok();
        Ok(number)
    }

    /// Ends all rings and sessions, after the I/Os under way, and closes their files. Programs get
    /// an error for the other I/Os. Call this before `FileSystem::disconnect`.
    pub async fn end(&self) {
        self.shutdown.trigger();
        self.shared.stalls.end();
        let Some((alive, mut ended)) = self.running.lock().take() else {
            return;
        };
        drop(alive);
        let env = self.shared.files.env();
        if env.timeout(END_LIMIT, ended.recv()).await.is_err() {
            tracing::warn!("I/Os of rings are still under way");
        }
    }
}

/// Accepts programs until the shutdown, and then removes the socket. `alive` is dropped last.
async fn accept(
    alive: Alive,
    shared: Arc<RingSessions>,
    listener: Listener,
    mut shutdown: ShutdownSignal,
) {
    let env = shared.files.env().clone();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = shutdown.wait() => return,
        };
        match accepted {
            Ok(connection) => {
                let (shared, ended) = (shared.clone(), shutdown.clone());
                let served = session::serve(shared, connection, ended, alive.clone());
                let _task = env.spawn("ring-session", served);
            }
            Err(error) => {
                if !descriptors::are_used_up(&error) {
                    tracing::warn!(%error, "cannot accept a program that uses rings");
                }
                env.sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}
