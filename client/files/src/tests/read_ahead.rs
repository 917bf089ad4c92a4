//! Data that is read ahead of programs: when it is used, and that it never hides a change.
//!
//! The storage node takes 10 ms for each request. So a read that takes no time got data that was
//! fetched before.

use std::ops::Range;

use test_peers::{
    nodes,
    nodes::{Disk, Fault},
};
use types::{
    chunk::ChunkId,
    id::NodeId,
    lock::{FileLock, LockMode},
};

use super::*;

const MIB: u32 = 1 << 20;
const STORAGE: NodeId = NodeId(2);
const READ_TAKES: Duration = Duration::from_millis(10);
/// The length of the file, in MiB.
const LENGTH: u32 = 40;

struct Chunks {
    fixture: Fixture,
    disk: Arc<Mutex<Disk>>,
}

/// A file whose bytes are all `a`.
async fn chunks() -> Chunks {
    let disk = Arc::new(Mutex::new(Disk::default()));
    let fixture = fixture_over(|env, _| nodes::router(env, STORAGE, &disk)).await;
    fixture.world.lock().length = u64::from(LENGTH * MIB);
    disk.lock().slow.insert(STORAGE, READ_TAKES);
    let chunks = Chunks { fixture, disk };
    chunks.fill(0..LENGTH, b'a');
    chunks
}

impl Chunks {
    /// Another client writes whole chunks.
    fn fill(&self, range: Range<u32>, byte: u8) {
        let mut disk = self.disk.lock();
        for index in range {
            let id = ChunkId { inode: FILE, index };
            disk.chunks.insert(id, vec![byte; MIB as usize]);
        }
    }

    /// The byte that a chunk consists of, as a page cache reads it.
    async fn read(&self, handle: HandleId, index: u32) -> u8 {
        let offset = u64::from(index * MIB);
        let read =
            self.fixture
                .files
                .read(handle, offset, ReadInto::Buffer(MIB, Freshness::Cached));
        all_equal(&read.await.unwrap().bytes.unwrap())
    }

    /// Reads some chunks in order. Returns how many of these reads took no time.
    async fn read_all(&self, handle: HandleId, range: Range<u32>) -> u32 {
        let (env, mut at_once) = (self.fixture.files.env(), 0);
        for index in range {
            let began = env.now();
            assert_eq!(self.read(handle, index).await, b'a');
            at_once += u32::from(env.now() == began);
        }
        at_once
    }

    /// Opens the file and reads its first chunks, so that the next ones are fetched.
    async fn prepared(&self) -> HandleId {
        let handle = self.prepared_without_data().await;
        assert!(self.memory() >= 2 << 20);
        handle
    }

    async fn prepared_without_data(&self) -> HandleId {
        let handle = self.fixture.open(Access::ReadWrite).await;
        self.read_all(handle, 0..8).await;
        self.fixture.files.env().sleep(READ_TAKES * 2).await;
        handle
    }

    fn memory(&self) -> usize {
        self.fixture.files.ctx.read_ahead.memory()
    }

    fn requests(&self) -> usize {
        self.disk.lock().read_requests.len()
    }
}

fn all_equal(bytes: &[u8]) -> u8 {
    assert_eq!(bytes.len(), MIB as usize);
    assert!(bytes.iter().all(|byte| *byte == bytes[0]));
    bytes[0]
}

#[tokio::test(start_paused = true)]
async fn a_file_that_is_read_in_order_is_read_once_and_mostly_ahead() {
    let chunks = chunks().await;
    let handle = chunks.fixture.open(Access::Read).await;
    let at_once = chunks.read_all(handle, 0..LENGTH).await;
    assert!(at_once >= LENGTH - 12, "{at_once}");
    assert_eq!(chunks.requests(), LENGTH as usize);
    // Everything was used.
    assert_eq!(chunks.memory(), 0);
}

/// Behind a slow link, the kernel asks this slowly too.
#[tokio::test(start_paused = true)]
async fn nothing_is_fetched_that_is_too_old_when_a_slow_program_asks() {
    for pause in [100, 200, 300, 450, 700, 1500] {
        let chunks = chunks().await;
        let handle = chunks.fixture.open(Access::Read).await;
        for index in 0..LENGTH {
            chunks.read(handle, index).await;
            let env = chunks.fixture.files.env();
            env.sleep(Duration::from_millis(pause)).await;
        }
        assert_eq!(chunks.requests(), LENGTH as usize, "{pause} ms");
    }
}

/// Another client cuts the file and writes it again while it is read here.
#[tokio::test(start_paused = true)]
async fn chunks_that_were_missing_for_a_moment_are_not_read_as_zeros() {
    let chunks = chunks().await;
    let removed = std::mem::take(&mut chunks.disk.lock().chunks);
    let some = removed.iter().take(8);
    let some = some.map(|(id, data)| (*id, data.clone())).collect();
    chunks.disk.lock().chunks = some;
    let handle = chunks.prepared_without_data().await;
    chunks.disk.lock().chunks = removed;
    for index in 8..LENGTH {
        assert_eq!(chunks.read(handle, index).await, b'a');
    }
}

#[tokio::test(start_paused = true)]
async fn reads_in_random_order_are_not_fetched_ahead() {
    let chunks = chunks().await;
    let handle = chunks.fixture.open(Access::Read).await;
    for index in [30, 4, 17, 25, 8, 38, 1, 12, 33, 21, 6, 15] {
        chunks.read(handle, index).await;
    }
    assert_eq!((chunks.requests(), chunks.memory()), (12, 0));
}

#[tokio::test(start_paused = true)]
async fn reads_need_not_match_what_was_fetched() {
    let chunks = chunks().await;
    let handle = chunks.prepared().await;
    let files = &chunks.fixture.files;
    let began = files.env().now();
    for (offset, byte) in [(8 * MIB, 1), (8 * MIB + MIB / 2, 2), (9 * MIB, 3)] {
        // The middle one lies on the border of two fetched ranges.
        let (start, length) = (u64::from(offset + byte), MIB / 2);
        let read = files
            .read(handle, start, ReadInto::Buffer(length, Freshness::Cached))
            .await;
        assert_eq!(
            read.unwrap().bytes.unwrap()[..],
            vec![b'a'; length as usize]
        );
    }
    assert_eq!(files.env().now(), began);
}

#[tokio::test(start_paused = true)]
async fn data_is_dropped_after_a_second() {
    let chunks = chunks().await;
    let handle = chunks.prepared().await;
    chunks.fill(0..LENGTH, b'b');
    let env = chunks.fixture.files.env();
    env.sleep(Duration::from_millis(900)).await;
    // This is the limit for changes by other clients that no open and no lock makes visible.
    assert_eq!(chunks.read(handle, 8).await, b'a');
    env.sleep(Duration::from_millis(200)).await;
    assert_eq!(chunks.read(handle, 9).await, b'b');
    env.sleep(Duration::from_secs(2)).await;
    assert_eq!(chunks.memory(), 0);
}

#[tokio::test(start_paused = true)]
async fn reads_that_bypass_the_cache_get_current_data() {
    let chunks = chunks().await;
    let handle = chunks.prepared().await;
    chunks.fill(0..LENGTH, b'b');
    let read = chunks.fixture.files.read(handle, u64::from(8 * MIB), MIB);
    assert_eq!(all_equal(&read.await.unwrap().bytes.unwrap()), b'b');
    assert_eq!(chunks.read(handle, 8).await, b'a');
}

#[tokio::test(start_paused = true)]
async fn after_an_open_all_handles_read_what_was_written_before() {
    let chunks = chunks().await;
    let old = chunks.prepared().await;
    chunks.fill(0..LENGTH, b'b');
    let new = chunks.fixture.open(Access::Read).await;
    assert_eq!(chunks.read(old, 8).await, b'b');
    assert_eq!(chunks.read(new, 9).await, b'b');
}

#[tokio::test(start_paused = true)]
async fn after_a_lock_programs_read_what_was_written_before() {
    let chunks = chunks().await;
    let handle = chunks.prepared().await;
    chunks.fill(0..LENGTH, b'b');
    let lock = FileLock {
        first: 0,
        last: u64::MAX,
        mode: LockMode::Shared,
        pid: 1,
    };
    let files = &chunks.fixture.files;
    let locked = files.lock(handle, LockOwner(1), lock, OnConflict::Fail);
    locked.await.unwrap();
    assert_eq!(chunks.read(handle, 8).await, b'b');
}

#[tokio::test(start_paused = true)]
async fn after_a_write_programs_read_what_was_written() {
    let chunks = chunks().await;
    let handle = chunks.prepared().await;
    let written = vec![b'b'; MIB as usize];
    chunks
        .fixture
        .write(handle, u64::from(8 * MIB), &written)
        .await;
    assert_eq!(chunks.read(handle, 8).await, b'b');
}

/// The storage node answers the fetch with data from before the write, and after the write has
/// ended.
#[tokio::test(start_paused = true)]
async fn a_fetch_that_began_before_a_write_is_not_used_after_it() {
    let chunks = chunks().await;
    let handle = chunks.fixture.open(Access::ReadWrite).await;
    chunks.read_all(handle, 0..6).await;
    // This read starts the fetch of the next chunk.
    chunks.read(handle, 6).await;
    assert!(chunks.memory() > 0);
    let written = vec![b'b'; MIB as usize];
    chunks
        .fixture
        .write(handle, u64::from(7 * MIB), &written)
        .await;
    assert_eq!(chunks.read(handle, 7).await, b'b');
}

#[tokio::test(start_paused = true)]
async fn after_a_truncate_no_old_data_is_read() {
    let chunks = chunks().await;
    let handle = chunks.prepared().await;
    let files = &chunks.fixture.files;
    for length in [8 * MIB, LENGTH * MIB] {
        let change = AttrChange {
            length: Some(u64::from(length)),
            ..AttrChange::default()
        };
        let set = files.set_attributes(&chunks.fixture.identity, FILE, change, Some(handle));
        set.await.unwrap();
    }
    // The metadata server removes the chunks.
    chunks.disk.lock().chunks.retain(|id, _| id.index < 8);
    assert_eq!(chunks.read(handle, 8).await, 0);
}

/// The kernel drops its pages when it gets attributes with another time.
#[tokio::test(start_paused = true)]
async fn after_new_attributes_programs_read_what_they_tell_of() {
    let chunks = chunks().await;
    let handle = chunks.prepared().await;
    chunks.fill(0..LENGTH, b'b');
    chunks.fixture.world.lock().length += 1;
    let files = &chunks.fixture.files;
    files.stat(&chunks.fixture.identity, FILE).await.unwrap();
    assert_eq!(chunks.read(handle, 8).await, b'b');
}

#[tokio::test(start_paused = true)]
async fn a_read_does_not_fail_with_the_fetch_that_it_waits_for() {
    let chunks = chunks().await;
    let handle = chunks.prepared().await;
    // The next request is a fetch, because the next read needs none.
    let faults = [Fault::Refuse(StatusCode::InvalidArgument)];
    chunks.disk.lock().faults.insert(STORAGE, faults.into());
    chunks.read_all(handle, 8..LENGTH).await;
    assert!(chunks.disk.lock().faults[&STORAGE].is_empty());
    assert_eq!(chunks.requests(), LENGTH as usize + 1);
}

#[tokio::test(start_paused = true)]
async fn nothing_is_fetched_without_memory_or_permits() {
    let chunks = chunks().await;
    let handle = chunks.fixture.open(Access::Read).await;
    let files = &chunks.fixture.files;
    files.limit_read_ahead(0);
    assert_eq!(chunks.read_all(handle, 0..12).await, 0);
    files.limit_read_ahead(2 << 20);
    chunks.read_all(handle, 12..24).await;
    assert!((1..=2 << 20).contains(&chunks.memory()));
    files.ctx.read_ahead.forget(FILE);
    files.limit_read_ahead(64 << 20);
    let permits =
        (0..USER_OPERATIONS_MAX).map(|_| files.admit(0.into(), Needs::Storage(Route::Any)));
    let permits = futures::future::join_all(permits).await;
    assert_eq!(chunks.read_all(handle, 24..32).await, 0);
    drop(permits);
    assert!(chunks.read_all(handle, 32..LENGTH).await > 0);
}

#[tokio::test(start_paused = true)]
async fn the_data_of_the_file_that_was_not_read_for_the_longest_time_is_dropped_first() {
    let chunks = chunks().await;
    let handle = chunks.prepared().await;
    let files = &chunks.fixture.files;
    files.limit_read_ahead(chunks.memory());
    let inode = Inode {
        id: InodeId(FILE.0 + 1),
        ..chunks.fixture.world.lock().inode()
    };
    let other = files.ctx.files.acquire(&inode, files.env().now()).unwrap();
    for index in 0..LENGTH {
        let id = ChunkId {
            inode: inode.id,
            index,
        };
        chunks
            .disk
            .lock()
            .chunks
            .insert(id, vec![b'b'; MIB as usize]);
    }
    let read = |index: u32| {
        let range = u64::from(index * MIB)..u64::from((index + 1) * MIB);
        let (files, other) = (files.clone(), other.clone());
        async move {
            let found = files.ctx.read_ahead.read(&other, &range, true).await;
            found.unwrap().is_some()
        }
    };
    for index in 0..8 {
        // The first file was just read, so its data stays.
        assert!(!read(index).await);
    }
    files.env().sleep(Duration::from_millis(200)).await;
    assert!(!read(8).await);
    assert!(read(9).await);
    let began = files.env().now();
    assert_eq!(chunks.read(handle, 8).await, b'a');
    assert!(files.env().now() > began);
}
