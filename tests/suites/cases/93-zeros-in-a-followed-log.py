"""Several programs read a file that another machine appends to or rewrites. They get zeros that were never written (protocol L5)."""

import os
import threading

from case import FACTOR, V, W, end, put

CHANGES, READERS, found = 300 // FACTOR**2, 3, []


def read(path, follows, done):
    file, offset, copy = os.open(path, os.O_RDONLY), 0, os.memfd_create("copy")
    while not done.wait(0.0005):
        data = os.pread(file, 1 << 20, offset)
        os.lseek(copy, 0, os.SEEK_SET)
        # Newer kernels do not ask for the length before this.
        sent = os.pread(copy, os.sendfile(copy, file, offset, 1 << 20), 0)
        if 0 in data + sent:
            found.append(os.path.basename(path))
        offset += len(data) * follows


def failed(arguments):
    found.append(repr(arguments.exc_value))


threading.excepthook = failed
for name, place, mode, size in [("log", V, "ab", 100), ("own-log", W, "ab", 100), ("small", V, "wb", 100), ("large", V, "wb", 200_000)]:
    put(os.path.join(W, name), b"x" * size)
    done = threading.Event()
    readers = [threading.Thread(target=read, args=(os.path.join(place, name), mode == "ab", done)) for _ in range(READERS)]
    for reader in readers:
        reader.start()
    for _ in range(CHANGES):
        put(os.path.join(W, name), b"x" * size, mode)
    done.set()
    for reader in readers:
        reader.join()

# The mount gives the kernel the greater length by itself. Each read must find all that was synced before it.
writer = os.open(os.path.join(W, "steps"), os.O_WRONLY | os.O_CREAT)
reader = os.open(os.path.join(V, "steps"), os.O_RDONLY)
for size in [100, 100, 3896, 1, 4095, 5000, 1]:
    os.write(writer, b"x" * size)
    os.fsync(writer)
    if (data := os.read(reader, 1 << 20)) != b"x" * size:
        found.append(f"{len(data)} of {size} bytes, with {data.count(0)} zeros")
end(not found, f"{len(found)} wrong reads: {sorted(set(found))}" if found else "no reader got zeros")
