"""Storage nodes pause, and a write waits for them. A program that reads its bytes must wait too, and not get EINTR or SIGBUS (protocol F3)."""

import ctypes
import json
import os
import signal
import tempfile
import threading
import time

from case import FACTOR, MIB, PROGRAM, end, run, start_cluster, undo

# More than a mount buffers for one file.
BLOCKS, BLOCK = 160, MIB // 2
data = tempfile.mkdtemp()
start_cluster(data)
undo.append(lambda: run(PROGRAM, "dev", "down", "--data", data))
nodes = [it["pid"] for it in json.loads(run(PROGRAM, "dev", "status", "--data", data, "--json")) if it["name"].startswith("storage")]
file, written = os.open(os.path.join(data, "mnt/file"), os.O_RDWR | os.O_CREAT), []
undo.append(lambda: os.close(file))
os.ftruncate(file, BLOCKS * BLOCK)


def send(number):
    for node in nodes:
        os.kill(node, number)


def write():
    for index in range(BLOCKS):
        written.append(os.pwrite(file, b"x" * BLOCK, index * BLOCK))


undo.append(lambda: send(signal.SIGCONT))
send(signal.SIGSTOP)
(writer := threading.Thread(target=write)).start()
# Nothing but the lack of progress shows that the writer waits.
count = -1
while count != (count := len(written)):
    time.sleep(0.4 * FACTOR)
os.posix_fadvise(file, count * BLOCK, BLOCK, os.POSIX_FADV_DONTNEED)
threading.Timer(4, send, [signal.SIGCONT]).start()
# Python would repeat the call after EINTR.
found, libc = ctypes.create_string_buffer(4), ctypes.CDLL(None, use_errno=True)
result = libc.pread(file, found, 4, ctypes.c_long(count * BLOCK + 8192))
writer.join()
end(count < BLOCKS and found.raw == b"xxxx", f"beside write {count}, the read got {found.raw if result > 0 else os.strerror(ctypes.get_errno())}")
