"""Mounts that stand for hosts, and the programs that run on them."""

import errno
import itertools
import multiprocessing
import os
import re
import signal
import subprocess
import time
import traceback
import urllib.request
from collections import Counter
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from suite import FACTOR, IS_LONG, PROGRAM, admin, has_ended, run, until

# The epoch of a host expires after it has been silent for this many seconds.
EXPIRY = 10
PAUSES = [1, 5, 30, 150] if IS_LONG else [1, 5, 30]
# A program that has not ended this long after the repair of a fault hangs.
HANG_LIMIT = 120 * FACTOR
RECOVERY_PREFIX = "penstock-recovery-"
_numbers = itertools.count(1)


def send(pids, number):
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


class Host:
    """A new mount. A used one would remember its recalls, and avoid delegations for a minute."""

    def __init__(self, options):
        self.dir = Path(f"host-{next(_numbers)}").resolve()
        self.log = self.dir.with_suffix(".log")
        self.dir.mkdir()
        with open(self.log, "a") as log:
            self.holder = subprocess.Popen([PROGRAM, "mount", "--foreground", self.dir, "-o", options], stdout=subprocess.PIPE, stderr=log, text=True)

    def until_ready(self):
        assert self.holder.stdout.readline().strip() == "ready", f"cannot mount: {self.log.read_text()}"
        self.find_server()
        # A mount serves before it has its first term, and defers nothing until then.
        until("the first term", lambda: self.requests()["meta.follow"] >= 2, pause=0.05)

    def find_server(self):
        """Notes the serving process in advance, so that a later signal takes no time."""
        self.server = int(run("ps", "-o", "pid=", "--ppid", self.holder.pid).split()[-1])
        self.pids = [self.server, self.holder.pid]

    def counters(self, metric):
        address = re.findall(r"/metrics address=(\S+)", self.log.read_text())[-1]
        text = urllib.request.urlopen(f"http://{address}/metrics", timeout=HANG_LIMIT).read().decode()
        return Counter({label: int(value) for label, value in re.findall(rf'^{metric}{{\w+="([^"]*)"}} (\d+)$', text, re.M)})

    def requests(self):
        """The requests that the serving process has sent, by method."""
        return self.counters("net_call_seconds_count")

    def has_deferred(self):
        return self.requests()["meta.write_back"] > 0

    def pause(self):
        send(self.pids, signal.SIGSTOP)

    def resume(self):
        send(self.pids, signal.SIGCONT)

    def die(self):
        """Neither process notices the end of the other one."""
        self.pause()
        send(self.pids, signal.SIGKILL)

    def kill_server(self):
        send([self.server], signal.SIGKILL)
        until("the end of the serving process", lambda: has_ended(self.server))

    def is_fenced(self):
        """Waits for the write-back log, and tries a change."""
        try:
            with suppress(OSError):
                sync(self.dir)
            os.mkdir(self.dir / self.dir.name)
            os.rmdir(self.dir / self.dir.name)
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            return True
        return False

    def unmount(self):
        """Returns the error message, or nothing after a success."""
        done = subprocess.run([PROGRAM, "umount", self.dir], capture_output=True, text=True, timeout=HANG_LIMIT)
        return done.stderr.strip() if done.returncode else ""

    def remove(self):
        if self.holder.poll() is None:
            children = subprocess.run(["ps", "-o", "pid=", "--ppid", str(self.holder.pid)], capture_output=True).stdout
            self.pids = [*map(int, children.split()), self.holder.pid]
            self.die()
        self.holder.communicate()
        subprocess.run(["umount", "--lazy", self.dir], capture_output=True)


@contextmanager
def new_hosts(count, options="defaults"):
    with ExitStack() as stack:
        hosts = [Host(options) for _ in range(count)]
        for host in hosts:
            stack.callback(host.remove)
        for host in hosts:
            host.until_ready()
        yield hosts


class Program:
    """Runs a function in a process of its own, so that a call that hangs does not stop the suite, and no other process inherits its files."""

    def __init__(self, function, *arguments):
        self.name = function.__name__
        self.results, sender = multiprocessing.Pipe(duplex=False)
        self.process = multiprocessing.Process(target=self.work, args=(sender, function, arguments), daemon=True)
        self.process.start()
        sender.close()

    @staticmethod
    def work(sender, function, arguments):
        try:
            sender.send((function(*arguments), None))
        except Exception:
            sender.send((None, traceback.format_exc()))

    def result(self):
        assert self.results.poll(HANG_LIMIT), f"`{self.name}` hangs"
        value, failure = self.results.recv()
        self.results.close()
        assert not failure, failure
        return value


def sync(path):
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def get_delegation(directory):
    """Makes enough changes that the mount asks for this directory and for ids, and gets them."""
    for _ in range(20):
        (directory / f"busy-{os.getpid()}-{next(_numbers)}").write_bytes(b"busy")


def hold_log(directory):
    """Returns an open new file. The sender holds its create back for 100 ms, so the changes behind it stay uncommitted unless a call waits."""
    return os.open(directory / f"open-{os.getpid()}-{next(_numbers)}", os.O_WRONLY | os.O_CREAT | os.O_EXCL)


def error_of(function, *arguments):
    """The name of the error that a call gives, if any."""
    try:
        function(*arguments)
    except OSError as error:
        return errno.errorcode[error.errno]


def until_serving():
    """Waits until all replicas serve."""

    def all_serve():
        with suppress(RuntimeError):
            return all(it["state"] == "serving" for chain in admin("chain", "list") for it in chain["targets"])

    until("all replicas", all_serve, limit=120, pause=0.3)


def findings():
    """What `penstock admin check` finds, such as orphans and wrong counters of quotas."""
    until_serving()
    done = subprocess.run([PROGRAM, "admin", "check"], capture_output=True, text=True)
    return [f"check: {done.stdout.strip()} {done.stderr.strip()}"] if done.returncode else []


def sleep_until(moment):
    time.sleep(max(0, moment - time.monotonic()))
