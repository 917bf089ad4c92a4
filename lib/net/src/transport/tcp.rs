//! A stream on TCP. It gives a server no access to buffers, so all bytes travel in frames.
//!
//! The kernel sizes its socket buffers itself: setting a size would limit them to
//! `net.core.{r,w}mem_max`, which is less. TCP keepalive and the TCP user timeout detect a peer
//! whose machine is gone.

use std::{
    io::{self, IoSlice, IoSliceMut},
    ops::Range,
    os::fd::AsFd as _,
    task::{Context, Poll, ready},
    time::Duration,
};

use async_trait::async_trait;
use common::buf::ProgramBuf;
use tokio::{
    io::Interest,
    net::{
        TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
};

use super::{ReadHalf, WriteHalf};

/// The kernel sends the first keepalive probe after this time without traffic.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(5);
/// The time between keepalive probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// The connection breaks after this many probes without an answer.
const KEEPALIVE_COUNT: u32 = 5;

impl ReadHalf for OwnedReadHalf {
    fn poll_read(&mut self, context: &mut Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>> {
        self.poll_read_vectored(context, &mut [IoSliceMut::new(into)])
    }

    fn poll_read_vectored(
        &mut self,
        context: &mut Context<'_>,
        into: &mut [IoSliceMut<'_>],
    ) -> Poll<io::Result<usize>> {
        poll_read(self.as_ref(), context, into)
    }

    fn can_land(&self) -> bool {
        true
    }

    fn poll_land(
        &mut self,
        context: &mut Context<'_>,
        into: &ProgramBuf,
        part: &mut Range<usize>,
    ) -> Poll<io::Result<()>> {
        poll_land(self.as_ref(), context, into, part)
    }
}

/// Reads from a socket that others write to. A short read has emptied the socket, so the next one
/// waits for the reactor instead of making a system call that fails.
pub(super) fn poll_read(
    socket: &TcpStream,
    context: &mut Context<'_>,
    into: &mut [IoSliceMut<'_>],
) -> Poll<io::Result<usize>> {
    loop {
        ready!(socket.poll_read_ready(context))?;
        let mut short = None;
        let result = socket.try_io(Interest::READABLE, || {
            let count = rustix::io::readv(socket, into)?;
            if count == 0 || count == into.iter().map(|it| it.len()).sum::<usize>() {
                return Ok(count);
            }
            short = Some(count);
            Err(io::ErrorKind::WouldBlock.into())
        });
        match short.map_or(result, Ok) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            result => return Poll::Ready(result),
        }
    }
}

/// Lets the kernel put bytes of a socket into the memory of a program. See `ReadHalf::poll_land`.
pub(super) fn poll_land(
    socket: &TcpStream,
    context: &mut Context<'_>,
    into: &ProgramBuf,
    part: &mut Range<usize>,
) -> Poll<io::Result<()>> {
    while part.start < part.end {
        ready!(socket.poll_read_ready(context))?;
        let receive = || into.receive(socket.as_fd(), part.clone());
        match socket.try_io(Interest::READABLE, receive) {
            Ok(Some(0) | None) => break,
            Ok(Some(count)) => part.start += count,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Poll::Ready(Err(error)),
        }
    }
    Poll::Ready(Ok(()))
}

#[async_trait]
impl WriteHalf for OwnedWriteHalf {
    fn try_write_vectored(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        Self::try_write_vectored(self, slices)
    }

    async fn writable(&self) -> io::Result<()> {
        Self::writable(self).await
    }

    fn reset_on_close(&self) {
        reset_on_close(self.as_ref());
    }

    fn move_here(self: Box<Self>) -> io::Result<TcpStream> {
        let moved = duplicate((*self).as_ref())?;
        // Dropping it would shut the socket down.
        self.forget();
        Ok(moved)
    }
}

/// See `WriteHalf::reset_on_close`, and `SO_LINGER` in socket(7).
pub(super) fn reset_on_close(stream: &TcpStream) {
    if let Err(error) = rustix::net::sockopt::set_socket_linger(stream, Some(Duration::ZERO)) {
        tracing::debug!(%error, "cannot reset a connection");
    }
}

/// The same socket, whose events the runtime of the caller handles.
pub(super) fn duplicate(stream: &TcpStream) -> io::Result<TcpStream> {
    TcpStream::from_std(stream.as_fd().try_clone_to_owned()?.into())
}

pub(crate) fn split(stream: TcpStream) -> (Box<dyn ReadHalf>, Box<dyn WriteHalf>) {
    let (read, write) = stream.into_split();
    (Box::new(read), Box::new(write))
}

/// Sets the socket's options: small frames are sent at once, and dead machines are detected.
pub(crate) fn prepare(stream: &TcpStream, stall: Duration) -> io::Result<()> {
    use rustix::net::sockopt;
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(stream, KEEPALIVE_COUNT)?;
    // A server at one of its limits stops reading for a while, which the kernel takes for silence.
    // So the timeout must not be shorter than `stall`, the pause that a peer may make.
    let stall = u32::try_from(stall.as_millis()).unwrap_or(u32::MAX);
    sockopt::set_tcp_user_timeout(stream, stall)?;
    Ok(())
}
