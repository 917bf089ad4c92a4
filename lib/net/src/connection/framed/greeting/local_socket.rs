//! How both sides of a connection within a host change from TCP to a Unix socket, over which the
//! client passes the memory of its buffers (`transport::shm`).
//!
//! 1. The Hello of the client names the socket and a secret.
//! 2. The server connects to the socket, if the client is root or its own user, and sends its
//!    Hello there, with half of the secret. The client knows by this that it has met the server,
//!    and not another process that found the socket.
//! 3. The client passes its memory, and sends the other half. Otherwise a process that has taken
//!    over the name of the socket would get the rights of the client. The server checks both and
//!    confirms with one byte.
//! 4. Both use the Unix socket from now on, and close the one of TCP.
//!
//! So the address alone decides which server a client reaches. If the server cannot reach the
//! socket, for example because it is in another network namespace, it answers on TCP, and the
//! connection stays there.

use std::{io, os::fd::AsFd, sync::Arc, time::Duration};

use common::buf::SharedMemory;
use tokio::net::UnixStream;

use super::{Begun, Greeted, client_hello, hello_frame, read_server_hello};
use crate::{
    connection::framed::{CloseReason, Context, offer, reader::FrameReader},
    frame::{FrameError, Hello, Lane, Meeting},
    transport::{
        ClientMemory, OwnMemory,
        shm::{self, LocalSocket, PeerMemories},
        write_all,
    },
};

/// How long a client waits for a server that has connected to its Unix socket. Both are on one
/// host.
const MEETING_PERIOD: Duration = Duration::from_millis(500);

/// The byte with which a server confirms that it uses the memory of a client.
const CONFIRMED: [u8; 1] = [1];

/// Greets a server of this host and offers it the memory of the buffers.
///
/// # Errors
/// `NotShared` when the server accepted the offer and then something failed.
pub(super) async fn greet_server(
    context: &Context,
    mut begun: Begun,
    lane: Lane,
    memory: &Arc<SharedMemory>,
) -> Result<Greeted<Box<dyn OwnMemory>>, CloseReason> {
    let Some(listener) = open_listener(context) else {
        return super::greet_on_tcp(context, begun, lane).await;
    };
    let hello = Hello {
        meeting: Some(listener.meeting),
        ..client_hello(context, lane)
    };
    write_all(&*begun.socket, &hello_frame(&hello)).await?;
    tokio::select! {
        // The server keeps the TCP connection open until the end of the meeting, so its end is not
        // seen first.
        biased;
        stream = listener.accept(begun.key().is_some()) => {
            let meeting = async { meet_server(context, stream?, listener.meeting, memory).await };
            let met = context.env.timeout(MEETING_PERIOD, meeting).await;
            let met = met.unwrap_or_else(|_| Err(io::Error::from(io::ErrorKind::TimedOut).into()));
            met.map_err(|reason| CloseReason::NotShared { reason: reason.to_string() })
        }
        hello = read_server_hello(context, &mut begun.reader) => {
            let hello = hello?;
            offer::log_no_memory(context, "the server cannot reach the Unix socket of this client");
            let ends_encryption = hello.ends_encryption;
            Ok(Greeted::on_tcp(begun, hello, lane, ends_encryption))
        }
    }
}

fn open_listener(context: &Context) -> Option<shm::Listener> {
    let opened = shm::Listener::open(&context.env);
    let failed = |error: &io::Error| offer::log_no_memory(context, &error.to_string());
    opened.inspect_err(failed).ok()
}

/// Passes the memory to the server, after checking that the process at the Unix socket is the
/// server.
async fn meet_server(
    context: &Context,
    stream: UnixStream,
    meeting: Meeting,
    memory: &Arc<SharedMemory>,
) -> Result<Greeted<Box<dyn OwnMemory>>, CloseReason> {
    let socket = Arc::new(LocalSocket::new(stream)?);
    let (reading, writing) = socket.split();
    let mut reader = FrameReader::new(context, reading);
    let hello = read_server_hello(context, &mut reader).await?;
    if hello.meeting != Some(meeting.of_server()) {
        let what = "another process than the server has connected to the Unix socket";
        return Err(FrameError::Inconsistent { what }.into());
    }
    shm::pass_memory(&*socket, memory.as_fd())?;
    write_all(&*writing, &meeting.proof_of_client()).await?;
    if reader.bytes(CONFIRMED.len()).await?[..] != CONFIRMED {
        let what = "the server did not confirm the memory";
        return Err(FrameError::Inconsistent { what }.into());
    }
    let memory = Box::new(memory.clone());
    Ok(Greeted::with_memory("shm", reader, writing, hello, memory))
}

/// Receives the memory of a client at its Unix socket.
pub(super) async fn meet_client(
    context: &Context,
    memories: &PeerMemories,
    stream: UnixStream,
    hello: Hello,
    answer: Hello,
) -> Result<Greeted<Arc<dyn ClientMemory>>, CloseReason> {
    let local = Arc::new(LocalSocket::new(stream)?);
    let (reading, socket) = local.split();
    let meeting = hello.meeting.map(Meeting::of_server);
    let hello_there = hello_frame(&Hello { meeting, ..answer });
    write_all(&*socket, &hello_there).await?;
    let memory = memories.open(local.receive_memory().await?)?;
    let mut reader = FrameReader::new(context, reading);
    let expected = hello
        .meeting
        .map(Meeting::proof_of_client)
        .unwrap_or_default();
    if reader.bytes(expected.len()).await?[..] != expected {
        let what = "another process than the client listens at the Unix socket";
        return Err(FrameError::Inconsistent { what }.into());
    }
    write_all(&*socket, &CONFIRMED).await?;
    let memory = Arc::new(memory);
    Ok(Greeted::with_memory("shm", reader, socket, hello, memory))
}
