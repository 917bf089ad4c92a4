"""Gives the result of each batch of `penstock.kv.Store` to the thread that has asked for it.

One thread of each store starts all batches and collects all results. Python runs signal handlers in the main thread
only, so `KeyboardInterrupt` cannot lose a result. Other threads reach this one through a `SimpleQueue` and plain locks,
which are written in C. An exception from a signal handler can leave a `Condition` or a `Future` locked forever.
"""

import errno
import logging
import math
import os
import queue
import select
import threading
import time
from collections.abc import Sequence
from typing import Any, Literal

from penstock import _core, _process
from penstock._mount import values
from penstock._mount.files import Files
from penstock.client import Client

Operation = Literal["get", "set", "exists", "delete"]
Batches = _core.Batches | values.Batches

# A store logs one warning in this many seconds at most, because a cluster that is down fails every batch.
WARNING_INTERVAL = 10.0
# A waiting thread lets Python handle signals this often. A signal does not always interrupt the wait for a lock.
SIGNAL_INTERVAL = 0.1

log = logging.getLogger("penstock.kv")


class Batch:
    """An operation on many keys that runs in the background. Its buffers must not be used until it has ended."""

    def __init__(self, operation: Operation, keys: list[str], buffers: Sequence[Any] = ()) -> None:
        self._operation = operation
        self._keys = keys
        self._buffers = list(buffers)
        self._process = os.getpid()
        self._began = time.monotonic()
        self._result: list[bool] | BaseException | None = None
        # The first thread that takes this decides: the dispatcher starts the batch, and the caller withdraws it.
        self._claim = threading.RLock()
        # Held until the batch has ended.
        self._running = threading.Lock()
        self._running.acquire()
        # How long the batch took, once it has ended.
        self.seconds = 0.0

    def has_ended(self) -> bool:
        """Whether `wait` would return at once."""
        return self._result is not None

    def wait(self, timeout: float = math.inf) -> list[bool]:
        """The result of each key. Raises the error if the arguments were wrong.

        Raises `TimeoutError` after `timeout` seconds. The batch goes on then, as it does after `KeyboardInterrupt`.
        """
        result = self._outcome(timeout)
        if isinstance(result, BaseException):
            raise result
        return result

    def _outcome(self, timeout: float = math.inf) -> list[bool] | BaseException:
        end = time.monotonic() + timeout
        while self._result is None:
            check_process(self._process)
            if (left := end - time.monotonic()) <= 0:
                raise TimeoutError(f"the batch has not ended after {timeout} seconds")
            if self._running.acquire(timeout=min(left, SIGNAL_INTERVAL)):
                self._running.release()
        return self._result

    def _submit(self, core: Batches) -> int:
        match self._operation:
            case "get":
                return core.submit_batch_get(self._keys, self._buffers)
            case "set":
                return core.submit_batch_set(self._keys, self._buffers)
            case "exists":
                return core.submit_batch_exists(self._keys)
            case "delete":
                return core.submit_batch_delete(self._keys)

    def _end(self, result: list[bool] | BaseException) -> None:
        # First, because the caller may want to unmap or resize the memory as soon as it has the result.
        self._buffers.clear()
        self.seconds = time.monotonic() - self._began
        self._result = result
        self._running.release()


class Dispatcher:
    """The thread of a store. It owns the client, and closes it at the end."""

    def __init__(self, client: Client, directory: bytes, overwrite: bool) -> None:
        self.name = os.fsdecode(directory)
        self._client = client
        # Each has its own queue, so that lookups and reads do not wait behind a backlog of writes.
        self._reads = open_batches(client, directory, overwrite)
        self._writes = open_batches(client, directory, overwrite)
        self._process = os.getpid()
        self._waiting: queue.SimpleQueue[Batch] = queue.SimpleQueue()
        self._is_closed = False
        # Only the thread uses these two.
        self._under_way: dict[tuple[Batches, int], Batch] = {}
        self._next_warning = 0.0
        # Held until the thread has closed the client.
        self._running = threading.Lock()
        self._running.acquire()
        self._thread = threading.Thread(target=self._work, name="penstock.kv", daemon=True)
        self._thread.start()
        _process.writers[id(self)] = self

    def start(self, batch: Batch) -> Batch:
        """Starts a batch without waiting for it."""
        check_process(self._process)
        if not self._is_closed:
            self._waiting.put(batch)
            self._wake()
        # If the store was closed meanwhile, the thread may have looked at the queue for the last time.
        if self._is_closed and batch._claim.acquire(blocking=False):
            raise ValueError(f"the store in {self.name} is closed")
        return batch

    def run(self, batch: Batch) -> list[bool]:
        """Starts a batch and waits for it, even if a signal handler raises an exception. A second one ends the wait."""
        try:
            return self.start(batch).wait()
        except BaseException:
            # The caller may use the buffers again after the exception, so the batch must have ended or never start.
            if not batch._claim.acquire(blocking=False):
                batch._outcome()
            raise

    def stop(self) -> None:
        """Refuses new batches, and lets the thread end after the last one. It never waits, so a finalizer can call it."""
        self._is_closed = True
        if self._process == os.getpid():
            self._wake()

    def close(self) -> None:
        """Waits for all batches and for the thread."""
        self.stop()
        # The garbage collector can call this in the thread itself.
        if self._process == os.getpid() and threading.current_thread() is not self._thread:
            # `join` alone is not enough: after it was interrupted, Python 3.11 takes the thread for ended.
            with self._running:
                pass
            self._thread.join()

    def _wake(self) -> None:
        os.eventfd_write(self._reads.event_fd(), 1)

    def _work(self) -> None:
        events = select.poll()
        for core in (self._reads, self._writes):
            events.register(core.event_fd(), select.POLLIN)
        try:
            is_closed = False
            while not is_closed or self._under_way:
                events.poll()
                # The order matters. `_collect` resets the eventfd, and all batches are in the queue before the end.
                self._collect()
                is_closed = self._is_closed
                self._submit()
        finally:
            self._finish()

    def _submit(self) -> None:
        while not self._waiting.empty():
            batch = self._waiting.get()
            if batch._claim.acquire(blocking=False):
                core = self._reads if batch._operation in ("get", "exists") else self._writes
                try:
                    self._under_way[core, batch._submit(core)] = batch
                except Exception as error:
                    batch._end(error)

    def _collect(self) -> None:
        for core in (self._reads, self._writes):
            for number, is_ok, error, results in core.drain_completions():
                if not is_ok:
                    self._log(self._under_way[core, number], results, error)
                self._under_way.pop((core, number))._end(results)

    def _log(self, batch: Batch, results: list[bool], error: str) -> None:
        level = logging.DEBUG
        is_miss = batch._operation == "get" and values.NOT_FOUND in error
        if not is_miss and time.monotonic() >= self._next_warning:
            level, self._next_warning = logging.WARNING, time.monotonic() + WARNING_INTERVAL
        message = "%s in %s gives False for %d of %d keys; the first error is: %s"
        log.log(level, message, batch._operation, self.name, results.count(False), len(results), error)

    def _finish(self) -> None:
        """Batches are left only if the thread has failed. They end with an error, so that no caller waits forever."""
        self._is_closed = True
        try:
            self._reads.close()
            self._writes.close()
            self._submit()
            for batch in self._under_way.values():
                batch._end(OSError(errno.EIO, f"the thread of the store in {self.name} has failed; open the store again"))
            self._client.close()
        finally:
            self._running.release()


def open_batches(client: Client, directory: bytes, overwrite: bool) -> Batches:
    if isinstance(client._core, Files):
        return values.Batches(client._core, directory, overwrite)
    return _core.Batches(client._core, directory, overwrite)


def check_process(process: int) -> None:
    if process != os.getpid():
        raise OSError(errno.EBADF, "the store was opened before this process was forked; open one in this process")
