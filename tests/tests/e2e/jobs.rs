//! Each job of an operator is one command, or none, and programs see only short pauses (protocol
//! section 16).

use std::{fs, io::Write as _, time::Duration};

use rustix::process::Signal;
use serde_json::Value;
use tests::{cluster::Cluster, joined, metrics, prober::Prober, process, run, wait};

use super::servers;

pub(super) const LIMIT: Duration = Duration::from_secs(90);
/// Shorter than the time after which the manager would notice a dead node. The goal is 0.2 s, but
/// tests share their machine.
pub(super) const PAUSE_LIMIT: Duration = Duration::from_secs(2);

pub(super) fn admin(cluster: &Cluster, line: &str) -> run::Ended {
    cluster.command(
        &["admin"]
            .into_iter()
            .chain(line.split(' '))
            .collect::<Vec<_>>(),
    )
}

pub(super) fn json(cluster: &Cluster, line: &str) -> Vec<Value> {
    let listed = admin(cluster, &format!("{line} --json")).expect_ok(line);
    serde_json::from_str(&listed.stdout).expect("an array")
}

fn targets_on(cluster: &Cluster, node: u32) -> usize {
    json(cluster, "target list")
        .iter()
        .filter(|target| target["node"] == node)
        .count()
}

/// Starts a cluster whose managers have these settings for jobs, and writes a file that reaches all
/// chains.
pub(super) fn start(shape: &str, settings: &[(&str, &str)]) -> (Cluster, Vec<u8>) {
    let cluster = Cluster::up(&shape.split(' ').collect::<Vec<_>>());
    if !settings.is_empty() {
        for manager in cluster.services().iter().filter(|it| it.kind == "mgmtd") {
            for (key, value) in settings {
                cluster.configure(&manager.name, key, value);
            }
            cluster.kill(&manager.name);
            cluster.start(&manager.name);
        }
    }
    let content: Vec<u8> = (0..24_u32 << 18).flat_map(u32::to_le_bytes).collect();
    let mut file = fs::File::create(cluster.mount().join("data")).expect("a file can be created");
    file.write_all(&content)
        .and_then(|()| file.sync_all())
        .expect("it can be written");
    (cluster, content)
}

/// Checks that the cluster becomes healthy, and that a new mount reads the file.
pub(super) fn expect_intact(cluster: &Cluster, content: &[u8]) {
    wait::until("the cluster to be healthy", LIMIT, || {
        let status = cluster.command(&["status"]);
        (status.code == Some(0)).then_some(()).ok_or(status.stdout)
    });
    cluster.remount();
    assert!(fs::read(cluster.mount().join("data")).expect("it can be read") == content);
}

/// Does something while a program writes and syncs, which must see no error.
pub(super) fn under_load(cluster: &Cluster, name: &str, limit: Duration, job: impl FnOnce()) {
    let (prober, begin) = (Prober::start(&cluster.mount().join("probe")), wait::now());
    job();
    let took = wait::now() - begin;
    let longest = prober.expect_no_error(limit);
    run::note(&format!("{name}: {took:.1?}, longest round {longest:.0?}"));
}

#[test]
fn a_node_is_drained_emptied_and_filled_again() {
    let (cluster, content) = start(
        "--storage 4 --replicas 3",
        &[("jobs.delete_after_ms", "1000")],
    );
    let before = targets_on(&cluster, 2);
    under_load(&cluster, "drain", PAUSE_LIMIT, || {
        admin(&cluster, "node drain 2").expect_ok("node drain");
    });
    assert_eq!(targets_on(&cluster, 2), 0);
    wait::until("the node to delete its data", LIMIT, || {
        let disks = json(&cluster, "disk list");
        (disks[1]["used_bytes"] == 0)
            .then_some(())
            .ok_or(format!("{disks:?}"))
    });
    admin(&cluster, "node drain 3 --no-wait").expect_ok("a second drain");
    let status = cluster.command(&["status"]);
    assert!(
        status.code == Some(1) && status.stdout.contains("add a storage node"),
        "{status:?}"
    );
    admin(&cluster, "job cancel 2").expect_ok("job cancel");
    admin(&cluster, "node undrain 2").expect_ok("node undrain");
    assert_eq!(json(&cluster, "rebalance --dry-run").len(), before);
    under_load(&cluster, "rebalance", PAUSE_LIMIT, || {
        admin(&cluster, "rebalance").expect_ok("rebalance");
    });
    assert_eq!(targets_on(&cluster, 2), before);
    expect_intact(&cluster, &content);
}

#[test]
fn a_node_that_stays_dead_is_healed_without_a_command_and_removed_with_one() {
    let (cluster, content) = start("--storage 4 --replicas 3", &[("jobs.node_away_ms", "2000")]);
    under_load(&cluster, "self-healing", LIMIT, || {
        cluster.kill("storage-3");
        wait::until(
            "its replicas to be made elsewhere",
            LIMIT,
            || match targets_on(&cluster, 3) {
                0 => Ok(()),
                left => Err(format!("{left} are left")),
            },
        );
    });
    let status = cluster.command(&["status"]).stdout;
    assert!(
        status.contains("0 degraded") && status.contains("node remove 3"),
        "{status}"
    );
    admin(&cluster, "node remove 3").expect_ok("node remove");
    assert!(
        json(&cluster, "access list")
            .iter()
            .all(|entry| entry["name"] != "storage-3")
    );
    cluster.dev(&["down"]).expect_ok("dev down");
    cluster.dev_up(&[]).expect_ok("dev up without the node");
    expect_intact(&cluster, &content);
}

#[test]
fn a_new_node_is_filled_without_a_command() {
    let (cluster, content) = start(
        "--storage 3 --replicas 3",
        &[("jobs.rebalance_after_ms", "2000")],
    );
    let token = joined::invite(&cluster, "new", &["--node", "7"]);
    let (wanted, mut node) = (cluster.chains().len() * 3 / 4, None);
    under_load(&cluster, "new node", PAUSE_LIMIT, || {
        node = Some(joined::Node::spawn(&cluster.local("new"), &token, &[]));
        wait::until("the rebalance to end", LIMIT, || {
            let jobs = json(&cluster, "job list");
            let is_done = jobs.last().is_some_and(|job| job["state"] == "done")
                && targets_on(&cluster, 7) >= wanted;
            is_done.then_some(()).ok_or(format!("{jobs:?}"))
        });
    });
    expect_intact(&cluster, &content);
}

#[test]
fn a_replacement_continues_under_a_new_leader() {
    let (cluster, content) = start("--storage 3 --replicas 3 --mgmtd 3", &[]);
    let token = joined::invite(&cluster, "new", &["--node", "7"]);
    let _node = joined::Node::spawn(&cluster.local("new"), &token, &[]);
    let leader = servers::name_of(
        &cluster,
        servers::leader(&cluster).expect("there is a leader"),
    );
    under_load(
        &cluster,
        ("replace, with a new leader", LIMIT).0,
        ("replace, with a new leader", LIMIT).1,
        || {
            wait::until("the node to join", LIMIT, || {
                let started = admin(&cluster, "node replace 1 7 --no-wait");
                (started.code == Some(0))
                    .then_some(())
                    .ok_or(started.stderr)
            });
            cluster.kill(&leader);
            admin(&cluster, "job wait 1").expect_ok("job wait");
        },
    );
    assert_eq!(targets_on(&cluster, 7), cluster.chains().len());
    cluster.start(&leader);
    expect_intact(&cluster, &content);
}

#[test]
fn storage_nodes_are_restarted_one_after_the_other() {
    let (cluster, content) = start("--storage 3 --replicas 3", &[]);
    admin(&cluster, "node ok-to-stop 1 2 3").expect_error(1, &["no serving target"]);
    admin(&cluster, "node ok-to-stop 201").expect_error(1, &["no majority"]);
    under_load(&cluster, "rolling restart", PAUSE_LIMIT, || {
        for node in 1..=3 {
            admin(&cluster, &format!("node ok-to-stop {node} --complete")).expect_ok("ok-to-stop");
            let name = format!("storage-{node}");
            let pid = cluster.pid(&name);
            process::signal(pid, Signal::TERM);
            wait::until("the node to end", LIMIT, || {
                (!process::is_alive(pid))
                    .then_some(())
                    .ok_or_else(String::new)
            });
            let other = format!("node ok-to-stop {} --complete", node % 3 + 1);
            admin(&cluster, &other).expect_error(1, &["does not serve"]);
            cluster.start(&name);
            cluster.wait_all_serving();
        }
    });
    admin(&cluster, "node maintenance 1 --for 1h").expect_ok("node maintenance");
    let page = metrics::page(&cluster.service("mgmtd-1").admin_address);
    assert!(
        page.contains(r#"penstock_cluster_chains{state="unavailable"} 0"#),
        "{page}"
    );
    expect_intact(&cluster, &content);
    admin(&cluster, "node maintenance 2 --for 1h").expect_ok("node maintenance");
    cluster.kill("storage-3");
    wait::until("the extension to warn", LIMIT, || {
        let said = admin(&cluster, "node maintenance 1 --for 2h").stderr;
        said.contains("has its new time, but do not stop the node")
            .then_some(())
            .ok_or(said)
    });
}

#[test]
fn a_table_gets_more_and_fewer_replicas() {
    let (cluster, content) = start("--storage 3 --replicas 2", &[]);
    let chains = cluster.chains().len();
    admin(&cluster, "table replicas 1 4").expect_error(1, &["1 to 3 replicas"]);
    admin(&cluster, "table replicas 1 1").expect_error(2, &["--fewer-replicas"]);
    for (count, line) in [
        (3, "table replicas 1 3"),
        (1, "table replicas 1 1 --fewer-replicas"),
    ] {
        under_load(&cluster, line, PAUSE_LIMIT, || {
            admin(&cluster, line).expect_ok(line);
        });
        assert_eq!(json(&cluster, "target list").len(), count * chains);
    }
    expect_intact(&cluster, &content);
}

/// Checks protocol OP11.
#[test]
fn a_running_node_takes_a_replacement_and_an_additional_disk() {
    let (cluster, content) = start("--storage 3 --replicas 3", &[]);
    let (pid, data) = (
        cluster.pid("storage-2"),
        cluster.dir().join("storage-2/data"),
    );
    let [old, new] = ["disk-0", "disk-1"].map(|name| data.join(name));
    let lost = cluster
        .dir()
        .canonicalize()
        .expect("it exists")
        .join("lost");
    under_load(&cluster, "replace a disk", PAUSE_LIMIT, || {
        fs::rename(&old, &lost).expect("the disk can be taken away");
        // The watch of the mark notices it, or a write that needs a new file.
        until_status(&cluster, "disk 0 of node 2 is out of service");
        wait::until("the node to close the files of the disk", LIMIT, || {
            let descriptors = fs::read_dir(format!("/proc/{pid}/fd"))
                .expect("the node runs")
                .flatten();
            let mut open = descriptors.filter_map(|entry| fs::read_link(entry.path()).ok());
            open.find(|path| path.starts_with(&lost))
                .map_or(Ok(()), |path| Err(format!("{path:?}")))
        });
        admin(
            &cluster,
            &format!("disk init {} --replace 0", old.display()),
        )
        .expect_ok("disk init");
        cluster.wait_all_serving();
    });
    cluster.configure("storage-2", "disks", &format!("{:?}", [&old, &new]));
    admin(&cluster, &format!("disk init {}", new.display())).expect_ok("disk init");
    wait::until("the node to take the disk", LIMIT, || {
        let disks = json(&cluster, "disk list");
        let working = disks.iter().filter(|disk| disk["failure"].is_null());
        (working.count() == 4)
            .then_some(())
            .ok_or(format!("{disks:?}"))
    });
    assert_eq!(cluster.pid("storage-2"), pid);
    // Only the new disk has the data now.
    cluster.kill("storage-1");
    cluster.kill("storage-3");
    cluster.remount();
    assert!(fs::read(cluster.mount().join("data")).expect("it can be read") == content);
}

/// OP11. A node once opened a disk of which only the mark was there yet, filled it anew under its
/// old id, and lost writes.
#[test]
fn a_node_does_not_take_a_part_of_a_copy_for_its_disk() {
    let (cluster, _) = start("--storage 2 --replicas 2", &[]);
    let data = cluster.dir().join("storage-2/data");
    let [disk, copy, away, new] = ["disk-0", "copy", "away", "new"].map(|name| data.join(name));
    cluster.kill("storage-2");
    fs::create_dir(&copy).expect("a directory can be made");
    for name in ["CLUSTER", "DISK", "VERSION"] {
        fs::copy(disk.join(name), copy.join(name)).expect("it can be copied");
    }
    cluster.configure("storage-2", "disks", &format!("{:?}", [&disk]));
    cluster.start("storage-2");
    cluster.wait_all_serving();
    fs::rename(&disk, away)
        .and_then(|()| fs::rename(&copy, &disk))
        .expect("they can be renamed");
    until_status(&cluster, "its mark is gone");
    // When the node has taken this disk, it has also looked at the copy.
    cluster.configure("storage-2", "disks", &format!("{:?}", [&disk, &new]));
    admin(&cluster, &format!("disk init {}", new.display())).expect_ok("disk init");
    wait::until("the node to take the new disk", LIMIT, || {
        let disks = json(&cluster, "disk list");
        (disks.len() == 3).then_some(()).ok_or(format!("{disks:?}"))
    });
    assert_eq!(fs::read_dir(&disk).expect("it is there").count(), 3);
    cluster.kill("storage-2");
    let _node = joined::Node::alone(&cluster, "storage-2");
    until_status(&cluster, "its records are missing");
}

/// Waits until `penstock status` says something.
pub(super) fn until_status(cluster: &Cluster, words: &str) {
    wait::until(words, LIMIT, || {
        let status = cluster.command(&["status"]).stdout;
        status.contains(words).then_some(()).ok_or(status)
    });
}

/// Checks protocol OP6, OP7 and OP9.
#[test]
fn a_full_cluster_says_why_a_drain_waits_and_uses_a_new_node_by_itself() {
    let (cluster, content) = start("--storage 3 --replicas 2", &[]);
    // Each of the three disks has two thirds of the file.
    let capacity = content.len() * 2 / 3 * 100 / 92;
    for line in [
        format!("storage.capacity_bytes {capacity}"),
        "mgmtd.jobs.last_replica_ms 500".to_owned(),
    ] {
        admin(&cluster, &format!("config set {line}")).expect_ok("config set");
    }
    for name in ["storage-1", "storage-2", "storage-3"] {
        cluster.kill(name);
        cluster.start(name);
    }
    until_status(&cluster, "% full");
    admin(&cluster, "node drain 1 --no-wait").expect_ok("node drain");
    until_status(&cluster, "stays below 85 %");
    admin(&cluster, "node undrain 1").expect_ok("node undrain");
    let token = joined::invite(&cluster, "new", &["--node", "7"]);
    let _node = joined::Node::spawn(&cluster.local("new"), &token, &[]);
    admin(&cluster, "config set mgmtd.jobs.delete_after_ms 500").expect_ok("config set");
    expect_intact(&cluster, &content);
    assert!(
        json(&cluster, "job list")
            .iter()
            .any(|job| job["goal"] == "relieve full disks")
    );
}
