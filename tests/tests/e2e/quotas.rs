//! A quota counts the data that is in its directory, and nothing else
//! (protocol QU1, QU3, QU5, DU14).

use std::{
    fs::{self, File},
    io::{ErrorKind, Write as _},
    os::unix::fs::FileExt as _,
    path::PathBuf,
    time::Duration,
};

use rustix::fs::FallocateFlags;
use tests::{cluster::Cluster, second_mount::SecondMount, wait};

use super::limits::{fileset, first};

const MIB: u64 = 1 << 20;

/// A cluster with the empty directory `/team`.
fn with_team() -> (Cluster, PathBuf) {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let team = cluster.mount().join("team");
    fs::create_dir(&team).expect("a directory can be made");
    (cluster, team)
}

fn set_quota(cluster: &Cluster) {
    fileset(cluster, "set /team --max-bytes 8MiB").expect_ok("fileset set");
}

fn until_used(cluster: &Cluster, bytes: u64) {
    wait::until("the quota counts the data", Duration::from_secs(60), || {
        let used = first(cluster, "list --quotas")["used"]["bytes"].as_u64();
        (used == Some(bytes))
            .then_some(())
            .ok_or(format!("{used:?} instead of {bytes}"))
    });
}

#[test]
fn holes_do_not_count_and_data_in_holes_does() {
    let (cluster, team) = with_team();
    set_quota(&cluster);
    let (file, block) = (File::create(team.join("sparse")), vec![7; 1 << 20]);
    let file = file.expect("a file can be made");
    file.write_all_at(&block, 1 << 30)
        .expect("a write far behind the end fits");
    file.sync_all().expect("a file can be synced");
    file.set_len(1 << 40).expect("a hole needs no space");
    let write = |index: u64| file.write_all_at(&block, index * 3 * MIB);
    (0..7).try_for_each(write).expect("8 MiB fit");
    let refused = write(7).expect_err("the quota is used up");
    assert_eq!(refused.kind(), ErrorKind::QuotaExceeded);
    let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    rustix::fs::fallocate(&file, punch, 0, 15 * MIB).expect("a hole can be punched");
    write(7).expect("the hole has freed space");
    // Its spare bytes return although the file stays open.
    until_used(&cluster, 4 * MIB);
}

/// A reader keeps alive what the mount knows of a file.
#[test]
fn a_range_that_was_allocated_before_a_close_needs_space_again() {
    let (cluster, team) = with_team();
    set_quota(&cluster);
    let allocate = |name| {
        let file = File::create(team.join(name)).expect("a file can be made");
        let reader = File::open(team.join(name)).expect("a file can be opened");
        rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, 6 * MIB).expect("6 MiB fit");
        drop(file);
        until_used(&cluster, 0);
        reader
    };
    let _readers = ["a", "b"].map(allocate);
    let fill = |name| {
        let mut file = File::options().write(true).open(team.join(name))?;
        file.write_all(&vec![7; 6 << 20])
    };
    fill("a").expect("6 MiB fit");
    let refused = fill("b").expect_err("12 MiB do not fit");
    assert_eq!(refused.kind(), ErrorKind::QuotaExceeded);
}

/// The file has as much data as before, but in another place.
#[test]
fn a_range_that_another_mount_has_punched_needs_space_again() {
    let (cluster, team) = with_team();
    set_quota(&cluster);
    let (path, block) = (team.join("file"), vec![7; 4 << 20]);
    fs::write(&path, &block).expect("4 MiB fit");
    let _reader = File::open(&path).expect("a file can be opened");
    let open = |path: &PathBuf| File::options().write(true).open(path).expect("it exists");
    let rewrite = || open(&path).write_all(&block);
    rewrite().expect("data can be overwritten");

    let second = SecondMount::new(&cluster);
    let other = open(&second.path().join("team/file"));
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    rustix::fs::fallocate(&other, flags, 0, 4 * MIB).expect("a hole can be punched");
    other.write_all_at(&block, 32 * MIB).expect("4 MiB fit");
    drop(other);
    fs::write(second.path().join("team/rest"), &block).expect("8 MiB fit");
    until_used(&cluster, 8 * MIB);
    let refused = rewrite().expect_err("12 MiB do not fit");
    assert_eq!(refused.kind(), ErrorKind::QuotaExceeded);
}

#[test]
fn the_zeros_at_the_borders_of_a_punched_range_need_space() {
    let (cluster, team) = with_team();
    set_quota(&cluster);
    let file = File::create(team.join("sparse")).expect("a file can be made");
    file.set_len(200 * MIB).expect("a hole needs no space");
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    let punch = |index: u64| rustix::fs::fallocate(&file, flags, index * 4 * MIB, 400_000);
    (0..20).try_for_each(punch).expect("8,000,000 bytes fit");
    assert_eq!(punch(20), Err(rustix::io::Errno::DQUOT));
    rustix::fs::fallocate(&file, flags, 0, 8 * MIB).expect("whole chunks can be removed");
    until_used(&cluster, 18 * 400_000);
}

#[test]
fn open_files_give_back_their_spare_bytes_before_another_mount_gets_edquot() {
    let (cluster, team) = with_team();
    set_quota(&cluster);
    let second = SecondMount::new(&cluster);
    let create = |number| File::create(team.join(format!("part-{number}"))).expect("a file fits");
    let mut parts: Vec<File> = (0..32).map(create).collect();
    let mut last = File::create(second.path().join("team/last")).expect("a file fits");
    let block = [7; 64 << 10];
    for part in &mut parts {
        part.write_all(&block).expect("2 MiB fit");
    }
    last.write_all(&vec![7; 6 << 20]).expect("the rest fits");
    let refused = parts[0]
        .write_all(&block)
        .expect_err("the quota is used up");
    assert_eq!(refused.kind(), ErrorKind::QuotaExceeded);
}

#[test]
fn a_removed_file_that_was_closed_does_not_count() {
    let (cluster, team) = with_team();
    set_quota(&cluster);
    let data = vec![7; 6 << 20];
    // The session of a closed file ends in the background, sometimes after its removal.
    for _ in 0..10 {
        let mut next = File::create(team.join("next")).expect("a file fits");
        fs::write(team.join("old"), &data).expect("6 MiB fit");
        fs::remove_file(team.join("old")).expect("a file can be removed");
        next.write_all(&data)
            .expect("the removed file does not count");
        drop(next);
        fs::remove_file(team.join("next")).expect("a file can be removed");
    }
}

/// Checks protocol DU14.
#[test]
fn a_file_stops_counting_with_its_last_name_in_the_quota() {
    let (cluster, team) = with_team();
    let outside = cluster.mount().join("outside");
    fs::write(&outside, vec![7; 1 << 20]).expect("a file can be written");
    fs::hard_link(&outside, team.join("a")).expect("a file can be linked");
    set_quota(&cluster);
    fs::hard_link(&outside, cluster.mount().join("beside")).expect("a link in one directory works");
    fs::hard_link(team.join("a"), team.join("b")).expect("a link in one quota works");
    for name in ["a", "b"] {
        until_used(&cluster, MIB);
        fs::remove_file(team.join(name)).expect("a name can be removed");
    }
    until_used(&cluster, 0);
}

#[test]
fn neither_a_new_name_after_a_close_nor_an_append_behind_a_hole_avoids_the_quota() {
    let (cluster, team) = with_team();
    set_quota(&cluster);
    let (large, data) = (cluster.mount().join("large"), vec![7; 20 << 20]);
    for name in [fs::rename, fs::hard_link].repeat(3) {
        fs::write(&large, &data).expect("there is no quota here");
        let named = name(&large, team.join("large")).map_err(|error| error.kind());
        assert_eq!(named, Err(ErrorKind::QuotaExceeded));
        fs::remove_file(&large).expect("it has kept its name");
    }
    // A chunk holds all bytes up to the last one that was written.
    let file = File::options()
        .create(true)
        .append(true)
        .open(team.join("log"));
    let mut file = file.expect("a file can be made");
    file.set_len(MIB - 1).expect("a file can be extended");
    file.write_all(b"x").expect("a byte can be appended");
    drop(file);
    until_used(&cluster, MIB);
}
