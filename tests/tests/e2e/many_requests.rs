//! A user sends more requests than a mount processes at the same time. Whatever these requests wait
//! for, the mount keeps working.

use std::{fs, process::Command};

use tests::{cluster::Cluster, run};

/// Each thread searches for data in a file after it has changed a page of the file through a
/// mapping. The kernel writes this page back while it waits for the result. If it could not, only a
/// forced unmount would release the waiting threads.
const SEEK: &str = r"
import ctypes, mmap, os, select, sys, threading
directory, COUNT, LENGTH = sys.argv[1], 40, 1 << 20
is_over, over = os.pipe()
if os.fork() == 0:
    # This process must not have any of the files open. Otherwise it would wait like the others.
    os.close(over)
    if not select.select([is_over], [], [], 30)[0]:
        ctypes.CDLL(None).umount2(directory.encode(), 1)
    os._exit(0)
files = []
for n in range(COUNT):
    file = os.open(os.path.join(directory, f'mapped-{n}'), os.O_RDWR | os.O_CREAT)
    os.ftruncate(file, LENGTH)
    files.append((file, mmap.mmap(file, LENGTH)))
together, found = threading.Barrier(COUNT, timeout=30), {}
def work(n):
    file, mapping = files[n]
    mapping[LENGTH // 2] = 1
    together.wait()
    found[n] = os.lseek(file, 0, os.SEEK_DATA)
threads = [threading.Thread(target=work, args=[n], daemon=True) for n in range(COUNT)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
assert len(found) == COUNT and all(at <= LENGTH // 2 for at in found.values()), found
";

/// The storage node hangs, and a user writes to more files than the limit allows. Operations on
/// names and attributes must still work, for this user and for others.
const WRITE: &str = r"
import json, os, signal, sys, threading, time
directory, storage, COUNT = os.open(sys.argv[1], os.O_RDONLY), int(sys.argv[2]), 40
USER = 65534
os.chmod(directory, 0o777)
def start(user, work):
    if child := os.fork():
        return child
    os.setgid(user)
    os.setuid(user)
    try:
        work()
        os._exit(0)
    finally:
        os._exit(1)
def write():
    opened = [os.open(f'written-{n}', os.O_WRONLY | os.O_CREAT | os.O_DSYNC, dir_fd=directory) for n in range(COUNT)]
    os.write(ready, b'.')
    os.read(go, 1)
    threads = [threading.Thread(target=os.write, args=[file, b'x' * 4096]) for file in opened]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
def names():
    os.mkdir('made', dir_fd=directory)
    os.stat('made', dir_fd=directory)
    assert 'made' in os.listdir(directory)
    os.rmdir('made', dir_fd=directory)
def under_way(process):
    count = 0
    for thread in os.listdir(f'/proc/{process}/task'):
        call = open(f'/proc/{process}/task/{thread}/syscall').read().split()
        # The first argument of write(2) is the file.
        path = f'/proc/{process}/fd/{int(call[1], 16)}' if len(call) > 2 else ''
        count += os.path.islink(path) and 'written-' in os.readlink(path)
    return count
def wait(what, is_done):
    deadline = time.monotonic() + 15
    while not is_done():
        assert time.monotonic() < deadline, what
        time.sleep(0.01)
(is_ready, ready), (go, begin) = os.pipe(), os.pipe()
writer = start(USER, write)
assert os.read(is_ready, 1) == b'.'
os.kill(storage, signal.SIGSTOP)
try:
    os.write(begin, b'.')
    wait('all to write', lambda: under_way(writer) == COUNT)
    for user in (0, USER):
        child = start(user, names)
        ended = []
        def is_done():
            ended[:] = os.waitpid(child, os.WNOHANG)
            return ended[0] == child
        wait(f'user {user} to make a directory', is_done)
        assert ended[1] == 0, (user, ended)
finally:
    os.kill(storage, signal.SIGCONT)
assert os.waitpid(writer, 0)[1] == 0
";

#[test]
fn blocked_requests_of_one_user_do_not_block_others() {
    if !run::installed("python3") {
        return;
    }
    let cluster = Cluster::with_local_namespace(&["--storage", "1", "--replicas", "1"]);
    let second = cluster.local("second");
    fs::create_dir_all(&second).expect("a directory can be made");
    let second = second.display().to_string();
    cluster.mount_at(&second, "requests=4").expect_ok("mount");
    let storage = cluster.pid("storage-1");
    let ended = [SEEK, WRITE].map(|script| {
        let mut python = Command::new("python3");
        python.args(["-c", script, &second, &storage.to_string()]);
        run::run(&mut python)
    });
    let unmounted = run::penstock(["umount", &second]);
    if unmounted.code != Some(0) {
        run::penstock(["umount", "--lazy", &second]).expect_ok("umount --lazy");
    }
    for ended in ended {
        ended.expect_ok("python3");
    }
    unmounted.expect_ok("umount");
}
