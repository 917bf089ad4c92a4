//! The flush and the release of a file, and the edits that go with them (protocol CL11 to CL17).

use types::timeouts::NO_LIMIT;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// A client with leases, and a file that it has just created.
async fn created() -> (Fixture, HandleId) {
    let (fixture, other) = leased().await;
    fixture.close(other).await;
    let mode = NewMode {
        mode: 0o644,
        umask: 0,
    };
    let options = CreateOptions {
        access: Access::Write,
        is_exclusive: true,
        truncates: false,
    };
    let created = fixture
        .files
        .create(&fixture.identity, ROOT_INODE, NEW, mode, options);
    let handle = created.await.unwrap().handle;
    fixture.asked();
    (fixture, handle)
}

fn mtime(ns: i64) -> AttrChange {
    AttrChange {
        mtime: Some(SetTime::At(ns)),
        ..AttrChange::default()
    }
}

impl Fixture {
    async fn set(&self, change: AttrChange) -> Inode {
        let set = self
            .files
            .set_attributes(&self.identity, FILE, change, None);
        set.await.unwrap()
    }

    fn another_client_changes_attributes(&self) {
        self.world.lock().rare.edit().attribute_version += 1;
    }
}

#[tokio::test(start_paused = true)]
async fn a_flush_waits_for_the_chains_and_one_report_and_the_release_ends_the_session() {
    let (fixture, handle) = leased().await;
    let (env, session) = (fixture.files.env(), fixture.session(handle));
    fixture.world.lock().write_takes = SECOND;
    fixture.buffer(handle, 10, b"all").await.unwrap();
    let begin = env.now();
    fixture.flush(handle).await;
    assert!(env.now() - begin >= SECOND);
    assert_eq!(fixture.asked(), [Asked::Write, Asked::Sync(Some((13, 0)))]);
    fixture.flush(handle).await;
    assert_eq!(fixture.asked(), [], "nothing is left to report");
    fixture.close(handle).await;
    assert_eq!(fixture.asked(), [Asked::Close(session, None)]);
    assert!(fixture.files.ctx.files.is_empty());
}

#[tokio::test(start_paused = true)]
async fn the_release_stores_what_was_written_after_the_flush() {
    let (fixture, handle) = leased().await;
    let session = fixture.session(handle);
    fixture.flush(handle).await;
    fixture.buffer(handle, 10, b"late").await.unwrap();
    fixture.close(handle).await;
    assert_eq!(
        fixture.asked(),
        [Asked::Write, Asked::Close(session, Some((14, 0)))]
    );
}

#[tokio::test(start_paused = true)]
async fn a_flush_returns_the_error_of_its_report() {
    let (fixture, handle) = leased().await;
    fixture.buffer(handle, 10, b"all").await.unwrap();
    fixture.world.lock().refusal = Some(StatusCode::AccessDenied);
    let flushed = fixture.files.flush(handle, LockOwner(1)).await;
    assert_eq!(flushed.unwrap_err().code, StatusCode::AccessDenied);
}

/// The other client still writes, so the metadata server does not ask the chains for the length by
/// itself.
#[tokio::test(start_paused = true)]
async fn a_flush_reports_the_length_after_a_truncate_by_another_client() {
    let fixture = fixture().await;
    let handle = fixture.open(Access::Write).await;
    {
        let mut world = fixture.world.lock();
        (world.length, world.version, world.in_chains) = (0, 5, 13);
    }
    fixture.write(handle, 10, b"all").await;
    fixture.flush(handle).await;
    let asked = [
        Asked::Write,
        Asked::Sync(Some((13, 0))),
        Asked::GetAttr,
        Asked::Sync(Some((0, 5))),
    ];
    assert_eq!(fixture.asked(), asked);
    assert_eq!(fixture.world.lock().length, 13);
}

/// Programs see the time of a write at once, and it does not change later.
#[tokio::test(start_paused = true)]
async fn the_client_says_what_the_attributes_are() {
    let (fixture, handle) = leased().await;
    let files = &fixture.files;
    fixture.buffer(handle, 90, b"0123456789").await.unwrap();
    let shown = files.stat(&fixture.identity, FILE).await.unwrap().value;
    assert_eq!((shown.length(), fixture.asked()), (100, vec![]));
    assert!(shown.times.mtime_ns > 100);
    let opened = files
        .open(&fixture.identity, FILE, Access::Read)
        .await
        .unwrap();
    assert_eq!(opened.inode, shown);
    // A program that reads this file does not make the client believe that the server knows the
    // length.
    assert_eq!(files.ctx.files.get(FILE).unwrap().known().length(), 10);
    files.close(opened.handle);
    fixture.close(handle).await;
    let world = fixture.world.lock();
    assert_eq!((world.length, world.mtime_ns), (100, shown.times.mtime_ns));
}

#[tokio::test(start_paused = true)]
async fn a_time_that_was_set_after_a_write_stays() {
    let (fixture, handle) = leased().await;
    fixture.buffer(handle, 0, b"copied").await.unwrap();
    let change = AttrChange {
        mtime: Some(SetTime::At(7)),
        ..AttrChange::default()
    };
    let files = &fixture.files;
    let set = files.set_attributes(&fixture.identity, FILE, change, Some(handle));
    assert_eq!(set.await.unwrap().times.mtime_ns, 7);
    fixture.close(handle).await;
    assert_eq!(fixture.world.lock().mtime_ns, 7);
}

#[tokio::test(start_paused = true)]
async fn edits_go_with_the_first_flush_and_later_changes_wait_for_their_commit() {
    let (fixture, handle) = created().await;
    fixture.buffer(handle, 10, b"all").await.unwrap();
    assert_eq!(fixture.set(mtime(7)).await.times.mtime_ns, 7);
    assert_eq!(fixture.asked(), []);
    fixture.flush(handle).await;
    assert_eq!(fixture.asked(), [Asked::Write, Asked::Sync(Some((13, 0)))]);
    assert_eq!(fixture.world.lock().mtime_ns, 7);
    fixture.set(mtime(8)).await;
    assert_eq!(fixture.asked(), [Asked::SetAttr(mtime(8))]);
}

#[tokio::test(start_paused = true)]
async fn the_edits_of_a_file_that_stays_open_are_committed_soon() {
    let (fixture, _handle) = created().await;
    fixture.set(mtime(7)).await;
    fixture.files.env().sleep(Duration::from_millis(201)).await;
    assert_eq!(fixture.world.lock().mtime_ns, 7);
}

#[tokio::test(start_paused = true)]
async fn refused_edits_follow_as_ordinary_requests_but_replace_no_time_of_a_later_write() {
    for writes_later in [false, true] {
        let (fixture, handle) = created().await;
        fixture.set(mtime(7)).await;
        if writes_later {
            fixture.buffer(handle, 10, b"more").await.unwrap();
        }
        fixture.another_client_changes_attributes();
        fixture.flush(handle).await;
        assert_eq!(fixture.world.lock().mtime_ns == 7, !writes_later);
    }
}

#[tokio::test(start_paused = true)]
async fn a_flush_returns_the_error_of_a_refused_edit() {
    let (fixture, handle) = created().await;
    fixture.set(mtime(7)).await;
    fixture.another_client_changes_attributes();
    fixture.world.lock().refuses_attributes = true;
    let flushed = fixture.files.flush(handle, LockOwner(1)).await;
    assert_eq!(flushed.unwrap_err().code, StatusCode::DataLost);
}

#[tokio::test(start_paused = true)]
async fn only_a_client_without_a_time_limit_ends_later_to_store_its_data() {
    for is_hard in [false, true] {
        let fixture = fixture().await;
        let handle = fixture.open(Access::Write).await;
        if is_hard {
            fixture.files.set_time_limit(NO_LIMIT);
        }
        fixture.world.lock().write_takes = 300 * SECOND;
        fixture.buffer(handle, 10, b"all").await.unwrap();
        let env = fixture.files.env();
        let (begin, ending) = (
            env.now(),
            fixture
                .files
                .parts
                .closes
                .release_all(env.now() + 60 * SECOND),
        );
        let returns = async {
            env.sleep(200 * SECOND).await;
            fixture.world.lock().write_takes = Duration::ZERO;
            pending::<()>().await;
        };
        futures::future::select(std::pin::pin!(ending), std::pin::pin!(returns)).await;
        assert_eq!(env.now() - begin > 60 * SECOND, is_hard);
        assert_eq!(fixture.world.lock().length == 13, is_hard);
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_lease_of_the_previous_release_is_given_back_after_its_data() {
    let (fixture, handle) = leased().await;
    fixture.buffer(handle, 0, b"first").await.unwrap();
    fixture
        .files
        .parts
        .closes
        .give_back_later(FILE, fixture.session(handle));
    fixture.files.ctx.background.idle().await;
    assert_eq!(
        fixture.asked(),
        [Asked::Write, Asked::Sync(Some((5, 0))), Asked::GiveBack]
    );
}
