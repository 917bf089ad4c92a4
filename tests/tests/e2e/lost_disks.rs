//! Processes that restart without their data directories, because a disk was not mounted or was
//! replaced.

use std::{fs, process::Command, time::Duration};

use tests::{binary, cluster::Cluster, run, wait};

/// How long a process may take until it says why it is not ready.
const REASON_LIMIT: Duration = Duration::from_secs(20);

#[test]
fn managers_and_a_metadata_server_that_return_empty_lose_nothing() {
    let cluster =
        Cluster::with_local_namespace(&["--storage", "1", "--replicas", "1", "--mgmtd", "3"]);
    let file = cluster.mount().join("file");
    fs::write(&file, "kept").expect("a file can be written");
    let written = fs::File::open(&file).expect("it can be opened");
    written.sync_all().expect("it can be synced");
    drop(written);
    cluster.kill_all();
    let managers = ["mgmtd-1", "mgmtd-2"];
    for name in managers.iter().chain(&["meta-1"]) {
        let data = cluster.dir().join(name).join("data");
        fs::rename(&data, data.with_extension("away")).expect("a directory can be renamed");
    }
    for name in managers {
        start_in_vain(&cluster, name, "Is its disk mounted?");
    }
    start_in_vain(&cluster, "mgmtd-3", "2 of 3 managers");
    for name in managers {
        give_back(&cluster, name);
        // The first of them has a majority together with the third one.
        cluster.start(name);
    }
    start_in_vain(&cluster, "meta-1", "is empty");
    give_back(&cluster, "meta-1");
    cluster.dev_up(&[]).expect_ok("dev up");
    let text = fs::read_to_string(&file).expect("the file is there");
    assert_eq!(text, "kept");
}

/// Starts a service that cannot become ready, and waits until it reports the reason.
fn start_in_vain(cluster: &Cluster, name: &str, reason: &str) {
    let mut starting = Command::new("timeout");
    starting
        .arg("1")
        .arg(binary::path())
        .args(["dev", "start", name, "--data"])
        .arg(cluster.dir());
    // A manager may be ready for a moment, because it still remembers a leader.
    run::run(&mut starting);
    wait::until("the reason", REASON_LIMIT, || {
        let said = cluster.service(name).reason.unwrap_or_default();
        if said.contains(reason) {
            Ok(())
        } else {
            Err(format!("{name} says: {said}"))
        }
    });
}

/// Stops a service and puts its directory back, as if its disk were mounted again.
fn give_back(cluster: &Cluster, name: &str) {
    cluster.kill(name);
    let data = cluster.dir().join(name).join("data");
    fs::remove_dir_all(&data).expect("a directory can be removed");
    fs::rename(data.with_extension("away"), &data).expect("a directory can be renamed");
}
