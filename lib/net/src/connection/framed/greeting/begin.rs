//! The first step of a connection: TLS, if both processes have keys.

use std::{net::SocketAddr, sync::Arc};

use tokio::net::TcpStream;
use types::access::{Admission, PublicKey};

use super::{NO_KEY, goodbye, no_hello, read_body};
use crate::{
    connection::framed::{CloseReason, Context, reader::FrameReader},
    frame::{Kind, MAGIC},
    protection::{Identified, Protection, peer_key},
    transport::{ReadHalf, WriteHalf, rdma::Seal, tcp, tls::TlsSocket, write_all},
};

/// A connection on which both sides can greet each other.
pub(super) struct Begun {
    pub(super) peer: SocketAddr,
    pub(super) reader: FrameReader,
    pub(super) socket: Box<dyn WriteHalf>,
    tls: Option<Arc<TlsSocket>>,
}

/// The protection of this process, if it has a key.
fn with_key(context: &Context) -> Option<&Protection> {
    let protection = context.protection.as_ref();
    protection.filter(|protection| protection.own_key().is_some())
}

/// Tells a client without a key why it is refused.
async fn refuse(context: &Context, stream: TcpStream) -> Result<CloseReason, CloseReason> {
    let mut begun = Begun::without_tls(context, stream)?;
    let header = begun.reader.header().await?;
    if header.kind != Kind::Hello {
        return Err(no_hello());
    }
    // The kernel would drop the answer if it were sent before everything is read.
    read_body(&mut begun.reader, &header).await?;
    let (header, body) = goodbye(NO_KEY);
    write_all(&*begun.socket, &[&header.encode(), &body[..]].concat()).await?;
    let what = "the client has no key";
    Ok(CloseReason::NoKey { what })
}

impl Begun {
    /// Begins a connection to the server with this key.
    ///
    /// # Errors
    /// `NoKey` when the address has no key, and this process must know who answers.
    pub(super) async fn with_server(
        context: &Context,
        stream: TcpStream,
        key: Option<PublicKey>,
    ) -> Result<Self, CloseReason> {
        match (with_key(context), key) {
            (Some(protection), Some(key)) => {
                Self::with_tls(context, stream, protection.connect(key)?).await
            }
            (Some(protection), None) if !protection.is_open() => {
                let what = "this process has a key, and the address has no key";
                Err(CloseReason::NoKey { what })
            }
            // The server says so if it accepts only keys.
            _ => Self::without_tls(context, stream),
        }
    }

    /// Begins a connection that a client has opened. Returns who it is, if its key is on the list.
    pub(super) async fn with_client(
        context: &Context,
        stream: TcpStream,
    ) -> Result<(Self, Option<Identified>), CloseReason> {
        let Some(protection) = with_key(context) else {
            return Ok((Self::without_tls(context, stream)?, None));
        };
        let mut first = [0];
        stream.peek(&mut first).await?;
        if first[0] == MAGIC[0] {
            return match protection.policy().map(|policy| policy.admission) {
                Some(Admission::Everyone) => Ok((Self::without_tls(context, stream)?, None)),
                Some(Admission::Listed) => Err(refuse(context, stream).await?),
                // Without a Goodbye, the client tries again.
                None => Err(CloseReason::Local),
            };
        }
        let begun = Self::with_tls(context, stream, protection.accept()?).await?;
        let identified = begun.key().and_then(|key| protection.identify_key(key));
        if identified.is_none() && !protection.is_open() {
            let what = "the key of the client was just removed from the list";
            return Err(CloseReason::NoKey { what });
        }
        Ok((begun, identified))
    }

    /// The key that the peer has shown.
    pub(super) fn key(&self) -> Option<PublicKey> {
        self.tls.as_ref()?.session(peer_key)
    }

    /// The keys for messages over RDMA, if the connection has begun with TLS.
    pub(super) fn seal(&self) -> Result<Option<Seal>, CloseReason> {
        let what = "the session of TLS has no keys for RDMA";
        let seal = self.tls.as_ref().map(|tls| tls.session(Seal::of));
        let seal = seal.map(|seal| seal.ok_or(CloseReason::NoKey { what }));
        seal.transpose()
    }

    fn without_tls(context: &Context, stream: TcpStream) -> Result<Self, CloseReason> {
        let peer = stream.peer_addr()?;
        let (reading, socket) = tcp::split(stream);
        Ok(Self::new(context, peer, reading, socket, None))
    }

    async fn with_tls(
        context: &Context,
        stream: TcpStream,
        session: rustls::Connection,
    ) -> Result<Self, CloseReason> {
        let peer = stream.peer_addr()?;
        let tls = TlsSocket::open(stream, session).await?;
        let (reading, socket) = tls.split();
        Ok(Self::new(context, peer, reading, socket, Some(tls)))
    }

    fn new(
        context: &Context,
        peer: SocketAddr,
        reading: Box<dyn ReadHalf>,
        socket: Box<dyn WriteHalf>,
        tls: Option<Arc<TlsSocket>>,
    ) -> Self {
        Self {
            peer,
            reader: FrameReader::new(context, reading),
            socket,
            tls,
        }
    }

    /// The same connection for the runtime of the caller, after the Hello of the client.
    pub(super) fn move_here(self, context: &Context) -> Result<Self, CloseReason> {
        let stream = self.socket.move_here()?;
        let Some(tls) = self.tls else {
            return Self::without_tls(context, stream);
        };
        let tls = tls.continue_on(stream);
        let (reading, socket) = tls.split();
        Ok(Self::new(context, self.peer, reading, socket, Some(tls)))
    }

    /// The halves for everything after the Hellos.
    pub(super) fn go_on(self, ends_encryption: bool) -> (FrameReader, Box<dyn WriteHalf>) {
        match self.tls {
            Some(tls) if ends_encryption => tls.end_encryption(),
            Some(tls) => tls.keep_encryption(),
            None => {}
        }
        (self.reader, self.socket)
    }
}
