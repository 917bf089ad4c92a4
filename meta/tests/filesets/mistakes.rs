//! Planted mistakes in the metadata servers have to be found: by the random operations of `model`,
//! or by a race that is run on purpose. Those that need clients and chains are in the simulation
//! (`sim::LAYER_MISTAKES`).

use std::{panic::AssertUnwindSafe, path::Path, time::Duration};

use client::CloneOptions;
use common::env::Mistake;
use futures::{FutureExt as _, join};
use kv::ReadMode;
use meta::{
    remote::chunks::Step,
    store::{self, filesets::fileset},
};
use types::rpc::meta::RenameMode;

use super::{
    LAB, lab_with, model,
    real::{DELAY, Real},
    write,
};
use crate::support::{CHUNK_SIZE, ROOT};

const FILE: &str = "/lab/file";

/// A mistake that the servers make, or whose effect the model produces in their store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Planted {
    InServer(Mistake),
    /// The store loses this kind of keys after each step of the model.
    LostKeys(&'static str),
    /// A file is opened for writing, and its record is not saved.
    OpenWithoutSave,
    /// A file is moved, and its record is not saved.
    LeaveBeforeSave,
}

impl Planted {
    pub(super) fn in_server(self) -> Option<Mistake> {
        match self {
            Self::InServer(mistake) => Some(mistake),
            Self::LostKeys(_) | Self::OpenWithoutSave | Self::LeaveBeforeSave => None,
        }
    }
}

const MISTAKES: [Planted; 21] = [
    // A snapshot does not wait for all of the work of its fileset (SN1, SN2).
    Planted::InServer(Mistake::SnapshotDuringWalk),
    Planted::InServer(Mistake::SnapshotWithWriters),
    Planted::InServer(Mistake::ForgetLostSession),
    Planted::LostKeys("WORK"),
    // A file or directory is not in all of its filesets (VO2, VO3).
    Planted::InServer(Mistake::LinkForgetsFilesets),
    Planted::InServer(Mistake::DirectoryLeaves),
    Planted::InServer(Mistake::RenameWithoutWalk),
    // Records are not saved, or not for long enough (SN5, SN7).
    Planted::OpenWithoutSave,
    Planted::LeaveBeforeSave,
    Planted::InServer(Mistake::DropHistory),
    Planted::LostKeys("PSTI"),
    Planted::LostKeys("PSTN"),
    Planted::LostKeys("PSTL"),
    // A frozen file has a wrong length, or is not frozen in both records (LY5, LY8).
    Planted::InServer(Mistake::LengthFromReports),
    Planted::InServer(Mistake::FillLeavesSource),
    // A merge overlooks what has happened meanwhile (RW4).
    Planted::InServer(Mistake::SwapForgetsLimit),
    Planted::InServer(Mistake::SwapWithoutReference),
    // Copies and the trash keep nothing alive, or for ever (LY8, CL1, TS1).
    Planted::LostKeys("REFS"),
    Planted::LostKeys("SREF"),
    Planted::LostKeys("TRSI"),
    Planted::LostKeys("TASK"),
];

/// Makes the next change of a file take it for saved. No operation of the servers can forget that
/// by itself.
pub(super) async fn skip_saving(real: &Real, path: &str) {
    let (id, txn) = (
        real.find(path).await.unwrap().id,
        &mut *real.world.kv.begin(),
    );
    let mut file = store::inode::require(txn, id, ReadMode::Snapshot)
        .await
        .unwrap();
    let membership = &mut file.rare.edit().membership;
    membership.stamp = membership
        .stamp
        .max(fileset::newest(txn, &membership.filesets).await.unwrap());
    real.world
        .write(|txn| store::inode::store(txn, &file))
        .await;
}

async fn snapshot(real: &Real, name: &[u8]) {
    real.filesets()
        .create_snapshot(Path::new(LAB), name)
        .await
        .unwrap();
}

/// The lengths of the chunks of a file.
async fn chunks(real: &Real, path: &str) -> Vec<u32> {
    Vec::from_iter(real.read(path).await[""].1.chunks.values().copied())
}

/// An update of a writer that has lost its session arrives after a snapshot.
async fn late_update(real: Real) {
    snapshot(&real, b"first").await;
    let (session, file, _) = real.write(FILE, 1, 20).await;
    real.world.lose(file.id, session).await;
    snapshot(&real, b"second").await;
    let top = file.stack().top.unwrap();
    if real.world.chunks.marker(top).is_none() {
        real.world.chunks.write(top, file.layout().unwrap(), 30);
    }
    assert_eq!(chunks(&real, "/lab/.snapshots/second/file").await, [10, 20]);
}

/// The source of a clone is written after its snapshot is gone.
async fn overwritten_source(real: Real) {
    write(&real, 1, 20).await;
    real.filesets()
        .clone(
            Path::new(LAB),
            Path::new("/clone"),
            CloneOptions::default(),
            drop,
        )
        .await
        .unwrap();
    real.wait(DELAY).await;
    write(&real, 0, 30).await;
    assert_eq!(chunks(&real, "/clone/file").await, [10, 20]);
}

/// A directory with content moves into a fileset.
async fn moved_directory(real: Real) {
    snapshot(&real, b"first").await;
    real.world
        .file(real.world.mkdir(ROOT, "new").await, "inside")
        .await;
    let lab = real.find(LAB).await.unwrap().id;
    real.world
        .rename((ROOT, "new"), (lab, "new"), RenameMode::Replace)
        .await
        .unwrap();
    snapshot(&real, b"second").await;
    real.find("/lab/.snapshots/second/new/inside")
        .await
        .unwrap();
}

/// Gives the file eleven chunks in as many layers, so that it is merged at once.
async fn pile_up(real: &Real) {
    for index in 1..=10 {
        let clone = format!("/clone-{index}");
        real.filesets()
            .clone(
                Path::new(FILE),
                Path::new(&clone),
                CloneOptions::default(),
                drop,
            )
            .await
            .unwrap();
        write(real, index, 10).await;
    }
}

/// The file is cut and made longer again while it is merged.
async fn truncate_during_a_merge(real: Real) {
    pile_up(&real).await;
    let (held, file) = (
        real.world.chunks.hold(Step::Copy),
        real.find(FILE).await.unwrap().id,
    );
    let cut = async {
        held.reached.notified().await;
        for length in [5, 20 * u64::from(CHUNK_SIZE)] {
            real.world.truncate(file, length).await.unwrap();
        }
        held.release.notify_one();
    };
    join!(real.run_tasks(), cut);
    assert_eq!(chunks(&real, FILE).await, [5]);
}

/// A server stalls at the end of a merge, until another one has removed the new layer.
async fn stalled_merge(real: Real) {
    pile_up(&real).await;
    let (storage, copying) = (&real.world.chunks, real.world.chunks.hold(Step::Copy));
    let stall = async {
        copying.reached.notified().await;
        let listed = storage.hold(Step::Listed);
        copying.release.notify_one();
        listed.reached.notified().await;
        real.world.env.sleep(Duration::from_secs(700)).await;
        // So the other server does not merge the file itself.
        storage.set_broken(true);
        real.run_tasks().await;
        storage.set_broken(false);
        real.world.collect().await;
        listed.release.notify_one();
    };
    join!(real.run_tasks(), stall);
    assert_eq!(chunks(&real, FILE).await, [10; 11]);
}

async fn races(mistake: Option<Mistake>) {
    late_update(lab_with(mistake).await).await;
    overwritten_source(lab_with(mistake).await).await;
    moved_directory(lab_with(mistake).await).await;
    truncate_during_a_merge(lab_with(mistake).await).await;
    stalled_merge(lab_with(mistake).await).await;
}

#[tokio::test(start_paused = true)]
async fn no_race_changes_a_file_or_a_snapshot() {
    races(None).await;
}

#[tokio::test(start_paused = true)]
async fn planted_mistakes_are_found() {
    let mut missed = Vec::new();
    for mistake in MISTAKES {
        let search = async {
            races(mistake.in_server()).await;
            for seed in 1..=50 {
                model::run(seed, Some(mistake)).await;
            }
        };
        missed.extend(
            AssertUnwindSafe(search)
                .catch_unwind()
                .await
                .ok()
                .map(|()| mistake),
        );
    }
    assert!(missed.is_empty(), "not found: {missed:?}");
}
