//! Retries: sending a request twice changes the namespace once and returns the same result
//! (protocol N2), also when the store did not say whether a commit took effect.

use std::time::Duration;

use meta::{background::prune, operation::Operation};
use types::{
    envelope::RequestFields,
    id::LockOwner,
    lock::{FileLock, LockMode},
    rpc::{
        Caller,
        meta::{
            AttrChange, Create, LayoutWish, Link, LinkRequest, LockChange, MakeNode, Mkdir,
            MkdirRequest, RemoveTree, RemoveXattr, Rename, RenameMode, Rmdir, SetAttr, SetLayout,
            SetLayoutRequest, SetLock, SetLockRequest, SetTime, SetXattr, SetXattrRequest, Symlink,
            SymlinkRequest, Sync, SyncRequest, Unlink, XattrMode, XattrRequest,
        },
    },
    status::StatusCode,
    user::Identity,
};

use crate::{
    check::{check, scan},
    support::{
        FaultRates, ROOT, World, code, create, fifo, named, rename, report, set_attr, unlink,
    },
};

/// Sends a request and a retry of it. Both results must be equal.
pub(crate) async fn twice<M>(world: &World, request: M::Request) -> M::Response
where
    M: Operation,
    M::Response: PartialEq + std::fmt::Debug,
{
    let caller = world.caller(&Identity::root());
    let namespace = world.namespace();
    let run = || namespace.run::<M>(&caller, world.deadline(), &request);
    let first = run().await.unwrap();
    assert_eq!(run().await.as_ref(), Ok(&first));
    first
}

#[tokio::test(start_paused = true)]
async fn every_recorded_operation_answers_a_retry_with_the_same_result() {
    let world = World::new().await;
    let mkdir = MkdirRequest {
        parent: ROOT,
        name: b"dir".to_vec(),
        mode: 0o755,
        umask: 0,
    };
    let dir = twice::<Mkdir>(&world, mkdir).await.inode.id;
    let mut exclusive = create(dir, "file");
    exclusive.exclusive = true;
    let made = twice::<Create>(&world, exclusive).await;
    assert!(made.created());
    let symlink = SymlinkRequest {
        parent: dir,
        name: b"symlink".to_vec(),
        target: b"x".to_vec(),
    };
    twice::<Symlink>(&world, symlink).await;
    twice::<MakeNode>(&world, fifo(dir, "fifo")).await;
    let link = LinkRequest {
        session: None,
        inode: made.inode.id,
        parent: dir,
        name: b"link".to_vec(),
    };
    assert_eq!(twice::<Link>(&world, link).await.inode.nlink, 2);
    let moved = rename((dir, "file"), (dir, "moved"), RenameMode::NoReplace);
    twice::<Rename>(&world, moved).await;
    let exchange = rename((dir, "moved"), (dir, "symlink"), RenameMode::Exchange);
    twice::<Rename>(&world, exchange).await;
    let file = world.lookup(dir, "symlink").await.unwrap();
    assert_eq!(file.id, made.inode.id, "exchanged once, not back again");
    let change = AttrChange {
        mode: Some(0o600),
        ..AttrChange::default()
    };
    twice::<SetAttr>(&world, set_attr(file.id, change)).await;
    let attribute = SetXattrRequest {
        inode: file.id,
        name: b"user.a".to_vec(),
        value: b"1".to_vec(),
        mode: XattrMode::Create,
    };
    twice::<SetXattr>(&world, attribute).await;
    let attribute = XattrRequest {
        inode: file.id,
        name: b"user.a".to_vec(),
    };
    twice::<RemoveXattr>(&world, attribute).await;
    let range = FileLock {
        first: 0,
        last: 9,
        mode: LockMode::Exclusive,
        pid: 1,
    };
    for change in [LockChange::Lock(range), LockChange::Unlock(0, 9)] {
        let request = SetLockRequest {
            inode: file.id,
            owner: LockOwner(1),
            change,
            is_last_attempt: false,
        };
        twice::<SetLock>(&world, request).await;
    }
    for name in ["moved", "symlink", "link", "fifo"] {
        twice::<Unlink>(&world, unlink(dir, name)).await;
    }
    twice::<Rmdir>(&world, named(ROOT, "dir")).await;
    assert_eq!(world.names(ROOT).await, [""; 0]);
    check(&*world.kv).await;
}

#[tokio::test]
async fn operator_changes_of_a_directory_are_made_once() {
    let world = World::new().await;
    let tree = world.mkdir(ROOT, "tree").await;
    let layout = SetLayoutRequest {
        inode: tree,
        layout: Some(LayoutWish::default()),
    };
    twice::<SetLayout>(&world, layout).await;
    world.file(tree, "file").await;
    twice::<RemoveTree>(&world, named(ROOT, "tree")).await;
    assert_eq!(world.names(ROOT).await, [""; 0]);
    check(&*world.kv).await;
}

/// A server that hung continues with a report that another server has applied meanwhile.
#[tokio::test]
async fn a_late_copy_of_a_report_undoes_nothing() {
    let world = World::new().await;
    let file = world.file(ROOT, "file").await;
    let report = SyncRequest {
        inode: file.id,
        session: None,
        length: Some(report(100, &file)),
        durable: false,
        edits: Vec::new(),
    };
    let caller = world.caller(&Identity::root());
    let namespace = world.namespace();
    let run = || namespace.run::<Sync>(&caller, world.deadline(), &report);
    run().await.unwrap();
    let change = AttrChange {
        mtime: Some(SetTime::At(5)),
        ..AttrChange::default()
    };
    let request = set_attr(file.id, change);
    let set = world.set_attr(&Identity::root(), request).await.unwrap();
    run().await.unwrap();
    assert_eq!(world.get(file.id).await, Ok(set));
}

#[tokio::test]
async fn a_failure_is_not_stored() {
    let world = World::new().await;
    let caller = world.caller(&Identity::root());
    let request = unlink(ROOT, "file");
    let namespace = world.namespace();
    let run = || namespace.run::<Unlink>(&caller, world.deadline(), &request);
    assert_eq!(run().await.map_err(code), Err(StatusCode::NotFound));
    world.file(ROOT, "file").await;
    assert!(run().await.is_ok());
    world.file(ROOT, "file").await;
    assert!(run().await.is_ok());
    assert_eq!(world.names(ROOT).await, ["file"]);
}

#[tokio::test]
async fn equal_request_ids_of_two_clients_are_different_requests() {
    let world = World::new().await;
    let caller = world.caller(&Identity::root());
    let other = Caller {
        client: types::id::ClientId(5),
        ..caller.clone()
    };
    let request = MkdirRequest {
        parent: ROOT,
        name: b"dir".to_vec(),
        mode: 0o755,
        umask: 0,
    };
    let run = |caller: Caller| {
        let (world, request) = (&world, &request);
        async move {
            let namespace = &world.namespace();
            namespace
                .run::<Mkdir>(&caller, world.deadline(), request)
                .await
        }
    };
    assert!(run(caller).await.is_ok());
    assert_eq!(run(other).await.map_err(code), Err(StatusCode::Exists));
}

#[tokio::test(start_paused = true)]
async fn commits_with_unknown_results_take_effect_once() {
    let world = World::new().await;
    let faulty = world.restart(FaultRates {
        fault_one_in: 2,
        crash_one_in: 0,
    });
    let dir = world.mkdir(ROOT, "dir").await;
    for number in 0..200 {
        let name = format!("f{number}");
        let mut exclusive = create(dir, &name);
        exclusive.exclusive = true;
        assert!(world.create(exclusive).await.unwrap().created(), "{name}");
        match number % 3 {
            0 => assert_eq!(world.unlink(dir, &name).await, Ok(())),
            1 => {
                let to = format!("g{number}");
                let moved = world.rename((dir, &name), (dir, &to), RenameMode::NoReplace);
                assert_eq!(moved.await, Ok(()));
            }
            _ => {
                let inode = world.lookup(dir, &name).await.unwrap().id;
                let (session, opened) = world.open(inode).await.unwrap();
                let report = crate::support::report(10, &opened);
                let closed = world.close(inode, session, Some(report)).await.unwrap();
                assert_eq!(closed.length(), 10);
                assert_eq!(world.truncate(inode, 3).await.unwrap().length(), 3);
            }
        }
    }
    assert!(faulty.fault_count() > 200);
    assert_eq!(world.names(dir).await.len(), 133);
    world.collector().collect().await;
    world.env.sleep(Duration::from_secs(60)).await;
    world.collector().collect().await;
    check(&*world.kv).await;
    assert_eq!(scan(&*world.kv, b"GCQU").await.len(), 0);
}

#[tokio::test(start_paused = true)]
async fn stored_results_are_removed_after_half_an_hour() {
    let world = World::new().await;
    let mut pruner = prune::ResultPruner::new(world.namespace());
    world.mkdir(ROOT, "old").await;
    world.env.sleep(prune::RESULT_KEPT / 2).await;
    world.mkdir(ROOT, "young").await;
    assert_eq!(pruner.prune().await, Ok(0));
    world
        .env
        .sleep(prune::RESULT_KEPT / 2 + Duration::from_secs(1))
        .await;
    assert_eq!(scan(&*world.kv, b"ANSW").await.len(), 2);
    // Its count is 0 if it has repeated a commit whose result was unknown.
    pruner.prune().await.unwrap();
    assert_eq!(scan(&*world.kv, b"ANSW").await.len(), 1);
    check(&*world.kv).await;
}

/// The client has turned to a second server, while the first one still has the request.
#[tokio::test(start_paused = true)]
async fn a_late_attempt_does_not_take_effect_after_the_client_has_got_an_error() {
    let world = World::new().await;
    let (namespace, request) = (world.namespace(), unlink(ROOT, "file"));
    for is_first_faster in [false, true] {
        let first = world.caller(&Identity::root());
        let second = Caller {
            fields: RequestFields {
                is_repeated: true,
                ..RequestFields::default()
            },
            ..first.clone()
        };
        let run = |caller| namespace.run::<Unlink>(caller, world.deadline(), &request);
        let finish =
            |error| namespace.make_final::<Unlink>(&second, world.deadline(), &request, error);
        let error = run(&second).await.unwrap_err();
        // In a channel of its own, as by another client.
        let other = Caller {
            client: types::id::ClientId(77),
            ..world.caller(&Identity::root())
        };
        let made = async {
            namespace
                .run::<MakeNode>(&other, world.deadline(), &fifo(ROOT, "file"))
                .await
                .unwrap()
        };
        if is_first_faster {
            made.await;
            run(&first).await.unwrap();
            assert_eq!(code(finish(error).await), StatusCode::InProgress);
            run(&second).await.unwrap();
        } else {
            assert_eq!(code(finish(error).await), StatusCode::NotFound);
            made.await;
            assert_eq!(
                run(&first).await.map(drop).map_err(code),
                Err(StatusCode::NotFound)
            );
            world.unlink(ROOT, "file").await.unwrap();
        }
    }
}
