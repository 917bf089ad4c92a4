"""Stops the servers of the tests' cluster for a moment."""

import contextlib
import os
import pathlib
import signal

from suite import penstock, until


@contextlib.contextmanager
def paused(*roles):
    """The servers of these roles, such as `storage`, do nothing meanwhile. It must be too short to look like a failure."""
    status = penstock("dev", "status")
    processes = [int(line.split()[1]) for line in status.splitlines() if line.startswith(roles)]
    assert processes, status
    try:
        for process in processes:
            os.kill(process, signal.SIGSTOP)
        until("the servers to stop", lambda: all(map(_is_stopped, processes)))
        yield
    finally:
        for process in processes:
            os.kill(process, signal.SIGCONT)


def _is_stopped(process):
    return "State:\tT" in pathlib.Path(f"/proc/{process}/status").read_text()
