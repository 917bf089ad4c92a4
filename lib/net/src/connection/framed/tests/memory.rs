//! Shared memory: clients that pass or name the wrong memory, processes that are not the server,
//! and calls whose connection or caller has ended.

use std::{
    collections::BTreeSet,
    fs::File,
    os::{
        fd::{AsFd, AsRawFd, OwnedFd},
        unix::fs::FileExt,
    },
};

use common::{panics, sync::Mutex};
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, fstat, ftruncate, memfd_create};
use test_peers::Hostile;
use tokio::{
    net::{TcpListener, TcpStream, UnixStream},
    sync::Notify,
};

use super::*;
use crate::{
    RemoteBuf,
    frame::{
        FLAG_DESTINATIONS_IN_MEMORY, FLAG_SOURCES_IN_MEMORY, HELLO_LENGTH, HELLO_LENGTH_MAX,
        Meeting,
    },
    transport::shm::{self, LocalSocket},
};

/// Bytes of the memory that a test passes.
const BYTES: u32 = 1 << 20;
const SOON: Duration = Duration::from_secs(5);

fn memory(seals: SealFlags) -> OwnedFd {
    let file = memfd_create("test", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING).unwrap();
    ftruncate(&file, BYTES.into()).unwrap();
    fcntl_add_seals(&file, seals).unwrap();
    file
}

fn sealed() -> OwnedFd {
    memory(SealFlags::SHRINK | SealFlags::GROW)
}

/// The Hello of a client that offers a meeting.
fn offer(meeting: Meeting) -> Vec<u8> {
    greeting::hello_frame(&Hello {
        version_min: frame::VERSION_MIN,
        version_max: frame::VERSION_MAX,
        lane: Lane::Calls,
        outstanding_max: 0,
        cluster: 0,
        meeting: Some(meeting),
        rdma: None,
        ends_encryption: false,
        needs_encryption: false,
        has_card: false,
    })
}

/// Meets a server at a Unix socket, as a client does before it passes its memory. Also returns the
/// client's half of the secret.
async fn meet(env: &Env, address: &str) -> (UnixStream, [u8; 8]) {
    let listener = shm::Listener::open(env).unwrap();
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(&offer(listener.meeting)).await.unwrap();
    let mut met = listener.accept(false).await.unwrap();
    let mut answer = [0; HEADER_LENGTH + HELLO_LENGTH_MAX];
    met.read_exact(&mut answer).await.unwrap();
    let answer = Hello::decode(&answer[HEADER_LENGTH..]).unwrap();
    assert_eq!(answer.meeting, Some(listener.meeting.of_server()));
    (met, listener.meeting.proof_of_client())
}

/// Meets a server and passes it this memory.
async fn share(env: &Env, address: &str, memory: &OwnedFd) -> UnixStream {
    let (mut stream, proof) = meet(env, address).await;
    shm::pass_memory(&stream, memory.as_fd()).unwrap();
    stream.write_all(&proof).await.unwrap();
    assert_eq!(stream.read_u8().await.unwrap(), 1);
    stream
}

/// A request whose buffers lie in the client's memory.
fn request(method: u16, sources: &[RemoteBuf], destinations: &[RemoteBuf]) -> Vec<u8> {
    let mut header = Header::new(Kind::Request);
    (header.service, header.method) = (Service::Test as u16, method);
    (header.method_version, header.deadline_ms) = (1, 10_000);
    header.flags = FLAG_SOURCES_IN_MEMORY | FLAG_DESTINATIONS_IN_MEMORY;
    header.source_count = u16::try_from(sources.len()).unwrap();
    header.destination_count = u16::try_from(destinations.len()).unwrap();
    header.payload_length = sources
        .iter()
        .map(|source| u64::from(source.length()))
        .sum();
    let mut bytes = types::codec::encode_body(&caller());
    if method == Length::METHOD {
        bytes.extend(types::codec::encode_body(&0_u64));
    }
    header.body_length = u32::try_from(bytes.len()).unwrap();
    let table = sources.iter().chain(destinations);
    bytes.extend(table.flat_map(|buf| buf.encode()));
    header.body_checksum = frame::body_checksum(&bytes);
    [&header.encode()[..], &bytes].concat()
}

/// The body of a successful reply.
async fn reply(stream: &mut UnixStream) -> Vec<u8> {
    let mut header = [0; HEADER_LENGTH];
    stream.read_exact(&mut header).await.unwrap();
    let header = Header::decode(&header).unwrap();
    assert_eq!((header.kind, header.flags), (Kind::Reply, 0));
    let mut body = vec![0; header.body_length as usize];
    stream.read_exact(&mut body).await.unwrap();
    body
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_server_accesses_the_named_bytes_and_no_others() {
    let fixture = Fixture::new(NetConfig::default());
    let (_server, address) = fixture.serve("127.0.0.1:0").await;
    let memory = sealed();
    let mut stream = share(&fixture.env, &address, &memory).await;
    let file = File::from(memory);
    file.write_all_at(&vec![7; BYTES as usize], 0).unwrap();
    let sources = [RemoteBuf::new(0, BYTES), RemoteBuf::new(BYTES.into(), 0)];
    let length = request(Length::METHOD, &sources, &[]);
    stream.write_all(&length).await.unwrap();
    let length = types::codec::decode_body(&reply(&mut stream).await);
    assert_eq!(length, Ok((u64::from(BYTES), None::<ReplyFields>)));
    // This writes zeros.
    let fill = request(Produce::METHOD, &[], &[RemoteBuf::new(5000, 6000)]);
    stream.write_all(&fill).await.unwrap();
    reply(&mut stream).await;
    let mut found = vec![0; BYTES as usize];
    file.read_exact_at(&mut found, 0).unwrap();
    let zeros = found.iter().enumerate().filter(|(_, byte)| **byte == 0);
    assert!(zeros.map(|(at, _)| at).eq(5000..11_000));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_descriptor_that_is_not_sealed_memory_ends_the_connection() {
    let fixture = Fixture::new(NetConfig::default());
    let (_server, address) = fixture.serve("127.0.0.1:0").await;
    let client = fixture.sharing_endpoint();
    let whole = sealed();
    let again = format!("/proc/self/fd/{}", whole.as_raw_fd());
    let open = |path: &str| Some(OwnedFd::from(File::open(path).unwrap()));
    for (what, passed) in [
        ("nothing", None),
        ("a device", open("/dev/zero")),
        ("a directory", open("/")),
        ("a file on a disk", open("/proc/self/exe")),
        ("memory that can grow", Some(memory(SealFlags::SHRINK))),
        ("memory that can shrink", Some(memory(SealFlags::GROW))),
        ("memory that cannot be written", open(&again)),
    ] {
        println_claim(what);
        let (mut stream, _) = meet(&fixture.env, &address).await;
        match passed {
            Some(passed) => shm::pass_memory(&stream, passed.as_fd()).unwrap(),
            None => stream.write_all(&[1]).await.unwrap(),
        }
        fixture.expect_closed(&mut stream, SOON).await;
        assert!(fixture.is_serving(&client, &address).await, "after {what}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_buffer_outside_of_the_memory_ends_the_connection() {
    let fixture = Fixture::new(NetConfig::default());
    let (_server, address) = fixture.serve("127.0.0.1:0").await;
    let (client, memory) = (fixture.sharing_endpoint(), sealed());
    let outside = [
        RemoteBuf::new(BYTES.into(), 1),
        RemoteBuf::new(1, BYTES),
        RemoteBuf::new(u64::MAX, 1),
        RemoteBuf::new(u64::MAX - 10, 11),
    ];
    for buf in outside {
        for frame in [
            request(Length::METHOD, &[buf], &[]),
            request(Produce::METHOD, &[], &[buf]),
        ] {
            let mut stream = share(&fixture.env, &address, &memory).await;
            stream.write_all(&frame).await.unwrap();
            fixture.expect_closed(&mut stream, SOON).await;
        }
    }
    // On TCP there is no memory.
    let inside = [RemoteBuf::new(0, 1)];
    for frame in [
        request(Length::METHOD, &inside, &[]),
        request(Produce::METHOD, &[], &inside),
    ] {
        let mut stream = TcpStream::connect(&address).await.unwrap();
        stream.write_all(&hello(Lane::Calls)).await.unwrap();
        stream.write_all(&frame).await.unwrap();
        fixture.expect_closed(&mut stream, SOON).await;
    }
    assert!(fixture.is_serving(&client, &address).await);
}

#[tokio::test]
async fn requests_with_any_positions_and_lengths_harm_no_other_client() {
    const EDGES: [u32; 8] = [0, 1, 4095, 4096, BYTES - 1, BYTES, BYTES + 1, u32::MAX];
    panics::watch();
    let fixture = Fixture::new(NetConfig::default());
    let (_server, address) = fixture.serve("127.0.0.1:0").await;
    let (client, memory) = (fixture.sharing_endpoint(), sealed());
    let hostile = Hostile::new(31);
    let edge = || EDGES[usize::try_from(hostile.below(EDGES.len() as u64)).unwrap()];
    let mut open = Vec::new();
    for round in 0..200 {
        let buf = |_| match hostile.below(10) {
            0 => RemoteBuf::new(u64::MAX - u64::from(edge()), edge()),
            _ => RemoteBuf::new(edge().into(), edge()),
        };
        let mut stream = share(&fixture.env, &address, &memory).await;
        for _ in 0..=hostile.below(3) {
            let sources: Vec<_> = (0..hostile.below(3)).map(buf).collect();
            let destinations: Vec<_> = (0..hostile.below(3)).map(buf).collect();
            let method = [Length::METHOD, Produce::METHOD][usize::from(hostile.below(2) == 0)];
            let frame = request(method, &sources, &destinations);
            // The server may close the connection while it is written to.
            let _sent = stream.write_all(&frame).await.is_ok();
        }
        if hostile.below(3) == 0 {
            open.push(stream);
        }
        assert!(fixture.is_serving(&client, &address).await, "round {round}");
        assert_eq!(panics::take(), Vec::<String>::new(), "round {round}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_the_server_cannot_meet_is_served_on_tcp() {
    let fixture = Fixture::new(NetConfig::default());
    let (_server, address) = fixture.serve("127.0.0.1:0").await;
    // That socket is closed again, as if it were in another network namespace.
    let meeting = shm::Listener::open(&fixture.env).unwrap().meeting;
    let mut stream = TcpStream::connect(&address).await.unwrap();
    stream.write_all(&offer(meeting)).await.unwrap();
    let mut answer = [0; HEADER_LENGTH + HELLO_LENGTH];
    stream.read_exact(&mut answer).await.unwrap();
    let answer = Hello::decode(&answer[HEADER_LENGTH..]).unwrap();
    assert_eq!(answer.meeting, None);
}

/// A process can take over the name of the socket after the client has given up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_process_without_the_secret_gets_no_connection_at_the_socket_of_a_client() {
    let fixture = Fixture::new(NetConfig::default());
    let (_server, address) = fixture.serve("127.0.0.1:0").await;
    let (mut stream, mut proof) = meet(&fixture.env, &address).await;
    proof[0] ^= 1;
    shm::pass_memory(&stream, sealed().as_fd()).unwrap();
    stream.write_all(&proof).await.unwrap();
    stream.read_u8().await.unwrap_err();
}

/// Each process of the host can find the socket of a client.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_server_gets_the_memory_and_otherwise_the_client_uses_tcp() {
    let fixture = Fixture::new(NetConfig::default());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let stranger = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut hello = [0; HEADER_LENGTH + HELLO_LENGTH_MAX];
        stream.read_exact(&mut hello).await.unwrap();
        let mut hello = Hello::decode(&hello[HEADER_LENGTH..]).unwrap();
        let mut meeting = hello.meeting.unwrap();
        let mut met = shm::connect(meeting, false).unwrap();
        meeting.secret ^= 1 << 64;
        hello.meeting = Some(meeting.of_server());
        let greeting = greeting::hello_frame(&hello);
        met.write_all(&greeting).await.unwrap();
        let passed = LocalSocket::new(met).unwrap().receive_memory().await;
        assert!(passed.is_err() || passed.is_ok_and(|passed| passed.is_none()));
        // The client connects again and offers nothing.
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut hello = [0; HEADER_LENGTH];
        stream.read_exact(&mut hello).await.unwrap();
        let header = Header::decode(&hello).unwrap();
        assert_eq!(header.body_length as usize, HELLO_LENGTH);
    };
    let client = fixture.sharing_endpoint();
    let call = fixture.length(&client, &address, 0, Bulk::default());
    let (answer, ()) = tokio::join!(call, stranger);
    assert_eq!(answer.unwrap_err().code, StatusCode::Unreachable);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn buffers_of_a_broken_connection_are_never_used_again() {
    let fixture = Fixture::new(NetConfig::default());
    let arrived = Arc::new(Notify::new());
    let arrival = arrived.clone();
    // The request never ends, so the server has its buffers when it is killed.
    let router = Router::new().on::<Hold, _>(move |(), (), _| {
        arrival.notify_one();
        std::future::pending()
    });
    let server = serve(&fixture, router).await;
    let (client, address) = (fixture.sharing_endpoint(), server.address());
    let allocate = || client.buffers().allocate(BYTES as usize);
    let (source, destination) = (allocate(), allocate());
    // The server knows positions. An address can be used again for another position.
    let memory = client.buffers().memory().unwrap().clone();
    let position = |buf: &crate::RegisteredBuf| buf.position_in(&memory);
    let used = BTreeSet::from([position(&source), position(&destination)]);
    assert!(!used.contains(&None));
    let bulk = Bulk {
        sources: vec![source.freeze()],
        destinations: vec![destination],
    };
    let (caller, deadline) = (caller(), fixture.deadline());
    let call = client.call::<Hold>(&address, &caller, &(), bulk, deadline);
    let kill = async {
        arrived.notified().await;
        server.kill().await;
    };
    let (reply, ()) = tokio::join!(call, kill);
    assert_eq!(reply.result.unwrap_err().code, StatusCode::Unreachable);
    assert!(reply.destinations.is_empty(), "the server may write to it");
    let later: Vec<_> = (0..64).map(|_| allocate()).collect();
    assert!(later.iter().all(|buf| !used.contains(&position(buf))));
}

async fn serve(fixture: &Fixture, router: Router) -> Server {
    let (endpoint, signal) = (fixture.endpoint(), fixture.shutdown.signal());
    let server = endpoint.serve("127.0.0.1:0", Arc::new(router), signal);
    server.await.unwrap()
}

enum Hold {}

/// Returns whether it got the memory of its destination, and keeps it.
impl Rpc for Hold {
    const SERVICE: Service = Service::Test;
    const METHOD: u16 = 3;
    const NAME: &'static str = "test.Hold";
    const CALLERS: types::access::Roles = types::access::Roles::ALL;
    type Request = ();
    type Response = bool;
}

/// The client must not wait for a reply that the server cannot send.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_that_does_not_finish_ends_the_connection() {
    let fixture = Fixture::new(NetConfig::default());
    let held = Arc::new(Mutex::new(None));
    let holder = held.clone();
    let router = Router::new().on::<Hold, _>(move |(), (), incoming| {
        let holder = holder.clone();
        async move {
            *holder.lock() = incoming.lend(BulkIndex(0), 0, 4096)?;
            Ok(holder.lock().is_some())
        }
    });
    let server = serve(&fixture, router).await;
    let (client, caller) = (fixture.sharing_endpoint(), caller());
    let (address, started) = (server.address(), fixture.env.now());
    for _ in 0..2 {
        let bulk = Bulk::destination(client.buffers().allocate(4096));
        let call = client.call::<Hold>(&address, &caller, &(), bulk, fixture.deadline());
        let reply = call.await;
        assert_eq!(reply.result.unwrap_err().code, StatusCode::Unreachable);
        assert!(reply.destinations.is_empty(), "the disk may write to it");
        assert!(held.lock().take().is_some());
    }
    assert!(fixture.env.now() - started < SOON);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_without_a_caller_hold_a_bounded_amount_of_memory() {
    let config = NetConfig {
        bulk_connections: 0,
        ..NetConfig::default()
    };
    let fixture = Fixture::new(config);
    let (_server, address) = fixture.serve("127.0.0.1:0").await;
    let client = fixture.sharing_endpoint();
    assert!(fixture.is_serving(&client, &address).await);
    let (caller, deadline) = (caller(), fixture.deadline());
    for _ in 0..150 {
        let bulk = Bulk::destination(client.buffers().allocate(BYTES as usize));
        let call = client.call::<Length>(&address, &caller, &15_000, bulk, deadline);
        let dropped = fixture.env.timeout(Duration::from_millis(10), call).await;
        assert!(dropped.is_err(), "the call is under way");
    }
    assert!(fixture.is_serving(&client, &address).await);
    let memory = client.buffers().memory().unwrap();
    let held = fstat(memory).unwrap().st_blocks * 512 / i64::from(BYTES);
    assert!((1..100).contains(&held), "{held} MiB are held");
}
