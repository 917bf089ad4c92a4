"""Names that serve as locks, and changes that a program has synced, when their host is stopped or dies.

A program stops or kills its own mount, so that the fault follows a call before the log can be committed.
"""

import ctypes
import errno
import itertools
import multiprocessing
import os
import random
import signal
import sqlite3
import tempfile
import threading
import time
from contextlib import suppress
from functools import partial

from hosts import EXPIRY, HANG_LIMIT, PAUSES, RECOVERY_PREFIX, Program, error_of, findings, get_delegation, hold_log, new_hosts, send, sync
from suite import PROGRAM, penstock, put, run, until

KINDS = ["excl", "mkdir", "link"]
# The call after which the first host is stopped.
MOMENTS = ["lock", "read", "unlock"]
INCREMENTS = 10
# So many milliseconds after `syncfs`, so many hosts die.
SYNCFS_DELAYS_MS, SYNCFS_HOSTS = [0, 5, 10, 20], 4
RESULT = random.Random(1).randbytes(100_000)


class Counter:
    """A number in a file, and a name that guards it. It is overwritten or replaced, and it never shrinks."""

    def __init__(self, directory, kind, is_replaced):
        self.directory, self.kind, self.is_replaced = directory, kind, is_replaced
        self.lock, self.file = directory / "lock", directory / "counter"
        self.succeeded = 0

    def try_lock(self):
        own = self.directory / f"own-{os.getpid()}"
        try:
            if self.kind == "excl":
                os.close(os.open(self.lock, os.O_WRONLY | os.O_CREAT | os.O_EXCL))
            elif self.kind == "mkdir":
                os.mkdir(self.lock)
            else:
                own.write_bytes(b"")
                try:
                    os.link(own, self.lock)
                finally:
                    own.unlink()
        except FileExistsError:
            return False
        return True

    def increment(self, reached=lambda moment: None):
        """Does nothing if the lock is taken."""
        if not self.try_lock():
            return time.sleep(0.05)
        reached("lock")
        value = int(self.file.read_bytes())
        reached("read")
        written = self.directory / f"new-{os.getpid()}" if self.is_replaced else self.file
        with open(written, "wb" if self.is_replaced else "r+b") as file:
            file.write(b"%9d" % (value + 1))
        if self.is_replaced:
            os.rename(written, self.file)
        self.succeeded += 1
        (os.rmdir if self.kind == "mkdir" else os.unlink)(self.lock)
        reached("unlock")


def count_first(host, counter, moment, paused):
    """Counts alone, stops its mount at `moment`, and goes on. Returns its increments, and whether it has got EIO."""

    def reached(now):
        if now == moment:
            host.pause()
            paused.set()

    counter.increment()
    get_delegation(counter.directory)
    hold_log(counter.directory)
    try:
        counter.increment(reached)
        while counter.succeeded < INCREMENTS:
            counter.increment()
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return counter.succeeded, True
    return counter.succeeded, False


def count_second(counter, paused, resumed):
    """Counts during the pause of the first host, and beside it afterwards. The first host may have left its lock behind."""
    paused.wait()
    while not resumed.is_set():
        counter.increment()
        resumed.wait(1)
    for _ in range(INCREMENTS):
        counter.increment()
    return counter.succeeded


def counters(pause, cluster):
    cases, resumed, running = list(itertools.product(KINDS, MOMENTS)), multiprocessing.Event(), []
    with new_hosts(len(cases)) as hosts:
        for number, (host, (kind, moment)) in enumerate(zip(hosts, cases)):
            name, paused = f"{kind}-{moment}", multiprocessing.Event()
            (host.dir / name).mkdir()
            put(host.dir / name / "counter", b"%9d" % 0)
            first, second = (Counter(it / name, kind, number % 2 == 1) for it in (host.dir, cluster.mount))
            programs = Program(count_first, host, first, moment, paused), Program(count_second, second, paused, resumed)
            assert paused.wait(HANG_LIMIT), programs[0].result()
            running.append((name, host, *programs))
            timer = Program(resume_later, host, pause)
        timer.result()
        resumed.set()
        failures = 0
        for name, host, first, second in running:
            (own, is_failed), others = first.result(), second.result()
            value = int((cluster.mount / name / "counter").read_bytes())
            failures += is_failed
            # The increment that has got EIO may have run.
            if not own + others <= value <= own + others + is_failed:
                yield f"{name}: the hosts have made {own} and {others} increments, and the counter is {value}"
            if is_failed and pause < EXPIRY:
                yield f"{name}: a pause of {pause} s has given EIO"
            if not host.has_deferred():
                yield f"{name}: the first host has deferred nothing"
        print(f"  {len(cases)} counters, {failures} of the stopped programs have got EIO")


def resume_later(host, pause):
    time.sleep(pause)
    host.resume()


def commit_and_die(host, directory, mode):
    """Returns the number of commits. Other changes between them keep the directory delegated."""
    database = sqlite3.connect(directory / "db", isolation_level=None)
    database.executescript(f"pragma journal_mode = {mode}; pragma synchronous = full; create table t (id integer primary key, word text)")
    count = random.Random(mode).randrange(5, 15)
    for number in range(count):
        get_delegation(directory)
        hold_log(directory)
        database.execute("insert into t values (?, ?)", (number, "w" * 3000))
    host.die()
    # The files of a dead mount cannot be closed properly.
    with suppress(sqlite3.Error):
        database.close()
    return count


def rows(directory):
    """Opens a local copy of the database and its journal, because the locks of a dead host stay for two minutes."""
    local = tempfile.mkdtemp(prefix="database.")
    run("cp", *directory.glob("db*"), local)
    database = sqlite3.connect(f"{local}/db")
    return database.execute("select count(*) from t").fetchone()[0], database.execute("pragma integrity_check").fetchone()[0]


def save_and_die(host, directory, length):
    """The rename of a synced file is durable without a sync of its directory."""
    get_delegation(directory)
    hold_log(directory)
    put(directory / "checkpoint.tmp", (RESULT * 30)[:length])
    get_delegation(directory)
    hold_log(directory)
    os.rename(directory / "checkpoint.tmp", directory / "checkpoint")
    host.die()


def synced(cluster):
    modes, lengths = ["delete", "truncate", "wal"], [1000, 3_000_000]
    with new_hosts(len(modes + lengths)) as hosts:
        counts = {}
        for host, case in zip(hosts, modes + lengths):
            (host.dir / str(case)).mkdir()
            counts[case] = Program(commit_and_die if case in modes else save_and_die, host, host.dir / str(case), case).result()
        for mode, reader in [(it, Program(rows, cluster.mount / it)) for it in modes]:
            if (found := reader.result()) != (counts[mode], "ok"):
                yield f"SQLite has made {counts[mode]} commits in the mode {mode}, and another host finds {found}"
        for length in lengths:
            path = cluster.mount / str(length) / "checkpoint"
            if error_of(path.stat) or path.read_bytes() != (RESULT * 30)[:length]:
                yield f"the synced and renamed checkpoint of {length} bytes is missing or wrong"
        yield from findings()


def finish_and_die(host, directory, command, nodes):
    """The storage nodes are stopped for a second, so the result is whole only if the command waits. Returns whether the rename was deferred."""
    get_delegation(directory)
    send(nodes, signal.SIGSTOP)
    busy = threading.Timer(1, send, [nodes, signal.SIGCONT])
    busy.start()
    (directory / "result.tmp").write_bytes(RESULT)
    os.rename(directory / "result.tmp", directory / "result")
    was_deferred = busy.is_alive()
    run(*command)
    host.die()
    busy.join()
    return was_deferred


def closed_and_renamed(cluster):
    nodes = [it["pid"] for it in cluster.services().values() if it["kind"] == "storage"]
    with new_hosts(2) as (first, second):
        commands = {"sync": (first, ["sync", first.dir / "sync"]), "unmount": (second, [PROGRAM, "umount", second.dir])}
        for name, (host, command) in commands.items():
            (host.dir / name).mkdir()
            if not Program(finish_and_die, host, host.dir / name, command, nodes).result():
                yield f"{name}: the close or the rename was not deferred"
            path = cluster.mount / name / "result"
            if error_of(path.stat) or path.read_bytes() != RESULT:
                yield f"close, rename and {name} have succeeded, and the file is missing or wrong"


def syncfs_and_die(host, directory, delay_ms):
    """Returns whether the kernel passes `syncfs` to the mount."""
    syncfs, descriptor = ctypes.CDLL(None).syncfs, os.open(host.dir, os.O_RDONLY)
    assert syncfs(descriptor) == 0
    is_passed = host.counters("fuse_request_seconds_count")["syncfs"] > 0
    directory.mkdir()
    for _ in range(10):
        get_delegation(directory)
    (directory / "result.tmp").write_bytes(RESULT)
    os.rename(directory / "result.tmp", directory / "result")
    assert syncfs(descriptor) == 0
    time.sleep(delay_ms / 1000)
    host.die()
    return is_passed


def after_syncfs(cluster):
    """Where the kernel keeps `syncfs` from the mount, this shows how soon afterwards a copy is stored."""
    delays, stored = SYNCFS_DELAYS_MS * SYNCFS_HOSTS, dict.fromkeys(SYNCFS_DELAYS_MS, 0)
    with new_hosts(len(delays)) as hosts:
        passed = [Program(syncfs_and_die, host, host.dir / host.dir.name, delay).result() for host, delay in zip(hosts, delays)]
        for host, delay, is_passed in zip(hosts, delays, passed):
            path = cluster.mount / host.dir.name / "result"
            exists = not error_of(path.stat)
            stored[delay] += exists
            if (exists or is_passed) and (not exists or path.read_bytes() != RESULT):
                yield f"{delay} ms after close, rename and syncfs, the file is missing or wrong"
    print(f"  the kernel passes syncfs on: {all(passed)}; of {SYNCFS_HOSTS} last files, stored after so many ms: {stored}")


def lose_a_name(host, directory, steps):
    """Wins a name in memory, and is stopped. Returns the errors of a write through an older descriptor, before and after `mount --replace`."""
    old = os.open(host.dir / "old", os.O_WRONLY | os.O_CREAT)
    get_delegation(directory)
    hold_log(directory)
    (directory / "name").write_bytes(RESULT)
    host.pause()
    errors = []
    for _ in range(2):
        steps.wait()
        steps.wait()
        errors.append(error_of(lambda: (os.write(old, b"late"), os.fsync(old))))
    return errors


def fence(cluster):
    steps, there = multiprocessing.Barrier(2, timeout=HANG_LIMIT), cluster.mount / "job"
    with new_hosts(1) as (host,):
        here = host.dir / "job"
        here.mkdir()
        loser = Program(lose_a_name, host, here, steps)
        steps.wait()
        with open(there / "name", "xb") as file:
            file.write(b"winner")
        host.resume()
        if not Program(host.is_fenced).result():
            yield "two hosts have created one name, and the loser is not fenced"
        steps.wait()
        steps.wait()
        until("the saved file", lambda: [it for it in there.glob(f"{RECOVERY_PREFIX}*/files/name") if it.read_bytes() == RESULT], pause=0.2)
        if any(it.stat().st_mode & 0o777 != 0o700 for it in there.glob(f"{RECOVERY_PREFIX}*")):
            yield "other users can enter the recovery directory"
        if (here / "name").read_bytes() != b"winner":
            yield "the fenced mount does not show the state of the cluster"
        if (error := error_of(sync, here)) != "EIO":
            yield f"a sync on the fenced mount gives {error}"
        host.kill_server()
        if not Program(host.is_fenced).result():
            yield "a crash of the serving process has lifted the fence"
        penstock("mount", host.dir, "--replace")
        steps.wait()
        if (errors := loser.result()) != ["EIO", "EIO"] or (cluster.mount / "old").read_bytes():
            yield f"a descriptor from before the fence gives {errors}, and its file has {(cluster.mount / 'old').read_bytes()}"
        get_delegation(here)
        (here / "again").write_bytes(RESULT)
        if (there / "again").read_bytes() != RESULT or (there / "name").read_bytes() != b"winner":
            yield "files are wrong after `mount --replace`"
        if said := host.unmount():
            yield f"the unmount after `mount --replace` says: {said}"
        yield from findings()


ALL = {f"counters-{pause}": partial(counters, pause) for pause in PAUSES}
ALL |= {"synced": synced, "closed-and-renamed": closed_and_renamed, "syncfs": after_syncfs, "fence": fence}
