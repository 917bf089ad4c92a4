//! The work for a sparse file depends on its data, and not on its length (protocol LY12).

use std::path::Path;

use client::CloneOptions;
use types::{
    layout::FILE_LENGTH_MAX,
    limit::LimitKind,
    rpc::meta::{LengthReport, ShareLayers, ShareRequest},
};

use super::real::{DELAY, Real};
use crate::{
    check::check,
    limits::{MIB, bytes},
    support::{CHUNK_SIZE, report},
};

/// Writes 100 bytes to the chunk at an offset.
async fn write(real: &Real, path: &str, offset: u64) {
    let index = u32::try_from(offset / u64::from(CHUNK_SIZE)).unwrap();
    let (session, file, end) = real.write(path, index, 100).await;
    let report = LengthReport {
        count_holes: true,
        ..report(end, &file)
    };
    let closed = real.world.close(file.id, session, Some(report)).await;
    closed.unwrap();
}

/// Takes a file of this length through its life in a small quota. Returns the number of calls to
/// the chains, and the bytes in the quota, after each step.
async fn costs(length: u64) -> Vec<(u64, u64)> {
    let real = Real::new(None).await;
    let (world, filesets, top) = (&real.world, real.filesets(), Path::new("/lab"));
    let lab = world.limited("lab", LimitKind::Quota, bytes(MIB)).await;
    let (file, mut costs) = (world.file(lab, "file").await.id, Vec::new());
    let mut note = async || {
        for _ in 0..4 {
            real.wait(DELAY).await;
        }
        let used = world.shown(lab).await.used.bytes;
        costs.push((world.chunks.call_count(), used));
    };
    world.truncate(file, length).await.unwrap();
    for offset in [0, length / 4 * 3] {
        write(&real, "/lab/file", offset).await;
    }
    note().await;
    filesets.create_snapshot(top, b"one").await.unwrap();
    let (source, options) = (Path::new("/lab/file"), CloneOptions::default());
    let cloned = filesets.clone(source, Path::new("/lab/clone"), options, drop);
    cloned.await.unwrap();
    note().await;
    let destination = world.file(lab, "copy").await.id;
    let (session, _) = world.open(destination).await.unwrap();
    let request = ShareRequest {
        source: file,
        destination,
        session,
        offset: 0,
        length,
    };
    let shared = world.run::<ShareLayers>(request).await.unwrap().unwrap();
    real.close(session, &shared, length).await;
    note().await;
    write(&real, "/lab/file", length / 4).await;
    world.truncate(file, length / 2).await.unwrap();
    note().await;
    // The file is the last holder of its layers, so they are merged.
    filesets.remove_snapshot(top, b"one").await.unwrap();
    for name in ["clone", "copy"] {
        world.unlink(lab, name).await.unwrap();
    }
    note().await;
    note().await;
    assert_eq!(world.chunks.count(), 2);
    world.unlink(lab, "file").await.unwrap();
    note().await;
    assert_eq!(world.chunks.count(), 0);
    check(&*world.kv).await;
    costs
}

#[tokio::test(start_paused = true)]
async fn the_longest_sparse_file_costs_as_much_as_a_short_one() {
    let longest = costs(FILE_LENGTH_MAX).await;
    assert_eq!(longest, costs(1 << 30).await);
    let used = Vec::from_iter(longest.iter().map(|it| it.1));
    assert_eq!(used, [200, 400, 600, 600, 200, 200, 0]);
}
