//! Disks of a storage node that are missing or broken, or whose order in the configuration has
//! changed.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use serde::Deserialize;
use tests::{cluster::Cluster, wait};

/// The time until a node notices the problem, its chains continue without it, and it returns.
const LIMIT: Duration = Duration::from_secs(60);

#[derive(Deserialize)]
struct TargetStatus {
    node: u32,
    disk: u8,
    state: String,
}

#[derive(Deserialize)]
struct Health {
    problems: Vec<String>,
}

/// The states of a node's targets, by disk.
fn states(cluster: &Cluster, node: u32) -> BTreeMap<u8, Vec<String>> {
    let ended = cluster.command(&["admin", "target", "list", "--json"]);
    let targets: Vec<TargetStatus> =
        serde_json::from_str(&ended.expect_ok("target list").stdout).expect("it is as documented");
    let mut states: BTreeMap<u8, Vec<String>> = BTreeMap::new();
    for target in targets.into_iter().filter(|target| target.node == node) {
        states.entry(target.disk).or_default().push(target.state);
    }
    states
}

/// Waits until all targets on these disks of a node serve, and none on its other disks.
fn wait_serving(cluster: &Cluster, node: u32, disks: &[u8]) {
    wait::until("the right disks to serve", LIMIT, || {
        let states = states(cluster, node);
        let right = states.iter().all(|(disk, states)| {
            let wanted = disks.contains(disk);
            states.iter().all(|state| (state == "serving") == wanted)
        });
        if right && disks.iter().all(|disk| states.contains_key(disk)) {
            Ok(())
        } else {
            Err(format!("{states:?}"))
        }
    });
}

/// Waits until `penstock status` shows a problem that contains all of these words.
fn wait_problem(cluster: &Cluster, words: &[&str]) {
    wait::until("`penstock status` to name it", LIMIT, || {
        // The command fails while there are problems.
        let said = cluster.command(&["status", "--json"]).stdout;
        let health: Health = serde_json::from_str(&said).map_err(|error| error.to_string())?;
        let named = |problem: &String| words.iter().all(|word| problem.contains(word));
        if health.problems.iter().any(named) {
            Ok(())
        } else {
            Err(health.problems.join("; "))
        }
    });
}

/// Starts the processes that are not running, without waiting until the cluster is healthy.
fn start_ailing(cluster: &Cluster) {
    let ended = cluster.dev_up(&["--timeout", "1"]);
    assert_eq!(ended.code, Some(1), "{}", ended.stdout);
}

pub(super) fn init(cluster: &Cluster, dir: &Path, more: &[&str]) {
    let dir = dir.display().to_string();
    let args = [&["admin", "disk", "init", &dir], more].concat();
    cluster.command(&args).expect_ok("disk init");
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).expect("the directory is there");
    entries.flatten().map(|entry| entry.path()).collect()
}

#[test]
fn no_replicas_are_written_to_a_disk_that_is_not_mounted() {
    let cluster = Cluster::up(&["--storage", "2", "--replicas", "2", "--chains", "2"]);
    let file = cluster.mount().join("file");
    fs::write(&file, vec![7; 3 << 20]).expect("a file can be written");
    let data = cluster.dir().join("storage-2/data");
    let disk = data.join("disk-0");
    // The mount point exists, but nothing is mounted. First this is the directory of a disk, then
    // the whole directory of the node.
    for lost in [&disk, &data] {
        cluster.kill("storage-2");
        fs::remove_dir_all(lost).expect("a directory can be removed");
        fs::create_dir(lost).expect("a directory can be made");
        start_ailing(&cluster);
        let advice = format!("disk init {} --replace 0", disk.display());
        wait_problem(&cluster, &["disk 0 of node 2", &advice]);
        assert_eq!(entries(lost), Vec::<PathBuf>::new());
    }
    cluster.kill("storage-2");
    // Now the disk is permanently lost.
    init(&cluster, &disk, &["--replace", "0"]);
    cluster.start("storage-2");
    cluster.wait_all_serving();
    cluster.kill("storage-1");
    cluster.remount();
    let read = fs::read(&file).expect("the new disk has the file");
    assert!(read == vec![7; 3 << 20]);
}

#[test]
fn a_node_serves_its_working_disks_in_any_order() {
    let cluster = Cluster::up(&["--storage", "2", "--replicas", "2", "--chains", "1"]);
    let first = cluster.dir().join("storage-1/data/disk-0");
    let others = ["one", "two", "three"].map(|name| cluster.dir().join(name));
    let [one, two, three] = &others;
    let configure = |disks: &[&PathBuf]| {
        cluster.configure("storage-1", "disks", &format!("{disks:?}"));
    };
    cluster.kill("storage-1");
    for disk in &others {
        init(&cluster, disk, &[]);
    }
    configure(&[&first, one, two, three]);
    cluster.start("storage-1");
    let create = [
        "admin",
        "chain",
        "create",
        "--count",
        "6",
        "--replicas",
        "2",
    ];
    cluster.command(&create).expect_ok("chain create");
    cluster.wait_all_serving();
    wait_serving(&cluster, 1, &[0, 1, 2, 3]);

    // Disk 1 is removed from the configuration, disk 3 cannot be written, and the other two
    // exchange their positions.
    cluster.kill("storage-1");
    configure(&[two, three, &first]);
    let lock = three.join("LOCK");
    fs::remove_file(&lock).expect("a disk has a lock");
    fs::create_dir(&lock).expect("a directory can be made");
    start_ailing(&cluster);
    wait_serving(&cluster, 1, &[0, 2]);
    wait_problem(&cluster, &["disk 1 of node 1", "`disks`"]);
    wait_problem(&cluster, &["disk 3 of node 1", &lock.display().to_string()]);

    cluster.kill("storage-1");
    configure(&[two, three, &first, one]);
    fs::remove_dir(&lock).expect("it is empty");
    cluster.start("storage-1");
    cluster.wait_all_serving();
}
