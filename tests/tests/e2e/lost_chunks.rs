//! Lost chunks give an error, and holes read as zeros (protocol DU10).

use std::{
    fs::{self, File},
    io::Write as _,
    os::unix::fs::FileExt as _,
    path::Path,
    time::Duration,
};

use ring::Errno;
use tests::{cluster::Cluster, run, second_mount::SecondMount, wait};

use super::rings::Program;

const MIB: usize = 1 << 20;

/// Each way to read fails with EIO.
const UNREADABLE: &str = r"
import errno, mmap, os, subprocess, sys
path = sys.argv[1]
for flags in [os.O_RDONLY, os.O_RDWR, os.O_RDONLY | os.O_DIRECT]:
    file, memory = os.open(path, flags), mmap.mmap(-1, 1 << 17)
    try:
        while os.readv(file, [memory]):
            pass
        raise AssertionError(f'it was read with the flags {flags}')
    except OSError as error:
        assert error.errno == errno.EIO, error
    # Otherwise a program that skips holes would not notice the loss.
    assert os.lseek(file, 0, os.SEEK_HOLE) == os.fstat(file).st_size
    os.close(file)
";

/// One host makes holes in all ways, fills them, cuts the file and replaces it. Reads on both hosts
/// never fail.
const CHANGING: &str = r"
import ctypes, mmap, os, random, sys, threading, time
here, there = (os.path.join(mount, 'changing') for mount in sys.argv[1:])
CHUNK, errors, done = 65536, [], threading.Event()
def fallocate(file, mode, offset, length):
    assert ctypes.CDLL(None).fallocate(file, mode, ctypes.c_long(offset), ctypes.c_long(length)) == 0
def replace(file):
    open(there + '.new', 'wb').write(b'r' * 4 * CHUNK)
    os.replace(there + '.new', there)
end = lambda file: os.fstat(file).st_size
changes = [
    lambda file: os.ftruncate(file, end(file) + 2 * CHUNK),
    lambda file: os.ftruncate(file, CHUNK + 5),
    lambda file: fallocate(file, 0, 0, end(file) + 2 * CHUNK),
    lambda file: fallocate(file, 3, CHUNK, 2 * CHUNK),
    lambda file: os.pwrite(file, b'far', end(file) + 2 * CHUNK),
    lambda file: (os.ftruncate(file, CHUNK - 9), os.pwrite(file, b'near', CHUNK + 1)),
    lambda file: (os.pwrite(file, b'cut', 0), os.truncate(here, 0), os.pwrite(file, b'behind', 3 * CHUNK)),
    replace,
]
def read(path):
    file = os.open(path, os.O_RDONLY | os.O_DIRECT)
    try:
        os.readv(file, [mmap.mmap(-1, 8 * CHUNK)])
    finally:
        os.close(file)
def keep_reading(path):
    try:
        while not done.is_set():
            read(path)
    except OSError as error:
        errors.append(error)
open(there, 'wb').close()
readers = [threading.Thread(target=keep_reading, args=(path,), daemon=True) for path in (here, there)]
[reader.start() for reader in readers]
for change in changes * 8:
    with open(there, 'wb') as file:
        file.write(b'x' * 4 * CHUNK)
    file = os.open(there, os.O_RDWR)
    change(file)
    os.close(file)
    read(here), read(there)
done.set()
[reader.join() for reader in readers]
assert not errors, errors
";

fn append(path: &Path, bytes: &[u8]) {
    let opened = File::options().append(true).create(true).open(path);
    let mut file = opened.expect("a file can be opened");
    file.write_all(bytes).expect("it can be written");
    file.sync_all().expect("it can be synced");
}

/// Continues with the targets of node 2, which have missed what was written while it was away.
fn lose_first_node(cluster: &Cluster) {
    cluster.kill("meta-1");
    cluster.kill("storage-1");
    cluster.wait_node_out(1);
    cluster.start("storage-2");
    for chain in cluster.chains() {
        let target = chain.targets.iter().find(|target| target.node == 2);
        let ids = [chain.id.into(), target.expect("each chain has one").id];
        let [chain, target] = ids.map(|id: u64| id.to_string());
        let force = [
            "admin",
            "chain",
            "force-last-serving",
            &chain,
            &target,
            "--accept-loss",
        ];
        cluster.command(&force).expect_ok("force-last-serving");
    }
    // The log of the namespace has lost its end too, but the store of the server has all of it.
    let store = cluster.dir().join("meta-1");
    super::backups::admin(cluster, "continue", &store, &[]).expect_ok("continue");
    cluster.start("meta-1");
}

#[test]
fn lost_chunks_give_an_error_until_the_operator_accepts_the_loss() {
    let cluster = Cluster::up(&["--storage", "2", "--replicas", "2"]);
    let path = |name: &str| cluster.mount().join(name);
    // The first part is long enough for the mount to read ahead.
    let files = [
        ("new", 0, MIB),
        ("long", 6 * MIB, 3 * MIB),
        ("short", 1000, 1000),
    ];
    for (name, kept, _) in files {
        append(&path(name), &vec![1; kept]);
    }
    let sparse = File::create(path("sparse")).expect("a file can be made");
    sparse
        .write_all_at(&[1], 3 * MIB as u64)
        .expect("it can be written");
    sparse.sync_all().expect("it can be synced");
    drop(sparse);
    cluster.kill("storage-2");
    cluster.wait_node_out(2);
    for (name, _, lost) in files {
        append(&path(name), &vec![2; lost]);
    }
    lose_first_node(&cluster);

    let second = SecondMount::new(&cluster);
    let read = |name: &str| fs::read(second.path().join(name));
    assert!(read("sparse").expect("holes are no loss") == [&vec![0; 3 * MIB][..], &[1]].concat());
    let program = Program::new(second.path());
    for (name, kept, lost) in files {
        let path = second.path().join(name);
        run::ok("python3", ["-c", UNREADABLE, &path.display().to_string()]);
        let file = File::open(&path).expect("it can be opened");
        let registered = program.register(&file);
        let error = -i64::from(Errno::IO.raw_os_error());
        assert!(program.read(&registered, kept as u64, lost) == Err(error));
        wait::until("the log to name the file", Duration::from_secs(10), || {
            let log = fs::read_to_string(cluster.dir().join("logs/second-mount.log"));
            let log = log.map_err(|error| error.to_string())?;
            let mut lines = log.lines();
            let is_named = lines.any(|line| {
                line.contains("has lost data") && line.contains(&format!("{name} (inode"))
            });
            is_named.then_some(()).ok_or(log.clone())
        });
        let accept = ["admin", "file", "accept-loss", &format!("/{name}")];
        cluster.command(&accept).expect_ok("accept-loss");
        let found = read(name).expect("the loss is accepted");
        assert!(found == [vec![1; kept], vec![0; lost]].concat(), "{name}");
    }
}

#[test]
fn holes_and_changes_by_another_host_are_no_loss() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let layout = ["admin", "file", "set-layout", "/", "--chunk-size", "64KiB"];
    cluster.command(&layout).expect_ok("set-layout");
    let second = SecondMount::new(&cluster);
    let [here, there] = [&cluster.mount(), second.path()].map(|mount| mount.display().to_string());
    run::ok("python3", ["-c", CHANGING, &here, &there]);
}

/// A program reads a file through the page cache while it is truncated once.
const TRUNCATED: &str = r"
import os, sys, threading
here, there = sys.argv[1:]
for number in range(60):
    name, length, found, has_read = f'/file-{number}', [0, 5000][number % 2], [], threading.Event()
    with open(here + name, 'wb') as file:
        file.write(b'x' * (3 << 20))
    file = os.open([here, there, there][number % 3] + name, os.O_RDONLY)
    def read():
        while found[-1:] != [(length, 0)]:
            os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
            data = os.pread(file, 1 << 20, 0)
            found.append((len(data), data.count(0)))
            has_read.set()
    reader = threading.Thread(target=read)
    reader.start()
    assert has_read.wait(60)
    os.truncate(here + name, length)
    reader.join()
    os.close(file)
    assert found[-1] == (length, 0) and not any(zeros for _, zeros in found), (name, found)
";

/// Checks protocol L5.
#[test]
fn bytes_that_a_truncate_removes_do_not_read_as_zeros() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let second = SecondMount::new(&cluster);
    let [here, there] = [&cluster.mount(), second.path()].map(|mount| mount.display().to_string());
    run::ok("python3", ["-c", TRUNCATED, &here, &there]);
}
