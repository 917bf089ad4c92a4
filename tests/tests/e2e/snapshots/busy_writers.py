"""Snapshots are taken while logs grow, a frozen file is opened, and temporary files and directories come and go (protocol SN3)."""

import os
import tempfile
from functools import partial

from common import ONE, TWO, beside, penstock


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


(ONE / "frozen").write_text("line")
penstock("snapshot", "create", ONE, "first")
others = [partial(work, top) for top in (ONE, TWO) for work in (file, directory, reopen)]
others += [log(top, it % 2) for top in (ONE, TWO) for it in range(6)]
beside(take, *others)
