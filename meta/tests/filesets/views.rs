//! Snapshots are views (protocol HI5).

use super::{LAB, lab, real::DELAY, write};
use crate::check::scan;
use std::path::Path;

#[tokio::test(start_paused = true)]
async fn reading_a_snapshot_stores_nothing() {
    let real = lab().await;
    real.world
        .file(real.directory("/lab/a/b").await, "deep")
        .await;
    real.filesets()
        .create_snapshot(Path::new(LAB), b"one")
        .await
        .unwrap();
    let (present, before) = (real.read(LAB).await, scan(&*real.world.kv, b"").await);
    assert_eq!(real.read("/lab/.snapshots/one").await, present);
    assert_eq!(scan(&*real.world.kv, b"").await, before);
}

#[tokio::test(start_paused = true)]
async fn a_file_that_a_snapshot_has_shown_is_never_overwritten() {
    for ends_fileset in [false, true] {
        let (real, top) = (lab().await, Path::new(LAB));
        real.filesets().create_snapshot(top, b"one").await.unwrap();
        let shown = real
            .find("/lab/.snapshots/one/file")
            .await
            .unwrap()
            .stack()
            .frozen;
        real.filesets().remove_snapshot(top, b"one").await.unwrap();
        if ends_fileset {
            real.filesets().remove(top).await.unwrap();
        }
        real.wait(DELAY).await;
        real.wait(DELAY).await;
        assert_eq!(
            scan(&*real.world.kv, b"FSET").await.is_empty(),
            ends_fileset
        );
        write(&real, 0, 20).await;
        assert_eq!(real.find("/lab/file").await.unwrap().stack().frozen, shown);
    }
}
