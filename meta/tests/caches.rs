//! What a cache directory removes together, and what it keeps (protocol TR6, TR15, DU14).

use std::time::Duration;

use types::{
    id::{InodeId, LockOwner},
    inode::InodeFlags,
    limit::LimitKind,
    lock::{FileLock, LockMode},
    rpc::meta::{
        AttrChange, CacheUse, CreateUnnamed, CreateUnnamedRequest, LockChange, MakeNode, NoteUses,
        RenameMode, Rmdir, SetAttr, SetCache, SetLock, SetLockRequest, SetQuota, Sync, SyncRequest,
    },
    status::StatusCode,
    user::Identity,
};

use crate::{
    check::{check, scan},
    limits::{MIB, bytes, request},
    support::{FaultRates, ROOT, World, fifo, named, report, set_attr},
};

impl World {
    /// Fills a directory with two files of this length, and renames it. Returns the directory below
    /// it, and the second file, which is there.
    async fn unpack(&self, top: InodeId, name: &str, length: u64) -> (InodeId, InodeId) {
        let directory = self.mkdir(top, "unpacked").await;
        let below = self.mkdir(directory, "below").await;
        self.mkdir(directory, "empty").await;
        self.run::<MakeNode>(fifo(directory, "fifo")).await.unwrap();
        self.store(directory, "first", length).await;
        let second = self.store(below, "second", length).await;
        let renamed = self.rename((top, "unpacked"), (top, name), RenameMode::Replace);
        renamed.await.unwrap();
        (below, second)
    }

    /// Writes a file, at another time than the previous one.
    async fn store(&self, directory: InodeId, name: &str, length: u64) -> InodeId {
        tokio::time::advance(Duration::from_millis(1)).await;
        self.put(directory, name, length).await.unwrap()
    }

    /// Lets a cache remove all that it can.
    async fn shrink(&self, top: InodeId) {
        self.run::<SetCache>(request(top, bytes(1))).await.unwrap();
        self.trim().await;
        check(&*self.kv).await;
    }

    async fn assert_whole(&self, top: InodeId, name: &str) {
        let directory = self.lookup(top, name).await.unwrap().id;
        let names = self.names(directory).await;
        assert_eq!(names, ["below", "empty", "fifo", "first"], "{name}");
        let below = self.lookup(directory, "below").await.unwrap().id;
        assert_eq!(self.names(below).await, ["second"], "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_renamed_directory_goes_as_a_whole_and_stays_while_one_of_its_files_is_used() {
    for fault_one_in in [0, 7] {
        let world = World::new().await;
        let top = world.limited("c", LimitKind::Cache, bytes(33 * MIB)).await;
        world.restart(FaultRates {
            fault_one_in,
            crash_one_in: 0,
        });
        let (_, used) = world.unpack(top, "a-used", 2 * MIB).await;
        for number in 10..40 {
            world.unpack(top, &format!("model-{number}"), 2 * MIB).await;
            let uses = vec![(used, CacheUse { hits: 1, misses: 0 })];
            world.run::<NoteUses>(uses).await.unwrap();
            for name in world.names(top).await {
                world.assert_whole(top, &name).await;
            }
        }
        let newest = (33..40).map(|number| format!("model-{number}"));
        let expected: Vec<_> = ["a-used".to_owned()].into_iter().chain(newest).collect();
        assert_eq!(world.names(top).await, expected);
        assert_eq!(world.shown(top).await.used.bytes, 32 * MIB);
        check(&*world.kv).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_renamed_directory_that_needs_many_transactions_is_checked_to_its_end() {
    let world = World::new().await;
    let top = world.limited("c", LimitKind::Cache, bytes(MIB)).await;
    let (below, second) = world.unpack(top, "large", 10).await;
    for number in 0..1100 {
        world.file(below, &number.to_string()).await;
    }
    let (session, _) = world.open(second).await.unwrap();
    world.shrink(top).await;
    assert_eq!(world.names(top).await, ["large"]);
    assert_eq!(world.shown(top).await.used.files, 1107);
    world.close(second, session, None).await.unwrap();
    world.shrink(top).await;
    assert!(world.names(top).await.is_empty());
    assert_eq!(world.shown(top).await.used.files, 1);
}

#[tokio::test(start_paused = true)]
async fn a_directory_that_has_lost_files_while_it_was_filled_cannot_be_renamed() {
    let world = World::new().await;
    let top = world.limited("c", LimitKind::Cache, bytes(5 * MIB)).await;
    let filled = world.mkdir(top, "filled").await;
    let below = world.mkdir(filled, "below").await;
    for name in ["a", "b", "c"] {
        world.store(below, name, 2 * MIB).await;
    }
    assert_eq!(world.names(below).await, ["b", "c"]);
    for from in [(top, "filled"), (filled, "below")] {
        let renamed = world.rename(from, (top, "complete"), RenameMode::Replace);
        assert_eq!(renamed.await, Err(StatusCode::DataLost));
    }
    world.unpack(top, "other", 10).await;
    world.assert_whole(top, "other").await;
    check(&*world.kv).await;
}

#[tokio::test(start_paused = true)]
async fn what_is_locked_stays_and_so_does_its_renamed_directory() {
    let world = World::new().await;
    let top = world.limited("c", LimitKind::Cache, bytes(MIB)).await;
    let lock_file = world.store(top, "lock", 10).await;
    let (_, inside) = world.unpack(top, "locked", 10).await;
    world.unpack(top, "unlocked", 10).await;
    let change_locks = async |change| {
        for inode in [lock_file, inside] {
            let owner = LockOwner(1);
            let request = SetLockRequest {
                inode,
                owner,
                change,
                is_last_attempt: false,
            };
            world.run::<SetLock>(request).await.unwrap();
        }
    };
    let lock = FileLock {
        first: 0,
        last: 0,
        mode: LockMode::Shared,
        pid: 1,
    };
    change_locks(LockChange::Lock(lock)).await;
    world.shrink(top).await;
    assert_eq!(world.names(top).await, ["lock", "locked"]);
    world.assert_whole(top, "locked").await;
    change_locks(LockChange::Unlock(0, 0)).await;
    world.shrink(top).await;
    assert!(world.names(top).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_renamed_directory_does_not_take_along_what_is_not_in_the_cache() {
    let world = World::new().await;
    let top = world.limited("c", LimitKind::Cache, bytes(MIB)).await;
    let (below, _) = world.unpack(top, "outer", 10).await;
    let inner = world.mkdir(below, "inner").await;
    world
        .run::<SetCache>(request(inner, bytes(MIB)))
        .await
        .unwrap();
    world.store(inner, "kept", 10).await;
    world.shrink(top).await;
    assert_eq!(world.names(top).await, ["outer"]);
    assert_eq!(world.names(below).await, ["inner", "second"]);
    assert_eq!(world.names(inner).await, ["kept"]);
}

#[tokio::test(start_paused = true)]
async fn emptied_directories_go_unless_they_are_needed() {
    let world = World::new().await;
    let top = world.limited("c", LimitKind::Cache, bytes(9 * MIB)).await;
    let target = world.mkdir(top, "target").await;
    world.store(target, "old", 5 * MIB).await;
    world.store(ROOT, "new", 5 * MIB).await;
    let moved = world.rename((ROOT, "new"), (target, "new"), RenameMode::Replace);
    moved.await.unwrap();
    assert_eq!(world.names(target).await, ["new"]);

    world.mkdir(top, "never-filled").await;
    let quota = world.mkdir(top, "quota").await;
    world
        .run::<SetQuota>(request(quota, bytes(MIB)))
        .await
        .unwrap();
    let values = world.mkdir(top, "values").await;
    let stock = CreateUnnamedRequest {
        parent: values,
        mode: 0o644,
        umask: 0,
        session: world.session(),
        count: 1,
    };
    world.run::<CreateUnnamed>(stock).await.unwrap();
    let deep = world.mkdir(world.mkdir(target, "a").await, "b").await;
    for directory in [quota, values, deep] {
        world.store(directory, "file", 10).await;
    }
    world.shrink(top).await;
    assert_eq!(world.names(top).await, ["never-filled", "quota", "values"]);
    assert_eq!(world.shown(top).await.used.bytes, 0);
}

#[tokio::test(start_paused = true)]
async fn a_file_can_be_linked_out_of_a_cache_but_not_into_one() {
    let world = World::new().await;
    let quota = world.limited("q", LimitKind::Quota, bytes(9 * MIB)).await;
    let top = world.mkdir(quota, "cache").await;
    world
        .run::<SetCache>(request(top, bytes(9 * MIB)))
        .await
        .unwrap();
    let used =
        async || [world.shown(top).await, world.shown(quota).await].map(|it| it.used.bytes / MIB);
    for name in ["evicted", "moved", "removed"] {
        let file = world.store(top, name, MIB).await;
        let refused = Err(StatusCode::NotPermitted);
        assert_eq!(world.link(file, top, "second").await, refused);
        world.link(file, quota, name).await.unwrap();
        world.link(file, ROOT, name).await.unwrap();
    }
    let mode = RenameMode::Replace;
    let back = world.rename((quota, "moved"), (top, "second"), mode).await;
    assert_eq!(back, Err(StatusCode::OtherTree));
    world
        .rename((ROOT, "evicted"), (ROOT, "other"), mode)
        .await
        .unwrap();
    world
        .rename((top, "evicted"), (top, "renamed"), mode)
        .await
        .unwrap();
    world.unlink(ROOT, "removed").await.unwrap();
    assert_eq!(used().await, [3, 3]);
    world
        .rename((top, "moved"), (quota, "left"), mode)
        .await
        .unwrap();
    world.unlink(top, "removed").await.unwrap();
    assert_eq!(used().await, [1, 3]);
    world.shrink(top).await;
    assert_eq!(used().await, [0, 3]);
    assert!(world.names(top).await.is_empty());
    let names = world.names(quota).await;
    assert_eq!(names, ["cache", "evicted", "left", "moved", "removed"]);
    assert_eq!(world.names(ROOT).await, ["moved", "other", "q"]);
}

#[tokio::test(start_paused = true)]
async fn a_file_that_had_two_names_before_its_cache_was_made_loses_both() {
    let world = World::new().await;
    let top = world.mkdir(ROOT, "c").await;
    let file = world.store(top, "a", MIB).await;
    world.link(file, top, "b").await.unwrap();
    world
        .run::<SetCache>(request(top, bytes(9 * MIB)))
        .await
        .unwrap();
    world
        .recount(&Identity::root(), LimitKind::Cache, top)
        .await;
    assert_eq!(world.shown(top).await.used.bytes, MIB);
    world.shrink(top).await;
    assert!(world.names(top).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_file_that_cannot_fit_pushes_out_nothing_and_goes_itself() {
    let world = World::new().await;
    let top = world.limited("c", LimitKind::Cache, bytes(9 * MIB)).await;
    world.store(top, "old", 6 * MIB).await;
    let large = world.file(top, "large").await;
    let (session, _) = world.open(large.id).await.unwrap();
    for length in 1..=10 {
        let request = SyncRequest {
            inode: large.id,
            session: Some(session),
            length: Some(report(length * MIB, &large)),
            durable: false,
            edits: Vec::new(),
        };
        world.run::<Sync>(request).await.unwrap();
        world.trim().await;
    }
    world.close(large.id, session, None).await.unwrap();
    assert_eq!(world.names(top).await, ["large", "old"]);
    world.trim().await;
    assert_eq!(world.names(top).await, ["old"]);
    let (below, _) = world.unpack(top, "whole", 10).await;
    world.store(below, "large", 10 * MIB).await;
    world.trim().await;
    assert_eq!(world.names(top).await, ["old"]);
    check(&*world.kv).await;
}

/// Checks protocol N10.
#[tokio::test(start_paused = true)]
async fn what_is_immutable_or_append_only_stays_and_so_do_the_names_in_such_a_directory() {
    for flags in [InodeFlags::IMMUTABLE, InodeFlags::APPEND_ONLY] {
        let world = World::new().await;
        let top = world.limited("c", LimitKind::Cache, bytes(MIB)).await;
        let file = world.store(top, "file", 10).await;
        let directory = world.mkdir(top, "directory").await;
        world.store(directory, "kept", 10).await;
        let (_, inside) = world.unpack(top, "whole", 10).await;
        world.store(top, "other", 10).await;
        for inode in [file, directory, inside] {
            let change = AttrChange {
                flags: Some(flags),
                ..AttrChange::default()
            };
            world.run::<SetAttr>(set_attr(inode, change)).await.unwrap();
        }
        world.shrink(top).await;
        assert_eq!(world.names(top).await, ["directory", "file", "whole"]);
        assert_eq!(world.names(directory).await, ["kept"]);
        world.assert_whole(top, "whole").await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_directory_that_was_emptied_while_it_was_filled_cannot_be_renamed() {
    let world = World::new().await;
    let top = world.limited("c", LimitKind::Cache, bytes(8 * MIB)).await;
    for name in ["soon", "late"] {
        let below = world.mkdir(world.mkdir(top, name).await, "below").await;
        world.store(below, "first", MIB).await;
    }
    world.shrink(top).await;
    assert!(world.names(top).await.is_empty());
    let make_and_rename = async |parent, name| {
        world.mkdir(parent, name).await;
        let renamed = world.rename((parent, name), (top, "model"), RenameMode::Replace);
        renamed.await
    };
    let refused = Err(StatusCode::DataLost);
    assert_eq!(make_and_rename(top, "soon").await, refused);
    let soon = world.lookup(top, "soon").await.unwrap().id;
    assert_eq!(make_and_rename(soon, "below").await, refused);
    assert_eq!(make_and_rename(soon, "other").await, Ok(()));
    // The program starts again.
    world.run::<Rmdir>(named(soon, "below")).await.unwrap();
    assert_eq!(make_and_rename(soon, "below").await, Ok(()));
    assert_eq!(scan(&*world.kv, b"LEMP").await.len(), 2);
    tokio::time::advance(Duration::from_hours(25)).await;
    world.trim().await;
    assert_eq!(scan(&*world.kv, b"LEMP").await.len(), 0);
    assert_eq!(make_and_rename(top, "late").await, Ok(()));
    check(&*world.kv).await;
}

#[tokio::test(start_paused = true)]
async fn a_directory_that_went_with_a_renamed_one_while_it_was_filled_cannot_be_renamed() {
    let world = World::new().await;
    let top = world.limited("c", LimitKind::Cache, bytes(8 * MIB)).await;
    let (below, _) = world.unpack(top, "package", MIB).await;
    let filled = world.mkdir(below, "filled").await;
    world.store(filled, "first", MIB).await;
    world.shrink(top).await;
    assert!(world.names(top).await.is_empty());
    // Another program makes and removes a directory of the path.
    world.mkdir(top, "package").await;
    world.run::<Rmdir>(named(top, "package")).await.unwrap();
    let below = world
        .mkdir(world.mkdir(top, "package").await, "below")
        .await;
    for expected in [Err(StatusCode::DataLost), Ok(())] {
        world.mkdir(below, "filled").await;
        let renamed = world.rename((below, "filled"), (below, "done"), RenameMode::Replace);
        assert_eq!(renamed.await, expected);
        let left = if expected.is_ok() { "done" } else { "filled" };
        world.run::<Rmdir>(named(below, left)).await.unwrap();
    }
    check(&*world.kv).await;
}

#[tokio::test(start_paused = true)]
async fn the_paths_in_a_renamed_directory_that_has_stayed_can_be_used_again() {
    let world = World::new().await;
    let top = world.limited("c", LimitKind::Cache, bytes(8 * MIB)).await;
    world.unpack(top, "package", MIB).await;
    let package = world.lookup(top, "package").await.unwrap().id;
    // The check comes to this name last.
    let kept = world.store(package, "kept", 10).await;
    let change = AttrChange {
        flags: Some(InodeFlags::IMMUTABLE),
        ..AttrChange::default()
    };
    world.run::<SetAttr>(set_attr(kept, change)).await.unwrap();
    world.shrink(top).await;
    assert_eq!(scan(&*world.kv, b"LEMP").await.len(), 2);
    world.run::<Rmdir>(named(package, "empty")).await.unwrap();
    world.mkdir(package, "empty").await;
    let renamed = world.rename((package, "empty"), (package, "done"), RenameMode::Replace);
    assert_eq!(renamed.await, Ok(()));
    check(&*world.kv).await;
}
