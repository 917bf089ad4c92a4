"""Mounts and users for the scenarios."""

import os
import subprocess
import tempfile
from pathlib import Path

from suite import FACTOR, PROGRAM, has_ended, run


def as_user(user, *options):
    """The words before a command of this user."""
    return ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups", *options]


def attempt(*command, limit=60):
    """The exit code and the output."""
    done = subprocess.run(list(map(str, command)), stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=limit * FACTOR)
    return done.returncode, done.stdout


class Mount:
    """One more mount. `before` has the words before its command."""

    def __init__(self, *options, before=()):
        self.point = Path(tempfile.mkdtemp(prefix="mount."))
        self.log = Path(f"{self.point}.log")
        self.holder = subprocess.Popen([*before, PROGRAM, "mount", self.point, "--foreground", "--log-file", self.log, *options], stdout=subprocess.PIPE)
        said = self.holder.stdout.readline()
        assert said == b"ready\n", said

    def serving(self):
        children = map(int, Path(f"/proc/{self.holder.pid}/task/{self.holder.pid}/children").read_text().split())
        return next((it for it in children if not has_ended(it)), None)

    def count(self, what):
        """Of both processes: `task` counts threads, and `fd` descriptors."""
        return sum(len(os.listdir(f"/proc/{it}/{what}")) for it in (self.holder.pid, self.serving()))

    def check_ring(self):
        """An ordinary user reads through a ring."""
        content = os.urandom(100_000).hex()
        (self.point / "sample").write_text(content)
        assert attempt(*as_user(1000), "tools/example", self.point / "sample", limit=20) == (0, content)

    def end(self):
        run("timeout", 20 * FACTOR, PROGRAM, "umount", self.point)
        assert self.holder.wait(10 * FACTOR) == 0
