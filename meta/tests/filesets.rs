//! Filesets, snapshots, clones and the trash (protocol VO, SN, CL and TS).

mod batches;
mod clones;
mod combinations;
mod mistakes;
mod model;
mod plain;
mod planted;
mod quotas;
mod real;
mod restores;
mod returns;
mod sparse;
mod views;
mod walks;

use std::{path::Path, time::Duration};

use client::{CloneOptions, TrashOptions};
use common::env::Mistake;
use types::{
    fileset::Schedule,
    rpc::meta::{Difference, FilesetChange, Mkdir, MkdirRequest, Rmdir},
    status::StatusCode,
};

use self::real::{DELAY, Real};
use crate::{
    check::scan,
    support::{ROOT, create, named, user},
};

const LAB: &str = "/lab";

/// With the file /lab/file, all of user 7.
async fn lab() -> Real {
    lab_with(None).await
}

async fn lab_with(mistake: Option<Mistake>) -> Real {
    let real = Real::new(mistake).await;
    let top = real.world.mkdir_as(&real.who, ROOT, "lab", 0o777).await;
    let change = types::rpc::meta::AttrChange {
        uid: Some(7),
        ..Default::default()
    };
    for inode in [top, real.world.file(top, "file").await.id] {
        real.world
            .set_attr(&real.who, crate::support::set_attr(inode, change.clone()))
            .await
            .unwrap();
    }
    write(&real, 0, 10).await;
    real
}

fn since(since_ns: u64) -> TrashOptions {
    TrashOptions {
        since_ns: Some(since_ns),
        with_temporary: false,
    }
}

async fn write(real: &Real, index: u32, length: u32) {
    let (session, file, end) = real.write("/lab/file", index, length).await;
    real.close(session, &file, end).await;
}

#[tokio::test(start_paused = true)]
async fn nothing_in_a_snapshot_can_be_changed() {
    let real = lab().await;
    real.filesets()
        .create_snapshot(Path::new(LAB), b"one")
        .await
        .unwrap();
    // The name was never looked up.
    let unused = real.find("/lab/.snapshots/one").await.unwrap().id;
    assert_eq!(
        real.world.unlink(unused, "file").await,
        Err(StatusCode::ReadOnly)
    );
    let (top, file) = (
        real.find("/lab/.snapshots/one").await.unwrap().id,
        real.find("/lab/.snapshots/one/file").await.unwrap().id,
    );
    let (world, lab, mode) = (
        &real.world,
        real.find(LAB).await.unwrap().id,
        types::rpc::meta::RenameMode::Replace,
    );
    let refusals = [
        world.open(file).await.err(),
        world.truncate(file, 0).await.err(),
        world.unlink(top, "file").await.err(),
        world.create(create(top, "new")).await.err(),
        world.rename((lab, "file"), (top, "file"), mode).await.err(),
    ];
    assert_eq!(refusals, [Some(StatusCode::ReadOnly); 5]);
    // `mv` then makes a copy.
    assert_eq!(
        world.rename((top, "file"), (lab, "other"), mode).await,
        Err(StatusCode::OtherTree)
    );
    assert_eq!(world.names(lab).await, ["file"]);
}

/// Checks protocol SN8.
#[tokio::test(start_paused = true)]
async fn a_removed_snapshot_is_stale_before_the_collector_has_emptied_it() {
    let (real, top) = (lab().await, Path::new(LAB));
    real.filesets().create_snapshot(top, b"one").await.unwrap();
    let shown = real.find("/lab/.snapshots/one").await.unwrap().id;
    real.filesets().remove_snapshot(top, b"one").await.unwrap();
    assert_eq!(real.world.list(shown).await, Err(StatusCode::Stale));
    assert_eq!(
        real.world.lookup(shown, "file").await,
        Err(StatusCode::Stale)
    );
}

/// Checks protocol SN8, CL5, TS1.
#[tokio::test(start_paused = true)]
async fn owners_take_snapshots_and_cannot_remove_those_of_root() {
    let (root, top) = (lab().await, Path::new(LAB));
    let [owner, other] = [7, 8].map(|uid| {
        Real {
            who: user(uid),
            ..root.clone()
        }
        .filesets()
    });
    let code = |result: Result<(), types::status::Status>| result.map_err(|it| it.code);
    let refused = Err(StatusCode::NotPermitted);
    assert_eq!(
        code(other.create_snapshot(top, b"x").await.map(drop)),
        refused
    );
    root.filesets().create_snapshot(top, b"root").await.unwrap();
    let (parent, name) = (
        root.find("/lab/.snapshots").await.unwrap().id,
        b"own".to_vec(),
    );
    let mkdir = MkdirRequest {
        parent,
        name,
        mode: 0o755,
        umask: 0,
    };
    assert_eq!(
        root.world.run_as::<Mkdir>(&user(7), mkdir).await.map(drop),
        refused
    );
    owner.create_snapshot(top, b"own").await.unwrap();
    assert_eq!(code(owner.remove_snapshot(top, b"root").await), refused);
    assert_eq!(code(other.remove_snapshot(top, b"own").await), refused);
    assert_eq!(
        code(
            other
                .clone(top, Path::new("/lab/copy"), CloneOptions::default(), drop)
                .await
        ),
        refused
    );
    assert_eq!(
        code(
            owner
                .set(
                    top,
                    FilesetChange {
                        trash_seconds: Some(1),
                        schedule: None
                    }
                )
                .await
                .map(drop)
        ),
        refused
    );
    assert_eq!(
        root.world
            .run::<Rmdir>(named(parent, "own"))
            .await
            .map(drop),
        refused
    );
    owner.remove_snapshot(top, b"own").await.unwrap();
    assert_eq!(code(owner.remove(top).await), Err(StatusCode::NotEmpty));
}

/// Checks protocol SN9.
#[tokio::test(start_paused = true)]
async fn a_schedule_keeps_its_number_of_snapshots_and_removes_no_others() {
    let (real, top) = (lab().await, Path::new(LAB));
    let (filesets, schedule) = (
        real.filesets(),
        Some(Schedule {
            hourly: 3,
            daily: 0,
            weekly: 0,
        }),
    );
    filesets.create_snapshot(top, b"by-hand").await.unwrap();
    filesets
        .set(
            top,
            FilesetChange {
                schedule,
                trash_seconds: None,
            },
        )
        .await
        .unwrap();
    for _ in 0..6 * 6 {
        real.wait(Duration::from_secs(600)).await;
    }
    let count = async || filesets.snapshots(top).await.unwrap().len();
    let warnings = async || filesets.get(top).await.unwrap().unwrap().warnings;
    assert_eq!((count().await, warnings().await), (4, vec![]));
    // An outage costs no snapshots.
    real.wait(Duration::from_secs(100 * 3600)).await;
    assert_eq!(count().await, 4);
}

/// Checks protocol SN8, SN9.
#[tokio::test(start_paused = true)]
async fn a_user_neither_prevents_nor_removes_the_snapshots_of_root() {
    let (root, top) = (lab().await, Path::new(LAB));
    let owner = Real {
        who: user(7),
        ..root.clone()
    }
    .filesets();
    let hourly = |hourly| FilesetChange {
        schedule: Some(Schedule {
            hourly,
            ..Schedule::default()
        }),
        trash_seconds: None,
    };
    for (who, count) in [
        (&root.filesets(), 5),
        (&root.filesets(), 0),
        (&owner, 1),
        (&owner, 0),
    ] {
        who.set(top, hourly(count)).await.unwrap();
        root.wait(Duration::from_secs(3600)).await;
    }
    let all = owner.snapshots(top).await.unwrap();
    assert_eq!(Vec::from_iter(all.iter().map(|it| it.creator)), [0, 7]);
    for number in 1..=1024 {
        let taken = owner
            .create_snapshot(top, number.to_string().as_bytes())
            .await;
        assert_eq!(taken.is_ok(), number < 1024);
    }
    root.filesets().create_snapshot(top, b"root").await.unwrap();
}

/// Checks protocol SN11.
#[tokio::test(start_paused = true)]
async fn a_comparison_names_what_has_changed() {
    let (real, top) = (lab().await, Path::new(LAB));
    let (filesets, lab) = (real.filesets(), real.find(LAB).await.unwrap().id);
    for name in ["gone", "same"] {
        real.world.file(lab, name).await;
    }
    filesets.create_snapshot(top, b"one").await.unwrap();
    real.wait(DELAY).await;
    write(&real, 1, 5).await;
    real.world.unlink(lab, "gone").await.unwrap();
    real.world
        .file(real.world.mkdir(lab, "new").await, "inside")
        .await;
    filesets.create_snapshot(top, b"two").await.unwrap();
    for to in [None, Some(&b"two"[..])] {
        let mut found = Vec::new();
        filesets
            .diff(top, b"one", to, |path, difference, _| {
                found.push((path.display().to_string(), difference))
            })
            .await
            .unwrap();
        let expected = [
            (".", Difference::Changed),
            ("file", Difference::Changed),
            ("gone", Difference::Removed),
            ("new", Difference::Added),
            ("new/inside", Difference::Added),
        ];
        assert_eq!(found, expected.map(|(path, it)| (path.to_owned(), it)));
    }
}

/// Checks protocol RW1, RW2, SN10.
#[tokio::test(start_paused = true)]
async fn layers_are_merged_and_free_their_space_when_their_snapshots_are_gone() {
    let (real, top) = (lab().await, Path::new(LAB));
    let (filesets, layers) = (real.filesets(), async || {
        real.find("/lab/file").await.unwrap().stack().frozen.len()
    });
    for number in 0..30_u8 {
        write(&real, 0, 1000 + u32::from(number)).await;
        filesets
            .create_snapshot(top, &[b'A' + number])
            .await
            .unwrap();
        real.wait(Duration::from_secs(2)).await;
    }
    assert!(layers().await <= 9, "{}", layers().await);
    for _ in 0..3 {
        real.wait(DELAY).await;
    }
    assert!(filesets.get(top).await.unwrap().unwrap().snapshot_bytes >= 29_000);
    for number in 0..30 {
        filesets
            .remove_snapshot(top, &[b'A' + number])
            .await
            .unwrap();
    }
    for _ in 0..8 {
        real.wait(DELAY).await;
    }
    assert_eq!(
        (
            real.read("/lab/file").await[""].1.chunks[&0],
            real.world.chunks.count()
        ),
        (1029, 1)
    );
}

/// Checks protocol CL1.
#[tokio::test(start_paused = true)]
async fn ten_thousand_unused_lazy_clones_take_less_than_ten_megabytes() {
    let (real, count) = (lab().await, 200);
    let bytes = async || {
        scan(&*real.world.kv, b"")
            .await
            .iter()
            .map(|(key, value)| key.len() + value.len())
            .sum::<usize>()
    };
    let (filesets, before) = (real.filesets(), bytes().await);
    for number in 0..count {
        filesets
            .clone(
                Path::new(LAB),
                Path::new(&format!("/{number}")),
                clones::LAZY,
                drop,
            )
            .await
            .unwrap();
    }
    let each = (bytes().await - before) / count;
    assert!(each < 1000, "{each} bytes for each");
}

/// Checks protocol TS2.
#[tokio::test(start_paused = true)]
async fn the_trash_counts_what_is_written_to_a_removed_file() {
    let (real, top) = (lab().await, Path::new(LAB));
    let filesets = real.filesets();
    filesets
        .set(
            top,
            FilesetChange {
                trash_seconds: Some(3600),
                schedule: None,
            },
        )
        .await
        .unwrap();
    real.wait(DELAY).await;
    let (session, file, end) = real.write("/lab/file", 0, 5000).await;
    real.world
        .unlink(real.find(LAB).await.unwrap().id, "file")
        .await
        .unwrap();
    real.wait(DELAY).await;
    real.world
        .close_removed(file.id, session, Some(crate::support::report(end, &file)))
        .await;
    assert_eq!(filesets.get(top).await.unwrap().unwrap().trash_bytes, 5000);
}

/// Protocol TS4. After `rm -rf` of a directory above, no path led to the trash any more.
#[tokio::test(start_paused = true)]
async fn the_top_of_a_trash_is_removed_only_into_an_outer_one() {
    let (real, top) = (lab().await, Path::new(LAB));
    let change = FilesetChange {
        trash_seconds: Some(3600),
        schedule: None,
    };
    real.filesets().set(top, change).await.unwrap();
    real.wait(DELAY).await;
    real.world
        .unlink(real.find(LAB).await.unwrap().id, "file")
        .await
        .unwrap();
    let remove = async || real.world.run::<Rmdir>(named(ROOT, "lab")).await.map(drop);
    assert_eq!(remove().await, Err(StatusCode::NotEmpty));
    let shorter = FilesetChange {
        trash_seconds: Some(60),
        ..change
    };
    real.filesets().set(Path::new("/"), shorter).await.unwrap();
    assert_eq!(remove().await, Err(StatusCode::NotEmpty));
    real.filesets().set(Path::new("/"), change).await.unwrap();
    assert_eq!(remove().await, Ok(()));
    assert_eq!(
        real.filesets()
            .restore_trash(top, TrashOptions::default(), drop)
            .await
            .unwrap()
            .restored,
        2
    );
}

/// Checks protocol TS3.
#[tokio::test(start_paused = true)]
async fn each_restore_of_a_name_brings_back_an_earlier_removal() {
    let real = lab().await;
    let (lab, change) = (
        real.find(LAB).await.unwrap().id,
        FilesetChange {
            trash_seconds: Some(3600),
            schedule: None,
        },
    );
    real.filesets().set(Path::new(LAB), change).await.unwrap();
    let mut removed = Vec::new();
    for _ in 0..3 {
        removed.push(real.world.file(lab, "out").await.id);
        real.world.unlink(lab, "out").await.unwrap();
        real.wait(DELAY).await;
    }
    for inode in removed.into_iter().rev() {
        real.filesets()
            .restore_trash(Path::new("/lab/out"), TrashOptions::default(), drop)
            .await
            .unwrap();
        assert_eq!(real.find("/lab/out").await.unwrap().id, inode);
        real.world
            .rename(
                (lab, "out"),
                (lab, &inode.to_string()),
                types::rpc::meta::RenameMode::Replace,
            )
            .await
            .unwrap();
    }
}

/// Checks protocol CL5.
#[tokio::test(start_paused = true)]
async fn the_clone_of_a_file_gets_the_group_of_a_setgid_directory() {
    let real = lab().await;
    let change = types::rpc::meta::AttrChange {
        gid: Some(40),
        mode: Some(0o2777),
        ..Default::default()
    };
    real.world
        .set_attr(
            &real.who,
            crate::support::set_attr(real.find(LAB).await.unwrap().id, change),
        )
        .await
        .unwrap();
    let other = Real {
        who: user(8),
        ..real.clone()
    }
    .filesets();
    other
        .clone(
            Path::new("/lab/file"),
            Path::new("/lab/copy"),
            CloneOptions::default(),
            drop,
        )
        .await
        .unwrap();
    let copy = real.find("/lab/copy").await.unwrap();
    assert_eq!((copy.uid, copy.gid), (8, 40));
}
