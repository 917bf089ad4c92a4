//! Quotas inside of quotas, and what they cost (protocol QU1, QU4, CC5, FD3).

use std::path::Path;

use types::{
    id::InodeId,
    limit::{Amount, LimitId, LimitKind},
    rpc::meta::{
        ContinueCount, CreateRequest, FilesetChange, GetQuota, InodeRequest, RenameMode, SetQuota,
    },
    status::StatusCode,
};

use super::real::{DELAY, Real};
use crate::{
    check::check,
    limits::{MIB, bytes, request},
    slow_store,
    support::{create, report},
};

#[tokio::test(start_paused = true)]
async fn a_file_counts_for_each_quota_that_has_one_of_its_names() {
    let real = Real::new(None).await;
    let world = &real.world;
    let outer = world
        .limited("team", LimitKind::Quota, bytes(10 * MIB))
        .await;
    let inner = world.mkdir(outer, "ann").await;
    world
        .run::<SetQuota>(request(inner, bytes(6 * MIB)))
        .await
        .unwrap();
    let used = async || {
        [
            world.shown(outer).await.used.bytes / MIB,
            world.shown(inner).await.used.bytes / MIB,
        ]
    };
    assert_eq!(
        world.put(inner, "a", 7 * MIB).await,
        Err(StatusCode::QuotaExceeded)
    );
    let file = world.put(outer, "b", 5 * MIB).await.unwrap();
    assert_eq!(
        world.put(inner, "a", 6 * MIB).await,
        Err(StatusCode::QuotaExceeded)
    );
    assert_eq!(
        world
            .run::<GetQuota>(InodeRequest { inode: inner })
            .await
            .unwrap()
            .unwrap()
            .limits
            .bytes,
        Some(5 * MIB)
    );
    world.link(file, inner, "b").await.unwrap();
    assert_eq!(used().await, [5, 5]);
    world.unlink(inner, "b").await.unwrap();
    assert_eq!(used().await, [5, 0]);
    world
        .rename((outer, "b"), (inner, "b"), RenameMode::Replace)
        .await
        .unwrap();
    assert_eq!(used().await, [5, 5]);
    check(&*world.kv).await;
}

#[tokio::test(start_paused = true)]
async fn a_server_finishes_a_count_whose_client_has_stopped() {
    let real = Real::new(None).await;
    let (world, top) = (&real.world, real.directory("/team").await);
    world
        .put(real.directory("/team/z/deep").await, "file", MIB)
        .await
        .unwrap();
    for number in 0..200 {
        world.file(top, &number.to_string()).await;
    }
    assert_eq!(
        world.run::<SetQuota>(request(top, bytes(MIB))).await,
        Ok(false)
    );
    world
        .run::<ContinueCount>(LimitId::quota(top))
        .await
        .unwrap();
    // To a name that the count has passed.
    world
        .rename((top, "z"), (top, "!"), RenameMode::Replace)
        .await
        .unwrap();
    real.wait(DELAY).await;
    let shown = world.shown(top).await;
    assert_eq!(
        (shown.limits.is_complete, shown.used),
        (
            true,
            Amount {
                bytes: MIB,
                files: 204
            }
        )
    );
}

/// The round trips of a create, a close, a rename and an unlink.
async fn rounds(real: &Real, directory: InodeId) -> Vec<u128> {
    let (world, session) = (&real.world, real.world.session());
    let mut times = vec![world.env.now()];
    let made = world
        .create(CreateRequest {
            session: Some(session),
            ..create(directory, "a")
        })
        .await
        .unwrap();
    assert_eq!(made.reserved > 4096, made.inode.is_counted());
    times.push(world.env.now());
    world
        .close(made.inode.id, session, Some(report(4096, &made.inode)))
        .await
        .unwrap();
    times.push(world.env.now());
    world
        .rename((directory, "a"), (directory, "b"), RenameMode::Replace)
        .await
        .unwrap();
    times.push(world.env.now());
    world.unlink(directory, "b").await.unwrap();
    times.push(world.env.now());
    times
        .windows(2)
        .map(|it| (it[1] - it[0]).as_millis() / slow_store::READ.as_millis())
        .collect()
}

#[tokio::test(start_paused = true)]
async fn a_quota_and_a_fileset_add_at_most_one_round_trip_each() {
    let real = Real::of(slow_store::world(slow_store::READ, usize::MAX).await.0);
    real.world.keep_one_server();
    let top = real.directory("/team").await;
    let mut all = vec![rounds(&real, top).await];
    real.world
        .run::<SetQuota>(request(top, bytes(1 << 40)))
        .await
        .unwrap();
    all.push(rounds(&real, top).await);
    real.filesets()
        .set(
            Path::new("/team"),
            FilesetChange {
                trash_seconds: Some(60),
                schedule: None,
            },
        )
        .await
        .unwrap();
    real.filesets()
        .create_snapshot(Path::new("/team"), b"s")
        .await
        .unwrap();
    all.push(rounds(&real, top).await);
    eprintln!("{all:?}");
    assert!(all.windows(2).all(|it| {
        it[0]
            .iter()
            .zip(&it[1])
            .all(|(before, after)| *after <= before + 1)
    }));
}
