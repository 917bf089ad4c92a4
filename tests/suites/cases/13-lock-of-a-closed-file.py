"""The lock of a process ends when it closes the file, also if a child has inherited the descriptor (moosefs/moosefs#380)."""

import fcntl
import os
import signal
import time

from case import V, W, end
from suite import FACTOR

path, other = os.path.join(W, "index"), os.path.join(V, "index")
open(path, "w").write("index")
saw = []
for mode, kind in [(os.O_RDONLY, fcntl.LOCK_SH), (os.O_RDWR, fcntl.LOCK_EX)]:
    file = os.open(path, mode)
    fcntl.lockf(file, kind)
    if (child := os.fork()) == 0:  # a child has inherited the open file, but no lock
        signal.pause()
    os.close(file)  # ends the lock of this process
    began = time.monotonic()
    with open(other, "r+") as file:
        while True:
            try:
                fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except OSError:
                if time.monotonic() > began + 4 * FACTOR:
                    saw.append(
                        f"{'read' if mode == os.O_RDONLY else 'write'} lock still there {4 * FACTOR} s after its process closed the file"
                    )
                    break
                time.sleep(0.02)
    os.kill(child, signal.SIGKILL)
    os.waitpid(child, 0)
end(not saw, saw or "free after the close")
