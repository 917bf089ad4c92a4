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
    // None of these attempts may leave a key that looks as if it had joined.
    run::penstock(data).expect_error(1, &["has lost its key"]);
    run::penstock(data.iter().chain(&["--join", &used])).expect_error(1, &["cannot join"]);
    let other = joined::invite(&cluster, "other", &["--node", "8"]);
    run::penstock(data.iter().chain(&["--join", &other])).expect_error(2, &["--node 9"]);
    let removed = cluster.command(&["admin", "access", "remove", "other"]);
    removed.expect_ok("access remove");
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

#[test]
fn the_key_of_a_manager_makes_a_new_admin_and_changes_are_logged_by_name() {
    let cluster = Cluster::up(&["--mgmtd", "3", "--storage", "1", "--replicas", "1"]);
    let path = |name: &str| cluster.dir().join(name).display().to_string();
    let recover = |dir: &str, name: &str| {
        let (dir, file) = (path(dir), path(&format!("{name}.toml")));
        run::penstock(["admin", "access", "recover", &dir, &file, "--name", name])
    };
    // The configuration of a manager, with the key of another server.
    let config = fs::read_to_string(path("mgmtd-1/config.toml")).expect("it is there");
    let stolen = config.replace("mgmtd-1/key", "storage-1/key");
    fs::write(path("stolen"), stolen).expect("a file can be written");
    recover("stolen", "eve").expect_error(1, &[]);
    assert!(!cluster.dir().join("eve.toml").exists());
    let joining = config.replace("node_id = ", "node_id = 77 # ");
    fs::write(path("joining"), joining).expect("a file can be written");
    recover("joining", "early").expect_error(1, &["manager 77 is not a member"]);
    assert!(!cluster.dir().join("early.toml").exists());
    // Two of them do not lead.
    for (dir, name) in [("mgmtd-1", "a"), ("mgmtd-2", "b"), ("mgmtd-3", "ada")] {
        recover(dir, name).expect_ok("access recover");
    }
    recover("mgmtd-1", "ada").expect_error(1, &["exists already"]);
    let file = path("ada.toml");
    run::penstock(["admin", "access", "remove", "a", "--cluster", &file]).expect_ok("remove");
    for (by, method) in [("mgmtd-", "recover_admin"), ("ada", "remove_principal")] {
        wait::until(method, LIMIT, || {
            let log = |number| fs::read_to_string(path(&format!("logs/mgmtd-{number}.log")));
            let logs: String = (1..=3).flat_map(log).collect();
            let is_it = |line: &str| line.contains(&format!("by=\"{by}")) && line.contains(method);
            let found = logs.lines().any(is_it);
            found.then_some(()).ok_or(logs)
        });
    }
}

#[test]
fn a_manager_that_cannot_be_added_leaves_no_key_on_the_list() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let address = format!("127.0.0.1:1#{}", "7".repeat(64));
    let added = cluster.command(&["admin", "manager", "add", "204", &address]);
    added.expect_error(1, &["cannot reach manager 204"]);
    let listed = cluster
        .command(&["admin", "access", "list"])
        .expect_ok("access list");
    assert!(!listed.stdout.contains("mgmtd-204"), "{listed:?}");
}

#[test]
fn an_error_in_a_cluster_file_does_not_show_its_key() {
    let dir = tempfile::tempdir().expect("a directory can be made");
    let (file, key) = (dir.path().join("cluster.toml"), "7".repeat(64));
    fs::write(&file, format!("mgmtd = []\nkey = \"{key}\n")).expect("a file can be written");
    let ended = run::penstock(["status", "--cluster", &file.display().to_string()]);
    assert!(
        ended.stderr.contains("not valid") && !ended.stderr.contains(&key),
        "{ended:?}"
    );
}
