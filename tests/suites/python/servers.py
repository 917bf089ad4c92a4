"""Stops the servers of the tests' cluster for a moment, and waits for conditions."""

import contextlib
import os
import pathlib
import signal
import subprocess
import time


def until(condition, limit=60):
    """Waits until `condition` returns a true value, and returns that."""
    end = time.monotonic() + limit
    while not (value := condition()):
        assert time.monotonic() < end, f"the condition was false for {limit} seconds"
        time.sleep(0.002)
    return value


@contextlib.contextmanager
def paused(*roles):
    """The servers of these roles, such as `storage`, do nothing meanwhile. It must be too short to look like a failure."""
    status = subprocess.run(["penstock", "dev", "status"], capture_output=True, text=True, check=True).stdout
    processes = [int(line.split()[1]) for line in status.splitlines() if line.startswith(roles)]
    assert processes, status
    try:
        for process in processes:
            os.kill(process, signal.SIGSTOP)
        until(lambda: all(map(_is_stopped, processes)))
        yield
    finally:
        for process in processes:
            os.kill(process, signal.SIGCONT)


def _is_stopped(process):
    return "State:\tT" in pathlib.Path(f"/proc/{process}/status").read_text()
