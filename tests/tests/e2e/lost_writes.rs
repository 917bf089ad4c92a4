//! A disk returns without its last writes, mostly after all storage nodes have died
//! (protocol DU4, DU5, C8).

use std::{
    fs::{self, File},
    io::Write as _,
    path::PathBuf,
    process::Command,
};

use rustix::process::Signal;
use tests::{binary, cluster::Cluster, process, run, wait};

use super::{
    health::until_check,
    jobs::{LIMIT, admin},
};

pub(super) const SHAPE: [&str; 6] = ["--storage", "3", "--replicas", "3", "--chains", "2"];
const FILE_BYTES: usize = 100_000;

/// Writes and syncs ten files for each generation so far, so that old ones change and new ones
/// appear.
pub(super) fn write_files(cluster: &Cluster, generation: u8) {
    for number in 0..10 * generation {
        let path = cluster.mount().join(format!("file-{number}"));
        let mut file = File::create(path).expect("a file can be made");
        let written = file.write_all(&vec![generation * 50 + number; FILE_BYTES]);
        written
            .and_then(|()| file.sync_all())
            .expect("it can be written and synced");
    }
}

pub(super) fn expect_files(cluster: &Cluster, generation: u8) {
    let is_wrong = |number: &u8| {
        let found = fs::read(cluster.mount().join(format!("file-{number}")));
        found.expect("it can be read") != vec![generation * 50 + number; FILE_BYTES]
    };
    let wrong: Vec<u8> = (0..10 * generation).filter(is_wrong).collect();
    assert!(
        wrong.is_empty(),
        "these synced files have other content: {wrong:?}"
    );
}

/// A copy of a directory of a service, made while that wrote nothing.
pub(super) struct OldCopy(PathBuf);

impl OldCopy {
    pub(super) fn of(cluster: &Cluster, service: &str, dir: &str) -> Self {
        let dir = cluster.dir().join(service).join(dir);
        cluster.kill(service);
        run::ok("cp", [&"-a".into(), &dir, &dir.with_extension("other")]);
        cluster.start(service);
        Self(dir)
    }

    /// A copy that has the present versions of the chains, like a disk that loses synced writes.
    fn of_running(cluster: &Cluster, service: &str, dir: &str) -> Self {
        let dir = cluster.dir().join(service).join(dir);
        // The manager pauses too, so that it does not take the node out.
        let pids = ["mgmtd-1", service].map(|name| cluster.pid(name));
        for pid in pids {
            process::signal(pid, Signal::STOP);
        }
        run::ok("cp", [&"-a".into(), &dir, &dir.with_extension("other")]);
        for pid in pids.into_iter().rev() {
            process::signal(pid, Signal::CONT);
        }
        Self(dir)
    }

    /// Exchanges the directory and its copy.
    pub(super) fn exchange(&self) {
        let [dir, other, aside] = ["", "other", "aside"].map(|it| self.0.with_extension(it));
        for (from, to) in [(&dir, &aside), (&other, &dir), (&aside, &other)] {
            fs::rename(from, to).expect("a directory can be renamed");
        }
    }
}

/// Waits until each chain has this many targets in a state.
pub(super) fn until_state(cluster: &Cluster, state: &str, count: usize) {
    wait::until(state, LIMIT, || {
        let chains = cluster.chains();
        let mut counts = chains
            .iter()
            .map(|chain| chain.targets.iter().filter(|it| it.state == state).count());
        counts
            .all(|found| found == count)
            .then_some(())
            .ok_or(format!("{chains:?}"))
    });
}

/// Tells the managers that no chain has to wait for these nodes.
pub(super) fn give_up(cluster: &Cluster, nodes: &[u32]) {
    until_state(cluster, "last_serving", 3);
    for node in nodes {
        admin(cluster, &format!("node drain {node} --no-wait")).expect_ok("node drain");
    }
}

/// A cluster with two generations of files, and a copy of the disk of node 1 that has only the
/// first.
fn with_old_disk() -> (Cluster, OldCopy) {
    let cluster = Cluster::up(&SHAPE);
    write_files(&cluster, 1);
    let copy = OldCopy::of_running(&cluster, "storage-1", "data/disk-0");
    cluster.wait_all_serving();
    write_files(&cluster, 2);
    (cluster, copy)
}

#[test]
fn an_old_disk_that_starts_first_does_not_replace_the_good_replicas() {
    let (cluster, copy) = with_old_disk();
    cluster.kill_all();
    copy.exchange();
    cluster.start("mgmtd-1");
    cluster.start("storage-1");
    cluster.dev_up(&[]).expect_ok("dev up");
    cluster.wait_all_serving();
    expect_files(&cluster, 2);
    // The old disk has got the writes back.
    cluster.kill("storage-2");
    cluster.kill("storage-3");
    until_state(&cluster, "serving", 1);
    cluster.remount();
    expect_files(&cluster, 2);
}

#[test]
fn nodes_that_die_together_while_the_manager_runs_are_all_compared() {
    let (cluster, copy) = with_old_disk();
    let nodes = ["storage-1", "storage-2", "storage-3"];
    for pid in nodes.map(|name| cluster.pid(name)) {
        process::signal(pid, Signal::KILL);
    }
    until_state(&cluster, "last_serving", 3);
    copy.exchange();
    nodes.iter().for_each(|name| cluster.start(name));
    cluster.wait_all_serving();
    cluster.remount();
    expect_files(&cluster, 2);
}

/// Stops a storage node in order, and waits until the chains have continued without it.
fn stop(cluster: &Cluster, service: &str, serving: usize) {
    cluster
        .dev(&["kill", service, "--signal", "TERM"])
        .expect_ok("dev kill");
    until_state(cluster, "serving", serving);
    wait::until("the end of the node", LIMIT, || {
        cluster
            .service(service)
            .pid
            .is_none()
            .then_some(())
            .ok_or_else(String::new)
    });
}

/// Starts storage node 1 with the old disk. `dev start` would wait for its targets in vain.
fn start_stale(cluster: &Cluster, copy: &OldCopy) -> process::Killed {
    copy.exchange();
    let log = File::create(cluster.dir().join("logs/stale.log")).expect("a file can be made");
    let mut command = Command::new(binary::path());
    command
        .args(["storage", "--config"])
        .arg(cluster.dir().join("storage-1/config.toml"));
    process::Killed(command.stderr(log).spawn().expect("it can be started"))
}

/// Forces each chain to continue with the target that `penstock status` names.
fn follow_the_remedy(cluster: &Cluster) {
    let mut forced = Vec::new();
    for _ in cluster.chains() {
        let remedy = wait::until("a remedy for another chain", LIMIT, || {
            let remedy = until_check(cluster, "replica-stale", "error")["remedy"].to_string();
            if forced.contains(&remedy) {
                Err(remedy)
            } else {
                Ok(remedy)
            }
        });
        let (_, command) = remedy
            .trim_matches('"')
            .split_once(": penstock ")
            .expect("it names a command");
        let mut args = Vec::from_iter(command.split(' '));
        let refusal = cluster.command(&args);
        assert!(
            refusal.code != Some(0) && refusal.stderr.contains("--accept-loss"),
            "{}",
            refusal.stderr
        );
        args.push("--accept-loss");
        cluster.command(&args).expect_ok("force-last-serving");
        forced.push(remedy);
    }
}

#[test]
fn an_old_disk_of_the_node_that_stopped_last_does_not_replace_the_good_replicas() {
    // A namespace on the chains would write to the last node, and lose that.
    let cluster = Cluster::with_local_namespace(&SHAPE);
    write_files(&cluster, 1);
    let copy = OldCopy::of(&cluster, "storage-1", "data/disk-0");
    cluster.wait_all_serving();
    write_files(&cluster, 2);
    for (node, serving) in [(3, 2), (2, 1), (1, 0)] {
        stop(&cluster, &format!("storage-{node}"), serving);
    }
    let _stale = start_stale(&cluster, &copy);
    cluster.start("storage-2");
    cluster.start("storage-3");
    until_state(&cluster, "waiting", 2);
    follow_the_remedy(&cluster);
    cluster.wait_all_serving();
    cluster.remount();
    expect_files(&cluster, 2);
}

#[test]
fn an_only_replica_that_is_stale_waits_for_its_newest_disk_or_an_operator() {
    let cluster =
        Cluster::with_local_namespace(&["--storage", "1", "--replicas", "1", "--chains", "1"]);
    write_files(&cluster, 1);
    let copy = OldCopy::of(&cluster, "storage-1", "data/disk-0");
    cluster.wait_all_serving();
    write_files(&cluster, 2);
    stop(&cluster, "storage-1", 0);
    let stale = start_stale(&cluster, &copy);
    until_check(&cluster, "replica-stale", "error");
    drop(stale);
    copy.exchange();
    cluster.start("storage-1");
    cluster.remount();
    expect_files(&cluster, 2);
    stop(&cluster, "storage-1", 0);
    let _stale = start_stale(&cluster, &copy);
    follow_the_remedy(&cluster);
    cluster.wait_all_serving();
}

#[test]
fn an_old_disk_alone_waits_for_a_second_one_however_late_that_is() {
    let (cluster, copy) = with_old_disk();
    cluster.kill_all();
    copy.exchange();
    cluster.configure("mgmtd-1", "last_serving_wait_ms", "200");
    cluster.start("mgmtd-1");
    cluster.start("storage-1");
    let check = until_check(&cluster, "chain-unavailable", "error");
    assert!(
        check["remedy"].to_string().contains("node drain"),
        "{check}"
    );
    until_check(&cluster, "node-away", "warning");
    until_state(&cluster, "serving", 0);
    cluster.start("storage-2");
    until_state(&cluster, "serving", 2);
    cluster.dev_up(&[]).expect_ok("dev up");
    expect_files(&cluster, 2);
}

#[test]
fn a_resync_warns_when_good_disks_return_after_they_were_given_up() {
    let (cluster, copy) = with_old_disk();
    cluster.kill_all();
    copy.exchange();
    cluster.configure("mgmtd-1", "last_serving_wait_ms", "200");
    cluster.start("mgmtd-1");
    cluster.start("storage-1");
    give_up(&cluster, &[2, 3]);
    until_state(&cluster, "serving", 1);
    cluster.start("storage-2");
    until_state(&cluster, "serving", 2);
    let log = fs::read_to_string(cluster.dir().join("logs/storage-2.log")).expect("there is a log");
    let mut warnings = log.lines().filter(|line| line.contains("WARN"));
    assert!(
        warnings.any(|line| line.contains("the resync undoes a committed version")),
        "{log}"
    );
}
