//! Descriptors that a process leaves to the next process. A third process, the holder, keeps them
//! meanwhile.
//!
//! A mount ends when the last descriptor of its device is closed, and the memory of a `Handover` as
//! well. So the process sends its descriptors to the holder over a socket, each set under a name.
//! The holder sends all of them to the next process before anything else.
//!
//! Holders of different releases talk to each other, so a message never changes its meaning.

use std::{
    collections::BTreeMap,
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
};

use rustix::{
    cmsg_space,
    io::retry_on_intr,
    net::{
        AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags,
        SendAncillaryBuffer, SendAncillaryMessage, SendFlags, Shutdown, SocketFlags, SocketType,
        recv, recvmsg, sendmsg, shutdown, socket_with, socketpair,
    },
};

/// The most descriptors under one name.
const SET_MAX: usize = 250;
/// The longest message.
const MESSAGE_MAX: usize = 1024;

/// Descriptors by name.
pub type Descriptors = BTreeMap<String, Vec<OwnedFd>>;

/// One end of the socket between a process and its holder.
#[derive(Debug)]
pub struct Channel(OwnedFd);

/// What the ends tell each other.
#[derive(Debug)]
pub enum Message {
    /// Keeps descriptors under a name, instead of those that were kept under it before.
    Keep(String, Vec<OwnedFd>),
    /// Closes the descriptors under a name.
    Forget(String),
    /// The holder has sent all descriptors.
    Begin,
    /// The process serves.
    Ready,
    /// What was asked for is not possible, and why.
    Refused(String),
    /// Between holders: how new the descriptors are that follow. A higher number is newer.
    Version(u64),
    /// Between holders: the sender wants to serve the mount.
    Wish(Wish),
    /// Between holders: the receiver serves from now on, and has this lock.
    Lock(Vec<OwnedFd>),
}

/// How a holder wants to get the mount from the one that serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wish {
    /// While programs use it.
    TakeOver,
    /// After it was unmounted.
    MountAnew,
}

impl From<OwnedFd> for Channel {
    fn from(socket: OwnedFd) -> Self {
        Self(socket)
    }
}

impl From<Channel> for OwnedFd {
    fn from(channel: Channel) -> Self {
        channel.0
    }
}

impl AsFd for Channel {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// A socket that can become a `Channel` once it is connected.
///
/// # Errors
/// When the system refuses.
pub fn new_socket() -> io::Result<OwnedFd> {
    let (kind, flags) = (SocketType::SEQPACKET, SocketFlags::CLOEXEC);
    Ok(socket_with(AddressFamily::UNIX, kind, flags, None)?)
}

impl Channel {
    /// Two connected ends.
    ///
    /// # Errors
    /// When the system refuses to make a socket.
    pub fn pair() -> io::Result<(Self, Self)> {
        let (kind, flags) = (SocketType::SEQPACKET, SocketFlags::CLOEXEC);
        let (one, other) = socketpair(AddressFamily::UNIX, kind, flags, None)?;
        Ok((Self(one), Self(other)))
    }

    /// The same end of the same socket.
    ///
    /// # Errors
    /// When this process has no descriptor left.
    pub fn try_clone(&self) -> io::Result<Self> {
        self.0.try_clone().map(Self)
    }

    /// Receives nothing more than what the other end has sent until now.
    pub fn stop_receiving(&self) {
        // If this fails, the socket is closed already.
        let _stopped = shutdown(&self.0, Shutdown::Read).is_ok();
    }

    /// Makes the other end keep descriptors under a name.
    ///
    /// # Errors
    /// When the other end is closed.
    pub fn keep(&self, name: &str, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
        self.send('+', name, descriptors)
    }

    /// Makes the other end close the descriptors under a name.
    ///
    /// # Errors
    /// When the other end is closed.
    pub fn forget(&self, name: &str) -> io::Result<()> {
        self.send('-', name, &[])
    }

    /// Tells the holder that the process serves.
    ///
    /// # Errors
    /// When the other end is closed.
    pub fn ready(&self) -> io::Result<()> {
        self.send('!', "", &[])
    }

    /// Tells the other end why something is not possible.
    ///
    /// # Errors
    /// When the other end is closed.
    pub fn refuse(&self, reason: &str) -> io::Result<()> {
        let mut end = reason.len().min(MESSAGE_MAX - 1);
        while !reason.is_char_boundary(end) {
            end -= 1;
        }
        self.send('x', &reason[..end], &[])
    }

    /// Sends a copy of a message.
    ///
    /// # Errors
    /// When the other end is closed.
    pub fn tell(&self, message: &Message) -> io::Result<()> {
        let with = |kind, name, set: &[OwnedFd]| {
            self.send(kind, name, &Vec::from_iter(set.iter().map(AsFd::as_fd)))
        };
        match message {
            Message::Keep(name, set) => with('+', name, set),
            Message::Forget(name) => self.forget(name),
            Message::Begin => self.send('.', "", &[]),
            Message::Ready => self.ready(),
            Message::Refused(reason) => self.refuse(reason),
            Message::Version(version) => self.send('v', &version.to_string(), &[]),
            Message::Wish(Wish::TakeOver) => self.send('t', "", &[]),
            Message::Wish(Wish::MountAnew) => self.send('m', "", &[]),
            Message::Lock(lock) => with('l', "", lock),
        }
    }

    /// Sends everything that the holder keeps to the next process.
    ///
    /// # Errors
    /// When the other end is closed.
    pub fn hand_over(&self, descriptors: &Descriptors) -> io::Result<()> {
        for (name, set) in descriptors {
            let set: Vec<_> = set.iter().map(AsFd::as_fd).collect();
            self.keep(name, &set)?;
        }
        self.tell(&Message::Begin)
    }

    /// Receives what the holder keeps. Empty for the first process.
    ///
    /// # Errors
    /// When the other end is closed.
    pub fn take_over(&self) -> io::Result<Descriptors> {
        let mut descriptors = Descriptors::new();
        loop {
            match self.receive()? {
                Some(Message::Keep(name, set)) => drop(descriptors.insert(name, set)),
                Some(Message::Begin) => return Ok(descriptors),
                Some(_) => {}
                None => return Err(io::ErrorKind::UnexpectedEof.into()),
            }
        }
    }

    fn send(&self, kind: char, name: &str, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
        let text = format!("{kind}{name}");
        let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(SET_MAX))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        if !descriptors.is_empty() && !control.push(SendAncillaryMessage::ScmRights(descriptors)) {
            let message = format!("{} descriptors are too many", descriptors.len());
            return Err(io::Error::other(message));
        }
        let content = [IoSlice::new(text.as_bytes())];
        retry_on_intr(|| sendmsg(&self.0, &content, &mut control, SendFlags::NOSIGNAL))?;
        Ok(())
    }

    /// Waits for the next message. Returns `None` when the other end is closed.
    ///
    /// # Errors
    /// When a message cannot be read.
    pub fn receive(&self) -> io::Result<Option<Message>> {
        self.receive_with(RecvFlags::empty())
    }

    /// Removes the next message without reading it.
    pub(crate) fn skip(&self) {
        // If this fails, there is none.
        let _skipped = recv(&self.0, &mut [0; 1], RecvFlags::DONTWAIT).is_ok();
    }

    /// `receive` with flags of recv(2).
    pub(crate) fn receive_with(&self, flags: RecvFlags) -> io::Result<Option<Message>> {
        let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(SET_MAX))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let mut text = [0; MESSAGE_MAX];
        let received = {
            let mut content = [IoSliceMut::new(&mut text)];
            let flags = flags | RecvFlags::CMSG_CLOEXEC;
            retry_on_intr(|| recvmsg(&self.0, &mut content, &mut control, flags))?
        };
        if received.flags.contains(ReturnFlags::CTRUNC) {
            let message = "this process has too many open files; raise the limit (ulimit -n)";
            return Err(io::Error::other(message));
        }
        let length = received.bytes;
        let mut descriptors = Vec::new();
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(rights) = message {
                descriptors.extend(rights);
            }
        }
        let text = str::from_utf8(&text[..length]).map_err(io::Error::other)?;
        let mut rest = text.chars();
        let Some(kind) = rest.next() else {
            return Ok(None);
        };
        let name = rest.as_str().to_owned();
        Ok(Some(match kind {
            '+' => Message::Keep(name, descriptors),
            '-' => Message::Forget(name),
            '.' => Message::Begin,
            '!' => Message::Ready,
            'x' => Message::Refused(name),
            'v' => Message::Version(name.parse().map_err(io::Error::other)?),
            't' => Message::Wish(Wish::TakeOver),
            'm' => Message::Wish(Wish::MountAnew),
            'l' => Message::Lock(descriptors),
            _ => return Err(io::Error::other(format!("unknown message {text:?}"))),
        }))
    }
}

#[cfg(test)]
mod tests {
    use std::{
        fs::File,
        io::{Read as _, Seek as _, Write as _},
    };

    use super::*;

    #[test]
    fn the_next_process_gets_what_the_holder_keeps() {
        let (process, holder) = Channel::pair().unwrap();
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(b"content").unwrap();
        process.keep("file", &[file.as_fd(), file.as_fd()]).unwrap();
        process.keep("other", &[file.as_fd()]).unwrap();
        process.forget("other").unwrap();
        drop((process, file));
        let mut kept = Descriptors::new();
        while let Some(message) = holder.receive().unwrap() {
            match message {
                Message::Keep(name, set) => drop(kept.insert(name, set)),
                Message::Forget(name) => drop(kept.remove(&name)),
                other => panic!("{other:?}"),
            }
        }
        let (next, holder) = Channel::pair().unwrap();
        holder.hand_over(&kept).unwrap();
        let mut taken = next.take_over().unwrap();
        assert_eq!(taken.keys().collect::<Vec<_>>(), ["file"]);
        let set = taken.remove("file").unwrap();
        assert_eq!(set.len(), 2);
        let mut file = File::from(set.into_iter().next().unwrap());
        let mut content = String::new();
        file.rewind().unwrap();
        file.read_to_string(&mut content).unwrap();
        assert_eq!(content, "content");
        drop(holder);
        assert!(next.take_over().is_err());
    }
}
