//! Hard links and counts in clones, snapshots and restores (protocol CL6, KU26, HI3).

use std::path::Path;

use client::CloneOptions;
use types::{
    id::InodeId,
    limit::{Amount, LimitKind},
    rpc::meta::{
        CreateTree, InodeRequest, ProvideClone, ProvideCloneRequest, ProvideTree,
        ProvideTreeRequest, RemoveInnerTree, StatFs, TreeLimits,
    },
    status::StatusCode,
};

use super::real::{DELAY, Real};
use crate::{
    check::{check, scan},
    limits::{MIB, bytes},
    slow_store::{self, READ},
    support::named,
};

pub(super) const LAZY: CloneOptions = CloneOptions {
    is_lazy: true,
    owner: None,
};

/// The names of the one file in an environment.
const LINKS: [&str; 4] = ["a/file", "a/link", "b/deep/link", "link"];
/// What an environment takes: its file and four directories.
const ENVIRONMENT: Amount = Amount {
    bytes: MIB,
    files: 5,
};

/// Makes a directory with `LINKS`, and returns their file.
async fn environment(real: &Real, top: &str) -> InodeId {
    let directory = real.directory(&format!("{top}/a")).await;
    let file = real.world.put(directory, "file", MIB).await.unwrap();
    for link in &LINKS[1..] {
        let path = format!("{top}/{link}");
        let (parent, name) = path.rsplit_once('/').unwrap();
        let parent = real.directory(parent).await;
        real.world.link(file, parent, name).await.unwrap();
    }
    file
}

/// Checks that `LINKS` are all names of one file, and returns it.
async fn expect_linked(real: &Real, top: &str) -> InodeId {
    let mut found = Vec::new();
    for link in LINKS {
        let file = real.find(&format!("{top}/{link}")).await.unwrap();
        found.push((file.id, file.number(), file.nlink));
    }
    assert_eq!(found, [(found[0].0, found[0].1, 4); 4], "{top}");
    found[0].0
}

async fn clone(real: &Real, source: &str, destination: &str) -> Result<(), StatusCode> {
    let (source, destination) = (Path::new(source), Path::new(destination));
    real.filesets()
        .clone(source, destination, CloneOptions::default(), drop)
        .await
        .map_err(|status| status.code)
}

#[tokio::test(start_paused = true)]
async fn a_clone_keeps_hard_links_and_is_counted_before_its_first_use() {
    let real = Real::new(None).await;
    let (world, file) = (&real.world, environment(&real, "/env").await);
    world
        .link(file, real.directory("/cache").await, "outside")
        .await
        .unwrap();
    let team = world.limited("team", LimitKind::Quota, bytes(3 * MIB / 2));
    let team = team.await;
    let inodes = async || world.run::<StatFs>(()).await.unwrap().inode_count;
    let (used, count) = (world.shown(team).await.used, inodes().await);
    clone(&real, "/env", "/team/env").await.unwrap();
    assert_eq!(world.shown(team).await.used, used.plus(ENVIRONMENT));
    assert_eq!(inodes().await, count + ENVIRONMENT.files);
    assert_ne!(expect_linked(&real, "/team/env").await, file);

    // A clone that does not fit leaves nothing behind.
    let refused = clone(&real, "/env", "/team/second").await;
    assert_eq!(refused, Err(StatusCode::QuotaExceeded));
    real.wait(DELAY).await;
    assert_eq!(world.shown(team).await.used, used.plus(ENVIRONMENT));
    check(&*world.kv).await;
}

#[tokio::test(start_paused = true)]
async fn snapshots_their_clones_and_restores_keep_hard_links() {
    let real = Real::new(None).await;
    let (filesets, top) = (real.filesets(), Path::new("/env"));
    environment(&real, "/env").await;
    filesets.create_snapshot(top, b"one").await.unwrap();
    // The last round restores a file that a restore has made.
    for removed in [&LINKS[..1], &LINKS, &LINKS[2..]] {
        real.wait(DELAY).await;
        for link in removed {
            let path = format!("/env/{link}");
            let (parent, name) = real.split(&path).await;
            real.world.unlink(parent, name).await.unwrap();
        }
        expect_linked(&real, "/env/.snapshots/one").await;
        let done = filesets.restore(top, b"one", drop).await.unwrap();
        assert!(done.refused.is_empty(), "{done:?}");
        expect_linked(&real, "/env").await;
    }
    clone(&real, "/env/.snapshots/one", "/first").await.unwrap();
    clone(&real, "/first", "/second").await.unwrap();
    assert_ne!(
        expect_linked(&real, "/first").await,
        expect_linked(&real, "/second").await
    );
    check(&*real.world.kv).await;
}

#[tokio::test(start_paused = true)]
async fn small_directories_of_a_clone_share_their_round_trips() {
    let real = Real::of(slow_store::world(READ, usize::MAX).await.0);
    let (world, top, count) = (&real.world, real.directory("/env").await, 160);
    let file = world.file(top, "file").await.id;
    for number in 0..count {
        let directory = world.mkdir(top, &number.to_string()).await;
        world.file(directory, "own").await;
        world.link(file, directory, "link").await.unwrap();
    }
    real.filesets()
        .create_snapshot(Path::new("/env"), b"one")
        .await
        .unwrap();
    let began = world.env.now();
    clone(&real, "/env/.snapshots/one", "/copy").await.unwrap();
    let rounds = (world.env.now() - began).as_millis() / READ.as_millis();
    eprintln!("{rounds} round trips");
    assert!(rounds < u128::from(3 * count), "{rounds}");
    assert_eq!(real.read("/copy").await, real.read("/env").await);
    assert_eq!(real.find("/copy/file").await.unwrap().nlink, count + 1);
    check(&*world.kv).await;
}

/// Makes the claim /claims/base with an environment, and begins its clone /claims/copy.
async fn begin_claim(real: &Real) -> ProvideTreeRequest {
    let (world, parent) = (&real.world, real.directory("/claims").await);
    let tree = InodeRequest { inode: parent };
    world.run::<CreateTree>(tree).await.unwrap();
    let claim = |name: &str| ProvideTreeRequest {
        parent,
        name: name.into(),
        mode: 0o777,
        limits: TreeLimits {
            bytes: Some(2 * MIB),
            files: Some(100),
            cache_bytes: None,
        },
        label: name.into(),
        note: String::new(),
    };
    let source = world.run::<ProvideTree>(claim("base")).await.unwrap().top;
    environment(real, "/claims/base").await;
    let tree = claim("copy");
    let request = ProvideCloneRequest { tree, source };
    world.run::<ProvideClone>(request).await.unwrap();
    claim("copy")
}

#[tokio::test(start_paused = true)]
async fn the_clone_of_a_claim_keeps_hard_links_and_is_counted_when_it_is_provided() {
    let real = Real::new(None).await;
    let (world, request) = (&real.world, begin_claim(&real).await);
    // A program can use the claim meanwhile, for example with the driver of release 0.3.0.
    real.find("/claims/copy/a/file").await.unwrap();
    let top = world.run::<ProvideTree>(request).await.unwrap().top;
    let base = real.find("/claims/base").await.unwrap().id;
    assert_eq!(world.shown(top).await.used, world.shown(base).await.used);
    expect_linked(&real, "/claims/copy").await;
    assert_eq!(scan(&*world.kv, b"CLNP").await, []);
    check(&*world.kv).await;
}

#[tokio::test(start_paused = true)]
async fn a_claim_that_is_removed_before_it_is_filled_leaves_no_records() {
    let real = Real::new(None).await;
    let (world, parent) = (&real.world, begin_claim(&real).await.parent);
    real.find("/claims/copy/link").await.unwrap();
    assert_eq!(scan(&*world.kv, b"CLNP").await.len(), 2);
    check(&*world.kv).await;
    let removed = world.run::<RemoveInnerTree>(named(parent, "copy")).await;
    assert_eq!(removed, Ok(true));
    real.wait(DELAY).await;
    assert_eq!(scan(&*world.kv, b"CLNP").await, []);
    check(&*world.kv).await;
}

#[tokio::test(start_paused = true)]
async fn a_lazy_clone_has_a_file_for_each_name() {
    let real = Real::new(None).await;
    environment(&real, "/env").await;
    real.filesets()
        .clone(Path::new("/env"), Path::new("/lazy"), LAZY, drop)
        .await
        .unwrap();
    for link in LINKS {
        assert_eq!(real.find(&format!("/lazy/{link}")).await.unwrap().nlink, 1);
    }
}
