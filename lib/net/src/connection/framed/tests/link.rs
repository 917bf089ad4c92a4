//! Who writes the frames of a connection: their sender, or the writer task.

use std::sync::Arc;

use common::env::Env;
use tokio::{
    io::AsyncReadExt,
    net::{TcpListener, TcpStream},
    sync::oneshot,
};

use super::{Context, Duration};
use crate::{
    NetConfig,
    cluster_mark::ClusterMark,
    connection::framed::{
        budget::Progress,
        link::Link,
        writer::{OutFrame, Timing},
    },
    frame::{HEADER_LENGTH, Header, Kind},
    transport::tcp,
};

/// A link without its writer task, and the other end of its connection.
async fn link() -> (Arc<Link>, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stream = TcpStream::connect(listener.local_addr().unwrap()).await;
    let (other, _) = listener.accept().await.unwrap();
    let (_, socket) = tcp::split(stream.unwrap());
    socket.writable().await.unwrap();
    let context = Context {
        rdma: None,
        protection: None,
        needs_encryption: false,
        cluster: ClusterMark::default(),
        env: Env::real(),
        config: Arc::new(NetConfig::default()),
    };
    let link = Link::new(&context, "peer".into(), socket, Arc::<Progress>::default());
    (Arc::new(link), other)
}

fn start_writer_task(link: &Arc<Link>) {
    let writing = link.clone();
    link.adopt(link.env.spawn("writer", async move {
        let reason = writing.write_frames(Duration::from_secs(10)).await;
        writing.close(&reason);
    }));
}

/// A frame whose body has `length` bytes of the value `number`.
fn frame(number: u8, length: usize) -> OutFrame {
    let mut header = Header::new(Kind::Reply);
    header.request_id = number.into();
    OutFrame::new(&header, vec![number; length], Vec::new())
}

/// Reads a frame of `frame`, and checks that it is the expected one.
async fn expect(stream: &mut TcpStream, number: u8, length: usize) {
    let mut bytes = vec![0; HEADER_LENGTH + length];
    stream.read_exact(&mut bytes).await.unwrap();
    let (header, body) = bytes.split_first_chunk().unwrap();
    assert_eq!(
        Header::decode(header).unwrap().request_id,
        u64::from(number)
    );
    assert!(body.iter().all(|byte| *byte == number), "frame {number}");
}

fn is_silent(stream: &TcpStream) -> bool {
    let read = stream.try_read(&mut [0]);
    read.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock)
}

#[tokio::test]
async fn a_single_frame_is_written_by_its_sender() {
    let (link, mut other) = link().await;
    link.send(frame(1, 10).at_once(true)).await.unwrap();
    // No task could have written it.
    expect(&mut other, 1, 10).await;
    link.send(frame(2, 10)).await.unwrap();
    // This one follows the other, although it is urgent.
    link.send(frame(3, 10).at_once(true)).await.unwrap();
    link.env.sleep(Duration::from_millis(20)).await;
    assert!(is_silent(&other), "the writer task does not run yet");
    start_writer_task(&link);
    expect(&mut other, 2, 10).await;
    expect(&mut other, 3, 10).await;
    link.send(frame(4, 10).at_once(true)).await.unwrap();
    expect(&mut other, 4, 10).await;
}

#[tokio::test]
async fn a_frame_that_waits_for_the_next_one_goes_with_it_or_is_flushed() {
    let (link, mut other) = link().await;
    let waiting = |number| {
        let mut frame = frame(number, 10);
        frame.timing = Timing::WithNext;
        link.send(frame)
    };
    waiting(1).await.unwrap();
    assert_eq!(link.progress.bytes(), 0);
    link.send(frame(2, 10).at_once(true)).await.unwrap();
    // No task could have written them.
    expect(&mut other, 1, 10).await;
    expect(&mut other, 2, 10).await;
    start_writer_task(&link);
    waiting(3).await.unwrap();
    link.flush();
    expect(&mut other, 3, 10).await;
}

#[tokio::test]
async fn what_the_kernel_does_not_take_at_once_is_left_to_the_writer_task() {
    const LENGTH: usize = 60_000;
    // More than both socket buffers hold.
    const FRAMES: u8 = 250;
    let (link, mut other) = link().await;
    for number in 0..FRAMES {
        let sent = link.send(frame(number, LENGTH).at_once(true));
        let sent = link.env.timeout(Duration::from_secs(10), sent).await;
        sent.expect("the sender does not wait for the peer")
            .unwrap();
    }
    start_writer_task(&link);
    for number in 0..FRAMES {
        expect(&mut other, number, LENGTH).await;
    }
}

#[tokio::test]
async fn queued_frames_share_a_write() {
    // One batch, and more than both socket buffers hold.
    const LENGTH: usize = 16 << 20;
    const FRAMES: u8 = 2;
    let (link, mut other) = link().await;
    let (written, mut first) = oneshot::channel();
    link.send(frame(0, 0).on_written(written)).await.unwrap();
    for number in 1..FRAMES {
        link.send(frame(number, LENGTH)).await.unwrap();
    }
    start_writer_task(&link);
    expect(&mut other, 0, 0).await;
    link.env.sleep(Duration::from_millis(50)).await;
    // The first frame has arrived, but its write has not ended, because it is also the write of the
    // others.
    assert!(first.try_recv().is_err());
    for number in 1..FRAMES {
        expect(&mut other, number, LENGTH).await;
    }
    first.await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frames_of_many_senders_arrive_whole() {
    const SENDERS: u8 = 8;
    const FRAMES: usize = 2000;
    let (link, mut other) = link().await;
    start_writer_task(&link);
    for sender in 0..SENDERS {
        let link = link.clone();
        drop(link.env.clone().spawn("sender", async move {
            for number in 0..FRAMES {
                let frame = frame(sender, usize::from(sender));
                link.send(frame.at_once(number % 3 > 0)).await.unwrap();
            }
        }));
    }
    let mut counts = [0; SENDERS as usize];
    for _ in 0..FRAMES * usize::from(SENDERS) {
        let mut header = [0; HEADER_LENGTH];
        other.read_exact(&mut header).await.unwrap();
        let sender = usize::try_from(Header::decode(&header).unwrap().request_id).unwrap();
        let mut body = vec![0; sender];
        other.read_exact(&mut body).await.unwrap();
        assert!(body.iter().all(|byte| usize::from(*byte) == sender));
        counts[sender] += 1;
    }
    assert_eq!(counts, [FRAMES; SENDERS as usize]);
}

#[tokio::test]
async fn a_closed_link_closes_its_socket_and_refuses_frames() {
    let (link, mut other) = link().await;
    link.close(&super::CloseReason::Local);
    assert_eq!(other.read(&mut [0]).await.unwrap(), 0);
    assert!(link.send(frame(1, 1).at_once(true)).await.is_err());
}
