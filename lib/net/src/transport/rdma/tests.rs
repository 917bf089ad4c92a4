//! Buffers that a peer accesses after the connection has ended, and networks that fail. Without a
//! card, nothing is tested.

use std::{process::Command, time::Duration};

use common::{
    buf::{BufPool, RegisteredBuf},
    env::Env,
    shutdown::Shutdown,
};
use types::{
    envelope::RequestFields,
    id::{ClientId, RequestId},
    rpc::{BulkIndex, Caller, Rpc, Service},
    user::Identity,
};

use super::*;
use crate::{
    Bulk, Endpoint, NetConfig, RemoteBuf, Router, Transports,
    frame::Lane,
    transport::{ClientMemory as _, OwnMemory as _, PushPermit, write_all},
};

const SOON: Duration = Duration::from_secs(20);
const BYTES: usize = 1 << 20;

/// The cards of this host, and an IP address of each.
async fn cards(env: &Env) -> (Rdma, Vec<CardAddress>) {
    let rdma = Rdma::everywhere();
    let addresses = rdma.addresses(env).await.unwrap();
    (rdma, addresses)
}

/// A client and a server whose queue pairs are connected. Neither notices the end of the other.
async fn connected(
    env: &Env,
    rdma: &Rdma,
    addresses: &[CardAddress],
    [of_client, of_server]: [Option<Seal>; 2],
) -> [Arc<RdmaSocket>; 2] {
    let ends = [addresses[0].ip, addresses[addresses.len() - 1].ip];
    let prepare = |local, peer, side| {
        let path = Path { local, peer };
        async move {
            let candidate = rdma.next_candidate(env, "server", Lane::Calls, path).await;
            let candidate = candidate.unwrap().unwrap();
            Prepared::new(candidate, side, env.random_u64()).unwrap()
        }
    };
    let client = prepare(ends[0], ends[1], Side::Client).await;
    let server = prepare(ends[1], ends[0], Side::Server).await;
    let addresses = [client.address(), server.address()];
    let sockets = [
        client.connect(&addresses[1], of_client),
        server.connect(&addresses[0], of_server),
    ];
    sockets.map(|socket| {
        let socket = socket.unwrap();
        let run = socket
            .clone()
            .run(env.clone(), Box::pin(std::future::pending()));
        drop(env.spawn("rdma", run));
        socket
    })
}

fn remote(socket: &Arc<RdmaSocket>, buf: &RegisteredBuf) -> RemoteBuf {
    let position = socket.position(&buf.region(), buf.region_offset());
    let position = position.expect("the card can register memory");
    let length = u32::try_from(buf.len()).unwrap();
    RemoteBuf::new(position.key, length).with_access_key(position.access_key)
}

/// Allocates until one of the buffers has this address.
async fn allocate_at(env: &Env, pool: &BufPool, address: usize) -> RegisteredBuf {
    let limit = env.now() + SOON;
    loop {
        let all: Vec<_> = (0..8).map(|_| pool.allocate(BYTES)).collect();
        let found = all.into_iter().find(|buf| buf.as_ptr().addr() == address);
        if let Some(buf) = found {
            return buf;
        }
        assert!(env.now() < limit, "the memory is never used again");
        env.sleep(Duration::from_millis(5)).await;
    }
}

/// The server writes before and after the connection has ended, although nothing waits for it any
/// more.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an RDMA card; the suite `rdma` runs it"]
async fn memory_is_used_again_only_when_a_late_write_cannot_reach_it() {
    let env = Env::real();
    let (rdma, addresses) = cards(&env).await;
    let [client, server] = connected(&env, &rdma, &addresses, [None, None]).await;
    let (halves, server_halves) = (client.split(), server.split());
    let (pool, data) = (BufPool::new(64 << 20), BufPool::new(64 << 20));
    let destination = pool.allocate_zeroed(BYTES);
    let (address, target) = (destination.as_ptr().addr(), remote(&client, &destination));
    let write = async |byte: u8| {
        let mut bytes = data.allocate(BYTES);
        bytes.fill(byte);
        let push_permit = PushPermit::default();
        server
            .write_to(target, 0, bytes.freeze(), push_permit)
            .await
    };

    // The call has ended with its connection, but the queue pair exists.
    client.give_up(vec![destination.freeze()]);
    write(7).await.unwrap();
    let others: Vec<_> = (0..64).map(|_| pool.allocate(BYTES)).collect();
    assert!(others.iter().all(|buf| buf.as_ptr().addr() != address));
    drop(others);

    drop(halves);
    let mut again = allocate_at(&env, &pool, address).await;
    assert!(
        again.iter().all(|byte| *byte == 7),
        "the first WRITE worked"
    );
    again.fill(0xee);
    // The server does not know yet that the queue pair is gone.
    write(9).await.unwrap();
    let limit = env.now() + SOON;
    while write(9).await.is_ok() {
        assert!(env.now() < limit, "the connection never ends");
        env.sleep(Duration::from_millis(50)).await;
    }
    assert!(again.iter().all(|byte| *byte == 0xee), "a late WRITE");
    drop(server_halves);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an RDMA card; the suite `rdma` runs it"]
async fn a_message_without_the_right_hash_ends_the_connection() {
    let env = Env::real();
    let (rdma, addresses) = cards(&env).await;
    let seal = |key| Some(Seal::new([key; 32], [key; 32]));
    for (of_client, is_accepted) in [(seal(1), true), (seal(2), false), (None, false)] {
        let [client, server] = connected(&env, &rdma, &addresses, [of_client, seal(1)]).await;
        let ((_, writer), (mut reader, _writer)) = (client.split(), server.split());
        write_all(&*writer, &[7; 100]).await.unwrap();
        let read = reader.read(&mut [0; 200]).await;
        let expected = if is_accepted {
            Ok(100)
        } else {
            Err(RdmaError::Forged.to_string())
        };
        assert_eq!(read.map_err(|error| error.to_string()), expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an RDMA card; the suite `rdma` runs it"]
async fn small_writes_share_posts_and_arrive_before_a_later_message() {
    const SMALL: usize = 4096;
    let env = Env::real();
    let (rdma, addresses) = cards(&env).await;
    let [client, server] = connected(&env, &rdma, &addresses, [None, None]).await;
    let ((mut reader, _writer), (_, writer)) = (client.split(), server.split());
    let pool = BufPool::new(64 << 20);
    for (count, posts) in [(1, 1), (20, 1), (64, 2), (250, 8)] {
        let destination = pool.allocate_zeroed(BYTES);
        let (target, before) = (remote(&client, &destination), server.posts());
        for byte in 1..=count {
            let data = pool.copy_from(&[byte; SMALL]).freeze();
            let offset = usize::from(byte) * SMALL;
            let written = server.write_to(target, offset, data, PushPermit::default());
            written.await.unwrap();
        }
        assert!(server.start_writes().is_ok());
        assert_eq!(server.posts() - before, posts);
        write_all(&*writer, &[7]).await.unwrap();
        assert_eq!(reader.read(&mut [0]).await.unwrap(), 1);
        let mut blocks = (0..=count).zip(destination.chunks(SMALL));
        assert!(blocks.all(|(byte, block)| block == [byte; SMALL]));
    }
}

/// Checks protocol HS14. A storage node is also the client of others, with the same buffers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an RDMA card; the suite `rdma` runs it"]
async fn no_key_lets_a_client_read_a_server_whose_queue_pair_allows_it() {
    let env = Env::real();
    let (rdma, addresses) = cards(&env).await;
    let pool = BufPool::new(64 << 20);
    let secret = pool.copy_from(b"secret");
    let ip = addresses[0].ip;
    let path = Path {
        local: ip,
        peer: ip,
    };
    let candidate = rdma.next_candidate(&env, "server", Lane::Calls, path).await;
    let candidate = candidate.unwrap().unwrap();
    let (client, server) = (Side::Client, Side::Server);
    let cases = [
        (client, client, true),
        (server, server, false),
        (server, client, false),
    ];
    for (side, registered_by, is_read) in cases {
        let open = client.remote_access();
        let [reader, owner] = [client, side].map(|it| {
            Prepared::with_access(candidate.clone(), it, open, env.random_u64()).unwrap()
        });
        let addresses = [reader.address(), owner.address()];
        let _owner = owner.connect(&addresses[0], None).unwrap();
        let reader = reader.connect(&addresses[1], None).unwrap();
        let run = reader
            .clone()
            .run(env.clone(), Box::pin(std::future::pending()));
        drop(env.spawn("rdma", run));
        let region = candidate
            .card
            .region(registered_by, &secret.region())
            .unwrap();
        let from = region.remote().at(secret.region_offset() as u64);
        let read = reader.read_one(from, pool.allocate(secret.len())).await;
        assert_eq!(
            read.ok().map(|it| it.to_vec()),
            is_read.then(|| secret.to_vec())
        );
    }
}

enum Length {}

/// Pulls its source and returns its length.
impl Rpc for Length {
    const SERVICE: Service = Service::Test;
    const METHOD: u16 = 1;
    const NAME: &'static str = "test.Length";
    const CALLERS: types::access::Roles = types::access::Roles::ALL;
    type Request = ();
    type Response = u64;
}

/// Runs `ip` with these arguments.
fn ip(arguments: &str) {
    let status = Command::new("ip").args(arguments.split(' ')).status();
    assert!(status.unwrap().success(), "ip {arguments}");
}

/// Changes the network, so it runs only in the virtual machine of tests/suites/rdma/guest.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an RDMA card; the suite `rdma` runs it"]
async fn calls_fail_while_the_link_is_down_and_then_use_rdma_again() {
    let is_guest = std::path::Path::new("/run/guest/command").exists();
    assert!(is_guest, "this test runs only in a virtual machine");
    let (env, shutdown) = (Env::real(), Shutdown::new());
    let endpoint = || {
        let transports = Transports::rdma();
        let buffers = transports.buffers(16 << 20);
        let config = NetConfig {
            // After a slow greeting, the connection would use TCP.
            connect_ms_max: 5000,
            ..NetConfig::default()
        };
        Endpoint::new(&env, transports, buffers, config)
    };
    let router = Router::new()
        .on::<Length, _>(async |(), (), incoming| Ok(incoming.pull(BulkIndex(0))?.len() as u64));
    let (server, client) = (endpoint(), endpoint());
    let served = server.serve("10.0.0.2:0", Arc::new(router), shutdown.signal());
    let address = served.await.unwrap().address();
    let caller = Caller {
        client: ClientId(1),
        request: RequestId(1),
        identity: Identity::root(),
        grant: None,
        fields: RequestFields::default(),
    };
    let call = async |limit| {
        let source = client.buffers().allocate(BYTES).freeze();
        let (bulk, deadline) = (Bulk::source(source), env.now() + limit);
        let reply = client.call::<Length>(&address, &caller, &(), bulk, deadline);
        reply.await.result
    };
    let is_rdma = async || {
        let transport = client.transport_to(&address, env.now() + SOON).await;
        transport == Ok("rdma")
    };
    assert_eq!(call(SOON).await, Ok(BYTES as u64));
    assert!(is_rdma().await);

    ip("link set rdma1 down");
    let started = env.now();
    assert!(call(Duration::from_secs(60)).await.is_err());
    let took = env.now() - started;
    assert!(took < Duration::from_secs(30), "{took:?}");

    ip("link set rdma1 up");
    // The kernel has removed the route with the link.
    ip("route replace 10.0.0.1 dev rdma1 src 10.0.0.2 table 100");
    let limit = env.now() + Duration::from_secs(60);
    while call(SOON).await != Ok(BYTES as u64) || !is_rdma().await {
        assert!(env.now() < limit, "RDMA does not come back");
        env.sleep(Duration::from_millis(100)).await;
    }
}
