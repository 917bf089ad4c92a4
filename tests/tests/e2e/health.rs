//! While programs get errors, `penstock status` does not say "healthy" (protocol E8, OP23).

use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::{Path, PathBuf},
    process::Command,
};

use serde_json::Value;
use tests::{cluster::Cluster, run, wait};

use super::jobs::{LIMIT, admin};

/// Waits until `penstock status` has a check with this id and severity, and returns it.
pub(super) fn until_check(cluster: &Cluster, id: &str, severity: &str) -> Value {
    wait::until(id, LIMIT, || {
        let ended = cluster.command(&["status", "--json"]);
        let status: Value = serde_json::from_str(&ended.stdout).map_err(|_| ended.stderr)?;
        let mut checks = status["checks"].as_array().into_iter().flatten();
        let found = checks.find(|check| check["id"] == id && check["severity"] == severity);
        assert!(found.is_none() || ended.code == Some(1), "{status}");
        found.cloned().ok_or(ended.stdout)
    })
}

pub(super) fn until_healthy(cluster: &Cluster) {
    wait::until("the cluster to be healthy", LIMIT, || {
        let ended = cluster.command(&["status"]);
        (ended.code == Some(0)).then_some(()).ok_or(ended.stdout)
    });
}

/// A file system of 1 GiB in a file, which is mounted until this is dropped.
struct SmallFileSystem(PathBuf);

impl SmallFileSystem {
    fn at(dir: PathBuf) -> Self {
        let image = dir.with_extension("image");
        File::create(&image)
            .and_then(|file| file.set_len(1 << 30))
            .expect("a file can be made");
        fs::create_dir(&dir).expect("a directory can be made");
        run::ok("mkfs.ext4", [Path::new("-qm0"), &image]);
        run::ok("mount", [Path::new("-oloop"), &image, &dir]);
        Self(dir)
    }

    /// A new one, to which the data directory of a server has moved.
    fn under(cluster: &Cluster, server: &str) -> Self {
        let small = Self::at(cluster.dir().join("small"));
        cluster.kill(server);
        run::ok("mv", [&cluster.dir().join(server).join("data"), &small.0]);
        cluster.configure(server, "data", &format!("{:?}", small.0.join("data")));
        cluster.start(server);
        small
    }

    /// Makes a file that leaves 100 MiB, which is less than the reserve of a server.
    fn fill(&self) -> PathBuf {
        let (filler, length) = (
            self.0.join("filler"),
            available_bytes(&self.0) - (100 << 20),
        );
        run::ok(
            "fallocate",
            ["-l", &length.to_string(), &filler.display().to_string()],
        );
        filler
    }
}

impl Drop for SmallFileSystem {
    fn drop(&mut self) {
        run::run(Command::new("umount").arg("--lazy").arg(&self.0));
    }
}

/// What `df` shows as available.
fn available_bytes(path: &Path) -> u64 {
    let found = rustix::fs::statvfs(path).expect("statfs is answered");
    found.f_bavail * found.f_frsize
}

fn write_synced(path: &Path) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(&vec![7; 4 << 20])?;
    file.sync_all()
}

/// Checks protocol E12.
#[test]
fn space_that_is_freed_on_a_full_disk_takes_files_of_another_size() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let small = SmallFileSystem::under(&cluster, "storage-1");
    cluster.wait_all_serving();
    let write = |name: String, length: usize| {
        let mut file = File::create(cluster.mount().join(name))?;
        file.write_all(&vec![7; length])?;
        file.sync_all()
    };
    let count = (0..1024)
        .take_while(|it| write(format!("old-{it}"), 1 << 20).is_ok())
        .count();
    assert!(
        (300..1024).contains(&count),
        "{count} files fit into {:?}",
        small.0
    );
    for number in (0..count).step_by(6) {
        fs::remove_file(cluster.mount().join(format!("old-{number}"))).expect("it exists");
    }
    // These files take 60 % of what was freed. The chunks are removed in the background.
    for number in 0..count / 4 {
        wait::until("space for a file", LIMIT, || {
            write(format!("new-{number}"), 400 << 10).map_err(|it| it.to_string())
        });
    }
    cluster.remount();
    for number in (0..count).filter(|it| it % 6 != 0) {
        let found = fs::read(cluster.mount().join(format!("old-{number}")));
        assert!(found.expect("it can be read") == vec![7; 1 << 20]);
    }
}

#[test]
fn a_file_system_that_another_program_fills_shows_in_df_and_status() {
    // The other disk has space, but each file needs both. A namespace on the chains would add free
    // slots of other sizes, which `df` counts.
    let cluster =
        Cluster::with_local_namespace(&["--storage", "2", "--replicas", "2", "--chains", "2"]);
    let (mount, small) = (
        cluster.mount(),
        SmallFileSystem::under(&cluster, "storage-1"),
    );
    cluster.wait_all_serving();
    write_synced(&mount.join("kept")).expect("there is space");
    let until_df = |what: &str, holds: fn(u64) -> bool| {
        wait::until(what, LIMIT, || {
            let bytes = available_bytes(&mount);
            holds(bytes)
                .then_some(())
                .ok_or(format!("{bytes} bytes are available"))
        });
    };
    until_df("the size of the disk", |bytes| {
        (400 << 20..1 << 30).contains(&bytes)
    });
    until_healthy(&cluster);

    let filler = small.fill();
    until_df("df to show it before a write fails", |bytes| {
        bytes < 32 << 20
    });
    let failed =
        (0..50).find_map(|number| write_synced(&mount.join(format!("file-{number}"))).err());
    assert_eq!(
        failed.map(|error| error.kind()),
        Some(io::ErrorKind::StorageFull)
    );
    let check = until_check(&cluster, "disk-refusing", "error");
    assert!(
        check["text"].to_string().contains("disk 0 of node 1"),
        "{check}"
    );
    until_df("df to show no space", |bytes| bytes < 2 << 20);

    fs::remove_file(&filler).expect("a file can be removed");
    until_healthy(&cluster);
    until_df("the space to come back", |bytes| bytes > 400 << 20);
    write_synced(&mount.join("again")).expect("there is space again");
}

#[test]
fn a_metadata_server_that_refuses_changes_for_lack_of_space_is_an_error() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let small = SmallFileSystem::under(&cluster, "meta-1");
    let filler = small.fill();
    let make = || fs::create_dir(cluster.mount().join("new")).map_err(|error| error.kind());
    assert_eq!(make(), Err(io::ErrorKind::StorageFull));
    let check = until_check(&cluster, "disk-refusing", "error");
    assert!(
        check["text"].to_string().contains("metadata server 101"),
        "{check}"
    );
    fs::remove_file(filler).expect("a file can be removed");
    until_healthy(&cluster);
    assert_eq!(make(), Ok(()));
}

#[test]
fn the_only_metadata_server_is_an_error_while_it_is_dead_and_cannot_be_removed() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    cluster.kill("meta-1");
    until_check(&cluster, "node-away", "warning");
    admin(&cluster, "node remove 101").expect_error(1, &["the last metadata server"]);
    until_check(&cluster, "meta-unavailable", "error");
    cluster.start("meta-1");
    until_healthy(&cluster);
}
