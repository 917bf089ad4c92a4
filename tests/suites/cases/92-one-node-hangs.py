"""One machine stops answering. Others that use the same directory must go on, because it holds no lock and has written everything."""

import fcntl
import os
import signal
import time

from case import INSIDE, W, another_machine, end, get, put, server_of, undo
from suite import FACTOR

process, point = another_machine()
U = point + INSIDE
server, files = server_of(process), []
for n in range(20):
    files.append(open(os.path.join(U, f"log-{n}"), "wb", buffering=0))
    files[-1].write(b"line\n")
    os.fsync(files[-1].fileno())
files.append(open(os.path.join(U, "jobs.db"), "w+b"))  # a database that is open, but not locked any more
fcntl.lockf(files[-1], fcntl.LOCK_EX)
fcntl.lockf(files[-1], fcntl.LOCK_UN)
os.listdir(U)
undo.append(lambda: [file.close() for file in files])
undo.append(lambda: os.kill(server, signal.SIGCONT))
time.sleep(7 * FACTOR)  # The machine has been idle for a while before it hangs.
os.kill(server, signal.SIGSTOP)


def lock():
    with open(os.path.join(W, "jobs.db"), "r+b") as file:
        while time.monotonic() < began + 16 * FACTOR:
            try:
                return fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError:
                time.sleep(0.2)


steps = {
    "ls -l": lambda: [entry.stat() for entry in os.scandir(W)],
    "reading its logs": lambda: [get(os.path.join(W, f"log-{n}")) for n in range(20)],
    "new files": lambda: [put(os.path.join(W, f"new-{n}"), b"x") for n in range(20)],
    "locking the database": lock,
}
took = {}
for what, step in steps.items():
    began = time.monotonic()
    step()
    took[what] = time.monotonic() - began
end(max(took.values()) < 15 * FACTOR, ", ".join(f"{what}: {seconds:.1f} s" for what, seconds in took.items()))
