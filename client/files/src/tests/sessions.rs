//! Write sessions that end when a descriptor is closed, although the program may have others of the
//! same handle.

use super::*;

impl Fixture {
    async fn flush(&self, handle: HandleId) {
        self.files.flush(handle, LockOwner(1)).await.unwrap();
    }

    fn writer(&self, handle: HandleId) -> Writer {
        let handle = self.files.ctx.handles.file(handle).unwrap();
        *handle.writer.try_read().unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn one_request_reports_the_length_and_ends_the_session() {
    let fixture = fixture().await;
    let handle = fixture.open(Access::Write).await;
    let session = fixture.session(handle);
    fixture.write(handle, 10, b"all").await;
    fixture.flush(handle).await;
    fixture.close(handle).await;
    let closed = Asked::Close(session, Some((13, 0)));
    assert_eq!(fixture.asked(), [Asked::Write, closed]);
    assert!(fixture.files.ctx.files.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_write_through_another_descriptor_opens_a_new_session() {
    let fixture = fixture().await;
    let handle = fixture.open(Access::Write).await;
    let first = fixture.session(handle);
    fixture.write(handle, 10, b"one").await;
    fixture.flush(handle).await;
    assert_eq!(fixture.writer(handle), Writer::Resting);
    fixture.write(handle, 13, b"two").await;
    let second = fixture.session(handle);
    assert_ne!(first, second);
    fixture.close(handle).await;
    let closed = [
        Asked::Close(first, Some((13, 0))),
        Asked::Close(second, Some((16, 0))),
    ];
    assert_eq!(
        fixture.asked(),
        [
            Asked::Write,
            closed[0].clone(),
            Asked::Write,
            closed[1].clone()
        ]
    );
}

/// A shell has opened a log for several commands. If another client removes it between two of them,
/// a session keeps it.
#[tokio::test(start_paused = true)]
async fn a_handle_that_stays_open_gets_another_session() {
    let fixture = fixture().await;
    let handle = fixture.open(Access::Write).await;
    fixture.write(handle, 10, b"one").await;
    fixture.flush(handle).await;
    assert_eq!(fixture.writer(handle), Writer::Resting);
    fixture.files.env().sleep(Duration::from_millis(200)).await;
    assert!(matches!(fixture.writer(handle), Writer::Open(_)));
    fixture.close(handle).await;
}

/// A server's log: child processes close their copies of the descriptor.
#[tokio::test(start_paused = true)]
async fn a_handle_that_is_used_for_long_keeps_its_session() {
    let fixture = fixture().await;
    let handle = fixture.open(Access::Write).await;
    let session = fixture.session(handle);
    fixture.files.env().sleep(Duration::from_secs(2)).await;
    fixture.write(handle, 10, b"line").await;
    fixture.flush(handle).await;
    assert_eq!(fixture.writer(handle), Writer::Open(session));
    assert_eq!(fixture.asked(), [Asked::Write, Asked::Sync(Some((14, 0)))]);
}

#[tokio::test(start_paused = true)]
async fn a_session_whose_end_is_unsure_is_replaced() {
    let fixture = fixture().await;
    let handle = fixture.open(Access::Write).await;
    let first = fixture.session(handle);
    fixture.write(handle, 10, b"one").await;
    fixture.world.lock().hangs = true;
    let deadline = fixture.files.env().now() + Duration::from_millis(500);
    let flushed = operation::run(deadline, fixture.files.flush(handle, LockOwner(1))).await;
    assert!(flushed.is_err());
    assert_eq!(fixture.writer(handle), Writer::Ending(first));
    fixture.world.lock().hangs = false;
    fixture.write(handle, 13, b"two").await;
    let second = fixture.session(handle);
    fixture.close(handle).await;
    let asked = fixture.asked();
    let closes = |session| {
        let closes = asked
            .iter()
            .filter(|asked| matches!(asked, Asked::Close(it, _) if *it == session));
        closes.count()
    };
    assert!(closes(first) > 1 && closes(second) == 1, "{asked:?}");
    assert_eq!(fixture.world.lock().length, 16);
}

/// The other client still writes, so the metadata server does not ask the chains for the length by
/// itself.
#[tokio::test(start_paused = true)]
async fn a_close_reports_the_length_after_a_truncate_by_another_client() {
    let fixture = fixture().await;
    let handle = fixture.open(Access::Write).await;
    let session = fixture.session(handle);
    {
        let mut world = fixture.world.lock();
        (world.length, world.version, world.in_chains) = (0, 5, 13);
    }
    fixture.write(handle, 10, b"all").await;
    fixture.flush(handle).await;
    let asked = [
        Asked::Write,
        Asked::Close(session, Some((13, 0))),
        Asked::Sync(Some((13, 0))),
        Asked::GetAttr,
        Asked::Sync(Some((0, 5))),
    ];
    assert_eq!(fixture.asked(), asked);
    assert_eq!(fixture.world.lock().length, 13);
    assert_eq!(fixture.session(handle), session);
}
