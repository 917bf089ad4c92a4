//! The namespace is stored on the chains, and the directory of a metadata server is only a cache
//! (protocol NL1 to NL8).

use std::{
    fs,
    io::{BufRead as _, BufReader},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use rustix::process::Signal;
use serde_json::Value;
use tests::{
    binary,
    cluster::Cluster,
    metrics,
    prober::Prober,
    process::{self, Killed},
    run,
    second_mount::SecondMount,
    wait,
};

/// A takeover needs 3 s, and the terms of the previous server 2 s. A busy machine may need longer.
const PAUSE_MAX: Duration = Duration::from_secs(25);

/// Its log is replaced by an image every few seconds.
fn cluster(servers: u32) -> Cluster {
    let cluster = Cluster::up(&["--storage", "2", "--meta", &servers.to_string()]);
    for name in (1..=servers).map(|number| format!("meta-{number}")) {
        cluster.kill(&name);
        cluster.configure(&name, "embedded.log_bytes", "0");
        cluster.start(&name);
    }
    cluster
}

fn data(cluster: &Cluster, name: &str) -> PathBuf {
    cluster.dir().join(name).join("data")
}

fn make(cluster: &Cluster, round: &str) {
    (0..50).for_each(|number| {
        fs::create_dir(cluster.mount().join(format!("{round}-{number}")))
            .expect("a directory can be made")
    });
}

/// Through a new mount, which has nothing in its caches.
fn count(cluster: &Cluster) -> usize {
    let mount = SecondMount::new(cluster);
    let names = fs::read_dir(mount.path())
        .expect("it can be listed")
        .flatten();
    names
        .filter(|it| it.file_name().to_string_lossy().contains('-'))
        .count()
}

fn until_images(cluster: &Cluster, name: &str, images: u64) {
    let admin = cluster.service(name).admin_address;
    let written = || {
        metrics::page(&admin)
            .lines()
            .find_map(|it| it.strip_prefix("penstock_meta_images_total ")?.parse().ok())
            .unwrap_or(0_u64)
    };
    let before = written();
    wait::until("new images", Duration::from_secs(60), || {
        (written() >= before + images)
            .then_some(())
            .ok_or_else(String::new)
    });
}

fn serving(cluster: &Cluster) -> String {
    let node = wait::until("one server that serves", PAUSE_MAX, || {
        let status: Value = serde_json::from_str(&cluster.command(&["status", "--json"]).stdout)
            .map_err(|it| it.to_string())?;
        let servers = status["metadata_servers"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        match &servers
            .iter()
            .filter(|it| it["stands_by"] == false)
            .collect::<Vec<_>>()[..]
        {
            [one] if servers.len() == 2 && one["clients"] != 0 => {
                Ok(one["node"].as_u64().unwrap_or_default())
            }
            _ => Err(format!("{servers:?}")),
        }
    });
    super::servers::name_of(cluster, node as u32)
}

/// Runs `admin backup continue`, and returns where it has seen the log end.
fn choose(cluster: &Cluster, directory: &Path) -> String {
    cluster
        .command(&["admin", "backup", "continue", &directory.to_string_lossy()])
        .expect_ok("continue");
    fs::read_to_string(directory.join("CONTINUE")).expect("the command writes it")
}

/// Starts meta-1 as a child. Also returns its log.
fn start_by_hand(cluster: &Cluster) -> (Killed, impl Iterator<Item = String> + use<>) {
    let mut server = Command::new(binary::path());
    let server = server.args(["meta", "--config"]).stderr(Stdio::piped());
    let server = server.arg(cluster.dir().join("meta-1/config.toml")).spawn();
    let mut server = Killed(server.expect("it starts"));
    let log = BufReader::new(server.0.stderr.take().expect("it is a pipe"));
    (server, log.lines().map_while(Result::ok))
}

fn until_refused(cluster: &Cluster, reason: &str) {
    let _is_not_ready = cluster.dev_up(&["--timeout", "2"]);
    wait::until("the reason", PAUSE_MAX, || {
        let said = cluster.service("meta-1").reason.unwrap_or_default();
        if said.contains(reason) {
            Ok(())
        } else {
            Err(said)
        }
    });
    cluster.kill("meta-1");
}

#[test]
fn a_lost_or_damaged_directory_of_the_only_server_is_a_pause() {
    let cluster = cluster(1);
    let prober = Prober::start(&cluster.mount().join("probe"));
    make(&cluster, "first");
    until_images(&cluster, "meta-1", 1);
    fs::rename(data(&cluster, "meta-1"), cluster.dir().join("lost")).expect("it can be moved");
    while fs::remove_dir_all(cluster.dir().join("lost")).is_err() {}
    make(&cluster, "second");
    cluster.kill("meta-1");
    cluster.start("meta-1");
    make(&cluster, "third");
    cluster.kill("meta-1");
    let engine = data(&cluster, "meta-1").join("kv/engine");
    run::ok(
        "find",
        [
            &*engine.to_string_lossy(),
            "-type",
            "f",
            "-exec",
            "shred",
            "-n",
            "1",
            "-s",
            "4096",
            "{}",
            "+",
        ],
    );
    cluster.start("meta-1");
    run::note(&format!(
        "longest stall {:?}",
        prober.expect_no_error(PAUSE_MAX)
    ));
    assert_eq!(count(&cluster), 150);
    // The chunks of the prober's last files are deleted a moment after their inodes.
    wait::until("no unknown file", PAUSE_MAX, || {
        let orphans = cluster.command(&["admin", "file", "orphans", "--json"]);
        let said = orphans.expect_ok("orphans").stdout;
        if serde_json::from_str::<Value>(&said).expect("JSON")["unknown"] == 0 {
            Ok(())
        } else {
            Err(said)
        }
    });
}

#[test]
fn another_server_takes_over_while_the_first_one_is_suspended_for_two_images() {
    let cluster = cluster(2);
    let prober = Prober::start(&cluster.mount().join("probe"));
    let first = serving(&cluster);
    let second = if first == "meta-1" {
        "meta-2"
    } else {
        "meta-1"
    };
    make(&cluster, "first");
    process::signal(cluster.pid(&first), Signal::STOP);
    make(&cluster, "second");
    until_images(&cluster, second, 2);
    process::signal(cluster.pid(&first), Signal::CONT);
    make(&cluster, "third");
    cluster.kill(second);
    make(&cluster, "fourth");
    run::note(&format!(
        "longest stall {:?}",
        prober.expect_no_error(PAUSE_MAX)
    ));
    assert_eq!(count(&cluster), 200);
}

#[test]
fn an_existing_store_moves_to_the_chains_and_a_backup_replaces_them_only_on_command() {
    let cluster = Cluster::with_local_namespace(&["--storage", "1"]);
    let config = cluster.dir().join("meta-1/config.toml");
    let local = fs::read_to_string(&config).expect("it is there");
    let (on_chains, _) = local
        .split_once("[embedded")
        .expect("dev up has chosen the store");
    make(&cluster, "first");
    let restart = |text: &str| {
        cluster.kill("meta-1");
        fs::write(&config, text).expect("it can be written");
    };
    restart(on_chains);
    cluster.start("meta-1");
    let (backup, directory) = (
        cluster.dir().join("backup").display().to_string(),
        data(&cluster, "meta-1").display().to_string(),
    );
    cluster
        .command(&["admin", "backup", "create", &backup])
        .expect_ok("create");
    make(&cluster, "second");
    assert_eq!(count(&cluster), 100);
    restart(&local);
    until_refused(&cluster, "is stored on the chains");

    fs::write(&config, on_chains).expect("it can be written");
    fs::remove_dir_all(&directory).expect("it can be removed");
    cluster
        .command(&[
            "admin",
            "backup",
            "restore",
            &backup,
            "--data-only",
            "--to",
            &directory,
        ])
        .expect_ok("restore");
    until_refused(&cluster, "backup continue");
    choose(&cluster, directory.as_ref());
    cluster.start("meta-1");
    assert_eq!(count(&cluster), 50);
    cluster.kill("meta-1");
    fs::remove_dir_all(&directory).expect("it can be removed");
    cluster.start("meta-1");
    assert_eq!(count(&cluster), 50);
}

#[test]
fn a_store_that_is_chosen_while_another_server_runs_never_replaces_the_namespace() {
    let cluster = cluster(2);
    cluster.kill("meta-1");
    make(&cluster, "first");
    let directory = data(&cluster, "meta-1");
    choose(&cluster, &directory);
    cluster.start("meta-1");
    assert!(!directory.join("CONTINUE").exists());
    // Neither does it if the other one has ended before this one starts.
    cluster.kill("meta-1");
    choose(&cluster, &directory);
    make(&cluster, "second");
    cluster.kill("meta-2");
    cluster.start("meta-1");
    assert_eq!(count(&cluster), 100);
}

/// The server is suspended between its check that no other one runs and its record. The result has
/// to be right wherever the signal finds it.
#[test]
fn a_chosen_store_never_replaces_what_another_server_has_stored_during_a_pause() {
    let cluster = cluster(2);
    cluster.kill("meta-2");
    make(&cluster, "first");
    cluster.kill("meta-1");
    let directory = data(&cluster, "meta-1");
    choose(&cluster, &directory);
    let (chosen, mut log) = start_by_hand(&cluster);
    assert!(log.any(|line| line.contains("this store replaces")));
    process::signal(chosen.0.id(), Signal::STOP);
    cluster.start("meta-2");
    make(&cluster, "second");
    process::signal(chosen.0.id(), Signal::CONT);
    wait::until("the end of the choice", PAUSE_MAX, || {
        let has_ended = !directory.join("CONTINUE").exists();
        has_ended.then_some(()).ok_or_else(String::new)
    });
    drop(chosen);
    cluster.kill("meta-2");
    fs::remove_dir_all(data(&cluster, "meta-2")).expect("it can be removed");
    cluster.start("meta-2");
    assert_eq!(count(&cluster), 100);
}

#[test]
fn a_chosen_store_that_is_killed_before_or_after_its_record_replaces_the_namespace_once() {
    let cluster = Cluster::up(&["--storage", "1"]);
    let (directory, other) = (data(&cluster, "meta-1"), cluster.dir().join("other"));
    let backup = cluster.dir().join("backup").display().to_string();
    make(&cluster, "first");
    let command = |words: &[&str]| cluster.command(&[&["admin", "backup"], words].concat());
    command(&["create", &backup]).expect_ok("create");
    make(&cluster, "second");
    cluster.kill("meta-1");
    fs::remove_dir_all(&directory).expect("it can be removed");
    for to in [&directory, &other] {
        command(&[
            "restore",
            &backup,
            "--data-only",
            "--to",
            &to.to_string_lossy(),
        ])
        .expect_ok("restore");
    }
    let choice = choose(&cluster, &directory);

    // The check takes 3 s. The first sync after it comes between the seal of the old log and the
    // record.
    let admin = cluster.service("meta-1").admin_address;
    let (mut chosen, mut log) = start_by_hand(&cluster);
    wait::until("the check", PAUSE_MAX, || {
        let said = metrics::get(&admin, "/healthz").unwrap_or_default();
        said.contains("checking that no other")
            .then_some(())
            .ok_or(said)
    });
    let kill = ["-f", "-o/dev/null", "-einject=fdatasync:signal=KILL"];
    let _tracer = process::strace(chosen.0.id(), &kill);
    assert!(log.any(|line| line.contains("this store replaces")));
    chosen.0.wait().expect("it was started");
    let sealed = choose(&cluster, &other);
    let name_of_log = |end: &str| end.split(" has ").next().map(str::to_owned);
    assert!(
        sealed != choice && name_of_log(&sealed) == name_of_log(&choice),
        "{choice} {sealed}"
    );
    cluster.start("meta-1");
    assert_eq!(count(&cluster), 50);

    // This is what a kill just after the record leaves.
    make(&cluster, "third");
    cluster.kill("meta-1");
    fs::write(directory.join("CONTINUE"), choice).expect("it can be written");
    cluster.start("meta-1");
    assert_eq!(count(&cluster), 100);
    let log = fs::read_to_string(cluster.dir().join("logs/meta-1.log")).expect("it has a log");
    assert!(!log.contains("does not replace"), "{log}");
}

/// Checks protocol NL7.
#[test]
fn files_can_be_removed_from_a_full_cluster_whose_log_has_grown() {
    let cluster = Cluster::up(&["--storage", "1"]);
    cluster.dev(&["down"]).expect_ok("dev down");
    cluster.configure("storage-1", "capacity_bytes", "268435456");
    cluster.dev_up(&[]).expect_ok("dev up");
    let (small, large) = (cluster.mount().join("small"), cluster.mount().join("large"));
    fs::write(&small, "").expect("a file can be made");
    let output = format!("of={}", large.display());
    run::run(Command::new("dd").args([
        "if=/dev/zero",
        &output,
        "bs=1M",
        "count=300",
        "conv=fsync",
    ]));
    let change =
        || rustix::fs::setxattr(&small, "user.a", &[7; 300], rustix::fs::XattrFlags::empty());
    let refused = (0..50_000).find_map(|_| change().err());
    assert_eq!(refused, Some(rustix::io::Errno::NOSPC));
    fs::remove_file(large).expect("it can be removed");
    wait::until("space", PAUSE_MAX, || {
        change().map_err(|error| error.to_string())
    });
}

#[test]
fn the_log_alone_does_not_fill_a_small_disk() {
    let cluster = Cluster::up(&["--storage", "1"]);
    cluster.dev(&["down"]).expect_ok("dev down");
    cluster.configure("storage-1", "capacity_bytes", "33554432");
    cluster.dev_up(&[]).expect_ok("dev up");
    let flags = rustix::fs::XattrFlags::empty();
    for byte in (0..=u8::MAX).cycle().take(1000) {
        rustix::fs::setxattr(cluster.mount(), "user.a", &[byte; 40_000], flags)
            .expect("there is space");
        // The server looks at the length of its log only now and then.
        wait::pause(Duration::from_millis(10));
    }
}
