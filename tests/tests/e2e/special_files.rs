//! Fifos, sockets and devices. The cluster stores their names; each client's kernel implements
//! their behaviour.

use tests::{cluster::Cluster, run};

const MAKE: &str = r"
import os, socket, stat, sys, threading
directory = sys.argv[1]
path = lambda name: os.path.join(directory, name)
os.mkfifo(path('fifo'), 0o600)
def write():
    with open(path('fifo'), 'w') as fifo:
        fifo.write('through the fifo')
writer = threading.Thread(target=write)
writer.start()
with open(path('fifo')) as fifo:
    assert fifo.read() == 'through the fifo'
writer.join()
server = socket.socket(socket.AF_UNIX)
server.bind(path('socket'))
server.listen()
client = socket.socket(socket.AF_UNIX)
client.connect(path('socket'))
os.mknod(path('device'), stat.S_IFCHR | 0o644, os.makedev(1, 3))
";

const KEPT: &str = r"
import os, stat, sys
of = lambda name: os.lstat(os.path.join(sys.argv[1], name))
assert stat.S_ISFIFO(of('fifo').st_mode) and stat.S_IMODE(of('fifo').st_mode) == 0o600
assert stat.S_ISSOCK(of('socket').st_mode)
assert stat.S_ISCHR(of('device').st_mode) and of('device').st_rdev == os.makedev(1, 3)
kinds = {entry.name: entry.is_file() for entry in os.scandir(sys.argv[1])}
assert kinds == {'fifo': False, 'socket': False, 'device': False}, kinds
for name in kinds:
    os.unlink(os.path.join(sys.argv[1], name))
";

/// O_TMPFILE, O_TRUNC, and the two kinds of locks.
const UNUSUAL: &str = r"
import fcntl, os, sys, time
directory = sys.argv[1]
path = os.path.join(directory, 'named')
file = os.open(directory, os.O_TMPFILE | os.O_RDWR, 0o640)
os.write(file, b'content')
assert os.fstat(file).st_nlink == 0 and os.listdir(directory) == []
# With a directory, os.link uses linkat(2), which can follow the link in /proc.
os.link(f'/proc/self/fd/{file}', path, src_dir_fd=file)
assert os.fstat(file).st_nlink == 1 and open(path).read() == 'content'
os.close(os.open(directory, os.O_TMPFILE | os.O_WRONLY))
writer = os.open(directory, os.O_TMPFILE | os.O_RDWR)
os.write(writer, b'kept')
reader = os.open(f'/proc/self/fd/{writer}', os.O_RDONLY)
os.close(writer)
# Longer than the garbage collector waits.
time.sleep(3)
assert os.pread(reader, 9, 0) == b'kept'
other = os.path.join(directory, 'later')
os.link(f'/proc/self/fd/{reader}', other, src_dir_fd=reader)
os.close(reader)
assert open(other).read() == 'kept'
os.unlink(other)
other = os.open(path, os.O_RDWR)
fcntl.flock(file, fcntl.LOCK_EX)
fcntl.lockf(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
try:
    fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
    raise AssertionError('both have the lock')
except BlockingIOError:
    pass
os.close(file)
fcntl.flock(other, fcntl.LOCK_EX)
with open(path, 'w') as cut:
    assert os.fstat(other).st_size == 0 and os.pread(other, 9, 0) == b''
    cut.write('new')
assert os.pread(other, 9, 0) == b'new'
os.unlink(path)
";

/// An NFS server opens files by a handle, also when the kernel has forgotten them.
const HANDLES: &str = r"
import ctypes, os, sys
libc, directory = ctypes.CDLL(None, use_errno=True), sys.argv[1]
os.mkdir(f'{directory}/a')
with open(f'{directory}/a/file', 'w') as file:
    file.write('content')
handle, mount = ctypes.create_string_buffer(136), ctypes.c_int()
ctypes.c_uint.from_buffer(handle).value = 128
found = libc.name_to_handle_at(-100, f'{directory}/a/file'.encode(), handle, ctypes.byref(mount), 0)
assert found == 0, os.strerror(ctypes.get_errno())
with open('/proc/sys/vm/drop_caches', 'w') as caches:
    caches.write('2')
top = os.open(directory, os.O_RDONLY)
file = libc.open_by_handle_at(top, handle, os.O_RDONLY)
assert file >= 0, os.strerror(ctypes.get_errno())
assert os.read(file, 9) == b'content'
";

#[test]
fn programs_can_use_what_few_programs_use() {
    if !run::installed("python3") {
        return;
    }
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let directory = cluster.mount().join("unusual").display().to_string();
    run::ok("mkdir", [&directory]);
    run::ok("python3", ["-c", UNUSUAL, &directory]);
    if super::grants::is_root() {
        run::ok("python3", ["-c", HANDLES, &directory]);
    }
}

#[test]
fn fifos_sockets_and_devices_are_kept() {
    if !run::installed("python3") {
        return;
    }
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let directory = cluster.mount().join("special").display().to_string();
    run::ok("mkdir", [&directory]);
    run::ok("python3", ["-c", MAKE, &directory]);
    cluster.remount();
    run::ok("python3", ["-c", KEPT, &directory]);
}
