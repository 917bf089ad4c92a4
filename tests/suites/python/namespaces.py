"""Runs a test as root in a mount namespace of its own, where no other mount of Penstock is visible."""

import importlib
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from penstock._mount import table
from suite import penstock, run


def isolated(test):
    """The test gets the cluster file and the path of a new directory in the cluster.

    Its working directory is open to all users, and has a mount of root at `all`. No variable selects a cluster.
    """

    def start(cluster, directory):
        sudo = [] if os.geteuid() == 0 else ["sudo", "--preserve-env", "env", f"PYTHONPATH={os.environ['PYTHONPATH']}"]
        with tempfile.TemporaryDirectory(dir="/tmp") as work:
            names = [test.__module__, test.__name__, work, cluster, directory]
            command = [*sudo, "unshare", "--mount", "--propagation", "private", sys.executable, __file__, *names]
            subprocess.run(command, check=True, timeout=100)

    start.__doc__, start.test = test.__doc__, test
    return start


def bind(source, point, *options):
    Path(point).mkdir(parents=True, exist_ok=True)
    run("mount", "--bind", *options, source, point)


def detach(point):
    run("umount", "--lazy", "--no-canonicalize", "--internal-only", point)


def detach_all():
    """The mounts of this namespace are copies, so those of the machine stay."""
    while mounts := table.usable():
        try:
            detach(mounts[-1].point)
        except RuntimeError:
            # Its mount point may have been removed meanwhile.
            if mounts[-1] in table.usable():
                raise


def main(module, name, work, cluster, directory):
    test = getattr(importlib.import_module(module), name).test
    for variable in "PENSTOCK_CLUSTER", "PENSTOCK_DATA", "PENSTOCK_MOUNT":
        os.environ.pop(variable, None)
    detach_all()
    run("mount", "-t", "tmpfs", "-o", "mode=755", "work", work)
    os.makedirs(own := f"{work}/own/mount")
    penstock("mount", own, "--cluster", cluster, "--log-file", f"{work}/log")
    try:
        # The test gets a bind mount, which it may remove. The mount itself is covered, and so out of reach.
        bind(own, f"{work}/test/all")
        run("mount", "-t", "tmpfs", "cover", f"{work}/own")
        os.chdir(f"{work}/test")
        test(cluster, directory)
    finally:
        detach_all()
        detach(f"{work}/own")
        penstock("umount", own)


if __name__ == "__main__":
    main(*sys.argv[1:])
