//! Appends and other writes while another client truncates the file (protocol L5 and L8).

use test_peers::nodes::Disk;
use types::chunk::ChunkId;

use super::{
    buffered::{content, stored},
    *,
};

const CHUNK: usize = 1 << 20;
const UPDATE_TAKES: Duration = Duration::from_millis(10);
const RECORD: &[u8] = b"0123456789";

/// A file of `length` bytes. Chunks hold the first `held` of them.
async fn file(held: usize, length: usize) -> (Fixture, Arc<Mutex<Disk>>) {
    let (fixture, shared) = stored().await;
    fixture.world.lock().length = length as u64;
    let mut disk = shared.lock();
    disk.update_takes = UPDATE_TAKES;
    for (index, bytes) in (0..).zip(vec![b'x'; held].chunks(CHUNK)) {
        disk.chunks
            .insert(ChunkId { inode: FILE, index }, bytes.to_vec());
    }
    drop(disk);
    (fixture, shared)
}

async fn append(fixture: &Fixture) {
    let handle = fixture.open(Access::Write).await;
    let options = WriteOptions {
        appends: true,
        ..WriteOptions::default()
    };
    let written = fixture.write_as(handle, 0, RECORD, options).await;
    assert_eq!(written, Ok(RECORD.len()));
}

/// What another client does to cut the file to `length` bytes of its first chunk.
fn truncate(fixture: &Fixture, disk: &Mutex<Disk>, length: usize) {
    let Disk {
        chunks, changes, ..
    } = &mut *disk.lock();
    chunks.retain(|id, bytes| {
        *changes.entry(*id).or_default() += 1;
        bytes.truncate(length);
        id.index == 0 && length > 0
    });
    let mut world = fixture.world.lock();
    (world.length, world.version) = (length as u64, 2);
}

#[tokio::test(start_paused = true)]
async fn no_append_lands_behind_zeros_wherever_a_truncate_comes_between() {
    let files = [
        (100, 100),
        (CHUNK - 4, CHUNK - 4),
        (CHUNK, CHUNK),
        (CHUNK + 100, CHUNK + 100),
        (100, 200),
        (100, CHUNK + 100),
    ];
    for ((held, length), cut_to) in files.into_iter().flat_map(|it| [(it, 0), (it, 50)]) {
        // No append here needs more than three updates, so the last truncate follows it.
        for updates in 0..4 {
            let (fixture, disk) = file(held, length).await;
            let cut = async {
                let delay = UPDATE_TAKES * updates + UPDATE_TAKES / 2;
                fixture.files.env().sleep(delay).await;
                truncate(&fixture, &disk, cut_to);
            };
            tokio::join!(append(&fixture), cut);
            let (found, case) = (content(&disk), (held, length, cut_to, updates));
            let added = &found[cut_to..];
            assert!(RECORD.ends_with(added), "{case:?}: {} bytes", found.len());
            assert!(
                updates > 0 || added == RECORD,
                "{case:?}: the record is missing"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_truncate_that_extends_the_file_does_not_split_a_record() {
    let (fixture, disk) = file(CHUNK - 4, CHUNK - 4).await;
    let extend = async {
        fixture.files.env().sleep(UPDATE_TAKES * 3 / 2).await;
        let mut world = fixture.world.lock();
        (world.length, world.version) = (3 * CHUNK as u64, 2);
    };
    tokio::join!(append(&fixture), extend);
    assert!(content(&disk)[CHUNK - 4..] == *RECORD);
}

#[tokio::test(start_paused = true)]
async fn an_append_follows_the_hole_at_the_end_of_a_file() {
    for length in [200, CHUNK - 4, CHUNK, 2 * CHUNK + 100] {
        let (fixture, disk) = file(100, length).await;
        append(&fixture).await;
        let mut expected = vec![b'x'; 100];
        expected.resize(length, 0);
        expected.extend(RECORD);
        assert!(content(&disk) == expected, "{length}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_an_append_that_begins_a_chunk_needs_one_more_update() {
    for (length, updates) in [(0, 1), (100, 1), (CHUNK, 2), (CHUNK - 4, 3)] {
        let (fixture, disk) = file(length, length).await;
        append(&fixture).await;
        assert_eq!(disk.lock().arrived.len(), updates, "{length}");
    }
}

/// The write is not reported yet. In the second file, the truncate leaves it behind a hole.
#[tokio::test(start_paused = true)]
async fn a_write_that_a_truncate_has_cut_does_not_read_as_zeros() {
    for is_cut in [true, false] {
        let (fixture, disk) = file(100, 100).await;
        let handle = fixture.open(Access::ReadWrite).await;
        if !is_cut {
            truncate(&fixture, &disk, 50);
        }
        let offset = if is_cut { 100 } else { CHUNK as u64 };
        fixture.write(handle, offset, RECORD).await;
        if is_cut {
            truncate(&fixture, &disk, 50);
        }
        let expected = content(&disk);
        fixture.world.lock().in_chains = expected.len() as u64;
        let read = fixture
            .files
            .read(handle, 0, 2 << 20)
            .await
            .unwrap()
            .bytes
            .unwrap();
        assert_eq!(read.len(), expected.len());
        assert!(*read == *expected);
    }
}
