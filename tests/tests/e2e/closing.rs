//! A file is stored when its close returns, and its session ends later without anyone noticing
//! (protocol CL11 to CL15).

use std::{
    fs::{self, File},
    io::Write as _,
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
    process::Command,
    time::Duration,
};

use rustix::{
    fs::{IFlags, ioctl_setflags},
    process::Signal,
};
use tests::{cluster::Cluster, process, run, second_mount::SecondMount, wait, writer::Writer};
use types::lease::CUT_OFF;

use super::{grants::is_root, rings::Program, snapshots::shell};

const ONE_NODE: [&str; 4] = ["--storage", "1", "--replicas", "1"];
const LIMIT: Duration = Duration::from_secs(60);
/// How often a test uses a file right after its close, to meet a session that has not ended yet.
const ROUNDS: i32 = 50;

fn content() -> Vec<u8> {
    (0..100_000).map(|at: u32| (at % 251) as u8 + 1).collect()
}

fn check_whole(path: &Path) -> Result<(), String> {
    let found = fs::read(path).map_err(|error| error.to_string())?;
    let wrong = format!("{} has {} bytes, or others", path.display(), found.len());
    (found == content()).then_some(()).ok_or(wrong)
}

fn run_on_two_mounts(script: &str, cluster: &Cluster, second: &SecondMount) {
    let mut python = Command::new("python3");
    python.args(["-c", script]);
    run::run(python.args([&cluster.mount(), second.path()])).expect_ok("python3");
}

#[test]
fn another_host_moves_a_closed_file_away_while_its_writer_hangs() {
    let cluster = Cluster::up(&ONE_NODE);
    let (job, moved) = (SecondMount::new(&cluster), cluster.local("moved"));
    let serving = job.serving_pid();
    for name in ["first", "result"] {
        fs::write(job.path().join(name), content()).expect("the file can be written");
    }
    process::signal(serving, Signal::STOP);
    let (mut mv, begun) = (Command::new("mv"), wait::now());
    let ended = run::run(mv.arg(cluster.mount().join("result")).arg(&moved));
    let waited = wait::now() - begun;
    process::signal(serving, Signal::CONT);
    ended.expect_ok("mv");
    assert_eq!(check_whole(&moved), Ok(()));
    assert!(waited < CUT_OFF, "mv has waited for the writer");
}

#[test]
fn a_file_that_was_closed_renamed_and_synced_survives_its_host() {
    let cluster = Cluster::up(&ONE_NODE);
    let job = SecondMount::new(&cluster);
    let (holder, top) = (job.holder_pid(), job.path());
    for name in ["first", "result.tmp"] {
        fs::write(top.join(name), content()).expect("the file can be written");
    }
    fs::rename(top.join("result.tmp"), top.join("result")).expect("it can be renamed");
    rustix::fs::syncfs(File::open(top).expect("it can be opened")).expect("it can be synced");
    process::kill_group(holder);
    assert_eq!(check_whole(&cluster.mount().join("result")), Ok(()));
}

#[test]
fn a_close_waits_for_the_storage_node() {
    let cluster = Cluster::with_local_namespace(&ONE_NODE);
    let (job, storage) = (SecondMount::new(&cluster), cluster.pid("storage-1"));
    let (holder, mut writer) = (job.holder_pid(), Writer::open(&job.path().join("result")));
    process::signal(storage, Signal::STOP);
    writer.write(&content());
    writer.try_close();
    wait::pause(Duration::from_secs(1));
    let early = writer.try_close();
    process::signal(storage, Signal::CONT);
    assert_eq!((early, writer.close()), (None, true));
    process::kill_group(holder);
    assert_eq!(check_whole(&cluster.mount().join("result")), Ok(()));
}

#[test]
fn a_close_and_a_mount_that_is_told_to_end_outlast_a_long_outage() {
    /// Longer than all time limits of a mount that ends, one after the other.
    const OUTAGE: Duration = Duration::from_secs(80);
    let cluster = Cluster::with_local_namespace(&ONE_NODE);
    let (job, storage) = (SecondMount::new(&cluster), cluster.pid("storage-1"));
    let (holder, serving) = (job.holder_pid(), job.serving_pid());
    let mut open = Writer::open(&job.path().join("open"));
    let mut closed = Writer::open(&cluster.mount().join("closed"));
    process::signal(storage, Signal::STOP);
    open.write(&content());
    closed.write(&content());
    closed.try_close();
    process::signal(holder, Signal::TERM);
    wait::pause(OUTAGE);
    let (early, is_sending) = (closed.try_close(), process::is_alive(serving));
    process::signal(storage, Signal::CONT);
    assert!(is_sending, "the mount has given up its data");
    assert_eq!((early, closed.close()), (None, true));
    wait::until("the mount to end", LIMIT, || {
        let has_ended = !process::is_alive(serving);
        has_ended.then_some(()).ok_or(String::from("it runs"))
    });
    let log = fs::read_to_string(cluster.dir().join("logs/second-mount.log"));
    let log = log.expect("the mount has a log");
    assert!(log.contains("the mount ends when the cluster"), "{log}");
    let reader = SecondMount::named(&cluster, "reader");
    for name in ["open", "closed"] {
        assert_eq!(check_whole(&reader.path().join(name)), Ok(()));
    }
}

/// Each file is closed, and then written through something else that keeps it open.
const LATE_WRITES: &str = r"
import ctypes, os, sys, time
here, there = sys.argv[1:]
def create(name):
    file = os.open(os.path.join(here, name), os.O_RDWR | os.O_CREAT)
    os.write(file, b'first')
    return file
def seen(name):
    with open(os.path.join(there, name), 'rb') as file:
        return file.read()

file = create('duplicate')
copy = os.dup(file)
os.close(file)
assert seen('duplicate') == b'first'
os.write(copy, b' later')
os.close(copy)
assert seen('duplicate') == b'first later'

file, (is_closed, closed) = create('child'), os.pipe()
if os.fork() == 0:
    os.close(closed)
    os.read(is_closed, 1)
    os.write(file, b' later')
    os._exit(0)
os.close(file)
assert seen('child') == b'first'
os.close(closed)
assert os.wait()[1] == 0 and seen('child') == b'first later'

# The module `mmap` would keep a duplicate.
file, libc = create('mapping'), ctypes.CDLL(None)
libc.mmap.restype = ctypes.c_void_p
address = libc.mmap(None, ctypes.c_size_t(5), 3, 1, file, ctypes.c_long(0))
os.close(file)
assert seen('mapping') == b'first'
ctypes.memmove(address, b'later', 5)
assert libc.munmap(ctypes.c_void_p(address), ctypes.c_size_t(5)) == 0
deadline = time.monotonic() + 30
while seen('mapping') != b'later':
    assert time.monotonic() < deadline, seen('mapping')
    time.sleep(0.02)
";

#[test]
fn writes_after_the_first_close_arrive() {
    if !run::installed("python3") {
        return;
    }
    let cluster = Cluster::up(&ONE_NODE);
    let second = SecondMount::new(&cluster);
    run_on_two_mounts(LATE_WRITES, &cluster, &second);

    let program = Program::new(&cluster.mount());
    let file = File::create_new(cluster.mount().join("ring")).expect("a file can be made");
    let registered = program.register(&file);
    drop(file);
    assert_eq!(program.write(&registered, 0, &content()), 100_000);
    drop(registered);
    wait::until("the write of the ring", LIMIT, || {
        check_whole(&second.path().join("ring"))
    });
}

#[test]
fn a_program_runs_on_another_mount_as_soon_as_it_is_closed() {
    let cluster = Cluster::up(&ONE_NODE);
    let second = SecondMount::new(&cluster);
    for round in 0..ROUNDS {
        // Every second round overwrites the program that has just run.
        let (name, mut options) = (format!("program-{}", round / 2), File::options());
        options.write(true).create(true).truncate(true).mode(0o755);
        let opened = options.open(cluster.mount().join(&name));
        let script = format!("#!/bin/sh\nexit {round}\n");
        let written = opened.and_then(|mut file| file.write_all(script.as_bytes()));
        written.expect("the program can be written");
        let ended = run::run(&mut Command::new(second.path().join(name)));
        assert_eq!(ended.code, Some(round), "{ended:?}");
    }
}

#[test]
fn another_mount_makes_a_file_immutable_as_soon_as_it_is_closed() {
    if !is_root() {
        return;
    }
    let cluster = Cluster::up(&ONE_NODE);
    let second = SecondMount::new(&cluster);
    let [here, there] = [&cluster.mount(), second.path()].map(|mount| mount.join("file"));
    File::create_new(&here).expect("a file can be made");
    let file = File::open(&there).expect("it can be opened");
    for round in 0..ROUNDS {
        fs::write(&here, round.to_string()).expect("it can be written");
        assert_eq!(ioctl_setflags(&file, IFlags::IMMUTABLE), Ok(()), "{round}");
        assert_eq!(fs::read_to_string(&there).ok(), Some(round.to_string()));
        ioctl_setflags(&file, IFlags::empty()).expect("root may");
    }
}

#[test]
fn a_file_is_restored_as_soon_as_it_is_closed() {
    let cluster = Cluster::up(&ONE_NODE);
    let second = SecondMount::new(&cluster);
    let script = format!(
        "n=0; for top in . {0} . {0}; do
            n=$((n + 1)); mkdir $n; echo old > $n/file; penstock snapshot create $n v1 > /dev/null
            echo new > $n/file; penstock snapshot restore $top/$n/file v1 > /dev/null; cat $n/file
        done",
        second.path().display()
    );
    assert_eq!(shell(&cluster.mount(), &script), "old\n".repeat(4));
}

/// The mount commits an edit by itself after a moment, so only some rounds may have the order that
/// is wanted.
const EDIT_AND_CHMOD: &str = r"
import os, sys
crossed = 0
for number in range(20):
    here, there = (os.path.join(mount, f'file-{number}') for mount in sys.argv[1:])
    file = os.open(here, os.O_WRONLY | os.O_CREAT, 0o644)
    os.write(file, b'content')
    os.utime(file, (1000, 1000))
    os.setxattr(file, 'user.origin', b'here')
    os.chmod(there, 0o640)
    crossed += os.stat(there).st_mtime != 1000
    os.close(file)
    for path in there, here:
        found = os.stat(path)
        assert (found.st_mode & 0o777, found.st_mtime, found.st_size) == (0o640, 1000, 7), (path, found)
        assert os.getxattr(path, 'user.origin') == b'here'
assert crossed, 'no edit was still deferred'
";

#[test]
fn a_deferred_edit_is_applied_although_another_mount_has_changed_the_mode() {
    if !run::installed("python3") {
        return;
    }
    let cluster = Cluster::up(&ONE_NODE);
    run_on_two_mounts(EDIT_AND_CHMOD, &cluster, &SecondMount::new(&cluster));
}

/// The second mount changes what the first one has deferred a moment ago.
const EDIT_AND_SAME_CHANGE: &str = r"
import os, sys
for number in range(20):
    here, there = (os.path.join(mount, str(number)) for mount in sys.argv[1:])
    file = os.open(here, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600)
    os.fchmod(file, 0o666)
    os.utime(file, (1000, 1000))
    for name in 'user.both', 'user.own':
        os.setxattr(file, name, b'old')
    os.setxattr(there, 'user.both', b'new')
    os.chmod(there, 0o400)
    os.utime(there, (2000, 2000))
    os.close(file)
    assert [os.getxattr(there, it) for it in ('user.both', 'user.own')] == [b'new', b'old']
    for found in os.stat(here), os.stat(there):
        assert (found.st_mode & 0o777, found.st_mtime) == (0o400, 2000), found
";

#[test]
fn a_deferred_edit_does_not_undo_a_later_change_of_another_mount() {
    let cluster = Cluster::up(&ONE_NODE);
    run_on_two_mounts(EDIT_AND_SAME_CHANGE, &cluster, &SecondMount::new(&cluster));
}

/// A file is filled through a mapping that is still there when the file gets its name or its time.
const STILL_MAPPED: &str = r"
import mmap, os, sys
here, there = sys.argv[1:]
os.chdir(here)
for name, publish in ('renamed', os.rename), ('linked', os.link):
    file = os.open('new', os.O_CREAT | os.O_EXCL | os.O_RDWR)
    os.ftruncate(file, 5)
    mapping = mmap.mmap(file, 5)
    mapping[:] = b'hello'
    publish('new', name)
    with open(os.path.join(there, name), 'rb') as other:
        assert other.read() == b'hello', name
    mapping[:] = b'again'
    os.utime(file, (1000, 1000))
    os.close(file)
    mapping.close()
    assert os.stat(os.path.join(there, name)).st_mtime == 1000, name
";

#[test]
fn mapped_pages_are_stored_before_a_rename_a_link_and_a_new_time() {
    let cluster = Cluster::up(&ONE_NODE);
    run_on_two_mounts(STILL_MAPPED, &cluster, &SecondMount::new(&cluster));
}
