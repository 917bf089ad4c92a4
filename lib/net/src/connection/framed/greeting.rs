//! How a connection begins. Nothing else of a peer is read before this has ended.
//!
//! If both processes have keys, the connection begins with TLS. Then the client sends a Hello on
//! TCP, and the server answers with one. A client can offer another transport in its Hello.
//! `local_socket` and `queue_pairs` describe what both sides do then. A server that does not accept
//! the offer answers with a Hello that accepts nothing, and the connection stays on TCP. If
//! anything fails after the offer, the client connects once more and offers nothing.

mod begin;
mod local_socket;
mod queue_pairs;

use std::sync::Arc;

use bytes::Bytes;
use tokio::net::TcpStream;
use types::access::{Encryption, PublicKey};

use self::begin::Begun;
use super::{
    CloseReason, Context,
    offer::{self, Offer},
    reader::FrameReader,
};
use crate::{
    cluster_mark,
    frame::{
        self, FrameError, GOODBYE_BYTES_MAX, Header, Hello, Kind, Lane, RdmaAddress, VERSION_MAX,
        VERSION_MIN,
    },
    metrics,
    protection::{Afterwards, Identified},
    transport::{
        ClientMemory, OwnMemory, WriteHalf,
        rdma::{Path, Rdma, RdmaError},
        shm::{self, PeerMemories},
        tcp, write_all,
    },
};

/// The Goodbye of a protected server to a client without a key.
pub(super) const NO_KEY: &str =
    "this cluster is protected, and the client has no key; use a cluster file that has one";

/// A connection that is ready for requests.
pub(super) struct Greeted<M> {
    pub(super) reader: FrameReader,
    pub(super) socket: Box<dyn WriteHalf>,
    /// The Hello of the peer.
    pub(super) hello: Hello,
    /// The memory of the client, if the server can access it.
    pub(super) memory: Option<M>,
    /// At a protected server: who the client is.
    pub(super) identified: Option<Identified>,
    /// At a server: the key that the client has shown, also if it is not on the list.
    pub(super) key: Option<PublicKey>,
    /// At a protected server: what the cluster encrypted when the connection began, if that has
    /// made a difference.
    pub(super) encryption: Option<Encryption>,
}

impl<M> Greeted<M> {
    /// A connection that stays on TCP. `ends_encryption` is that of the server's Hello.
    fn on_tcp(begun: Begun, hello: Hello, lane: Lane, ends_encryption: bool) -> Self {
        metrics::greeted("tcp");
        let (mut reader, socket) = begun.go_on(ends_encryption);
        reader.set_lane(lane);
        Self {
            reader,
            socket,
            hello,
            memory: None,
            identified: None,
            key: None,
            encryption: None,
        }
    }

    /// A connection over `transport`, which is `shm` or `rdma`.
    pub(super) fn with_memory(
        transport: &'static str,
        mut reader: FrameReader,
        socket: Box<dyn WriteHalf>,
        hello: Hello,
        memory: M,
    ) -> Self {
        metrics::greeted(transport);
        // The payload is not in the frames, so reading ahead copies none of it.
        reader.set_lane(Lane::Calls);
        Self {
            reader,
            socket,
            hello,
            memory: Some(memory),
            identified: None,
            key: None,
            encryption: None,
        }
    }
}

/// A Hello that offers nothing.
pub(super) fn client_hello(context: &Context, lane: Lane) -> Hello {
    Hello {
        version_min: VERSION_MIN,
        version_max: VERSION_MAX,
        lane,
        outstanding_max: 0,
        cluster: context.cluster.get(),
        meeting: None,
        rdma: None,
        ends_encryption: false,
        needs_encryption: context.needs_encryption,
        has_card: context.rdma.as_ref().is_some_and(Rdma::has_cards),
    }
}

/// Greets the server that has this key, and makes it an offer.
///
/// # Errors
/// `NotShared` or `NoRdma` when the server accepted the offer and then something failed. The caller
/// connects again without an offer.
pub(super) async fn greet_server(
    context: &Context,
    stream: TcpStream,
    lane: Lane,
    key: Option<PublicKey>,
    offer: &Offer,
) -> Result<Greeted<Box<dyn OwnMemory>>, CloseReason> {
    tcp::prepare(&stream, context.config.stall())?;
    let begun = Begun::with_server(context, stream, key).await?;
    match offer {
        Offer::Rdma(candidate) => {
            queue_pairs::greet_server(context, begun, lane, candidate.clone()).await
        }
        Offer::Memory(memory) => local_socket::greet_server(context, begun, lane, memory).await,
        Offer::Nothing => greet_on_tcp(context, begun, lane).await,
    }
}

/// Greets a server and offers nothing.
async fn greet_on_tcp(
    context: &Context,
    mut begun: Begun,
    lane: Lane,
) -> Result<Greeted<Box<dyn OwnMemory>>, CloseReason> {
    let own = hello_frame(&client_hello(context, lane));
    write_all(&*begun.socket, &own).await?;
    let hello = read_server_hello(context, &mut begun.reader).await?;
    let ends_encryption = hello.ends_encryption;
    Ok(Greeted::on_tcp(begun, hello, lane, ends_encryption))
}

pub(super) async fn read_server_hello(
    context: &Context,
    reader: &mut FrameReader,
) -> Result<Hello, CloseReason> {
    let header = reader.header().await?;
    let body = read_body(reader, &header).await?;
    match header.kind {
        Kind::Hello => {}
        Kind::Goodbye => {
            let reason = String::from_utf8_lossy(&body).into_owned();
            return Err(CloseReason::Refused { reason });
        }
        Kind::Request | Kind::Reply | Kind::Push | Kind::Results | Kind::Progress => {
            return Err(no_hello());
        }
    }
    let hello = Hello::decode(&body)?;
    if cluster_mark::differ(hello.cluster, context.cluster.get()) {
        return Err(CloseReason::OtherCluster);
    }
    match hello.agree() {
        Some(_) => Ok(hello),
        None => Err(CloseReason::Version {
            min: hello.version_min,
            max: hello.version_max,
        }),
    }
}

/// The connection of a client that has shown its key, if this server asks for one.
pub(super) struct Introduced {
    begun: Begun,
    path: Option<Path>,
    pub(super) identified: Option<Identified>,
}

impl Introduced {
    /// Waits for the Hello of the client.
    pub(super) async fn hello(&mut self) -> Result<Hello, CloseReason> {
        let header = self.begun.reader.header().await?;
        if header.kind != Kind::Hello {
            return Err(no_hello());
        }
        Ok(Hello::decode(
            &read_body(&mut self.begun.reader, &header).await?,
        )?)
    }

    /// See `Begun::move_here`.
    pub(super) fn move_here(self, context: &Context) -> Result<Self, CloseReason> {
        let begun = self.begun.move_here(context)?;
        Ok(Self { begun, ..self })
    }
}

/// Finds out who has connected.
pub(super) async fn introduce(
    context: &Context,
    stream: TcpStream,
) -> Result<Introduced, CloseReason> {
    tcp::prepare(&stream, context.config.stall())?;
    let path = offer::path(&stream);
    let (begun, identified) = Begun::with_client(context, stream).await?;
    Ok(Introduced {
        begun,
        path,
        identified,
    })
}

/// Answers the Hello of a client with the version to use.
pub(super) async fn greet_client(
    context: &Context,
    memories: &PeerMemories,
    introduced: Introduced,
    hello: Hello,
) -> Result<Greeted<Arc<dyn ClientMemory>>, CloseReason> {
    let Introduced {
        begun,
        path,
        identified,
    } = introduced;
    if cluster_mark::differ(hello.cluster, context.cluster.get()) {
        // The client finds the difference by itself, and tries again until its own cluster answers.
        let answer = client_hello(context, hello.lane);
        write_all(&*begun.socket, &hello_frame(&answer)).await?;
        return Err(CloseReason::OtherCluster);
    }
    let Some(version) = hello.agree() else {
        let (min, max) = (hello.version_min, hello.version_max);
        let text = format!(
            "this server speaks protocol versions {VERSION_MIN} to {VERSION_MAX}, the client {min} to {max}"
        );
        let (header, body) = goodbye(&text);
        let bytes = [&header.encode(), &body[..]].concat();
        write_all(&*begun.socket, &bytes).await?;
        return Err(CloseReason::Version { min, max });
    };
    let protection = context.protection.as_ref();
    let encryption = protection.map(|own| own.policy().unwrap_or_default().encryption);
    let prefers_plain = !hello.needs_encryption
        && protection.is_some_and(|own| own.afterwards() == Afterwards::Plain);
    let encrypts_all = encryption == Some(Encryption::All);
    let answer = Hello {
        version_min: version,
        version_max: version,
        lane: hello.lane,
        outstanding_max: context.config.outstanding_max,
        cluster: context.cluster.get(),
        meeting: None,
        rdma: None,
        ends_encryption: prefers_plain && !encrypts_all,
        needs_encryption: false,
        has_card: false,
    };
    let key = begun.key();
    // RDMA cannot be encrypted.
    let path = path.filter(|_| !encrypts_all && (prefers_plain || key.is_none()));
    let greeted = answer_client(context, memories, begun, path, hello, answer).await?;
    if let (Some(rdma), Some(path), true) = (&context.rdma, path, hello.has_card)
        && (!offer::is_local(path) || rdma.is_used_within_host())
        && greeted.memory.is_none()
    {
        rdma.note_client_on_tcp(path.peer, context.env.now());
    }
    let depends = hello.rdma.is_some() || prefers_plain && greeted.memory.is_none();
    Ok(Greeted {
        identified,
        key,
        encryption: encryption.filter(|_| depends),
        ..greeted
    })
}

/// Answers the Hello of a client, over the transport that both sides can use.
async fn answer_client(
    context: &Context,
    memories: &PeerMemories,
    begun: Begun,
    path: Option<Path>,
    hello: Hello,
    mut answer: Hello,
) -> Result<Greeted<Arc<dyn ClientMemory>>, CloseReason> {
    if let Some(meeting) = hello.meeting {
        match shm::connect(meeting, begun.key().is_some()) {
            // `begun` is open until this has ended.
            Ok(stream) => {
                return local_socket::meet_client(context, memories, stream, hello, answer).await;
            }
            Err(error) => {
                let reason = format!("cannot reach the Unix socket of a client: {error}");
                offer::log_no_memory(context, &reason);
            }
        }
    }
    if let (Some(client), Some(path), Some(rdma)) = (hello.rdma, path, &context.rdma) {
        match queue_pairs::answer(context, path, client, begun.seal()?).await {
            Ok(connected) => {
                return queue_pairs::meet_client(context, begun, hello, answer, connected).await;
            }
            Err(RdmaError::Unused(_)) => {}
            Err(error) => {
                offer::log_no_rdma(context, &error.to_string());
                answer.rdma = Some(RdmaAddress {
                    choice: rdma.address_count(),
                    ..RdmaAddress::default()
                });
            }
        }
    }
    write_all(&*begun.socket, &hello_frame(&answer)).await?;
    let ends_encryption = answer.ends_encryption;
    Ok(Greeted::on_tcp(begun, hello, hello.lane, ends_encryption))
}

/// Reads the body of a frame that is no request, and checks it.
async fn read_body(reader: &mut FrameReader, header: &Header) -> Result<Bytes, CloseReason> {
    let body = reader.bytes(header.body_and_table_length()).await?;
    if frame::body_checksum(&body) != header.body_checksum {
        return Err(FrameError::BodyChecksum.into());
    }
    Ok(body)
}

fn no_hello() -> CloseReason {
    let what = "the first frame is no Hello";
    FrameError::Inconsistent { what }.into()
}

/// The bytes of a Hello.
pub(super) fn hello_frame(hello: &Hello) -> Vec<u8> {
    let body = hello.encode();
    let mut header = Header::new(Kind::Hello);
    header.body_length = u32::try_from(body.len()).unwrap_or(0);
    header.body_checksum = frame::body_checksum(&body);
    let mut bytes = header.encode().to_vec();
    bytes.extend(body);
    bytes
}

/// A Goodbye with its reason.
pub(super) fn goodbye(reason: &str) -> (Header, Bytes) {
    let body = Bytes::copy_from_slice(&reason.as_bytes()[..reason.len().min(GOODBYE_BYTES_MAX)]);
    let mut header = Header::new(Kind::Goodbye);
    header.body_length = u32::try_from(body.len()).unwrap_or(0);
    header.body_checksum = frame::body_checksum(&body);
    (header, body)
}
