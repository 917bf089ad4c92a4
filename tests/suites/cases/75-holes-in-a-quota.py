"""An LMDB is one file of 1 TiB that is nearly all holes. It must fit into a small quota."""

import os
import shutil
import time

from case import MIB, end, quota
from suite import FACTOR, run

team, _ = quota(256)
saw = []


def long_at_once(file):
    os.ftruncate(file, 1 << 40)
    os.pwrite(file, b"x" * MIB, 0)


def written_far_behind(file):
    os.pwrite(file, b"x" * MIB, 1 << 30)


def punched(file):
    os.pwrite(file, b"x" * 150 * MIB, 0)
    run("fallocate", "--punch-hole", "-o", "0", "-l", str(149 * MIB), os.path.join(team, "data"))


for make in [long_at_once, written_far_behind, punched]:
    file = os.open(os.path.join(team, "data"), os.O_RDWR | os.O_CREAT)
    try:
        make(file)
        os.fsync(file)
    except OSError as error:
        saw.append(f"{make.__name__}: {error.strerror}")
    os.close(file)
    time.sleep(FACTOR)
    if (used := shutil.disk_usage(team).used) > 16 * MIB:
        saw.append(f"{make.__name__}: counts with {used // MIB} MiB")
    os.unlink(os.path.join(team, "data"))
    time.sleep(0.5 * FACTOR)
end(not saw, "1 MiB of data in a quota of 256 MiB; " + ("; ".join(saw).replace("_", " ") or "holes do not count"))
