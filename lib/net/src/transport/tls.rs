//! A connection that begins with TLS, on a TCP stream (`protection`).
//!
//! After both sides have greeted each other, they may continue in plain text on the same stream.
//! Until then, only whole records of TLS are read from the stream, so that no plain byte is taken
//! for a part of one.

mod records;

use std::{
    future::poll_fn,
    io::{self, BufRead as _, IoSlice, IoSliceMut, Read as _, Write as _},
    ops::Range,
    sync::Arc,
    task::{Context, Poll, ready},
};

use async_trait::async_trait;
use common::{buf::ProgramBuf, sync::Mutex};
use rustls::{AlertDescription, Connection, Error, Reader};
use tokio::net::TcpStream;

use self::records::{HEADER_BYTES, Parts, body_bytes};
use super::{ReadHalf, WriteHalf, tcp};

/// The most bytes of a record after its header.
const RECORD_BYTES_MAX: usize = (16 << 10) + 256;
/// The most bytes that a peer sends in a handshake. It needs about 500, and the library would keep
/// 64 KiB.
const HANDSHAKE_BYTES_MAX: usize = 4 << 10;
/// The most bytes that are read at once when everything is encrypted. A connection begins with one
/// record, and doubles that whenever a read has filled it.
const AHEAD_MAX: usize = 256 << 10;
/// The most bytes that are encrypted before they are sent.
const UNSENT_BYTES_MAX: usize = 256 << 10;

/// The peer refuses this process.
#[derive(Debug, thiserror::Error)]
#[error(
    "it does not accept the key of this process; `penstock admin access list` shows who may connect"
)]
pub(crate) struct NotListed;

/// Why a peer does not know yet whether it accepts this process.
const NO_LIST: &str =
    "it has not got the list of those who may connect from a manager yet, or it was removed";
/// Why this process refuses a server.
const ANOTHER_KEY: &str = "another process answers there: its key is not the one in the address";
/// Why this process refuses a client.
const NOT_LISTED: &str = "its key is not on the list of those who may connect";

/// A stream that begins with TLS.
pub(crate) struct TlsSocket {
    stream: TcpStream,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// `None` when both sides continue in plain text.
    session: Option<Connection>,
    /// The bytes that were encrypted by a call that could not send all of them. The next call
    /// reports them as sent.
    unreported: usize,
    /// Whether the stream stays encrypted, so that more than one record can be read at once.
    reads_ahead: bool,
}

impl TlsSocket {
    /// Does the handshake. The client does not know yet whether the server accepts its key: the
    /// server says so in its next message.
    pub(crate) async fn open(stream: TcpStream, mut session: Connection) -> io::Result<Arc<Self>> {
        session.set_buffer_limit(Some(UNSENT_BYTES_MAX));
        let socket = Arc::new(Self {
            stream,
            state: Mutex::new(State {
                session: Some(session),
                unreported: 0,
                reads_ahead: false,
            }),
        });
        let mut reading = TlsReading::new(&socket);
        let mut received = 0;
        loop {
            socket.flush().await?;
            let is_done = socket.with(|session| !session.is_handshaking());
            if is_done {
                return Ok(socket);
            }
            if received + reading.rest_of_record()? > HANDSHAKE_BYTES_MAX {
                let what = "the handshake of TLS is too long";
                return Err(io::Error::new(io::ErrorKind::InvalidData, what));
            }
            match poll_fn(|context| reading.poll_receive(context)).await? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                count => received += count,
            }
        }
    }

    /// Continues the session on the result of `WriteHalf::move_here`. Only possible before anything
    /// was read ahead.
    pub(crate) fn continue_on(&self, stream: TcpStream) -> Arc<Self> {
        let state = Mutex::new(std::mem::take(&mut *self.state.lock()));
        Arc::new(Self { stream, state })
    }

    fn with<T: Default>(&self, work: impl FnOnce(&mut Connection) -> T) -> T {
        let mut state = self.state.lock();
        state.session.as_mut().map(work).unwrap_or_default()
    }

    /// Looks at the session, for example to see who the peer is.
    pub(crate) fn session<T>(&self, look: impl FnOnce(&Connection) -> Option<T>) -> Option<T> {
        self.state.lock().session.as_ref().and_then(look)
    }

    /// Both sides continue in plain text from here on.
    pub(crate) fn end_encryption(&self) {
        self.state.lock().session = None;
    }

    /// Both sides continue to encrypt.
    pub(crate) fn keep_encryption(&self) {
        self.state.lock().reads_ahead = true;
    }

    /// The halves of the stream.
    pub(crate) fn split(self: &Arc<Self>) -> (Box<dyn ReadHalf>, Box<dyn WriteHalf>) {
        (
            Box::new(TlsReading::new(self)),
            Box::new(TlsWriting(self.clone())),
        )
    }

    /// Sends what is encrypted.
    async fn flush(&self) -> io::Result<()> {
        while !self.try_flush()? {
            self.stream.writable().await?;
        }
        Ok(())
    }

    /// Returns whether everything is sent.
    fn try_flush(&self) -> io::Result<bool> {
        match self.state.lock().session.as_mut() {
            Some(session) => send(session, &self.stream),
            None => Ok(true),
        }
    }
}

/// Sends what is encrypted, as far as possible without waiting. Returns whether that was
/// everything.
fn send(session: &mut Connection, stream: &TcpStream) -> io::Result<bool> {
    while session.wants_write() {
        match session.write_tls(&mut WithoutWaiting(stream)) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
            Err(error) => return Err(error),
        }
    }
    Ok(true)
}

/// Writes to a socket what it takes at once.
struct WithoutWaiting<'a>(&'a TcpStream);

impl io::Write for WithoutWaiting<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(bytes)
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.try_write_vectored(slices)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct TlsReading {
    socket: Arc<TlsSocket>,
    /// `staged[start..end]` was read from the stream and not decrypted yet.
    staged: Vec<u8>,
    start: usize,
    end: usize,
    parts: Parts,
    /// How many bytes the next read takes at most when everything is encrypted.
    ahead: usize,
}

impl TlsReading {
    fn new(socket: &Arc<TlsSocket>) -> Self {
        Self {
            socket: socket.clone(),
            staged: Vec::new(),
            start: 0,
            end: 0,
            parts: Parts::default(),
            ahead: HEADER_BYTES + RECORD_BYTES_MAX,
        }
    }

    /// Receives bytes of the stream and decrypts what is complete. Returns 0 at the end of the
    /// stream.
    fn poll_receive(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if self.start > 0 {
            self.staged.copy_within(self.start..self.end, 0);
            (self.start, self.end) = (0, self.end - self.start);
        }
        let reads_ahead = self.socket.state.lock().reads_ahead;
        let wanted = if reads_ahead {
            self.ahead
        } else {
            self.rest_of_record()?
        };
        self.staged.resize(self.end + wanted, 0);
        let space = &mut [IoSliceMut::new(&mut self.staged[self.end..])];
        let count = ready!(tcp::poll_read(&self.socket.stream, context, space))?;
        self.end += count;
        if count == self.ahead {
            self.ahead = (2 * count).min(AHEAD_MAX);
        }
        if reads_ahead || self.rest_of_record()? == 0 {
            self.decrypt()?;
        }
        Poll::Ready(Ok(count))
    }

    /// The bytes that are missing until the end of the record that has begun.
    fn rest_of_record(&self) -> io::Result<usize> {
        let staged = &self.staged[self.start..self.end];
        let Some(header) = staged.first_chunk::<HEADER_BYTES>() else {
            return Ok(HEADER_BYTES - staged.len());
        };
        let length = body_bytes(header);
        if length > RECORD_BYTES_MAX {
            let what = "a record of TLS is too long";
            return Err(io::Error::new(io::ErrorKind::InvalidData, what));
        }
        Ok(HEADER_BYTES + length - staged.len())
    }

    /// Decrypts what is staged, until a caller has to take the result. Returns whether the session
    /// has taken any bytes.
    fn decrypt(&mut self) -> io::Result<bool> {
        let (state, before) = (&mut *self.socket.state.lock(), self.start);
        let Some(session) = &mut state.session else {
            return Ok(false);
        };
        while session.wants_read() || !state.reads_ahead {
            let mut part = self.parts.next(&self.staged[self.start..self.end]);
            // The session would take that for the end of the stream.
            if part.is_empty() {
                break;
            }
            let taken = session.read_tls(&mut part)?;
            self.parts.taken(taken);
            self.start += taken;
            if let Err(error) = session.process_new_packets() {
                // The peer is told the reason, if that is possible without waiting.
                let _sent = send(session, &self.socket.stream).is_ok();
                return Err(explain(error, matches!(session, Connection::Client(_))));
            }
            if taken == 0 {
                break;
            }
        }
        Ok(self.start > before)
    }

    fn is_plain(&self) -> bool {
        self.socket.state.lock().session.is_none()
    }

    /// Waits for decrypted bytes, and returns how many of them `take` has taken. Returns 0 at the
    /// end of the stream.
    fn poll_decrypted(
        &mut self,
        context: &mut Context<'_>,
        mut take: impl FnMut(Reader<'_>) -> io::Result<usize>,
    ) -> Poll<io::Result<usize>> {
        loop {
            let taken = self.socket.with(|session| Some(take(session.reader())));
            match taken.ok_or(io::Error::from(io::ErrorKind::NotConnected))? {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                taken => return Poll::Ready(taken),
            }
            // The caller has taken what was decrypted, so there is room again.
            let has_more = self.start < self.end && self.socket.state.lock().reads_ahead;
            if !(has_more && self.decrypt()?) && ready!(self.poll_receive(context))? == 0 {
                return Poll::Ready(Ok(0));
            }
        }
    }
}

fn explain(error: Error, is_client: bool) -> io::Error {
    let what = match error {
        Error::AlertReceived(AlertDescription::AccessDenied) => {
            return io::Error::new(io::ErrorKind::PermissionDenied, NotListed);
        }
        Error::AlertReceived(AlertDescription::HandshakeFailure) if is_client => NO_LIST.to_owned(),
        Error::InvalidCertificate(_) if is_client => ANOTHER_KEY.to_owned(),
        Error::InvalidCertificate(_) => NOT_LISTED.to_owned(),
        error => format!("TLS: {error}"),
    };
    io::Error::new(io::ErrorKind::PermissionDenied, what)
}

impl ReadHalf for TlsReading {
    fn poll_read(&mut self, context: &mut Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>> {
        self.poll_read_vectored(context, &mut [IoSliceMut::new(into)])
    }

    fn poll_read_vectored(
        &mut self,
        context: &mut Context<'_>,
        into: &mut [IoSliceMut<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.is_plain() {
            // Nothing is staged: until the encryption ended, only whole records were read.
            return tcp::poll_read(&self.socket.stream, context, into);
        }
        self.poll_decrypted(context, |mut reader| {
            let mut count = 0;
            for buf in &mut *into {
                // What is wrong with a later buffer shows again at the next call.
                let read = reader.read(buf);
                let read = if count == 0 { read? } else { read.unwrap_or(0) };
                count += read;
                if read < buf.len() {
                    break;
                }
            }
            Ok(count)
        })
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
        if self.is_plain() {
            return tcp::poll_land(&self.socket.stream, context, into, part);
        }
        while part.start < part.end {
            let copy = |mut reader: Reader<'_>| {
                let bytes = reader.fill_buf()?;
                let bytes = &bytes[..bytes.len().min(part.len())];
                let count = if into.fill(part.start, bytes) {
                    bytes.len()
                } else {
                    0
                };
                reader.consume(count);
                Ok(count)
            };
            match ready!(self.poll_decrypted(context, copy))? {
                0 => break,
                count => part.start += count,
            }
        }
        Poll::Ready(Ok(()))
    }
}

struct TlsWriting(Arc<TlsSocket>);

#[async_trait]
impl WriteHalf for TlsWriting {
    /// Encrypted bytes cannot be taken back. If the kernel does not take all of them at once, this
    /// fails with `WouldBlock`, and the next call, which gets the same bytes again, reports them as
    /// sent.
    fn try_write_vectored(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let socket = &*self.0;
        let mut state = socket.state.lock();
        let State {
            session: Some(session),
            unreported,
            ..
        } = &mut *state
        else {
            drop(state);
            return socket.stream.try_write_vectored(slices);
        };
        if !send(session, &socket.stream)? {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        if *unreported == 0 {
            *unreported = session.writer().write_vectored(slices)?;
            if !send(session, &socket.stream)? {
                return Err(io::ErrorKind::WouldBlock.into());
            }
        }
        Ok(std::mem::take(unreported))
    }

    async fn writable(&self) -> io::Result<()> {
        self.0.stream.writable().await
    }

    fn reset_on_close(&self) {
        tcp::reset_on_close(&self.0.stream);
    }

    fn move_here(self: Box<Self>) -> io::Result<TcpStream> {
        tcp::duplicate(&self.0.stream)
    }
}
