"""A copy notes each call that has returned, while its mount or a server fails (protocol CL11 and CL14)."""

import itertools
import os
import random
import sqlite3
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from aging import Measured
from suite import IS_LONG, PROGRAM, penstock, put, run, until

VICTIMS = ["process", "host", "meta", "storage"]
# For how many seconds the victim is stopped. 0 kills it.
PAUSES = [0] * 30 + [1] * 15 + [10, 10, 10, 30, 150] if IS_LONG else [0, 1]


def content(number):
    return random.Random(number).randbytes(8000)


class Copy:
    """Writes on a mount of its own. `calls` has, for each file, the calls that have returned."""

    def __init__(self, name):
        self.name, self.calls, self.rows, self.is_dead = name, {}, 0, False
        os.mkdir(name)
        self.mount = subprocess.Popen([PROGRAM, "mount", "--foreground", name, "--log-file", os.path.abspath(f"{name}.log")], stdout=subprocess.PIPE)
        assert self.mount.stdout.readline() == b"ready\n"
        self.pids = [int(run("ps", "--ppid", self.mount.pid, "-o", "pid=").split()[-1]), self.mount.pid]

    def write(self, end):
        top = Path(self.name, "team", self.name)
        top.mkdir()
        database = sqlite3.connect(top / "database", isolation_level=None)
        database.execute("create table t (it)")
        for number in itertools.takewhile(lambda _: not end.is_set(), itertools.count()):
            path = top / f".{number}"
            steps = {"utime": lambda: os.utime(path, (1, number)), "chown": lambda: os.chown(path, 7, 8), "open up": lambda: path.chmod(0o644)}
            if number % 7 == 3:
                steps["lock up"] = lambda: path.chmod(0o600)
            steps["rename"] = lambda: path.rename(top / str(number))
            with open(os.open(path, os.O_CREAT | os.O_WRONLY, 0o600), "wb", buffering=0) as file:
                calls = self.calls[number] = set()
                file.write(content(number))
                if number % 9 == 0:
                    os.fsync(file)
                    calls.add("fsync")
                # These changes can be deferred until the close.
                for name in list(steps)[: 3 * (number % 2)]:
                    steps.pop(name)()
                    calls.add(name)
            calls.add("close")
            for name, step in steps.items():
                step()
                calls.add(name)
            if number % 9 == 0:
                database.execute("insert into t values (1)")
                self.rows += 1
        database.close()

    def verify(self, top):
        for number, calls in self.calls.items():
            path = top / str(number)
            path = path if "rename" in calls or path.exists() else top / f".{number}"
            data, it = path.read_bytes(), path.stat()
            seen = self.name, number, calls, len(data), it
            assert data == content(number) or not data and self.is_dead and not calls & {"fsync", "close"}, seen
            assert "lock up" not in calls or it.st_mode & 0o777 == 0o600, seen
            if "close" in calls:
                assert "utime" not in calls or it.st_mtime == number, seen
                assert "chown" not in calls or (it.st_uid, it.st_gid) == (7, 8), seen
                # The host may have died in the call that locks the file up.
                assert "open up" not in calls or it.st_mode & 0o777 in (0o644, 0o600 if number % 7 == 3 else 0o644), seen
        # The dead host keeps its locks for a while.
        database = sqlite3.connect(f"file:{top}/database?vfs=unix-none", uri=True)
        assert database.execute("select count(*) from t").fetchone()[0] - self.rows in (0, int(self.is_dead))
        database.close()


def disturb(top, name, end):
    """What another host does meanwhile."""
    while not end.wait(0.3):
        for path in sorted((top / name).glob("[0-9]*"), key=lambda it: int(it.name))[-2:]:
            assert path.read_bytes() == content(int(path.name))
        put(top / "other", b"other")
        (top / "other").unlink()
        # These commands fail in a long outage.
        for verb in "create", "remove":
            subprocess.run([PROGRAM, "snapshot", verb, top, "now"], capture_output=True)


def fail(cluster, copy, victim, pause):
    servers = {name: it["pid"] for name, it in cluster.services().items() if it["kind"] == victim}
    pids = {"process": copy.pids[:1], "host": copy.pids}.get(victim, servers.values())
    copy.is_dead = victim == "host" and not pause
    # One shell does it all. A new process would inherit an open file, and wait for the victim to close it.
    start = f"; sleep 1; {PROGRAM} dev up --data {cluster.dir} --timeout 120" if servers else ""
    run("sh", "-c", "kill -STOP $@; " + (f"sleep {pause}; kill -CONT $@" if pause else f"kill -KILL $@{start}"), "sh", *pids)


def copies():
    with Measured() as cluster, ThreadPoolExecutor(2) as pool:
        top = cluster.mount / "team"
        top.mkdir()
        penstock("fileset", "set", top, "--max-bytes", "10GiB")
        for number, (pause, victim) in enumerate([*itertools.product(PAUSES, VICTIMS), (30, "host")]):
            copy, end = Copy(f"copy-{number}"), threading.Event()
            writer, other = pool.submit(copy.write, end), pool.submit(disturb, top, copy.name, end)
            try:
                for is_first in True, False:
                    count = len(copy.calls) + random.randrange(20, 80)
                    until("more files", lambda: len(copy.calls) > count or writer.done(), 120)
                    if is_first:
                        fail(cluster, copy, victim, pause)
            finally:
                end.set()
            other.result()
            if copy.is_dead:
                assert writer.exception()
                run("umount", "--lazy", copy.name)
            else:
                writer.result()
                penstock("umount", copy.name)
            copy.mount.wait()
            copy.verify(top / copy.name)
            print(f"  {victim} {f'stopped for {pause} s' if pause else 'killed'}: {len(copy.calls)} files")
        penstock("admin", "check")


ALL = [copies]
