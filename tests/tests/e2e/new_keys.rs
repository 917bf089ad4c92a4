//! A server replaces its key while it is used (protocol AU5).

use std::{fs, time::Duration};

use common::env::Env;
use discovery::ClusterConfig;
use net::protection::SecretKey;
use serde_json::Value;
use tests::{cluster::Cluster, prober::Prober, run, wait};

const LIMIT: Duration = Duration::from_secs(60);

fn stored_key(cluster: &Cluster, name: &str) -> SecretKey {
    let text = fs::read_to_string(cluster.dir().join(name).join("key"));
    text.expect("each server has a key")
        .trim()
        .parse()
        .expect("a key")
}

/// Whether the list has the key in the file of a server, and no other one for it.
fn has_only_stored_key(cluster: &Cluster, name: &str) -> bool {
    let listed = cluster.command(&["admin", "access", "list", "--json"]);
    let listed: Vec<Value> =
        serde_json::from_str(&listed.expect_ok("access list").stdout).expect("JSON");
    let own = listed.iter().filter(|entry| entry["name"] == name);
    let stored = stored_key(cluster, name)
        .public()
        .expect("a key")
        .to_string();
    own.map(|entry| entry["key"].as_str())
        .eq([Some(stored.as_str())])
}

#[test]
fn servers_replace_their_keys_and_users_notice_nothing() {
    let cluster = Cluster::up(&["--storage", "2", "--replicas", "2"]);
    let (pids, first) = (cluster.pids(), stored_key(&cluster, "storage-1"));
    let prober = Prober::start(&cluster.mount().join("probe"));
    for name in ["storage-1", "storage-2", "meta-1", "storage-1"] {
        let old = stored_key(&cluster, name);
        cluster
            .command(&["admin", "access", "renew", name])
            .expect_ok("access renew");
        assert_ne!(stored_key(&cluster, name), old);
        assert!(has_only_stored_key(&cluster, name));
    }
    let refused = cluster.command(&["admin", "access", "renew", "admin"]);
    refused.expect_error(1, &["only storage nodes"]);
    let own = ClusterConfig::load(&cluster.dir().join("cluster.toml"));
    let thief = ClusterConfig {
        key: Some(first).into(),
        ..own.expect("the file is complete")
    };
    let file = cluster.dir().join("thief.toml");
    thief.save(&file).expect("a file can be written");
    let refused = run::penstock(["status", "--cluster", &file.display().to_string()]);
    refused.expect_error(1, &["does not accept the key"]);
    let longest = prober.expect_no_error(super::jobs::PAUSE_LIMIT);
    run::note(&format!(
        "longest round while keys were replaced: {longest:?}"
    ));
    assert_eq!(cluster.pids(), pids, "no process was restarted");
}

/// A dead metadata server confirms nothing. So the storage node waits between two steps, and is
/// killed there.
#[test]
fn a_server_that_is_killed_while_it_replaces_its_key_finishes_after_its_start() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let old = stored_key(&cluster, "storage-1");
    cluster.kill("meta-1");
    let file = cluster.dir().join("cluster.toml").display().to_string();
    let renew =
        move || run::penstock(["admin", "access", "renew", "storage-1", "--cluster", &file]);
    let renewing = Env::real()
        .spawn_thread("renew", renew)
        .expect("the system has room for a thread");
    wait::until("the list to change", LIMIT, || {
        let is_changed = !has_only_stored_key(&cluster, "storage-1") || renewing.is_finished();
        is_changed.then_some(()).ok_or_else(String::new)
    });
    cluster.kill_all();
    cluster.dev_up(&[]).expect_ok("dev up");
    // The command fails if the manager was away for too long. The renewal continues nevertheless.
    renewing.join().expect("the thread does not panic");
    wait::until("the new key", LIMIT, || {
        let is_done =
            stored_key(&cluster, "storage-1") != old && has_only_stored_key(&cluster, "storage-1");
        is_done.then_some(()).ok_or_else(String::new)
    });
    let path = cluster.mount().join("after");
    fs::write(&path, "x").expect("a file can be written");
    assert_eq!(fs::read(&path).expect("it can be read"), b"x");
}
