"""The fsspec file system `penstock://`.

`fsspec.open("penstock://data/table.parquet", cluster="cluster.toml")` opens the file `/data/table.parquet`. The option
`cluster` can also be a mount point. Without it, the cluster is selected as in `penstock.Client`.
"""

import errno
import os
import shutil
import stat
import uuid
from collections.abc import Iterable, Sequence
from datetime import datetime, timezone
from typing import Any

from fsspec.spec import AbstractBufferedFile, AbstractFileSystem
from fsspec.utils import stringify_path

from penstock import _process
from penstock._stat import Attributes
from penstock.client import FLAGS, Client

# Files are copied in pieces of this size.
COPY_BUFFER = 16 << 20


class PenstockFileSystem(AbstractFileSystem):  # type: ignore[misc]
    """The files of a cluster, for libraries that use fsspec."""

    protocol = "penstock"
    root_marker = "/"

    def __init__(
        self,
        cluster: str | None = None,
        managers: Sequence[str] | None = None,
        auto_mkdir: bool = False,
        key: str = "",
        **storage_options: Any,
    ) -> None:
        """With `auto_mkdir`, missing directories are created when a file is opened for writing."""
        super().__init__(**storage_options)
        self.client = Client(cluster, managers=managers, key=key)
        self.auto_mkdir = auto_mkdir

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        if isinstance(path, list):
            return [cls._strip_protocol(one) for one in path]
        path = stringify_path(path).removeprefix("penstock://")
        return "/" + path.strip("/")

    def info(self, path: str, **kwargs: Any) -> dict[str, Any]:
        path = self._strip_protocol(path)
        return _info(path, self.client._core.stat(os.fsencode(path), True))

    def ls(self, path: str, detail: bool = True, **kwargs: Any) -> list[Any]:
        path = self._strip_protocol(path)
        try:
            entries = self.client._core.list(os.fsencode(path), detail)
        except NotADirectoryError:
            return [self.info(path) if detail else path]
        found: list[Any] = []
        for name, kind, attributes in entries:
            name = f"{path.rstrip('/')}/{name}"
            if not detail:
                found.append(name)
            elif attributes is not None:
                is_link = kind == stat.S_IFLNK
                found.append(self._follow(name, attributes) if is_link else _info(name, attributes))
        return found

    def _follow(self, path: str, attributes: Attributes) -> dict[str, Any]:
        """What a symlink leads to, or the link itself if there is nothing."""
        try:
            return self.info(path)
        except OSError:
            return _info(path, attributes)

    def created(self, path: str) -> datetime:
        return datetime.fromtimestamp(self.info(path)["created"], tz=timezone.utc)

    def modified(self, path: str) -> datetime:
        return datetime.fromtimestamp(self.info(path)["mtime"], tz=timezone.utc)

    def ukey(self, path: str) -> str:
        """Identifies a version of a file, for the caches of fsspec.

        The default is a hash of `info`, which stays the same if a program overwrites a file and restores its time.
        """
        found = self.client.stat(self._strip_protocol(path))
        return f"{found.st_ino}-{found.st_size}-{found.st_mtime_ns}-{found.st_ctime_ns}"

    def mkdir(self, path: str, create_parents: bool = True, **kwargs: Any) -> None:
        path = self._strip_protocol(path)
        if create_parents:
            self.client.makedirs(self._parent(path), exist_ok=True)
        self.client.mkdir(path)

    def makedirs(self, path: str, exist_ok: bool = False) -> None:
        self.client.makedirs(self._strip_protocol(path), exist_ok=exist_ok)

    def rmdir(self, path: str) -> None:
        self.client.rmdir(self._strip_protocol(path))

    def rm_file(self, path: str) -> None:
        self.client.remove(self._strip_protocol(path))

    def rm(self, path: Any, recursive: bool = False, maxdepth: int | None = None) -> None:
        whole_trees = recursive and maxdepth is None
        remove_directory = self.client.remove_tree if whole_trees else self.rmdir
        paths = self.expand_path(path, recursive=recursive and not whole_trees, maxdepth=maxdepth)
        # Directories come before what is in them.
        for found in reversed(paths):
            try:
                self.rm_file(found)
            except IsADirectoryError:
                remove_directory(found)

    def mv(
        self, path1: str, path2: str, recursive: bool = False, maxdepth: int | None = None, **kwargs: Any
    ) -> None:
        """Renames a file or a directory. As on a local disk, `recursive` and `maxdepth` have no effect."""
        path1, path2 = self._strip_protocol(path1), self._strip_protocol(path2)
        if self.isdir(path2):
            path2 = f"{path2.rstrip('/')}/{path1.rsplit('/', 1)[-1]}"
        self.client.rename(path1, path2)

    def cp_file(self, path1: str, path2: str, **kwargs: Any) -> None:
        path1, path2 = self._strip_protocol(path1), self._strip_protocol(path2)
        if self.isdir(path1):
            return self.makedirs(path2, exist_ok=True)
        if self.auto_mkdir:
            self.makedirs(self._parent(path2), exist_ok=True)
        with self.client.open(path1, "rb") as source:
            # Opening the target empties it.
            if self.client.stat(path1).st_ino == self._inode(path2):
                raise shutil.SameFileError(f"{path1} and {path2} are the same file")
            with self.client.open(path2, "wb") as target:
                shutil.copyfileobj(source, target, COPY_BUFFER)

    def _inode(self, path: str) -> int | None:
        """The inode number of a file. `None` if it does not exist."""
        try:
            return self.client.stat(path).st_ino
        except FileNotFoundError:
            return None

    def cat_file(
        self, path: str, start: int | None = None, end: int | None = None, **kwargs: Any
    ) -> bytes:
        return self.client.read_ranges([(self._strip_protocol(path), start, end)])[0]

    def cat_ranges(
        self,
        paths: list[str],
        starts: Any,
        ends: Any,
        max_gap: int | None = None,
        on_error: str = "return",
        **kwargs: Any,
    ) -> list[Any]:
        """Reads all ranges at the same time. `max_gap` has no effect, because small ranges share requests anyway."""
        if not isinstance(paths, list):
            raise TypeError("paths must be a list")
        starts = starts if isinstance(starts, Iterable) else [starts] * len(paths)
        ends = ends if isinstance(ends, Iterable) else [ends] * len(paths)
        names = [os.fsencode(self._strip_protocol(path)) for path in paths]
        read = self.client._core.read_ranges(list(zip(names, starts, ends, strict=True)))
        failed = next((result for result in read if isinstance(result, BaseException)), None)
        if on_error != "return" and failed is not None:
            raise failed
        return list(read)

    def pipe_file(self, path: str, value: Any, mode: str = "overwrite", **kwargs: Any) -> None:
        with self.open(path, "xb" if mode == "create" else "wb") as file:
            file.write(value)

    def _open(
        self,
        path: str,
        mode: str = "rb",
        block_size: int | None = None,
        autocommit: bool = True,
        cache_options: dict[str, Any] | None = None,
        **kwargs: Any,
    ) -> Any:
        if self.auto_mkdir and "r" not in mode:
            self.makedirs(self._parent(path), exist_ok=True)
        if mode not in ("rb", "wb", "ab", "xb"):
            if not autocommit and "r" not in mode:
                raise ValueError(f"a transaction cannot have files with the mode {mode!r}")
            return self.client.open(path, mode)
        return PenstockFile(
            self,
            path,
            mode,
            block_size or "default",
            autocommit=autocommit,
            cache_options=cache_options,
            **kwargs,
        )


class PenstockFile(AbstractBufferedFile):  # type: ignore[misc]
    """An open file with the caches of fsspec.

    Without `autocommit`, a file of the mode "wb" has a temporary name until `commit` renames it. The other modes change
    the file itself, at once.

    `close` waits until the file is on stable storage, because programs have no descriptor with which they could sync it.
    """

    def __init__(
        self, fs: PenstockFileSystem, path: str, mode: str = "rb", *args: Any, **kwargs: Any
    ) -> None:
        self.name = path
        self.target = path
        self.is_complete = False
        if mode == "wb" and not kwargs.get("autocommit", True):
            directory, name = path.rsplit("/", 1)
            self.target = f"{directory}/.{name}.{uuid.uuid4().hex}"
        flags = FLAGS[mode[0]]
        self.file = fs.client._core.open(os.fsencode(self.target), flags, 0o666)
        # Saves a request for the attributes.
        kwargs["size"] = self.file.opened_length
        super().__init__(fs, path, mode, *args, **kwargs)
        if mode != "rb":
            _process.writers[id(self)] = self
        if mode == "ab":
            self.loc = self.file.opened_length

    def _fetch_range(self, start: int, end: int) -> bytes:
        return self.file.read(start, max(end - start, 0))

    def _initiate_upload(self) -> None:
        """The file is open already."""

    def _upload_chunk(self, final: bool = False) -> bool:
        self.file.write(self.offset, self.buffer.getbuffer())
        return True

    def close(self) -> None:
        if not self.closed:
            try:
                super().close()
                if self.mode != "rb":
                    self.file.sync()
            finally:
                self.file.close()
            self.is_complete = True

    def commit(self) -> None:
        """Closes the file and gives it its name. Both are on stable storage when this returns."""
        self.close()
        if self.target != self.path:
            if not self.is_complete:
                raise OSError(errno.EIO, "the file is not committed, because not all of it was written", self.path)
            self.fs.client.rename(self.target, self.path)
            self.fs.client.sync_directory(self.fs._parent(self.path))

    def discard(self) -> None:
        """Removes the file if it has a temporary name."""
        if self.target != self.path:
            self.fs.client.remove(self.target)


def _info(path: str, attributes: Attributes) -> dict[str, Any]:
    mode, inode, links, uid, gid, size, _atime, mtime, _ctime, created, _blocks, _device = attributes
    kinds = {stat.S_IFDIR: "directory", stat.S_IFREG: "file"}
    return {
        "name": path,
        "size": size,
        "type": kinds.get(stat.S_IFMT(mode), "other"),
        "created": created / 10**9,
        "mtime": mtime / 10**9,
        "mode": mode,
        "uid": uid,
        "gid": gid,
        "ino": inode,
        "nlink": links,
    }
