//! A server or an operator that has lost its key gets a new one (protocol AU6 and AU10).

use std::{fs, time::Duration};

use serde_json::Value;
use tests::{cluster::Cluster, joined, run, wait};

const LIMIT: Duration = Duration::from_secs(60);

#[test]
fn a_server_that_has_lost_its_key_can_try_another_invitation() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let dir = cluster.local("new");
    let data = ["storage", "--data", dir.to_str().expect("UTF-8")];
    let used = joined::invite(&cluster, "new", &["--node", "9"]);
    drop(joined::Node::start(&cluster, &dir, &used, &[]));
    fs::remove_file(dir.join("key")).expect("it has a key");
    let removed = cluster.command(&["admin", "access", "remove", "new"]);
    removed.expect_ok("access remove");
    // Neither of these attempts may leave a key that looks as if it had joined.
    run::penstock(data).expect_error(1, &["has lost its key"]);
    run::penstock(data.iter().chain(&["--join", &used])).expect_error(1, &["cannot join"]);
    assert!(!dir.join("key").exists());
    let token = joined::invite(&cluster, "new", &["--node", "9"]);
    let _node = joined::Node::start(&cluster, &dir, &token, &[]);
    wait::until("the invitation to be used", LIMIT, || {
        let listed = cluster.command(&["admin", "access", "list", "--json"]);
        let entries: Vec<Value> = serde_json::from_str(&listed.stdout).expect("JSON");
        let has_joined = |entry: &Value| entry["name"] == "new" && entry["invited"] == false;
        let found = entries.iter().any(has_joined);
        found.then_some(()).ok_or(listed.stdout)
    });
}
