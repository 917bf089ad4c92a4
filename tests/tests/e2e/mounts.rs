//! Several mounts use one file. fcntl and flock locks work between them. A program that gets a lock
//! or opens the file sees everything that others wrote before. Appends lose no data, even without
//! locks.

use std::{fs, process::Command};

use tests::{cluster::Cluster, run};

/// Two processes on each mount count in one file and write lines at the end of another one. All of
/// them keep both files open.
const COUNT: &str = r"
import fcntl, os, subprocess, sys
ROUNDS = 40
def work(directory, name):
    counter = os.open(os.path.join(directory, 'counter'), os.O_RDWR | os.O_CREAT)
    lines = os.open(os.path.join(directory, 'lines'), os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    for round in range(ROUNDS):
        fcntl.lockf(counter, fcntl.LOCK_EX)
        count = int(os.pread(counter, 20, 0) or b'0')
        os.pwrite(counter, b'%d' % (count + 1), 0)
        fcntl.lockf(counter, fcntl.LOCK_UN)
        fcntl.flock(lines, fcntl.LOCK_EX)
        os.write(lines, f'{name} {round}\n'.encode())
        fcntl.flock(lines, fcntl.LOCK_UN)
if len(sys.argv) == 4 and sys.argv[3].startswith('worker'):
    sys.exit(work(sys.argv[1], sys.argv[3]))
mounts = sys.argv[1:3]
command = lambda mount, n: [sys.executable, '-c', os.environ['SCRIPT'], mount, mount, f'worker-{mount[-1]}-{n}']
workers = [subprocess.Popen(command(mount, n)) for mount in mounts for n in range(2)]
assert [worker.wait(timeout=60) for worker in workers] == [0] * 4
for mount in mounts:
    count = int(open(os.path.join(mount, 'counter')).read())
    assert count == 4 * ROUNDS, count
    lines = open(os.path.join(mount, 'lines')).read().splitlines()
    assert len(set(lines)) == len(lines) == 4 * ROUNDS, (len(set(lines)), len(lines))
";

/// A program that opens a file sees the changes made through the other mount, even if it has just
/// read the file's attributes. This includes the end of the file, by every method to find it. With
/// an old end, the program would overwrite data that others have appended.
const CLOSE_TO_OPEN: &str = r"
import os, sys
first, second = (os.path.join(mount, 'seen') for mount in sys.argv[1:3])
lines = ['line\n']
open(first, 'w').write(lines[0])
for n in range(40):
    here, there = (first, second) if n % 2 else (second, first)
    assert open(there).read() == ''.join(lines)
    os.stat(there)
    with open(here, 'a') as file:
        file.write(f'line {n} here\n')
    with open(there, 'r+b') as file:
        number = file.fileno()
        end = os.fstat(number).st_size if n % 4 < 2 else os.lseek(number, 0, os.SEEK_END)
        os.pwrite(number, f'line {n} there\n'.encode(), end)
    lines += [f'line {n} here\n', f'line {n} there\n']
    for path in (first, second):
        found = open(path).read()
        assert found == ''.join(lines), (n, found[-50:])
";

/// Many threads open a file at the same time, after it was changed through the other mount. No
/// thread may read old pages while the pages are being dropped for another one.
const OPEN_TOGETHER: &str = r"
import os, sys, threading
first, second = (os.path.join(mount, 'rewritten') for mount in sys.argv[1:3])
ROUNDS, THREADS, LENGTH = 300, 8, 20_000
content = lambda n: b'%04d' % n * (LENGTH // 4)
open(first, 'w').close()
start, end = threading.Barrier(THREADS + 1, timeout=60), threading.Barrier(THREADS + 1, timeout=60)
old = []
def work():
    for n in range(ROUNDS):
        start.wait()
        found = open(second, 'rb').read()
        if found != content(n):
            old.append((n, found[:4], len(found)))
        end.wait()
for _ in range(THREADS):
    threading.Thread(target=work, daemon=True).start()
for n in range(ROUNDS):
    with open(first, 'r+b') as file:
        file.write(content(n))
    start.wait()
    end.wait()
assert not old, (len(old), old[:5])
";

/// A program that maps a file sees what was written before it opened the file. Meanwhile another
/// program on the same mount reads the file all the time, so that old data is read ahead.
const MAPPED: &str = r"
import mmap, os, sys, threading, time
first, second = (os.path.join(mount, 'mapped') for mount in sys.argv[1:3])
LENGTH, PAGE, ROUNDS = 16 << 20, 4096, 5
with open(first, 'wb') as file:
    file.write(bytes([0]) * LENGTH)
written, wrong, is_over = 0, [], False
def read_all_the_time():
    with open(second, 'rb', buffering=0) as file:
        while not is_over:
            file.seek(0)
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            for offset in range(0, LENGTH, 1 << 20):
                piece = file.read(1 << 20)
                if len(piece) != 1 << 20 or max(piece[::PAGE]) > written + 1:
                    wrong.append((offset, len(piece)))
reader = threading.Thread(target=read_all_the_time)
reader.start()
try:
    for n in range(1, ROUNDS + 1):
        with open(first, 'r+b') as file:
            file.write(bytes([n]) * LENGTH)
        written = n
        with open(second, 'rb') as file, mmap.mmap(file.fileno(), LENGTH, prot=mmap.PROT_READ) as pages:
            touched = {pages[at] for at in range(0, LENGTH, PAGE)}
            assert touched == {n}, (n, touched)
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            assert pages[:] == bytes([n]) * LENGTH, n
finally:
    is_over = True
    reader.join()
assert not wrong, wrong[:5]
";

/// Without locks, lines stay complete, and long writes that span several chunks lose no byte.
const APPEND: &str = r"
import collections, os, subprocess, sys
LINES, PIECES, LENGTH = 60, 4, 700_001
def work(directory, letter):
    with open(os.path.join(directory, 'log'), 'ab', buffering=0) as log:
        for line in range(LINES):
            assert log.write(f'{letter} {line}\n'.encode()) > 0
    with open(os.path.join(directory, 'long'), 'ab', buffering=0) as long:
        for _ in range(PIECES):
            assert long.write(letter.encode() * LENGTH) == LENGTH
if len(sys.argv) == 4 and len(sys.argv[3]) == 1:
    sys.exit(work(sys.argv[1], sys.argv[3]))
mounts = sys.argv[1:3]
command = lambda n: [sys.executable, '-c', os.environ['SCRIPT'], mounts[n % 2], mounts[n % 2], 'abcd'[n]]
workers = [subprocess.Popen(command(n)) for n in range(4)]
assert [worker.wait(timeout=100) for worker in workers] == [0] * 4
expected = sorted(f'{letter} {line}' for letter in 'abcd' for line in range(LINES))
for mount in mounts:
    lines = open(os.path.join(mount, 'log')).read().splitlines()
    assert sorted(lines) == expected, (len(lines), len(expected))
    found = collections.Counter(open(os.path.join(mount, 'long')).read())
    assert found == {letter: PIECES * LENGTH for letter in 'abcd'}, found
";

/// One process holds a lock and others wait, until they are interrupted or the first process is
/// killed.
const WAIT: &str = r"
import errno, fcntl, os, signal, subprocess, sys, time
first, second = (os.path.join(mount, 'held') for mount in sys.argv[1:3])
open(first, 'w').close()
HOLD = '''
import fcntl, signal, sys
# A shell makes programs in the background ignore this signal.
signal.signal(signal.SIGINT, signal.default_int_handler)
file = open(sys.argv[1], 'r+')
print('asks', flush=True)
getattr(fcntl, sys.argv[2])(file, fcntl.LOCK_EX)
print('mine', flush=True)
sys.stdin.read()
'''
def start(path, call):
    pipes = dict.fromkeys(['stdin', 'stdout', 'stderr'], subprocess.PIPE)
    process = subprocess.Popen([sys.executable, '-c', HOLD, path, call], text=True, **pipes)
    assert process.stdout.readline() == 'asks\n'
    return process
def until_it_waits(process):
    deadline = time.monotonic() + 10
    while open(f'/proc/{process.pid}/stat').read().rsplit(')', 1)[1].split()[0] == 'R':
        assert time.monotonic() < deadline
for call in ['flock', 'lockf']:
    holder = start(first, call)
    assert holder.stdout.readline() == 'mine\n'
    with open(second, 'r+') as file:
        try:
            getattr(fcntl, call)(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            raise AssertionError('both have it')
        except OSError as error:
            assert error.errno in (errno.EAGAIN, errno.EACCES), error
    interrupted, patient = start(second, call), start(second, call)
    until_it_waits(interrupted)
    until_it_waits(patient)
    began = time.monotonic()
    interrupted.send_signal(signal.SIGINT)
    assert interrupted.wait(timeout=5) != 0
    assert 'KeyboardInterrupt' in interrupted.stderr.read()
    assert patient.poll() is None
    holder.kill()
    assert patient.stdout.readline() == 'mine\n'
    took = time.monotonic() - began
    patient.kill()
    assert took < 5, took
    assert (holder.wait(), patient.wait()) == (-9, -9)
";

#[test]
fn locks_appends_and_opens_hold_between_mounts() {
    if !run::installed("python3") {
        return;
    }
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let second = cluster.local("second");
    fs::create_dir_all(&second).expect("a directory can be made");
    let mounts = [cluster.mount(), second].map(|mount| mount.display().to_string());
    let second = &mounts[1];
    cluster.mount_at(second, "").expect_ok("mount");
    let scripts = [COUNT, APPEND, WAIT, CLOSE_TO_OPEN, OPEN_TOGETHER, MAPPED];
    let ended = scripts.map(|script| {
        let mut python = Command::new("python3");
        python.args(["-c", script]).args(&mounts);
        run::run(python.env("SCRIPT", script))
    });
    let unmounted = run::penstock(["umount", second]);
    if unmounted.code != Some(0) {
        // If a script failed, its programs may still have files open. A remaining mount would block
        // all later tests.
        run::penstock(["umount", "--lazy", second]).expect_ok("umount --lazy");
    }
    for ended in ended {
        ended.expect_ok("python3");
    }
    unmounted.expect_ok("umount");
}
