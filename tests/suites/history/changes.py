"""usage: changes.py DIRECTORY SEED. Makes random system calls of the kinds that fsstress has, many of which fail."""

import contextlib
import os
import random
import shutil
import sys
from pathlib import Path


def path_in(directory):
    path = directory / random.choice(["a", "b", "c", "d", "-e\nf", os.fsdecode(b"\xff")])
    return path_in(path) if path.is_dir() and not path.is_symlink() and random.random() < 0.8 else path


def write(path):
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK), "wb") as file:
        file.seek(random.choice([0, 100, 1 << 20]))
        file.write(random.randbytes(100))
    # Neither the time nor the length shows an overwrite.
    os.utime(path, (1, 1))


random.seed(sys.argv[2])
for _ in range(60):
    one, other = path_in(Path(sys.argv[1])), path_in(Path(sys.argv[1]))
    number = random.randrange(4)
    calls = [
        *[lambda: write(one), lambda: os.mkdir(one), lambda: os.rename(one, other)] * 3,
        *[lambda: one.is_file() and os.link(one, other), lambda: os.unlink(one)] * 2,
        lambda: os.truncate(one, 1000 * number),
        lambda: one.is_dir() and shutil.rmtree(one),
        lambda: os.symlink(f"missing-{number}", one),
        lambda: os.mkfifo(one),
        lambda: os.chmod(one, 0o750 + number),
        lambda: os.lchown(one, number, number),
        lambda: os.setxattr(one, f"user.{number}", random.randbytes(5)),
        lambda: os.removexattr(one, f"user.{number}"),
    ]
    with contextlib.suppress(OSError):
        random.choice(calls)()
