//! A single manager starts from an old copy of its data directory (protocol RM1, RM2).

use std::{fs, process::Command};

use tests::{binary, cluster::Cluster, run, wait};

use super::{
    health::{until_check, until_healthy},
    jobs::{LIMIT, admin},
    lost_writes::{OldCopy, SHAPE, expect_files, give_up, until_state, write_files},
};

/// A cluster in which node 1 lacks the second generation of files, and a copy of the manager in
/// which it still serves.
fn with_old_manager() -> (Cluster, OldCopy) {
    let cluster = Cluster::up(&SHAPE);
    write_files(&cluster, 1);
    // So the manager starts from snapshots, and not only from its log.
    cluster.configure("mgmtd-1", "raft.snapshot_entries", "4");
    let copy = OldCopy::of(&cluster, "mgmtd-1", "data");
    cluster.wait_all_serving();
    cluster.kill("storage-1");
    cluster.wait_node_out(1);
    write_files(&cluster, 2);
    (cluster, copy)
}

/// Starts a node that does not become ready, and waits until it says why.
fn start_refused(cluster: &Cluster, name: &str) {
    let mut starting = Command::new("timeout");
    starting.arg("2").arg(binary::path());
    run::run(
        starting
            .args(["dev", "start", name, "--data"])
            .arg(cluster.dir()),
    );
    wait::until("the reason", LIMIT, || {
        let said = cluster.service(name).reason.unwrap_or_default();
        said.contains("old copy").then_some(()).ok_or(said)
    });
}

#[test]
fn an_old_manager_that_has_overtaken_the_lost_versions_destroys_nothing() {
    let (cluster, copy) = with_old_manager();
    cluster.kill_all();
    copy.exchange();
    cluster.configure("mgmtd-1", "last_serving_wait_ms", "0");
    cluster.start("mgmtd-1");
    // The manager cannot know better yet: it hears only the node that was away.
    cluster.start("storage-1");
    give_up(&cluster, &[2, 3]);
    until_state(&cluster, "serving", 1);
    for line in ["job pause", "job resume"].repeat(10) {
        admin(&cluster, line).expect_ok(line);
    }
    start_refused(&cluster, "storage-2");
    let check = until_check(&cluster, "map-behind", "error");
    let words = check["text"].as_str().expect("a text").split([' ', ',']);
    let numbers: Vec<u64> = words.filter_map(|word| word.parse().ok()).collect();
    assert!(
        matches!(numbers[..], [2, theirs, own] if own > theirs),
        "{check}"
    );
    assert!(check["remedy"].to_string().contains("--recover"), "{check}");

    // What the manual says.
    cluster.kill_all();
    copy.exchange();
    fs::remove_file(cluster.dir().join("storage-1/data/MAP")).expect("the node has stored its map");
    cluster.dev_up(&[]).expect_ok("dev up");
    cluster.wait_all_serving();
    expect_files(&cluster, 2);
}

#[test]
fn an_old_manager_among_running_nodes_changes_nothing() {
    let (cluster, copy) = with_old_manager();
    cluster.kill("mgmtd-1");
    copy.exchange();
    cluster.start("mgmtd-1");
    until_check(&cluster, "map-behind", "error");
    let before = format!("{:?}", cluster.chains());
    start_refused(&cluster, "storage-1");
    admin(&cluster, "node drain 2 --no-wait").expect_error(1, &["old copy"]);
    assert_eq!(format!("{:?}", cluster.chains()), before);

    cluster.kill("mgmtd-1");
    copy.exchange();
    cluster.start("mgmtd-1");
    cluster.wait_all_serving();
    cluster.remount();
    expect_files(&cluster, 2);
}

#[test]
fn a_node_that_cannot_store_the_map_serves_and_says_so() {
    let cluster = Cluster::up(&["--storage", "2", "--replicas", "2", "--chains", "1"]);
    let obstacle = cluster.dir().join("storage-1/data/MAP.new");
    wait::until("a moment between two writes", LIMIT, || {
        fs::create_dir(&obstacle).map_err(|error| error.to_string())
    });
    cluster.kill("storage-2");
    write_files(&cluster, 1);
    until_check(&cluster, "map-not-stored", "warning");
    fs::remove_dir(&obstacle).expect("it is empty");
    cluster.start("storage-2");
    until_healthy(&cluster);
}
