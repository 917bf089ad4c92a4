//! Buffered writes: what programs read, what reaches the chains and when, and which errors programs
//! get.

use std::collections::{BTreeMap, VecDeque};

use test_peers::{
    nodes,
    nodes::{Disk, Fault},
};
use types::{
    chunk::ChunkId,
    id::NodeId,
    lock::{FileLock, LockMode},
    rpc::meta::LockChange,
};

use super::*;

const MILLISECOND: Duration = Duration::from_millis(1);
const STORAGE: NodeId = NodeId(2);

/// A storage node that keeps what is written.
pub(super) async fn stored() -> (Fixture, Arc<Mutex<Disk>>) {
    let disk = Arc::new(Mutex::new(Disk::default()));
    let fixture = fixture_over(|env, _| nodes::router(env, STORAGE, &disk)).await;
    fixture.world.lock().length = 0;
    (fixture, disk)
}

/// The content of the file on the chains.
pub(super) fn content(disk: &Mutex<Disk>) -> Vec<u8> {
    let chunks: BTreeMap<ChunkId, Vec<u8>> = disk.lock().chunks.clone();
    let mut content = Vec::new();
    for (id, bytes) in chunks.into_iter().filter(|(_, bytes)| !bytes.is_empty()) {
        content.resize(id.index as usize * (1 << 20), 0);
        content.extend(bytes);
    }
    content
}

impl Fixture {
    pub(super) async fn buffer(
        &self,
        handle: HandleId,
        offset: u64,
        bytes: &[u8],
    ) -> Result<usize, Status> {
        self.buffer_as(handle, offset, bytes, false).await
    }

    async fn append(&self, handle: HandleId, offset: u64, bytes: &[u8]) {
        let appended = self.buffer_as(handle, offset, bytes, true).await;
        assert_eq!(appended, Ok(bytes.len()));
    }

    /// Like the mount: without waiting if possible.
    async fn buffer_as(
        &self,
        handle: HandleId,
        offset: u64,
        bytes: &[u8],
        appends: bool,
    ) -> Result<usize, Status> {
        let files = &self.files;
        if let Some(written) = files.try_write_behind(handle, offset, bytes, appends, None) {
            return Ok(written);
        }
        let data = files.buffers().copy_from(bytes);
        files.write_behind(handle, offset, data, appends).await
    }

    async fn read(&self, handle: HandleId, offset: u64, length: u32) -> Vec<u8> {
        let read = self.files.read(handle, offset, length).await.unwrap();
        read.bytes.map(|bytes| bytes.to_vec()).unwrap_or_default()
    }

    fn buffered(&self) -> usize {
        let file = self.files.ctx.files.get(FILE).unwrap();
        file.buffer.lock().memory()
    }
}

#[tokio::test(start_paused = true)]
async fn a_close_waits_for_the_chains_and_then_for_the_length() {
    let fixture = fixture().await;
    let handle = fixture.open(Access::Write).await;
    fixture.world.lock().write_takes = 5 * MILLISECOND;
    let began = fixture.files.env().now();
    fixture.buffer(handle, 10, b"more").await.unwrap();
    assert_eq!(fixture.files.env().now(), began);
    assert_eq!(fixture.asked(), []);
    fixture.files.flush(handle, LockOwner(1)).await.unwrap();
    assert_eq!(fixture.asked(), [Asked::Write, Asked::Sync(Some((14, 0)))]);
}

/// A program on another host follows a log.
#[tokio::test(start_paused = true)]
async fn data_and_length_reach_the_servers_within_50_milliseconds() {
    let fixture = fixture().await;
    let handle = fixture.open(Access::Write).await;
    let env = fixture.files.env();
    fixture.buffer(handle, 10, b"one").await.unwrap();
    env.sleep(35 * MILLISECOND).await;
    assert_eq!(fixture.asked(), [Asked::Write, Asked::Sync(Some((13, 0)))]);
    // Also when the program writes all the time.
    for number in 0..51 {
        fixture.buffer(handle, 13 + number, b"x").await.unwrap();
        env.sleep(MILLISECOND).await;
    }
    let asked = fixture.asked();
    assert!(matches!(asked[..], [Asked::Write, Asked::Sync(Some((end, 0)))] if end > 50));
}

#[tokio::test(start_paused = true)]
async fn the_next_fsync_and_each_close_return_a_failure() {
    let (fixture, disk) = stored().await;
    let handles = [
        fixture.open(Access::Write).await,
        fixture.open(Access::Write).await,
    ];
    let full = VecDeque::from([
        Fault::Refuse(StatusCode::NoSpace),
        Fault::Refuse(StatusCode::NoSpace),
    ]);
    disk.lock().faults.insert(STORAGE, full);
    fixture.buffer(handles[0], 0, b"lost").await.unwrap();
    let files = &fixture.files;
    let is_full = |result: Result<(), Status>| result.unwrap_err().code == StatusCode::NoSpace;
    for handle in handles {
        // A child process ends, and then its parent syncs.
        assert!(is_full(files.flush(handle, LockOwner(1)).await));
        assert!(is_full(files.sync(handle).await));
    }
    // The cluster is full, so a write fails at once.
    let written = fixture.buffer(handles[0], 0, b"lost").await;
    assert_eq!(written.unwrap_err().code, StatusCode::NoSpace);
    for handle in handles {
        files.sync(handle).await.unwrap();
        assert!(is_full(files.flush(handle, LockOwner(1)).await));
    }
    assert_eq!(fixture.buffered(), 0);
    fixture.buffer(handles[0], 0, b"kept").await.unwrap();
    assert_eq!(content(&disk), b"kept");
}

#[tokio::test(start_paused = true)]
async fn programs_do_not_wait_for_data_if_the_key_is_not_accepted() {
    let (fixture, disk) = stored().await;
    let handle = fixture.open(Access::Write).await;
    let refusals = std::iter::repeat_n(Fault::Refuse(StatusCode::NotListed), 10_000);
    disk.lock().faults.insert(STORAGE, refusals.collect());
    fixture.buffer(handle, 0, b"kept").await.unwrap();
    let (files, began) = (&fixture.files, fixture.files.env().now());
    for result in [
        files.sync(handle).await,
        files.flush(handle, LockOwner(1)).await,
    ] {
        assert_eq!(result.unwrap_err().code, StatusCode::NotListed);
    }
    assert!(files.env().now() - began < Duration::from_secs(10));
    // Only this server had an old list.
    disk.lock().faults.clear();
    files.env().sleep(Duration::from_secs(20)).await;
    assert_eq!(files.sync(handle).await, Ok(()));
    assert_eq!(content(&disk), b"kept");
}

#[tokio::test(start_paused = true)]
async fn data_stays_in_the_buffer_during_an_outage() {
    let (fixture, disk) = stored().await;
    let handle = fixture.open(Access::ReadWrite).await;
    let away = std::iter::repeat_n(Fault::Fail(StatusCode::NotReady), 10_000);
    disk.lock().faults.insert(STORAGE, away.collect());
    let megabyte = vec![1; 1 << 20];
    let mut at = 0;
    while let Some(written) = fixture
        .files
        .try_write_behind(handle, at, &megabyte, false, None)
    {
        at += written as u64;
    }
    assert_eq!(fixture.buffered(), 64 << 20);
    let files = &fixture.files;
    let deadline = files.env().now() + 100 * MILLISECOND;
    let late = operation::run(deadline, files.sync(handle)).await;
    assert_eq!(late.unwrap_err().code, StatusCode::DeadlineExceeded);
    let waiting = fixture.buffer(handle, at, b"waits");
    let back = async {
        files.env().sleep(10 * MILLISECOND).await;
        disk.lock().faults.clear();
    };
    let (written, ()) = futures::join!(waiting, back);
    assert_eq!(written, Ok(5));
    files.sync(handle).await.unwrap();
    let content = content(&disk);
    assert_eq!(content.len() as u64, at + 5);
    assert!(content.ends_with(b"\x01waits"));
    assert_eq!(fixture.world.lock().durable, at + 5);
}

#[tokio::test(start_paused = true)]
async fn locks_are_kept_until_the_data_is_on_the_chains() {
    let fixture = fixture().await;
    let handle = fixture.open(Access::ReadWrite).await;
    let (files, owner) = (&fixture.files, LockOwner(1));
    let lock = FileLock {
        first: 0,
        last: 9,
        mode: LockMode::Exclusive,
        pid: 1,
    };
    let locked = files.lock(handle, owner, lock, OnConflict::Fail).await;
    locked.unwrap();
    fixture.buffer(handle, 0, b"locked").await.unwrap();
    fixture.world.lock().write_takes = Duration::from_secs(5);
    fixture.asked();
    let soon = || files.env().now() + Duration::from_secs(1);
    let unlocked = operation::run(soon(), files.unlock(handle, owner, 0, 9)).await;
    assert_eq!(unlocked.unwrap_err().code, StatusCode::DeadlineExceeded);
    assert_eq!(fixture.asked(), []);
    files.ctx.background.idle().await;
    let released = |fixture: &Fixture| {
        let asked = fixture.asked();
        let [Asked::Write, .., Asked::SetLock(LockChange::Unlock(..))] = asked[..] else {
            panic!("{asked:?}")
        };
    };
    released(&fixture);
    // A close also keeps the lock until the data is on the chains.
    let locked = files.lock(handle, owner, lock, OnConflict::Fail).await;
    locked.unwrap();
    fixture.buffer(handle, 0, b"closed").await.unwrap();
    fixture.asked();
    let closed = operation::run(soon(), files.flush(handle, owner)).await;
    assert_eq!(closed.unwrap_err().code, StatusCode::DeadlineExceeded);
    assert_eq!(fixture.asked(), []);
    files.ctx.background.idle().await;
    released(&fixture);
}

/// A program can list the directory of a file whose chains are away.
#[tokio::test(start_paused = true)]
async fn attributes_do_not_wait_for_chains_that_are_away() {
    let fixture = fixture().await;
    let handle = fixture.open(Access::Write).await;
    fixture.buffer(handle, 10, b"waits").await.unwrap();
    fixture.world.lock().write_takes = Duration::from_secs(1000);
    let (files, began) = (&fixture.files, fixture.files.env().now());
    for _ in 0..100 {
        let found = files.lookup(&fixture.identity, ROOT_INODE, b"x").await;
        assert_eq!(found.unwrap().value.length(), 15);
    }
    assert!(files.env().now() - began < Duration::from_secs(1));
}

#[tokio::test(start_paused = true)]
async fn a_truncate_cuts_buffered_data() {
    let fixture = fixture().await;
    let handle = fixture.open(Access::ReadWrite).await;
    fixture.buffer(handle, 90, b"0123456789").await.unwrap();
    let change = AttrChange {
        length: Some(4),
        ..AttrChange::default()
    };
    let files = &fixture.files;
    let set = files.set_attributes(&fixture.identity, FILE, change.clone(), Some(handle));
    assert_eq!(set.await.unwrap().length(), 4);
    let asked = [
        Asked::Write,
        Asked::Sync(Some((100, 0))),
        Asked::SetAttr(change),
    ];
    assert_eq!(fixture.asked(), asked);
    assert_eq!(files.ctx.files.get(FILE).unwrap().length(), 4);
}

#[tokio::test(start_paused = true)]
async fn a_file_is_complete_under_its_new_name() {
    let fixture = fixture().await;
    let handle = fixture.open(Access::Write).await;
    fixture.buffer(handle, 10, b"new").await.unwrap();
    let (files, identity) = (&fixture.files, &fixture.identity);
    let settled = files
        .parts
        .writes
        .settle_name(identity, ROOT_INODE, b"x")
        .await;
    settled.unwrap();
    let asked = [Asked::Lookup, Asked::Write, Asked::Sync(Some((13, 0)))];
    assert_eq!(fixture.asked(), asked);
    files
        .parts
        .writes
        .settle_name(identity, ROOT_INODE, b"x")
        .await
        .unwrap();
    assert_eq!(fixture.asked(), []);
}

#[tokio::test(start_paused = true)]
async fn records_that_are_appended_reach_the_chains_together() {
    let (fixture, disk) = stored().await;
    let handle = fixture.open(Access::Write).await;
    let reader = fixture.open(Access::Read).await;
    for round in 0..3 {
        for record in 0..10 {
            fixture
                .append(handle, (round * 10 + record) * 5, b"line\n")
                .await;
        }
        // The position is known only after the chains have taken the records.
        let length = 50 * (round + 1);
        assert_eq!(fixture.read(reader, 0, 1000).await.len() as u64, length);
    }
    assert_eq!(disk.lock().arrived.len(), 3);
    assert_eq!(content(&disk), b"line\n".repeat(30));
}

/// Programs use one file through several handles, in every way at once.
#[tokio::test(start_paused = true)]
async fn reads_find_what_was_written_whatever_is_under_way() {
    for seed in 0..8 {
        let (fixture, disk) = stored().await;
        let env = Env::seeded(seed);
        let handle = fixture.open(Access::ReadWrite).await;
        let mut expected: Vec<u8> = Vec::new();
        let mut faults = VecDeque::new();
        for _ in 0..env.random_below(20) {
            faults.push_back(Fault::Fail(StatusCode::NotReady));
        }
        disk.lock().faults.insert(STORAGE, faults);
        for step in 0..150_u64 {
            let at = match env.random_below(3) {
                0 => expected.len() as u64,
                1 => (1 << 20) - 3000 + env.random_below(6000),
                _ => env.random_below(3 << 20),
            };
            let length = [10, 5000, 300_000][env.random_below(3) as usize];
            let length = 1 + env.random_below(length) as usize;
            match env.random_below(20) {
                0..10 => {
                    let bytes = vec![step as u8; length];
                    assert_eq!(fixture.buffer(handle, at, &bytes).await, Ok(length));
                    overwrite(&mut expected, at as usize, &bytes);
                }
                10 => {
                    let bytes = vec![step as u8; length];
                    fixture.write(handle, at, &bytes).await;
                    overwrite(&mut expected, at as usize, &bytes);
                }
                11 => {
                    fixture.append(handle, expected.len() as u64, b"end").await;
                    expected.extend(b"end");
                }
                12 => fixture.files.sync(handle).await.unwrap(),
                13 => env.sleep(30 * MILLISECOND).await,
                14 => env.sleep(MILLISECOND).await,
                _ => {
                    let read = fixture.read(handle, at, length as u32).await;
                    let start = expected.len().min(at as usize);
                    let end = expected.len().min(start + length);
                    assert!(
                        read == expected[start..end],
                        "seed {seed}, step {step}, {at}"
                    );
                }
            }
            if expected.len() < fixture.files.ctx.files.get(FILE).unwrap().length() as usize {
                panic!("seed {seed}, step {step}: the file is longer than what was written");
            }
        }
        fixture.files.flush(handle, LockOwner(1)).await.unwrap();
        assert!(content(&disk) == expected, "seed {seed}");
        assert_eq!(fixture.world.lock().length, expected.len() as u64);
    }
}

fn overwrite(content: &mut Vec<u8>, at: usize, bytes: &[u8]) {
    let end = at + bytes.len();
    if content.len() < end {
        content.resize(end, 0);
    }
    content[at..end].copy_from_slice(bytes);
}
