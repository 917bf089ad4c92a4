//! A connection that begins with TLS, on a TCP stream (`protection`).
//!
//! After both sides have greeted each other, they may continue in plain text on the same stream.
//! Until then, only whole records of TLS are read from the stream, so that no plain byte is taken
//! for a part of one.

use std::{
    io::{self, BufRead as _, IoSlice, Read as _, Write as _},
    ops::Range,
    sync::Arc,
};

use async_trait::async_trait;
use common::{buf::ProgramBuf, sync::Mutex};
use rustls::{AlertDescription, Connection, Error, Reader};
use tokio::net::TcpStream;

use super::{ReadHalf, WriteHalf, tcp};

/// The header of a record: type, version, and the length of what follows (RFC 8446, section 5.1).
const HEADER_BYTES: usize = 5;
/// The most bytes of a record after its header.
const RECORD_BYTES_MAX: usize = (16 << 10) + 256;
/// The most bytes that a peer sends in a handshake. It needs about 500, and the library would keep
/// 64 KiB.
const HANDSHAKE_BYTES_MAX: usize = 4 << 10;
/// The most bytes that are read at once when everything is encrypted.
const AHEAD: usize = 64 << 10;
/// The most bytes that are encrypted before they are sent.
const UNSENT_BYTES_MAX: usize = 64 << 10;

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
    pub(crate) async fn open(stream: TcpStream, session: Connection) -> io::Result<Arc<Self>> {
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
            match reading.receive().await? {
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
}

impl TlsReading {
    fn new(socket: &Arc<TlsSocket>) -> Self {
        Self {
            socket: socket.clone(),
            staged: Vec::new(),
            start: 0,
            end: 0,
        }
    }

    /// Receives bytes of the stream and decrypts what is complete. Returns 0 at the end of the
    /// stream.
    async fn receive(&mut self) -> io::Result<usize> {
        if self.start == self.end {
            (self.start, self.end) = (0, 0);
        }
        let reads_ahead = self.socket.state.lock().reads_ahead;
        let wanted = if reads_ahead {
            AHEAD
        } else {
            self.rest_of_record()?
        };
        self.staged.resize(self.end + wanted, 0);
        let count = tcp::read(&self.socket.stream, &mut self.staged[self.end..]).await?;
        self.end += count;
        if reads_ahead || self.rest_of_record()? == 0 {
            self.decrypt()?;
        }
        Ok(count)
    }

    /// The bytes that are missing until the end of the record that has begun.
    fn rest_of_record(&self) -> io::Result<usize> {
        let staged = &self.staged[self.start..self.end];
        let Some(header) = staged.first_chunk::<HEADER_BYTES>() else {
            return Ok(HEADER_BYTES - staged.len());
        };
        let length = usize::from(u16::from_be_bytes([header[3], header[4]]));
        if length > RECORD_BYTES_MAX {
            let what = "a record of TLS is too long";
            return Err(io::Error::new(io::ErrorKind::InvalidData, what));
        }
        Ok(HEADER_BYTES + length - staged.len())
    }

    /// Decrypts what is staged, until a caller has to take the result.
    fn decrypt(&mut self) -> io::Result<()> {
        let state = &mut *self.socket.state.lock();
        let Some(session) = &mut state.session else {
            return Ok(());
        };
        while self.start < self.end && (session.wants_read() || !state.reads_ahead) {
            let mut rest = &self.staged[self.start..self.end];
            let taken = session.read_tls(&mut rest)?;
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
        Ok(())
    }

    fn is_plain(&self) -> bool {
        self.socket.state.lock().session.is_none()
    }

    /// Waits for decrypted bytes, and lets `take` have them. Returns `end` at the end of the
    /// stream.
    async fn decrypted<T>(
        &mut self,
        end: T,
        mut take: impl FnMut(Reader<'_>) -> io::Result<T>,
    ) -> io::Result<T> {
        loop {
            let taken = self.socket.with(|session| Some(take(session.reader())));
            match taken.ok_or(io::ErrorKind::NotConnected)? {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                taken => return taken,
            }
            if self.start < self.end && self.socket.state.lock().reads_ahead {
                // The caller has taken what was decrypted, so there is room again.
                self.decrypt()?;
            } else if self.receive().await? == 0 {
                return Ok(end);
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

#[async_trait]
impl ReadHalf for TlsReading {
    async fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if !self.is_plain() {
            return self.decrypted(0, |mut reader| reader.read(into)).await;
        }
        // Nothing is staged: until the encryption ended, only whole records were read.
        tcp::read(&self.socket.stream, into).await
    }

    fn can_land(&self) -> bool {
        true
    }

    async fn land(&mut self, into: &ProgramBuf, part: &mut Range<usize>) -> io::Result<()> {
        if self.is_plain() {
            return tcp::land(&self.socket.stream, into, part).await;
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
            match self.decrypted(0, copy).await? {
                0 => break,
                count => part.start += count,
            }
        }
        Ok(())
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
            *unreported = encrypt(session, slices)?;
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

/// Encrypts the beginning of the bytes. Returns how many.
fn encrypt(session: &mut Connection, slices: &[IoSlice<'_>]) -> io::Result<usize> {
    let (mut count, mut bytes) = (0, 0);
    while count < slices.len() && (count == 0 || bytes + slices[count].len() <= UNSENT_BYTES_MAX) {
        bytes += slices[count].len();
        count += 1;
    }
    match slices {
        [first, ..] if first.len() > UNSENT_BYTES_MAX => {
            session.writer().write(&first[..UNSENT_BYTES_MAX])
        }
        _ => session.writer().write_vectored(&slices[..count]),
    }
}
