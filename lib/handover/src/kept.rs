//! The descriptors in a holder, and their way to the holders that copy it (protocol HD1, KU14).
//!
//! Invariant: what a serving process has sent is never only in its holder. A message stays in the
//! socket until the other holders have it in theirs, and they keep that socket open too. So the
//! next holder finds each message in its copy or in the socket, or in both.

use std::{collections::BTreeMap, ffi::OsString, io, os::fd::OwnedFd, sync::Arc};

use common::sync::{Mutex, MutexGuard};
use rustix::{
    net::RecvFlags,
    process::{Pid, PidfdFlags, pidfd_open},
};

use crate::{
    held, process,
    records::FORMAT,
    store::{Channel, Descriptors, Message},
};

/// The name of the socket from the serving process, and of its pidfd.
const PROCESS: &str = "process";
/// The name of an empty set; see `note_written`.
const WRITTEN: &str = "written";
/// With the number of the format, this is the name of an empty set.
const FORMAT_PREFIX: &str = "format ";

/// The descriptors that a holder keeps open, and copies to the other holders. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Kept(Arc<Mutex<KeptState>>);

#[derive(Debug, Default)]
pub(crate) struct KeptState {
    pub(crate) copy: Snapshot,
    /// Whether a process serves the mount now.
    pub(crate) is_served: bool,
    /// The holders that get each change, by the names of their sockets.
    pub(crate) followers: BTreeMap<OsString, Channel>,
}

/// All descriptors at one moment.
#[derive(Debug, Default)]
pub(crate) struct Snapshot {
    /// Rises with each change.
    pub(crate) version: u64,
    pub(crate) descriptors: Descriptors,
}

impl Snapshot {
    fn forget(&mut self, name: &str) {
        let set = self.descriptors.remove(name);
        if name.starts_with(held::PREFIX) {
            // These are the sockets of programs, and this may be their last copy.
            set.into_iter()
                .flatten()
                .for_each(common::descriptors::discard);
        }
    }

    /// Continues with the copy of another holder.
    pub(crate) fn replace(&mut self, other: Self) {
        let mut ended = Vec::from_iter(self.descriptors.keys().cloned());
        ended.retain(|name| !other.descriptors.contains_key(name));
        ended.iter().for_each(|name| self.forget(name));
        *self = other;
    }

    pub(crate) fn send(&self, holder: &Channel) -> io::Result<()> {
        holder.tell(&Message::Version(self.version))?;
        holder.hand_over(&self.descriptors)
    }

    pub(crate) fn receive(holder: &Channel) -> io::Result<Self> {
        let Some(Message::Version(version)) = holder.receive()? else {
            return Err(io::ErrorKind::UnexpectedEof.into());
        };
        let descriptors = holder.take_over()?;
        Ok(Self {
            version,
            descriptors,
        })
    }
}

impl Kept {
    pub(crate) fn state(&self) -> MutexGuard<'_, KeptState> {
        self.0.lock()
    }

    /// Whether it has a set with this name.
    pub fn has(&self, name: &str) -> bool {
        self.state().copy.descriptors.contains_key(name)
    }

    /// Copies of the descriptors with this name. Empty if there are none.
    ///
    /// # Errors
    /// When this process has no descriptor left.
    pub fn copies(&self, name: &str) -> io::Result<Vec<OwnedFd>> {
        let state = self.state();
        let set = state.copy.descriptors.get(name).into_iter().flatten();
        set.map(OwnedFd::try_clone).collect()
    }

    /// Whether it has nothing of any mount.
    pub fn is_empty(&self) -> bool {
        self.state().copy.descriptors.is_empty()
    }

    /// Whether a process serves the mount now.
    pub fn is_served(&self) -> bool {
        self.state().is_served
    }

    /// Whether this program can use what is kept (protocol HD4).
    pub fn has_own_format(&self) -> bool {
        self.is_empty() || self.has(&format!("{FORMAT_PREFIX}{FORMAT}"))
    }

    /// Notes that the serving process has ended with all data written. Versions with another format
    /// cannot find that out by themselves.
    pub fn note_written(&self) {
        self.apply(Message::Keep(WRITTEN.to_owned(), Vec::new()));
    }

    /// Whether `clear` would lose no data.
    pub fn is_written(&self) -> bool {
        self.is_empty() || self.has(WRITTEN)
    }

    /// Closes all descriptors, also in the holders that copy this one.
    pub fn clear(&self) {
        let names = Vec::from_iter(self.state().copy.descriptors.keys().cloned());
        for name in names {
            self.apply(Message::Forget(name));
        }
    }

    /// Makes a change here and in the holders that copy this one.
    pub(crate) fn apply(&self, message: Message) {
        let mut state = self.state();
        // A holder that has missed something gets a whole copy when it answers again.
        state
            .followers
            .retain(|_, follower| follower.tell(&message).is_ok());
        state.copy.version += 1;
        match message {
            Message::Keep(name, set) => drop(state.copy.descriptors.insert(name, set)),
            Message::Forget(name) => state.copy.forget(&name),
            Message::Ready => state.is_served = true,
            Message::Refused(_) => state.is_served = false,
            Message::Begin | Message::Version(_) | Message::Wish(_) | Message::Lock(_) => {}
        }
    }

    /// Notes a new serving process, and then sends it all descriptors. It does nothing before it
    /// has them.
    ///
    /// # Errors
    /// When the process has ended.
    pub fn begin_process(&self, pid: u32, channel: &Channel) -> io::Result<()> {
        let pid = i32::try_from(pid).ok().and_then(Pid::from_raw);
        // Only other holders need this, and they check at their start that it is allowed.
        let process = pidfd_open(pid.ok_or(io::ErrorKind::NotFound)?, PidfdFlags::empty());
        self.apply(Message::Forget(WRITTEN.to_owned()));
        self.apply(Message::Keep(
            format!("{FORMAT_PREFIX}{FORMAT}"),
            Vec::new(),
        ));
        let both = [channel.try_clone()?.into()]
            .into_iter()
            .chain(process)
            .collect();
        self.apply(Message::Keep(PROCESS.to_owned(), both));
        channel.hand_over(&self.state().copy.descriptors)
    }

    /// Keeps what a serving process sends, until its socket is closed or has stopped receiving.
    /// Calls `ready` when it begins to serve.
    pub fn relay(&self, channel: &Channel, ready: impl Fn()) {
        loop {
            match channel.receive_with(RecvFlags::PEEK) {
                Ok(Some(Message::Ready)) => {
                    self.apply(Message::Ready);
                    ready();
                }
                Ok(Some(message)) => self.apply(message),
                // A message that cannot be used.
                Err(error) if error.raw_os_error().is_none() => {
                    tracing::error!(%error, "the next process will miss something");
                }
                // The process has not read all that it was sent. What it has sent is still there.
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => continue,
                _ => {
                    return self.apply(Message::Refused(String::from(
                        "the serving process has ended",
                    )));
                }
            }
            channel.skip();
        }
    }

    /// Kills the serving process of an earlier holder if it still runs, and takes what it has sent.
    /// Blocks.
    ///
    /// # Errors
    /// When this process has no descriptor left.
    pub fn end_earlier_process(&self) -> io::Result<()> {
        if let Ok([channel, earlier]) = <[OwnedFd; 2]>::try_from(self.copies(PROCESS)?) {
            process::kill(&earlier);
            let channel = Channel::from(channel);
            channel.stop_receiving();
            self.relay(&channel, || ());
        }
        Ok(())
    }
}
