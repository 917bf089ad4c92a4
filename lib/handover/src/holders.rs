//! Holders in several containers that copy each other, so that a mount outlives each of them
//! (protocol KU14 to KU17).
//!
//! They share a directory that only root can enter:
//!
//! ```text
//! *.socket     each holder listens at one
//! serving      the holder that has this lock leads: only it runs a serving process
//! publishing   locked while a directory of the mount is bound elsewhere, or exclusively while the
//! mount is replaced fenced       exists while the mount is fenced, and contains the cause
//! (protocol KU27)
//! ```
//!
//! Only the leader connects to others. A holder that is connected to first sends its copy. A new
//! leader uses the newest of these, and then sends its own copy and each change. A holder talks to
//! one leader at a time, so it has taken all changes of the previous one before it answers the
//! next.

use std::{
    ffi::{OsStr, OsString},
    fs::{self, File, OpenOptions, TryLockError},
    io::{self, Write as _},
    os::fd::{AsRawFd as _, OwnedFd},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use common::{
    env::{Env, pause_thread},
    private,
    sync::Mutex,
};
use rustix::{
    mount::{UnmountFlags, unmount},
    net::{
        RecvFlags, SocketAddrUnix, SocketFlags, accept_with, bind, connect, listen,
        sockopt::{Timeout, set_socket_timeout, socket_peercred},
    },
};

use crate::{
    kept::{Kept, Snapshot},
    monotonic_ns,
    process::is_dying,
    store::{Channel, Message, Wish, new_socket},
};

const SERVING: &str = "serving";
const PUBLISHING: &str = "publishing";
const FENCED: &str = "fenced";
const SUFFIX: &str = "socket";
/// How long the leader waits for another holder. The mount may wait meanwhile.
const ANSWER_LIMIT: Duration = Duration::from_secs(1);
/// How often the leader looks for new holders and their wishes.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// The connections that wait while a holder is suspended.
const BACKLOG: i32 = 16;

/// This process as one of the holders. Its socket is removed when this is dropped.
#[derive(Debug)]
pub struct Holders(Arc<LocalHolder>);

#[derive(Debug)]
struct LocalHolder {
    env: Env,
    directory: File,
    /// The name of its own socket.
    name: OsString,
    kept: Kept,
    /// The connection from the leader, once this holder has its copy.
    leader: Mutex<Option<Channel>>,
    /// The lock, if the leader has passed it to this holder.
    given: Mutex<Option<File>>,
}

/// Another holder, which has a wish.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Successor(OsString);

/// The right to serve the mount, until it is dropped.
#[derive(Debug)]
pub struct Lead {
    member: Arc<LocalHolder>,
    /// `None` once it was given up. The mutex is held while the leader looks for holders.
    lock: Arc<Mutex<Option<File>>>,
}

impl LocalHolder {
    /// The path of a socket must be short, and that of the directory may be long.
    fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        Path::new("/proc/self/fd")
            .join(self.directory.as_raw_fd().to_string())
            .join(name)
    }

    /// `None` if another process has the lock.
    fn try_lock(
        &self,
        name: &str,
        lock: fn(&File) -> Result<(), TryLockError>,
    ) -> io::Result<Option<File>> {
        let file = private::open_file(
            &self.path(name),
            OpenOptions::new().write(true).create(true),
        )?;
        match lock(&file) {
            Ok(()) => Ok(Some(file)),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    fn sockets(&self) -> io::Result<Vec<OsString>> {
        let names = fs::read_dir(self.path(""))?.map(|file| Ok(file?.file_name()));
        let mut names = names.collect::<io::Result<Vec<_>>>()?;
        names.retain(|name| Path::new(name).extension() == Some(SUFFIX.as_ref()));
        Ok(names)
    }

    /// Connects to a holder, and receives its copy. `None` if the holder is dead.
    fn ask(&self, name: &OsStr) -> io::Result<Option<(Channel, Snapshot)>> {
        let (socket, path) = (new_socket()?, self.path(name));
        for direction in [Timeout::Recv, Timeout::Send] {
            set_socket_timeout(&socket, direction, Some(ANSWER_LIMIT))?;
        }
        let is_dead = match connect(&socket, &SocketAddrUnix::new(&path)?).map_err(io::Error::from)
        {
            // A killed process keeps its socket while one of its threads waits for the mount.
            Ok(()) => socket_peercred(&socket)
                .is_ok_and(|peer| is_dying(peer.pid.as_raw_pid().unsigned_abs())),
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => true,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        if is_dead {
            // Its own process may have removed it.
            let _removed = fs::remove_file(path).is_ok();
            return Ok(None);
        }
        let holder = Channel::from(socket);
        let copy = Snapshot::receive(&holder)?;
        Ok(Some((holder, copy)))
    }

    /// Copies a leader until it closes the connection.
    fn follow(&self, leader: &Channel) -> io::Result<()> {
        self.kept.state().copy.send(leader)?;
        let copy = Snapshot::receive(leader)?;
        self.kept.state().copy.replace(copy);
        *self.leader.lock() = Some(leader.try_clone()?);
        let followed = loop {
            match leader.receive() {
                Ok(Some(Message::Lock(mut lock))) => {
                    *self.given.lock() = lock.pop().map(File::from)
                }
                Ok(Some(message)) => self.kept.apply(message),
                // The leader has not read a wish. What it has sent is still there.
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => {}
                ended => break ended.map(drop),
            }
        };
        *self.leader.lock() = None;
        self.kept.state().is_served = false;
        followed
    }

    /// Lets all other holders copy this one.
    fn add_followers(&self) -> io::Result<()> {
        for name in self
            .sockets()?
            .into_iter()
            .filter(|name| *name != self.name)
        {
            if self.kept.state().followers.contains_key(&name) {
                continue;
            }
            // One that does not answer is asked again at the next look.
            if let Ok(Some((holder, _older))) = self.ask(&name) {
                let mut state = self.kept.state();
                if state.copy.send(&holder).is_ok() && (!state.is_served || holder.ready().is_ok())
                {
                    state.followers.insert(name, holder);
                }
            }
        }
        Ok(())
    }

    /// Forgets the holders that have ended, and returns what the others want.
    fn read_followers(&self, flags: RecvFlags) -> Vec<(Wish, Successor)> {
        let mut wishes = Vec::new();
        self.kept.state().followers.retain(|name, follower| {
            match follower.receive_with(flags | RecvFlags::DONTWAIT) {
                Ok(Some(Message::Wish(wish))) => {
                    wishes.push((wish, Successor(name.clone())));
                    true
                }
                Ok(message) => message.is_some(),
                Err(error) => error.kind() == io::ErrorKind::WouldBlock,
            }
        });
        wishes
    }
}

impl Holders {
    /// Listens in `directory`, and copies each leader into `kept` from now on.
    ///
    /// # Errors
    /// When the directory cannot be used.
    pub fn join(env: &Env, directory: &Path, kept: &Kept) -> io::Result<Self> {
        let stem = format!("{:016x}", env.random_u64());
        let member = Arc::new(LocalHolder {
            env: env.clone(),
            directory: private::make_directory(directory, private::OWNER_ONLY)?,
            name: format!("{stem}.{SUFFIX}").into(),
            kept: kept.clone(),
            leader: Mutex::default(),
            given: Mutex::default(),
        });
        let (socket, unfinished) = (new_socket()?, member.path(stem));
        bind(&socket, &SocketAddrUnix::new(&unfinished)?)?;
        listen(&socket, BACKLOG)?;
        // Before this, it would look like the socket of a dead holder.
        fs::rename(unfinished, member.path(&member.name))?;
        let follower = member.clone();
        env.spawn_thread("follower", move || follow_all(&follower, &socket))?;
        Ok(Self(member))
    }

    /// This holder as the one to which a leader passes the lock. If it leads itself, the lock
    /// becomes free.
    pub fn own(&self) -> Successor {
        Successor(self.0.name.clone())
    }

    /// Whether this holder copies a leader now.
    pub fn has_leader(&self) -> bool {
        self.0.leader.lock().is_some()
    }

    /// Asks the leader for the lock. Returns false if there is none.
    pub fn wish(&self, wish: Wish) -> bool {
        let leader = self.0.leader.lock();
        leader
            .as_ref()
            .is_some_and(|leader| leader.tell(&Message::Wish(wish)).is_ok())
    }

    /// Takes the lock if it is free, or was passed to this holder.
    ///
    /// # Errors
    /// When the directory cannot be used.
    pub fn try_lead(&self) -> io::Result<Option<Lead>> {
        let given = self.0.given.lock().take();
        let lock = match given {
            Some(lock) => Some(lock),
            None => self.0.try_lock(SERVING, File::try_lock)?,
        };
        Ok(lock.map(|lock| Lead {
            member: self.0.clone(),
            lock: Arc::new(Mutex::new(Some(lock))),
        }))
    }

    /// Keeps the mount from being replaced until the file is closed. `None` while it is being
    /// replaced.
    ///
    /// # Errors
    /// When the directory cannot be used.
    pub fn begin_publishing(&self) -> io::Result<Option<File>> {
        self.0.try_lock(PUBLISHING, File::try_lock_shared)
    }

    /// The opposite: nothing is published until the file is closed. `None` while something is being
    /// published.
    ///
    /// # Errors
    /// When the directory cannot be used.
    pub fn stop_publishing(&self) -> io::Result<Option<File>> {
        self.0.try_lock(PUBLISHING, File::try_lock)
    }

    /// Why the mount is fenced, if the leader has noted that it is.
    pub fn fence(&self) -> Option<String> {
        let cause = fs::read(self.0.path(FENCED)).ok()?;
        Some(String::from_utf8_lossy(&cause).into_owned())
    }

    /// Sets the result of [`fence`](Self::fence) for all holders.
    ///
    /// # Errors
    /// When the directory cannot be used.
    pub fn note_fence(&self, cause: Option<&str>) -> io::Result<()> {
        let path = self.0.path(FENCED);
        match cause {
            _ if self.fence().as_deref() == cause => Ok(()),
            None => fs::remove_file(path),
            Some(cause) => {
                let mut options = OpenOptions::new();
                private::open_file(&path, options.write(true).create(true).truncate(true))?
                    .write_all(cause.as_bytes())
            }
        }
    }
}

fn follow_all(member: &LocalHolder, socket: &OwnedFd) {
    loop {
        match accept_with(socket, SocketFlags::CLOEXEC) {
            Ok(leader) => match member.follow(&Channel::from(leader)) {
                // Otherwise the leader has only wanted the copy, or has ended.
                Err(error) if error.kind() == io::ErrorKind::Other => {
                    tracing::error!(%error, "cannot keep a copy of the mount");
                }
                _ => {}
            },
            Err(_) => pause_thread(LOOK_EVERY),
        }
    }
}

impl Drop for Holders {
    fn drop(&mut self) {
        // Otherwise the next leader removes it.
        let _removed = fs::remove_file(self.0.path(&self.0.name)).is_ok();
    }
}

impl Lead {
    /// Takes the newest copy that any holder has. Blocks.
    ///
    /// # Errors
    /// When a holder does not answer, and no other one has a copy. The mount may still exist then.
    pub fn collect(&self) -> io::Result<()> {
        let (member, mut failure) = (&self.member, None);
        // Its own socket is among them, so its own copy is complete afterwards.
        for name in member.sockets()? {
            match member.ask(&name) {
                Ok(Some((_, copy))) => {
                    let mut state = member.kept.state();
                    if copy.version > state.copy.version {
                        state.copy.replace(copy);
                    }
                }
                Ok(None) => {}
                Err(error) if name == member.name => return Err(error),
                Err(error) => failure = Some(error),
            }
        }
        failure
            .filter(|_| member.kept.is_empty())
            .map_or(Ok(()), Err)
    }

    /// Lets the other holders copy this one, also those that come later. Calls `wished` when one
    /// wants the lock. Blocks.
    ///
    /// # Errors
    /// When the directory cannot be used, or the system refuses a thread.
    pub fn begin(&self, wished: impl Fn(Wish, Successor) + Send + 'static) -> io::Result<()> {
        let (member, lock) = (self.member.clone(), self.lock.clone());
        {
            // So the copies of a new mount are newer than all of an earlier one.
            let mut state = member.kept.state();
            state.copy.version = monotonic_ns().max(state.copy.version + 1);
        }
        member.add_followers()?;
        self.member.env.spawn_thread("leader", move || {
            loop {
                pause_thread(LOOK_EVERY);
                let lock = lock.lock();
                if lock.is_none() {
                    return;
                }
                for (wish, successor) in member.read_followers(RecvFlags::empty()) {
                    wished(wish, successor);
                }
                if let Err(error) = member.add_followers() {
                    tracing::debug!(%error, "cannot look for other holders");
                }
            }
        })?;
        Ok(())
    }

    /// Whether the mount would outlive this holder. Blocks.
    pub fn has_followers(&self) -> bool {
        let _looking = self.lock.lock();
        self.member.read_followers(RecvFlags::PEEK);
        self.member.add_followers().is_ok() && !self.member.kept.state().followers.is_empty()
    }

    /// Passes the lock on, so that no third holder gets it first. The serving process must be dead.
    pub fn pass(&self, successor: &Successor) {
        let lock = self.lock.lock().take();
        let mut state = self.member.kept.state();
        // All connections end first, because a holder talks to one leader at a time.
        let follower = state.followers.remove(&successor.0);
        state.followers.clear();
        if let (Some(lock), Some(follower)) = (lock, follower) {
            // If this fails, the lock is free.
            let _passed = follower.tell(&Message::Lock(vec![lock.into()])).is_ok();
        }
    }
}

impl Drop for Lead {
    fn drop(&mut self) {
        let mut lock = self.lock.lock();
        self.member.kept.state().followers.clear();
        *lock = None;
    }
}

/// Ends a mount that nothing serves, although processes may still have its descriptors. Programs
/// that use it get errors.
///
/// # Errors
/// When nothing is mounted at `point`.
pub fn abort_mount(point: &Path) -> io::Result<()> {
    let flags = UnmountFlags::FORCE | UnmountFlags::DETACH | UnmountFlags::NOFOLLOW;
    Ok(unmount(point, flags)?)
}

#[cfg(test)]
mod tests {
    use std::{
        os::fd::AsFd as _,
        process::{Command, Stdio},
        sync::mpsc,
    };

    use super::*;

    fn holder(directory: &Path) -> (Holders, Kept) {
        let kept = Kept::default();
        (Holders::join(&Env::real(), directory, &kept).unwrap(), kept)
    }

    fn lead(holders: &Holders) -> Lead {
        let lead = holders.try_lead().unwrap().unwrap();
        lead.collect().unwrap();
        lead
    }

    #[test]
    fn the_next_leader_gets_what_the_previous_holder_had_not_read() {
        let directory = tempfile::tempdir().unwrap();
        // `spawn` returns before the child has closed its copies of descriptors, such as a lock.
        let mut process = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let [(first, its), (driver, _)] = [(); 2].map(|()| holder(directory.path()));
        let leading = lead(&first);
        leading.begin(|_, _| ()).unwrap();
        assert!(driver.try_lead().unwrap().is_none() && leading.has_followers());
        let (own, serving) = Channel::pair().unwrap();
        its.begin_process(process.id(), &own).unwrap();
        let file = tempfile::tempfile().unwrap();
        serving.keep("unread", &[file.as_fd()]).unwrap();
        drop((leading, first, own));
        let (next, kept) = holder(directory.path());
        let _leading = lead(&next);
        kept.end_earlier_process().unwrap();
        assert!(kept.has("unread") && kept.has_own_format() && !kept.is_served());
        assert!(process.try_wait().unwrap().is_some(), "it was killed");
    }

    #[test]
    fn a_passed_lock_is_never_free() {
        let directory = tempfile::tempdir().unwrap();
        let [(old, its), (new, kept)] = [(); 2].map(|()| holder(directory.path()));
        let (leading, (sender, wishes)) = (lead(&old), mpsc::channel());
        its.apply(Message::Keep("devices".into(), Vec::new()));
        leading
            .begin(move |wish, by| sender.send((wish, by)).unwrap())
            .unwrap();
        while !new.wish(Wish::TakeOver) {
            std::thread::yield_now();
        }
        let (wish, successor) = wishes.recv().unwrap();
        assert_eq!(wish, Wish::TakeOver);
        leading.pass(&successor);
        while new.has_leader() {
            assert!(old.try_lead().unwrap().is_none());
        }
        let leading = lead(&new);
        assert!(kept.has("devices") && !kept.has_own_format());
        drop(leading);
        assert!(old.try_lead().unwrap().is_some());
    }

    #[test]
    fn a_silent_holder_is_waited_for_and_a_dead_one_is_not() {
        let directory = tempfile::tempdir().unwrap();
        let (holders, _) = holder(directory.path());
        let (silent, path) = (
            new_socket().unwrap(),
            directory.path().join("silent.socket"),
        );
        bind(&silent, &SocketAddrUnix::new(&path).unwrap()).unwrap();
        listen(&silent, 1).unwrap();
        let leading = holders.try_lead().unwrap().unwrap();
        assert!(leading.collect().is_err());
        drop(silent);
        leading.collect().unwrap();
        assert!(!path.exists());
    }
}
