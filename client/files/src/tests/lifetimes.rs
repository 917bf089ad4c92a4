//! Handles that are closed, futures that are dropped, and file systems that end, while operations
//! are under way. The kernel does none of this to a mount, but programs do.
//!
//! Time is simulated: a pause takes no real time, and only orders the steps of a test.

use types::lock::{FileLock, LockMode};

use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn cut(length: u64) -> AttrChange {
    AttrChange {
        length: Some(length),
        ..AttrChange::default()
    }
}

impl Fixture {
    /// Creates a file with O_TRUNC.
    async fn create(&self, name: &[u8]) -> Created {
        let mode = NewMode {
            mode: 0o644,
            umask: 0,
        };
        let options = CreateOptions {
            access: Access::Write,
            is_exclusive: false,
            truncates: true,
        };
        let created = self
            .files
            .create(&self.identity, ROOT_INODE, name, mode, options);
        created.await.unwrap()
    }

    /// Drops a future that has run for one second and is not done.
    async fn give_up<T>(&self, work: impl Future<Output = T>) {
        assert!(self.files.env().timeout(SECOND, work).await.is_err());
    }
}

/// The length is a lower bound while another session exists.
#[tokio::test(start_paused = true)]
async fn create_cuts_an_existing_file_whose_known_length_is_zero() {
    let fixture = fixture().await;
    fixture.world.lock().length = 0;
    assert!(!fixture.create(b"x").await.is_new);
    let asked = fixture.asked();
    assert_eq!(asked[..2], [Asked::Create, Asked::SetAttr(cut(0))]);
}

#[tokio::test(start_paused = true)]
async fn create_sends_one_request_for_a_new_file() {
    let fixture = fixture().await;
    assert!(fixture.create(NEW).await.is_new);
    assert_eq!(fixture.asked(), [Asked::Create]);
}

#[tokio::test(start_paused = true)]
async fn a_close_waits_for_writes_under_way_and_reports_them() {
    let fixture = fixture().await;
    let handle = fixture.open(Access::Write).await;
    let session = fixture.session(handle);
    let kept = fixture.files.ctx.handles.file(handle).unwrap();
    fixture.world.lock().write_takes = 2 * SECOND;
    let close = async {
        fixture.files.env().sleep(SECOND).await;
        fixture.close(handle).await;
    };
    futures::join!(fixture.write(handle, 20, b"late"), close);
    assert_eq!(
        fixture.asked(),
        [Asked::Write, Asked::Close(session, Some((24, 0)))]
    );
    // This write found the handle before the close and begins after it.
    let refused = fixture.files.parts.writes.begin_write(&kept).await;
    assert_eq!(refused.unwrap_err().code, StatusCode::BadSession);
}

#[tokio::test(start_paused = true)]
async fn disconnect_reports_writes_under_way_and_ends_all_use() {
    let fixture = fixture().await;
    let (files, identity) = (&fixture.files, &fixture.identity);
    let handle = fixture.open(Access::Write).await;
    let session = fixture.session(handle);
    fixture.world.lock().write_takes = 2 * SECOND;
    let disconnect = async {
        files.env().sleep(SECOND).await;
        files.disconnect().await;
    };
    let open_late = async {
        files.env().sleep(SECOND + SECOND / 2).await;
        files.open(identity, FILE, Access::Read).await
    };
    let write = fixture.write(handle, 20, b"late");
    let ((), (), opened) = futures::join!(write, disconnect, open_late);
    assert_eq!(opened.unwrap_err().code, StatusCode::BadSession);
    assert_eq!(
        fixture.asked(),
        [Asked::Write, Asked::Close(session, Some((24, 0)))]
    );
    let stat = files.stat(identity, FILE).await;
    assert_eq!(stat.unwrap_err().code, StatusCode::BadSession);
    assert!(files.ctx.files.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_write_that_disconnect_no_longer_waits_for_fails() {
    let fixture = fixture().await;
    let handle = fixture.open(Access::Write).await;
    fixture.world.lock().write_takes = 2 * SECOND;
    let give_up = async {
        fixture.files.env().sleep(SECOND).await;
        fixture.files.ctx.connection.0.trigger();
    };
    let write = fixture.write_as(handle, 20, b"late", WriteOptions::default());
    let (written, ()) = futures::join!(write, give_up);
    assert_eq!(written.unwrap_err().code, StatusCode::BadSession);
}

#[tokio::test(start_paused = true)]
async fn a_truncate_that_is_dropped_cuts_no_later_write() {
    let fixture = fixture().await;
    let handle = fixture.open(Access::Write).await;
    fixture.world.lock().change_takes = 3 * SECOND;
    let files = &fixture.files;
    let truncate = files.set_attributes(&fixture.identity, FILE, cut(4), Some(handle));
    fixture.give_up(truncate).await;
    fixture.write(handle, 4, b"kept").await;
    files.env().sleep(5 * SECOND).await;
    assert_eq!(fixture.asked(), [Asked::SetAttr(cut(4)), Asked::Write]);
}

#[tokio::test(start_paused = true)]
async fn an_owner_can_lock_again_after_a_flush_that_was_dropped() {
    let fixture = fixture().await;
    let (files, owner) = (&fixture.files, LockOwner(1));
    let handle = fixture.open(Access::Read).await;
    let lock = || {
        let lock = FileLock {
            mode: LockMode::Exclusive,
            first: 0,
            last: 9,
            pid: 1,
        };
        files.lock(handle, owner, lock, OnConflict::Fail)
    };
    lock().await.unwrap();
    fixture.world.lock().change_takes = 3 * SECOND;
    fixture.give_up(files.flush(handle, owner)).await;
    let locked = files.env().timeout(20 * SECOND, lock()).await;
    assert!(locked.unwrap().is_ok());
}

#[tokio::test(start_paused = true)]
async fn an_unlink_that_is_dropped_ends_its_hold() {
    let fixture = fixture().await;
    let handle = fixture.open(Access::Read).await;
    fixture.world.lock().change_takes = 3 * SECOND;
    let unlink = fixture.files.unlink(&fixture.identity, ROOT_INODE, b"x");
    fixture.give_up(unlink).await;
    fixture.close(handle).await;
    let asked = fixture.asked();
    let [Asked::Unlink(Some(hold)), Asked::Close(ended, None)] = asked[..] else {
        panic!("{asked:?}")
    };
    assert_eq!(hold, ended);
    assert!(fixture.files.ctx.files.is_empty());
}

#[tokio::test(start_paused = true)]
async fn an_empty_write_changes_nothing() {
    let fixture = fixture().await;
    for appends in [false, true] {
        let options = WriteOptions {
            appends,
            is_durable: false,
        };
        let handle = fixture.open(Access::Write).await;
        assert_eq!(fixture.write_as(handle, 50, b"", options).await, Ok(0));
        let file = fixture.files.ctx.files.get(FILE).unwrap();
        assert_eq!((file.length(), file.is_dirty()), (10, false));
        fixture.close(handle).await;
        let closed = fixture.write_as(handle, 50, b"", options).await;
        assert_eq!(closed.unwrap_err().code, StatusCode::BadSession);
    }
}

#[tokio::test(start_paused = true)]
async fn a_file_system_ends_when_it_is_dropped() {
    let Fixture {
        files, _shutdown, ..
    } = fixture().await;
    files.start_reports();
    let env = files.env().clone();
    env.sleep(3 * SECOND).await;
    let shared = Arc::downgrade(&files.ctx);
    drop(files);
    env.sleep(3 * SECOND).await;
    assert_eq!(shared.strong_count(), 0);
}
