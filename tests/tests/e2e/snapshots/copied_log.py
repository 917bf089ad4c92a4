"""`cp` copies a file again and again, while a program on the same mount appends to it (protocol LY11)."""

import os
import random
import subprocess

from common import ONE, TWO, beside, stop

log, written = os.open(ONE / "log", os.O_WRONLY | os.O_CREAT | os.O_APPEND), bytearray(random.randbytes(2 << 20))
os.write(log, written)


def append():
    line = random.randbytes(100)
    written.extend(line)
    os.write(log, line)
    stop.wait(0.003)


def work():
    for _ in range(60):
        least = len(written) - 100
        subprocess.run(["cp", ONE / "log", ONE / "copy"], check=True)
        copy = (TWO / "copy").read_bytes()
        assert len(copy) >= least and copy == written[: len(copy)]


beside(work, append)
os.close(log)
assert (TWO / "log").read_bytes() == written
