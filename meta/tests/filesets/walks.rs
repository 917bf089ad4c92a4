//! A tree that is visible in a fileset with a trash can be removed and restored (protocol TS5).

use std::{path::Path, time::Duration};

use meta::operation::Operation;
use types::{
    id::InodeId,
    rpc::meta::{At, FilesetChange, Rename, RenameMode, Rmdir, SetFileset},
    status::StatusCode,
};

use super::{LAB, lab, real::Real};
use crate::support::{ROOT, named, rename, user};

const TRASH: FilesetChange = FilesetChange {
    trash_seconds: Some(3600),
    schedule: None,
};

/// The path from the top of `tree` to its file.
const DEEP: &str = "a/b/c/d";

/// Makes a directory with `DEEP`, and a file there.
async fn tree(real: &Real, parent: InodeId, name: &str) -> InodeId {
    let top = real.world.mkdir(parent, name).await;
    let mut at = top;
    for name in DEEP.split('/') {
        at = real.world.mkdir(at, name).await;
    }
    real.world.file(at, "file").await;
    top
}

/// A request that has time for only one step of a walk. Returns whether it has succeeded.
async fn step<M: Operation>(real: &Real, request: M::Request) -> bool {
    let limit = Duration::from_millis(500);
    match real.world.run_within::<M>(&real.who, request, limit).await {
        Ok(_) => true,
        Err(code) => {
            assert_eq!(code, StatusCode::InProgress);
            false
        }
    }
}

async fn expect_covered(real: &Real, directory: &str) {
    let id = real.find(directory).await.unwrap().id;
    real.world.unlink(id, "file").await.unwrap();
    let (filesets, file) = (real.filesets(), Path::new(directory).join("file"));
    let restored = filesets
        .restore_trash(&file, client::TrashOptions::default(), drop)
        .await;
    assert_eq!(restored.unwrap().restored, 1);
}

async fn lab_with_trash() -> (Real, InodeId) {
    let real = lab().await;
    real.filesets().set(Path::new(LAB), TRASH).await.unwrap();
    let id = real.find(LAB).await.unwrap().id;
    (real, id)
}

#[tokio::test(start_paused = true)]
async fn the_trash_is_on_only_after_the_walk() {
    let real = lab().await;
    let (directory, mut steps) = (tree(&real, ROOT, "new").await, 0);
    let what = (TRASH, String::new());
    let request = At { directory, what };
    while !step::<SetFileset>(&real, request.clone()).await {
        let shown = real.filesets().get(Path::new("/new")).await.unwrap();
        assert_eq!(shown.unwrap().trash_seconds, 0);
        steps += 1;
    }
    assert!(steps >= 4);
    expect_covered(&real, &format!("/new/{DEEP}")).await;
}

#[tokio::test(start_paused = true)]
async fn a_directory_moves_only_after_the_walk() {
    for is_exchange in [false, true] {
        let (real, lab) = lab_with_trash().await;
        let (top, mut steps) = (tree(&real, ROOT, "new").await, 0);
        let (request, path) = if is_exchange {
            (
                rename((lab, "file"), (ROOT, "new"), RenameMode::Exchange),
                "/lab/file",
            )
        } else {
            (
                rename((ROOT, "new"), (lab, "new"), RenameMode::Replace),
                "/lab/new",
            )
        };
        while !step::<Rename>(&real, request.clone()).await {
            assert_eq!(real.find("/new").await.unwrap().id, top);
            steps += 1;
        }
        assert!(steps >= 4);
        expect_covered(&real, &format!("{path}/{DEEP}")).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_part_of_a_waiting_tree_waits_too_but_a_rename_within_the_fileset_does_not() {
    let (real, lab) = lab_with_trash().await;
    let (inner, top) = (tree(&real, lab, "in").await, tree(&real, ROOT, "new").await);
    let to_lab = |from| rename(from, (lab, from.1), RenameMode::Replace);
    assert!(!step::<Rename>(&real, to_lab((ROOT, "new"))).await);
    let within = rename((inner, "a"), (lab, "other"), RenameMode::Replace);
    assert!(step::<Rename>(&real, within).await);
    while !step::<Rename>(&real, to_lab((top, "a"))).await {}
    expect_covered(&real, &format!("/lab/{DEEP}")).await;
}

#[tokio::test(start_paused = true)]
async fn a_refused_rename_adds_nothing_to_the_fileset() {
    let (real, lab) = lab_with_trash().await;
    tree(&real, lab, "in").await;
    tree(&real, ROOT, "new").await;
    for (mode, code) in [
        (RenameMode::Replace, StatusCode::NotEmpty),
        (RenameMode::NoReplace, StatusCode::Exists),
        (RenameMode::Exchange, StatusCode::OtherTree),
    ] {
        let renamed = real.world.rename((ROOT, "new"), (lab, "in"), mode).await;
        assert_eq!(renamed, Err(code));
        assert!(!real.find("/new").await.unwrap().has_filesets());
    }
}

/// Protocol TS4. The fileset into which it had not moved counted as an outer one.
#[tokio::test(start_paused = true)]
async fn the_top_of_a_trash_stays_after_a_rename_that_was_given_up() {
    let (real, lab) = lab_with_trash().await;
    let top = real.world.mkdir(ROOT, "new").await;
    real.world.file(top, "file").await;
    real.filesets().set(Path::new("/new"), TRASH).await.unwrap();
    let request = rename((ROOT, "new"), (lab, "new"), RenameMode::Replace);
    assert!(!step::<Rename>(&real, request).await);
    real.world.unlink(top, "file").await.unwrap();
    let removed = real.world.run::<Rmdir>(named(ROOT, "new")).await;
    assert_eq!(removed.map(drop), Err(StatusCode::NotEmpty));
}

/// Protocol VO2. Walks had the limit of root.
#[tokio::test(start_paused = true)]
async fn filesets_that_a_user_makes_from_the_inside_out_leave_some_for_root() {
    let mut real = lab().await;
    let root = std::mem::replace(&mut real.who, user(7));
    let (mut at, mut path) = (real.find(LAB).await.unwrap().id, LAB.to_owned());
    for _ in 0..16 {
        at = real.world.mkdir_as(&real.who, at, "d", 0o777).await;
        path += "/d";
    }
    for top in Path::new(&path).ancestors().take(16) {
        real.filesets()
            .set(top, FilesetChange::default())
            .await
            .unwrap();
        real.wait(Duration::from_secs(2)).await;
    }
    real.who = root;
    let taken = real
        .filesets()
        .create_snapshot(Path::new(LAB), b"one")
        .await;
    taken.unwrap();
}
