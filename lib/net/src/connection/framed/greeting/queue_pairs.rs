//! How both sides of a connection change from TCP to RDMA.
//!
//! 1. The client makes a queue pair, and sends its address in its Hello.
//! 2. The server makes one as well, connects it to that of the client, and answers with its
//!    address.
//! 3. The client connects its queue pair and sends a message with it, which the server returns. The
//!    message fills the longest packet. So both know that the network transports such packets.
//! 4. All frames travel over the queue pairs from now on. The TCP connection stays open, because
//!    its end tells each side that the other one is gone.
//!
//! A server that does not use RDMA answers with a Hello without an address, and the connection
//! stays on TCP. If anything fails later, the client connects once more and offers nothing.

use std::sync::Arc;

use super::{Begun, Greeted, client_hello, hello_frame, read_server_hello};
use crate::{
    connection::framed::{CloseReason, Context, offer, reader::FrameReader},
    frame::{FrameError, Hello, Lane, RdmaAddress},
    transport::{
        ClientMemory, OwnMemory, WriteHalf,
        rdma::{Candidate, Path, Prepared, RdmaError, RdmaSocket, Seal, Side},
        write_all,
    },
};

/// The first bytes of both sides over RDMA. With or without a hash, they fill the longest message.
const FIRST_MESSAGE: [u8; 4096] = [1; 4096];

/// A connected queue pair, its address, and a description for the log.
pub(super) type Connected = (Arc<RdmaSocket>, RdmaAddress, String);

/// Greets a server and offers it a queue pair.
pub(super) async fn greet_server(
    context: &Context,
    mut begun: Begun,
    lane: Lane,
    candidate: Candidate,
) -> Result<Greeted<Box<dyn OwnMemory>>, CloseReason> {
    let peer = begun.peer;
    let (own, random) = (candidate.to_string(), context.env.random_u64());
    let prepare = move || Prepared::new(candidate, Side::Client, random);
    let prepared = context.env.blocking(prepare).await?;
    let hello = Hello {
        rdma: Some(prepared.address()),
        ..client_hello(context, lane)
    };
    write_all(&*begun.socket, &hello_frame(&hello)).await?;
    let hello = read_server_hello(context, &mut begun.reader).await?;
    if let (Some(rdma), Some(server)) = (&context.rdma, hello.rdma) {
        rdma.note_server(&server);
    }
    let Some(server) = hello.rdma.filter(|address| address.queue_pair > 0) else {
        context.env.blocking(move || drop(prepared)).await;
        if hello.rdma.is_some() {
            let reason = format!("{peer} could not connect to {own}; its log has the reason");
            offer::log_no_rdma(context, &reason);
        }
        let ends_encryption = hello.ends_encryption;
        return Ok(Greeted::on_tcp(begun, hello, lane, ends_encryption));
    };
    let seal = begun.seal()?;
    let connected = context
        .env
        .blocking(move || prepared.connect(&server, seal));
    let rdma = connected.await?;
    let (mut reader, writer) = start(context, &rdma, begun);
    write_all(&*writer, &FIRST_MESSAGE).await?;
    first_message(&mut reader).await?;
    tracing::debug!(own, %peer, "connected with RDMA");
    let memory = Box::new(rdma);
    Ok(Greeted::with_memory("rdma", reader, writer, hello, memory))
}

/// Connects a queue pair to that of a client.
pub(super) async fn answer(
    context: &Context,
    path: Path,
    client: RdmaAddress,
    seal: Option<Seal>,
) -> Result<Connected, RdmaError> {
    let Some(rdma) = context.rdma.clone() else {
        return Err(RdmaError::Card("this process does not use RDMA".into()));
    };
    let (now, random) = (context.env.now(), context.env.random_u64());
    let connect = move || {
        let candidate = rdma.answer(now, path, &client)?;
        let own = candidate.to_string();
        let prepared = Prepared::new(candidate, Side::Server, random)?;
        let address = prepared.address();
        Ok((prepared.connect(&client, seal)?, address, own))
    };
    context.env.blocking(connect).await
}

/// Tells a client the address of the queue pair, and waits for its first message there.
pub(super) async fn meet_client(
    context: &Context,
    begun: Begun,
    hello: Hello,
    answer: Hello,
    (rdma, address, own): Connected,
) -> Result<Greeted<Arc<dyn ClientMemory>>, CloseReason> {
    let answer = Hello {
        rdma: Some(address),
        ..answer
    };
    write_all(&*begun.socket, &hello_frame(&answer)).await?;
    let (mut reader, writer) = start(context, &rdma, begun);
    first_message(&mut reader).await?;
    write_all(&*writer, &FIRST_MESSAGE).await?;
    tracing::debug!(own, "a client has connected with RDMA");
    let memory = Arc::new(rdma);
    Ok(Greeted::with_memory("rdma", reader, writer, hello, memory))
}

async fn first_message(reader: &mut FrameReader) -> Result<(), CloseReason> {
    if reader.bytes(FIRST_MESSAGE.len()).await?[..] != FIRST_MESSAGE {
        let what = "the first message over RDMA is wrong";
        return Err(FrameError::Inconsistent { what }.into());
    }
    Ok(())
}

/// Starts the task of a queue pair. It holds the TCP connection, and ends when the peer closes
/// that.
fn start(
    context: &Context,
    rdma: &Arc<RdmaSocket>,
    begun: Begun,
) -> (FrameReader, Box<dyn WriteHalf>) {
    let (mut reading, socket) = (begun.reader.into_socket(), begun.socket);
    let peer_gone = async move {
        // The peer sends nothing more, so this returns at the end of the connection, or with an
        // error.
        let _ended = reading.read(&mut [0]).await.is_ok();
        drop(socket);
    };
    let run = rdma.clone().run(context.env.clone(), Box::pin(peer_gone));
    drop(context.env.spawn_here("rdma", run));
    let (receiving, sending) = rdma.split();
    (FrameReader::new(context, receiving), sending)
}
