//! A directory has the policies that it should have after a data set has ended, and after it has
//! come back from the trash (protocol VO5, TS6, TS7).

use std::{path::Path, time::Duration};

use meta::store::{
    self,
    inode::tags::{FURTHER_NAMES, FURTHER_NAMES_MAX},
};
use types::{
    data_set::DataSet,
    id::InodeId,
    limit::Amount,
    rpc::meta::{
        AddDataSet, AddDataSetRequest, DataSetChange, FilesetChange, ListLimits, RemoveTree,
        RenameMode, Rmdir, SetCache, SetQuota,
    },
    status::StatusCode,
};

use super::{
    LAB,
    real::{DELAY, Real},
    since,
};
use crate::{
    check::{check, problems, scan},
    data_sets,
    limits::{MIB, bytes, request},
    support::named,
};

const TRASH_TIME: Duration = Duration::from_secs(24 * 3600);

/// Makes /lab, with a trash and the snapshot `before`.
async fn protected_lab() -> (Real, InodeId) {
    let real = Real::new(None).await;
    let (lab, top) = (real.directory(LAB).await, Path::new(LAB));
    let change = FilesetChange {
        trash_seconds: Some(TRASH_TIME.as_secs()),
        schedule: None,
    };
    real.filesets().set(top, change).await.unwrap();
    real.filesets()
        .create_snapshot(top, b"before")
        .await
        .unwrap();
    (real, lab)
}

async fn set_quota(real: &Real, top: InodeId, most: u64) {
    let set = real.world.run::<SetQuota>(request(top, bytes(most)));
    set.await.unwrap();
    real.wait(DELAY).await;
}

/// Adds /lab/set, with a user's file `labels` of 1 MiB in the imported directory `sub`.
async fn add_data_set(real: &Real, lab: InodeId) -> (DataSet, InodeId) {
    let request = AddDataSetRequest {
        parent: lab,
        ..data_sets::request("/lab/set")
    };
    let set = real.world.run::<AddDataSet>(request).await.unwrap();
    let bucket = data_sets::bucket(&[("sub/object", "1", 5)]);
    let set = real.world.import(set, &bucket, 9).await;
    let sub = real.find("/lab/set/sub").await.unwrap().id;
    real.world.put(sub, "labels", MIB).await.unwrap();
    (set, sub)
}

async fn remove_data_set(real: &Real, set: &DataSet) {
    let mut left = Some(real.world.change_set(set, DataSetChange::Remove).await);
    while let Some(set) = left {
        left = real.world.prune(&set).await;
    }
}

/// Returns the number of restored names.
async fn restore(real: &Real, path: &str) -> Result<u64, StatusCode> {
    let filesets = real.filesets();
    let done = filesets
        .restore_trash(Path::new(path), since(0), drop)
        .await;
    done.map(|it| it.restored).map_err(|it| it.code)
}

/// Checks that the trash and a new snapshot have /lab/set/sub/labels, and that the old one has not.
async fn expect_protected(real: &Real, sub: InodeId) {
    real.wait(DELAY).await;
    real.world.unlink(sub, "labels").await.unwrap();
    assert_eq!(restore(real, "/lab/set/sub/labels").await, Ok(1));
    let top = Path::new(LAB);
    real.filesets()
        .create_snapshot(top, b"after")
        .await
        .unwrap();
    let shown = real.find("/lab/.snapshots/after/set/sub/labels").await;
    assert_eq!(shown.unwrap().length(), MIB);
    assert!(real.find("/lab/.snapshots/before/set").await.is_err());
    check(&*real.world.kv).await;
}

#[tokio::test(start_paused = true)]
async fn what_stays_of_a_data_set_is_in_later_snapshots_and_in_the_trash() {
    let (real, lab) = protected_lab().await;
    let (set, sub) = add_data_set(&real, lab).await;
    remove_data_set(&real, &set).await;
    check(&*real.world.kv).await;
    expect_protected(&real, sub).await;
}

#[tokio::test(start_paused = true)]
async fn a_former_data_set_of_the_last_release_joins_its_filesets() {
    let (real, lab) = protected_lab().await;
    let (set, sub) = add_data_set(&real, lab).await;
    // A data set that exists stays as it is.
    let (world, namespace) = (&real.world, real.world.namespace());
    namespace.rejoin_former_data_sets().await.unwrap();
    let mut top = world.get(set.directory).await.unwrap();
    assert!(top.filesets().is_empty());
    remove_data_set(&real, &set).await;
    // Release 0.3.0 has given the top no fileset, and has begun no walk.
    (top.data_set, top.nlink) = (None, 1);
    world
        .write(|txn| {
            store::inode::store(txn, &top);
            txn.clear_range(kv::KeyRange::prefix(b"WORK"));
        })
        .await;
    assert_eq!(problems(&*world.kv).await.len(), 1);
    namespace.rejoin_former_data_sets().await.unwrap();
    expect_protected(&real, sub).await;
}

#[tokio::test(start_paused = true)]
async fn what_stays_of_a_data_set_counts_for_the_quota_above() {
    // The quota is set before the data set, beside it, or so late that its count has not begun.
    for moment in 0..3 {
        let real = Real::new(None).await;
        let (world, lab) = (&real.world, real.directory(LAB).await);
        if moment == 0 {
            set_quota(&real, lab, 3 * MIB).await;
        }
        let (set, sub) = add_data_set(&real, lab).await;
        if moment == 1 {
            set_quota(&real, lab, 3 * MIB).await;
            assert_eq!(world.shown(lab).await.used.bytes, MIB);
        }
        if moment == 2 {
            let set = world.run::<SetQuota>(request(lab, bytes(3 * MIB)));
            assert_eq!(set.await, Ok(false));
        }
        remove_data_set(&real, &set).await;
        real.wait(DELAY).await;
        world.put(sub, "later", MIB).await.unwrap();
        let expected = Amount {
            bytes: 2 * MIB,
            files: 5,
        };
        assert_eq!(world.shown(lab).await.used, expected, "{moment}");
        let refused = world.put(sub, "large", 2 * MIB).await;
        assert_eq!(refused, Err(StatusCode::QuotaExceeded));
        check(&*world.kv).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_cache_stays_out_of_its_fileset_when_it_is_renamed() {
    let (real, lab) = protected_lab().await;
    let (world, cache) = (&real.world, real.directory("/lab/cache").await);
    let set = world.run::<SetCache>(request(cache, bytes(MIB)));
    set.await.unwrap();
    let renamed = world.rename((lab, "cache"), (lab, "other"), RenameMode::Replace);
    renamed.await.unwrap();
    assert!(world.file(cache, "value").await.filesets().is_empty());
    check(&*world.kv).await;
}

#[tokio::test(start_paused = true)]
async fn a_directory_comes_back_from_the_trash_with_its_quota() {
    for is_whole_tree in [false, true] {
        let (real, lab) = protected_lab().await;
        let (world, team) = (&real.world, real.directory("/lab/team").await);
        set_quota(&real, team, 3 * MIB).await;
        world.put(team, "file", 2 * MIB).await.unwrap();
        let before = world.shown(team).await;
        if is_whole_tree {
            world.run::<RemoveTree>(named(lab, "team")).await.unwrap();
        } else {
            world.unlink(team, "file").await.unwrap();
            world.run::<Rmdir>(named(lab, "team")).await.unwrap();
        }
        real.wait(DELAY).await;
        assert!(world.run::<ListLimits>(None).await.unwrap().is_empty());
        assert_eq!(restore(&real, "/lab/team").await, Ok(2));
        let after = world.shown(team).await;
        assert_eq!((after.limits, after.used), (before.limits, before.used));
        let refused = world.put(team, "large", 2 * MIB).await;
        assert_eq!(refused, Err(StatusCode::QuotaExceeded));
        check(&*world.kv).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_directory_comes_back_from_any_snapshot_with_its_quota() {
    for wanted in [b"one", b"two"] {
        let ((real, lab), top) = (protected_lab().await, Path::new(LAB));
        let (world, team) = (&real.world, real.directory("/lab/team").await);
        world.put(team, "file", 2 * MIB).await.unwrap();
        real.filesets().create_snapshot(top, b"one").await.unwrap();
        set_quota(&real, team, 3 * MIB).await;
        real.filesets().create_snapshot(top, b"two").await.unwrap();
        let before = world.shown(team).await;
        world.unlink(team, "file").await.unwrap();
        world.run::<Rmdir>(named(lab, "team")).await.unwrap();
        real.wait(DELAY).await;
        real.filesets().restore(top, wanted, drop).await.unwrap();
        let team = real.find("/lab/team").await.unwrap().id;
        let after = world.shown(team).await;
        assert_eq!((after.limits, after.used), (before.limits, before.used));
        let refused = world.put(team, "large", 2 * MIB).await;
        assert_eq!(refused, Err(StatusCode::QuotaExceeded));
        check(&*world.kv).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_returning_quota_that_was_exceeded_leaves_time_to_raise_it() {
    let (real, lab) = protected_lab().await;
    let (world, team) = (&real.world, real.directory("/lab/team").await);
    world.put(team, "file", 2 * MIB).await.unwrap();
    set_quota(&real, team, MIB).await;
    world.run::<RemoveTree>(named(lab, "team")).await.unwrap();
    for _ in 0..2 {
        real.wait(DELAY).await;
    }
    let refused = restore(&real, "/lab/team").await;
    assert_eq!(refused, Err(StatusCode::QuotaExceeded));
    real.wait(DELAY).await;
    set_quota(&real, team, 3 * MIB).await;
    assert_eq!(restore(&real, "/lab/team").await, Ok(1));
    check(&*world.kv).await;
}

#[tokio::test(start_paused = true)]
async fn the_trash_of_a_quota_takes_a_bounded_number_of_further_names() {
    let (real, lab) = protected_lab().await;
    set_quota(&real, lab, MIB).await;
    let (world, id) = (&real.world, real.world.file(lab, "file").await.id);
    let entries_after_removal = async |name: &str| {
        world.link(id, lab, name).await.unwrap();
        world.unlink(lab, name).await.unwrap();
        scan(&*world.kv, b"TRSH").await.len()
    };
    assert_eq!(entries_after_removal("a").await, 1);
    let mut file = world.get(id).await.unwrap();
    let (since_ns, count) = file.rare.extensions.get(&FURTHER_NAMES).unwrap().unwrap();
    assert_eq!(count, 1);
    let nearly_full = (since_ns, FURTHER_NAMES_MAX - 1);
    let extensions = &mut file.rare.edit().extensions;
    extensions.set(&FURTHER_NAMES, &nearly_full).unwrap();
    world.write(|txn| store::inode::store(txn, &file)).await;
    assert_eq!(entries_after_removal("b").await, 2);
    assert_eq!(entries_after_removal("c").await, 2);
    real.wait(TRASH_TIME + DELAY).await;
    assert_eq!(entries_after_removal("d").await, 1);
    check(&*world.kv).await;
}

#[tokio::test(start_paused = true)]
async fn a_file_that_was_removed_while_open_comes_back_unfinished() {
    let (real, lab) = protected_lab().await;
    let world = &real.world;
    let inode = world.file(lab, "half").await.id;
    let (lost, _) = world.open(inode).await.unwrap();
    world.lose(inode, lost).await;
    let (idle, _) = world.open(inode).await.unwrap();
    world.unlink(lab, "half").await.unwrap();
    world.close_removed(inode, idle, None).await;
    real.wait(DELAY).await;
    assert_eq!(restore(&real, "/lab/half").await, Ok(1));
    assert!(real.find("/lab/half").await.unwrap().is_unfinished());
    check(&*world.kv).await;
}
