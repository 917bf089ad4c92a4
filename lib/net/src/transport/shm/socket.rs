//! The Unix socket at which a client waits for a server, and the descriptor that the client passes
//! over it.
//!
//! The name of the socket is not a file name (it is in the abstract namespace), so a killed process
//! leaves nothing behind. The name exists only in the network namespace of the client. A server in
//! another one does not find it.

use std::{
    io::{self, IoSlice, IoSliceMut, Read, Write},
    mem::MaybeUninit,
    net::Shutdown,
    os::{
        fd::{AsFd, BorrowedFd, OwnedFd},
        linux::net::SocketAddrExt,
        unix::net::{SocketAddr, UnixListener as BlockingListener, UnixStream as BlockingStream},
    },
    sync::Arc,
    task::{Context, Poll, ready},
};

use async_trait::async_trait;
use common::{
    descriptors::Untrusted,
    env::{Env, yield_to_ready_tasks},
};
use rustix::{
    cmsg_space,
    net::{
        AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
        SendAncillaryMessage, SendFlags, SocketAddrUnix, SocketFlags, SocketType, recvmsg, sendmsg,
        socket_with,
    },
    process::geteuid,
};
use tokio::{
    io::{Interest, unix::AsyncFd},
    net::{UnixListener, UnixStream},
};

use crate::{
    frame::Meeting,
    transport::{ReadHalf, WriteHalf},
};

/// What the kernel reports for each user that does not exist in the user namespace of this process.
const UNKNOWN_USER: u32 = 65_534;

/// Descriptors travel with at least one byte.
const BYTE: [u8; 1] = [1];

fn name(meeting: Meeting) -> String {
    format!("penstock-{:032x}", meeting.socket)
}

/// The name of the server's end. Other users cannot guess it, and it is taken once they can see it.
fn server_address(meeting: Meeting) -> io::Result<SocketAddrUnix> {
    let name = format!("penstock-{}", blake3::hash(&meeting.secret.to_le_bytes()));
    Ok(SocketAddrUnix::new_abstract_name(name.as_bytes())?)
}

/// The socket of a client. It is open only while the client connects.
pub(crate) struct Listener {
    socket: Untrusted<UnixListener>,
    pub(crate) meeting: Meeting,
}

impl Listener {
    pub(crate) fn open(env: &Env) -> io::Result<Self> {
        let meeting = Meeting {
            socket: env.random_u128(),
            secret: env.secret(),
        };
        let socket = BlockingListener::bind_addr(&SocketAddr::from_abstract_name(name(meeting))?)?;
        socket.set_nonblocking(true)?;
        Ok(Self {
            socket: UnixListener::from_std(socket)?.into(),
            meeting,
        })
    }

    /// Waits for a process of the same user to connect. It may be another one than the server.
    /// Root also accepts a server of another user if that has proved its key (protocol HS5).
    pub(crate) async fn accept(&self, has_keys: bool) -> io::Result<UnixStream> {
        let server = Some(server_address(self.meeting)?.into());
        loop {
            let stream = self.socket.accept().await?;
            if is_same_user(&stream)?
                || has_keys && geteuid().is_root() && rustix::net::getpeername(&*stream)? == server
            {
                return Ok(stream.into_inner());
            }
        }
    }
}

/// Whether the peer belongs to the user of this process.
///
/// Another user could pass a descriptor that blocks the server when it is closed, or listen at the
/// port of a stopped server and get the buffers of its clients.
fn is_same_user(stream: &UnixStream) -> io::Result<bool> {
    let (own, peer) = (geteuid().as_raw(), stream.peer_cred()?.uid());
    Ok(own == peer && own != UNKNOWN_USER)
}

/// Connects to the socket of a client. Never waits: the client listens already, or the socket is
/// refused.
///
/// # Errors
/// Also when the client belongs to another user, unless that is root and both sides have keys.
pub(crate) fn connect(meeting: Meeting, has_keys: bool) -> io::Result<UnixStream> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    let address = SocketAddrUnix::new_abstract_name(name(meeting).as_bytes())?;
    rustix::net::bind(&socket, &server_address(meeting)?)?;
    rustix::net::connect(&socket, &address)?;
    let stream = Untrusted::from(UnixStream::from_std(BlockingStream::from(socket))?);
    if is_same_user(&stream)? || has_keys && stream.peer_cred()?.uid() == 0 {
        return Ok(stream.into_inner());
    }
    Err(io::Error::other("it belongs to another user"))
}

/// Passes the descriptor of the memory to the server.
pub(crate) fn pass_memory(socket: impl AsFd, memory: BorrowedFd<'_>) -> io::Result<()> {
    let descriptors = [memory];
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    let fits = control.push(SendAncillaryMessage::ScmRights(&descriptors));
    assert!(fits, "there is space for one descriptor");
    let byte = [IoSlice::new(&BYTE)];
    // This is one of the first bytes on the socket, so there is space.
    sendmsg(socket, &byte, &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}

fn wait_for(socket: BlockingStream, interest: Interest) -> io::Result<AsyncFd<BlockingStream>> {
    // SAFETY: the descriptor belongs to `socket`, so it stays open and the same as long as that
    // exists.
    Ok(unsafe { AsyncFd::register_with_interest(socket, interest) }?)
}

/// A connected Unix socket.
///
/// The runtime waits only for its input. If it also waited for space, each message that the peer
/// reads would wake a thread of this process, even though there was always enough space. These
/// useless wake-ups took a third of the processor time of small reads.
pub(crate) struct LocalSocket(AsyncFd<BlockingStream>);

impl AsFd for LocalSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.get_ref().as_fd()
    }
}

impl LocalSocket {
    pub(crate) fn new(stream: UnixStream) -> io::Result<Self> {
        let stream = wait_for(stream.into_std()?, Interest::READABLE)?;
        Ok(Self(stream))
    }

    fn poll_read(&self, context: &mut Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>> {
        loop {
            let mut ready = ready!(self.0.poll_read_ready(context))?;
            let read = ready.try_io(|socket| socket.get_ref().read(into));
            match read {
                Ok(Ok(count)) if count > 0 && count < into.len() => {
                    // There was no more, so the next bytes are announced again.
                    ready.clear_ready();
                    return Poll::Ready(Ok(count));
                }
                Ok(Err(error)) if error.kind() == io::ErrorKind::Interrupted => {}
                Ok(read) => return Poll::Ready(read),
                Err(_would_block) => {}
            }
        }
    }

    /// Waits for space, after a write that would have blocked.
    async fn writable(&self) -> io::Result<()> {
        // Another descriptor, because the runtime waits for one thing for each of them.
        let socket = self.0.get_ref().try_clone();
        match socket.and_then(|socket| wait_for(socket, Interest::WRITABLE)) {
            Ok(socket) => drop(socket.writable().await?),
            // No descriptor is left. The caller tries to write again.
            Err(_) => yield_to_ready_tasks().await,
        }
        Ok(())
    }

    /// The two halves of the stream.
    pub(crate) fn split(self: &Arc<Self>) -> (Box<dyn ReadHalf>, Box<dyn WriteHalf>) {
        (
            Box::new(Receiver(self.clone())),
            Box::new(Sender(self.clone())),
        )
    }

    /// Ends the connection for both sides.
    fn shut_down(&self) {
        // An error means that the peer has done so already.
        let _ended = self.0.get_ref().shutdown(Shutdown::Both).is_ok();
    }

    /// The descriptor that a client passes; `None` when its message has none.
    pub(crate) async fn receive_memory(&self) -> io::Result<Option<OwnedFd>> {
        let receive = |socket: &AsyncFd<BlockingStream>| {
            let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(1))];
            let mut control = RecvAncillaryBuffer::new(&mut space);
            let mut byte = [0];
            let into = &mut [IoSliceMut::new(&mut byte)];
            recvmsg(
                socket.get_ref(),
                into,
                &mut control,
                RecvFlags::CMSG_CLOEXEC,
            )?;
            let descriptor = control.drain().find_map(|message| {
                if let RecvAncillaryMessage::ScmRights(mut descriptors) = message {
                    return descriptors.next();
                }
                None
            });
            Ok(descriptor)
        };
        loop {
            if let Ok(received) = self.0.readable().await?.try_io(receive) {
                return received;
            }
        }
    }
}

struct Receiver(Arc<LocalSocket>);

impl ReadHalf for Receiver {
    fn poll_read(&mut self, context: &mut Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>> {
        self.0.poll_read(context, into)
    }
}

struct Sender(Arc<LocalSocket>);

/// The peer sees the end of the connection, also while something else still has the socket.
impl Drop for Sender {
    fn drop(&mut self) {
        self.0.shut_down();
    }
}

#[async_trait]
impl WriteHalf for Sender {
    fn try_write_vectored(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.0.get_ref().write_vectored(slices)
    }

    async fn writable(&self) -> io::Result<()> {
        self.0.writable().await
    }
}
