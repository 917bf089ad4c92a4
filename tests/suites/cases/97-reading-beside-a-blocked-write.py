"""Storage nodes pause, and a write waits for them. A program that reads its bytes must wait too, and not get EINTR or SIGBUS (protocol F3)."""

import ctypes
import json
import os
import signal
import tempfile
import threading
from pathlib import Path

from case import MIB, PROGRAM, end, run, start_cluster, undo
from suite import until

# A mount buffers 64 MiB of one file.
BLOCKS, BUFFERED, BLOCK = 160, 128, MIB // 2
data = tempfile.mkdtemp()
# Only the data may wait for the storage nodes.
start_cluster(data, "--kv", "embedded")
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
# While a thread waits in a system call, this file has its arguments.
call, count = Path(f"/proc/self/task/{writer.native_id}/syscall"), BUFFERED
until("the blocked write", lambda: call.read_text().split()[3:5] == [hex(BLOCK), hex(count * BLOCK)])
os.posix_fadvise(file, count * BLOCK, BLOCK, os.POSIX_FADV_DONTNEED)
threading.Timer(4, send, [signal.SIGCONT]).start()
# Python would repeat the call after EINTR.
found, libc = ctypes.create_string_buffer(4), ctypes.CDLL(None, use_errno=True)
result = libc.pread(file, found, 4, ctypes.c_long(count * BLOCK + 8192))
writer.join()
end(len(written) == BLOCKS and found.raw == b"xxxx", f"beside write {count}, the read got {found.raw if result > 0 else os.strerror(ctypes.get_errno())}")
