"""Runs programs in a directory of a mount until a time limit, and checks everything that they see. They must not notice that the
process of the mount dies meanwhile, over and over.

usage: survive.py DIR SECONDS
Prints a line for each program: its name and how much it has done. Exits with 1 if one of them has seen an error or a wrong byte.
"""

import fcntl, mmap, os, random, shutil, sqlite3, subprocess, sys, time, traceback

base, end = sys.argv[1], time.monotonic() + float(sys.argv[2])
PATIENCE = 120


def runs():
    return time.monotonic() < end


def appends(rng, path):
    """A log that is written with O_APPEND, and read from time to time."""
    log, lines = os.open(path, os.O_CREAT | os.O_WRONLY | os.O_APPEND), []
    while runs():
        line = f"{len(lines):06} {'x' * rng.randrange(200)}\n"
        assert os.write(log, line.encode()) == len(line), "short write"
        lines.append(line)
        if rng.random() < 0.01:
            os.fsync(log)
        if rng.random() < 0.01:
            os.close(log)
            log = os.open(path, os.O_WRONLY | os.O_APPEND)
        # The answer to the first append after a read waits for the page cache (protocol L5). A death then must not repeat it.
        if rng.random() < 0.05:
            assert open(path).read() == "".join(lines), "the log differs"
    os.close(log)
    assert open(path).read() == "".join(lines), "the log differs at the end"
    return len(lines)


def writes(rng, path):
    """Random ranges of a file, which is cut from time to time."""
    size, count = 8 << 20, 0
    expected = bytearray(size)
    file = os.open(path, os.O_CREAT | os.O_RDWR | rng.choice([0, 0, os.O_SYNC]))
    os.ftruncate(file, size)
    while runs():
        at, length = rng.randrange(size - 300000), rng.choice([1, 100, 4096, 65536, 299999])
        content = rng.randbytes(length)
        assert os.pwrite(file, content, at) == length, "short write"
        expected[at : at + length] = content
        count += 1
        at = rng.randrange(size - 100000)
        assert os.pread(file, 100000, at) == expected[at : at + 100000], f"differs after {at}"
        if rng.random() < 0.02:
            os.fsync(file)
        if rng.random() < 0.02:
            cut = rng.randrange(size)
            os.ftruncate(file, cut)
            os.ftruncate(file, size)
            expected[cut:] = bytes(size - cut)
    os.close(file)
    assert open(path, "rb").read() == expected, "differs at the end"
    return count


def names(rng, path):
    """Directories with files, links and renames, which are listed and removed."""
    os.mkdir(path)
    count = 0
    while runs():
        directory = f"{path}/{count}"
        os.mkdir(directory)
        for number in range(rng.randrange(30)):
            with open(f"{directory}/a{number}", "x") as file:
                file.write(str(number))
            if rng.random() < 0.3:
                os.rename(f"{directory}/a{number}", f"{directory}/b{number}")
                os.symlink("target", f"{directory}/s{number}")
            elif rng.random() < 0.3:
                os.link(f"{directory}/a{number}", f"{directory}/c{number}")
        for name in os.listdir(directory):
            if name[0] != "s":
                assert open(f"{directory}/{name}").read() == name[1:], name
        shutil.rmtree(directory)
        count += 1
    assert os.listdir(path) == [], "something is left"
    return count


def counts(rng, path):
    """Two programs that increase a number in a common file under a lock."""
    count = 0
    while runs():
        file = os.open(f"{os.path.dirname(path)}/number", os.O_CREAT | os.O_RDWR)
        fcntl.lockf(file, fcntl.LOCK_EX)
        number = int(os.pread(file, 20, 0) or b"0")
        time.sleep(rng.random() * 0.002)
        os.pwrite(file, b"%010d" % (number + 1), 0)
        if rng.random() < 0.5:
            fcntl.lockf(file, fcntl.LOCK_UN)
        os.close(file)
        count += 1
    return count


def holds(_rng, path):
    """A lock that is held all the time."""
    count = 0
    file = os.open(path, os.O_CREAT | os.O_RDWR)
    fcntl.flock(file, fcntl.LOCK_EX)
    while runs():
        other = os.open(path, os.O_RDWR)
        try:
            fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
            raise AssertionError("the lock is lost")
        except BlockingIOError:
            count += 1
        os.close(other)
        time.sleep(0.01)
    return count


def database(rng, path):
    """SQLite."""
    count = 0
    db = sqlite3.connect(path, isolation_level=None, timeout=PATIENCE)
    db.execute(f"pragma journal_mode={rng.choice(['wal', 'delete'])}")
    db.execute("create table t (id integer primary key, content blob)")
    while runs():
        db.execute("begin immediate")
        for _ in range(rng.randrange(5)):
            db.execute("insert into t values (?, ?)", (count, rng.randbytes(rng.randrange(3000))))
            count += 1
        db.execute("commit")
        assert db.execute("select count(*) from t").fetchone() == (count,)
    assert db.execute("pragma integrity_check").fetchone() == ("ok",)
    return count


def mapped(rng, path):
    """A file that is changed through a mapping."""
    size, count = 1 << 20, 0
    expected = bytearray(size)
    file = os.open(path, os.O_CREAT | os.O_RDWR)
    os.ftruncate(file, size)
    content = mmap.mmap(file, size)
    while runs():
        at, change = rng.randrange(size - 5000), rng.randbytes(rng.randrange(1, 5000))
        content[at : at + len(change)] = change
        expected[at : at + len(change)] = change
        count += 1
        if rng.random() < 0.05:
            content.flush()
            assert content[:] == expected, "the mapping differs"
        if rng.random() < 0.3:
            time.sleep(0.001)
    content.flush()
    content.close()
    os.close(file)
    assert open(path, "rb").read() == expected, "differs at the end"
    return count


def git(rng, path):
    """Commits."""

    def run(*arguments):
        user = ["-c", "user.name=a", "-c", "user.email=a@example.org"]
        command = ["git", "-C", path, *user, *arguments]
        done = subprocess.run(command, capture_output=True, text=True)
        assert done.returncode == 0, f"git {arguments}: {done.stderr}"
        return done.stdout

    os.mkdir(path)
    run("init", "-q")
    count = 0
    while runs():
        for _ in range(5):
            open(f"{path}/{rng.randrange(50)}", "w").write(str(rng.random()))
        run("add", "-A")
        run("commit", "-q", "-m", str(count))
        count += 1
    run("fsck", "--full", "--strict")
    assert len(run("log", "--oneline").splitlines()) == count, "a commit is missing"
    return count


def fio(_rng, path):
    """fio, which verifies what it has written."""
    left = max(1, int(end - time.monotonic()))
    load = "--rw=randwrite --bsrange=4k-128k --size=32m --iodepth=8 --ioengine=libaio"
    verify = "--verify=crc32c --verify_fatal=1 --verify_state_save=0 --verify_backlog=64 --time_based"
    command = f"fio --name=f --filename={path} {load} {verify} --runtime={left}"
    done = subprocess.run(command.split(), capture_output=True, text=True)
    assert done.returncode == 0, done.stderr + done.stdout[-1000:]
    return left


PROGRAMS = [appends, appends, writes, writes, names, names, counts, counts, holds, database, database, mapped, git, fio]


def main():
    os.makedirs(base, exist_ok=True)
    seed = int(os.environ.get("PENSTOCK_SEED", random.randrange(1 << 32)))
    print(f"PENSTOCK_SEED={seed}", flush=True)
    children = {}
    for number, program in enumerate(PROGRAMS):
        child = os.fork()
        if child == 0:
            try:
                done = program(random.Random(seed + number), f"{base}/{program.__name__}-{number}")
                print(f"{program.__name__}: {done}", flush=True)
                os._exit(0)
            except BaseException:
                print(f"{program.__name__} has failed:\n{traceback.format_exc()}", flush=True)
                os._exit(1)
        children[child] = program.__name__
    failed = 0
    while children and time.monotonic() < end + PATIENCE:
        child, status = os.waitpid(-1, os.WNOHANG)
        if child:
            failed |= status
            del children[child]
        else:
            time.sleep(0.05)
    for child, name in children.items():
        print(f"{name} hangs", flush=True)
        os.kill(child, 9)
    return bool(failed or children)


sys.exit(main())
