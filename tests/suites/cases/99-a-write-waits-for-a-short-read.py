"""After a truncate by another machine, a write waits for a page that is being read. Readers get zeros in place of its bytes (protocol L5).

A read must not fail if the thread of the last write is blocked for another reason, or if it is for a page fault, which would end
this program with SIGBUS.
"""

import ctypes
import mmap
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from case import FACTOR, V, W, end
from suite import until

SECONDS, ORDERED, SHORT = 10, 10, 100
writer, libc = ThreadPoolExecutor(1), ctypes.CDLL(None)
status = Path(f"/proc/{writer.submit(threading.get_native_id).result()}/status")


def gather(file, data):
    os.lseek(file, 0, os.SEEK_SET)
    os.writev(file, [data[:SHORT], data[SHORT:]])


def in_new_thread(file, data):
    with ThreadPoolExecutor(1) as other:
        other.submit(os.pwrite, file, data, 0).result()


WRITES = {
    "pwrite": lambda file, data: os.pwrite(file, data, 0),
    "writev": gather,
    "pwritev": lambda file, data: os.pwritev(file, [data[:SHORT], data[SHORT:]], 0),
    "threads": in_new_thread,
}


def count_zeros(name):
    file, deadline = os.open(os.path.join(W, name), os.O_RDWR | os.O_CREAT), time.monotonic() + SECONDS * FACTOR
    zeros, lengths = 0, []

    def write():
        for length in range(2 * SHORT, 4096):
            if time.monotonic() < deadline:
                WRITES[name](file, b"a" * length)
                # Then the truncate meets a read that has begun with this length.
                until("reads of the whole file", lambda: lengths[-3:] == [length] * 3)
                os.truncate(os.path.join(V, name), SHORT)

    writing = ThreadPoolExecutor(1).submit(write)
    while not writing.done():
        data = os.pread(file, 4096, 0)
        zeros += 0 in data
        lengths.append(len(data))
    writing.result()
    os.close(file)
    return zeros


def is_disturbed(name):
    file = os.open(os.path.join(W, name), os.O_RDWR | os.O_CREAT)
    writer.submit(os.pwrite, file, b"a" * 3000, 0).result()
    # Otherwise the buffered bytes would be stored after the truncate (protocol CL13).
    os.fsync(file)
    os.truncate(os.path.join(V, name), SHORT)
    # A thread is blocked until the child of its vfork starts a program. This child first waits for a fifo.
    os.mkfifo(fifo := os.path.join(W, f"{name}.fifo"))
    actions, child = ctypes.create_string_buffer(256), ctypes.c_int()
    libc.posix_spawn_file_actions_init(actions)
    libc.posix_spawn_file_actions_addopen(actions, 0, fifo.encode(), os.O_RDONLY, 0)
    words = (ctypes.c_char_p * 2)(b"true")
    spawn = writer.submit(libc.posix_spawnp, ctypes.byref(child), b"true", actions, None, words, None)
    until("the blocked writer", lambda: "\nState:\tD" in status.read_text())
    # Python would repeat the call after EINTR.
    found = libc.pread(file, ctypes.create_string_buffer(4096), ctypes.c_size_t(4096), ctypes.c_long(0))
    os.close(os.open(fifo, os.O_WRONLY))
    spawn.result()
    os.waitpid(child.value, 0)
    os.close(file)
    return found != SHORT


def read_mapping(name):
    file = os.open(os.path.join(W, name), os.O_RDWR | os.O_CREAT)
    os.pwrite(file, b"a" * 3000, 0)
    with mmap.mmap(file, 3000) as mapping, ThreadPoolExecutor(1) as other:
        os.truncate(os.path.join(V, name), SHORT)
        other.submit(os.pwrite, file, b"b" * 3500, SHORT // 2)
        # Unlike an index, this call lets the other thread run during the page fault.
        first = ctypes.create_string_buffer(1)
        libc.memcpy(first, ctypes.byref(ctypes.c_char.from_buffer(mapping)), ctypes.c_size_t(1))
    os.close(file)
    return first.raw


assert all(read_mapping(f"mapped-{number}") == b"a" for number in range(ORDERED))
zeros = dict(zip(WRITES, ThreadPoolExecutor(len(WRITES)).map(count_zeros, WRITES)))
failures = sum(is_disturbed(str(number)) for number in range(ORDERED))
end(not any(zeros.values()) and not failures, f"reads beside a write that got zeros: {zeros}; {failures} of {ORDERED} reads after a write failed")
