//! Batches of write-back logs, and the units and ids that they get (protocol DG1 to DG19).

pub(crate) mod mount;
mod recalls;
mod refusals;

use std::time::Duration;

use meta::{
    background::orphans::OrphanRemover,
    store::server::delegation::{Epoch, EpochState, Holder, Holding, Holdings},
};
use types::{
    codec,
    id::{ClientId, InodeId},
    inode::InodeData,
    lease::Unit,
    limit::LimitKind,
    rpc::meta::{
        DeferredChange, FileStep, Link, LinkRequest, LogEntry, NewFile, Open, OpenRequest,
        RefusedData, RefusedDataRequest, RenameMode, ReservedIds, SymlinkRequest, UnitQuotas,
    },
    status::StatusCode,
};

use self::mount::{
    AT_NS, Mount, chmod, create_entry, entry, link, mkdir, name_of, new_file, one_server, records,
    written,
};
use crate::{
    check::check,
    limits::{MIB, bytes},
    support::{ROOT, World, named, rename, unlink},
};

#[test]
fn the_stored_records_keep_their_bytes() {
    let epoch = Epoch {
        id: 2,
        committed: 300,
        state: EpochState::Expired,
        unit_count: 3,
        reserved: vec![(4, 5)],
        has_exceeded: true,
        heard_ns: 6,
    };
    assert_eq!(
        codec::encode(&epoch),
        [1, 0, 2, 0xac, 2, 1, 3, 1, 4, 5, 1, 6]
    );
    let holdings = Holdings(vec![Holding {
        holder: Holder {
            client: ClientId(7),
            epoch: 2,
        },
        units: [Unit::Directory(InodeId(300)), Unit::Group(1)].into(),
        reserved: Some(ReservedIds {
            group: 1,
            next: 45,
            layouts: Vec::new(),
        }),
    }]);
    let golden = [1, 0, 1, 7, 2, 2, 0, 0xac, 2, 1, 1, 1, 1, 45, 0];
    assert_eq!(codec::encode(&holdings), golden);
}

#[tokio::test(start_paused = true)]
async fn a_batch_commits_its_changes_in_order_with_the_times_that_programs_saw() {
    let (world, top) = one_server().await;
    let mut mount = Mount::new(&world, 1).await;
    let [file, inner, symlink, removed] = mount.begin(top).await;
    let new = NewFile {
        steps: vec![written(100), FileStep::Edit(chmod(0o600))],
        ..new_file(top, file)
    };
    let request = SymlinkRequest {
        parent: inner,
        name: name_of(symlink).into(),
        target: b"target".to_vec(),
    };
    let made = vec![
        entry(file, DeferredChange::Create(new)),
        entry(inner, mkdir(top, inner)),
        entry(symlink, DeferredChange::Symlink(request)),
        entry(removed, mkdir(top, removed)),
    ];
    mount.commit(made).await;
    let moved = rename((top, "link"), (inner, "moved"), RenameMode::NoReplace);
    let changed = vec![
        entry(file, link(file, top, "link")),
        entry(file, DeferredChange::Unlink(unlink(top, &name_of(file)))),
        entry(file, DeferredChange::Rename(moved)),
        entry(
            removed,
            DeferredChange::Rmdir(named(top, &name_of(removed))),
        ),
        entry(inner, DeferredChange::Edit(chmod(0o775))),
    ];
    mount.commit(changed).await;
    let reply = mount.send(vec![LogEntry::End]).await;
    assert!(reply.ended.is_some());

    assert_eq!(world.names(top).await, [name_of(inner)]);
    assert_eq!(world.get(inner).await.unwrap().mode, 0o775);
    let found = world.lookup(inner, "moved").await.unwrap();
    assert_eq!((found.id, found.length(), found.nlink), (file, 100, 1));
    assert_eq!((found.mode, found.times.birth_ns), (0o600, AT_NS));
    let found = world.lookup(inner, &name_of(symlink)).await.unwrap();
    let target = b"target".to_vec();
    assert_eq!(found.data, InodeData::Symlink { target });
    check(&*world.kv).await;
}

#[tokio::test(start_paused = true)]
async fn an_edit_in_a_batch_does_not_look_like_an_edit_of_the_creator() {
    let (world, top) = one_server().await;
    let mut mount = Mount::new(&world, 1).await;
    let [file] = mount.begin(top).await;
    let edit = entry(file, DeferredChange::Edit(chmod(0o666)));
    mount.commit(vec![create_entry(top, file), edit]).await;
    mount.send(vec![LogEntry::End]).await;
    let found = world.get(file).await.unwrap();
    assert_eq!((found.mode, found.rare.attribute_version), (0o666, 1));
}

#[tokio::test(start_paused = true)]
async fn a_batch_can_be_repeated_at_any_server_and_runs_once() {
    let world = World::new().await;
    let top = world.mkdir(ROOT, "top").await;
    let mut mount = Mount::new(&world, 1).await;
    let [removed, kept] = mount.begin(top).await;
    let (first, removal) = (mount.next, unlink(top, &name_of(removed)));
    let entries = [
        create_entry(top, removed),
        LogEntry::Reserve(top),
        entry(removed, DeferredChange::Unlink(removal)),
        create_entry(top, kept),
    ];
    let reply = mount.send_at(first, entries[..3].to_vec()).await.unwrap();
    assert_eq!((reply.committed, reply.reserved.len()), (first + 2, 1));
    let before = records(&world).await;
    for server in world.both_servers() {
        mount.server = Some(server);
        let again = mount.send_at(first, entries[..3].to_vec()).await.unwrap();
        assert_eq!((again.committed, again.ended), (first + 2, None));
        assert_eq!(again.reserved, reply.reserved);
        assert_eq!(records(&world).await, before);
    }
    // The mount has missed the replies, and has appended an entry meanwhile.
    mount.commit(entries.to_vec()).await;
    mount.send(vec![LogEntry::End]).await;
    // Late copies change nothing, neither in the ended epoch nor in the next one.
    let (epoch, before) = (mount.epoch, records(&world).await);
    for _ in 0..2 {
        mount.epoch = epoch;
        let late = mount.send_at(first, entries.to_vec()).await.unwrap();
        assert!(late.ended.is_some() && late.reserved.is_empty());
        assert_eq!(records(&world).await, before);
        assert!(mount.begins_with(Unit::Directory(top), top).await);
    }
    mount.send(vec![LogEntry::End]).await;
    assert_eq!(world.names(top).await, [name_of(kept)]);
    check(&*world.kv).await;
}

#[tokio::test(start_paused = true)]
async fn a_batch_may_exceed_a_quota_but_its_epoch_gets_no_further_ids() {
    let (world, _) = one_server().await;
    let top = world.limited("quota", LimitKind::Quota, bytes(1000)).await;
    let mut mount = Mount::new(&world, 1).await;
    let [small, large] = mount.begin(top).await;
    let file = |id, length| {
        let new = NewFile {
            steps: vec![written(length)],
            ..new_file(top, id)
        };
        entry(id, DeferredChange::Create(new))
    };
    mount.commit(vec![file(small, 10)]).await;
    let reply = mount.commit(vec![file(large, 50_000)]).await;
    let credits = Vec::from_iter(reply.credits.iter().map(|it| (it.0, it.1.bytes)));
    assert_eq!(credits, [(top, 0)]);
    let reply = mount.commit(vec![LogEntry::Reserve(top)]).await;
    assert!(reply.reserved.is_empty());
    mount.send(vec![LogEntry::End]).await;
    assert!(world.shown(top).await.used.bytes >= 50_010);
    check(&*world.kv).await;
}

#[tokio::test(start_paused = true)]
async fn a_grant_names_the_quotas_of_its_directory_with_a_thousandth_of_what_is_free() {
    let (world, _) = one_server().await;
    let limits = bytes(1000 * MIB);
    let top = world.limited("quota", LimitKind::Quota, limits).await;
    let inner = world.mkdir(top, "inner").await;
    let (mut mount, unit) = (Mount::new(&world, 1).await, Unit::Directory(inner));
    let reply = mount.commit(vec![LogEntry::Acquire(unit, inner)]).await;
    let quotas = UnitQuotas {
        tops: vec![top],
        members: [].into(),
    };
    assert_eq!(reply.acquired, [(unit, quotas)]);
    let credits = Vec::from_iter(reply.credits.iter().map(|it| (it.0, it.1.bytes)));
    assert_eq!(credits, [(top, MIB)]);
}

#[tokio::test(start_paused = true)]
async fn the_grant_of_a_group_names_the_files_that_lie_only_in_one_set_of_quotas() {
    let (world, outside) = one_server().await;
    let top = world.limited("one", LimitKind::Quota, bytes(MIB)).await;
    let other = world.limited("other", LimitKind::Quota, bytes(MIB)).await;
    let mut files = Vec::new();
    for (index, parent) in [top, top, top, other, outside].into_iter().enumerate() {
        files.push(world.file(parent, &index.to_string()).await.id);
    }
    for (inode, parent) in [(files[1], top), (files[2], outside)] {
        let link = LinkRequest {
            inode,
            session: None,
            parent,
            name: b"link".to_vec(),
        };
        world.run::<Link>(link).await.unwrap();
    }
    for index in 0..100 {
        files.push(world.file(top, &format!("more-{index}")).await.id);
    }
    let (mut mount, unit) = (Mount::new(&world, 1).await, Unit::of_file(files[0]));
    assert!(files.iter().all(|it| Unit::of_file(*it) == unit));
    let reply = mount.commit(vec![LogEntry::Acquire(unit, files[0])]).await;
    let (_, quotas) = &reply.acquired[0];
    assert_eq!(quotas.tops, [top]);
    let named = Vec::from_iter(files.iter().map(|it| quotas.members.contains(it)));
    assert_eq!(named[..5], [true, true, false, false, false]);
    assert_eq!(named[5..], [true; 100]);
}

#[tokio::test(start_paused = true)]
async fn a_file_whose_data_was_refused_cannot_be_opened_until_the_data_is_stored() {
    let (world, top) = one_server().await;
    let mut mount = Mount::new(&world, 1).await;
    let [inode] = mount.begin(top).await;
    let new = NewFile {
        steps: vec![written(100)],
        is_refused: true,
        ..new_file(top, inode)
    };
    let created = entry(inode, DeferredChange::Create(new));
    mount.commit(vec![created]).await;
    for (is_stored, expected) in [(false, Err(StatusCode::DataLost)), (true, Ok(100))] {
        let request = RefusedDataRequest { inode, is_stored };
        assert_eq!(mount.run::<RefusedData>(request).await, Ok(!is_stored));
        let request = OpenRequest {
            inode,
            read: true,
            session: None,
        };
        let opened = mount.run::<Open>(request).await;
        assert_eq!(opened.map(|it| it.length()), expected);
    }
    check(&*world.kv).await;
}

#[tokio::test(start_paused = true)]
async fn a_reserved_id_is_no_orphan_until_its_epoch_fails() {
    let (world, top) = one_server().await;
    let mut mount = Mount::new(&world, 1).await;
    assert!(mount.begins_with(Unit::Directory(top), top).await);
    let reply = mount.commit(vec![LogEntry::Reserve(top)]).await;
    let reserved = &reply.reserved[0].1;
    let id = reserved.ids().next().unwrap();
    world.chunks.write(id, reserved.layout_of(id).unwrap(), 100);
    world.note_ids().await;
    // The change makes the epoch expire, and revokes the directory but not the ids.
    mount.leave().await;
    world.file(top, "other").await;
    let mut remover = OrphanRemover::new(world.namespace(), Duration::from_secs(1));
    while remover.look().await.unwrap() {}
    world.collect().await;
    assert_eq!(world.chunks.bytes_of(id), 100);
    mount.refuses(create_entry(top, id), "delegation").await;
    world.env.sleep(Duration::from_secs(1)).await;
    world.collect().await;
    assert_eq!(world.chunks.bytes_of(id), 0);
    check(&*world.kv).await;
}
