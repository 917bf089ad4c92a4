//! Programs on two hosts use the same files in ways in which they have lost data on other file
//! systems: mapped files, locks, lock files, shared logs, and programs that are replaced while they
//! run.

use std::process::Command;

use tests::{cluster::Cluster, run, second_mount::SecondMount};

/// Each host maps an array and writes every second row. Rows begin and end in the middle of pages
/// and of words. Both hosts have read all rows before, so their pages are old.
const ROWS: &str = r"
import mmap, os, subprocess, sys
ROWS, LENGTH = 400, 1001
row = lambda n: bytes([1 + n % 250]) * LENGTH
if len(sys.argv) == 5:
    path, host = sys.argv[3], int(sys.argv[4])
    with open(path, 'r+b') as file, mmap.mmap(file.fileno(), 0) as array:
        assert array[:] == bytes(ROWS * LENGTH)
        print('mapped', flush=True)
        sys.stdin.readline()
        for n in range(host, ROWS, 2):
            array[n * LENGTH:(n + 1) * LENGTH] = row(n)
        array.flush()
    sys.exit()
paths = [os.path.join(mount, 'rows') for mount in sys.argv[1:3]]
open(paths[0], 'wb').write(bytes(ROWS * LENGTH))
pipes = dict(stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
hosts = [subprocess.Popen([sys.executable, '-c', os.environ['SCRIPT'], *sys.argv[1:3], path, str(n)], **pipes) for n, path in enumerate(paths)]
assert [host.stdout.readline() for host in hosts] == ['mapped\n'] * 2
for host in hosts:
    host.communicate('go\n', timeout=60)
    assert host.returncode == 0
for path in paths:
    found = open(path, 'rb').read()
    wrong = [n for n in range(ROWS) if found[n * LENGTH:(n + 1) * LENGTH] != row(n)]
    assert not wrong, (len(wrong), wrong[:5])
";

/// Two hosts change thousands of interleaved records of a mapped file, and write them back at the
/// same moment.
const INTERLEAVED: &str = r"
import mmap, multiprocessing, os, sys
RECORDS, LENGTH = 6000, 100
paths = [os.path.join(mount, 'interleaved') for mount in sys.argv[1:3]]
context = multiprocessing.get_context('fork')
both = context.Barrier(2, timeout=60)
def change(host):
    with open(paths[host], 'r+b') as file, mmap.mmap(file.fileno(), 0) as array:
        for n in range(host, RECORDS, 2):
            array[n * LENGTH:(n + 1) * LENGTH] = b'ab'[host:host + 1] * LENGTH
        both.wait()
        array.flush()
for _ in range(5):
    with open(paths[0], 'wb') as file:
        file.write(b'.' * RECORDS * LENGTH)
    hosts = [context.Process(target=change, args=(host,)) for host in (0, 1)]
    [host.start() for host in hosts]
    [host.join() for host in hosts]
    assert [host.exitcode for host in hosts] == [0, 0]
    for path in paths:
        found = open(path, 'rb').read()
        assert found == (b'a' * LENGTH + b'b' * LENGTH) * (RECORDS // 2), found.count(b'.')
";

/// A host has the last page of a file in a mapping and changes its beginning. Meanwhile the other
/// one appends to the file.
const APPENDED_TO_A_MAPPING: &str = r"
import mmap, os, sys
first, second = (os.path.join(mount, 'growing') for mount in sys.argv[1:3])
open(first, 'wb').write(b'header--' + b'x' * 92)
with open(first, 'r+b') as file, mmap.mmap(file.fileno(), 100) as pages:
    assert pages[99:] == b'x'
    for n in range(20):
        with open(second, 'ab') as log:
            log.write(b'%03d,' % n)
        # The kernel learns the new length.
        os.stat(first)
        pages[:8] = b'head %03d' % n
        pages.flush()
expected = b'head 019' + b'x' * 92 + b''.join(b'%03d,' % n for n in range(20))
for path in (first, second):
    assert open(path, 'rb').read() == expected
";

/// Two hosts count in a mapped file, each time under a lock.
const COUNTED: &str = r"
import fcntl, mmap, os, struct, subprocess, sys
STEPS = 60
if len(sys.argv) == 4:
    with open(sys.argv[3], 'r+b') as file, mmap.mmap(file.fileno(), 4096) as memory:
        for _ in range(STEPS):
            fcntl.lockf(file, fcntl.LOCK_EX)
            struct.pack_into('<Q', memory, 0, struct.unpack_from('<Q', memory)[0] + 1)
            fcntl.lockf(file, fcntl.LOCK_UN)
    sys.exit()
paths = [os.path.join(mount, 'counted') for mount in sys.argv[1:3]]
open(paths[0], 'wb').write(bytes(4096))
hosts = [subprocess.Popen([sys.executable, '-c', os.environ['SCRIPT'], *sys.argv[1:3], path]) for path in paths]
assert [host.wait(timeout=60) for host in hosts] == [0, 0]
count, = struct.unpack('<Q', open(paths[1], 'rb').read(8))
assert count == 2 * STEPS, count
";

/// Jobs lock a file, check that its name still leads to it, and remove it when they are done. Two
/// jobs must never be inside at the same time.
const LOCK_FILES: &str = r"
import errno, fcntl, os, subprocess, sys, tempfile, time
ROUNDS = 25
if len(sys.argv) == 5:
    path, judge, done = os.path.join(sys.argv[3], 'job.lock'), sys.argv[4], 0
    while done < ROUNDS:
        try:
            file = os.open(path, os.O_RDWR | os.O_CREAT)
        except OSError as error:
            # The other host can remove the file between the lookup and the open, and again when the kernel repeats both.
            assert error.errno == errno.ESTALE
            continue
        fcntl.flock(file, fcntl.LOCK_EX)
        try:
            is_mine = os.stat(path).st_ino == os.fstat(file).st_ino
        except FileNotFoundError:
            is_mine = False
        if is_mine:
            inside = os.open(judge, os.O_RDWR)
            fcntl.flock(inside, fcntl.LOCK_EX | fcntl.LOCK_NB)
            time.sleep(0.003)
            os.close(inside)
            os.unlink(path)
            done += 1
        os.close(file)
    sys.exit()
with tempfile.NamedTemporaryFile() as judge:
    command = lambda mount: [sys.executable, '-c', os.environ['SCRIPT'], *sys.argv[1:3], mount, judge.name]
    jobs = [subprocess.Popen(command(sys.argv[1 + n % 2])) for n in range(6)]
    assert [job.wait(timeout=60) for job in jobs] == [0] * 6
";

/// Records that cross the borders of chunks stay complete.
const RECORDS: &str = r"
import os, subprocess, sys
RECORDS = 500
record = lambda host, n: f'{host} {n:04} '.encode().ljust(998, b'.') + b'!\n'
if len(sys.argv) == 5:
    with open(os.path.join(sys.argv[3], 'records'), 'ab', buffering=0) as log:
        for n in range(RECORDS):
            assert log.write(record(sys.argv[4], n)) == 1000
    sys.exit()
command = lambda n: [sys.executable, '-c', os.environ['SCRIPT'], *sys.argv[1:3], sys.argv[1 + n % 2], 'abcd'[n]]
hosts = [subprocess.Popen(command(n)) for n in range(4)]
assert [host.wait(timeout=100) for host in hosts] == [0] * 4
for mount in sys.argv[1:3]:
    found = open(os.path.join(mount, 'records'), 'rb').read()
    records = [found[at:at + 1000] for at in range(0, len(found), 1000)]
    expected = sorted(record(host, n) for host in 'abcd' for n in range(RECORDS))
    assert sorted(records) == expected, (len(found), [record[:20] for record in records if record not in expected][:5])
";

/// A program cannot be overwritten from another host while it runs, and can be right after its end.
const PROGRAM: &str = r"
import errno, os, shutil, subprocess, sys
first, second = (os.path.join(mount, 'tool') for mount in sys.argv[1:3])
shutil.copy(shutil.which('cat'), first)
running = subprocess.Popen([first], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
for step in [lambda: open(second, 'r+b'), lambda: os.truncate(second, 0), lambda: shutil.copy(shutil.which('true'), second)]:
    try:
        step()
        raise AssertionError('it was changed')
    except OSError as error:
        assert error.errno == errno.ETXTBSY, error
assert running.communicate(b'still there', timeout=20)[0] == b'still there'
shutil.copy(shutil.which('true'), second)
assert subprocess.run([first], input=b'x', capture_output=True).stdout == b''
";

/// A mapped page gets zeros in a hole, and then its old content again.
const HOLE: &str = r"
import ctypes, mmap, os, sys
first, second = (os.path.join(mount, 'hole') for mount in sys.argv[1:3])
open(first, 'wb').write(b'A' * 400)
file = os.open(first, os.O_RDWR)
page = mmap.mmap(file, 400)
assert page[:] == b'A' * 400
PUNCH_HOLE, KEEP_SIZE = 2, 1
assert ctypes.CDLL(None).fallocate(file, PUNCH_HOLE | KEEP_SIZE, ctypes.c_long(100), ctypes.c_long(200)) == 0
page[150:200] = b'A' * 50
page.flush()
os.fsync(file)
assert open(second, 'rb').read() == b'A' * 100 + bytes(50) + b'A' * 50 + bytes(100) + b'A' * 100
";

/// A service has changed its user after it has opened a directory.
const OPENED_DIRECTORY: &str = r"
import os, sys
path = os.path.join(sys.argv[1], 'private')
os.mkdir(path, 0o700)
open(os.path.join(path, 'file'), 'w').close()
directory = os.open(path, os.O_RDONLY)
if os.fork() == 0:
    os.setuid(65534)
    os._exit(os.listdir(directory) != ['file'])
assert os.wait()[1] == 0
";

/// The shell of a job has opened a log, and another host removes it between two commands.
const REMOVED_LOG: &str = r#"
set -e
(/bin/echo one; sleep 0.5; rm "$2/job-log"; /bin/echo two; echo $? > "$1/status") > "$1/job-log"
test "$(cat "$1/status")" = 0
"#;

#[test]
fn two_hosts_do_not_damage_what_the_other_one_uses() {
    if !run::installed("python3") {
        return;
    }
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    // The smallest chunks, so that records cross many borders.
    let layout = ["admin", "file", "set-layout", "/", "--chunk-size", "64KiB"];
    cluster.command(&layout).expect_ok("set-layout");
    let second = SecondMount::new(&cluster);
    let mounts = [&cluster.mount(), second.path()].map(|mount| mount.display().to_string());
    for script in [
        ROWS,
        INTERLEAVED,
        APPENDED_TO_A_MAPPING,
        COUNTED,
        LOCK_FILES,
        RECORDS,
        PROGRAM,
        HOLE,
        OPENED_DIRECTORY,
    ] {
        let mut python = Command::new("python3");
        python.args(["-c", script]).args(&mounts);
        run::run(python.env("SCRIPT", script)).expect_ok("python3");
    }
    let shell = [
        &["-c", REMOVED_LOG, "sh"],
        &mounts.each_ref().map(String::as_str)[..],
    ]
    .concat();
    run::ok("sh", shell);
}
