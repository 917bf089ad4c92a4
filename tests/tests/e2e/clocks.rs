//! A protected cluster needs no correct clock, and nothing in it expires (protocol AU20).
//!
//! libfaketime gives each process a date of its own, which it reads from a file at each call. The
//! monotonic clock is real.

use std::{
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use common::{env::Env, testing::by_effort};
use serde_json::Value;
use tests::{binary, cluster::Cluster, joined, run, wait};

const LIMIT: Duration = Duration::from_secs(90);
const SHAPE: [&str; 4] = ["--storage", "1", "--replicas", "1"];
const SERVICES: [&str; 4] = ["mgmtd-1", "meta-1", "storage-1", "mount"];
const YEAR_SECONDS: i64 = 31_556_952;

fn this_year() -> i64 {
    1970 + (Env::real().wall().0 / 1_000_000_000) as i64 / YEAR_SECONDS
}

/// The dates of the processes of a cluster.
struct Clocks<'a> {
    cluster: &'a Cluster,
    library: String,
}

impl<'a> Clocks<'a> {
    fn new(cluster: &'a Cluster) -> Self {
        // The program knows the directory of the library. `-m` selects the one for several threads.
        let shown = run::ok("faketime", ["-m", "-f", "+0", "printenv", "LD_PRELOAD"]);
        fs::create_dir_all(cluster.local("")).expect("a directory can be made");
        let library = shown.stdout.trim().to_owned();
        Self { cluster, library }
    }

    fn file(&self, name: &str) -> PathBuf {
        self.cluster.local(name).with_extension("clock")
    }

    /// Sets the clock of a process, also while it runs.
    fn set(&self, name: &str, years: i64) {
        let new = self.file("new-date");
        fs::write(&new, format!("{:+}\n", years * YEAR_SECONDS)).expect("a file can be written");
        fs::rename(new, self.file(name)).expect("a file can be renamed");
    }

    fn variables(&self, name: &str) -> Vec<(&'static str, String)> {
        let file = self.file(name).display().to_string();
        let switches = [
            "FAKETIME_NO_CACHE",
            "FAKETIME_DONT_FAKE_MONOTONIC",
            "NO_FAKE_STAT",
        ];
        let mut variables = switches.map(|name| (name, "1".to_owned())).to_vec();
        variables.push(("LD_PRELOAD", self.library.clone()));
        variables.push(("FAKETIME_TIMESTAMP_FILE", file));
        variables
    }

    /// Runs a `dev` command. The processes that it starts get the clock with this name.
    fn dev(&self, name: &str, args: &[&str]) {
        let mut command = Command::new(binary::path());
        command.envs(self.variables(name)).arg("dev").args(args);
        run::run(command.arg("--data").arg(self.cluster.dir())).expect_ok("dev");
    }

    /// Checks that the last line in the log of a service has a date this many years from now.
    fn expect_logged(&self, name: &str, years: i64) {
        wait::until("a line with the false date", LIMIT, || {
            let log = fs::read_to_string(self.cluster.dir().join(format!("logs/{name}.log")));
            let log = log.expect("each service has a log");
            let year = |line: &str| line.get(..4)?.parse::<i64>().ok();
            let last = log.lines().rev().find_map(year).unwrap_or_default();
            let is_false = (last - this_year() - years).abs() <= 1;
            is_false.then_some(()).ok_or(format!("{name}: {last}"))
        });
    }

    /// Restarts each process with a clock of its own.
    fn restart(&self, years: [i64; 4]) {
        for (name, years) in SERVICES.into_iter().zip(years) {
            self.set(name, years);
            self.cluster.kill(name);
            // `up` also replaces a mount whose process has died.
            self.dev(name, &["up"]);
            self.expect_logged(name, years);
        }
    }

    /// A node joins with a clock of its own, and is removed.
    fn join_and_remove(&self, name: &str, years: i64, meanwhile: impl FnOnce()) {
        let cluster = self.cluster;
        let token = joined::invite(cluster, name, &[]);
        meanwhile();
        self.set(name, years);
        let dir = cluster.local(name);
        let _node = joined::Node::start(cluster, &dir, &token, &self.variables(name));
        let removed = cluster.command(&["admin", "access", "remove", name]);
        removed.expect_ok("access remove");
    }
}

fn write_and_read(cluster: &Cluster, name: &str) {
    let path = cluster.mount().join(name);
    fs::write(&path, name).expect("a file can be written");
    let synced = fs::File::open(&path).and_then(|file| file.sync_all());
    synced.expect("it can be synced");
    expect_file(cluster, name);
}

fn expect_file(cluster: &Cluster, name: &str) {
    let read = fs::read_to_string(cluster.mount().join(name));
    assert_eq!(read.expect("the file is there"), name);
}

/// The year that the metadata server gives to a new directory.
fn year_of_new(path: &Path) -> i64 {
    fs::create_dir(path).expect("a directory can be made");
    1970 + fs::metadata(path).expect("it is there").mtime() / YEAR_SECONDS
}

#[test]
fn clocks_may_differ_and_jump_by_ten_years() {
    if !run::installed("faketime") {
        return;
    }
    let cluster = Cluster::up(&SHAPE);
    let clocks = Clocks::new(&cluster);
    write_and_read(&cluster, "before");
    clocks.restart([10, -10, 10, -10]);
    write_and_read(&cluster, "different");
    let jump = |years: [i64; 4]| {
        for (name, years) in SERVICES.into_iter().zip(years) {
            clocks.set(name, years);
        }
    };
    // The invitations are made before the jumps.
    clocks.join_and_remove("first", 10, || jump([-10, 10, -10, 10]));
    clocks.expect_logged("mgmtd-1", -10);
    write_and_read(&cluster, "jumped");
    assert!(year_of_new(&cluster.mount().join("d")) >= this_year() + 9);
    clocks.join_and_remove("second", -10, || jump([10, -10, 10, -10]));
    clocks.expect_logged("mgmtd-1", 10);
    write_and_read(&cluster, "back");
    clocks.restart([-10, -10, 0, 10]);
    for name in ["before", "different", "jumped", "back"] {
        expect_file(&cluster, name);
    }
}

#[test]
fn removed_files_are_collected_after_the_clock_was_set_back() {
    if !run::installed("faketime") {
        return;
    }
    let cluster = Cluster::up(&SHAPE);
    let clocks = Clocks::new(&cluster);
    cluster.dev(&["down"]).expect_ok("dev down");
    clocks.set("all", 10);
    clocks.dev("all", &["up"]);
    write_and_read(&cluster, "removed");
    clocks.set("all", 0);
    fs::remove_file(cluster.mount().join("removed")).expect("it can be removed");
    wait::until("the chunks to be removed", LIMIT, || {
        let held = cluster.command(&["admin", "file", "orphans", "--json"]);
        let counts: Value = serde_json::from_str(&held.stdout).unwrap_or_default();
        (counts["files"] == 0).then_some(()).ok_or(held.stdout)
    });
}

#[test]
fn a_copy_of_the_data_directories_starts_in_2040() {
    if !run::installed("faketime") {
        return;
    }
    let cluster = Cluster::up(&SHAPE);
    let clocks = Clocks::new(&cluster);
    write_and_read(&cluster, "old");
    cluster.dev(&["down"]).expect_ok("dev down");
    for name in &SERVICES[..3] {
        let (dir, original) = (cluster.dir().join(name), cluster.local(name));
        fs::rename(&dir, &original).expect("a directory can be moved");
        run::ok("cp", [Path::new("-a"), &original, &dir]);
    }
    clocks.set("all", 2040 - this_year());
    clocks.dev("all", &["up"]);
    expect_file(&cluster, "old");
    write_and_read(&cluster, "new");
    assert_eq!(year_of_new(&cluster.mount().join("d")), 2040);
    clocks.join_and_remove("node", 0, || ());
}

#[test]
fn all_goes_on_after_the_managers_were_away_for_longer_than_leases_and_sessions() {
    let away = by_effort(13, 13, 600);
    let cluster = Cluster::up(&[&SHAPE[..], &["--mgmtd", "3"]].concat());
    let managers = ["mgmtd-1", "mgmtd-2", "mgmtd-3"];
    for name in managers {
        // Clients renew their sessions every 10 s.
        cluster.configure(name, "client_session_ms", "12000");
        cluster.kill(name);
        cluster.start(name);
    }
    write_and_read(&cluster, "before");
    managers.iter().for_each(|name| cluster.kill(name));
    wait::pause(Duration::from_secs(away));
    cluster.dev_up(&[]).expect_ok("dev up");
    cluster.wait_all_serving();
    expect_file(&cluster, "before");
    write_and_read(&cluster, "after");
    let token = joined::invite(&cluster, "new", &[]);
    let _node = joined::Node::start(&cluster, &cluster.local("new"), &token, &[]);
    let removed = cluster.command(&["admin", "access", "remove", "new"]);
    removed.expect_ok("access remove");
}
