//! Locks that other clients hold, and locks that end because this client was cut off.

use futures::future::join_all;
use types::{
    lock::{FileLock, LockMode},
    rpc::meta::LockChange,
    session::CLIENT_GONE_AFTER,
};

use super::*;

const LOCK: FileLock = FileLock {
    first: 0,
    last: i64::MAX.unsigned_abs(),
    mode: LockMode::Exclusive,
    pid: 1,
};

impl Fixture {
    async fn lock(&self, handle: HandleId, owner: u64) -> Result<(), Status> {
        let waits = || false;
        let on_conflict = OnConflict::Wait(&waits);
        let locked = self.files.lock(handle, LockOwner(owner), LOCK, on_conflict);
        locked.await.map(|_| ())
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_write_does_not_stop_those_who_only_read() {
    let fixture = fixture().await;
    let writer = fixture.open(Access::ReadWrite).await;
    let reader = fixture.open(Access::Read).await;
    fixture.world.lock().refusal = Some(StatusCode::AccessDenied);
    fixture.write(writer, 10, b"refused").await;
    let (files, owner) = (&fixture.files, LockOwner(1));
    assert_eq!(files.settle(reader).await, Ok(()));
    assert_eq!(files.sync(reader).await, Ok(()));
    assert_eq!(fixture.lock(reader, 1).await, Ok(()));
    assert_eq!(files.unlock(reader, owner, 0, 9).await, Ok(()));
    assert_eq!(files.flush(reader, owner).await, Ok(()));
    let of_writer = [
        files.settle(writer).await,
        files.sync(writer).await,
        fixture.lock(writer, 2).await,
    ];
    for result in of_writer {
        assert_eq!(result.unwrap_err().code, StatusCode::AccessDenied);
    }
}

#[tokio::test(start_paused = true)]
async fn programs_that_wait_for_a_lock_cost_nearly_nothing() {
    let fixture = fixture().await;
    let handle = fixture.open(Access::ReadWrite).await;
    fixture.world.lock().other_locks = 1;
    let env = fixture.files.env();
    let locks = join_all((0..400).map(|owner| fixture.lock(handle, owner)));
    let free = async {
        env.sleep(Duration::from_secs(1)).await;
        fixture.asked();
        env.sleep(Duration::from_secs(60)).await;
        let asked = fixture.asked().len();
        fixture.world.lock().other_locks = 0;
        asked
    };
    let begin = env.now();
    let (locked, asked) = futures::join!(locks, free);
    assert!(locked.into_iter().all(|locked| locked.is_ok()));
    assert!(asked < 30, "{asked} requests in a minute");
    assert!(env.now() - begin < Duration::from_secs(63));
}

/// Another client may have taken the lock and written the same bytes.
#[tokio::test(start_paused = true)]
async fn a_client_that_was_cut_off_does_not_write_under_a_lost_lock() {
    let fixture = fixture().await;
    let [locked, other] = [
        fixture.open(Access::ReadWrite).await,
        fixture.open(Access::ReadWrite).await,
    ];
    let (files, env) = (&fixture.files, fixture.files.env());
    let session = files.ctx.client.mgmtd.session();
    session.renewed(env.now());
    fixture.lock(locked, 1).await.unwrap();
    fixture.buffer(locked, 0, b"first").await.unwrap();
    files.sync(locked).await.unwrap();
    // The chains do not answer until the session has ended.
    fixture.world.lock().write_takes = CLIENT_GONE_AFTER * 2;
    fixture.buffer(locked, 0, b"second").await.unwrap();
    env.sleep(CLIENT_GONE_AFTER).await;
    fixture.world.lock().write_takes = Duration::ZERO;
    // The network is back.
    session.renewed(env.now());
    let is_lost = |result: Result<(), Status>| result.unwrap_err().code == StatusCode::Stale;
    assert!(is_lost(files.sync(locked).await));
    assert!(is_lost(
        fixture.buffer(locked, 0, b"third").await.map(|_| ())
    ));
    assert!(is_lost(fixture.lock(locked, 1).await));
    // The program may use the file through another descriptor than the one it has locked.
    assert!(is_lost(
        fixture.buffer(other, 0, b"fourth").await.map(|_| ())
    ));
    files.sync(other).await.unwrap_err();
    files.sync(other).await.unwrap();
    files
        .unlock(locked, LockOwner(1), LOCK.first, LOCK.last)
        .await
        .unwrap();
    fixture.lock(locked, 1).await.unwrap();
    fixture.buffer(locked, 0, b"again").await.unwrap();
    files.sync(locked).await.unwrap();
}

/// A record that crosses the border between two chunks is written under a lock that programs do not
/// see.
#[tokio::test(start_paused = true)]
async fn an_append_across_a_border_is_alone() {
    let fixture = fixture().await;
    let handle = fixture.open(Access::Write).await;
    let options = WriteOptions {
        appends: true,
        ..WriteOptions::default()
    };
    let border = |lock: &Asked| matches!(lock, Asked::SetLock(LockChange::Lock(lock)) if lock.first == u64::MAX);
    fixture.world.lock().length = (1 << 20) - 10;
    let inside = fixture.write_as(handle, 0, b"0123456789", options);
    inside.await.unwrap();
    assert!(!fixture.asked().iter().any(border));
    fixture.world.lock().length = (1 << 20) + (1 << 20) - 5;
    fixture.world.lock().other_locks = 1;
    let across = fixture.write_as(handle, 0, b"0123456789", options);
    let free = async {
        fixture.files.env().sleep(Duration::from_secs(1)).await;
        assert!(!fixture.asked().contains(&Asked::Write));
        fixture.world.lock().other_locks = 0;
    };
    let (written, ()) = futures::join!(across, free);
    assert_eq!(written, Ok(10));
    fixture.files.ctx.background.idle().await;
    let asked = fixture.asked();
    let released = Asked::SetLock(LockChange::Unlock(u64::MAX, u64::MAX));
    assert!(
        asked.iter().any(border) && asked.last() == Some(&released),
        "{asked:?}"
    );
    // Both parts, and the update that prepares the second chunk.
    assert_eq!(
        asked.iter().filter(|asked| **asked == Asked::Write).count(),
        3
    );
    // Protocol HI10: nothing is written without the lock.
    fixture.world.lock().other_locks = 1;
    fixture.world.lock().length = (3 << 20) - 5;
    let across = fixture.write_as(handle, 0, b"0123456789", options);
    let waited = fixture.files.env().timeout(Duration::from_secs(30), across);
    assert!(waited.await.is_err() && !fixture.asked().contains(&Asked::Write));
}
