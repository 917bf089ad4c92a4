"""Copies record each step that has returned, while a process is killed or stopped and another host reads, removes and takes snapshots.

Each recall ends the deferring in its directory. So the other host visits only some of the copying hosts, and some of those only after the
fault has begun.
"""

import errno
import itertools
import multiprocessing
import os
import random
import signal
import stat
import time
from contextlib import suppress
from functools import partial
from pathlib import Path

import plans
from hosts import EXPIRY, PAUSES, Program, findings, new_hosts, send, sleep_until, until_serving
from suite import FACTOR, SEED, fileset, penstock, put, until

# When the other host begins to visit each of the copying hosts.
VISITS = ["never", "early", "late"]
COPIES_PER_HOST = 3
ROUNDS_PER_FAULT = len(VISITS) * COPIES_PER_HOST
# The most steps of a copy before the fault, during it, and after it.
STEPS_BEFORE, STEPS_DURING, STEPS_AFTER = 600, 100, 30
BEFORE, DURING, AFTER = range(3)
# The design promises 3 s and 11 s after the death of a host. These limits leave time for a busy machine.
READ_LIMIT, WRITE_LIMIT = 8 * FACTOR, 25 * FACTOR
CHECKPOINT = b"checkpoint" * 1000
_seeds = itertools.count(SEED * 1000)


class Copy:
    """One round. `done` counts the steps that have returned, in memory that all processes share."""

    def __init__(self, host, top, phase):
        self.host, self.top, self.phase, self.seed = host, top, phase, next(_seeds)
        self.steps = plans.plan(self.seed, STEPS_BEFORE + STEPS_DURING + STEPS_AFTER)
        self.trees = plans.trees(self.steps)
        self.done = multiprocessing.RawValue("q", 0)

    def copy(self):
        """Returns the number of the error that has ended the copy, if any."""
        try:
            for phase, count in enumerate([STEPS_BEFORE, STEPS_DURING, STEPS_AFTER]):
                until("the next phase", lambda: self.phase.value >= phase, limit=300, pause=0.02)
                for _ in range(count):
                    if self.phase.value > phase:
                        break
                    plans.perform(self.steps[self.done.value], self.host.dir / self.top)
                    self.done.value += 1
        except OSError as error:
            return error.errno

    def compare(self, found, first, last, closed, removed):
        """Compares a tree with those after `first` to `last` steps. Returns the number of steps of the best one, and the differences."""
        candidates = {index: self.trees[index] for index in range(first, min(last + 1, len(self.trees)))}
        found = {path: it for path, it in found.items() if path != "checkpoint" and not path.endswith("visitor")}
        return plans.match(candidates, found, closed, removed)


class Visitor:
    """Uses the copies of one host through another mount. `may_lag` says whether the fault can hide or lose deferred changes."""

    def __init__(self, mount, copies, may_lag):
        self.mount, self.copies, self.may_lag, self.phase = mount, copies, may_lag, copies[0].phase
        self.choices = random.Random(copies[0].seed)
        self.problems, self.removed, self.snapshots = [], {it.top: set() for it in copies}, []

    def visit(self, first_phase):
        until("the first visit", lambda: self.phase.value >= first_phase, limit=300, pause=0.01)
        for number in itertools.count():
            for copy in self.copies:
                self.read(copy)
                self.change(copy)
            if number % 4 == 1 and len(self.snapshots) < 3:
                self.take_snapshot()
            if self.phase.value == AFTER and self.snapshots:
                return self.problems, self.removed, self.snapshots
            time.sleep(0.05 if number < 10 else 1)

    def is_exact(self):
        return not self.may_lag or self.phase.value == BEFORE

    def read(self, copy):
        first = copy.done.value
        for path in [path for path, it in copy.trees[first].items() if isinstance(it, plans.File) and path not in self.removed[copy.top]][-3:]:
            found = None
            with suppress(FileNotFoundError):
                found = (self.mount / copy.top / path).read_bytes()
            allowed = {tree.get(path) for tree in copy.trees[first : copy.done.value + 2]}
            if found not in [it and plans.content(it) for it in allowed] and (found is not None or self.is_exact()):
                self.problems.append(f"seed {copy.seed}: another host read the closed file {path} as {'missing' if found is None else f'{len(found)} bytes'}")

    def change(self, copy):
        """Changes the directories that the copy uses now, which revokes them from an expired epoch."""
        tree, top = copy.trees[copy.done.value], self.mount / copy.top
        for path in [path for path in tree if path.endswith(plans.SPARE)][-1:]:
            with suppress(FileNotFoundError):
                os.unlink(top / path)
                self.removed[copy.top].add(path)
        (top / "visitor").write_bytes(b"")
        (top / "visitor").unlink()

    def take_snapshot(self):
        name, before = f"s{len(self.snapshots)}", [it.done.value for it in self.copies]
        penstock("snapshot", "create", self.mount / self.copies[0].top.parent, name)
        self.snapshots.append((name, before, [it.done.value for it in self.copies], self.is_exact()))


def use_checkpoint(directory, died):
    """Returns how long after the death of its host a committed file was read, and its directory was listed and written."""
    assert (directory / "checkpoint").read_bytes() == CHECKPOINT
    read = time.monotonic() - died
    os.listdir(directory)
    put(directory / "visitor", b"next")
    return read, time.monotonic() - died


def inject(cluster, victim, pause, hosts, phase):
    """Kills the victim or stops it for `pause` seconds. Returns when it runs again, unless it is a whole mount that is killed."""
    services = cluster.services()
    names = {"meta": [it for it in services if it.startswith("meta-")], "storage": [f"storage-{random.randint(1, 3)}"]}.get(victim, [])
    pids = [services[it]["pid"] for it in names] or [pid for it in hosts for pid in (it.pids if victim == "mount" else [it.server])]
    phase.value = DURING
    send(pids, signal.SIGSTOP)
    began = time.monotonic()
    if pause:
        sleep_until(began + pause)
        send(pids, signal.SIGCONT)
    else:
        send(pids, signal.SIGKILL)
        time.sleep(1 if names else 0)
        for name in names:
            cluster.dev("start", name)
    phase.value = AFTER
    return began


def judge(mount, copy, error, removed, has_died, is_fenced):
    """Returns the problems of a copy that has ended, and how many of its steps are not committed."""
    done, (found, saved) = copy.done.value, plans.load(mount / copy.top)
    # The step that has failed may have run.
    last = done + (error is not None)
    count, problems = copy.compare(found, 0 if has_died or is_fenced else done, last, done, removed)
    if is_fenced:
        whole = {*found.values(), *saved.values()}
        closed = set(copy.trees[done].values()) & set(copy.trees[last].values())
        for path, file in copy.trees[done].items():
            if isinstance(file, plans.File) and file in closed and path not in removed and plans.content(file) not in whole:
                problems.append(f"the closed file {path} is neither at its path nor in a recovery directory")
        for path, have in saved.items():
            files = {it for tree in copy.trees[: last + 1] for name, it in tree.items() if isinstance(it, plans.File) and Path(name).name == Path(path).name}
            if files and not any(it.step >= done or plans.content(it) == have for it in files):
                problems.append(f"the saved file {path} has {len(have)} bytes, and not {[it.length for it in files]}")
    return [f"seed {copy.seed}, {count} of {done} steps: {it}" for it in problems], max(0, done - count)


def judge_snapshots(mount, copies, snapshots, removed):
    for name, before, after, is_exact in snapshots:
        for copy, first, last in zip(copies, before, after):
            found, _ = plans.load(mount / copy.top.parent / ".snapshots" / name / copy.top.name)
            count, problems = copy.compare(found, first if is_exact else 0, last + 1, first, removed[copy.top])
            yield from (f"seed {copy.seed}, snapshot during steps {first} to {last}, nearest to {count}: {it}" for it in problems)


def judge_quota(top):
    inodes = {it.st_ino: it for it in map(os.lstat, [top, *top.rglob("*")])}
    exact = {"files": len(inodes), "bytes": sum(it.st_size for it in inodes.values() if not stat.S_ISDIR(it.st_mode))}
    used = {}

    def is_exact():
        used.update(fileset("show", f"/{top.name}")["quota"]["used"])
        return used == exact

    try:
        until("the quota", is_exact, limit=15, pause=0.5)
    except AssertionError:
        yield f"the quota counts {used}, and the tree has {exact}"


def endure(victim, pause, cluster):
    """Yields what has gone wrong."""
    mount, phase = cluster.mount, multiprocessing.RawValue("q", BEFORE)
    has_died = victim == "mount" and not pause
    is_silent = victim in ("mount", "server") and pause > 0
    may_expire = is_silent and pause >= EXPIRY
    (mount / "copies").mkdir()
    fileset("set", "/copies", "--max-bytes", "1TiB", "--max-files", 10**8)
    with new_hosts(len(VISITS)) as hosts:
        groups = [[Copy(host, Path("copies", visit, str(it)), phase) for it in range(COPIES_PER_HOST)] for host, visit in zip(hosts, VISITS)]
        copies = [it for group in groups for it in group]
        for copy in copies:
            (copy.host.dir / copy.top).mkdir(parents=True)
            put(copy.host.dir / copy.top / "checkpoint", CHECKPOINT)
        programs = {it: Program(it.copy) for it in copies}
        visitors = [Program(Visitor(mount, group, has_died or is_silent).visit, first) for group, first in zip(groups[1:], [BEFORE, DURING])]
        goal = random.randrange(40, 150)
        until("the copies", lambda: min(it.done.value for it in groups[0]) >= goal)
        if not hosts[0].has_deferred():
            yield "an undisturbed mount has deferred nothing"
        began = inject(cluster, victim, pause, hosts, phase)
        if has_died:
            times = [it.result() for it in [Program(use_checkpoint, mount / it.top, began) for it in groups[0]]]
            read, written = map(max, zip(*times))
            print(f"  after the death of its host, a checkpoint was read in {read:.1f} s, and its directory was listed and written in {written:.1f} s")
            if read > READ_LIMIT or written > WRITE_LIMIT:
                yield "a dead host has delayed another one for too long"
        errors = {copy: program.result() for copy, program in programs.items()}
        visits = [([], {it.top: set() for it in groups[0]}, []), *(it.result() for it in visitors)]
        until_serving()
        uncommitted, fenced = 0, 0
        for host, visit, group, (problems, removed, snapshots) in zip(hosts, VISITS, groups, visits):
            yield from problems
            is_fenced = not has_died and Program(host.is_fenced).result()
            fenced += is_fenced
            if is_fenced and (not may_expire or visit == "never"):
                yield f"{host.dir.name} is fenced, although no other host may have revoked its delegations"
            # The unmount waits until the files of a fenced mount are saved.
            if not has_died and bool(said := host.unmount()) != is_fenced and (is_fenced or not may_expire):
                yield f"the unmount of {host.dir.name} says: {said or 'nothing, although it is fenced'}"
            for copy in group:
                # Lookups on a fenced mount do not find the discarded names.
                is_expected = may_expire and errors[copy] == errno.EIO or is_fenced and errors[copy] in (errno.ENOENT, errno.ESTALE)
                if errors[copy] and not has_died and not is_expected:
                    yield f"seed {copy.seed}: {copy.steps[copy.done.value]} has failed: {os.strerror(errors[copy])}"
                problems, count = judge(mount, copy, errors[copy], removed[copy.top], has_died, is_fenced)
                uncommitted += count
                yield from problems
            yield from judge_snapshots(mount, group, snapshots, removed)
        # The reservations and the removed open files of a dead host count until its session ends. Only `check` can add them up.
        if not has_died:
            yield from judge_quota(mount / "copies")
        yield from findings()
        print(f"  {len(copies)} rounds, {sum(it.done.value for it in copies)} steps, {uncommitted} of them not committed, {fenced} mounts fenced")


ALL = {
    f"stop-{victim}-{pause}" if pause else f"kill-{victim}": partial(endure, victim, pause)
    for pause in [0, *PAUSES]
    for victim in ["server", "mount", "meta", "storage"]
}
