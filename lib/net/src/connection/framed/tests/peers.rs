//! Peers that only use up resources: connections, frames of which they send a half, replies that
//! they do not read.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use futures::future::join_all;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use types::rpc::{Rpc, Service};

use super::{Fixture, Length, Produce, caller, hello};
use crate::{
    Bulk, NetConfig,
    frame::{self, HEADER_LENGTH, Header, Kind, Lane},
};

/// A connection after its handshake.
async fn greeted(address: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(&hello(Lane::Bulk)).await.unwrap();
    let mut greeting = [0; HEADER_LENGTH + 16];
    stream.read_exact(&mut greeting).await.unwrap();
    stream
}

/// A request with one buffer of `length` bytes, a source or a destination.
fn request(method: u16, kind: Buffer, length: u32) -> Vec<u8> {
    let mut header = Header::new(Kind::Request);
    (header.service, header.method) = (Service::Test as u16, method);
    (header.method_version, header.deadline_ms) = (1, 60_000);
    match kind {
        Buffer::Source => {
            (header.source_count, header.payload_length) = (1, u64::from(length));
        }
        Buffer::Destination => header.destination_count = 1,
    }
    let mut body = types::codec::encode_body(&caller());
    if kind == Buffer::Source {
        body.push(0);
    }
    header.body_length = u32::try_from(body.len()).unwrap();
    body.extend(crate::RemoteBuf::new(0, length).encode());
    header.body_checksum = frame::body_checksum(&body);
    [&header.encode()[..], &body].concat()
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Buffer {
    Source,
    Destination,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn half_sent_frames_do_not_stop_the_writes_of_others() {
    let fixture = Fixture::new(NetConfig::default());
    let (_server, address) = fixture.serve("127.0.0.1:0").await;
    // Two of the four large frames could use up the memory, and so could those of the usual size.
    // The last ones fill the gaps.
    let mut held = Vec::new();
    let large = (128 << 20) - 4096;
    for length in [&[large; 4][..], &[2 << 20; 130], &[300 << 10; 10]].concat() {
        let mut stream = greeted(&address).await;
        let frame = request(Length::METHOD, Buffer::Source, length);
        stream.write_all(&frame).await.unwrap();
        stream.write_all(&[0; 1000]).await.unwrap();
        held.push(stream);
        if held.len() == 4 {
            let took = write_some(&fixture, &address).await;
            assert!(took < Duration::from_secs(1), "{took:?}");
        }
    }
    let took = write_some(&fixture, &address).await;
    assert!(took < Duration::from_secs(10), "{took:?}");
}

/// Writes 1 MiB 20 times, and repeats what a busy server refuses. Returns how long it took.
async fn write_some(fixture: &Fixture, address: &str) -> Duration {
    let client = fixture.endpoint();
    let payload = client.buffers().allocate_zeroed(1 << 20).freeze();
    let start = fixture.env.now();
    for _ in 0..20 {
        loop {
            let bulk = Bulk::source(payload.clone());
            let written = fixture.length(&client, address, 0, bulk).await;
            if written == Ok(1 << 20) {
                break;
            }
            let waited = fixture.env.now() - start;
            assert!(waited < Duration::from_secs(20), "{written:?}");
        }
    }
    fixture.env.now() - start
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frame_that_trickles_in_ends_its_connection() {
    let config = NetConfig {
        stall_ms_max: 300,
        ..NetConfig::default()
    };
    let fixture = Fixture::new(config);
    let (_server, address) = fixture.serve("127.0.0.1:0").await;
    let frame = request(Length::METHOD, Buffer::Source, 1 << 10);
    // One does not get beyond its header, the other not beyond its payload.
    for sent in [10, frame.len()] {
        let mut stream = greeted(&address).await;
        stream.write_all(&frame[..sent]).await.unwrap();
        let trickle = async {
            // The pauses are shorter than `stall_ms_max`.
            while stream.write_all(&[0]).await.is_ok() {
                fixture.env.sleep(Duration::from_millis(50)).await;
            }
        };
        let ended = fixture.env.timeout(Duration::from_secs(2), trickle).await;
        assert!(ended.is_ok(), "still open after {sent} bytes and more");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replies_that_are_not_read_use_bounded_memory_and_delay_no_other_client() {
    let config = NetConfig {
        server_reply_bytes_max: 64 << 20,
        ..NetConfig::default()
    };
    let fixture = Fixture::new(config);
    let (_server, address) = fixture.serve("127.0.0.1:0").await;
    let produced = &fixture.produced;
    let frame = request(Produce::METHOD, Buffer::Destination, 4 << 20);
    let mut held = Vec::new();
    for _ in 0..8 {
        let mut stream = greeted(&address).await;
        for _ in 0..16 {
            stream.write_all(&frame).await.unwrap();
        }
        held.push(stream);
    }
    fixture.env.sleep(Duration::from_millis(500)).await;
    // Of 512 MiB only what the server may hold and what is in the buffers of the kernel.
    let most = 64 + 8 * 8;
    let found = produced.load(Ordering::Relaxed) >> 20;
    assert!(found <= most, "{found} MiB were made that no client reads");
    let client = fixture.endpoint();
    let wanted = client.buffers().allocate(1 << 20);
    let (bulk, deadline) = (Bulk::destination(wanted), fixture.deadline());
    let caller = caller();
    let call = client.call::<Produce>(&address, &caller, &(), bulk, deadline);
    assert_eq!(call.await.result, Ok(()));
    drop(held);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_connections_lock_no_client_out_and_their_end_loses_no_request() {
    let config = NetConfig {
        connections_max: 16,
        ..NetConfig::default()
    };
    let fixture = Fixture::new(config);
    let (_server, address) = fixture.serve("127.0.0.1:0").await;
    let clients: Vec<_> = (0..4).map(|_| fixture.endpoint()).collect();
    let flood = async {
        let mut held = Vec::new();
        for n in 0..200 {
            // Half of them send a Hello, the others nothing.
            match TcpStream::connect(&address).await {
                Ok(mut stream) if n % 2 == 0 => {
                    let _refused = stream.write_all(&hello(Lane::Calls)).await.is_err();
                    held.push(stream);
                }
                Ok(stream) => held.push(stream),
                Err(error) => panic!("{error}"),
            }
            fixture.env.sleep(Duration::from_millis(10)).await;
        }
        held
    };
    let asked = AtomicUsize::new(0);
    let asking = join_all(
        clients
            .iter()
            .zip([1, 30, 100, 300])
            .map(async |(client, ms)| {
                loop {
                    let answer = fixture.length(client, &address, 0, Bulk::default()).await;
                    assert_eq!(answer, Ok(0));
                    asked.fetch_add(1, Ordering::Relaxed);
                    fixture.env.sleep(Duration::from_millis(ms)).await;
                }
            }),
    );
    let held = tokio::select! {
        held = flood => held,
        _ = asking => Vec::new(),
    };
    assert_eq!(held.len(), 200);
    assert!(asked.load(Ordering::Relaxed) > 20);
    // A new client is served while the other connections stay open.
    assert!(fixture.is_serving(&fixture.endpoint(), &address).await);
}
