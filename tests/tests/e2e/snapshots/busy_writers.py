"""Snapshots are taken while logs grow, and while temporary files and directories come and go (protocol SN3)."""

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


def take():
    for number in range(5):
        for other in others:
            other()
        penstock("snapshot", "create", ONE, number)


penstock("snapshot", "create", ONE, "empty")
others = [it for top in (ONE, TWO) for it in (partial(file, top), partial(directory, top), *(log(top, it % 2) for it in range(6)))]
beside(take, *others)
