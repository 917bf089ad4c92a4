"""Light loads of all kinds on one mount, which compare what they read.

usage: load.py MOUNT LIBRARY

Prints a line when all run, and ends with its input. Then it prints the longest pause of each load and the errors, as JSON.
"""

import ctypes
import json
import mmap
import os
import struct
import subprocess
import sys
import threading
import time
from itertools import count
from pathlib import Path

from suite import PROGRAM, PYTHON, put
from world import CHAINS

LIBRARY = Path(PROGRAM).parent / "examples/libpenstock.so"
CHUNK, PIECE = 1 << 20, 128 << 10


def content(number, length=PIECE):
    return struct.pack("Q", number + 1) * (length // 8)


def open_direct(path):
    return os.open(path, os.O_RDWR | os.O_CREAT | os.O_DIRECT)


def direct(own):
    file, memory = open_direct(own / "direct"), mmap.mmap(-1, PIECE)
    for number in count():
        memory[:] = content(number)
        assert os.pwrite(file, memory, number % CHAINS * CHUNK) == PIECE
        earlier = max(0, number - CHAINS // 2)
        os.preadv(file, [memory], earlier % CHAINS * CHUNK)
        yield memory[:] == content(earlier)


def files(own):
    for number in count():
        put(own / "new", content(number, 8192))
        (own / "new").rename(own / str(number))
        yield (own / str(number // 2)).read_bytes() == content(number // 2, 8192)


def appends(own):
    file = os.open(own / "log", os.O_RDWR | os.O_CREAT | os.O_APPEND)
    for number in count():
        os.write(file, content(number, 8))
        os.fsync(file)
        yield os.pread(file, 16, 8 * number) == content(number, 8)


def truncates(own):
    for number in count():
        put(own / "cut", b"x", CHAINS * CHUNK)
        os.truncate(own / "cut", number)
        yield (own / "cut").stat().st_size == number


def coded(own):
    file, memory = os.open(own.parent / "coded/file", os.O_RDONLY | os.O_DIRECT), mmap.mmap(-1, PIECE)
    for number in count():
        os.preadv(file, [memory], number % CHAINS * CHUNK)
        yield memory[:] == content(number % CHAINS)


def rings(own):
    library, size, mount = ctypes.CDLL(sys.argv[2]), ctypes.c_size_t, bytes(own.parent)
    file = os.open(own / "rings", os.O_RDWR | os.O_CREAT)
    memory, result, *queues = ((ctypes.c_int64 * 128)() for _ in range(4))
    assert library.hf3fs_reg_fd(file, size(0)) <= 0
    assert library.hf3fs_iovcreate(memory, mount, size(PIECE), size(0), -1) == 0
    for reads, queue in enumerate(queues):
        assert library.hf3fs_iorcreate(queue, mount, 1, reads, 0, -1) == 0

    def transfer(reads, number):
        library.hf3fs_prep_io(queues[reads], memory, reads, size(memory[0]), file, size(number % CHAINS * CHUNK), size(PIECE), None)
        library.hf3fs_submit_ios(queues[reads])
        assert library.hf3fs_wait_for_ios(queues[reads], result, 1, 1, None) == 1 and result[1] == PIECE, result[1]

    for number in count():
        ctypes.memmove(memory[0], content(number), PIECE)
        transfer(False, number)
        earlier = max(0, number - CHAINS // 2)
        transfer(True, earlier)
        yield ctypes.string_at(memory[0], PIECE) == content(earlier)


def start_loads(world):
    coded = world.mounts[0].dir / "coded"
    coded.mkdir()
    put(coded / "file", b"".join(content(number, CHUNK) for number in range(CHAINS)))
    world.code(coded)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    loads = {it: subprocess.Popen([*it.enter, PYTHON, __file__, it.dir, LIBRARY], **pipes) for it in world.mounts}
    assert all(load.stdout.readline() for load in loads.values()), "a load did not start"
    return loads


def main():
    own = Path(sys.argv[1], Path(sys.argv[1]).name)
    own.mkdir()
    pauses, errors, ending = {}, [], threading.Event()

    def repeat(name, steps):
        while not ending.wait(0.2):
            began = time.monotonic()
            try:
                assert next(steps), "wrong bytes"
            except (OSError, AssertionError) as error:
                return errors.append(f"{name}: {error}")
            finally:
                pauses[name] = max(pauses.get(name, 0), round(time.monotonic() - began, 1))

    loads = {load.__name__: load(own) for load in (direct, files, appends, truncates, coded, rings)}
    assert all(map(next, loads.values()))
    threads = [threading.Thread(target=repeat, args=it) for it in loads.items()]
    for thread in threads:
        thread.start()
    print(flush=True)
    sys.stdin.read()
    ending.set()
    for thread in threads:
        thread.join()
    print(json.dumps([pauses, errors]))


if __name__ == "__main__":
    main()
