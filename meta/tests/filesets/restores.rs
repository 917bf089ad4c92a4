//! What restores of snapshots and of the trash must leave alone (protocol HI2, HI3).

use std::{path::Path, time::Duration};

use client::TrashOptions;
use types::{
    rpc::meta::{
        At, AttrChange, FilesetChange, RemoveSmallTree, RestoreAction, RestoreRequest,
        RestoreSnapshot, RestoreStep, TrashRestored, Unlink, UnlinkRequest,
    },
    status::StatusCode,
    user::{Groups, Identity},
};

use super::{
    LAB, lab,
    real::{DELAY, Real},
    since, write,
};
use crate::support::{named, set_attr, unlink, user};

#[tokio::test(start_paused = true)]
async fn a_restore_removes_and_replaces_only_what_its_snapshot_has() {
    for change in ["none", "write", "open", "truncate", "chmod", "replace"] {
        for action in [RestoreAction::Remove, RestoreAction::Put] {
            let (real, top) = (lab().await, Path::new(LAB));
            real.filesets()
                .create_snapshot(top, b"wanted")
                .await
                .unwrap();
            write(&real, 0, 20).await;
            real.filesets()
                .create_snapshot(top, b"before")
                .await
                .unwrap();
            let (world, directory) = (&real.world, real.find(LAB).await.unwrap().id);
            let file = real.find("/lab/file").await.unwrap().id;
            let chmod = AttrChange {
                mode: Some(0o600),
                ..AttrChange::default()
            };
            match change {
                "write" => write(&real, 0, 20).await,
                "open" => drop(world.open(file).await.unwrap()),
                "truncate" => drop(world.truncate(file, 5).await.unwrap()),
                "chmod" => drop(
                    world
                        .set_attr(&real.who, set_attr(file, chmod))
                        .await
                        .unwrap(),
                ),
                "replace" => {
                    world.unlink(directory, "file").await.unwrap();
                    world.file(directory, "file").await;
                }
                _ => {}
            }
            let what = RestoreRequest {
                before: b"before".to_vec(),
                wanted: b"wanted".to_vec(),
                steps: vec![RestoreStep {
                    path: vec![b"file".to_vec()],
                    action,
                }],
            };
            let expected = if change == "none" {
                Ok(1)
            } else {
                Err(StatusCode::Conflict)
            };
            assert_eq!(
                world.run::<RestoreSnapshot>(At { directory, what }).await,
                expected,
                "{change}"
            );
        }
    }
}

/// Checks protocol HI9.
#[tokio::test(start_paused = true)]
async fn an_overwrite_that_was_not_reported_is_a_difference_and_stops_a_restore() {
    let (real, top) = (lab().await, Path::new(LAB));
    let filesets = real.filesets();
    filesets.create_snapshot(top, b"one").await.unwrap();
    let (session, file, end) = real.write("/lab/file", 0, 10).await;
    assert_eq!(
        filesets.restore(top, b"one", drop).await.unwrap_err().code,
        StatusCode::Conflict
    );
    assert_eq!(filesets.snapshots(top).await.unwrap().len(), 1);
    real.close(session, &file, end).await;
    let mut ids = Vec::new();
    for _ in 0..2 {
        real.wait(DELAY).await;
        assert!(
            filesets
                .restore(top, b"one", drop)
                .await
                .unwrap()
                .refused
                .is_empty()
        );
        ids.push(real.find("/lab/file").await.unwrap().id);
    }
    assert!(ids[0] != file.id && ids[0] == ids[1]);
}

/// Checks protocol HI4.
#[tokio::test(start_paused = true)]
async fn root_without_privileges_removes_only_its_own_snapshots() {
    let (root, top) = (lab().await, Path::new("/"));
    let who = Identity {
        groups: Groups::Unprivileged(Vec::new()),
        ..Identity::root()
    };
    let container = Real {
        who,
        ..root.clone()
    }
    .filesets();
    root.filesets().create_snapshot(top, b"root").await.unwrap();
    container.create_snapshot(top, b"own").await.unwrap();
    container.remove_snapshot(top, b"own").await.unwrap();
    assert_eq!(
        container
            .remove_snapshot(top, b"root")
            .await
            .unwrap_err()
            .code,
        StatusCode::NotPermitted
    );
}

async fn with_trash(seconds: u64) -> Real {
    let (real, change) = (
        lab().await,
        FilesetChange {
            trash_seconds: Some(seconds),
            schedule: None,
        },
    );
    real.filesets().set(Path::new(LAB), change).await.unwrap();
    real
}

#[tokio::test(start_paused = true)]
async fn the_trash_undoes_one_run_even_if_the_collector_was_late() {
    let real = with_trash(3600).await;
    let (world, lab) = (&real.world, real.find(LAB).await.unwrap().id);
    let job = world.mkdir_as(&user(7), lab, "job", 0o777).await;
    for name in ["early", "journal", "of another", "in the run", "last"] {
        world.file(job, name).await;
    }
    for (name, uid, pause) in [
        ("early", 7, 9),
        ("journal", 7, 9),
        ("of another", 8, 0),
        ("in the run", 7, 9),
    ] {
        let request = UnlinkRequest {
            is_temporary: name == "journal",
            ..unlink(job, name)
        };
        world.run_as::<Unlink>(&user(uid), request).await.unwrap();
        world.env.sleep(Duration::from_secs(pause)).await;
    }
    assert_eq!(
        world
            .run_as::<RemoveSmallTree>(&user(7), named(lab, "job"))
            .await,
        Ok(true)
    );
    real.wait(DELAY).await;
    let owner = Real {
        who: user(7),
        ..real.clone()
    }
    .filesets();
    let done = owner
        .restore_trash(Path::new("/lab/job"), TrashOptions::default(), drop)
        .await;
    assert_eq!(
        done,
        Ok(TrashRestored {
            restored: 3,
            unselected: 2,
            temporary: 1,
            ..TrashRestored::default()
        })
    );
    assert_eq!(world.names(job).await, ["in the run", "last"]);
    for (uid, expected) in [(8, &["of another"][..]), (9, &[])] {
        let (other, mut seen) = (
            Real {
                who: user(uid),
                ..real.clone()
            }
            .filesets(),
            Vec::new(),
        );
        other
            .list_trash(Path::new("/lab/job"), |path, _| {
                seen.push(path.display().to_string())
            })
            .await
            .unwrap();
        assert_eq!(seen, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_restore_says_that_the_trash_has_dropped_a_part() {
    let real = with_trash(10).await;
    real.world
        .unlink(real.find(LAB).await.unwrap().id, "file")
        .await
        .unwrap();
    real.wait(DELAY).await;
    for (since_ns, expected) in [(0, true), (real.world.env.wall().0, false)] {
        let done = real
            .filesets()
            .restore_trash(Path::new(LAB), since(since_ns), drop)
            .await;
        assert_eq!(done.unwrap().may_be_incomplete, expected);
    }
}
