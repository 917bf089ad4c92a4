"""Makes random changes of names, attributes and content through several mounts of one cluster, and the same in a local directory.
After some changes, every mount must show the same as the local directory at once. Some files stay open meanwhile, and are written,
locked and cut.

usage: coherent.py STEPS SEED LOCAL MOUNT[=PID[/GROUP]]...     empty directories

PID is the parent process of a mount. The process that serves this mount is then suspended and killed at random moments. If no other
processes belong to GROUP, the mount is also cut off from the network. For this, nft(8) must have the chain `inet cut sent`.
In the last tenth of the steps, mounts are suspended for longer than their terms, and no locks are taken.
"""

import contextlib
import fcntl
import multiprocessing
import os
import random
import shutil
import signal
import stat
import subprocess
import sys

NAMES = ["a", "b", "c", "d"]
OPEN_MAX = 6
# Renamed directories can contain each other, so the tree would grow, and comparing it would take longer and longer.
TREE_MAX = 30
KINDS = {
    "write": 3,
    "append": 2,
    "mkdir": 1,
    "unlink": 1,
    "rmtree": 1,
    "rename": 2,
    "link": 1,
    "symlink": 1,
    "chmod": 1,
    "truncate": 1,
    "times": 1,
    "look": 1,
    "open": 4,
    "put": 4,
    "add": 2,
    "cut": 1,
    "lock": 4,
    "close": 3,
}
LOCKS = [fcntl.LOCK_SH, fcntl.LOCK_EX, fcntl.LOCK_UN, fcntl.LOCK_UN]


def shown(top):
    """What a program sees below a directory: names, modes, link counts, lengths and contents. Also the times."""
    found, times = {}, {}
    for directory, names, files in os.walk(top):
        for name in names + files:
            path = os.path.join(directory, name)
            status = os.lstat(path)
            inside = ""
            if os.path.islink(path):
                inside = os.readlink(path)
            elif name in files:
                with open(path, "rb") as file:
                    inside = file.read()
            # Directories on the local file system have a size of their own.
            size = status.st_size if name in files else 0
            key = os.path.relpath(path, top)
            found[key] = (oct(status.st_mode), status.st_nlink, size, inside)
            times[key] = (status.st_mtime_ns, status.st_ctime_ns)
    return found, times


class Faults(multiprocessing.Process):
    """Suspends and kills the processes that serve mounts, and drops their packets, until `end` is called.

    This is a process without open files of the mounts. Otherwise nft(8) would close them when it starts. That waits for their buffered
    data, which waits for the network, which this nft is to restore.
    """

    # The mean time between two faults in seconds.
    EVERY = 2
    # While a client is silent for longer than its term of 2 s, others are refused the locks that it manages (protocol LE9).
    SUSPENDED_MAX = 1.2
    # The limit after `are_long` is set. What a client has closed or synced is seen however long it is silent (protocol CL11).
    LONG_SUSPENDED_MAX = 5
    # TCP sends lost packets again after 0.2, 0.6 and 1.4 s.
    CUT_MAX = 0.6

    def __init__(self, parents, seed):
        super().__init__(daemon=True)
        self.parents, self.draw, self.ended = parents, random.Random(seed), multiprocessing.Event()
        self.are_long = multiprocessing.Event()
        self.counts = {"suspended": 0, "killed": 0, "cut off": 0}
        self.result = multiprocessing.SimpleQueue()

    def run(self):
        while self.parents and not self.ended.wait(self.draw.uniform(0, 2 * self.EVERY)):
            parent, _, group = self.draw.choice(self.parents).partition("/")
            if group and self.draw.random() < 0.4:
                nft("add", "rule", "inet", "cut", "sent", "meta", "skgid", group, "drop")
                self.ended.wait(self.draw.uniform(0.05, self.CUT_MAX))
                nft("flush", "chain", "inet", "cut", "sent")
                self.counts["cut off"] += 1
                continue
            with open(f"/proc/{parent}/task/{parent}/children", encoding="ascii") as children:
                serving = children.read().split()
            if not serving:
                # The parent is about to start another one.
                continue
            if self.draw.random() < 0.3:
                send(serving[-1], signal.SIGKILL)
                self.counts["killed"] += 1
                continue
            send(serving[-1], signal.SIGSTOP)
            self.ended.wait(self.draw.uniform(0.05, self.LONG_SUSPENDED_MAX if self.are_long.is_set() else self.SUSPENDED_MAX))
            send(serving[-1], signal.SIGCONT)
            self.counts["suspended"] += 1
        self.result.put(self.counts)

    def end(self):
        self.ended.set()
        self.join()
        assert self.exitcode == 0, "the process that makes the faults has failed"
        return "; mounts were " + ", ".join(f"{what} {count} times" for what, count in self.result.get().items())


def send(pid, number):
    # The previous fault may have killed it.
    with contextlib.suppress(ProcessLookupError):
        os.kill(int(pid), number)


def nft(*arguments):
    subprocess.run(["nft", *arguments], check=True)


class Change:
    """A random change, which can be made in several places. `handles` are the numbers of the files that stay open."""

    def __init__(self, draw, handles, number, is_large, may_lock):
        kinds = [kind for kind in KINDS if handles or kind not in ("put", "add", "cut", "lock", "close")]
        kinds = [kind for kind in kinds if may_lock or kind != "lock"]
        self.kind = draw.choices(kinds, [KINDS[kind] for kind in kinds])[0]
        if self.kind == "open" and len(handles) == OPEN_MAX:
            self.kind = "close"
        self.one, self.other = (
            "/".join(draw.choice(NAMES) for _ in range(draw.choice([1, 1, 2])))
            for _ in range(2)
        )
        if is_large:
            self.kind, self.one = "rmtree", draw.choice(NAMES)
        self.handle = number if self.kind == "open" else draw.choice(handles or [0])
        self.text = str(draw.random()).encode() * draw.choice([1, 1, 1, 300])
        self.mode = draw.choice([0o600, 0o644, 0o755])
        self.flags = draw.choice([os.O_RDWR, os.O_RDWR | os.O_CREAT, os.O_RDWR | os.O_APPEND, os.O_RDONLY])
        self.at = draw.choice([0, 1, 4000, 9000])
        self.how = draw.choice(LOCKS)
        self.time = draw.randrange(2_000_000_000) * 10**9 + 7

    def __str__(self):
        what = self.handle if self.kind in ("put", "add", "cut", "lock", "close") else self.other
        return f"{self.kind} {self.one} {what} ({self.at}, {len(self.text)}, {self.how}, {self.flags:o})"

    def make(self, top, files):
        """Makes the change below `top`. `files` are the files that are open there. Returns an error instead of raising it."""
        try:
            return getattr(self, self.kind)(os.path.join(top, self.one), os.path.join(top, self.other), files)
        except OSError as error:
            return error.errno

    def write(self, path, _other, _files):
        with open(path, "wb") as file:
            file.write(self.text)

    def append(self, path, _other, _files):
        with open(path, "ab") as file:
            file.write(self.text)

    def mkdir(self, path, _other, _files):
        os.mkdir(path)

    def unlink(self, path, _other, _files):
        os.unlink(path)

    def rmtree(self, path, _other, _files):
        shutil.rmtree(path)

    def rename(self, path, other, _files):
        os.rename(path, other)

    def link(self, path, other, _files):
        os.link(path, other)

    def symlink(self, path, _other, _files):
        os.symlink(self.text[:20], path)

    def chmod(self, path, _other, _files):
        os.chmod(path, self.mode | (0o700 if os.path.isdir(path) else 0))

    def truncate(self, path, _other, _files):
        os.truncate(path, 3)

    def times(self, path, _other, _files):
        os.utime(path, ns=(self.time, self.time))

    def look(self, path, _other, _files):
        return os.path.exists(path)

    def open(self, path, _other, files):
        file = os.open(path, self.flags, 0o644)
        if stat.S_ISDIR(os.fstat(file).st_mode):
            # The kernel keeps locks of directories for itself.
            os.close(file)
            return "directory"
        files[self.handle] = file
        return None

    def put(self, _path, _other, files):
        os.pwrite(files[self.handle], self.text, self.at)
        # Until then, other hosts may see a part of it (protocol L3).
        os.fsync(files[self.handle])

    def add(self, _path, _other, files):
        os.lseek(files[self.handle], 0, os.SEEK_END)
        os.write(files[self.handle], self.text)
        os.fdatasync(files[self.handle])

    def cut(self, _path, _other, files):
        os.ftruncate(files[self.handle], self.at)

    def lock(self, _path, _other, files):
        try:
            fcntl.flock(files[self.handle], self.how | fcntl.LOCK_NB)
        except BlockingIOError:
            # If the file had another lock before, Linux releases that on a local file system only.
            fcntl.flock(files[self.handle], fcntl.LOCK_UN)
            raise

    def close(self, _path, _other, files):
        os.close(files.pop(self.handle))


def main():
    steps, seed = int(sys.argv[1]), int(sys.argv[2])
    local, mounts = sys.argv[3], [argument.partition("=")[0] for argument in sys.argv[4:]]
    parents = [argument.partition("=")[2] for argument in sys.argv[4:] if "=" in argument]
    faults = Faults(parents, seed)
    faults.start()
    draw, history = random.Random(seed), []
    # The open files, by number: where they were opened, and the descriptors there and in the local directory.
    places, here, there, right = {}, {}, {}, {}
    for step in range(steps):
        if step and step % 10_000 == 0:
            print(f"{step} of {steps} changes", flush=True)
        if parents and step == steps * 9 // 10:
            faults.are_long.set()
        change = Change(draw, list(here), step, len(right) > TREE_MAX, not faults.are_long.is_set())
        place = places.get(change.handle) if change.kind in ("put", "add", "cut", "lock", "close") else None
        if place is None:
            place = draw.randrange(len(mounts))
        expected, result = change.make(local, here), change.make(mounts[place], there)
        history.append(f"mount {place}: {change} -> {result}")
        last = "\n  ".join(history[-12:])
        assert result == expected, (
            f"seed {seed}, step {step}: {expected} on the local file system\n  {last}"
        )
        places[change.handle] = place
        # Without this, other hosts would always ask for a file before it is used again.
        if step < steps - 1 and draw.random() < 0.7:
            continue
        right, _ = shown(local)
        all_times = {}
        # In another order each time, so that each mount also looks first.
        for number in draw.sample(range(len(mounts)), len(mounts)):
            seen, times = shown(mounts[number])
            wrong = {
                key: (seen.get(key), right.get(key))
                for key in seen.keys() | right.keys()
                if seen.get(key) != right.get(key)
            }
            assert not wrong, (
                f"seed {seed}, step {step}: mount {number} shows {str(wrong)[:2000]} (seen, right)\n  {last}"
            )
            for key, time in times.items():
                before = all_times.setdefault(key, time)
                assert before == time, (
                    f"seed {seed}, step {step}: mount {number} shows the times {time} of {key}, another one {before}\n  {last}"
                )
    said = faults.end() if parents else ""
    print(f"{steps} changes: all mounts showed each at once{said}")


if __name__ == "__main__":
    main()
