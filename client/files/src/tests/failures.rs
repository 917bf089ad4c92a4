//! Data that cannot be written now, or not at all: which programs are told, and when.

use std::{collections::VecDeque, ops::Range};

use discovery::OPERATION_LIMIT;
use test_peers::{
    nodes,
    nodes::{Disk, Fault},
};
use types::{
    dentry::Name,
    id::{ChainId, NodeId},
    rpc::meta::RenameMode,
};

use super::*;
use crate::ops::allocate::Allocation;

const STORAGE: NodeId = NodeId(2);
const SECOND: Duration = Duration::from_secs(1);

/// A full storage node, and a file whose buffered data it has refused.
async fn lost() -> (Fixture, HandleId) {
    let disk = Arc::new(Mutex::new(Disk::default()));
    let fixture = fixture_over(|env, _| nodes::router(env, STORAGE, &disk)).await;
    let full = VecDeque::from([Fault::Refuse(StatusCode::NoSpace)]);
    disk.lock().faults.insert(STORAGE, full);
    let handle = fixture.open(Access::Write).await;
    fixture.buffer(handle, 0, b"lost").await.unwrap();
    fixture.files.env().sleep(SECOND).await;
    assert!(!fixture.files.ctx.errors.is_empty());
    (fixture, handle)
}

fn is_full<T>(result: Result<T, Status>) -> bool {
    result.is_err_and(|status| status.code == StatusCode::NoSpace)
}

/// `gen > f.new && mv f.new f`, where no program gets the error of the close.
#[tokio::test(start_paused = true)]
async fn a_file_whose_data_is_lost_replaces_no_other_one() {
    let (fixture, handle) = lost().await;
    assert!(is_full(fixture.files.flush(handle, LockOwner(1)).await));
    fixture.close(handle).await;
    let (files, user) = (&fixture.files, &fixture.identity);
    let rename = |mode| {
        files.rename(
            user,
            Name::new(ROOT_INODE, b"f.new"),
            Name::new(ROOT_INODE, b"f"),
            mode,
        )
    };
    for _ in 0..2 {
        assert!(is_full(rename(RenameMode::Replace).await));
        assert!(is_full(rename(RenameMode::Exchange).await));
    }
    assert!(!is_full(rename(RenameMode::NoReplace).await));
    // The program writes the file again.
    let change = AttrChange {
        length: Some(0),
        ..AttrChange::default()
    };
    files
        .set_attributes(user, FILE, change, None)
        .await
        .unwrap();
    assert!(!is_full(rename(RenameMode::Replace).await));
}

/// Checks protocol DU11.
#[tokio::test(start_paused = true)]
async fn syncfs_and_the_end_of_the_client_report_what_is_lost() {
    let (fixture, handle) = lost().await;
    fixture.close(handle).await;
    assert!(is_full(fixture.files.sync_all().await));
    let unwritten = fixture.files.disconnect().await;
    let [file] = &unwritten[..] else {
        panic!("{unwritten:?}");
    };
    assert!(file.is_lost && file.status.code == StatusCode::NoSpace);
}

/// Checks protocol DU11.
#[tokio::test(start_paused = true)]
async fn syncfs_waits_for_the_chains_and_keeps_what_they_do_not_take() {
    let fixture = fixture().await;
    let (files, handle) = (&fixture.files, fixture.open(Access::Write).await);
    fixture.world.lock().write_takes = 3 * SECOND;
    fixture.buffer(handle, 10, b"waits").await.unwrap();
    files.sync_all().await.unwrap();
    assert_eq!(fixture.world.lock().length, 15);
    fixture.world.lock().write_takes = 300 * SECOND;
    fixture.buffer(handle, 15, b"more").await.unwrap();
    let is_lost = |all: Vec<crate::Unwritten>| Vec::from_iter(all.iter().map(|it| it.is_lost));
    assert_eq!(is_lost(files.write_all().await), [false]);
    assert_eq!(is_lost(files.disconnect().await), [true]);
}

/// As the checkpointer of PostgreSQL does.
#[tokio::test(start_paused = true)]
async fn a_program_that_syncs_what_another_one_has_written_gets_the_failure() {
    let (fixture, handle) = lost().await;
    fixture.close(handle).await;
    let checkpointer = fixture.open(Access::ReadWrite).await;
    assert!(is_full(fixture.files.sync(checkpointer).await));
    fixture.files.sync(checkpointer).await.unwrap();
    let next = fixture.open(Access::ReadWrite).await;
    fixture.files.sync(next).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn programs_wait_for_the_chains_while_a_disk_of_the_file_is_nearly_full() {
    let fixture = fixture().await;
    let handle = fixture.open(Access::Write).await;
    let files = &fixture.files;
    let is_buffered = async || {
        fixture.buffer(handle, 0, b"data").await.unwrap();
        let is_buffered = !fixture.asked().contains(&Asked::Write);
        files.sync(handle).await.unwrap();
        fixture.asked();
        is_buffered
    };
    assert!(is_buffered().await);
    fixture.world.lock().space.full_chains = vec![ChainId(7), ChainId(1)];
    // However long the program was quiet.
    files.env().sleep(100 * SECOND).await;
    assert!(!is_buffered().await && !is_buffered().await);
    fixture.world.lock().space.full_chains = vec![ChainId(7)];
    files.env().sleep(SECOND).await;
    assert!(is_buffered().await);
}

#[tokio::test(start_paused = true)]
async fn after_a_close_has_failed_others_do_not_wait_for_the_same_chain() {
    let fixture = fixture().await;
    let handle = fixture.open(Access::Write).await;
    fixture.buffer(handle, 10, b"waits").await.unwrap();
    fixture.world.lock().write_takes = 300 * SECOND;
    let (files, env) = (&fixture.files, fixture.files.env());
    let begin = env.now();
    for _ in 0..100 {
        let closed = files.flush(handle, LockOwner(1)).await;
        assert_eq!(closed.unwrap_err().code, StatusCode::DeadlineExceeded);
    }
    assert!(env.now() - begin < OPERATION_LIMIT + SECOND);
    // The data is not lost.
    fixture.world.lock().write_takes = Duration::ZERO;
    files.sync(handle).await.unwrap();
    files.flush(handle, LockOwner(1)).await.unwrap();
}

/// The kernel writes back mapped pages while all storage nodes are away. The program cannot write
/// them again.
#[tokio::test(start_paused = true)]
async fn what_a_page_cache_writes_back_has_more_time() {
    let disk = Arc::new(Mutex::new(Disk::default()));
    let fixture = fixture_over(|env, _| nodes::router(env, STORAGE, &disk)).await;
    let handle = fixture.open(Access::ReadWrite).await;
    let away = std::iter::repeat_n(Fault::Fail(StatusCode::NotReady), 1_000_000);
    disk.lock().faults.insert(STORAGE, away.collect());
    let (files, megabyte, mut at) = (&fixture.files, vec![1; 1 << 20], 0);
    while let Some(written) = files.try_write_behind(handle, at, &megabyte, false, None) {
        at += written as u64;
    }
    let data = || files.buffers().copy_from(&megabyte);
    let write = files.operation(files.write_behind(handle, at, data(), false));
    let pages = files
        .begin_write_back()
        .map(|begun| begun.run(files.write_behind(handle, at, data(), false)));
    let back = async {
        files.env().sleep(95 * SECOND).await;
        disk.lock().faults.clear();
    };
    let (write, pages, ()) = futures::join!(write.unwrap(), pages.unwrap(), back);
    assert_eq!(write.unwrap_err().code, StatusCode::DeadlineExceeded);
    pages.unwrap();
    files.sync(handle).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn space_that_does_not_exist_is_not_promised() {
    let fixture = fixture().await;
    let handle = fixture.open(Access::Write).await;
    fixture.world.lock().space.free_bytes = 1000;
    let files = &fixture.files;
    let allocate = |range: Range<u64>, zeroes, extends| {
        let allocation = Allocation { zeroes, extends };
        files.allocate(&fixture.identity, handle, range, allocation)
    };
    // The file has 10 bytes.
    assert!(is_full(allocate(0..1011, false, true).await));
    assert!(is_full(allocate(500..1600, false, false).await));
    allocate(0..1010, false, true).await.unwrap();
    // A hole needs no space.
    allocate(5000..1 << 40, true, false).await.unwrap();
}

/// The first update may have run, so a second one would replace what another client has written
/// after it (protocol B5).
#[tokio::test(start_paused = true)]
async fn data_that_has_waited_for_an_hour_is_sent_again_only_if_no_other_client_has_written() {
    for is_changed in [false, true] {
        let fixture = fixture().await;
        // This change is older than the data, although the clock of the server is an hour ahead.
        let env = fixture.files.env();
        let ahead_ns = env.wall().0 + 3_600_000_000_000;
        fixture.world.lock().written_by.note(ClientId(2), ahead_ns);
        let handle = fixture.open(Access::Write).await;
        fixture.world.lock().write_takes = SEND_LIMIT * 100;
        fixture.buffer(handle, 0, b"old").await.unwrap();
        env.sleep(SEND_LIMIT / 2).await;
        if is_changed {
            let written_by = &mut fixture.world.lock().written_by;
            written_by.note(ClientId(2), env.wall().0);
        }
        env.sleep(SEND_LIMIT / 2 + OPERATION_LIMIT).await;
        fixture.world.lock().write_takes = Duration::ZERO;
        let synced = fixture.files.sync(handle).await.map_err(|it| it.code);
        let expected = if is_changed {
            (Err(StatusCode::DataLost), false)
        } else {
            (Ok(()), true)
        };
        assert_eq!((synced, fixture.asked().contains(&Asked::Write)), expected);
    }
}
