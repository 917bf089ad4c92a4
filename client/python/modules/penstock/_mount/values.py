"""The values of `penstock.kv` in a mount. They are the same files as those of the compiled module.

The threads are daemons and start with the store, because `concurrent.futures` refuses work at the end of a program,
when a store still has to write its values.
"""

import contextlib
import errno
import functools
import itertools
import os
import queue
import re
import threading
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from penstock import _process
from penstock._mount import content
from penstock._mount.files import THREADS, Files

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer, WriteableBuffer

# The permission bits before the umask.
DIRECTORY_MODE = 0o777
VALUE_MODE = 0o666
# The message of a batch contains this if its first failure is a key without a value.
NOT_FOUND = "(NotFound, "

# The number of a batch, whether all of it succeeded, an error message, and a result for each key.
Completion = tuple[int, bool, str, list[bool]]
# The operation on one key.
Work = Callable[[], bool]


@dataclass
class _Batch:
    number: int
    results: list[bool]
    left: int
    errors: dict[int, str] = field(default_factory=dict)


class _Workers:
    """Runs the keys of all batches. The threads refer only to this, so a store that is dropped can stop them."""

    def __init__(self) -> None:
        self.event = content.Descriptor(os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC))
        self.ended: queue.SimpleQueue[Completion] = queue.SimpleQueue()
        self.process = os.getpid()
        self._waiting: queue.SimpleQueue[tuple[_Batch, int, Work] | None] = queue.SimpleQueue()
        self._lock = threading.Lock()
        self._threads = [threading.Thread(target=self._work, name="penstock.kv", daemon=True) for _ in range(THREADS)]
        for thread in self._threads:
            thread.start()

    def start(self, number: int, work: Sequence[Work]) -> None:
        batch = _Batch(number, [False] * len(work), len(work))
        for index, one in enumerate(work):
            self._waiting.put((batch, index, one))
        if not work:
            self._end(batch)

    def stop(self) -> None:
        """Waits for all batches that were started."""
        if self.process == os.getpid():
            for _ in self._threads:
                self._waiting.put(None)
            # The garbage collector can call this in one of the threads.
            if threading.current_thread() not in self._threads:
                for thread in self._threads:
                    thread.join()

    def _work(self) -> None:
        while job := self._waiting.get():
            batch, index, work = job
            try:
                batch.results[index] = work()
            except FileNotFoundError as error:
                batch.errors[index] = f"{error} {NOT_FOUND}{errno.ENOENT})"
            except Exception as error:
                batch.errors[index] = str(error)
            # The caller may unmap or resize the buffer as soon as it has the result.
            del job, work
            with self._lock:
                batch.left -= 1
                if batch.left == 0:
                    self._end(batch)

    def _end(self, batch: _Batch) -> None:
        # A missing value must not hide a failure.
        first = min(batch.errors, key=lambda index: (NOT_FOUND in batch.errors[index], index), default=None)
        self.ended.put((batch.number, first is None, "" if first is None else batch.errors[first], batch.results))
        os.eventfd_write(self.event.number, 1)


class Batches:
    """A store for values, whose operations run in the background."""

    def __init__(self, files: Files, directory: bytes, overwrites: bool) -> None:
        files.makedirs(directory, DIRECTORY_MODE)
        self._values = _Values(files, directory, overwrites)
        self._numbers = itertools.count(1)
        self._workers = _Workers()
        self._stop = weakref.finalize(self, self._workers.stop)
        # Other handlers may still use the store at the end of the program. `_process` closes it after them.
        self._stop.atexit = False
        _process.close_writers_at_exit()

    def event_fd(self) -> int:
        return self._workers.event.number

    def submit_batch_get(self, keys: Sequence[str], buffers: "Sequence[WriteableBuffer]") -> int:
        pairs = zip(keys, content.targets(buffers), strict=True)
        return self._submit([functools.partial(self._values.get, key, view) for key, view in pairs])

    def submit_batch_set(self, keys: Sequence[str], buffers: "Sequence[ReadableBuffer]") -> int:
        pairs = zip(keys, map(content.readable, buffers), strict=True)
        return self._submit([functools.partial(self._values.set, key, view) for key, view in pairs])

    def submit_batch_exists(self, keys: Sequence[str]) -> int:
        return self._submit([functools.partial(self._values.exists, key) for key in keys])

    def submit_batch_delete(self, keys: Sequence[str]) -> int:
        return self._submit([functools.partial(self._values.delete, key) for key in keys])

    def drain_completions(self) -> list[Completion]:
        self._check_usable()
        # First, so that a batch that ends from now on makes it readable again.
        with contextlib.suppress(BlockingIOError):
            os.eventfd_read(self.event_fd())
        ended = []
        with contextlib.suppress(queue.Empty):
            while True:
                ended.append(self._workers.ended.get_nowait())
        return ended

    def close(self) -> None:
        self._stop.detach()
        self._workers.stop()

    def _submit(self, work: Sequence[Work]) -> int:
        self._check_usable()
        number = next(self._numbers)
        self._workers.start(number, work)
        return number

    def _check_usable(self) -> None:
        if not self._stop.alive:
            raise ValueError("the store is closed")
        if self._workers.process != os.getpid():
            raise OSError(errno.EBADF, "the store was opened before this process was forked")


@dataclass
class _Values:
    """The operations on one key. Those with a buffer release it."""

    files: Files
    directory: bytes
    overwrites: bool

    def get(self, key: str, into: memoryview) -> bool:
        with into, contextlib.closing(self.files.open(self._path(key), os.O_RDONLY, 0)) as file:
            if file.opened_length != len(into):
                raise ValueError(f"the value has {file.opened_length} bytes, and the buffer {len(into)}")
            if (read := file.read_into(0, into)) != len(into):
                raise OSError(errno.EIO, f"only {read} of {len(into)} bytes are left of the value")
        return True

    def set(self, key: str, value: memoryview) -> bool:
        with value:
            if self.overwrites or not self.exists(key):
                publish = functools.partial(self.files.publish, self._path(key), value, VALUE_MODE)
                try:
                    publish(replaces=self.overwrites)
                except FileNotFoundError:
                    # A cache removes a directory together with its last value (protocol TR15).
                    self.files.makedirs(self.directory, DIRECTORY_MODE)
                    publish(replaces=self.overwrites)
        return True

    def exists(self, key: str) -> bool:
        """Opens the value, because a cache counts that as a use, and an engine reads it a moment later."""
        try:
            self.files.open(self._path(key), os.O_RDONLY, 0).close()
        except FileNotFoundError:
            return False
        return True

    def delete(self, key: str) -> bool:
        try:
            self.files.unlink(self._path(key))
        except FileNotFoundError:
            return False
        return True

    def _path(self, key: str) -> bytes:
        """The name must be the one that `file_name` in batches.rs gives."""
        name = re.sub(rb"[/%\0]|^\.", lambda found: b"%%%02X" % ord(found[0]), key.encode())
        return self.directory + b"/" + name
