"""Values under keys, for the key-value caches of inference engines.

`BatchClient` has the methods that LMCache expects from a native connector. This is the configuration of its L2 adapter:

    {"type": "native_plugin", "module_path": "penstock.kv", "class_name": "BatchClient",
     "adapter_params": {"directory": "/kv", "cluster": "/etc/penstock/cluster.toml"}}
"""

import os
from collections.abc import Sequence
from typing import TYPE_CHECKING

from penstock import _core, _process
from penstock.client import Client

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer, StrOrBytesPath, WriteableBuffer

# The number of a batch, whether all of it succeeded, an error message, and a result for each key.
Completion = tuple[int, bool, str, list[bool]]


class BatchClient:
    """Stores each value as a file in a directory. All clients that use the same directory share the values.

    The methods `submit_...` start a batch and return its number at once. When a batch has ended, the descriptor
    `event_fd` becomes readable, and `drain_completions` returns its result. The buffers of a batch must not be used
    until then.

    A value appears under its key when all of it is stored, so a reader never gets a part of it. The client belongs to
    the process that has made it.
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
        """Uses a directory of a cluster, which is created if it does not exist. The cluster is selected as in `Client`.

        If the value of a key never changes, `overwrite=False` saves the work of storing it again.
        """
        self._client = Client(cluster, managers=managers, key=key)
        self._core = _core.Batches(self._client._core, os.fsencode(directory), overwrite)
        self.name = directory
        _process.writers[id(self)] = self

    def event_fd(self) -> int:
        """The descriptor that becomes readable when a batch has ended. Wait for it with `select` or an event loop."""
        return self._core.event_fd()

    def submit_batch_get(self, keys: list[str], memoryviews: "list[WriteableBuffer]") -> int:
        """Reads values into buffers. Each value must be exactly as long as its buffer."""
        return self._core.submit_batch_get(keys, memoryviews)

    def submit_batch_set(self, keys: list[str], memoryviews: "list[ReadableBuffer]") -> int:
        """Stores the contents of buffers."""
        return self._core.submit_batch_set(keys, memoryviews)

    def submit_batch_exists(self, keys: list[str]) -> int:
        """Finds out which keys have values."""
        return self._core.submit_batch_exists(keys)

    def submit_batch_delete(self, keys: list[str]) -> int:
        """Removes values. The result of a key is whether it had one."""
        return self._core.submit_batch_delete(keys)

    def drain_completions(self) -> list[Completion]:
        """The results of all batches that have ended since the last call."""
        return self._core.drain_completions()

    def close(self) -> None:
        """Waits for all batches that are under way, and ends the connection. Does nothing the second time."""
        self._core.close()
        self._client.close()
