//! Operators can find out which program causes the load, and what fills a directory
//! (protocol OP31).

use std::{fs, os::unix::fs::chown, process::Command, time::Duration};

use serde_json::{Value, json};
use tests::{cluster::Cluster, metrics, process::Killed, wait};

use super::{health::until_check, jobs::json, limits::fileset};

/// Rewrites a file again and again: its path, the bytes of each write, and the pause in seconds.
const WRITER: &str = r"
import os, sys, time
file, data = os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT), bytes(int(sys.argv[2]))
for _ in range(int(120 / float(sys.argv[3]))):
    os.pwrite(file, data, 0)
    time.sleep(float(sys.argv[3]))
";

#[test]
fn top_names_the_one_of_ten_programs_that_causes_the_load() {
    let cluster = Cluster::up(&["--storage", "1"]);
    for team in ["quiet", "busy"] {
        fs::create_dir(cluster.mount().join(team)).expect("it can be made");
        fileset(&cluster, &format!("set /{team} --max-bytes 1GiB")).expect_ok("fileset set");
    }
    let programs = Vec::from_iter((0..10).map(|number| {
        let (team, load) = if number == 6 {
            ("busy", ["500000", "0.05"])
        } else {
            ("quiet", ["4000", "0.5"])
        };
        let file = cluster.mount().join(format!("{team}/{number}"));
        Killed(
            Command::new("python3")
                .args(["-c", WRITER])
                .arg(file)
                .args(load)
                .spawn()
                .expect("it starts"),
        )
    }));
    let top: Value =
        serde_json::from_str(&cluster.command(&["top", "--json"]).expect_ok("top").stdout)
            .expect("JSON");
    let first = |table: &str| top[table][0][0].as_str().unwrap_or_default();
    assert!(
        first("programs").contains(&format!("(process {} ", programs[6].0.id())),
        "{top}"
    );
    assert_eq!(first("quotas"), "/busy", "{top}");
    assert_eq!(
        first("users"),
        rustix::process::geteuid().as_raw().to_string()
    );
    let groups = fs::read_to_string("/proc/self/cgroup").expect("it can be read");
    assert!(
        groups.contains(&format!(":{}\n", first("control_groups"))),
        "{top}"
    );
    let clients = json(&cluster, "client list");
    let mount = clients
        .iter()
        .find(|it| it["mount_point"] == *cluster.mount().to_string_lossy())
        .expect("it is listed");
    assert!(
        mount["key"].is_string() && mount["release"] == types::release::RELEASE,
        "{mount}"
    );
    assert!(
        first("clients").starts_with(mount["host"].as_str().expect("a host")),
        "{top}"
    );
    let page = cluster.dashboard();
    assert!(
        page.contains(first("clients")) && page.contains("<polyline"),
        "{page}"
    );
}

#[test]
fn usage_is_summed_by_directory_and_user_and_a_full_quota_is_reported() {
    let cluster = Cluster::up(&["--storage", "1"]);
    let at = |path: &str| cluster.mount().join(path);
    fs::create_dir_all(at("team/a/deep"))
        .and_then(|()| fs::create_dir(at("team/b")))
        .expect("they can be made");
    for number in 0..600 {
        fs::write(at(&format!("team/a/deep/{number}")), [0; 10]).expect("it can be written");
    }
    fs::write(at("team/b/large"), [0; 9000])
        .and_then(|()| fs::hard_link(at("team/b/large"), at("team/b/link")))
        .expect("it works");
    let is_root = chown(at("team/b/large"), Some(7), None).is_ok();
    cluster.remount();
    let line = |path, user: Option<u32>, bytes, files| json!({"path": path, "user": user, "bytes": bytes, "files": files});
    let expected = [
        line("/team", None, 15_000, 605),
        line("/team/b", None, 9000, 2),
        line("/team/a", None, 6000, 601),
    ];
    assert_eq!(json(&cluster, "file usage /team"), expected);
    let by_user = json(&cluster, "file usage /team --depth 0 --by-user");
    assert_eq!(
        by_user[0] == line("/team", Some(7), 9000, 2),
        is_root,
        "{by_user:?}"
    );
    fileset(&cluster, "set /team/a --max-files 650").expect_ok("fileset set");
    let check = until_check(&cluster, "quota-nearly-full", "warning");
    assert!(
        check["text"]
            .to_string()
            .contains("/team/a (92 % of its files)"),
        "{check}"
    );
    let address = cluster.service("mgmtd-1").admin_address;
    wait::until("the limit as a metric", Duration::from_secs(20), || {
        let limit = metrics::sum(&address, "penstock_cluster_quota_limit");
        (limit == 650.0).then_some(()).ok_or(limit.to_string())
    });
}
