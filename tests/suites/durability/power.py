"""Loses power under one server, while the others and the programs go on.

The data directory of that server is ext4 on a loop device. EXT4_IOC_SHUTDOWN without a flush discards all that is only in the page cache.
It does not discard what a real disk would have in its own cache; the crash tests of the engine do that.
"""

import fcntl
import multiprocessing
import os
import signal
import struct
import time
from pathlib import Path

from suite import PROGRAM, Cluster, has_ended, put, run, until

EXT4_IOC_SHUTDOWN, NO_LOG_FLUSH = 0x8004587D, 2


class Machine:
    """A server of a cluster, with a disk that can lose its power."""

    def __init__(self, cluster, name):
        self.cluster, self.name = cluster, name
        self.data, self.image = cluster.dir / name / "data", cluster.dir / f"{name}.img"
        cluster.dev("down")
        run("mkfs.ext4", "-q", "-d", self.data, self.image, "4G")
        run("mount", "-o", "loop", self.image, self.data)
        (self.data / "lost+found").rmdir()
        self.data.chmod(0o700)
        run("sync", "-f", self.data)
        cluster.dev("up")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        run("umount", "--lazy", self.data)

    def lose_power(self, wait=lambda: None):
        """Cuts the power as soon as `wait` returns, and starts the server again."""
        pid = self.cluster.services()[self.name]["pid"]
        directory = os.open(self.data, os.O_RDONLY)
        wait()
        # A server without power does not report the errors of its disk.
        os.kill(pid, signal.SIGSTOP)
        fcntl.ioctl(directory, EXT4_IOC_SHUTDOWN, struct.pack("I", NO_LOG_FLUSH))
        os.kill(pid, signal.SIGKILL)
        os.close(directory)
        until("the server to end", lambda: has_ended(pid))
        # The kernel releases the files of an io_uring in the background.
        until("the disk to be free", lambda: os.system(f"umount {self.data} 2>/dev/null") == 0)
        run("mount", "-o", "loop", self.image, self.data)
        self.cluster.dev("start", self.name)


class Load:
    """Calls `step` with 0, 1, 2 and so on. No step may fail. Use it with `with`.

    This is a process of its own. Otherwise each program that the test starts would close its files, and wait for their data.
    """

    def __init__(self, step):
        self.done, self.stop = multiprocessing.Value("q", 0), multiprocessing.Event()
        self.process = multiprocessing.Process(target=self.work, args=(step,), daemon=True)

    def work(self, step):
        while not self.stop.is_set():
            step(self.done.value)
            self.done.value += 1

    def go_on(self, count):
        """Waits for some more steps."""
        goal = self.done.value + count
        until("the load to go on", lambda: self.done.value >= goal or not self.process.is_alive(), 120)
        assert self.process.is_alive(), "the load has failed"

    def __enter__(self):
        self.process.start()
        return self

    def __exit__(self, failure, *_):
        self.stop.set()
        if not failure:
            self.process.join()
            assert self.process.exitcode == 0, "the load has failed"


def remount(cluster):
    """Afterwards, no cache has what the test has written."""
    run(PROGRAM, "umount", cluster.mount)
    until("the mount to end", lambda: not cluster.services()["mount"]["pid"])
    cluster.dev("start", "mount")


def under_the_metadata_server(cuts, store):
    """Protocol DU7 and NL2: a change that has returned stays, although no program has synced it."""
    content = lambda number: b"%09d\n" % number * 20_000

    def step(number):
        directory = cluster.mount / str(number)
        directory.mkdir()
        for name in "closed", "cut":
            (directory / name).write_bytes(content(number))
        os.truncate(directory / "cut", 10)
        (directory / "cut").rename(directory / "moved")

    with Cluster("--storage", "1", "--kv", store) as cluster, Machine(cluster, "meta-1") as machine:
        with Load(step) as load:
            for _ in range(cuts):
                # Directly after a step, the last commits are the most recent.
                machine.lose_power(lambda: load.go_on(5))
            load.go_on(5)
        remount(cluster)
        for number in range(load.done.value):
            found = {path.name: path.read_bytes() for path in (cluster.mount / str(number)).iterdir()}
            lengths = {name: len(data) for name, data in found.items()}
            assert found == {"closed": content(number), "moved": content(number)[:10]}, f"directory {number} has {lengths}"
    return f"{cuts} cuts; {load.done.value} directories with a closed and a truncated file are right"


def during_checkpoints(cuts):
    """Protocol E4: the only replica loses power while the engine writes to its record store."""
    block, blocks = 48 << 10, 500
    index_of = lambda number: number * 7919 % blocks
    content = lambda number: b"%015d\n" % number * (block // 16)

    def step(number):
        index = index_of(number)
        put(cluster.mount / f"file-{index % 10}", content(number), index // 10 * block)

    def next_checkpoint():
        journal = max(Path(machine.data).glob("*/meta/*.jnl"), key=lambda path: int(path.stem))
        before, deadline = journal.stat().st_mtime_ns, time.monotonic() + 120
        load.go_on(1)
        while journal.stat().st_mtime_ns == before:
            assert time.monotonic() < deadline, "the engine makes no checkpoint"
            time.sleep(0.0001)

    with Cluster("--storage", "1") as cluster, Machine(cluster, "storage-1") as machine:
        with Load(step) as load:
            for _ in range(cuts):
                load.go_on(20)
                machine.lose_power(next_checkpoint)
            load.go_on(5)
        remount(cluster)
        files = [(cluster.mount / f"file-{number}").read_bytes() for number in range(10)]
        for index, number in {index_of(number): number for number in range(load.done.value)}.items():
            assert files[index % 10][index // 10 * block :][:block] == content(number), f"write {number} is lost"
    return f"{cuts} cuts during checkpoints; {load.done.value} synced writes are right"


def under_the_manager():
    """Protocol M1: the only manager still knows that a node has missed writes, so that node does not serve old data."""
    with Cluster() as cluster, Machine(cluster, "mgmtd-1") as machine:
        names, (old, new) = [cluster.mount / str(number) for number in range(12)], (os.urandom(100_000) for _ in range(2))
        for content in old, new:
            for name in names:
                put(name, content)
            if content is old:
                cluster.dev("kill", "storage-1")
        before = cluster.admin("chain", "list")
        machine.lose_power()
        after = cluster.admin("chain", "list")
        assert all(a["version"] <= b["version"] for a, b in zip(before, after, strict=True)), f"{before} has become {after}"
        cluster.dev("start", "storage-1")
        remount(cluster)
        assert all(name.read_bytes() == new for name in names), "a synced file is old"
    return f"no chain has an older version, and {len(names)} synced files are right"
