//! Two processes with one node id, of which one runs on a copy of the data directory
//! (protocol M13, M14).

use std::{fs, path::PathBuf, process::Command};

use rustix::process::Signal;
use tests::{binary, cluster::Cluster, process, wait};

use super::{
    jobs::LIMIT,
    lost_writes::{OldCopy, SHAPE, expect_files, write_files},
};

/// The directory of a service, with a copy of its data and a configuration for that.
struct Copied {
    role: &'static str,
    dir: PathBuf,
}

impl Copied {
    fn of(cluster: &Cluster, role: &'static str) -> Self {
        let service = format!("{role}-1");
        write_files(cluster, 1);
        OldCopy::of(cluster, &service, "data");
        cluster.wait_all_serving();
        let dir = cluster.dir().join(service);
        let config = fs::read_to_string(dir.join("config.toml")).expect("it has a configuration");
        let lines = config.lines().map(|line| match line.split_once(" = ") {
            Some((key @ ("listen" | "admin_listen"), _)) => format!("{key} = \"127.0.0.1:0\"\n"),
            Some(("data", _)) => format!("data = {:?}\n", dir.join("data.other")),
            _ => format!("{line}\n"),
        });
        fs::write(dir.join("other.toml"), String::from_iter(lines)).expect("it can be written");
        Self { role, dir }
    }

    fn start(&self, config: &str) -> process::Killed {
        let log = fs::File::create(self.dir.join("output")).expect("a file can be made");
        let mut command = Command::new(binary::path());
        command
            .args([self.role, "--config"])
            .arg(self.dir.join(config));
        process::Killed(command.stderr(log).spawn().expect("it can be started"))
    }

    fn expect_failure(&self, config: &str, reason: &str) {
        let mut started = self.start(config);
        let status = wait::until("the end of the server", LIMIT, || {
            started
                .0
                .try_wait()
                .expect("it is a child")
                .ok_or_else(String::new)
        });
        let said = fs::read_to_string(self.dir.join("output")).expect("it was made");
        assert!(!status.success() && said.contains(reason), "{said}");
    }
}

#[test]
fn copies_beside_running_servers_end_and_do_not_start_again() {
    let cluster = Cluster::with_local_namespace(&["--storage", "1", "--replicas", "1"]);
    let copies = ["storage", "meta"].map(|role| Copied::of(&cluster, role));
    write_files(&cluster, 2);
    for copy in copies {
        copy.expect_failure("other.toml", "another process has the id of node");
        let service = format!("{}-1", copy.role);
        cluster.kill(&service);
        copy.expect_failure("other.toml", "data.other/DUPLICATE");
        if copy.role == "storage" {
            // Such a node also runs if it cannot lock its directory.
            let lock = copy.dir.join("data.other/LOCK");
            fs::remove_file(&lock)
                .and_then(|()| fs::create_dir(&lock))
                .expect("it can be replaced");
            copy.expect_failure("other.toml", "data.other/DUPLICATE");
        }
        cluster.start(&service);
    }
    cluster.remount();
    expect_files(&cluster, 2);
}

#[test]
fn a_copy_without_its_volume_stays_idle_also_when_the_original_is_away() {
    let cluster = Cluster::up(&SHAPE);
    let copy = Copied::of(&cluster, "storage");
    fs::remove_dir_all(copy.dir.join("data.other")).expect("it exists");
    let mut second = copy.start("other.toml");
    wait::until("the reason", LIMIT, || {
        let said = fs::read_to_string(copy.dir.join("output")).expect("it was made");
        said.contains("stays idle").then_some(()).ok_or(said)
    });
    cluster.kill("storage-1");
    cluster.wait_node_out(1);
    write_files(&cluster, 2);
    cluster.start("storage-1");
    cluster.wait_all_serving();
    assert!(second.0.try_wait().expect("it is a child").is_none());
}

/// Its background tasks would remove chunks by an old namespace.
#[test]
fn a_replaced_metadata_server_that_cannot_write_the_mark_closes_its_store() {
    let cluster = Cluster::with_local_namespace(&SHAPE);
    let copy = Copied::of(&cluster, "meta");
    fs::create_dir(copy.dir.join("data/DUPLICATE")).expect("it can be made");
    let first = cluster.pid("meta-1");
    process::signal(first, Signal::STOP);
    let _second = copy.start("other.toml");
    write_files(&cluster, 2);
    process::signal(first, Signal::CONT);
    let lock = fs::File::open(copy.dir.join("data/LOCK")).expect("it exists");
    wait::until("the end of the lock", LIMIT, || {
        lock.try_lock().map_err(|it| it.to_string())
    });
    cluster.remount();
    expect_files(&cluster, 2);
    assert_eq!(cluster.pid("meta-1"), first);
}

/// The first process follows the maps, in which its node serves, but it has not got the second
/// generation of files.
fn replace_during_a_pause(role: &'static str) -> (Cluster, Copied) {
    // On the chains, the directory of a metadata server is only a cache, so no copy is outdated.
    let cluster = match role {
        "meta" => Cluster::with_local_namespace(&SHAPE),
        _ => Cluster::up(&SHAPE),
    };
    let service = format!("{role}-1");
    let copy = Copied::of(&cluster, role);
    let first = cluster.pid(&service);
    process::signal(first, Signal::STOP);
    if role == "storage" {
        cluster.wait_node_out(1);
    }
    let second = copy.start("other.toml");
    cluster.wait_all_serving();
    write_files(&cluster, 2);
    // The next leader has never heard of the second process.
    cluster.kill("mgmtd-1");
    drop(second);
    process::signal(first, Signal::CONT);
    cluster.start("mgmtd-1");
    wait::until("the end of the first process", LIMIT, || {
        cluster
            .service(&service)
            .pid
            .is_none()
            .then_some(())
            .ok_or_else(String::new)
    });
    copy.expect_failure("config.toml", "data/DUPLICATE");
    (cluster, copy)
}

#[test]
fn a_storage_node_that_was_replaced_during_a_pause_returns_only_by_a_resync() {
    let (cluster, copy) = replace_during_a_pause("storage");
    fs::remove_file(copy.dir.join("data/DUPLICATE")).expect("it exists");
    cluster.start("storage-1");
    cluster.wait_all_serving();
    cluster.kill("storage-2");
    cluster.kill("storage-3");
    cluster.remount();
    expect_files(&cluster, 2);
}

#[test]
fn a_metadata_server_that_was_replaced_during_a_pause_is_refused_by_the_next_leader() {
    let (cluster, copy) = replace_during_a_pause("meta");
    let _second = copy.start("other.toml");
    cluster.remount();
    expect_files(&cluster, 2);
}
