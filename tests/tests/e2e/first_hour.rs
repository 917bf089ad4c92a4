//! What an operator meets first: standing invitations, options, disks, and `/readyz`
//! (protocol AU23, AU24, OP33).

use std::fs;

use serde_json::Value;
use tests::{cluster::Cluster, joined::Node, metrics, run, wait};

use super::{
    health::{until_check, until_healthy},
    jobs::{LIMIT, admin, json},
    lost_writes::{expect_files, write_files},
};

fn invite_many(cluster: &Cluster, role: &str) -> String {
    let invited =
        admin(cluster, &format!("access invite {role} --many --json")).expect_ok("invite");
    let invited: Value = serde_json::from_str(&invited.stdout).expect("JSON");
    invited["token"].as_str().expect("a token").to_owned()
}

/// Waits until a list has so many entries that are wanted, and returns these.
fn until_listed(
    cluster: &Cluster,
    list: &str,
    count: usize,
    is_wanted: impl Fn(&Value) -> bool,
) -> Vec<Value> {
    wait::until(list, LIMIT, || {
        let ended = admin(cluster, &format!("{list} --json"));
        let all: Vec<Value> = serde_json::from_str(&ended.stdout).map_err(|_| ended.stderr)?;
        let wanted: Vec<Value> = all.into_iter().filter(&is_wanted).collect();
        (wanted.len() == count)
            .then_some(wanted)
            .ok_or(ended.stdout)
    })
}

#[test]
fn managers_join_with_one_invitation_and_the_files_follow_the_group() {
    let cluster = Cluster::up(&["--storage", "1"]);
    let token = invite_many(&cluster, "mgmtd");
    let _managers = ["second", "third"]
        .map(|name| Node::with_directory("mgmtd", &cluster.dir().join(name), &["--join", &token]));
    until_listed(&cluster, "manager list", 2, |it| it["part"] == "follower");
    for file in ["cluster.toml", "storage-1/config.toml"] {
        wait::until(file, LIMIT, || {
            let text = fs::read_to_string(cluster.dir().join(file)).expect("it exists");
            let line = text
                .lines()
                .find(|line| line.starts_with("mgmtd = "))
                .expect("it has managers");
            (line.matches('#').count() == 3)
                .then_some(())
                .ok_or(line.to_owned())
        });
    }
    wait::until("the others to leave `members`", LIMIT, || {
        let text = fs::read_to_string(cluster.dir().join("third/config.toml")).expect("it exists");
        let count = text
            .lines()
            .filter(|line| line.contains("\"127.") && line.contains('#'))
            .count();
        (count == 1).then_some(()).ok_or(text)
    });
    admin(&cluster, "access remove mgmtd-invitation").expect_ok("remove");
    let late = cluster.dir().join("late").display().to_string();
    run::penstock(["mgmtd", "--data", &late, "--join", &token]).expect_error(1, &["cannot join"]);

    // The events outlast the leader.
    cluster.kill("meta-1");
    let is_about_meta = |it: &Value| it["kind"] == "meta-unavailable" && it["is_end"] == false;
    let event = until_listed(&cluster, "events", 1, is_about_meta);
    for name in ["second", "third"] {
        wait::until("a copy of the event", LIMIT, || {
            let bytes = fs::read(cluster.dir().join(name).join("data/EVENTS")).unwrap_or_default();
            String::from_utf8_lossy(&bytes)
                .contains("meta-unavailable")
                .then_some(())
                .ok_or(name.to_owned())
        });
    }
    cluster.kill("mgmtd-1");
    until_listed(&cluster, "events", 1, |it| {
        it["kind"] == "node-away" && it["text"].to_string().contains("mgmtd")
    });
    assert_eq!(until_listed(&cluster, "events", 1, is_about_meta), event);
}

#[test]
fn invitations_for_many_expire_also_under_a_new_leader() {
    let cluster = Cluster::up(&["--storage", "1"]);
    let earlier = invite_many(&cluster, "meta");
    until_listed(&cluster, "access list", 1, |it| it["invited"] == true);
    cluster.kill("mgmtd-1");
    cluster.configure("mgmtd-1", "invitation_ms", "1000");
    cluster.start("mgmtd-1");
    let later = invite_many(&cluster, "storage");
    until_listed(&cluster, "access list", 0, |it| it["invited"] == true);
    for (role, token) in [("meta", earlier), ("storage", later)] {
        let dir = cluster.dir().join(role).display().to_string();
        run::penstock([role, "--data", &dir, "--join", &token]).expect_error(1, &["cannot join"]);
    }
}

#[test]
fn options_apply_at_every_start_and_no_data_is_left_behind_on_the_first_disk() {
    let cluster = Cluster::up(&["--storage", "1"]);
    let token = invite_many(&cluster, "storage");
    let [dir, first, second, later] =
        ["node", "first", "second", "later"].map(|name| cluster.dir().join(name));
    let text = |path: &std::path::Path| path.display().to_string();
    let options = [
        "--join",
        &token,
        "--disk",
        &text(&first),
        "--disk",
        &text(&second),
        "--name",
        "gpu-7",
        "--tag",
        "rack=a",
    ];
    let node = Node::with_directory("storage", &dir, &options);
    let disks = until_listed(&cluster, "disk list", 2, |it| {
        it["host"] == "gpu-7" && it["failure"].is_null()
    });
    assert_eq!(
        [&disks[0]["path"], &disks[1]["path"]],
        [&text(&first), &text(&second)]
    );
    // A command that is refused changes nothing.
    let stored = || fs::read(dir.join("config.toml")).expect("it exists");
    let before = stored();
    run::penstock(["storage", "--data", &text(&dir), "--disk", "/other"])
        .expect_error(1, &["in use"]);
    drop(node);
    run::penstock(["meta", "--data", &text(&dir), "--name", "other"])
        .expect_error(2, &["the role storage"]);
    run::penstock(["storage", "--data", &text(&dir), "--listen", "192.0.2.1:1"])
        .expect_error(1, &["cannot listen"]);
    for wrong in ["nonsense", "node7:0", "0.0.0.0:7402", "a b:1", "1.2.3:4"] {
        run::penstock(["storage", "--data", &text(&dir), "--advertise", wrong])
            .expect_error(2, &["cannot connect to this"]);
    }
    let port = std::net::TcpListener::bind("127.0.0.1:0").and_then(|it| it.local_addr());
    let twice = ["--listen", "--admin-listen"]
        .map(|option| format!("{option}={}", port.as_ref().expect("a free port")));
    run::penstock(["storage", "--data", &text(&dir), &twice[0], &twice[1]])
        .expect_error(1, &["cannot listen"]);
    assert!(stored() == before);
    let _node = Node::with_directory(
        "storage",
        &dir,
        &["--listen", "127.0.0.2:0", "--name", "gpu-8"],
    );
    let moved = until_listed(&cluster, "node list", 1, |it| {
        it["name"] == "gpu-8" && it["addresses"].to_string().contains("127.0.0.2")
    });
    assert_eq!(moved[0]["tags"][0], "rack=a");

    // The first node has its data on the default disk.
    write_files(&cluster, 1);
    cluster.configure("storage-1", "disks", &format!("[{later:?}]"));
    let check = until_check(&cluster, "restart-needed", "warning");
    assert!(check["text"].to_string().contains("`disks`"), "{check}");
    admin(&cluster, &format!("disk init {}", later.display())).expect_ok("disk init");
    cluster.kill("storage-1");
    cluster.start("storage-1");
    until_healthy(&cluster);
    cluster.remount();
    expect_files(&cluster, 1);
    assert_eq!(json(&cluster, "disk list").len(), 4);
    cluster.configure("meta-1", "name", "\"other\"");
    let check = until_check(&cluster, "restart-needed", "warning");
    assert!(check["text"].to_string().contains("`name`"), "{check}");
}

#[test]
fn a_node_is_ready_for_the_next_stop_only_when_its_targets_serve() {
    let cluster = Cluster::up(&["--storage", "2", "--replicas", "2", "--chains", "1"]);
    cluster.kill("storage-2");
    cluster.wait_node_out(2);
    fs::write(cluster.mount().join("missed"), vec![7; 40 << 20]).expect("it can be written");
    run::ok("sync", [cluster.mount().join("missed")]);
    admin(
        &cluster,
        "config set storage.resync_bytes_per_second 1000000",
    )
    .expect_ok("config set");
    cluster.start("storage-2");
    let ask = |name: &str, path| {
        metrics::get(&cluster.service(name).admin_address, path).expect("it answers")
    };
    assert!(ask("storage-2", "/healthz").ends_with("ready\n"));
    assert!(ask("storage-2", "/readyz").contains("not serving yet"));
    admin(&cluster, "config unset storage.resync_bytes_per_second").expect_ok("config unset");
    for name in ["storage-2", "mgmtd-1", "meta-1"] {
        wait::until(name, LIMIT, || {
            let said = ask(name, "/readyz");
            said.ends_with("ready\n").then_some(()).ok_or(said)
        });
    }
    let status = cluster.command(&["status"]).stdout;
    assert!(
        status.contains(&format!(
            "http://{}/",
            cluster.service("mgmtd-1").admin_address
        )),
        "{status}"
    );
}
