//! Each command of filesets on many names, with a slow store and with the largest records
//! (protocol FD1, FD2).

use std::{path::Path, time::Duration};

use client::{CloneOptions, TrashOptions};
use types::rpc::meta::{FilesetChange, RemoveTree, SetXattr, SetXattrRequest, XattrMode};

use super::{
    LAB,
    real::{DELAY, Real},
};
use crate::{
    check::{check, scan},
    slow_store::{self, READ},
    support::{ROOT, World, named},
};

const NAMES: u32 = 300;

/// Makes the files in /lab/data, and returns /lab.
async fn make_tree(world: &World, attribute_bytes: usize) -> types::id::InodeId {
    let lab = world.mkdir(ROOT, "lab").await;
    let directory = world.mkdir(lab, "data").await;
    for name in 0..NAMES {
        let request = SetXattrRequest {
            inode: world.file(directory, &name.to_string()).await.id,
            name: b"user.a".to_vec(),
            value: vec![1; attribute_bytes],
            mode: XattrMode::Create,
        };
        world.run::<SetXattr>(request).await.unwrap();
    }
    lab
}

/// Runs all commands, and checks that none of them waits for a round trip per name.
async fn run_commands(real: &Real, attribute_bytes: usize) {
    let (world, filesets, top, data) = (
        &real.world,
        real.filesets(),
        Path::new(LAB),
        Path::new("/lab/data"),
    );
    let lab = make_tree(world, attribute_bytes).await;
    let mut last = world.env.now();
    let mut ended = |what: &str, most: u32| {
        let took = world.env.now() - std::mem::replace(&mut last, world.env.now());
        eprintln!("{what}: {:.0} round trips", took.div_duration_f32(READ));
        assert!(took < most * READ, "{what}");
    };
    let change = FilesetChange {
        trash_seconds: Some(3600),
        schedule: None,
    };
    filesets.set(top, change).await.unwrap();
    filesets.create_snapshot(top, b"one").await.unwrap();
    ended("the first snapshot", NAMES / 2);
    let remove = async || {
        world.run::<RemoveTree>(named(lab, "data")).await.unwrap();
        world.collect().await;
    };
    remove().await;
    ended("remove-tree", NAMES);
    let done = filesets
        .restore_trash(data, TrashOptions::default(), drop)
        .await;
    assert_eq!(done.unwrap().restored, u64::from(NAMES) + 1);
    // A page of the trash has only 26 names, and the tree is read twice.
    ended("trash restore", 2 * NAMES);
    remove().await;
    ended("remove-tree", NAMES);
    assert!(
        filesets
            .restore(top, b"one", drop)
            .await
            .unwrap()
            .refused
            .is_empty()
    );
    ended("snapshot restore", 2 * NAMES);
    filesets
        .clone(top, Path::new("/copy"), CloneOptions::default(), drop)
        .await
        .unwrap();
    ended("clone", NAMES);
    assert_eq!(real.read("/copy/data").await.len(), NAMES as usize + 1);
    for snapshot in filesets.snapshots(top).await.unwrap() {
        filesets.remove_snapshot(top, &snapshot.name).await.unwrap();
    }
    for time in [Duration::from_secs(3600), DELAY, DELAY] {
        real.wait(time).await;
    }
    assert!(
        scan(&*world.kv, b"PST").await.is_empty() && scan(&*world.kv, b"TRSI").await.is_empty()
    );
    check(&*world.kv).await;
}

#[tokio::test(start_paused = true)]
async fn all_commands_work_on_a_slow_store() {
    run_commands(&Real::of(slow_store::world(READ, usize::MAX).await.0), 1).await;
}

#[tokio::test(start_paused = true)]
async fn all_commands_work_with_the_largest_attributes() {
    run_commands(&Real::new(None).await, 60_000).await;
}
