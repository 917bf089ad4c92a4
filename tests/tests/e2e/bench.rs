//! Benchmarks print their measurements and leave nothing behind, however they end.

use std::{
    fs,
    path::Path,
    process::{Child, Command, Stdio},
    time::Duration,
};

use serde_json::Value;
use tests::{binary, cluster::Cluster, process, run, wait};

const START_LIMIT: Duration = Duration::from_secs(60);
const END_LIMIT: Duration = Duration::from_secs(30);
/// A manager and three storage nodes.
const SERVERS: usize = 4;

/// The processes that were started for a benchmark in `dir`, without the benchmark itself.
fn servers(dir: &Path) -> Vec<u32> {
    let wanted = dir.join("run-").display().to_string();
    let pids = fs::read_dir("/proc").expect("/proc is there").flatten();
    let pids = pids.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    pids.filter(|pid| {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        String::from_utf8_lossy(&line).contains(&wanted) && process::is_alive(*pid)
    })
    .collect()
}

fn start(dir: &Path) -> Child {
    let bench = Command::new(binary::path())
        .args(["bench", "chain", "--size", "64", "--rounds", "100", "--dir"])
        .arg(dir)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    let bench = bench.expect("the benchmark starts");
    wait::until("the benchmark's servers", START_LIMIT, || {
        let count = servers(dir).len();
        // fio may also be running; its command line contains the directory, too.
        let all = count >= SERVERS;
        all.then_some(()).ok_or(format!("{count} run"))
    });
    bench
}

fn wait_until_none(dir: &Path) {
    wait::until("the end of the benchmark's servers", END_LIMIT, || {
        let left = servers(dir);
        left.is_empty().then_some(()).ok_or(format!("{left:?} run"))
    });
}

fn expect_all_loads(report: &Value) {
    for load in [
        "read_1m",
        "read_4k",
        "read_4k_single",
        "write_1m",
        "overwrite_4k",
    ] {
        // fio counts its CPU time in milliseconds, so it can report none while other tests keep the
        // disk busy.
        let is_starved = report["figures"][load]["raw"]
            .as_f64()
            .is_some_and(|rate| rate < 500.0);
        for part in ["", "_cpu", "_p50", "_p99"] {
            let figure = &report["figures"][format!("{load}{part}")];
            let sides = if is_starved && figure["raw"] == 0.0 && part == "_cpu" {
                1
            } else {
                3
            };
            for side in ["penstock", "raw", "ratio"].into_iter().take(sides) {
                let value = figure[side].as_f64();
                assert!(
                    value.is_some_and(|value| value > 0.0),
                    "{load}{part} {side}: {report}"
                );
            }
        }
    }
}

#[test]
fn a_chain_is_measured_beside_fio_and_nothing_stays() {
    if !run::installed("fio") {
        return;
    }
    let outer = tempfile::tempdir_in(binary::scratch()).expect("a directory can be made");
    let dir = outer.path().join("bench");
    let name = dir.display().to_string();
    let short = ["--size", "64", "--rounds", "1", "--seconds", "1"];
    let args = ["bench", "chain", "--json", "--dir", &name];
    let ended = run::penstock(args.into_iter().chain(short)).expect_ok("bench chain");
    let report: Value = serde_json::from_str(&ended.stdout).expect("only JSON on standard output");
    expect_all_loads(&report);
    // There are three replicas, so at least three times the acknowledged bytes are written.
    let written = report["figures"]["overwrite_4k_written"]["penstock"].as_f64();
    assert!(
        written.is_some_and(|bytes| bytes >= 3.0 * 4096.0),
        "{report}"
    );
    assert!(!dir.exists());
    wait_until_none(&dir);
}

#[test]
fn a_ring_is_measured_and_its_mount_does_not_stay() {
    if !run::installed("fio") {
        return;
    }
    let outer = tempfile::tempdir_in(binary::scratch()).expect("a directory can be made");
    let dir = outer.path().join("bench");
    let name = dir.display().to_string();
    let short = ["--size", "64", "--rounds", "1", "--seconds", "1"];
    let args = ["bench", "ring", "--json", "--dir", &name];
    let ended = run::penstock(args.into_iter().chain(short)).expect_ok("bench ring");
    let report: Value = serde_json::from_str(&ended.stdout).expect("only JSON on standard output");
    expect_all_loads(&report);
    let files = report["figures"]["files"]["ratio"].as_f64();
    assert!(files.is_some_and(|ratio| ratio > 0.0), "{report}");
    assert!(!dir.exists());
    wait_until_none(&dir);
    let mounts = fs::read_to_string("/proc/self/mountinfo").expect("the kernel lists all mounts");
    assert!(!mounts.contains(&name), "{mounts}");
}

#[test]
fn a_mount_is_measured_beside_the_disk_and_no_file_stays() {
    if !run::installed("fio") {
        return;
    }
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let (mount, raw) = (cluster.mount(), cluster.local("raw"));
    let names = [&mount, &raw].map(|dir| dir.display().to_string());
    let args = ["bench", "mount", &names[0], "--raw", &names[1], "--json"];
    let short = ["--size", "64", "--rounds", "1", "--seconds", "1"];
    let ended = run::penstock(args.into_iter().chain(short)).expect_ok("bench mount");
    let report: Value = serde_json::from_str(&ended.stdout).expect("only JSON on standard output");
    for load in [
        "write_1m",
        "read_1m_cached",
        "read_4k",
        "create_1",
        "stat_4",
        "remove_4",
    ] {
        for side in ["penstock", "raw", "ratio"] {
            let value = report["figures"][load][side].as_f64();
            assert!(
                value.is_some_and(|value| value > 0.0),
                "{load} {side}: {report}"
            );
        }
    }
    assert!(!raw.exists());
    assert_eq!(fs::read_dir(mount).expect("the mount works").count(), 0);
}

#[test]
fn the_namespace_is_measured_and_nothing_stays() {
    let outer = tempfile::tempdir_in(binary::scratch()).expect("a directory can be made");
    let dir = outer.path().join("bench");
    let name = dir.display().to_string();
    // More files than fit into one page of a listing.
    let short = ["--files", "1500", "--directories", "1", "--rounds", "1"];
    let clients = ["--seconds", "1", "--clients", "1,3"];
    let args = ["bench", "meta", "--json", "--dir", &name];
    let args = args.into_iter().chain(short).chain(clients);
    let ended = run::penstock(args).expect_ok("bench meta");
    let report: Value = serde_json::from_str(&ended.stdout).expect("only JSON on standard output");
    for action in ["create", "list", "stat", "remove"] {
        for clients in [1, 3] {
            let figure = &report["figures"][format!("{action}_{clients}")];
            let value = figure["penstock"].as_f64();
            assert!(
                value.is_some_and(|value| value > 0.0),
                "{action}_{clients}: {report}"
            );
        }
    }
    assert!(!dir.exists());
    wait_until_none(&dir);
}

#[test]
fn an_open_and_a_protected_cluster_are_compared_and_nothing_stays() {
    let outer = tempfile::tempdir_in(binary::scratch()).expect("a directory can be made");
    let dir = outer.path().join("bench");
    let name = dir.display().to_string();
    let args = ["bench", "access", "--json", "--rounds", "1", "--dir", &name];
    let ended = run::penstock(args).expect_ok("bench access");
    let figures: Vec<Value> =
        serde_json::from_str(&ended.stdout).expect("only JSON on standard output");
    // Two sizes, with three kinds of protection through shared memory and four over TCP.
    assert_eq!(figures.len(), 14);
    for figure in figures {
        let ratio = figure["ratio"].as_f64();
        assert!(ratio.is_some_and(|ratio| ratio > 0.0), "{figure}");
    }
    assert!(!dir.exists());
    wait_until_none(&dir);
}

#[test]
fn an_interrupted_benchmark_leaves_no_process_and_no_data() {
    let outer = tempfile::tempdir_in(binary::scratch()).expect("a directory can be made");
    let dir = outer.path().join("bench");
    let mut bench = start(&dir);
    run::ok("kill", ["-INT", &bench.id().to_string()]);
    let status = bench.wait().expect("it was started here");
    assert_eq!(status.code(), Some(1));
    assert!(!dir.exists());
    wait_until_none(&dir);
}

#[test]
fn a_killed_benchmark_leaves_no_process() {
    let outer = tempfile::tempdir_in(binary::scratch()).expect("a directory can be made");
    let dir = outer.path().join("bench");
    let mut bench = start(&dir);
    bench.kill().expect("it runs");
    bench.wait().expect("it was started here");
    wait_until_none(&dir);
}
