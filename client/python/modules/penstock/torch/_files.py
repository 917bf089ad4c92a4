"""The two ways to reach the files of a checkpoint: a client of the cluster, and the system calls of this host.

Both classes have the methods that DCP calls, and the same further ones for the writer and the reader.
"""

import functools
import io
import os
import shutil
import stat
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import IO, TypeVar, cast

from torch.distributed.checkpoint.filesystem import FileSystem

from penstock import _cluster
from penstock._mount import system
from penstock.client import WRITE_BUFFER, Client, RawFile, connect

StrPath = str | os.PathLike[str]
Key = TypeVar("Key")

# A file, an offset, and the memory for the bytes from there on.
Range = tuple[Path, int, memoryview]

SCHEME = "penstock://"

# How many ranges are read through a mount at the same time.
READ_THREADS = 4


class HostFiles(FileSystem):  # type: ignore[misc]
    """Files of this host."""

    def init_path(self, path: StrPath) -> Path:
        # An asynchronous save may outlast a change of the working directory.
        return Path(path).absolute()

    def checkpoint_id(self, path: Path) -> str:
        return str(path)

    def create_directory(self, path: Path, mode: int) -> None:
        os.mkdir(path, mode)

    def names(self, path: Path) -> list[str]:
        return os.listdir(path)

    def entries(self, path: Path) -> dict[str, bool]:
        """The names in a directory, and whether each is a regular file."""
        with os.scandir(path) as entries:
            return {entry.name: entry.is_file(follow_symlinks=False) for entry in entries}

    def stat(self, path: Path, follow_symlinks: bool = False) -> os.stat_result:
        return os.stat(path, follow_symlinks=follow_symlinks)

    def exchange(self, one: Path, other: Path) -> None:
        system.exchange(bytes(one), bytes(other))

    def remove_tree(self, path: Path) -> None:
        shutil.rmtree(path)

    def sync_directory(self, path: Path) -> None:
        system.sync_directory(bytes(path))

    def refresh(self) -> None:
        """A mount always shows what other hosts have changed (protocol F2)."""

    def read_into(self, ranges: Sequence[Range]) -> list[int]:
        with ThreadPoolExecutor(READ_THREADS) as threads:
            return list(threads.map(_read_into, ranges))


class ClusterFiles(FileSystem):  # type: ignore[misc]
    """Files of a cluster."""

    def __init__(self, cluster: StrPath | None) -> None:
        self.client = _shared_client(_cluster.select(cluster))
        self.refresh()

    def __getstate__(self) -> _cluster.Route:
        return self.client._route

    def __setstate__(self, state: _cluster.Route) -> None:
        self.client = _shared_client(state)
        self.refresh()

    def init_path(self, path: StrPath) -> Path:
        return Path("/", os.fspath(path).removeprefix(SCHEME).lstrip("/"))

    def checkpoint_id(self, path: Path) -> str:
        return f"{SCHEME}{path}"

    def create_stream(self, path: Path, mode: str) -> IO[bytes]:
        if mode == "rb":
            return self.client.open(path, mode)
        return _SyncedFile(cast(RawFile, self.client.open(path, mode, buffering=0)), WRITE_BUFFER)

    def mkdir(self, path: Path) -> None:
        self.client.makedirs(path, exist_ok=True)

    def create_directory(self, path: Path, mode: int) -> None:
        self.client.mkdir(path, mode)

    def exists(self, path: Path) -> bool:
        return self.client.exists(path)

    def names(self, path: Path) -> list[str]:
        return self.client.listdir(path)

    def entries(self, path: Path) -> dict[str, bool]:
        """The names in a directory, and whether each is a regular file."""
        return {entry.name: stat.S_ISREG(entry.stat.st_mode) for entry in self.client.scandir(path)}

    def stat(self, path: Path, follow_symlinks: bool = False) -> os.stat_result:
        return self.client.stat(path, follow_symlinks=follow_symlinks)

    def rename(self, path: Path, new_path: Path) -> None:
        self.client.rename(path, new_path)

    def exchange(self, one: Path, other: Path) -> None:
        self.client._core.exchange(bytes(one), bytes(other))

    def rm_file(self, path: Path) -> None:
        self.client.remove(path)

    def remove_tree(self, path: Path) -> None:
        self.client.remove_tree(path)

    def sync_directory(self, path: Path) -> None:
        self.client.sync_directory(path)

    def refresh(self) -> None:
        """Without this, the path of a replaced checkpoint could lead to the old one for another second."""
        self.client._core.forget_directories()

    def read_into(self, ranges: Sequence[Range]) -> list[int]:
        return self.client.read_ranges_into(ranges)


Files = HostFiles | ClusterFiles


@functools.cache
def _shared_client(route: _cluster.Route) -> Client:
    """One client for all checkpoints, because a new one spends more time on its first buffers than on their data."""
    return connect(route)


def version(files: Files, path: Path) -> tuple[int, int] | None:
    """What tells the file that has the path now from all others."""
    files.refresh()
    try:
        found = files.stat(path, follow_symlinks=True)
    except FileNotFoundError:
        return None
    return found.st_ino, found.st_size


def read_exactly(files: Files, ranges: Sequence[Range]) -> None:
    for (file, offset, memory), read in zip(ranges, files.read_into(ranges), strict=True):
        if read != len(memory):
            raise EOFError(f"the checkpoint is damaged: {file} ends before byte {offset + len(memory)}")


def read_bytes(files: Files, ranges: dict[Key, tuple[Path, int, int]]) -> dict[Key, bytes]:
    """Reads ranges, each given by its file, offset and length."""
    wanted = [(file, offset, memoryview(bytearray(length))) for file, offset, length in ranges.values()]
    read_exactly(files, wanted)
    return {key: bytes(memory) for key, (_, _, memory) in zip(ranges, wanted)}


def select(path: StrPath, cluster: StrPath | None) -> Files:
    """The files that a path belongs to."""
    text = os.fspath(path)
    # `pathlib` drops one of the two slashes.
    if cluster is None and text.startswith(SCHEME[:-1]) and not text.startswith(SCHEME):
        raise ValueError(f"{text} is no URL; give a string that starts with {SCHEME}")
    if "://" in text and not text.startswith(SCHEME):
        raise ValueError(f"{text} is neither a path nor a URL that starts with {SCHEME}")
    return ClusterFiles(cluster) if cluster is not None or text.startswith(SCHEME) else HostFiles()


class _SyncedFile(io.BufferedWriter):
    """A file that is durable when it is closed. DCP can sync only files that have a descriptor."""

    def close(self) -> None:
        if not self.closed:
            try:
                self.flush()
                cast(RawFile, self.raw).sync()
            finally:
                super().close()


def _read_into(wanted: Range) -> int:
    path, offset, memory = wanted
    with open(path, "rb") as file:
        file.seek(offset)
        return file.readinto(memory)
