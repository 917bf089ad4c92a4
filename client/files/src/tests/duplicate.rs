//! Handles that share an open file.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_file_is_closed_after_its_last_handle() {
    let fixture = fixture().await;
    let first = fixture.open(Access::Write).await;
    let session = fixture.session(first);
    let second = fixture.files.duplicate(first).unwrap();
    assert!(second.can_write && !second.can_read && second.inode == FILE);
    fixture.close(first).await;
    assert!(fixture.files.duplicate(first).is_err());
    fixture.write(second.handle, 20, b"late").await;
    assert_eq!(fixture.asked(), [Asked::Write]);
    fixture.close(second.handle).await;
    assert_eq!(fixture.asked(), [Asked::Close(session, Some((24, 0)))]);
    assert!(fixture.files.ctx.files.is_empty());
}

/// close(2) ends the session of a file early if it was opened a moment ago.
#[tokio::test(start_paused = true)]
async fn a_write_after_the_program_has_closed_the_file_opens_another_session() {
    let fixture = fixture().await;
    let first = fixture.open(Access::ReadWrite).await;
    let second = fixture.files.duplicate(first).unwrap().handle;
    fixture.write(first, 0, b"program").await;
    fixture.files.flush(first, LockOwner(1)).await.unwrap();
    fixture.close(first).await;
    fixture.write(second, 30, b"ring").await;
    let session = fixture.session(second);
    fixture.close(second).await;
    let last = fixture.asked().pop();
    assert_eq!(last, Some(Asked::Close(session, Some((34, 0)))));
    assert_eq!(fixture.world.lock().length, 34);
}

#[tokio::test(start_paused = true)]
async fn disconnect_closes_a_file_with_two_handles_once() {
    let fixture = fixture().await;
    let first = fixture.open(Access::Write).await;
    let session = fixture.session(first);
    fixture.files.duplicate(first).unwrap();
    fixture.files.disconnect().await;
    assert_eq!(fixture.asked(), [Asked::Close(session, None)]);
    assert!(fixture.files.ctx.files.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_read_at_the_end_finds_out_how_long_the_file_is_now() {
    let fixture = fixture().await;
    let handle = fixture.open(Access::Read).await;
    let read = fixture
        .files
        .read(handle, 10, ReadInto::Buffer(5, Freshness::UpToEnd))
        .await
        .unwrap();
    assert!(read.bytes.is_none());
    assert_eq!(fixture.asked(), [Asked::GetAttr]);
    let file = fixture.files.ctx.handles.file(handle).unwrap();
    fixture.world.lock().length = 20;
    let past_end = fixture
        .files
        .read(handle, 20, ReadInto::Buffer(5, Freshness::UpToEnd))
        .await
        .unwrap();
    assert!(past_end.bytes.is_none() && file.file.length() == 20);
}
