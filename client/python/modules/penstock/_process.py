"""What has to happen when a process forks, and when it ends."""

import os
import sys
import weakref
from multiprocessing import util
from typing import Protocol

from penstock import _core


class Writer(Protocol):
    """A file or a store for values that may have data in memory."""

    @property
    def name(self) -> object: ...

    def close(self) -> None: ...


# Files that are open for writing, and stores, by `id`. If a program ends without closing them, their data is written
# then.
writers: "weakref.WeakValueDictionary[int, Writer]" = weakref.WeakValueDictionary()
# What `close_writers_at_exit` has registered, and in which process.
_finalizer: "tuple[int, util.Finalize[None]] | None" = None


def began() -> None:
    """The compiled module calls this when it starts its threads, once in each process."""
    # Unlike functions of `atexit`, this also runs at the end of a process that `multiprocessing` has forked. The
    # negative priority makes it run after the finalizers of other modules, which may still write files.
    util.Finalize(None, end, exitpriority=-100)


def close_writers_at_exit() -> None:
    """A process that writes only through a mount starts no threads in the compiled module, so `began` is not called."""
    global _finalizer
    # The child of a fork has a copy that never runs.
    if _finalizer is None or _finalizer[0] != os.getpid() or not _finalizer[1].still_active():
        _finalizer = os.getpid(), util.Finalize(None, _close_writers, exitpriority=-100)


def end() -> None:
    """Writes the data of open files, and ends all connections of this process."""
    _close_writers()
    _core.end_connections()


def _close_writers() -> None:
    for file in list(writers.values()):
        try:
            file.close()
        except (OSError, ValueError) as error:
            print(f"penstock: data of {file.name!r} is lost: {error}", file=sys.stderr)


# The child has copies of the files of its parent, which writes them itself.
os.register_at_fork(
    before=_core.pause_threads,
    after_in_parent=_core.resume_threads,
    after_in_child=writers.clear,
)
