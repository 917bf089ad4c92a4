"""What all cases share. A case gets two mounts of one cluster as arguments, and calls `end` with its result.

`W` is a new directory in the first mount, and `V` is the same directory in the second one. Each step in `undo` runs at the end, the last one first.
"""

import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import traceback

from suite import FACTOR, PROGRAM, SEED, run, start_cluster

MIB = 1 << 20
# This ends a case that hangs. The longest ones need 45 s on a busy machine.
LIMIT = 120 * FACTOR
W = tempfile.mkdtemp(prefix="case.", dir=sys.argv[1])
V = os.path.join(sys.argv[2], os.path.basename(W))
# The path of `W` in the cluster.
INSIDE = "/" + os.path.basename(W)
CLUSTER = os.environ["PENSTOCK_CLUSTER"]
undo = []
_main_process = os.getpid()


def end(is_right, seen):
    """Cleans up, prints what was seen, and ends the process."""
    if os.getpid() == _main_process:
        signal.alarm(0)
        os.chdir("/")
        for step in reversed(undo):
            try:
                step()
            except Exception:
                pass
        shutil.rmtree(W, ignore_errors=True)
        print(str(seen).replace("\n", " ")[:300], flush=True)
    os._exit(0 if is_right else 1)


def _failed(kind, error, trace):
    where = traceback.extract_tb(trace)[-1]
    end(False, f"{kind.__name__}: {error} (line {where.lineno}: {where.line})")


signal.signal(signal.SIGALRM, lambda *_: end(False, f"not done after {LIMIT} s"))
signal.alarm(LIMIT)
random.seed(SEED)
sys.excepthook = _failed


def admin(*words, cluster=CLUSTER):
    return run(PROGRAM, "admin", *words, "--cluster", cluster)


def fileset(*words):
    return run(PROGRAM, "fileset", *words, "--cluster", CLUSTER)


def scratch():
    """A new local directory that all users can enter. tests/suites/cases/run removes it."""
    top = tempfile.mkdtemp(prefix="case.")
    os.chmod(top, 0o755)
    return top


def own_cluster(*options):
    """A small cluster in which the case may stop servers. Returns its directory and its cluster file."""
    data = os.path.join(scratch(), "data")
    undo.append(lambda: run(PROGRAM, "dev", "down", "--data", data))
    return data, start_cluster(data, "--storage", "1", *options)


def another_machine(grant=None, cluster=CLUSTER):
    """One more mount. With a grant, it has a key of its own. Returns its process and its mount point."""
    top, key = scratch(), cluster
    point = os.path.join(top, "mnt")
    os.mkdir(point)
    if grant is not None:
        name, key = "key-" + os.urandom(4).hex(), os.path.join(top, "cluster.toml")
        admin("access", "create", name, key, *grant, cluster=cluster)
        undo.append(lambda: admin("access", "remove", name, cluster=cluster))
    mount = [PROGRAM, "mount", "--foreground", point, "--cluster", key]
    process = subprocess.Popen(mount, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
    undo.extend([process.kill, lambda: process.wait(5 * FACTOR), lambda: run("umount", "-l", point)])
    if (said := process.stdout.readline().strip()) != "ready":
        end(False, f"cannot mount: {said}")
    return process, point


def server_of(process):
    """The child of a mount's process, which serves it."""
    return int(run("ps", "--ppid", str(process.pid), "-o", "pid=").split()[-1])


def quota(mib):
    """A new directory with a quota, through both mounts."""
    os.mkdir(os.path.join(W, "team"))
    fileset("set", INSIDE + "/team", "--max-bytes", f"{mib}MiB", "--max-files", "100000")
    return os.path.join(W, "team"), os.path.join(V, "team")


def put(path, data, mode="wb"):
    with open(path, mode) as file:
        file.write(data)


def get(path):
    with open(path, "rb") as file:
        return file.read()
