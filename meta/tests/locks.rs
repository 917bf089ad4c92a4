//! Advisory locks: which locks conflict, and what releases them (fcntl(2), flock(2)).

use std::time::Duration;

use futures::future::select_all;
use meta::{background::prune::SessionPruner, service::Namespace};
use types::{
    id::{ClientId, InodeId, LockOwner},
    lease::Fact,
    lock::{BORDER, BORDER_OWNER, FileLock, LockMode, MANAGED, MANAGER},
    rpc::{
        Caller,
        meta::{
            AttrChange, FollowReply, FollowRequest, GetLock, GetLockRequest, LockChange, SetLock,
            SetLockRequest,
        },
    },
    status::StatusCode,
    user::Identity,
};

use crate::{
    check::{check, scan},
    support::{CLIENT, ROOT, World, code, set_attr, user},
};

const OTHER: ClientId = ClientId(78);
const ALL: (u64, u64) = (0, u64::MAX);

fn shared((first, last): (u64, u64)) -> FileLock {
    FileLock {
        first,
        last,
        mode: LockMode::Shared,
        pid: 10,
    }
}

fn exclusive(range: (u64, u64)) -> FileLock {
    FileLock {
        mode: LockMode::Exclusive,
        ..shared(range)
    }
}

impl World {
    async fn change_lock(
        &self,
        (client, owner): (ClientId, u64),
        inode: InodeId,
        change: LockChange,
    ) -> Result<(), StatusCode> {
        let caller = Caller {
            client,
            ..self.caller(&Identity::root())
        };
        let request = SetLockRequest {
            inode,
            owner: LockOwner(owner),
            change,
            is_last_attempt: false,
        };
        let namespace = &self.namespace();
        let changed = namespace.set_lock(&caller, self.deadline(), &request);
        changed.await.map_err(code)
    }

    /// Waits until this server asks the other client for the locks that it manages.
    async fn until_asked_for_locks(&self, inode: InodeId, server: &Namespace) {
        let mut last = FollowReply::default();
        while !last.notices.contains(&Fact::Locks(inode)) {
            let caller = Caller {
                client: OTHER,
                ..self.caller(&Identity::root())
            };
            let request = FollowRequest {
                term: last.term,
                confirmed: last.last,
                open: Vec::new(),
                ends: false,
                ..FollowRequest::default()
            };
            let polled = server.follow(&caller, self.deadline(), request);
            last = polled.await.expect("the store works");
        }
    }

    async fn lock(
        &self,
        who: (ClientId, u64),
        inode: InodeId,
        lock: FileLock,
    ) -> Result<(), StatusCode> {
        self.change_lock(who, inode, LockChange::Lock(lock)).await
    }

    async fn unlock(&self, who: (ClientId, u64), inode: InodeId, (first, last): (u64, u64)) {
        let change = LockChange::Unlock(first, last);
        self.change_lock(who, inode, change).await.unwrap();
    }

    /// The lock that prevents owner 1 of `CLIENT` from taking an exclusive lock.
    async fn conflicting(&self, inode: InodeId, range: (u64, u64)) -> Option<FileLock> {
        let request = GetLockRequest {
            inode,
            owner: LockOwner(1),
            lock: exclusive(range),
        };
        self.run::<GetLock>(request).await.unwrap()
    }
}

#[tokio::test]
async fn a_lock_excludes_others_from_its_range_until_it_is_released() {
    let world = World::new().await;
    let file = world.file(ROOT, "a").await.id;
    let other = world.file(ROOT, "b").await.id;
    let (mine, neighbour, far) = ((CLIENT, 1), (CLIENT, 2), (OTHER, 1));
    world.lock(mine, file, exclusive((10, 19))).await.unwrap();
    for who in [neighbour, far] {
        let refused = world.lock(who, file, shared((19, 30))).await;
        assert_eq!(refused, Err(StatusCode::Locked));
        world.lock(who, file, shared((20, 30))).await.unwrap();
        world.lock(who, other, shared(ALL)).await.unwrap();
    }
    // An owner can replace its own lock, unless others share a part of the new range.
    world.lock(mine, file, shared((10, 25))).await.unwrap();
    let refused = world.lock(mine, file, exclusive((10, 25))).await;
    assert_eq!(refused, Err(StatusCode::Locked));
    world.lock(far, file, shared((0, 15))).await.unwrap();
    world.unlock(neighbour, file, ALL).await;
    // The pid of a process on another machine is meaningless here.
    let found = world.conflicting(file, (22, 22)).await;
    assert_eq!(
        found,
        Some(FileLock {
            pid: 0,
            ..shared((20, 30))
        })
    );
    world.unlock(far, file, ALL).await;
    assert_eq!(world.conflicting(file, ALL).await, None);
    world.lock(neighbour, file, shared((40, 50))).await.unwrap();
    assert_eq!(world.conflicting(file, ALL).await, Some(shared((40, 50))));
    world.unlock(neighbour, file, ALL).await;
    world.lock(mine, file, exclusive(ALL)).await.unwrap();
    world.unlock(mine, file, ALL).await;
    let left = scan(&*world.kv, b"LOCK").await.len();
    assert_eq!(left, 2, "only those on the other file");
    check(&*world.kv).await;
}

/// A client that manages the locks of a file stores them when another one needs them
/// (protocol LE9).
#[tokio::test]
async fn a_client_is_asked_for_the_locks_that_it_manages() {
    let world = World::new().await;
    let file = world.file(ROOT, "a").await.id;
    let (manager, program, mine) = ((OTHER, MANAGER.0), (OTHER, 1), (CLIENT, 1));
    world.lock(manager, file, MANAGED).await.unwrap();
    // It does not conflict with the locks of its own client, and not with the locks for appends.
    world.lock(program, file, exclusive((0, 9))).await.unwrap();
    let last = exclusive((u64::MAX, u64::MAX));
    world.lock(mine, file, last).await.unwrap();
    world.unlock(mine, file, ALL).await;
    // It stores its locks when a server asks for them.
    let returns = async {
        // Either server can have the request, because it is repeated at the other one after a
        // failed commit.
        let servers = world.both_servers();
        let asked = servers
            .iter()
            .map(|server| Box::pin(world.until_asked_for_locks(file, server)));
        let asked = select_all(asked);
        let asked = world.env.timeout(Duration::from_secs(10), asked).await;
        assert!(asked.is_ok(), "no server has asked");
        world
            .lock((OTHER, 2), file, shared((20, 29)))
            .await
            .unwrap();
        world.unlock(manager, file, ALL).await;
    };
    let (locked, ()) = tokio::join!(world.lock(mine, file, exclusive((10, 19))), returns);
    locked.unwrap();
    let refused = world.lock(mine, file, exclusive((0, 25))).await;
    assert_eq!(refused, Err(StatusCode::Locked));
    for who in [program, (OTHER, 2), mine] {
        world.unlock(who, file, ALL).await;
    }
    // A client that does not answer keeps them until it is lost.
    world.lock(manager, file, MANAGED).await.unwrap();
    let refused = world.lock(mine, file, shared((10, 19))).await;
    assert_eq!(refused, Err(StatusCode::Locked));
    check(&*world.kv).await;
}

/// When several owners request a lock at the same time, exactly one gets it.
#[tokio::test]
async fn a_race_has_one_winner() {
    let world = World::new().await;
    let file = world.file(ROOT, "a").await.id;
    for _ in 0..20 {
        let tries = (1..=8).map(|owner| world.lock((CLIENT, owner), file, exclusive((0, 0))));
        let results = futures::future::join_all(tries).await;
        let winners: Vec<_> = (1..=8_u64)
            .zip(&results)
            .filter(|(_, result)| result.is_ok())
            .collect();
        assert_eq!(winners.len(), 1, "{results:?}");
        world.unlock((CLIENT, winners[0].0), file, ALL).await;
    }
}

#[tokio::test]
async fn a_user_who_cannot_open_a_file_cannot_lock_it() {
    let world = World::new().await;
    let file = world.file(ROOT, "a").await.id;
    let request = || SetLockRequest {
        inode: file,
        owner: LockOwner(1),
        change: LockChange::Lock(exclusive(ALL)),
        is_last_attempt: false,
    };
    for (mode, expected) in [(0o600, Err(StatusCode::AccessDenied)), (0o604, Ok(()))] {
        let change = AttrChange {
            mode: Some(mode),
            ..AttrChange::default()
        };
        let root = Identity::root();
        world.set_attr(&root, set_attr(file, change)).await.unwrap();
        let locked = world.run_as::<SetLock>(&user(1000), request()).await;
        assert_eq!(locked, expected, "{mode:o}");
    }
    let missing = world.lock((CLIENT, 1), InodeId(1 << 40), shared(ALL)).await;
    assert_eq!(missing, Err(StatusCode::Stale));
    for backwards in [LockChange::Lock(shared((5, 4))), LockChange::Unlock(5, 4)] {
        let refused = world.change_lock((CLIENT, 1), file, backwards).await;
        assert_eq!(refused, Err(StatusCode::InvalidArgument));
    }
}

#[tokio::test]
async fn the_number_of_ranges_per_owner_is_limited() {
    let world = World::new().await;
    let file = world.file(ROOT, "a").await.id;
    let mut taken = 0;
    let refused = loop {
        match world
            .lock((CLIENT, 1), file, shared((taken * 2, taken * 2)))
            .await
        {
            Ok(()) => taken += 1,
            Err(code) => break code,
        }
    };
    assert_eq!((taken, refused), (1024, StatusCode::LockLimit));
}

#[tokio::test(start_paused = true)]
async fn locks_end_with_their_client_and_with_their_file() {
    let world = World::new().await;
    let (kept, gone) = (
        world.file(ROOT, "a").await.id,
        world.file(ROOT, "b").await.id,
    );
    for (client, file) in [(CLIENT, kept), (OTHER, kept), (CLIENT, gone)] {
        world.lock((client, 1), file, shared(ALL)).await.unwrap();
    }
    world.unlink(ROOT, "b").await.unwrap();
    world.collector().collect().await;
    assert_eq!(scan(&*world.kv, b"LOCK").await.len(), 2);
    *world.cluster.clients.lock() = vec![CLIENT];
    let mut pruner = SessionPruner::new(world.namespace());
    pruner.prune().await.unwrap();
    world.env.sleep(Duration::from_secs(60)).await;
    assert_eq!(scan(&*world.kv, b"LOCK").await.len(), 2);
    pruner.prune().await.unwrap();
    assert_eq!(scan(&*world.kv, b"LOCK").await.len(), 1);
    assert_eq!(world.conflicting(kept, ALL).await, None);
    check(&*world.kv).await;
}

#[tokio::test(start_paused = true)]
async fn a_client_that_waits_is_told_when_the_lock_is_free() {
    let world = World::new().await;
    world.keep_one_server();
    let file = world.file(ROOT, "a").await.id;
    let (holder, range) = ((OTHER, 1), (0, 9));
    world.lock(holder, file, exclusive(range)).await.unwrap();
    let request = GetLockRequest {
        inode: file,
        owner: LockOwner(1),
        lock: exclusive(range),
    };
    let (namespace, caller) = (world.namespace(), world.caller(&Identity::root()));
    let waits = || namespace.await_lock(&caller, world.deadline(), &request);
    let begin = world.env.now();
    assert_eq!(waits().await, Ok(false));
    assert!(world.env.now() - begin >= Duration::from_secs(1));
    let release = async {
        world.env.sleep(Duration::from_millis(300)).await;
        world.unlock(holder, file, ALL).await;
        world.env.now()
    };
    let (free, released) = futures::join!(waits(), release);
    assert_eq!((free, world.env.now()), (Ok(true), released));
    // The owner's own lock does not count.
    let own = (CLIENT, 1);
    world.lock(own, file, exclusive(range)).await.unwrap();
    assert_eq!(waits().await, Ok(true));
}

/// Checks protocol HI10.
#[tokio::test(start_paused = true)]
async fn the_lock_for_a_border_lasts_while_it_is_renewed_and_goes_to_the_first_waiter() {
    let world = World::new().await;
    world.keep_one_server();
    let (file, env) = (world.file(ROOT, "log").await.id, &world.env);
    let change = |client, change| world.change_lock((client, BORDER_OWNER.0), file, change);
    let take = async |client| {
        while let Err(code) = change(client, LockChange::Lock(BORDER)).await {
            assert_eq!(code, StatusCode::Locked);
        }
        env.now()
    };
    take(CLIENT).await;
    let holder = async {
        for _ in 0..32 {
            env.sleep(Duration::from_secs(1)).await;
            change(CLIENT, LockChange::Lock(BORDER)).await.unwrap();
        }
        let released = env.now();
        change(CLIENT, LockChange::Unlock(0, u64::MAX))
            .await
            .unwrap();
        (released, take(CLIENT).await)
    };
    // The other client never renews the lock.
    let ((released, again), other) = tokio::join!(holder, take(OTHER));
    assert!((released..released + Duration::from_secs(1)).contains(&other));
    assert!(
        (5..8).contains(&(again - other).as_secs()),
        "{:?}",
        again - other
    );
}
