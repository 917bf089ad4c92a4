"""A cluster whose servers a test stops and starts one by one."""

import json
import os
import signal
import subprocess
import tempfile
from pathlib import Path

from suite import PROGRAM, run, start_cluster, until


class Cluster:
    """Use it with `with`. After a failure it stays, so that its logs can be shown."""

    def __init__(self, *options):
        self.dir = Path(tempfile.mkdtemp(prefix="cluster."))
        self.file = start_cluster(self.dir, *options)
        self.mount = self.dir / "mnt"

    def __enter__(self):
        return self

    def __exit__(self, failure, *_):
        if not failure:
            self.kill_all()
            run("rm", "-rf", "--one-file-system", self.dir)

    def dev(self, *words):
        return run(PROGRAM, "dev", *words, "--data", self.dir)

    def admin(self, *words):
        return json.loads(run(PROGRAM, "admin", "--json", *words, "--cluster", self.file))

    def services(self):
        return {service["name"]: service for service in json.loads(self.dev("status", "--json"))}

    def begin_start(self, name):
        """Starts a service. The returned process waits until it is ready, and can be killed before."""
        command = [PROGRAM, "dev", "start", name, "--data", self.dir]
        return subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)

    def kill_all(self):
        """No process notices the end of another one."""
        pids = [service["pid"] for service in self.services().values() if service["pid"]]
        children = subprocess.run(["ps", "-o", "pid=", "--ppid", ",".join(map(str, pids))], capture_output=True).stdout
        pids += map(int, children.split())
        for number in signal.SIGSTOP, signal.SIGKILL:
            for pid in pids:
                try:
                    os.kill(pid, number)
                except ProcessLookupError:
                    pass
        subprocess.run(["umount", "--lazy", self.mount], capture_output=True)
        until("the processes to end", lambda: all(has_ended(pid) for pid in pids))


def has_ended(pid):
    """Whether all threads of a process have closed their files."""
    try:
        return len(os.listdir(f"/proc/{pid}/task")) == 1 and Path(f"/proc/{pid}/stat").read_text().rsplit(") ", 1)[1][0] == "Z"
    except (FileNotFoundError, ProcessLookupError):
        return True


def put(path, content, offset=0):
    """Writes and syncs."""
    file = os.open(path, os.O_WRONLY | os.O_CREAT)
    assert os.pwrite(file, content, offset) == len(content)
    os.fsync(file)
    os.close(file)
