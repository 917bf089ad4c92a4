//! What other requests do about delegations: recall, expiry and revocation (protocol DG3, DG16,
//! DG18, DG19).

use std::time::Duration;

use types::{
    lease::{TERM, Unit},
    rpc::meta::{
        At, AttrChange, Create, CreateSnapshot, DeferredChange, FilesetChange, LogEntry, Lookup,
        Rename, RenameMode, SetFileset,
    },
    status::StatusCode,
    user::Identity,
};

use super::mount::{Mount, create_entry, entry, name_of, one_server};
use crate::{
    check::check,
    support::{ROOT, create, named, rename, set_attr, unlink},
};

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn the_reads_of_another_client_recall_and_see_the_log() {
    for lists in [false, true] {
        let (world, top) = one_server().await;
        let mut mount = Mount::new(&world, 1).await;
        let [file] = mount.begin(top).await;
        let reading = async {
            if lists {
                assert_eq!(world.names(top).await, [name_of(file)]);
            } else {
                assert_eq!(world.lookup(top, &name_of(file)).await.unwrap().id, file);
            }
        };
        let began = world.env.now();
        let log = vec![create_entry(top, file)];
        mount.serve(log, Box::pin(reading)).await;
        assert!(world.env.now() - began < TERM);
        mount.recalled.dedup();
        assert_eq!(mount.recalled, [Unit::Directory(top), Unit::of_file(file)]);
    }
}

/// An application can pass the handle of a new file to another host (`name_to_handle_at`).
#[tokio::test(start_paused = true)]
async fn a_read_of_a_reserved_id_recalls_and_finds_the_new_file() {
    let (world, top) = one_server().await;
    let mut mount = Mount::new(&world, 1).await;
    let [file] = mount.begin(top).await;
    let log = vec![create_entry(top, file)];
    let found = mount.serve(log, Box::pin(world.get(file))).await;
    assert_eq!(found.map(|it| it.id), Ok(file));
}

#[tokio::test(start_paused = true)]
async fn the_changes_of_another_client_recall_and_follow_the_log() {
    let (world, top) = one_server().await;
    let mut mount = Mount::new(&world, 1).await;
    let [file] = mount.begin(top).await;
    mount.commit(vec![create_entry(top, file)]).await;
    let removal = DeferredChange::Unlink(unlink(top, &name_of(file)));
    let change = AttrChange {
        mode: Some(0o600),
        ..AttrChange::default()
    };
    let root = Identity::root();
    let changing = Box::pin(world.set_attr(&root, set_attr(file, change)));
    let changed = mount.serve(vec![entry(file, removal)], changing).await;
    assert_eq!(changed, Err(StatusCode::Stale));
    assert!(!mount.recalled.contains(&Unit::Directory(top)));

    let [file, later] = mount.begin(top).await;
    let mut request = create(top, &name_of(file));
    request.exclusive = true;
    let log = vec![create_entry(top, file)];
    let created = mount.serve(log, Box::pin(world.create(request))).await;
    assert_eq!(created.map(drop), Err(StatusCode::Exists));
    mount.refuses(create_entry(top, later), "delegation").await;
    check(&*world.kv).await;
}

#[tokio::test(start_paused = true)]
async fn a_change_of_the_holder_recalls_unless_it_names_the_epoch() {
    let (world, top) = one_server().await;
    let mut mount = Mount::new(&world, 1).await;
    let [file] = mount.begin(top).await;
    mount.run::<Create>(create(top, "a")).await.unwrap();
    mount.run::<Lookup>(named(top, "a")).await.unwrap();
    mount.commit(vec![create_entry(top, file)]).await;
    let (server, caller) = (world.namespace(), mount.caller(mount.epoch - 1));
    let request = create(top, "b");
    let late = Box::pin(server.run::<Create>(&caller, world.deadline(), &request));
    mount.serve(Vec::new(), late).await.unwrap();
    assert!(mount.recalled.contains(&Unit::Directory(top)));
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_has_the_log_of_a_delegated_directory() {
    take_snapshot_with_log(false).await;
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_has_the_log_of_a_directory_that_its_holder_has_moved_in() {
    take_snapshot_with_log(true).await;
}

async fn take_snapshot_with_log(is_moved: bool) {
    let (world, top) = one_server().await;
    let snapshot = |name: &str| At {
        directory: top,
        what: name.as_bytes().to_vec(),
    };
    let inner = world
        .mkdir(if is_moved { ROOT } else { top }, "inner")
        .await;
    let what = (FilesetChange::default(), "/top".to_owned());
    world
        .run::<SetFileset>(At {
            directory: top,
            what,
        })
        .await
        .unwrap();
    world.run::<CreateSnapshot>(snapshot("old")).await.unwrap();
    let mut mount = Mount::new(&world, 1).await;
    let [file] = mount.begin(inner).await;
    if is_moved {
        let request = rename((ROOT, "inner"), (top, "inner"), RenameMode::NoReplace);
        mount.run::<Rename>(request).await.unwrap();
    }
    let taking = Box::pin(world.run::<CreateSnapshot>(snapshot("new")));
    let log = vec![create_entry(inner, file)];
    mount.serve(log, taking).await.unwrap();
    assert!(mount.recalled.contains(&Unit::Directory(inner)));
    mount.send(vec![LogEntry::End]).await;
    mount.leave().await;
    for (name, count) in [("old", 0), ("new", 1)].into_iter().skip(is_moved.into()) {
        let mut directory = top;
        for part in [".snapshots", name, "inner"] {
            directory = world.lookup(directory, part).await.unwrap().id;
        }
        assert_eq!(world.names(directory).await.len(), count, "{name}");
    }
    check(&*world.kv).await;
}

#[tokio::test(start_paused = true)]
async fn a_mount_without_a_term_cannot_return_a_unit() {
    let (world, top) = one_server().await;
    let mut mount = Mount::new(&world, 1).await;
    let [file] = mount.begin(top).await;
    world.env.sleep(2 * TERM).await;
    let (first, returned) = (mount.next, LogEntry::Return(Unit::Directory(top)));
    let reply = mount.send(vec![create_entry(top, file), returned]).await;
    assert_eq!((reply.committed, reply.ended), (first, None));
}

#[tokio::test(start_paused = true)]
async fn committed_files_wait_for_the_term_of_a_silent_holder_and_missing_names_for_its_expiry() {
    let (world, top) = one_server().await;
    let began = world.env.now();
    let mut mount = Mount::new(&world, 1).await;
    let [file, later] = mount.begin(top).await;
    mount.commit(vec![create_entry(top, file)]).await;
    assert_eq!(world.lookup(top, &name_of(file)).await.unwrap().id, file);
    let waited = world.env.now() - began;
    assert!((TERM..3 * SECOND).contains(&waited), "{waited:?}");
    // One attempt waits for a limited time, and a client repeats its request.
    while world.lookup(top, "missing").await != Err(StatusCode::NotFound) {
        assert!(world.env.now() - began < 20 * SECOND);
        world.env.sleep(SECOND / 10).await;
    }
    let waited = world.env.now() - began;
    assert!((10 * SECOND..12 * SECOND).contains(&waited), "{waited:?}");
    // Reads revoke nothing, so the mount can still commit its log. It gets nothing new.
    assert_eq!(world.names(top).await, [name_of(file)]);
    let log = vec![create_entry(top, later), LogEntry::Reserve(top)];
    assert!(mount.commit(log).await.reserved.is_empty());
    assert_eq!(world.names(top).await.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_mount_that_returns_commits_up_to_the_first_change_of_a_revoked_unit() {
    let (world, top) = one_server().await;
    let shared = world.mkdir(ROOT, "shared").await;
    let mut mount = Mount::new(&world, 1).await;
    let [before, lock, after] = mount.begin(top).await;
    assert!(mount.acquires(Unit::Directory(shared), shared).await);
    mount.leave().await;
    // Another host takes the lock and releases it, so the name is free again.
    world.file(shared, &name_of(lock)).await;
    world.unlink(shared, &name_of(lock)).await.unwrap();
    let first = mount.next;
    let log = vec![
        create_entry(top, before),
        create_entry(shared, lock),
        create_entry(top, after),
    ];
    for _ in 0..2 {
        let reply = mount.send_at(first, log.clone()).await.unwrap();
        assert!(reply.ended.is_some());
        assert_eq!(reply.committed, first);
    }
    assert_eq!(world.names(top).await, [name_of(before)]);
    assert!(world.names(shared).await.is_empty());
    check(&*world.kv).await;
}
