//! Removed files leave nothing behind, even if servers die in the meantime.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

use common::testing::by_effort;
use serde::Deserialize;
use tests::{cluster::Cluster, run, wait};

const SHAPE: [&str; 4] = ["--storage", "3", "--replicas", "3"];
const DIRECTORIES: usize = 4;
/// Small, so that files are created quickly. Each file uses a chunk on three disks.
const BYTES: usize = 5000;
/// The time from the last removal until all chunks are removed. For larger numbers of files, a
/// second is added for each group of this many files.
const LIMIT: Duration = Duration::from_secs(60);
const FILES_PER_SECOND: u64 = 500;

/// The output of `admin file orphans --json`.
#[derive(Debug, Deserialize)]
struct StoredFiles {
    files: u64,
    unlinked: u64,
    unknown: u64,
}

#[test]
fn files_removed_while_servers_die_leave_no_chunk_behind() {
    // The log of the namespace grows by some records for each file, on the same disks.
    remove_while_servers_die(&Cluster::up(&SHAPE), BYTES);
}

#[test]
fn files_removed_while_servers_die_give_all_their_space_back() {
    remove_while_servers_die(&Cluster::with_local_namespace(&SHAPE), 0);
}

/// For each file, `logged_bytes` may stay in use.
fn remove_while_servers_die(cluster: &Cluster, logged_bytes: usize) {
    let files: usize = by_effort(1000, 5000, 100_000);
    let files = files.next_multiple_of(DIRECTORIES);
    let before = used_bytes(cluster);
    let directories: Vec<_> = (0..DIRECTORIES)
        .map(|number| cluster.mount().join(format!("d{number}")))
        .collect();
    each(&directories, |directory| {
        fs::create_dir(directory).expect("a directory can be made");
        for file in 0..files / DIRECTORIES {
            fs::write(directory.join(file.to_string()), [7; BYTES]).expect("a file can be written");
        }
    });
    wait::until("the files to be stored", LIMIT, || {
        let held = held(cluster).files;
        (held >= files as u64)
            .then_some(())
            .ok_or_else(|| format!("{held} files"))
    });
    let full = wait::until("the files to take space", LIMIT, || {
        let used = used_bytes(cluster);
        let enough = used >= before + (files * BYTES) as u64;
        enough
            .then_some(used)
            .ok_or_else(|| format!("{used} bytes"))
    });
    let deaths = remove_and_kill(cluster, &directories, files);
    let removed = wait::now();
    let limit = LIMIT + Duration::from_secs(files as u64 / FILES_PER_SECOND);
    let left = wait::until("the chunks to go", limit, || {
        let used = used_bytes(cluster);
        let still = format!("{used} bytes used, {before} before");
        // Counting sends requests for each remaining file, and this load would delay the removals.
        if used > before + (files * logged_bytes) as u64 {
            return Err(still);
        }
        let held = held(cluster);
        match held.files {
            0 => Ok(used),
            _ => Err(format!("{still}, {held:?}")),
        }
    });
    run::note(&format!(
        "{files} files removed, {deaths} deaths; nothing left after {:.1} s; used bytes {before}, {full}, {left}",
        wait::now().duration_since(removed).as_secs_f64()
    ));
}

/// Removes the directories with their files, and kills servers meanwhile. Returns how many it has
/// killed.
fn remove_and_kill(cluster: &Cluster, directories: &[PathBuf], files: usize) -> usize {
    let (mut deaths, removed) = (0, AtomicUsize::new(0));
    std::thread::scope(|scope| {
        let removing = scope.spawn(|| {
            each(directories, |directory| {
                for entry in fs::read_dir(directory).expect("it can be listed") {
                    let path = entry.expect("it can be listed").path();
                    fs::remove_file(path).expect("a file can be removed");
                    removed.fetch_add(1, Relaxed);
                }
                fs::remove_dir(directory).expect("a directory can be removed");
            });
        });
        let victims = ["meta-1", "storage-2", "storage-1", "meta-1", "storage-3"];
        for victim in victims.into_iter().cycle() {
            cluster.kill(victim);
            wait::pause(Duration::from_millis(300));
            cluster.start(victim);
            deaths += 1;
            if removing.is_finished() && deaths >= victims.len() {
                break;
            }
            // On the chains, each death pauses the removals. They need some time between two
            // deaths.
            wait::until("further removals", LIMIT, || {
                let count = removed.load(Relaxed);
                let goes_on = count >= files / 10 * deaths || removing.is_finished();
                goes_on.then_some(()).ok_or(format!("{count} are removed"))
            });
        }
    });
    deaths
}

/// Runs `work` for all directories at the same time.
fn each(directories: &[PathBuf], work: impl Fn(&Path) + Sync) {
    std::thread::scope(|scope| {
        for directory in directories {
            scope.spawn(|| work(directory));
        }
    });
}

fn held(cluster: &Cluster) -> StoredFiles {
    let ended = cluster
        .command(&["admin", "file", "orphans", "--json"])
        .expect_ok("admin file orphans");
    let held: StoredFiles = serde_json::from_str(&ended.stdout).expect("its JSON is as documented");
    assert!(held.unlinked + held.unknown <= held.files, "{held:?}");
    held
}

/// The bytes on the fullest disk. The figure of `df` would also depend on what other tests write to
/// the same file system.
fn used_bytes(cluster: &Cluster) -> u64 {
    let disks = super::jobs::json(cluster, "disk list");
    let used = disks.iter().filter_map(|disk| disk["used_bytes"].as_u64());
    used.max().expect("the cluster has disks")
}
