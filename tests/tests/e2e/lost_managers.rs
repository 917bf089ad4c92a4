//! All managers are lost, and one command makes a new one from the files of the storage nodes
//! (protocol RM3 to RM7).

use std::{fs, path::Path};

use serde_json::Value;
use tests::{cluster::Cluster, joined::Node, run, run::Ended, wait};

use super::{
    check::findings,
    health::until_healthy,
    jobs::{LIMIT, admin, json},
    lost_writes::{expect_files, write_files},
};

/// Recovers into the directory of the first manager, from the directories of these services.
fn recover(cluster: &Cluster, listen: &str, from: &[&str], more: &[&str]) -> Ended {
    let path = |name: &str| cluster.dir().join(name).display().to_string();
    let (data, from) = (
        path("mgmtd-1"),
        Vec::from_iter(from.iter().map(|name| path(name))),
    );
    let words = [
        "mgmtd",
        "--recover",
        "--data",
        &data,
        "--listen",
        listen,
        "--from",
    ]
    .into_iter();
    run::penstock(
        words
            .chain(from.iter().map(String::as_str))
            .chain(more.iter().copied()),
    )
}

/// Ends all processes, and moves the directory of the manager to `old`. Returns its address.
fn lose_manager(cluster: &Cluster) -> String {
    let address = cluster.service("mgmtd-1").address;
    cluster.kill_all();
    fs::rename(cluster.dir().join("mgmtd-1"), cluster.dir().join("old")).expect("it can be moved");
    address.split('#').next().expect("an address").to_owned()
}

/// Does what the command has said. `dev` does not know the new manager, so the processes are
/// started here.
fn follow_advice(cluster: &Cluster, advice: &str, servers: &[&str]) -> Vec<Node> {
    assert!(advice.contains("MUST NEVER START AGAIN"), "{advice}");
    let line = advice
        .lines()
        .find(|line| line.starts_with("mgmtd = "))
        .expect("it prints the line");
    let files = servers
        .iter()
        .map(|name| format!("{name}/config.toml"))
        .chain(["cluster.toml".to_owned()]);
    for file in files.map(|name| cluster.dir().join(name)) {
        run::ok(
            "sed",
            [
                "-i",
                &format!("s/^mgmtd = .*/{line}/"),
                &file.display().to_string(),
            ],
        );
    }
    let nodes = ["mgmtd-1"]
        .iter()
        .chain(servers)
        .map(|name| Node::alone(cluster, name))
        .collect();
    until_healthy(cluster);
    run::ok("umount", ["--lazy".as_ref(), cluster.mount().as_os_str()]);
    mount(cluster, "mount");
    nodes
}

fn mount(cluster: &Cluster, verb: &str) {
    let point = cluster.mount().display().to_string();
    match verb {
        "mount" => cluster.command(&[verb, &point, "--transport=tcp"]),
        _ => run::penstock([verb, &point]),
    }
    .expect_ok(verb);
}

fn flip_a_bit(file: &Path) {
    let mut bytes = fs::read(file).expect("it can be read");
    bytes[9] ^= 1;
    fs::write(file, bytes).expect("it can be written");
}

#[test]
fn the_managers_are_lost_during_a_drain_after_a_node_was_away() {
    let cluster = Cluster::up(&["--storage", "4", "--replicas", "3", "--chains", "4"]);
    write_files(&cluster, 1);
    cluster.kill("storage-1");
    cluster.wait_node_out(1);
    write_files(&cluster, 2);
    admin(&cluster, "node drain 2 --no-wait").expect_ok("drain");
    wait::until("a move", LIMIT, || {
        let chains = cluster.chains();
        chains
            .iter()
            .any(|it| it.targets.len() > 3)
            .then_some(())
            .ok_or(format!("{chains:?}"))
    });
    write_files(&cluster, 3);
    let listen = lose_manager(&cluster);
    let nodes = ["storage-1", "storage-2", "storage-3", "storage-4"];
    // The node that was away cannot stand in for the others.
    recover(&cluster, &listen, &nodes[..1], &[])
        .expect_error(1, &["are missing: 2, 3, 4", "--accept-loss"]);
    let third = cluster.dir().join("storage-3/data/MAP");
    flip_a_bit(&third);
    recover(&cluster, &listen, &nodes, &[])
        .expect_error(1, &["storage-3/data counts as missing", "are missing: 3."]);
    flip_a_bit(&third);
    let advice = recover(&cluster, &listen, &nodes, &[])
        .expect_ok("recover")
        .stdout;
    recover(&cluster, &listen, &nodes, &[]).expect_error(1, &["is not empty"]);
    let _servers = follow_advice(&cluster, &advice, &[&nodes[..], &["meta-1"]].concat());
    expect_files(&cluster, 3);
    write_files(&cluster, 4);
    expect_files(&cluster, 4);
    assert!(
        findings(&cluster, "--data")
            .iter()
            .all(|it| it == "unknown-target -")
    );
    // The group can grow again.
    let invited: Value = serde_json::from_str(
        &admin(&cluster, "access invite mgmtd --json")
            .expect_ok("invite")
            .stdout,
    )
    .expect("JSON");
    let _second = Node::with_directory(
        "mgmtd",
        &cluster.dir().join("second"),
        &["--join", invited["token"].as_str().expect("a token")],
    );
    wait::until("a second manager", LIMIT, || {
        let group = json(&cluster, "manager list");
        group
            .iter()
            .any(|it| it["part"] == "follower")
            .then_some(())
            .ok_or(format!("{group:?}"))
    });
    mount(&cluster, "umount");
}

#[test]
fn the_managers_and_the_metadata_server_are_lost_just_after_a_new_image() {
    let cluster = Cluster::up(&["--storage", "3", "--replicas", "2", "--chains", "3"]);
    write_files(&cluster, 1);
    admin(&cluster, "node drain 3").expect_ok("drain");
    // `backup continue` makes the server write its store as a new image.
    cluster.kill("meta-1");
    admin(
        &cluster,
        &format!("backup continue {}", cluster.dir().join("meta-1").display()),
    )
    .expect_ok("continue");
    cluster.start("meta-1");
    write_files(&cluster, 2);
    let listen = lose_manager(&cluster);
    fs::remove_dir_all(cluster.dir().join("meta-1/data")).expect("it can be removed");
    let servers = ["storage-1", "storage-2", "storage-3", "meta-1"];
    let advice = recover(&cluster, &listen, &servers[..3], &[])
        .expect_ok("recover")
        .stdout;
    let _servers = follow_advice(&cluster, &advice, &servers);
    expect_files(&cluster, 2);
    // The lost managers would have deleted the targets of the drained node.
    assert_eq!(findings(&cluster, ""), ["unknown-target -"; 2]);
    mount(&cluster, "umount");
}

#[test]
fn the_directory_of_a_manager_keeps_its_settings_and_a_lost_node_can_be_given_up() {
    let cluster = Cluster::up(&["--storage", "2", "--replicas", "2", "--chains", "1"]);
    admin(&cluster, "config set storage.resync_percent 31").expect_ok("config set");
    write_files(&cluster, 1);
    let listen = lose_manager(&cluster);
    let advice = recover(&cluster, &listen, &["storage-1", "old"], &["--accept-loss"])
        .expect_ok("recover")
        .stdout;
    assert!(advice.contains("1 chains MAY HAVE LOST WRITES"), "{advice}");
    let _servers = follow_advice(&cluster, &advice, &["storage-1", "storage-2", "meta-1"]);
    expect_files(&cluster, 1);
    assert_eq!(json(&cluster, "chain losses").len(), 1);
    assert!(
        admin(&cluster, "config list")
            .expect_ok("config list")
            .stdout
            .contains("31")
    );
    mount(&cluster, "umount");
}

#[test]
fn a_restore_makes_the_whole_directory_of_a_lost_metadata_server() {
    let cluster = Cluster::up(&["--storage", "1"]);
    write_files(&cluster, 1);
    let (backup, dir) = (cluster.dir().join("backup"), cluster.dir().join("meta-1"));
    admin(&cluster, &format!("backup create {}", backup.display())).expect_ok("create");
    let new = cluster.dir().join("new");
    let restore = format!("backup restore {} --to {}", backup.display(), new.display());
    admin(&cluster, &restore).expect_error(1, &["still runs"]);
    cluster.kill("meta-1");
    super::health::until_check(&cluster, "node-away", "warning");
    fs::remove_dir_all(dir).expect("it can be removed");
    admin(&cluster, &restore).expect_ok("restore");
    admin(&cluster, &format!("backup continue {}", new.display())).expect_ok("continue");
    let _server = Node::with_directory("meta", &new, &[]);
    until_healthy(&cluster);
    let servers = json(&cluster, "node list")
        .into_iter()
        .filter(|it| it["kind"] == "meta");
    assert_eq!(servers.count(), 1);
    cluster.remount();
    expect_files(&cluster, 1);
}
