//! Unix sockets to which any user can send (protocol PF1).
//!
//! A message can carry descriptors. The thread that discards the message closes them, and that can
//! take forever, for example with SO_LINGER (socket(7)). So such a message is never received, and
//! one thread closes all sockets that have one. Only other such sockets wait for this thread.

use std::{
    fs,
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    ops::Deref,
    os::{
        fd::{AsFd, AsRawFd as _, OwnedFd},
        unix::net::UnixDatagram,
    },
    sync::LazyLock,
};

use rustix::{
    cmsg_space,
    io::Errno,
    net::{
        RecvAncillaryBuffer, RecvFlags, ReturnFlags, SendAncillaryBuffer, SendAncillaryMessage,
        SendFlags, Shutdown, SocketFlags, accept_with, recvmsg, sendmsg, shutdown,
        sockopt::socket_acceptconn,
    },
};
use tokio::net::{UnixListener, UnixStream};

use crate::{env::Env, sync::Mutex};

/// So many waiting sockets are packed into one, so that they do not use up the descriptors.
const PACKED: usize = 16;

/// The sockets that wait for the thread. `None` while it does not run.
static WAITING: LazyLock<Mutex<Option<Vec<OwnedFd>>>> = LazyLock::new(Mutex::default);

/// A socket that is given to [`discard`] when it is dropped. Call [`peek`] before each receive.
#[derive(Debug)]
pub struct Untrusted<T> {
    socket: Option<T>,
    into_descriptor: fn(T) -> io::Result<OwnedFd>,
}

impl From<UnixStream> for Untrusted<UnixStream> {
    fn from(socket: UnixStream) -> Self {
        Self {
            socket: Some(socket),
            into_descriptor: |it| Ok(it.into_std()?.into()),
        }
    }
}

impl From<UnixListener> for Untrusted<UnixListener> {
    fn from(socket: UnixListener) -> Self {
        Self {
            socket: Some(socket),
            into_descriptor: |it| Ok(it.into_std()?.into()),
        }
    }
}

impl<T> Untrusted<T> {
    /// The plain socket, for a peer that has turned out to be trusted.
    pub fn into_inner(mut self) -> T {
        self.socket
            .take()
            .expect("the socket is there until this is dropped")
    }
}

impl Untrusted<UnixListener> {
    /// Waits for the next connection.
    ///
    /// # Errors
    /// Those of accept(2).
    pub async fn accept(&self) -> io::Result<Untrusted<UnixStream>> {
        Ok(UnixListener::accept(self).await?.0.into())
    }
}

impl<T> Deref for Untrusted<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.socket
            .as_ref()
            .expect("the socket is there until this is dropped")
    }
}

impl<T> Drop for Untrusted<T> {
    fn drop(&mut self) {
        if let Some(Ok(socket)) = self.socket.take().map(self.into_descriptor) {
            discard(socket);
        }
    }
}

/// Copies the next bytes without taking them. Returns how many can be received safely. A stream
/// socket needs SO_OOBINLINE, because the kernel would discard an urgent byte with its descriptors.
///
/// # Errors
/// `PROTO` if descriptors come with them, and `AGAIN` if there are none.
pub fn peek(socket: impl AsFd, bytes: &mut [u8]) -> Result<usize, Errno> {
    let (mut no_room, flags) = (
        RecvAncillaryBuffer::default(),
        RecvFlags::PEEK | RecvFlags::DONTWAIT,
    );
    let seen = recvmsg(socket, &mut [IoSliceMut::new(bytes)], &mut no_room, flags)?;
    if seen.flags.contains(ReturnFlags::CTRUNC) {
        return Err(Errno::PROTO);
    }
    Ok(seen.bytes)
}

/// Closes a descriptor without waiting. A socket is shut down first, so it also ends for other
/// processes that have a copy.
pub fn discard(socket: OwnedFd) {
    if shutdown(&socket, Shutdown::Both) == Err(Errno::NOTSOCK) {
        return;
    }
    while socket_acceptconn(&socket) == Ok(true) {
        match accept_with(&socket, SocketFlags::CLOEXEC) {
            Ok(connection) => discard(connection),
            Err(Errno::AGAIN | Errno::INVAL) => return,
            Err(_) => return close_later(socket),
        }
    }
    // Since Linux 5.6, this counts the descriptors in the socket's queue.
    let details = fs::read_to_string(format!("/proc/self/fdinfo/{}", socket.as_raw_fd()));
    if !details.is_ok_and(|text| text.contains("\nscm_fds: 0\n")) {
        close_later(socket);
    }
}

fn close_later(socket: OwnedFd) {
    let mut state = WAITING.lock();
    if state.is_none()
        && let Err(error) = Env::real().spawn_thread("close", close_waiting)
    {
        tracing::warn!(%error, "a socket stays open, because closing it could block");
        let _leaked = std::os::fd::IntoRawFd::into_raw_fd(socket);
        return;
    }
    let waiting = state.get_or_insert_default();
    waiting.push(socket);
    if let Some(Ok(packed)) = waiting.last_chunk().map(pack) {
        waiting.truncate(waiting.len() - PACKED);
        waiting.push(packed);
    }
}

/// Returns a socket whose queue keeps these ones open.
fn pack(sockets: &[OwnedFd; PACKED]) -> io::Result<OwnedFd> {
    let (sender, receiver) = UnixDatagram::pair()?;
    let sockets = sockets.each_ref().map(AsFd::as_fd);
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(PACKED))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    let fits = control.push(SendAncillaryMessage::ScmRights(&sockets));
    assert!(fits, "there is space for all descriptors");
    sendmsg(
        sender,
        &[IoSlice::new(&[0])],
        &mut control,
        SendFlags::DONTWAIT,
    )?;
    Ok(receiver.into())
}

fn close_waiting() {
    loop {
        let mut state = WAITING.lock();
        let Some(socket) = state.as_mut().and_then(Vec::pop) else {
            *state = None;
            return;
        };
        drop(state);
        drop(socket);
    }
}
