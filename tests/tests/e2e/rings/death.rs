//! Programs and mounts that end while I/Os of rings are under way.

use std::{
    env,
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use common::testing::by_effort;
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use ring::{Errno, Io, Session};
use rustix::process::Signal;
use tests::{cluster::Cluster, process, run, second_mount::SecondMount, wait};

use super::{MIB, Program, content, create, minus};

/// The directory for a program that is killed.
const DIRECTORY: &str = "PENSTOCK_TEST_RING_DIR";
/// How long it may take until nothing is left of a program.
const LIMIT: Duration = Duration::from_secs(15);

/// This is not a test: the programs that are killed run in it. Each writes and reads a file through
/// rings, forever.
#[test]
#[ignore = "another test starts it as a process"]
fn ring_process() {
    let directory = PathBuf::from(env::var_os(DIRECTORY).expect(DIRECTORY));
    let program = Program::new(&directory);
    let file = create(&directory.join(std::process::id().to_string()));
    let registered = program.register(&file);
    drop(file);
    let bytes = content(MIB + 5);
    for round in 0.. {
        let offset = round % 8 * MIB as u64;
        assert_eq!(
            program.write(&registered, offset, &bytes),
            bytes.len() as i64
        );
        assert!(program.read(&registered, offset, bytes.len()).as_ref() == Ok(&bytes));
    }
}

/// Starts a program that uses rings in `directory`, and waits until it has written something.
pub(super) fn start(directory: &Path) -> Child {
    let program = env::current_exe().expect("a program knows its file");
    let child = Command::new(program)
        .args(["ring_process", "--include-ignored", "--nocapture"])
        .env(DIRECTORY, directory)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .spawn();
    let child = child.expect("a program can be started");
    let path = directory.join(child.id().to_string());
    wait::until("the program to write", LIMIT, || {
        match fs::metadata(&path) {
            Ok(found) if found.len() > 0 => Ok(()),
            found => Err(format!("{found:?}")),
        }
    });
    child
}

/// What the process of a mount has open, without its connections to servers, which come and go.
fn descriptors(mount: u32) -> Vec<String> {
    let open = fs::read_dir(format!("/proc/{mount}/fd")).expect("the mount lives");
    let targets = open
        .flatten()
        .filter_map(|fd| fs::read_link(fd.path()).ok());
    let names = targets.map(|target| target.display().to_string());
    names.filter(|name| !name.starts_with("socket:")).collect()
}

/// The memory that a mount shares with programs.
fn mappings(mount: u32) -> Vec<String> {
    let maps = fs::read_to_string(format!("/proc/{mount}/maps")).expect("the mount lives");
    let names = maps.lines().filter_map(|line| line.split_once("/memfd:"));
    let names = names.map(|(_, name)| format!("mapping of {name}"));
    // The buffers of the mount can be shared with storage nodes. Their number changes.
    names.filter(|name| !name.contains("buffers")).collect()
}

fn unix_sockets(mount: u32) -> usize {
    let known = fs::read_to_string("/proc/net/unix").expect("the sockets of this machine");
    // Connections to servers of this host come and go.
    let numbers: Vec<&str> = known
        .lines()
        .filter(|line| !line.contains("@penstock-"))
        .filter_map(|line| line.split_whitespace().nth(6))
        .collect();
    let open = fs::read_dir(format!("/proc/{mount}/fd")).expect("the mount lives");
    let targets = open
        .flatten()
        .filter_map(|fd| fs::read_link(fd.path()).ok());
    let sockets = targets.filter(|target| {
        let name = target.display().to_string();
        let number = name
            .strip_prefix("socket:[")
            .and_then(|rest| rest.strip_suffix(']'));
        number.is_some_and(|number| numbers.contains(&number))
    });
    sockets.count()
}

/// Waits until the process has as much open or mapped as before.
pub(super) fn nothing_is_left(mount: u32, before: &(Vec<String>, usize)) {
    wait::until("the mount to close what dead programs had", LIMIT, || {
        let now = open_in(mount);
        if now == *before {
            return Ok(());
        }
        Err(format!("{now:?}, not {before:?}"))
    });
}

/// What the process has open or mapped, and the number of its Unix sockets. Waits until that no
/// longer changes: the process closes its copies of what it sends to a program a moment later.
pub(super) fn open_in(mount: u32) -> (Vec<String>, usize) {
    let look = || {
        let mut names = [descriptors(mount), mappings(mount)].concat();
        names.sort();
        (names, unix_sockets(mount))
    };
    let mut last = look();
    wait::until("the mount to be quiet", LIMIT, || {
        wait::pause(Duration::from_millis(50));
        let before = std::mem::replace(&mut last, look());
        if last == before {
            Ok(last.clone())
        } else {
            Err(format!("{last:?}"))
        }
    })
}

#[test]
fn nothing_is_left_of_killed_programs_and_nothing_hangs_after_a_mount() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let (mount, pid) = (cluster.mount(), cluster.serving_pid());
    killed_programs_leave_nothing(&mount, pid);
    a_mount_with_open_rings_can_be_unmounted(&cluster);
    programs_see_the_death_of_the_mount(&cluster, cluster.pid("mount"));
}

fn killed_programs_leave_nothing(mount: &Path, pid: u32) {
    let kills = by_effort::<u64>(5, 20, 1000);
    let (before, mut rng) = (open_in(pid), SmallRng::seed_from_u64(21));
    for _ in 0..kills {
        let mut child = start(mount);
        wait::pause(Duration::from_micros(rng.random_range(0..20_000)));
        process::signal(child.id(), Signal::KILL);
        child.wait().expect("our own process ends");
        let path = mount.join(child.id().to_string());
        let found = fs::read(&path).expect("the file stays");
        assert!(found.len() <= 8 * MIB + 5, "{} bytes", found.len());
        fs::remove_file(&path).expect("files can be removed");
    }
    nothing_is_left(pid, &before);
    run::note(&format!("{kills} programs killed"));
}

fn a_mount_with_open_rings_can_be_unmounted(cluster: &Cluster) {
    let second = SecondMount::new(cluster);
    let program = Program::new(second.path());
    let socket = fs::read_link(second.path().join("3fs-virt/socket")).expect("a link");
    let registered = program.register(&create(&second.path().join("unmounted")));
    assert_eq!(program.write(&registered, 0, b"kept"), 4);
    run::penstock(["umount", &second.path().display().to_string()]).expect_ok("umount");
    assert_eq!(
        program.writes.wait(&mut Vec::new(), 1, 1, None),
        Err(Errno::NOTCONN)
    );
    let kept = fs::read(cluster.mount().join("unmounted"));
    assert_eq!(kept.expect("the file is there"), b"kept");
    wait::until("the socket to be removed", LIMIT, || {
        if socket.exists() {
            Err(socket.display().to_string())
        } else {
            Ok(())
        }
    });
    // Dropping the second mount unmounts it, so it has to be there.
    let again = cluster.mount_at(&second.path().display().to_string(), "");
    again.expect_ok("mount");
}

fn programs_see_the_death_of_the_mount(cluster: &Cluster, pid: u32) {
    let mount = cluster.mount();
    let program = Program::new(&mount);
    let file = create(&mount.join("dying"));
    let registered = program.register(&file);
    assert_eq!(
        program.write(&registered, 0, &content(8 * MIB)),
        8 * MIB as i64
    );
    // Otherwise the metadata server would know the length only when the session of the killed mount
    // has expired.
    file.sync_all().expect("files can be synced");
    let io = Io {
        memory: &program.memory,
        memory_offset: 0,
        file: &registered,
        file_offset: 0,
        length: 8 * MIB as u64,
    };
    for _ in 0..8 {
        program.reads.prepare(&io).expect("the I/O is valid");
    }
    program.reads.submit().expect("the mount lives");
    process::kill_group(pid);
    let mut done = Vec::new();
    while done.len() < 8 {
        let waited = program.reads.wait(&mut done, 8, 8, None);
        waited.expect("each I/O has a result");
    }
    let results = done.iter().map(|io| io.result);
    let (lost, read): (Vec<_>, Vec<_>) = results.partition(|result| *result < 0);
    assert!(
        lost.iter().all(|result| *result == minus(Errno::NOTCONN)),
        "{lost:?}"
    );
    assert!(
        read.iter().all(|result| *result == 8 * MIB as i64),
        "{read:?}"
    );
    assert_eq!(
        program.reads.wait(&mut done, 1, 0, None),
        Err(Errno::NOTCONN)
    );
    assert_eq!(program.reads.prepare(&io), Err(Errno::NOTCONN));
    drop(file);
    cluster.dev_up(&[]).expect_ok("dev up");
    let again = Program::new(&mount);
    let reopened = File::open(mount.join("dying")).expect("the file is there");
    let registered = again.register(&reopened);
    let read = again.read(&registered, 5, MIB);
    let length = read.as_ref().map(Vec::len);
    assert!(
        read.as_ref() == Ok(&content(MIB + 5)[5..].to_vec()),
        "{length:?}"
    );
    assert!(Session::at(&mount).is_ok());
}
