//! Files that are replaced or removed while programs open and read them (protocol DU8 and DU9).

use std::time::Duration;

use tests::{cluster::Cluster, run, second_mount::SecondMount, wait};

/// Four ranks publish the same file by a rename, as those that share a cache of compiled kernels
/// do. Four others only read it.
const PUBLISHED: &str = r"
import fcntl, multiprocessing, os, sys, time
multiprocessing.set_start_method('fork')
RANKS, mounts, until = 8, sys.argv[1:], time.monotonic() + 8
content = b'kernel' * 5000
open(os.path.join(mounts[0], 'kernel'), 'wb').write(content)
def work(rank):
    own, path = (os.path.join(mounts[rank % len(mounts)], name) for name in (f'own-{rank}/new', 'kernel'))
    os.mkdir(os.path.dirname(own))
    rounds = 0
    while rounds < 10 or time.monotonic() < until:
        rounds += 1
        if rank < 4:
            with open(own, 'wb') as file:
                file.write(content)
            os.replace(own, path)
        with open(path, 'rb', buffering=0) as file:
            assert file.read() == content
            # After the next replacement, and past the cache of the kernel.
            time.sleep(0.01)
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            assert os.pread(file.fileno(), len(content), 0) == content
            # It fails at once if the metadata server does not have the file. Its chunks are removed a little later.
            fcntl.flock(file, fcntl.LOCK_SH)
        time.sleep(0.01 * (rounds % 3))
ranks = [multiprocessing.Process(target=work, args=(rank,)) for rank in range(RANKS)]
[rank.start() for rank in ranks]
[rank.join() for rank in ranks]
assert [rank.exitcode for rank in ranks] == [0] * RANKS
";

/// A file is open on one host. The other one removes so many of its neighbours that the lease on
/// them ends, and then the file.
const AMONG_MANY: &str = r"
import fcntl, os, sys
here, there = sys.argv[1:]
for attempt in range(3):
    names = [f'{attempt}-{number}' for number in range(67)]
    for name in names:
        with open(os.path.join(there, name), 'w') as file:
            file.write(name)
    kept = [(name, os.open(os.path.join(here, name), os.O_RDONLY | os.O_DIRECT)) for name in names[-3:]]
    for name in names:
        os.unlink(os.path.join(there, name))
    for name, file in kept:
        assert os.fstat(file).st_nlink == 0
        # It fails at once if the metadata server does not have the file. Its chunks are removed a little later.
        fcntl.flock(file, fcntl.LOCK_SH)
        assert os.read(file, 4096) == name.encode()
        os.close(file)
";

/// One host appends to a file that programs on the other one have open. There, a read right after
/// an open finds all of it.
const EXTENDED: &str = r"
import os, sys, threading
here, there = (os.path.join(mount, 'extended') for mount in sys.argv[1:])
open(there, 'wb').write(b'x')
done = threading.Event()
def follow():
    file = os.open(here, os.O_RDONLY)
    while not done.wait(0.001):
        os.pread(file, 1 << 20, 0)
for _ in range(2):
    threading.Thread(target=follow, daemon=True).start()
for number in range(1, 301):
    with open(there, 'ab') as file:
        file.write(b'x' * 1000)
    file = os.open(here, os.O_RDONLY)
    length = len(os.read(file, 1 << 20))
    os.close(file)
    assert length == 1 + 1000 * number, (number, length)
done.set()
";

/// 64 processes replace one name and read it, while the metadata server runs for only 5 of every
/// 45 ms. So calls in the directory queue for seconds.
const QUEUED: &str = r"
import multiprocessing, os, signal, sys, time
server, mounts, end = int(sys.argv[1]), sys.argv[2:], time.monotonic() + 30
def work(number):
    own, latest = (os.path.join(mounts[number % len(mounts)], name) for name in (str(number), 'latest'))
    while time.monotonic() < end:
        with open(own, 'w') as file:
            file.write('data')
        os.rename(own, latest)
        with open(latest) as file:
            assert file.read() == 'data'
with multiprocessing.get_context('fork').Pool(64) as pool:
    results = pool.map_async(work, range(64), 1)
    while time.monotonic() < end:
        os.kill(server, signal.SIGSTOP)
        time.sleep(0.04)
        os.kill(server, signal.SIGCONT)
        time.sleep(0.005)
    results.get(200)
";

fn python(script: &str, mounts: &[String]) {
    let mounts = mounts.iter().map(String::as_str);
    run::ok("python3", ["-c", script].into_iter().chain(mounts));
}

fn two_mounts() -> (Cluster, SecondMount, [String; 2]) {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let second = SecondMount::new(&cluster);
    let mounts = [&cluster.mount(), second.path()].map(|mount| mount.display().to_string());
    (cluster, second, mounts)
}

/// Waits until no session keeps a removed file any more (protocol DU9).
fn wait_until_freed(cluster: &Cluster) {
    wait::until("removed files to be freed", Duration::from_secs(20), || {
        let counted = cluster.command(&["admin", "file", "orphans", "--json"]);
        let counted = counted.expect_ok("file orphans").stdout;
        let counted: serde_json::Value = serde_json::from_str(&counted).expect("it is JSON");
        (counted["unlinked"] == 0)
            .then_some(())
            .ok_or(counted.to_string())
    });
}

#[test]
fn a_file_that_is_replaced_on_the_same_host_can_be_opened_and_read() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    python(PUBLISHED, &[cluster.mount().display().to_string()]);
    wait_until_freed(&cluster);
}

#[test]
fn a_file_that_two_hosts_replace_can_be_opened_and_read_and_is_freed() {
    let (cluster, second, mounts) = two_mounts();
    python(PUBLISHED, &mounts);
    wait_until_freed(&cluster);
    drop(second);
}

#[test]
fn a_name_that_always_exists_can_be_opened_on_a_slow_server() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let others = ["second", "third", "fourth"].map(|name| SecondMount::named(&cluster, name));
    let mut arguments = vec![cluster.pid("meta-1").to_string()];
    arguments.push(cluster.mount().display().to_string());
    arguments.extend(others.iter().map(|it| it.path().display().to_string()));
    python(QUEUED, &arguments);
    wait_until_freed(&cluster);
}

#[test]
fn an_open_file_is_kept_when_another_host_removes_it_among_many() {
    let (cluster, second, mounts) = two_mounts();
    python(AMONG_MANY, &mounts);
    wait_until_freed(&cluster);
    drop(second);
}

/// Checks protocol L7.
#[test]
fn a_read_after_an_open_finds_what_another_host_has_appended() {
    let (_cluster, second, mounts) = two_mounts();
    python(EXTENDED, &mounts);
    drop(second);
}
