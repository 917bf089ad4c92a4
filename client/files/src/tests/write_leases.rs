//! Files that only this client uses, so that it asks no server (protocol LE9 and LE10).

use types::{
    id::ChainId,
    lease::IDLE_LIMIT,
    lock::{FileLock, LockMode, MANAGED},
    rpc::meta::LockChange,
};

use super::*;

/// A client with leases, and a file that it has opened for writing.
async fn leased() -> (Fixture, HandleId) {
    let fixture = fixture().await;
    fixture.files.leases().grant_all();
    fixture.world.lock().opened.lease = Some(types::envelope::ReplyLease::Write);
    let handle = fixture.open(Access::ReadWrite).await;
    fixture.asked();
    (fixture, handle)
}

#[tokio::test(start_paused = true)]
async fn a_close_waits_for_the_chains_only_if_others_may_use_the_file() {
    let (fixture, handle) = leased().await;
    let (files, env) = (&fixture.files, fixture.files.env());
    fixture.world.lock().write_takes = Duration::from_secs(1);
    fixture.buffer(handle, 0, b"first").await.unwrap();
    let begin = env.now();
    files.flush(handle, LockOwner(1)).await.unwrap();
    assert_eq!((env.now(), fixture.asked()), (begin, vec![]));
    // Another client wants to read the file.
    files
        .parts
        .rights
        .give_back(FILE, vec![fixture.session(handle)]);
    files.ctx.background.idle().await;
    assert_eq!(
        fixture.asked(),
        [Asked::Write, Asked::Sync(Some((5, 0))), Asked::GiveBack]
    );
    fixture.buffer(handle, 0, b"second").await.unwrap();
    let begin = env.now();
    files.flush(handle, LockOwner(1)).await.unwrap();
    assert!(env.now() - begin >= Duration::from_secs(1));

    let (fixture, handle) = leased().await;
    fixture.files.sync_on_close();
    fixture.buffer(handle, 0, b"first").await.unwrap();
    fixture.files.flush(handle, LockOwner(1)).await.unwrap();
    assert!(fixture.asked().contains(&Asked::Write));

    // A program has to learn that there is no space.
    let (fixture, handle) = leased().await;
    fixture.world.lock().space.filling_chains = vec![ChainId(1)];
    fixture.files.parts.space.ask_for_space().await;
    fixture.buffer(handle, 0, b"first").await.unwrap();
    fixture.files.flush(handle, LockOwner(1)).await.unwrap();
    assert!(fixture.asked().contains(&Asked::Write));
}

/// A program that writes many files does not cause a request for each close.
#[tokio::test(start_paused = true)]
async fn sessions_of_files_that_are_closed_at_the_same_time_end_together() {
    let (fixture, first) = leased().await;
    let second = open_other(&fixture, 0).await;
    fixture.asked();
    let (files, sessions) = (
        &fixture.files,
        [first, second].map(|it| fixture.session(it)),
    );
    // They need requests of their own.
    fixture.world.lock().lost_answers = 1;
    files.close(first);
    files.close(second);
    files.ctx.background.idle().await;
    let asked = fixture.asked();
    assert_eq!(
        asked,
        [
            Asked::Batch(2),
            Asked::Close(sessions[0], None),
            Asked::Close(sessions[1], None)
        ]
    );
}

/// Opens another file for writing.
async fn open_other(fixture: &Fixture, number: u64) -> HandleId {
    let inode = InodeId(FILE.0 + 1 + number);
    let opened = fixture.files.open(&fixture.identity, inode, Access::Write);
    opened.await.unwrap().handle
}

#[tokio::test(start_paused = true)]
async fn the_closes_of_20_ms_need_one_commit_although_some_wait_for_their_data() {
    let (fixture, _) = leased().await;
    let files = &fixture.files;
    fixture.world.lock().write_takes = Duration::from_millis(2);
    for number in 0..70 {
        let handle = open_other(&fixture, number).await;
        if number % 2 == 0 {
            fixture.buffer(handle, 0, b"content").await.unwrap();
        }
        files.close(handle);
        files.env().sleep(Duration::from_millis(3)).await;
    }
    files.ctx.background.idle().await;
    let mut asked = fixture.asked();
    asked.retain(|it| *it != Asked::Write);
    assert_eq!(asked, [const { Asked::Batch(7) }; 10]);
}

/// Closes `FILE`, and another file whose data needs a second.
async fn closed_with_a_slow_file() -> (Fixture, SessionId) {
    let (fixture, handle) = leased().await;
    let (slow, session) = (open_other(&fixture, 0).await, fixture.session(handle));
    fixture.world.lock().write_takes = Duration::from_secs(1);
    fixture.buffer(slow, 0, b"content").await.unwrap();
    fixture.files.close(slow);
    fixture.files.close(handle);
    (fixture, session)
}

#[tokio::test(start_paused = true)]
async fn a_slow_chain_does_not_keep_the_sessions_of_other_files() {
    let (fixture, session) = closed_with_a_slow_file().await;
    fixture.files.env().sleep(Duration::from_millis(81)).await;
    assert_eq!(fixture.asked(), [Asked::Close(session, None)]);
}

#[tokio::test(start_paused = true)]
async fn no_program_waits_while_closes_are_gathered() {
    let moment = Duration::from_millis(1);
    for after_ms in [0, 10, 30] {
        for event in ["quota", "recall", "disconnect", "chmod"] {
            let (fixture, session) = closed_with_a_slow_file().await;
            let (files, env) = (&fixture.files, fixture.files.env());
            env.sleep(Duration::from_millis(after_ms)).await;
            let mut expected = Asked::Close(session, None);
            let waiting = async {
                match event {
                    "quota" => files.parts.quotas.give_up_unused(FILE).await,
                    "recall" => files.parts.rights.give_back(FILE, vec![session]),
                    "disconnect" => drop(files.disconnect().await),
                    _ => {
                        let change = AttrChange {
                            mode: Some(0o600),
                            ..AttrChange::default()
                        };
                        expected = Asked::SetAttr(change.clone());
                        let set = files.set_attributes(&fixture.identity, FILE, change, None);
                        set.await.unwrap();
                    }
                }
            };
            // A disconnect also waits for the slow file.
            let _late = env.timeout(moment, waiting).await.is_err();
            env.sleep(moment).await;
            assert!(
                fixture.asked().contains(&expected),
                "{event} after {after_ms} ms"
            );
        }
    }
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
    let change = AttrChange {
        mode: Some(0o600),
        ..AttrChange::default()
    };
    let set = files.set_attributes(&fixture.identity, FILE, change.clone(), Some(handle));
    assert_eq!(set.await.unwrap().times.mtime_ns, shown.times.mtime_ns);
    assert_eq!(fixture.asked(), [Asked::SetAttr(change)]);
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
async fn fdatasync_asks_no_metadata_server_if_the_length_is_durable() {
    let (fixture, handle) = leased().await;
    let files = &fixture.files;
    fixture.buffer(handle, 0, b"0123456789more").await.unwrap();
    files.sync_data(handle).await.unwrap();
    assert_eq!(fixture.asked(), [Asked::Write, Asked::Sync(Some((14, 0)))]);
    fixture.buffer(handle, 0, b"again").await.unwrap();
    files.sync_data(handle).await.unwrap();
    assert_eq!(fixture.asked(), [Asked::Write]);
    files.sync(handle).await.unwrap();
    assert_eq!(fixture.asked(), [Asked::Sync(Some((5, 0)))]);
}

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
async fn rights_are_given_back_when_they_were_not_used_for_a_while() {
    let (fixture, handle) = leased().await;
    let (files, env) = (&fixture.files, fixture.files.env());
    let lock = FileLock {
        first: 0,
        last: 9,
        mode: LockMode::Exclusive,
        pid: 1,
    };
    let locked = files.lock(handle, LockOwner(1), lock, OnConflict::Fail);
    locked.await.unwrap();
    fixture.world.lock().write_takes = Duration::from_secs(1);
    env.sleep(IDLE_LIMIT / 2).await;
    fixture.buffer(handle, 0, b"first").await.unwrap();
    env.sleep(IDLE_LIMIT / 2).await;
    assert_eq!(files.parts.rights.give_back_unused(), 0);
    env.sleep(IDLE_LIMIT / 2).await;
    fixture.asked();
    // A program still has a lock.
    assert_eq!(files.parts.rights.give_back_unused(), 1);
    files.ctx.background.idle().await;
    assert_eq!(fixture.asked(), [Asked::GiveBack]);
    assert!(files.try_unlock(handle, LockOwner(1), 0, 9));
    assert_eq!(files.parts.rights.give_back_unused(), 1);
    files.ctx.background.idle().await;
    let unlock = LockChange::Unlock(0, u64::MAX);
    assert_eq!(fixture.asked(), [Asked::SetLock(unlock)]);
    assert_eq!(files.parts.rights.give_back_unused(), 0);

    // Data that is not sent keeps the lease.
    let (fixture, handle) = leased().await;
    fixture.world.lock().write_takes = IDLE_LIMIT * 100;
    fixture.buffer(handle, 0, b"first").await.unwrap();
    fixture.files.env().sleep(IDLE_LIMIT * 2).await;
    assert_eq!(fixture.files.parts.rights.give_back_unused(), 0);
}
