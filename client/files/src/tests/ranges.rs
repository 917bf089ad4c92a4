//! Many ranges of a file that are read with one call.

use test_peers::{nodes, nodes::Disk};
use types::{chunk::ChunkId, id::NodeId, inode::InodeFlags};

use super::*;
use crate::FileRange;

const STORAGE: NodeId = NodeId(2);
const CHUNK: usize = 1 << 20;
/// The last chunk is not full.
const LENGTH: usize = 10 * CHUNK - 7;
const READ_TAKES: Duration = Duration::from_millis(10);

/// The bytes of the file. Each position differs from its neighbours of other chunks and segments.
fn content() -> Vec<u8> {
    let byte = |at: usize| u8::try_from(at / 1000 % 251);
    (0..LENGTH).map(|at| byte(at).unwrap()).collect()
}

async fn file() -> (Fixture, Vec<u8>) {
    file_on(&Arc::default()).await
}

async fn file_on(disk: &Arc<Mutex<Disk>>) -> (Fixture, Vec<u8>) {
    let content = content();
    let fixture = fixture_over(|env, _| nodes::router(env, STORAGE, disk)).await;
    fixture.world.lock().length = LENGTH as u64;
    let mut disk = disk.lock();
    disk.slow.insert(STORAGE, READ_TAKES);
    for (index, chunk) in (0..).zip(content.chunks(CHUNK)) {
        disk.chunks
            .insert(ChunkId { inode: FILE, index }, chunk.to_vec());
    }
    (fixture, content)
}

/// Another client cuts the file, and a third one writes it again, while it is read. These bytes are
/// behind its end until they are reported.
#[tokio::test(start_paused = true)]
async fn a_read_during_a_truncate_ends_with_the_cut_file() {
    let (fixture, content) = file().await;
    let handle = fixture.open(Access::Read).await;
    let files = &fixture.files;
    let cut = async {
        files.env().sleep(READ_TAKES / 2).await;
        files.leases().notify(vec![Fact::Inode(FILE)]);
        let mut world = fixture.world.lock();
        (world.length, world.version) = (3, 1);
    };
    let (read, ()) = tokio::join!(files.read(handle, 1, 10), cut);
    assert_eq!(read.unwrap().bytes.as_deref(), Some(&content[1..3]));
}

#[tokio::test(start_paused = true)]
async fn each_range_gets_its_bytes_and_ends_with_the_file() {
    expect_ranges(None).await;
}

/// Checks protocol ZC1.
#[tokio::test(start_paused = true)]
async fn ranges_that_land_get_the_same_bytes() {
    // SAFETY: the read runs to its end.
    expect_ranges(Some(unsafe { common::buf::Lending::new() })).await;
}

async fn expect_ranges(lending: Option<common::buf::Lending>) {
    let (fixture, content) = file().await;
    let handle = fixture.open(Access::Read).await;
    let wanted = [
        (0, 5),
        (CHUNK - 1, 2),
        // Several segments, of which the first and the last are not full.
        (3, LENGTH - 10),
        (17, 0),
        (LENGTH - 4, 100),
        (LENGTH + 1, 8 * CHUNK),
        (5 * CHUNK, 9 * CHUNK),
    ];
    let mut memory: Vec<_> = wanted.map(|(_, length)| vec![0u8; length]).into();
    let ranges = wanted.iter().zip(&mut memory);
    let ranges = ranges.map(|((offset, _), into)| FileRange {
        handle,
        offset: *offset as u64,
        into,
    });
    let read = fixture.files.read_ranges(ranges.collect(), lending).await;
    for (((offset, length), bytes), read) in wanted.into_iter().zip(memory).zip(read) {
        let expected = content.get(offset..).unwrap_or_default();
        let expected = &expected[..length.min(expected.len())];
        assert_eq!(read, Ok(expected.len()), "{length} bytes at {offset}");
        assert!(&bytes[..expected.len()] == expected, "{offset}");
    }
}

#[tokio::test(start_paused = true)]
async fn ranges_are_read_at_the_same_time() {
    let (fixture, _) = file().await;
    let handle = fixture.open(Access::Read).await;
    let mut memory = vec![0u8; 500 * 100];
    let ranges = (0..).zip(memory.chunks_mut(100));
    let ranges = ranges.map(|(at, into)| FileRange {
        handle,
        offset: at * 20_000,
        into,
    });
    let began = fixture.files.env().now();
    let read = fixture.files.read_ranges(ranges.collect(), None).await;
    assert!(read.iter().all(|read| *read == Ok(100)));
    assert!(fixture.files.env().now() - began < READ_TAKES * 3);
}

/// A program that follows a log does not open it again.
#[tokio::test(start_paused = true)]
async fn what_another_client_has_appended_is_read() {
    let (fixture, content) = file().await;
    fixture.world.lock().length = 100;
    let handle = fixture.open(Access::Read).await;
    let mut memory = [0; 300];
    for (length, expected) in [(100, 50), (300, 250)] {
        fixture.world.lock().length = length;
        let range = FileRange {
            handle,
            offset: 50,
            into: &mut memory,
        };
        let read = fixture.files.read_ranges(vec![range], None).await;
        assert_eq!(read, [Ok(expected)]);
    }
    assert_eq!(memory[..250], content[50..300]);
}

#[tokio::test(start_paused = true)]
async fn a_range_that_fails_does_not_affect_the_others() {
    let (fixture, content) = file().await;
    let handles = [fixture.open(Access::Read).await, HandleId(999)];
    let mut memory = [[0; 10]; 2];
    let ranges = handles.into_iter().zip(&mut memory);
    let ranges = ranges.map(|(handle, into)| FileRange {
        handle,
        offset: 5,
        into,
    });
    let read = fixture.files.read_ranges(ranges.collect(), None).await;
    assert_eq!(read[0], Ok(10));
    assert_eq!(read[1].as_ref().unwrap_err().code, StatusCode::BadSession);
    assert_eq!(memory[0], content[5..15]);
}

/// Checks protocol DU10.
#[tokio::test(start_paused = true)]
async fn missing_bytes_are_an_error_unless_they_can_be_a_hole() {
    let disk = Arc::default();
    let (fixture, content) = file_on(&disk).await;
    let chunk = |index| ChunkId { inode: FILE, index };
    disk.lock().chunks.remove(&chunk(1));
    disk.lock().chunks.insert(chunk(2), vec![7; 5]);
    let lost = Err(StatusCode::DataLost);
    for (flags, is_written, expected) in [
        (InodeFlags::NONE, false, Ok(10)),
        (InodeFlags::HOLES_KNOWN, true, Ok(10)),
        (InodeFlags::HOLES_KNOWN, false, lost),
    ] {
        {
            let mut world = fixture.world.lock();
            (world.flags, world.is_written) = (flags, is_written);
        }
        let handle = fixture.open(Access::Read).await;
        let mut memory = [[0; 10]; 3];
        let ranges = (0..).zip(&mut memory).map(|(index, into)| FileRange {
            handle,
            offset: index * CHUNK as u64,
            into,
        });
        let read = fixture.files.read_ranges(ranges.collect(), None).await;
        let read = read
            .into_iter()
            .map(|read| read.map_err(|status| status.code));
        assert_eq!(read.collect::<Vec<_>>(), [Ok(10), expected, expected]);
    }
    // Another client fills a hole and closes the file, between the read and the question whether it
    // has holes.
    let handle = fixture.open(Access::Read).await;
    let fill = async {
        fixture.files.env().sleep(READ_TAKES * 3 / 2).await;
        disk.lock()
            .chunks
            .insert(chunk(1), content[..CHUNK].to_vec());
    };
    let (read, ()) = tokio::join!(fixture.files.read(handle, CHUNK as u64, 2000), fill);
    assert_eq!(read.unwrap().bytes.as_deref(), Some(&content[..2000]));
}

/// Protocol L5. The file may have holes, so nothing else makes the client doubt the zeros.
#[tokio::test(start_paused = true)]
async fn bytes_that_a_truncate_has_cut_off_are_no_hole() {
    for length in [5, 20] {
        let disk = Arc::default();
        let (fixture, content) = file_on(&disk).await;
        let handle = fixture.open(Access::Read).await;
        let store = |length: usize| {
            let (inode, index) = (FILE, 0);
            let chunks = &mut disk.lock().chunks;
            chunks.insert(ChunkId { inode, index }, content[..length].to_vec());
        };
        store(5);
        {
            let mut world = fixture.world.lock();
            (world.length, world.version) = (length as u64, 2);
        }
        let write_again = async {
            fixture.files.env().sleep(READ_TAKES * 3 / 2).await;
            store(length);
        };
        let (read, ()) = tokio::join!(fixture.files.read(handle, 0, 100), write_again);
        assert_eq!(read.unwrap().bytes.as_deref(), Some(&content[..length]));
    }
}
