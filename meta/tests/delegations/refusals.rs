//! Units that are not delegated, and entries that no mount may send. Such an entry only ends its
//! own epoch (protocol DG2, DG6).

use std::sync::Arc;

use meta::MetaError;
use types::{
    grant::{Account, Grant, Tree},
    id::InodeId,
    lease::{NEIGHBOURS, Unit},
    limit::LimitKind,
    rpc::meta::{
        AttrChange, DeferredChange, EDITS_MAX, FileStep, LOG_BATCH_MAX, LogEntry, Lookup, NewFile,
        RenameMode,
    },
    status::StatusCode,
    user::Identity,
};

use super::mount::{
    Mount, chmod, create_entry, edit, entry, entry_of, link, mkdir, name_of, new_file, one_server,
    written,
};
use crate::{
    check::check,
    limits::{MIB, bytes},
    support::{CHUNK_SIZE, ROOT, named, rename, unlink, user},
};

const NOT_HELD: &str = "does not have the delegation";
const NOT_RESERVED: &str = "is not reserved";
const NOT_DEFERRABLE: &str = "may not defer";

/// The inodes that an epoch has made in its directory, and its next id.
#[derive(Clone, Copy)]
struct Made {
    file: InodeId,
    second: InodeId,
    inner: InodeId,
    fresh: InodeId,
}

/// Checks each entry in an epoch of its own, which gets `grant` after its first changes.
async fn expect_refused<'a>(
    mount: &mut Mount<'_>,
    top: InodeId,
    grant: Option<Grant>,
    entries: impl Fn(Made) -> Vec<(LogEntry, &'a str)>,
) {
    let mut index = 0;
    loop {
        mount.grant = None;
        let [file, second, inner, fresh] = mount.begin(top).await;
        let first = vec![
            create_entry(top, file),
            create_entry(top, second),
            entry(inner, mkdir(top, inner)),
        ];
        mount.commit(first).await;
        let made = Made {
            file,
            second,
            inner,
            fresh,
        };
        let Some((entry, text)) = entries(made).into_iter().nth(index) else {
            return check(&*mount.world.kv).await;
        };
        mount.grant = grant.clone().map(Arc::new);
        mount.refuses(entry, text).await;
        index += 1;
    }
}

fn read_only() -> Grant {
    Grant {
        read_only: true,
        ..Grant::default()
    }
}

fn limited_to(top: InodeId) -> Grant {
    let path = String::new();
    Grant {
        tree: Some(Tree { top, path }),
        ..Grant::default()
    }
}

#[tokio::test(start_paused = true)]
async fn a_change_needs_its_units_and_a_reserved_id() {
    let (world, top) = one_server().await;
    let other = world.mkdir(ROOT, "other").await;
    let old = world.file(top, "old").await.id;
    let mut mount = Mount::new(&world, 1).await;
    let entries = |Made { file, fresh, .. }| {
        let away = rename((top, &name_of(file)), (other, "a"), RenameMode::NoReplace);
        let removal = DeferredChange::Unlink(unlink(top, "old"));
        vec![
            (create_entry(other, fresh), NOT_HELD),
            (entry(fresh, mkdir(ROOT, fresh)), NOT_HELD),
            (entry(file, DeferredChange::Rename(away)), NOT_HELD),
            (entry(old, removal), NOT_HELD),
            (entry(old, link(old, top, "link")), NOT_HELD),
            (entry(old, DeferredChange::Edit(chmod(0o666))), NOT_HELD),
            (entry(other, DeferredChange::Edit(chmod(0o777))), NOT_HELD),
            (create_entry(top, InodeId(fresh.0 + NEIGHBOURS)), NOT_HELD),
            (entry(file, mkdir(top, fresh)), NOT_RESERVED),
        ]
    };
    expect_refused(&mut mount, top, None, entries).await;
    // The group of an existing file has no ids for the mount.
    assert!(mount.acquires(Unit::of_file(old), old).await);
    let taken = create_entry(top, InodeId(old.0 + 1));
    mount.refuses(taken, NOT_RESERVED).await;
}

#[tokio::test(start_paused = true)]
async fn a_change_of_a_name_concerns_only_the_inode_that_it_names() {
    let (world, top) = one_server().await;
    let mut mount = Mount::new(&world, 1).await;
    let entries = |made: Made| {
        let moved = |id, to: &str, mode| {
            DeferredChange::Rename(rename((top, &name_of(id)), (top, to), mode))
        };
        let (file, second, inner) = (made.file, made.second, made.inner);
        let refused = [
            entry(file, DeferredChange::Unlink(unlink(top, &name_of(second)))),
            entry(top, DeferredChange::Rmdir(named(top, &name_of(inner)))),
            entry(file, link(second, top, "link")),
            entry(file, moved(second, "moved", RenameMode::NoReplace)),
            entry(inner, moved(inner, "moved", RenameMode::NoReplace)),
            entry(file, moved(file, &name_of(second), RenameMode::Replace)),
        ];
        Vec::from(refused.map(|it| (it, NOT_DEFERRABLE)))
    };
    expect_refused(&mut mount, top, None, entries).await;
}

#[tokio::test(start_paused = true)]
async fn a_new_file_is_small_and_has_no_set_id_bits() {
    let (world, top) = one_server().await;
    let mut mount = Mount::new(&world, 1).await;
    let entries = |Made { file, fresh, .. }| {
        let create = |mode, steps| {
            let new = NewFile {
                mode,
                steps,
                ..new_file(top, fresh)
            };
            entry(fresh, DeferredChange::Create(new))
        };
        let truncate = edit(AttrChange {
            length: Some(1),
            ..AttrChange::default()
        });
        let refused = [
            create(0o4755, Vec::new()),
            create(0o2755, Vec::new()),
            create(0o755, vec![FileStep::Edit(chmod(0o4755))]),
            create(0o644, vec![written(u64::from(CHUNK_SIZE) + 1)]),
            create(0o644, vec![written(1); EDITS_MAX + 1]),
            entry(file, DeferredChange::Edit(chmod(0o4755))),
            entry(file, DeferredChange::Edit(truncate)),
        ];
        Vec::from(refused.map(|it| (it, NOT_DEFERRABLE)))
    };
    expect_refused(&mut mount, top, None, entries).await;
}

#[tokio::test(start_paused = true)]
async fn a_change_needs_the_rights_of_its_user_and_of_the_grant() {
    let (world, top) = one_server().await;
    let other = world.mkdir(ROOT, "other").await;
    let mut mount = Mount::new(&world, 1).await;
    let denied = MetaError::AccessDenied { inode: top }.to_string();
    let (stale, refused) = (MetaError::Stale { inode: top }, MetaError::ReadOnly);
    // The usual grant replaces root.
    for (grant, who, text) in [
        (None, user(5), denied.clone()),
        (Some(Grant::default()), Identity::root(), denied),
        (
            Some(Grant::default()),
            Identity::of_client(),
            "grant".to_owned(),
        ),
        (Some(read_only()), Identity::root(), refused.to_string()),
        (Some(limited_to(other)), Identity::root(), stale.to_string()),
    ] {
        let entries = |Made { file, fresh, .. }| {
            let by_user = |inode, change| entry_of(who.clone(), inode, change);
            let create = DeferredChange::Create(new_file(top, fresh));
            let removal = DeferredChange::Unlink(unlink(top, &name_of(file)));
            vec![
                (by_user(fresh, create), text.as_str()),
                (by_user(fresh, mkdir(top, fresh)), text.as_str()),
                (by_user(file, removal), text.as_str()),
                (by_user(top, DeferredChange::Edit(chmod(0o777))), ""),
                (by_user(file, DeferredChange::Edit(chmod(0o666))), ""),
            ]
        };
        expect_refused(&mut mount, top, grant, entries).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_file_belongs_to_a_user_of_the_grant() {
    let (world, _) = one_server().await;
    let top = world.mkdir_as(&Identity::root(), ROOT, "all", 0o777).await;
    let mut mount = Mount::new(&world, 1).await;
    mount.grant = Some(Arc::new(Grant::default()));
    let [file] = mount.begin(top).await;
    mount.commit(vec![create_entry(top, file)]).await;
    let found = mount.run::<Lookup>(named(top, &name_of(file))).await;
    assert_eq!(found.map(|it| it.uid), Ok(Account::ANONYMOUS.uid));
    let chown = edit(AttrChange {
        uid: Some(0),
        ..AttrChange::default()
    });
    let chown = entry(file, DeferredChange::Edit(chown));
    mount.refuses(chown, NOT_DEFERRABLE).await;
}

#[tokio::test(start_paused = true)]
async fn the_root_a_cache_and_the_units_of_another_mount_are_not_delegated() {
    let (world, top) = one_server().await;
    let cache = world.limited("cache", LimitKind::Cache, bytes(MIB)).await;
    let (inner, free) = (world.mkdir(cache, "a").await, world.mkdir(ROOT, "a").await);
    let mut holder = Mount::new(&world, 1).await;
    let [file] = holder.begin(top).await;
    holder.commit(vec![create_entry(top, file)]).await;
    let mut mount = Mount::new(&world, 2).await;
    for id in [ROOT, cache, inner, top, file, InodeId(file.0 + 1)] {
        assert!(!mount.acquires(Unit::Directory(id), id).await, "{id}");
    }
    assert!(!mount.acquires(Unit::of_file(file), file).await);
    assert!(!mount.acquires(Unit::Directory(ROOT), free).await);
    // Neither entry has an effect on a directory of another mount.
    let unit = Unit::Directory(top);
    let entries = vec![LogEntry::Reserve(top), LogEntry::Return(unit)];
    assert!(mount.commit(entries).await.reserved.is_empty());
    assert!(!mount.acquires(unit, top).await);
    holder.commit(vec![LogEntry::Return(unit)]).await;
    holder.leave().await;
    assert!(mount.acquires(unit, top).await);
}

#[tokio::test(start_paused = true)]
async fn a_directory_that_the_client_may_not_write_is_not_delegated() {
    let (world, top) = one_server().await;
    let all = world.mkdir_as(&Identity::root(), ROOT, "all", 0o777).await;
    let mut mount = Mount::new(&world, 1).await;
    for (grant, directory, is_granted) in [
        (Grant::default(), top, false),
        (read_only(), all, false),
        (limited_to(top), all, false),
        (Grant::default(), all, true),
    ] {
        mount.grant = Some(Arc::new(grant));
        let unit = Unit::Directory(directory);
        assert_eq!(mount.acquires(unit, directory).await, is_granted);
    }
}

#[tokio::test(start_paused = true)]
async fn a_mount_gets_nothing_until_it_knows_its_new_grant() {
    let (world, _) = one_server().await;
    let all = world.mkdir_as(&Identity::root(), ROOT, "all", 0o777).await;
    let mut mount = Mount::new(&world, 1).await;
    mount.grant = Some(Arc::new(Grant::default()));
    for outdated_grant in [Some(limited_to(all)), None] {
        let is_outdated = outdated_grant.is_some();
        mount.outdated_grant = outdated_grant;
        let entries = vec![LogEntry::Acquire(Unit::Directory(all), all)];
        let reply = mount.commit(entries).await;
        assert_eq!(reply.must_pause, is_outdated);
        assert_eq!(reply.acquired.is_empty(), is_outdated);
    }
}

#[tokio::test(start_paused = true)]
async fn no_epoch_begins_during_an_upgrade() {
    let (world, top) = one_server().await;
    let mut mount = Mount::without_term(&world, 1);
    let asked = LogEntry::Acquire(Unit::Directory(top), top);
    mount.refuses(asked, "upgrade").await;
}

#[tokio::test(start_paused = true)]
async fn a_batch_with_wrong_numbers_or_too_many_entries_commits_nothing() {
    let (world, top) = one_server().await;
    let mut mount = Mount::new(&world, 1).await;
    let [file] = mount.begin(top).await;
    let (epoch, next, create) = (mount.epoch, mount.next, create_entry(top, file));
    for (epoch, first, entries) in [
        (0, 0, vec![create.clone()]),
        (next + 1, next, vec![create.clone()]),
        (epoch, u64::MAX, vec![create.clone(); 2]),
        (epoch, next, vec![create.clone(); LOG_BATCH_MAX + 1]),
        (epoch, next, vec![LogEntry::Reserve(top); 17]),
    ] {
        mount.epoch = epoch;
        let sent = mount.send_at(first, entries).await;
        assert_eq!(sent, Err(StatusCode::InvalidArgument));
    }
    // A new epoch begins only with its first entry.
    mount.epoch = next;
    let reply = mount.send_at(next + 1, vec![create.clone()]).await.unwrap();
    assert!(reply.ended.is_some() && reply.committed == 0);
    mount.epoch = epoch;
    mount.next += 1;
    mount.refuses(create, "lack earlier entries").await;
}
