"""What the scripts of snapshots.rs share. They get the program, the directory of the cluster, and two mounts."""

import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

PROGRAM, DATA = sys.argv[1:3]
ONE, TWO = (Path(mount, "lab") for mount in sys.argv[3:5])
ONE.mkdir()
stop = threading.Event()


def penstock(*arguments):
    ended = subprocess.run([PROGRAM, *map(str, arguments)], capture_output=True, text=True)
    assert ended.returncode == 0, f"{arguments}: {ended.stdout}{ended.stderr}"
    return ended.stdout


def beside(work, *others):
    """Runs `work`, and each of the others again and again until it has ended."""

    def repeat(other):
        while not stop.is_set():
            other()

    with ThreadPoolExecutor(len(others)) as pool:
        running = [pool.submit(repeat, other) for other in others]
        try:
            work()
        finally:
            stop.set()
        for it in running:
            it.result()
