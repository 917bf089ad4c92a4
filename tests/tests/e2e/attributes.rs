//! File attributes, and requests that the kernel makes on its own, must work as on a local disk.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    process::{Command, Stdio},
    time::Duration,
};

use tests::{binary, cluster::Cluster, run, wait};

/// Each function states one fact. All functions run, and those that fail are listed.
const CLAIMS: &str = r"
import errno, fcntl, os, struct, subprocess, sys, time, traceback
top = sys.argv[1]
MIB = 1 << 20
def path(name):
    return os.path.join(top, name)
def fails(code, call, *arguments):
    try:
        call(*arguments)
    except OSError as error:
        assert error.errno == code, error
    else:
        assert False, 'no error'
def as_user(user, work):
    child = os.fork()
    if child == 0:
        try:
            os.setgroups([]), os.setgid(user), os.setuid(user)
            work()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0

def writing_to_a_file_takes_its_capabilities():
    name, capability = path('program'), 'security.capability'
    def write():
        with open(name, 'ab') as file:
            file.write(b'more')
    def write_to_what_is_open():
        file = os.open(name, os.O_WRONLY)
        os.chmod(name, 0o400)
        os.write(file, b'x')
        os.close(file)
    for change in write, lambda: os.truncate(name, 1), write_to_what_is_open:
        with open(name, 'wb') as file:
            file.write(b'program')
        os.chown(name, 4711, 4711)
        os.chmod(name, 0o700)
        os.setxattr(name, capability, struct.pack('<5I', 0x02000001, 1 << 10, 0, 0, 0))
        as_user(4711, lambda: fails(errno.EPERM, os.removexattr, name, capability))
        as_user(4711, change)
        fails(errno.ENODATA, os.getxattr, name, capability)

def times_before_1970_and_after_2106_are_kept():
    for seconds in -1, -30 * 365 * 86400, 0, 2**31, 2**32 + 7, 9_000_000_000:
        when = seconds * 10**9 + 123_456_789
        for make in lambda name: open(name, 'w').close(), os.mkdir:
            name = path(f'from{seconds}{make is os.mkdir}')
            make(name)
            os.utime(name, ns=(when, when + 1))
            found = os.stat(name)
            assert (found.st_atime_ns, found.st_mtime_ns) == (when, when + 1), (seconds, found)

def directories_count_their_subdirectories():
    links = lambda name: os.stat(path(name)).st_nlink
    os.makedirs(path('tree/a/below'))
    os.mkdir(path('tree/b'))
    os.mkdir(path('other'))
    open(path('tree/file'), 'w').close()
    assert (links('tree'), links('tree/a'), links('tree/b'), links('other')) == (4, 3, 2, 2)
    os.rename(path('tree/b'), path('other/b'))
    assert (links('tree'), links('other')) == (3, 3)
    os.rename(path('other/b'), path('tree/a/below'))
    assert (links('tree/a'), links('other')) == (3, 2)
    os.rmdir(path('tree/a/below'))
    assert links('tree/a') == 2

def a_lock_ends_when_its_process_closes_the_file():
    name = path('locked')
    open(name, 'w').close()
    file = os.open(name, os.O_RDONLY)
    fcntl.lockf(file, fcntl.LOCK_SH)
    ready, tell = os.pipe()
    child = os.fork()
    if child == 0:
        # The child shares the open file, but not the lock.
        os.close(tell)
        os.read(ready, 1)
        os._exit(0)
    os.close(file)
    check = 'import fcntl, sys; fcntl.lockf(open(sys.argv[1], chr(97)), fcntl.LOCK_EX | fcntl.LOCK_NB)'
    locked = subprocess.run([sys.executable, '-c', check, name])
    os.close(tell)
    os.waitpid(child, 0)
    assert locked.returncode == 0

def holes_take_no_space():
    used = lambda name: os.stat(path(name)).st_blocks * 512
    data = os.urandom(MIB)
    with open(path('image'), 'wb') as file:
        file.truncate(64 * MIB)
        file.seek(40 * MIB)
        file.write(data)
    assert MIB <= used('image') <= 2 * MIB, used('image')
    with open(path('jumped'), 'wb') as file:
        file.write(b'begin')
        file.seek(30 * MIB)
        file.write(b'end')
    assert 0 < used('jumped') <= 3 * MIB, used('jumped')
    os.truncate(path('jumped'), 90 * MIB)
    assert 0 < used('jumped') <= 3 * MIB, used('jumped')
    with open(path('jumped'), 'r+b') as file:
        for n in range(90):
            file.seek(n * MIB)
            file.write(data)
    assert used('jumped') == 90 * MIB, used('jumped')
    subprocess.run(['cp', path('image'), path('copy')], check=True)
    assert used('copy') <= 2 * MIB, used('copy')
    subprocess.run(['cmp', path('image'), path('copy')], check=True)
    with open(path('full'), 'wb') as file:
        file.write(data + b'x')
    assert MIB < used('full') <= MIB + 4096, used('full')
    subprocess.run(['fallocate', '--punch-hole', '--offset', '0', '--length', str(80 * MIB), path('jumped')], check=True)
    assert used('jumped') == 10 * MIB, used('jumped')

def an_open_directory_that_is_removed_is_empty():
    for how in 'removed', 'replaced':
        os.mkdir(path('dir'))
        file = os.open(path('dir'), os.O_RDONLY | os.O_DIRECTORY)
        if how == 'removed':
            os.rmdir(path('dir'))
        else:
            os.mkdir(path('new'))
            os.rename(path('new'), path('dir'))
        for pause in 0, 1.1:
            # The kernel caches attributes for a second.
            time.sleep(pause)
            assert os.fstat(file).st_nlink == 0
            assert os.listdir(file) == []
            fails(errno.ENOENT, lambda: os.open('new', os.O_CREAT | os.O_WRONLY, dir_fd=file))
            fails(errno.ENOENT, lambda: os.mkdir('new', dir_fd=file))
        os.close(file)
    os.rmdir(path('dir'))

claims = [claim for name, claim in list(globals().items()) if callable(claim) and name[0] != '_' and name.count('_') > 2]
failed = 0
for claim in claims:
    try:
        claim()
    except BaseException:
        traceback.print_exc()
        print('FAILED:', claim.__name__, file=sys.stderr)
        failed += 1
assert len(claims) == 6 and failed == 0, (len(claims), failed)
";

#[test]
fn attributes_are_as_on_a_local_disk() {
    if !run::installed("python3") {
        return;
    }
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let mount = cluster.mount().display().to_string();
    run::ok("python3", ["-c", CLAIMS, &mount]);
    let mounts = fs::read_to_string("/proc/mounts").expect("there are mounts");
    let ours = mounts.lines().find(|line| line.contains(&mount));
    assert!(
        ours.is_some_and(|line| line.contains("noatime")),
        "{ours:?}"
    );
    let file = cluster.mount().join("born");
    fs::write(&file, "").expect("a file can be written");
    let attributes = || fs::metadata(&file).expect("it is there");
    let (born, first) = (attributes().created(), attributes().modified());
    wait::pause(Duration::from_millis(20));
    fs::write(&file, "later").expect("a file can be written");
    let (born, first) = (born.expect("a time"), first.expect("a time"));
    let changed = attributes().modified().expect("a time");
    assert_eq!(attributes().created().expect("a time"), born);
    assert!(born <= first && first < changed, "{born:?}, {changed:?}");
}

/// A directory is removed on one mount while a process on another mount has it open and uses it.
const REMOVED: &str = r"
import errno, os, sys, time
here, there = (os.path.join(mount, 'removed') for mount in sys.argv[1:3])
os.mkdir(here)
open(here + '/file', 'w').close()
file = os.open(there, os.O_RDONLY | os.O_DIRECTORY)
assert os.listdir(file) == ['file']
os.chdir(there)
os.unlink(here + '/file')
os.rmdir(here)
# The kernel caches attributes for a second.
time.sleep(1.1)
assert os.fstat(file).st_nlink == os.stat('.').st_nlink == 0
assert os.listdir(file) == os.listdir('.') == []
for make in lambda: open('new', 'w'), lambda: os.mkdir('new'), lambda: os.stat('file'):
    try:
        make()
    except FileNotFoundError:
        continue
    assert False, 'no error'
# The name refers to a new directory now.
os.mkdir(here)
open(here + '/other', 'w').close()
assert os.listdir(there) == ['other']
";

/// A user who has access only through a supplementary group. Checks that the kernel does not make
/// must still refuse access.
const TEAM: &str = r"
import errno, os, sys
here, there = (os.path.join(mount, 'team') for mount in sys.argv[1:3])
os.mkdir(here)
open(here + '/given', 'w').write('x')
open(here + '/private', 'w').write('x')
os.chmod(here + '/private', 0o600)
for name, mode in (here + '/given', 0o660), (here, 0o3770):
    os.chown(name, 0, 7777)
    os.chmod(name, mode)
os.setgroups([7777]), os.setgid(4711), os.setuid(4711)
def fails(code, call, *arguments):
    try:
        call(*arguments)
    except OSError as error:
        assert error.errno == code, error
    else:
        assert False, 'no error'
os.chdir(there)
with open('given', 'a+') as file:
    file.write('more')
    file.seek(0)
    assert file.read() == 'xmore'
with open('made', 'w') as file:
    file.write('x')
os.mkdir('dir')
os.rename('made', 'dir/made')
assert os.stat('dir').st_gid == os.stat('dir/made').st_gid == 7777
os.chown('dir/made', -1, 4711)
os.chown('dir/made', -1, 7777)
fails(errno.EPERM, os.chown, 'dir/made', -1, 7778)
fails(errno.EACCES, open, 'private')
fails(errno.EPERM, os.unlink, 'given')
os.unlink('dir/made')
os.rmdir('dir')
";

#[test]
fn a_second_mount_with_its_own_process_ids_knows_groups_and_removed_directories() {
    if !run::installed("python3") || !run::installed("unshare") {
        return;
    }
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let second = cluster.local("second");
    fs::create_dir_all(&second).expect("a directory can be made");
    let mut unshare = Command::new("unshare");
    unshare.args(["--pid", "--fork", "--kill-child"]);
    unshare
        .arg(binary::path())
        .args(["mount", "--foreground", "--transport=tcp"]);
    unshare.arg(&second).arg("--cluster");
    unshare.arg(cluster.dir().join("cluster.toml"));
    let mut mount = unshare.stdout(Stdio::piped()).spawn().expect("unshare");
    let mut said = String::new();
    let output = mount.stdout.take().expect("it is piped");
    let read = BufReader::new(output).read_line(&mut said);
    let mounts = [cluster.mount(), second].map(|mount| mount.display().to_string());
    let ended = [REMOVED, TEAM].map(|script| {
        let mut python = Command::new("python3");
        run::run(python.args(["-c", script]).args(&mounts))
    });
    run::penstock(["umount", "--lazy", &mounts[1]]).expect_ok("umount");
    let status = mount.wait().expect("it ends after that");
    assert!(read.is_ok() && said.trim() == "ready", "{said}");
    for ended in ended {
        ended.expect_ok("python3");
    }
    assert!(status.success(), "{status}");
}
