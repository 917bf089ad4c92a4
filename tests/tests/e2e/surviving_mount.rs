//! The process that serves a mount is killed or replaced while programs use the mount. They must
//! not notice it.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use common::testing::by_effort;
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use rustix::process::Signal;
use tests::{binary, cluster::Cluster, process, run, wait};

/// The longest time between two of these events.
const PAUSE_MAX_MS: u64 = 1500;
/// The longest pause for programs. The goal is 2 s; a busy machine may need longer.
const STALL_MAX: Duration = Duration::from_secs(20);

/// Starts `tests/tools/survive.py`.
fn start(directory: &Path, seconds: u64) -> Child {
    let tool = Path::new(env!("CARGO_MANIFEST_DIR")).join("tools/survive.py");
    let mut python = Command::new("python3");
    python.arg(tool).arg(directory).arg(seconds.to_string());
    let child = python.stdout(Stdio::piped()).spawn();
    child.expect("python3 is installed")
}

/// Replaces the process `count` times with `replace`, and returns how long programs had to wait,
/// shortest first.
fn interrupt(mount: &Path, count: u32, mut replace: impl FnMut(u32)) -> Vec<Duration> {
    let mut random = SmallRng::seed_from_u64(u64::from(count));
    let mut stalls: Vec<_> = (0..count)
        .map(|number| {
            wait::pause(Duration::from_millis(random.random_range(0..PAUSE_MAX_MS)));
            let begin = wait::now();
            replace(number);
            // A name that the kernel does not know, so the new process has to answer.
            let missing = fs::metadata(mount.join(format!("missing-{number}")));
            assert!(missing.is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound));
            wait::now().duration_since(begin)
        })
        .collect();
    stalls.sort();
    stalls
}

fn describe(what: &str, stalls: &[Duration]) -> String {
    let median = stalls[stalls.len() / 2].as_secs_f64();
    let longest = stalls[stalls.len() - 1].as_secs_f64();
    let count = stalls.len();
    format!("{count} {what}: programs waited {median:.2} s (median), {longest:.2} s at most")
}

#[test]
fn programs_do_not_notice_that_the_process_of_their_mount_dies_or_is_replaced() {
    if !run::installed("python3") || !run::installed("git") || !run::installed("fio") {
        return;
    }
    let deaths = by_effort::<u32>(5, 15, 200);
    // In turns by a copy of this program, or the build in `PENSTOCK_OTHER_BIN`, and by this one.
    let upgrades = by_effort::<u32>(2, 4, 40);
    let cluster = Cluster::up(&["--storage", "3", "--replicas", "3"]);
    let mount = cluster.mount();
    let events = u64::from(deaths + upgrades);
    let programs = mount.join("programs");
    fs::create_dir(&programs).expect("a directory can be made");
    // Many appends cross the border between two chunks, for which a mount needs a lock.
    let layout = [
        "admin",
        "file",
        "set-layout",
        "/programs",
        "--chunk-size",
        "64KiB",
    ];
    cluster.command(&layout).expect_ok("admin file set-layout");
    // Each event takes half of the longest pause on average, and programs need time to begin.
    let programs = start(&programs, 5 + events * PAUSE_MAX_MS / 1800);
    let killed = interrupt(&mount, deaths, |_| {
        process::signal(cluster.serving_pid(), Signal::KILL);
    });
    let other = std::env::var_os("PENSTOCK_OTHER_BIN").map_or_else(binary::path, PathBuf::from);
    let copy = cluster.dir().join("penstock-copy");
    fs::copy(other, &copy).expect("the program can be copied");
    let replaced = interrupt(&mount, upgrades, |number| {
        let program = match number % 2 {
            0 => copy.clone(),
            _ => binary::path(),
        };
        let arguments = ["mount", "--replace", &mount.display().to_string()].map(String::from);
        run::ok(&program.display().to_string(), arguments);
        let now = fs::read_link(format!("/proc/{}/exe", cluster.serving_pid()));
        assert_eq!(now.expect("the process lives"), program);
    });
    let ended = programs.wait_with_output().expect("it can be waited for");
    let said = String::from_utf8_lossy(&ended.stdout);
    assert!(ended.status.success(), "{said}");
    run::note(&describe("deaths", &killed));
    run::note(&describe("upgrades", &replaced));
    assert!(
        killed
            .iter()
            .chain(&replaced)
            .all(|stall| *stall < STALL_MAX)
    );
}

#[test]
fn a_mount_whose_processes_are_dead_can_be_mounted_again() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let file = cluster.mount().join("file");
    fs::write(&file, "content").expect("the file can be written");
    run::ok("sync", [&file]);
    cluster.kill("mount");
    wait::until(
        "the mount to end",
        Duration::from_secs(10),
        || match fs::read(&file) {
            Err(error) if error.raw_os_error() == Some(107) => Ok(()),
            other => Err(format!("{other:?}, not ENOTCONN")),
        },
    );
    let mount = cluster.mount().display().to_string();
    cluster.mount_at(&mount, "").expect_ok("mount");
    assert_eq!(fs::read(&file).expect("the file is there"), b"content");
    run::penstock(["umount", &mount]).expect_ok("umount");
}

#[test]
fn the_unit_for_systemd_is_valid() {
    const UNIT: &str = include_str!("../../../deploy/systemd/penstock-mount@.service");
    if !run::installed("systemd-analyze") {
        return;
    }
    let cluster = Cluster::prepare();
    let unit = cluster.dir().join("penstock-mount@mnt-data.service");
    let program = binary::path().display().to_string();
    let text = UNIT.replace("/usr/local/bin/penstock", &program);
    fs::write(&unit, text).expect("the unit can be written");
    let unit = unit.display().to_string();
    let ended = run::run(Command::new("systemd-analyze").args(["verify", &unit]));
    assert_eq!(ended.expect_ok("systemd-analyze").stderr, "");
}
