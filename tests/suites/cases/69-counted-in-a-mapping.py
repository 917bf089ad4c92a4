"""Two machines count in one mapped file, each time under an exclusive lock. Every step must be counted."""

import fcntl
import mmap
import os
import struct
import time

from case import V, W, end, get, put

STEPS, children = 100, []
put(os.path.join(W, "counter"), bytes(4096))
time.sleep(1.2)
for place in W, V:
    if (child := os.fork()) == 0:
        file = open(os.path.join(place, "counter"), "r+b")
        memory = mmap.mmap(file.fileno(), 4096)
        for _ in range(STEPS):
            fcntl.lockf(file, fcntl.LOCK_EX)
            struct.pack_into("<Q", memory, 0, struct.unpack_from("<Q", memory)[0] + 1)
            fcntl.lockf(file, fcntl.LOCK_UN)
            time.sleep(0.003)
        memory.close()
        file.close()
        os._exit(0)
    children.append(child)
failed = [child for child in children if os.waitpid(child, 0)[1]]
count = struct.unpack_from("<Q", get(os.path.join(V, "counter")))[0]
end(not failed and count == 2 * STEPS, f"{count} of {2 * STEPS} steps were counted")
