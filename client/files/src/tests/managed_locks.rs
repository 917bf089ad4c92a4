//! Locks of files that only this client locks, so that it asks no server (protocol LE9).

use types::{
    lease::IDLE_LIMIT,
    lock::{FileLock, LockMode, MANAGED},
    rpc::meta::LockChange,
};

use super::*;

/// The first lock asks for the right to manage all of them.
#[tokio::test(start_paused = true)]
async fn locks_need_a_server_only_when_another_client_wants_one() {
    let (fixture, handle) = leased().await;
    let files = &fixture.files;
    let lock = |first| FileLock {
        first,
        last: first,
        mode: LockMode::Exclusive,
        pid: 1,
    };
    let take = |owner, byte| files.lock(handle, LockOwner(owner), lock(byte), OnConflict::Fail);
    take(1, 0).await.unwrap();
    let asked = fixture.asked();
    assert_eq!(
        asked.first(),
        Some(&Asked::SetLock(LockChange::Lock(MANAGED)))
    );
    take(2, 1).await.unwrap();
    assert_eq!(take(2, 0).await.unwrap_err().code, StatusCode::Locked);
    files.unlock(handle, LockOwner(2), 1, 1).await.unwrap();
    assert_eq!(fixture.asked(), []);
    fixture.buffer(handle, 0, b"under the lock").await.unwrap();
    files.parts.locks.return_locks(FILE);
    files.ctx.background.idle().await;
    let all = LockChange::Unlock(0, u64::MAX);
    assert_eq!(
        fixture.asked(),
        [
            Asked::Write,
            Asked::Sync(Some((14, 0))),
            Asked::SetLock(LockChange::Lock(lock(0))),
            Asked::SetLock(all)
        ]
    );
    take(2, 1).await.unwrap();
    assert!(
        fixture
            .asked()
            .contains(&Asked::SetLock(LockChange::Lock(lock(1))))
    );
    // The locks of a program that closes the file are released where they are known.
    files.flush(handle, LockOwner(1)).await.unwrap();
    assert!(fixture.asked().contains(&Asked::SetLock(all)));
}

/// Checks protocol LE13.
#[tokio::test(start_paused = true)]
async fn the_right_is_given_back_when_it_was_not_used_for_a_while() {
    let (fixture, handle) = leased().await;
    let (files, env) = (&fixture.files, fixture.files.env());
    let lock = FileLock {
        first: 0,
        last: 9,
        mode: LockMode::Exclusive,
        pid: 1,
    };
    let take = || files.lock(handle, LockOwner(1), lock, OnConflict::Fail);
    take().await.unwrap();
    assert!(files.try_unlock(handle, LockOwner(1), 0, 9));
    assert_eq!(files.parts.locks.give_back_unused(), 0);
    take().await.unwrap();
    env.sleep(IDLE_LIMIT).await;
    fixture.asked();
    assert_eq!(
        files.parts.locks.give_back_unused(),
        0,
        "a program still has a lock"
    );
    assert!(files.try_unlock(handle, LockOwner(1), 0, 9));
    assert_eq!(files.parts.locks.give_back_unused(), 1);
    files.ctx.background.idle().await;
    let unlock = LockChange::Unlock(0, u64::MAX);
    assert_eq!(fixture.asked(), [Asked::SetLock(unlock)]);
    assert_eq!(files.parts.locks.give_back_unused(), 0);
}
