"""A mount is stopped in the middle of writes until its session is lost. After it continues, a snapshot is as it was (protocol SN2)."""

import os
import random
import signal
import subprocess
import sys
import time

from common import DATA, ONE, TWO, penstock

# In a process of its own, because each child of this one would wait for the stopped mount when it closes the file.
WRITER = """
import os, sys
file = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
for number in range(1, 250):
    os.pwrite(file, bytes([number]) * (4 << 20), 0)
    os.fsync(file)
    print(number, flush=True)
"""

mount = int(sys.argv[5])
penstock("snapshot", "create", ONE, "empty")
writer = subprocess.Popen([sys.executable, "-c", WRITER, TWO / "file"], stdout=subprocess.PIPE)
synced = [int(writer.stdout.readline()) for _ in range(5)][-1]
time.sleep(random.random() / 20)
os.kill(mount, signal.SIGSTOP)
try:
    end = time.monotonic() + 60
    while str(TWO.parent) in penstock("admin", "client", "list", "--cluster", f"{DATA}/cluster.toml"):
        assert time.monotonic() < end, "the session does not end"
        time.sleep(0.2)
    penstock("snapshot", "create", ONE, "stopped")
    taken = (ONE / ".snapshots/stopped/file").read_bytes()
finally:
    os.kill(mount, signal.SIGCONT)
assert len(taken) == 4 << 20 and min(taken) >= synced
# It gets an error, or goes on.
writer.communicate()
penstock("clone", ONE / ".snapshots/stopped/file", ONE / "clone")
assert (ONE / "clone").read_bytes() == (TWO / ".snapshots/stopped/file").read_bytes() == taken
