"""Snapshots are taken while logs grow, a frozen file is opened, and temporary files and directories come and go (protocol SN3)."""

import os
import tempfile
from functools import partial

from common import ONE, TWO, beside, penstock, stop


def log(top, is_removed):
    file, path = tempfile.mkstemp(dir=top)
    if is_removed:
        os.unlink(path)
    return lambda: os.write(file, b"line\n") and os.fsync(file)


def directory(top):
    os.rmdir(tempfile.mkdtemp(dir=top))


def file(top):
    number, path = tempfile.mkstemp(dir=top)
    os.write(number, b"line\n")
    os.unlink(path)
    os.close(number)


def reopen(top):
    os.close(os.open(top / "frozen", os.O_RDWR))


def take():
    for number in range(5):
        for other in others:
            other()
        penstock("snapshot", "create", ONE, number)


def take_first():
    for _ in range(100):
        reopen(ONE / "../new")
    penstock("snapshot", "create", ONE / "../new", "first")


(ONE / "frozen").write_text("line")
penstock("snapshot", "create", ONE, "first")
others = [partial(work, top) for top in (ONE, TWO) for work in (file, directory, reopen)]
others += [log(top, it % 2) for top in (ONE, TWO) for it in range(6)]
beside(take, *others)

# The first snapshot has to add the file to its first fileset (protocol VO3).
stop.clear()
(ONE / "../new").mkdir()
(ONE / "../new/frozen").write_text("line")
beside(take_first, *(partial(reopen, top / "../new") for top in (ONE, TWO)))
