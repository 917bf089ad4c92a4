//! Quotas and cache directories that several mounts fill at once (protocol QU1 to QU4, TR6).

use std::{
    fs::{self, File},
    io::{self, ErrorKind, Seek as _, Write as _},
    path::Path,
    thread,
};

use tests::{
    cluster::Cluster,
    run::{self, Ended},
    second_mount::SecondMount,
};

const MIB: u64 = 1 << 20;
const LIMIT: u64 = 64 * MIB;

/// Runs `work` on four mounts at the same time, with the number of the mount and the same directory
/// on each.
fn on_four_mounts(cluster: &Cluster, directory: &str, work: impl Fn(u64, &Path) + Sync) {
    let mounts = ["a", "b", "c", "d"].map(|name| SecondMount::named(cluster, name));
    thread::scope(|scope| {
        for (number, mount) in (0..).zip(&mounts) {
            let (work, directory) = (&work, mount.path().join(directory));
            scope.spawn(move || work(number, &directory));
        }
    });
}

/// The lengths of the files in a directory.
fn lengths(directory: &Path) -> Vec<u64> {
    let entries = fs::read_dir(directory).expect("the directory can be listed");
    let found = entries.filter_map(|entry| entry.ok()?.metadata().ok());
    found.map(|found| found.len()).collect()
}

/// The first entry of a list of quotas or caches; null if it is empty.
pub(super) fn first(cluster: &Cluster, command: &str) -> serde_json::Value {
    let listed = fileset(cluster, &format!("{command} --json")).expect_ok(command);
    let all: Vec<serde_json::Value> = serde_json::from_str(&listed.stdout).expect("it prints JSON");
    all.into_iter().next().unwrap_or_default()
}

/// Each mount fills the directory in another way: one stream, small files, appends, and
/// fallocate(2) before each write.
fn fill(number: u64, directory: &Path) -> io::Result<()> {
    let (path, block) = (directory.join(number.to_string()), [7; 100_000]);
    let mut stream = File::create(&path)?;
    for round in 1..=2 * LIMIT / 100_000 {
        match number {
            0 => stream.write_all(&block)?,
            1 => fs::write(directory.join(format!("small-{round}")), block)?,
            2 => File::options()
                .append(true)
                .open(&path)?
                .write_all(&block)?,
            _ => {
                let (flags, end) = (rustix::fs::FallocateFlags::empty(), round * 100_000);
                rustix::fs::fallocate(&stream, flags, 0, end)?;
                if let Err(error) = stream.write_all(&block) {
                    // The rest is a hole, which does not count, and the caller adds up lengths.
                    let written = stream.stream_position()?;
                    stream.set_len(written)?;
                    return Err(error);
                }
            }
        }
    }
    Ok(())
}

#[test]
fn four_mounts_fill_a_quota_and_do_not_exceed_it() {
    let cluster = Cluster::up(&["--storage", "2", "--replicas", "2"]);
    let team = cluster.mount().join("team");
    fs::create_dir(&team).expect("a directory can be made");
    fs::write(team.join("before"), [1; 1 << 20]).expect("a file can be written");
    let set = fileset(&cluster, "set /team --max-bytes 64MiB").expect_ok("fileset set");
    assert!(
        set.stdout.contains("/team") && set.stdout.contains("1.0 MiB"),
        "{set:?}"
    );
    on_four_mounts(&cluster, "team", |number, directory| {
        let error = fill(number, directory).expect_err("the quota ends it");
        assert_eq!(
            error.kind(),
            ErrorKind::QuotaExceeded,
            "mount {number}: {error}"
        );
    });
    let (sum, count) = (
        lengths(&team).iter().sum::<u64>(),
        lengths(&team).len() as u64,
    );
    run::note(&format!("{sum} of {LIMIT} bytes were written"));
    assert!((LIMIT / 100 * 95..=LIMIT).contains(&sum), "{sum}");
    assert_eq!(first(&cluster, "list --quotas")["used"]["bytes"], sum);

    fileset(&cluster, &format!("set /team --max-files {}", count + 2)).expect_ok("fileset set");
    let shown = rustix::fs::statvfs(&team).expect("statfs works");
    assert_eq!(shown.f_blocks * shown.f_frsize, LIMIT);
    assert_eq!(shown.f_bavail, (LIMIT - sum) / shown.f_frsize);
    assert_eq!((shown.f_files, shown.f_ffree), (count + 2, 1));
    fs::create_dir(team.join("last")).expect("one more fits");
    let refused = File::create(team.join("more")).expect_err("no file fits");
    assert_eq!(refused.kind(), ErrorKind::QuotaExceeded);

    fileset(&cluster, "remove /team").expect_ok("fileset remove");
    fs::write(team.join("more"), vec![1; 8 << 20]).expect("there is no quota");
    assert!(first(&cluster, "list --quotas").is_null());
}

#[test]
fn four_mounts_fill_a_cache_ten_times_and_it_keeps_what_is_used() {
    let cluster = Cluster::up(&["--storage", "2", "--replicas", "2"]);
    let cache = cluster.mount().join("cache");
    fs::create_dir(&cache).expect("a directory can be made");
    let value = vec![9; 512 << 10];
    for name in ["used", "unused"] {
        fs::write(cache.join(name), &value).expect("a file can be written");
    }
    let set = "set /cache --cache 64MiB";
    fileset(&cluster, set).expect_error(1, &["not empty", "--include-existing"]);
    fileset(&cluster, &format!("{set} --include-existing")).expect_ok("fileset set");
    on_four_mounts(&cluster, "cache", |number, directory| {
        for round in 0..10 * LIMIT / 4 / value.len() as u64 {
            let stored = fs::write(directory.join(format!("{number}-{round}")), &value);
            stored.expect("a cache refuses nothing");
            assert!(fs::read(directory.join("used")).expect("it is kept") == value);
            if round % 64 == 16 * number {
                let used = first(&cluster, "list --caches")["used"]["bytes"].as_u64();
                assert!(used.is_some_and(|used| used <= LIMIT), "{used:?}");
            }
        }
    });
    let sum: u64 = lengths(&cache).iter().sum();
    assert!((LIMIT / 100 * 90..=LIMIT).contains(&sum), "{sum}");
    assert!(!cache.join("unused").exists());
}

/// Runs `penstock fileset`.
pub(super) fn fileset(cluster: &Cluster, line: &str) -> Ended {
    cluster.command(&Vec::from_iter(
        ["fileset"].into_iter().chain(line.split(' ')),
    ))
}
