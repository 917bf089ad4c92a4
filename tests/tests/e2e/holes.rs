//! Holes and zeroed ranges read as zeros on every mount, and the data around them does not change.

use tests::{cluster::Cluster, run, second_mount::SecondMount};

/// The same changes are made to a file on the mount and to a file on a local disk.
const PUNCH: &str = r"
import ctypes, os, random, sys
libc = ctypes.CDLL(None, use_errno=True)
KEEP, PUNCH, ZERO = 1, 2, 16
random.seed(7)
size = 5 * 1024 * 1024 + 777
content = random.randbytes(size)
files = [open(path, 'wb+', buffering=0) for path in sys.argv[1:3]]
for file in files:
    file.write(content)
def on_both(mode, offset, length):
    for file in files:
        result = libc.fallocate(file.fileno(), mode, ctypes.c_long(offset), ctypes.c_long(length))
        assert result == 0, (mode, offset, length, os.strerror(ctypes.get_errno()))
mib = 1024 * 1024
on_both(PUNCH | KEEP, mib - 5, 2 * mib + 10)
on_both(ZERO | KEEP, 4 * mib + 100, 1000)
on_both(ZERO, 5 * mib, 2 * mib)
on_both(PUNCH | KEEP, 7 * mib - 50, 100)
on_both(KEEP, 0, 100 * mib)
for _ in range(30):
    mode = random.choice([PUNCH | KEEP, ZERO, ZERO | KEEP, 0])
    on_both(mode, random.randrange(8 * mib), random.randrange(1, 2 * mib))
    offset, some = random.randrange(8 * mib), random.randbytes(random.randrange(1, 100000))
    for file in files:
        os.pwrite(file.fileno(), some, offset)
ours, theirs = (os.pread(file.fileno(), 16 * mib, 0) for file in files)
assert len(ours) == len(theirs) and ours == theirs
";

#[test]
fn punched_and_zeroed_ranges_are_as_on_a_local_disk() {
    if !run::installed("python3") {
        return;
    }
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let local = tempfile::tempdir_in(tests::binary::scratch()).expect("a directory can be made");
    let local = local.path().join("file").display().to_string();
    let ours = cluster.mount().join("file").display().to_string();
    run::ok("python3", ["-c", PUNCH, &ours, &local]);
    cluster.remount();
    run::ok("cmp", [&ours, &local]);
}

const SEEK: &str = r"
import errno, mmap, os, sys
mib = 1024 * 1024
file = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
os.pwrite(file, b'begin', 0)
os.pwrite(file, b'middle', 64 * mib + 5)
os.ftruncate(file, 256 * mib)
hole = os.lseek(file, 0, os.SEEK_HOLE)
assert 5 <= hole <= 64 * mib, hole
assert os.lseek(file, 3, os.SEEK_DATA) == 3
assert os.lseek(file, hole, os.SEEK_DATA) == 64 * mib
hole = os.lseek(file, 64 * mib + 1, os.SEEK_HOLE)
assert 64 * mib + 11 <= hole <= 128 * mib, hole
assert os.lseek(file, hole, os.SEEK_HOLE) == hole
for offset, whence in ((128 * mib, os.SEEK_DATA), (256 * mib, os.SEEK_HOLE)):
    try:
        found = os.lseek(file, offset, whence)
    except OSError as error:
        assert error.errno == errno.ENXIO, error
    else:
        assert False, found
view = mmap.mmap(file, 4096, offset=192 * mib)
view[:4] = b'live'
assert os.lseek(file, 128 * mib, os.SEEK_DATA) == 192 * mib
os.pwrite(file, b'end', 256 * mib - 3)
assert os.lseek(file, 256 * mib - 1, os.SEEK_HOLE) == 256 * mib
";

#[test]
fn programs_find_data_and_holes() {
    if !run::installed("python3") {
        return;
    }
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let file = cluster.mount().join("sparse").display().to_string();
    run::ok("python3", ["-c", SEEK, &file]);
}

/// One host has written behind the end that the metadata server knows: direct writes are reported
/// only once a second.
const ZEROED: &str = r"
import ctypes, mmap, os, sys
here, there = (os.path.join(mount, 'zeroed') for mount in sys.argv[1:])
KEEP, PUNCH, ZERO, LENGTH = 1, 2, 16, 1 << 17
zeroing = os.open(here, os.O_RDWR | os.O_CREAT)
writing = os.open(there, os.O_WRONLY | os.O_DIRECT)
memory = mmap.mmap(-1, LENGTH)
memory[:] = b'x' * LENGTH
for number, mode in enumerate([ZERO, ZERO | KEEP, PUNCH | KEEP] * 2):
    offset = number * LENGTH
    os.pwrite(writing, memory, offset)
    assert ctypes.CDLL(None).fallocate(zeroing, mode, ctypes.c_long(offset + 10), ctypes.c_long(LENGTH - 20)) == 0
    os.fsync(writing)
    assert open(here, 'rb').read()[offset:] == b'x' * 10 + bytes(LENGTH - 20) + b'x' * 10, mode
";

#[test]
fn a_zeroed_range_includes_what_another_host_has_not_reported() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let second = SecondMount::new(&cluster);
    let [here, there] = [&cluster.mount(), second.path()].map(|mount| mount.display().to_string());
    run::ok("python3", ["-c", ZEROED, &here, &there]);
}
