//! Updates with several ranges of a chunk. Checks protocol W16.

use std::time::Duration;

use types::{
    chunk::{Update, scatter},
    rpc::storage::{ReadMode, UpdateDone},
    status::{Status, StatusCode},
};

use super::{
    cluster::{CHUNK_SIZE, Cluster, chunk, tag},
    damage::{content, rot},
};

/// Has `ab` at the start of a span of 6 bytes, and `c` at its end.
fn ranges() -> Vec<u8> {
    let ranges = [(0, &b"ab"[..]), (5, b"c")];
    let mut payload = vec![0; scatter::payload_length(ranges.iter().map(|it| it.1.len()))];
    scatter::encode(ranges.into_iter(), &mut payload);
    payload
}

async fn send(cluster: &Cluster, seq: u64, offset: u32, length: u32) -> Result<UpdateDone, Status> {
    let mut item = cluster.write_item(chunk(0), offset, &ranges(), tag(60_001, seq));
    item.update = Update::Scatter { offset, length };
    let limit = Duration::from_secs(10);
    cluster.update(1, item, &ranges(), limit).await
}

async fn assert_stored(cluster: &Cluster, expected: &[u8]) {
    for id in [1, 2] {
        let read = cluster.read(id, chunk(0), ReadMode::Linearizable).await;
        assert_eq!(read.unwrap().0, expected, "target {id}");
    }
}

#[tokio::test]
async fn the_bytes_between_ranges_stay_and_a_retry_changes_nothing() {
    let cluster = Cluster::start(2).await;
    send(&cluster, 1, 1, 6).await.unwrap();
    assert_stored(&cluster, b"\0ab\0\0\0c").await;
    let done = send(&cluster, 2, 4, 6).await.unwrap();
    assert_stored(&cluster, b"\0ab\0abc\0\0c").await;
    cluster.write(1, chunk(0), 4, b"xyz").await.unwrap();
    assert_eq!(send(&cluster, 2, 4, 6).await.unwrap(), done);
    assert_stored(&cluster, b"\0ab\0xyz\0\0c").await;
    send(&cluster, 3, 12, 6).await.unwrap();
    assert_stored(&cluster, b"\0ab\0xyz\0\0c\0\0ab\0\0\0c").await;
}

#[tokio::test]
async fn ranges_that_do_not_fit_their_span_or_chunk_are_refused() {
    let cluster = Cluster::start(2).await;
    cluster.write(1, chunk(0), 0, b"old").await.unwrap();
    let spans = [(0, 0), (0, 5), (0, 7), (0, u32::MAX), (CHUNK_SIZE - 5, 6)];
    for (seq, (offset, length)) in (1..).zip(spans) {
        let status = send(&cluster, seq, offset, length).await.unwrap_err();
        let expected = match offset {
            0 => StatusCode::InvalidArgument,
            _ => StatusCode::OutOfRange,
        };
        assert_eq!(status.code, expected, "{length}");
        assert!(status.is_final_refusal(), "{status}");
    }
    assert_stored(&cluster, b"old").await;
}

#[tokio::test]
async fn a_head_spreads_no_damaged_bytes_between_ranges() {
    let cluster = Cluster::start(2).await;
    let mut expected = content(b"healthy bytes");
    cluster.write(1, chunk(0), 0, &expected).await.unwrap();
    rot(&cluster, 1, chunk(0)).await;
    let status = send(&cluster, 1, 0, 6).await.unwrap_err();
    assert!(!status.is_final_refusal(), "{status}");
    let head = cluster.target(1);
    let is_repaired = || !head.is_damaged(chunk(0));
    cluster.wait("the repair", is_repaired).await;
    send(&cluster, 1, 0, 6).await.unwrap();
    expected[..6].copy_from_slice(b"abaltc");
    assert_stored(&cluster, &expected).await;
}
