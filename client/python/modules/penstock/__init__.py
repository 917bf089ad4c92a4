"""Reads and writes the files of a Penstock cluster, directly or through a mount of this host.

`Client` is the interface for programs. `penstock.filesystem` makes `penstock://` known to fsspec, and `penstock.kv`
stores values under keys. Errors are `OSError` and the classes below it.
"""

from penstock._core import __version__
from penstock.client import Client, Entry

__all__ = ["Client", "Entry", "__version__"]
