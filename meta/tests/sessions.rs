//! Write sessions and lengths (protocol L1 to L4, M7).

use std::time::Duration;

use meta::background::prune::SessionPruner;
use types::{
    id::{ChainId, ClientId, InodeId, SessionId},
    inode::{Inode, Modified, signed},
    rpc::{
        Caller,
        meta::{
            AttrChange, Close, CloseRequest, Edit, EditChange, LengthReport, Open, OpenRequest,
            Run, RunRequest, SetAttr, Sync, SyncRequest,
        },
    },
    status::{Status, StatusCode},
    user::Identity,
};

use crate::{
    check::{check, scan},
    support::{CLIENT, ROOT, World, create, report, set_attr, truncate_version, user},
};

async fn sync(
    world: &World,
    inode: InodeId,
    session: SessionId,
    length: LengthReport,
) -> Result<Inode, StatusCode> {
    let request = SyncRequest {
        inode,
        session: Some(session),
        length: Some(length),
        durable: false,
        edits: Vec::new(),
    };
    world.change::<Sync>(request).await
}

#[tokio::test]
async fn reports_raise_the_length_and_never_lower_it() {
    let world = World::new().await;
    let file = world.file(ROOT, "a").await;
    let (session, opened) = world.open(file.id).await.unwrap();
    let synced = sync(&world, file.id, session, report(100, &opened)).await;
    assert_eq!(synced.unwrap().length(), 100);
    let lower = sync(&world, file.id, session, report(40, &opened)).await;
    assert_eq!(lower.unwrap().length(), 100);
    let closed = world
        .close(file.id, session, Some(report(120, &opened)))
        .await
        .unwrap();
    assert_eq!(closed.length(), 120);
    assert_eq!(scan(&*world.kv, b"INOS").await.len(), 0);
    let too_long = sync(&world, file.id, session, report(u64::MAX, &opened)).await;
    assert_eq!(too_long, Err(StatusCode::FileTooLarge));
    check(&*world.kv).await;
}

/// The version in the inode decides, also for a request with a new id (protocol CL14).
#[tokio::test]
async fn an_edit_runs_once_and_only_for_the_owner_and_never_after_a_later_change() {
    let (world, root) = (World::new().await, Identity::root());
    let (session, file) = world.open(world.file(ROOT, "a").await.id).await.unwrap();
    let chmod = |mode| AttrChange {
        mode: Some(mode),
        ..AttrChange::default()
    };
    let entry = |file: &Inode, mode| SyncRequest {
        inode: file.id,
        session: Some(session),
        length: Some(report(0, file)),
        durable: false,
        edits: vec![Edit::new(
            file,
            EditChange::Attributes(chmod(mode)),
            world.env.wall().0,
        )],
    };
    let mode_after = async |who: &Identity, report: &SyncRequest| {
        world.run_as::<Sync>(who, report.clone()).await.unwrap();
        world.get(file.id).await.unwrap().mode
    };
    let first = entry(&file, 0o777);
    assert_eq!(mode_after(&user(7), &first).await, file.mode);
    assert_eq!(mode_after(&Identity::of_client(), &first).await, file.mode);
    assert_eq!(mode_after(&root, &entry(&file, 0o4777)).await, file.mode);
    assert_eq!(mode_after(&root, &first).await, 0o777);
    let second = entry(&world.get(file.id).await.unwrap(), 0o666);
    world
        .run::<SetAttr>(set_attr(file.id, chmod(0o777)))
        .await
        .unwrap();
    assert_eq!(mode_after(&root, &second).await, 0o777);
    let third = entry(&world.get(file.id).await.unwrap(), 0o700);
    assert_eq!(mode_after(&root, &third).await, 0o700);
    assert_eq!(mode_after(&root, &first).await, 0o700);
}

#[tokio::test(start_paused = true)]
async fn only_a_close_that_wrote_changes_the_times() {
    let world = World::new().await;
    let file = world.file(ROOT, "a").await;
    let pause = async || world.env.sleep(Duration::from_secs(1)).await;
    let (session, opened) = world.open(file.id).await.unwrap();
    pause().await;
    let closed = world.close(file.id, session, None).await.unwrap();
    assert_eq!(closed, file);
    let (session, _) = world.open(file.id).await.unwrap();
    pause().await;
    let length = Some(report(5, &opened));
    let written = world.close(file.id, session, length).await.unwrap();
    // Less than the pause, but not always zero: if a commit fails, the server waits a moment and
    // tries again.
    let age = Duration::from_nanos(world.env.wall().0 - written.times.ctime_ns);
    assert!(age < Duration::from_secs(1), "{age:?}");
    assert_eq!(written.times.mtime_ns, signed(written.times.ctime_ns));
    // A retry, because the first answer was lost.
    pause().await;
    let again = world.close(file.id, session, length).await.unwrap();
    assert_eq!(again, written);
}

/// A program has closed one of several descriptors.
#[tokio::test]
async fn a_removed_file_keeps_its_session_until_the_last_close() {
    let world = World::new().await;
    for has_name in [true, false] {
        let file = world.file(ROOT, "a").await;
        let (session, opened) = world.open(file.id).await.unwrap();
        if !has_name {
            world.unlink(ROOT, "a").await.unwrap();
        }
        let request = CloseRequest {
            inode: file.id,
            session,
            length: Some(report(7, &opened)),
            keeps_removed: true,
            edits: Vec::new(),
        };
        let closed = world.change::<Close>(request).await.unwrap();
        assert_eq!((closed.length(), closed.nlink), (7, u32::from(has_name)));
        let sessions = scan(&*world.kv, b"INOS").await.len();
        assert_eq!(sessions, usize::from(!has_name));
        world.close_removed(file.id, session, None).await;
        assert_eq!(scan(&*world.kv, b"INOS").await.len(), 0);
        if has_name {
            world.unlink(ROOT, "a").await.unwrap();
        }
    }
    check(&*world.kv).await;
}

#[tokio::test]
async fn create_opens_a_new_or_existing_file() {
    let world = World::new().await;
    for created in [true, false] {
        let session = world.session();
        let mut request = create(ROOT, "a");
        request.session = Some(session);
        let reply = world.create(request).await.unwrap();
        assert_eq!(reply.created(), created);
        let length = Some(report(9, &reply.inode));
        let closed = world.close(reply.inode.id, session, length).await.unwrap();
        assert_eq!(closed.length(), 9);
    }
    check(&*world.kv).await;
}

#[tokio::test]
async fn a_report_from_before_a_truncate_is_refused_and_the_chains_are_asked_at_the_end() {
    let world = World::new().await;
    let file = world.file(ROOT, "a").await;
    let layout = file.layout().unwrap().clone();
    let (session, opened) = world.open(file.id).await.unwrap();
    let (other, _) = world.open(file.id).await.unwrap();
    world.chunks.write(file.id, &layout, 200_000);
    let cut = world.truncate(file.id, 1000).await.unwrap();
    assert!(truncate_version(&cut) > truncate_version(&opened));
    assert_eq!(world.chunks.bytes_of(file.id), 1000);
    let stale = sync(&world, file.id, session, report(200_000, &opened)).await;
    assert_eq!(stale, Err(StatusCode::TruncateVersionMismatch));
    // The client continues to write without having read the inode again.
    world.chunks.write(file.id, &layout, 3000);
    let length = Some(report(200_000, &opened));
    let closed = world.close(file.id, session, length).await.unwrap();
    assert_eq!(
        closed.length(),
        1000,
        "a lower bound while `other` has it open"
    );
    let closed = world.close(file.id, other, None).await.unwrap();
    assert_eq!(closed.length(), 3000);
    assert_eq!(scan(&*world.kv, b"UNRP").await.len(), 0);
    check(&*world.kv).await;
}

#[tokio::test]
async fn the_chains_are_asked_when_a_writer_does_not_know_the_length() {
    let world = World::new().await;
    let file = world.file(ROOT, "a").await;
    let layout = file.layout().unwrap().clone();
    let (session, opened) = world.open(file.id).await.unwrap();
    let unsure = LengthReport {
        ask_chains: true,
        ..report(5, &opened)
    };
    world.chunks.write(file.id, &layout, 3000);
    let synced = sync(&world, file.id, session, unsure).await.unwrap();
    assert_eq!(synced.length(), 3000);
    world.chunks.write(file.id, &layout, 4000);
    let closed = world.close(file.id, session, Some(unsure)).await.unwrap();
    assert_eq!(closed.length(), 4000);
    check(&*world.kv).await;
}

#[tokio::test]
async fn holes_are_counted_when_a_writer_reports_that_they_changed() {
    let world = World::new().await;
    let file = world.file(ROOT, "a").await;
    let layout = file.layout().unwrap().clone();
    let grown = world.truncate(file.id, 900_000).await.unwrap();
    assert_eq!((grown.length(), grown.used()), (900_000, 0));

    let (session, opened) = world.open(file.id).await.unwrap();
    let changed = LengthReport {
        count_holes: true,
        modified: Modified::Now,
        ..report(5, &opened)
    };
    world.chunks.write(file.id, &layout, 1000);
    let synced = sync(&world, file.id, session, changed).await.unwrap();
    assert_eq!((synced.length(), synced.used()), (900_000, 1000));
    // An fsync does not wait for the count, which is made when the last session ends.
    world.chunks.write(file.id, &layout, 5000);
    let request = SyncRequest {
        inode: file.id,
        session: Some(session),
        length: Some(changed),
        durable: true,
        edits: Vec::new(),
    };
    let synced = world.run::<Sync>(request).await.unwrap();
    assert_eq!(synced.used(), 1000);
    let closed = world.close(file.id, session, None).await.unwrap();
    assert_eq!((closed.length(), closed.used()), (900_000, 5000));

    let cut = world.truncate(file.id, 100_000).await.unwrap();
    assert_eq!((cut.length(), cut.used()), (100_000, 5000));
    let cut = world.truncate(file.id, 3000).await.unwrap();
    assert_eq!((cut.length(), cut.used()), (3000, 3000));
    // Writes without holes need no chains.
    world.chunks.set_broken(true);
    let (session, opened) = world.open(file.id).await.unwrap();
    let length = Some(report(4000, &opened));
    let closed = world.close(file.id, session, length).await.unwrap();
    assert_eq!((closed.length(), closed.used()), (4000, 4000));
    check(&*world.kv).await;
}

#[tokio::test]
async fn requests_do_not_wait_for_an_unavailable_chain_to_count_holes() {
    let world = World::new().await;
    let file = world.file(ROOT, "a").await;
    let (session, opened) = world.open(file.id).await.unwrap();
    world.set_unavailable(Some(ChainId(3)));
    world.chunks.set_broken(true);
    let changed = LengthReport {
        count_holes: true,
        modified: Modified::Now,
        ..report(100, &opened)
    };
    let synced = sync(&world, file.id, session, changed).await.unwrap();
    assert_eq!(synced.length(), 100);
    let closed = world.close(file.id, session, Some(changed)).await;
    let closed = closed.unwrap();
    assert_eq!((closed.length(), closed.is_dense()), (100, false));
    // The next writer counts them (protocol DU10).
    world.set_unavailable(None);
    world.chunks.set_broken(false);
    world.chunks.write(file.id, file.layout().unwrap(), 100);
    let (session, _) = world.open(file.id).await.unwrap();
    assert!(
        world
            .close(file.id, session, None)
            .await
            .unwrap()
            .is_dense()
    );
    check(&*world.kv).await;
}

/// Checks protocol DU10.
#[tokio::test]
async fn a_file_is_dense_again_only_after_a_count_without_writers() {
    let world = World::new().await;
    let file = world.file(ROOT, "a").await;
    assert!(file.is_dense());
    let (first, opened) = world.open(file.id).await.unwrap();
    let (second, _) = world.open(file.id).await.unwrap();
    world.chunks.write(file.id, file.layout().unwrap(), 100);
    let changed = LengthReport {
        count_holes: true,
        ..report(100, &opened)
    };
    assert!(
        !sync(&world, file.id, first, changed)
            .await
            .unwrap()
            .is_dense()
    );
    assert!(!world.close(file.id, first, None).await.unwrap().is_dense());
    // A truncate does not make the server forget that the holes are not known.
    assert!(!world.truncate(file.id, 50).await.unwrap().is_dense());
    assert!(world.close(file.id, second, None).await.unwrap().is_dense());
    assert!(!world.truncate(file.id, 60).await.unwrap().is_dense());
    assert!(world.truncate(file.id, 0).await.unwrap().is_dense());
    check(&*world.kv).await;
}

#[tokio::test]
async fn a_close_waits_for_chains_that_must_be_asked() {
    let world = World::new().await;
    let file = world.file(ROOT, "a").await;
    let (session, opened) = world.open(file.id).await.unwrap();
    world.truncate(file.id, 10).await.unwrap();
    world.chunks.set_broken(true);
    let length = Some(report(10, &opened));
    let failed = world.close(file.id, session, length).await;
    assert_eq!(failed, Err(StatusCode::Unreachable));
    assert_eq!(
        scan(&*world.kv, b"INOS").await.len(),
        1,
        "it can be closed later"
    );
    world.chunks.set_broken(false);
    let closed = world.close(file.id, session, length).await.unwrap();
    assert_eq!(closed.length(), 10);
    check(&*world.kv).await;
}

#[tokio::test(start_paused = true)]
async fn sessions_of_lost_clients_are_ended_and_the_chains_give_the_length() {
    let world = World::new().await;
    let file = world.file(ROOT, "a").await;
    world.open(file.id).await.unwrap();
    let layout = file.layout().unwrap();
    world.chunks.write(file.id, layout, 70_000);
    let mut pruner = SessionPruner::new(world.namespace());
    *world.cluster.clients.lock() = vec![CLIENT];
    let seconds = async |seconds| world.env.sleep(Duration::from_secs(seconds)).await;
    pruner.prune().await.unwrap();
    seconds(100).await;
    pruner.prune().await.unwrap();
    assert_eq!(
        scan(&*world.kv, b"INOS").await.len(),
        1,
        "the client is alive"
    );
    // The client is missing for a short time, for example because a new manager leads.
    world.cluster.clients.lock().clear();
    pruner.prune().await.unwrap();
    seconds(59).await;
    world.cluster.clients.lock().push(CLIENT);
    pruner.prune().await.unwrap();
    world.cluster.clients.lock().clear();
    seconds(59).await;
    pruner.prune().await.unwrap();
    assert_eq!(
        scan(&*world.kv, b"INOS").await.len(),
        1,
        "the client came back"
    );
    seconds(60).await;
    pruner.prune().await.unwrap();
    assert_eq!(scan(&*world.kv, b"INOS").await.len(), 0);
    assert_eq!(world.get(file.id).await.unwrap().length(), 70_000);
    check(&*world.kv).await;
}

#[tokio::test]
async fn fsync_waits_for_the_store_and_works_on_directories() {
    let world = World::new().await;
    let caller = world.caller(&Identity::root());
    let request = SyncRequest {
        inode: ROOT,
        session: None,
        length: None,
        durable: true,
        edits: Vec::new(),
    };
    let synced = world
        .namespace()
        .sync(&caller, world.deadline(), &request)
        .await
        .unwrap();
    assert_eq!(synced.id, ROOT);
}

#[tokio::test]
async fn a_program_that_runs_on_another_client_cannot_be_written() {
    let world = World::new().await;
    let program = world.file(ROOT, "tool").await.id;
    let change = AttrChange {
        mode: Some(0o755),
        ..AttrChange::default()
    };
    let root = Identity::root();
    let changed = world.set_attr(&root, set_attr(program, change)).await;
    changed.unwrap();
    let other = Caller {
        client: ClientId(78),
        ..world.caller(&root)
    };
    let session = world.session();
    let request = RunRequest {
        inode: program,
        session,
    };
    let namespace = world.namespace();
    let run = namespace.run::<Run>(&other, world.deadline(), &request);
    run.await.unwrap();
    assert_eq!(world.open(program).await, Err(StatusCode::ProgramRuns));
    assert_eq!(
        world.truncate(program, 0).await,
        Err(StatusCode::ProgramRuns)
    );
    // The kernel of the same client checks this by itself.
    let own = OpenRequest {
        inode: program,
        read: false,
        session: Some(world.session()),
    };
    let opened = namespace.run::<Open>(&other, world.deadline(), &own);
    opened.await.unwrap();
    world.close(program, session, None).await.unwrap();
    let (written, _) = world.open(program).await.unwrap();
    // A program that is written cannot be run.
    let run = namespace.run::<Run>(&other, world.deadline(), &request);
    assert_eq!(
        run.await.map_err(|error| Status::from(error).code),
        Err(StatusCode::ProgramRuns)
    );
    world.close(program, written, None).await.unwrap();
    // It keeps running when it is removed.
    let run = namespace.run::<Run>(&other, world.deadline(), &request);
    run.await.unwrap();
    world.unlink(ROOT, "tool").await.unwrap();
    assert_eq!(world.get(program).await.unwrap().nlink, 0);
}

/// Clients use the change time to tell which of two answers is newer.
#[tokio::test(start_paused = true)]
async fn the_change_time_rises_with_each_change_also_if_the_clock_does_not() {
    let world = World::new().await;
    let mut file = world.file(ROOT, "a").await;
    for mode in [0o600, 0o640, 0o644] {
        let change = AttrChange {
            mode: Some(mode),
            ..AttrChange::default()
        };
        let request = set_attr(file.id, change);
        let changed = world.set_attr(&Identity::root(), request).await.unwrap();
        assert!(changed.times.ctime_ns > file.times.ctime_ns);
        file = changed;
    }
    let cut = world.truncate(file.id, 100).await.unwrap();
    assert!(cut.times.ctime_ns > file.times.ctime_ns);
    let (session, opened) = world.open(file.id).await.unwrap();
    let written = sync(&world, file.id, session, report(200, &opened)).await;
    assert!(written.unwrap().times.ctime_ns > cut.times.ctime_ns);
}
