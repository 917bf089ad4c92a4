//! What a transport does for a connection: it carries a stream of bytes, and may give the server
//! direct access to the buffers of its client. The transports are `tcp`, `shm` (within a host) and
//! `rdma` (between hosts).
//!
//! `connection::framed` sends frames over the stream, and decides which transport a connection uses
//! (`connection/framed/greeting.rs`). It knows the transports only by these traits, except when a
//! connection begins.
//!
//! Contract of the stream: bytes arrive in order. Contract of direct access: what a server writes
//! to a buffer arrives before the bytes that it sends afterwards.

use std::{
    future::poll_fn,
    io::{self, IoSlice, IoSliceMut},
    ops::Range,
    task::{Context, Poll},
};

use async_trait::async_trait;
use common::{
    buf::{BufPool, ForeignBuf, ProgramBuf, RegionHandle, SharedBuf, ShutOut},
    env::Env,
};
use futures::future::BoxFuture;

use crate::{buf::RemoteBuf, frame::Position};

pub(crate) mod rdma;
pub(crate) mod shm;
pub(crate) mod tcp;
pub(crate) mod tls;

use self::rdma::RdmaError;

/// The receiving half of a stream.
pub(crate) trait ReadHalf: Send {
    /// Receives bytes. Returns 0 when the peer has closed the connection.
    fn poll_read(&mut self, context: &mut Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>>;

    /// Like `poll_read`, for several buffers, which are filled in order. The first is not empty.
    fn poll_read_vectored(
        &mut self,
        context: &mut Context<'_>,
        into: &mut [IoSliceMut<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_read(context, &mut into[0])
    }

    /// Whether `poll_land` works.
    fn can_land(&self) -> bool {
        false
    }

    /// Receives bytes into a part of the memory of a program, and removes them from `part`. Is
    /// ready when the part is empty, at the end of the stream, or when the memory refuses them. The
    /// rest is still in the stream then.
    fn poll_land(
        &mut self,
        _context: &mut Context<'_>,
        _into: &ProgramBuf,
        _part: &mut Range<usize>,
    ) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl dyn ReadHalf {
    /// See `poll_read`.
    pub(crate) fn read(&mut self, into: &mut [u8]) -> impl Future<Output = io::Result<usize>> {
        poll_fn(move |context| self.poll_read(context, into))
    }
}

/// The sending half of a stream. The peer sees the end of the connection when it is dropped.
#[async_trait]
pub(crate) trait WriteHalf: Send + Sync {
    /// Sends as many bytes as possible without waiting. Fails with `WouldBlock` if that is none.
    fn try_write_vectored(&self, slices: &[IoSlice<'_>]) -> io::Result<usize>;

    /// Waits until something can be sent, or until the connection has ended.
    async fn writable(&self) -> io::Result<()>;

    /// What the kernel still holds is dropped when the stream is closed, also by the death of
    /// this process. After the repair of a network, it could overwrite what others have written.
    fn reset_on_close(&self) {}

    /// The stream of TCP below, for the runtime of the caller. The peer notices nothing. Both
    /// halves must not be used any more.
    fn move_here(self: Box<Self>) -> io::Result<tokio::net::TcpStream> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// Writes all of a message that precedes the frames of a connection.
pub(crate) async fn write_all(socket: &dyn WriteHalf, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        socket.writable().await?;
        match socket.try_write_vectored(&[IoSlice::new(bytes)]) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => bytes = &bytes[written..],
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// At a client: how the server accesses its buffers.
#[async_trait]
pub(crate) trait OwnMemory: Send + Sync {
    /// The name of the transport: shm or rdma.
    fn transport(&self) -> &'static str;

    /// What the server needs to access a buffer, which begins at `offset` of a region. `None` when
    /// it cannot.
    fn position(&self, region: &RegionHandle<'_>, offset: usize) -> Option<Position>;

    /// What the server needs to access the memory of a program, and what makes it stop. `None` when
    /// it cannot.
    async fn lend(&self, _env: &Env, _into: &ProgramBuf) -> Option<(Position, ShutOut)> {
        None
    }

    /// Whether other connections would be faster, because the server cannot access new buffers.
    fn is_full(&self) -> bool {
        false
    }

    /// Releases buffers that the server may still access, although the connection has ended. Their
    /// memory is used for something else only when that is no longer possible.
    fn give_up(&self, buffers: Vec<SharedBuf>);
}

/// The sources of a request, read from the memory of its client.
pub(crate) enum Sources {
    /// They are here.
    Read(Vec<SharedBuf>),
    /// A device reads them, and the connection can receive the next request meanwhile.
    Reading(BoxFuture<'static, Result<Vec<SharedBuf>, MemoryError>>),
}

/// At a server: how it accesses the buffers of a client.
#[async_trait]
pub(crate) trait ClientMemory: Send + Sync {
    /// Reads buffers of the client into memory of `pool`. Tells `moved` how many bytes this call
    /// has copied since the last time.
    async fn read(
        &self,
        sources: &[RemoteBuf],
        pool: &BufPool,
        moved: &(dyn Fn(usize) + Send + Sync),
    ) -> Result<Sources, MemoryError>;

    /// Checks a buffer that the client has named as a destination.
    fn check(&self, _buffer: RemoteBuf) -> Result<(), MemoryError> {
        Ok(())
    }

    /// Writes to a destination from `offset` on. What is sent to the client afterwards arrives
    /// after the data.
    async fn write(
        &self,
        to: RemoteBuf,
        offset: usize,
        data: SharedBuf,
        push_permit: PushPermit,
    ) -> Result<(), MemoryError>;

    /// Starts the writes that wait for further ones. Any message does that too.
    fn start_writes(&self) -> Result<(), MemoryError> {
        Ok(())
    }

    /// A part of a destination, for a device of this host that writes to it directly. `None` if no
    /// device can.
    fn part(&self, _buffer: RemoteBuf, _range: Range<usize>) -> Option<ForeignBuf> {
        None
    }
}

/// Why a server does not use the memory of a client.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MemoryError {
    #[error("the client passed memory that cannot be used: {what}")]
    Unsuitable { what: &'static str },
    #[error("the client named a buffer in its memory, but has passed none")]
    NotPassed,
    #[error("{length} bytes at {position} are outside of the client's memory, which has {bytes}")]
    Outside {
        position: u64,
        length: u32,
        bytes: u64,
    },
    #[error("a disk did not finish writing to a buffer of the client")]
    InUse,
    #[error("cannot access the client's memory: {0}")]
    Io(#[from] io::Error),
    #[error("cannot access the client's memory: {0}")]
    Rdma(#[from] RdmaError),
}

/// Permission to send a number of bytes to a client. It is given back when the bytes have been
/// sent, or when it is dropped.
#[derive(Debug, Default)]
pub struct PushPermit {
    _held: Permits,
}

/// The permits of all limits that some memory counts against.
pub(crate) type Permits = [Option<common::sync::Permit>; 3];

impl PushPermit {
    pub(crate) fn new(_held: Permits) -> Self {
        Self { _held }
    }
}
