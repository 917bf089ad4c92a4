"""The holes of a disk image do not count, and a copy keeps them (juicedata/juicefs#5675, jacobsa/fuse#12)."""

import os
import subprocess

from case import W, end

size, data = 192 << 20, os.urandom(1 << 20)
path, copy = os.path.join(W, "image"), os.path.join(W, "copy")
with open(path, "wb") as file:
    file.truncate(size)
    file.seek(100 << 20)
    file.write(data)


def filled(path):
    total, at, file = 0, 0, os.open(path, os.O_RDONLY)
    while at < size:
        try:
            start = os.lseek(file, at, os.SEEK_DATA)
        except OSError:
            break
        at = os.lseek(file, start, os.SEEK_HOLE)
        total += at - start
    os.close(file)
    return total >> 20


subprocess.run(["cp", path, copy], check=True)
with open(copy, "rb") as file:
    file.seek(100 << 20)
    same = file.read(1 << 20) == data and os.stat(copy).st_size == size
used = os.stat(path).st_blocks >> 11
end(
    same and used < 8 and filled(copy) < 8,
    f"1 MiB of data in 192 MiB: du says {used} MiB; the copy made by cp has {filled(copy)} MiB of data",
)
