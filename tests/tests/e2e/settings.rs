//! Settings reach the servers through the managers, and the reports of servers reach operators
//! (protocol OP24, OP29).

use std::fs;

use tests::{cluster::Cluster, metrics, wait};
use types::release::RELEASE;

use super::{
    jobs::{LIMIT, admin, json, until_status},
    lost_writes::{expect_files, write_files},
};

fn set(cluster: &Cluster, words: &str) -> String {
    admin(cluster, &format!("config set {words}"))
        .expect_ok(words)
        .stdout
}

#[test]
fn settings_apply_at_once_or_after_a_restart() {
    let cluster = Cluster::up(&["--storage", "2", "--replicas", "2"]);
    for (words, reason) in [
        ("storage.resync_percnt 30", "did you mean `resync_percent`"),
        ("storage.resync_percent 101", "from 1 to 100"),
        ("storage.sync on_fsync", "unknown key `sync`"),
        ("storage.listen here", "only be set in the file"),
        ("mgmtd.lease_ms 1", "only be set in the file"),
        ("meta.log storage=loud", "not a log filter"),
        ("resync_percent 30", "does not begin with"),
    ] {
        admin(&cluster, &format!("config set {words}")).expect_error(2, &[reason]);
    }
    admin(&cluster, "config set meta.log info --node 1").expect_error(1, &["no meta node 1"]);

    cluster.configure("storage-2", "resync_percent", "70");
    wait::until("the file to take precedence", LIMIT, || {
        let said = set(&cluster, "storage.resync_percent 30");
        said.contains("applied: node 1; overridden by the file: node 2")
            .then_some(())
            .ok_or(said)
    });

    set(&cluster, "storage.log debug --node 1");
    let log = |name: &str| {
        fs::read_to_string(cluster.dir().join("logs").join(name)).expect("there is a log")
    };
    cluster.kill("mgmtd-1");
    wait::until("a more detailed log", LIMIT, || {
        log("storage-1.log")
            .contains("DEBUG")
            .then_some(())
            .ok_or_else(String::new)
    });
    assert!(!log("storage-2.log").contains("DEBUG"));
    cluster.start("mgmtd-1");
    admin(&cluster, "config unset storage.log --node 1").expect_ok("config unset");

    assert!(
        set(&cluster, "storage.capacity_bytes 1000000000").contains("after restart: node 1, 2")
    );
    cluster.kill("storage-1");
    cluster.start("storage-1");
    wait::until("the new size", LIMIT, || {
        let sizes: Vec<_> = json(&cluster, "disk list")
            .iter()
            .map(|disk| disk["capacity_bytes"] == 1_000_000_000)
            .collect();
        (sizes == [true, false])
            .then_some(())
            .ok_or(format!("{sizes:?}"))
    });
    let value =
        admin(&cluster, "config get storage.capacity_bytes --node 2").expect_ok("config get");
    assert_eq!(value.stdout, "1000000000\n");
}

#[test]
fn operators_see_releases_backups_and_damage() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    assert!(
        json(&cluster, "upgrade list")
            .iter()
            .all(|server| server["release"] == RELEASE)
    );
    assert_eq!(
        admin(&cluster, "upgrade next")
            .expect_ok("upgrade next")
            .stdout,
        ""
    );
    admin(&cluster, "upgrade finish").expect_ok("upgrade finish");

    let backup = cluster.dir().join("backup");
    admin(&cluster, &format!("backup create {}", backup.display())).expect_ok("backup create");
    wait::until("the age of the backup", LIMIT, || {
        let page = metrics::page(&cluster.service("mgmtd-1").admin_address);
        page.contains("penstock_cluster_backup_age_seconds{}")
            .then_some(())
            .ok_or(page)
    });

    let file = cluster.mount().join("file");
    fs::write(&file, vec![0xa5; 1 << 20]).expect("a file can be written");
    cluster.remount();
    assert!(super::rings::zero_copy::damage(&cluster, "storage-1", &[0xa5; 64]) > 0);
    assert!(fs::read(&file).is_err());
    until_status(&cluster, "no other replica could repair");
}

/// E4: no setting makes a storage node acknowledge what is not durable.
#[test]
fn synced_data_survives_a_kill_with_each_device_and_a_stored_on_fsync() {
    let cluster = Cluster::up(&["--storage", "2", "--replicas", "1", "--chains", "2"]);
    cluster.kill_all();
    cluster.configure("storage-1", "device", "\"direct\"");
    // A stored setting that this program does not know has no effect.
    let stored = cluster.dir().join("storage-2/data/SETTINGS");
    fs::write(stored, "sync = '\"on_fsync\"'\n").expect("a file can be written");
    cluster.dev_up(&[]).expect_ok("dev up");
    write_files(&cluster, 1);
    cluster.kill_all();
    cluster.dev_up(&[]).expect_ok("dev up");
    expect_files(&cluster, 1);

    cluster.kill("storage-1");
    cluster.configure("storage-1", "sync", "\"on_fsync\"");
    cluster
        .dev(&["start", "storage-1"])
        .expect_error(1, &["unknown key `sync`"]);
}
