"""Values under keys, for the key-value caches of inference engines.

`Store` is the interface for programs. `BatchClient` has the methods that LMCache expects from a native connector. Both
find the values that the other has stored. docs/use/serving.md shows how to start vLLM, SGLang and LMCache.
"""

import hashlib
import os
import weakref
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from penstock import _process
from penstock._batches import Batch, Dispatcher, open_batches
from penstock._mount.values import Completion
from penstock.client import Client

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer, StrOrBytesPath, WriteableBuffer
    from typing_extensions import Self

__all__ = ["Batch", "BatchClient", "Completion", "Store"]

# The bytes of a file name.
NAME_LENGTH_MAX = 255
# The start of a key that stands for a longer one.
HASHED = "#sha256:"
# `prefix` asks for this many keys at first, and for four times as many in each further round, up to the second number.
PREFIX_ROUND_MIN = 16
PREFIX_ROUND_MAX = 1024


class Store:
    """Stores each value as a file in a directory. All stores that use the same directory share the values.

    A value appears under its key when all of it is stored, so a reader never gets a part of it. A key is any string.

    Each operation returns a list with one `bool` for each key. A failure of the cluster gives `False`, like a value that
    is missing, and no exception. The logger `penstock.kv` has the reason: a warning every ten seconds at most, and
    the rest, with reads of missing values, at the level `DEBUG`. If servers are dead, an operation takes about a minute
    for each 256 keys, or as long as the mount waits if the store uses one.

    Threads can share a store. It belongs to the process that has made it, and raises `OSError` in the child of a fork.

    `KeyboardInterrupt` is raised when the operation no longer uses its buffers. A second one is raised at once. The
    buffers then stay allocated, but must not be used before `close` has returned.
    """

    def __init__(
        self,
        directory: "StrOrBytesPath",
        cluster: str | os.PathLike[str] | None = None,
        *,
        managers: Sequence[str] | None = None,
        key: str = "",
        overwrite: bool = True,
        max_bytes: int | None = None,
        max_age: float | None = None,
    ) -> None:
        """Uses a directory of a cluster, which is created if it does not exist. The cluster is selected as in `Client`.

        If the value of a key never changes, `overwrite=False` saves the work of storing it again.

        **With `max_bytes` or `max_age` (seconds), the cluster removes files from the directory**: see `Client.set_cache`.
        """
        client = Client(cluster, managers=managers, key=key)
        if max_bytes is not None or max_age is not None:
            client.set_cache(directory, max_bytes=max_bytes, max_age=max_age)
        self._dispatcher = Dispatcher(client, os.fsencode(directory), overwrite)
        # At the end of the program, other handlers may still use the store. `_process.end` closes it after them.
        weakref.finalize(self, self._dispatcher.stop).atexit = False

    def __enter__(self) -> "Self":
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def get(self, keys: Sequence[str], buffers: "Sequence[WriteableBuffer]") -> list[bool]:
        """Reads values into buffers. Each value must be exactly as long as its buffer.

        The content of a buffer whose result is `False` is undefined.
        """
        return self._dispatcher.run(Batch("get", _shorten(keys), buffers))

    def set(self, keys: Sequence[str], buffers: "Sequence[ReadableBuffer]") -> list[bool]:
        """Stores the contents of buffers."""
        return self._dispatcher.run(Batch("set", _shorten(keys), buffers))

    def exists(self, keys: Sequence[str]) -> list[bool]:
        """Finds out which keys have values."""
        return self._dispatcher.run(Batch("exists", _shorten(keys)))

    def delete(self, keys: Sequence[str]) -> list[bool]:
        """Removes values. The result of a key is whether its value was removed."""
        return self._dispatcher.run(Batch("delete", _shorten(keys)))

    def prefix(self, keys: Sequence[str]) -> int:
        """How many keys have values, from the first to the first gap. Keys far behind the gap are not asked for."""
        start, count = 0, PREFIX_ROUND_MIN
        while start < len(keys):
            found = self.exists(keys[start : start + count])
            if False in found:
                return start + found.index(False)
            start, count = start + count, min(4 * count, PREFIX_ROUND_MAX)
        return len(keys)

    def start_get(self, keys: Sequence[str], buffers: "Sequence[WriteableBuffer]") -> Batch:
        """Like `get`, but returns at once. Batches run in any order."""
        return self._dispatcher.start(Batch("get", _shorten(keys), buffers))

    def start_set(self, keys: Sequence[str], buffers: "Sequence[ReadableBuffer]") -> Batch:
        """Like `set`, but returns at once."""
        return self._dispatcher.start(Batch("set", _shorten(keys), buffers))

    def start_exists(self, keys: Sequence[str]) -> Batch:
        """Like `exists`, but returns at once."""
        return self._dispatcher.start(Batch("exists", _shorten(keys)))

    def start_delete(self, keys: Sequence[str]) -> Batch:
        """Like `delete`, but returns at once."""
        return self._dispatcher.start(Batch("delete", _shorten(keys)))

    def close(self) -> None:
        """Waits for all batches that were started, and ends the connection. Later operations raise `ValueError`."""
        self._dispatcher.close()


class BatchClient:
    """The values of a `Store`, for a program that collects the results of all batches in one place.

    The methods `submit_...` start a batch and return its number at once. When a batch has ended, the descriptor
    `event_fd` becomes readable, and `drain_completions` returns its result. The buffers of a batch must not be used
    until then.

    The client belongs to the process that has made it.
    """

    def __init__(
        self,
        directory: "StrOrBytesPath",
        cluster: str | os.PathLike[str] | None = None,
        *,
        managers: Sequence[str] | None = None,
        key: str = "",
        overwrite: bool = True,
    ) -> None:
        """The arguments are those of `Store`."""
        self._client = Client(cluster, managers=managers, key=key)
        self._core = open_batches(self._client, os.fsencode(directory), overwrite)
        self.name = directory
        _process.writers[id(self)] = self

    def event_fd(self) -> int:
        """The descriptor that becomes readable when a batch has ended. Wait for it with `select` or an event loop."""
        return self._core.event_fd()

    def submit_batch_get(self, keys: list[str], memoryviews: "list[WriteableBuffer]") -> int:
        """Reads values into buffers. Each value must be exactly as long as its buffer."""
        return self._core.submit_batch_get(_shorten(keys), memoryviews)

    def submit_batch_set(self, keys: list[str], memoryviews: "list[ReadableBuffer]") -> int:
        """Stores the contents of buffers."""
        return self._core.submit_batch_set(_shorten(keys), memoryviews)

    def submit_batch_exists(self, keys: list[str]) -> int:
        """Finds out which keys have values."""
        return self._core.submit_batch_exists(_shorten(keys))

    def submit_batch_delete(self, keys: list[str]) -> int:
        """Removes values. The result of a key is whether it had one."""
        return self._core.submit_batch_delete(_shorten(keys))

    def drain_completions(self) -> list[Completion]:
        """The results of all batches that have ended since the last call."""
        return self._core.drain_completions()

    def close(self) -> None:
        """Waits for all batches that are under way, and ends the connection. Does nothing the second time."""
        self._core.close()
        self._client.close()


def _shorten(keys: Iterable[str]) -> list[str]:
    """Replaces each key that cannot be the name of a file by its hash. Different keys stay different."""
    if isinstance(keys, str):
        raise TypeError("the keys must be a list of strings, not one string")
    return [key if _is_name(key) else HASHED + _hash(key) for key in keys]


def _hash(key: str) -> str:
    return hashlib.sha256(key.encode(errors="surrogatepass")).hexdigest()


def _is_name(key: str) -> bool:
    if not isinstance(key, str):
        raise TypeError(f"a key must be a string, not {type(key).__name__}")
    try:
        length = len(key.encode())
    except UnicodeEncodeError:
        return False
    # In the name of the file, each of these characters takes three bytes.
    escaped = key.count("/") + key.count("%") + key.count("\0") + key.startswith(".")
    return 0 < length + 2 * escaped <= NAME_LENGTH_MAX and not key.startswith(HASHED)
