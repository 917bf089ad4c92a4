"""The client for programs."""

import errno
import io
import math
import os
import socket
import warnings
from collections.abc import Iterable, Sequence
from types import TracebackType
from typing import IO, TYPE_CHECKING, Any, NamedTuple, TypeVar

from penstock import _cluster, _core, _filesets, _process, _stat
from penstock._mount import content
from penstock._mount.files import Files

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer, StrOrBytesPath, WriteableBuffer

Result = TypeVar("Result")
Handle = _core.File | content.File

# The memory that a buffered file reads and writes at once. Larger calls do not use it.
READ_BUFFER = 1 << 20
WRITE_BUFFER = 4 << 20

FLAGS = {
    "r": os.O_RDONLY,
    "w": os.O_WRONLY | os.O_CREAT | os.O_TRUNC,
    "x": os.O_WRONLY | os.O_CREAT | os.O_EXCL,
    "a": os.O_WRONLY | os.O_CREAT | os.O_APPEND,
}


class Entry(NamedTuple):
    """An entry of a directory."""

    name: str
    stat: os.stat_result


class Loaded(NamedTuple):
    """The result of `Client.load`."""

    files: int
    bytes: int
    # The parts of `bytes` that are on the disks of the cluster, that have found no room, and whose objects have changed.
    loaded_bytes: int
    no_space_bytes: int
    changed_bytes: int


class Refreshed(NamedTuple):
    """The result of `Client.refresh`, in objects."""

    new: int
    changed: int
    vanished: int
    # Objects without a file, for example because a program has changed the file with their name.
    left_out: int


class Client(_filesets.Filesets):
    """The files of a cluster.

    Paths start at the root of the file system, with or without a slash. Permissions are checked for the user of this
    process.

    If another client renames or removes a directory, its old path can lead to it for one more second, as in a mount.

    A client connects at its first operation. Threads can share it. It also works in a process that was forked, which
    connects by itself, and it can be pickled. **The pickle contains the secret key.**

    If servers of the cluster are dead or restarting, operations wait for them, and fail after about 60 seconds.

    A client that uses a mount has no key, and waits as long as the mount does. It cannot manage snapshots, clones, the
    trash, caches and data sets.
    """

    def __init__(
        self,
        cluster: str | os.PathLike[str] | None = None,
        *,
        managers: Sequence[str] | None = None,
        key: str = "",
    ) -> None:
        """Selects a cluster, by its cluster file, by its mount point, or by the addresses (`host:port`) of its managers.

        A protected cluster needs the secret key of a client, which the file has, and addresses with keys (`host:port#KEY`).

        Without arguments, uses the file that `PENSTOCK_CLUSTER` names, the mount that `PENSTOCK_MOUNT` names,
        `penstock-data/cluster.toml`, or the only mount of this host, in this order.
        """
        if managers is None:
            if key:
                raise TypeError("a cluster file has a key of its own; give `key` only with `managers`")
            self._use(_cluster.select(cluster))
        elif cluster is not None:
            raise TypeError("give either a cluster file or managers")
        else:
            self._use(_cluster.Connection(tuple(managers), key))

    def _use(self, route: _cluster.Route) -> None:
        self._route = route
        self._core: _core.Cluster | Files
        if isinstance(route, _cluster.Connection):
            self._core = _core.Cluster(route.managers, route.key, f"Python on {socket.gethostname()}")
        else:
            self._core = Files(route)

    def _connection(self) -> "_core.Cluster":
        """For the operations that have no system call."""
        if isinstance(self._core, Files):
            raise OSError(
                errno.ENOTSUP,
                "the wheel cannot manage snapshots, clones, the trash, caches and data sets through a mount; "
                "give a cluster file as `cluster` or in PENSTOCK_CLUSTER, or use the program `penstock`",
            )
        return self._core

    def __reduce__(self) -> tuple[object, ...]:
        return connect, (self._route,)

    def __enter__(self) -> "Client":
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def close(self) -> None:
        """Closes all files, and ends the connection. Close files that you have written before, to see their errors."""
        self._core.close()

    def stat(self, path: "StrOrBytesPath", *, follow_symlinks: bool = True) -> os.stat_result:
        """The attributes of a file or directory."""
        return _stat.result(self._core.stat(os.fsencode(path), follow_symlinks))

    def exists(self, path: "StrOrBytesPath") -> bool:
        """Whether there is a file or directory at this path."""
        try:
            self.stat(path)
        except (FileNotFoundError, NotADirectoryError):
            return False
        return True

    def listdir(self, path: "StrOrBytesPath" = "/") -> list[str]:
        """The names in a directory."""
        return [name for name, _, _ in self._core.list(os.fsencode(path), False)]

    def scandir(self, path: "StrOrBytesPath" = "/") -> list[Entry]:
        """The names in a directory with their attributes. Symlinks are not followed."""
        entries = self._core.list(os.fsencode(path), True)
        return [Entry(name, _stat.result(found)) for name, _, found in entries if found]

    def mkdir(self, path: "StrOrBytesPath", mode: int = 0o777) -> None:
        """Creates a directory."""
        self._core.mkdir(os.fsencode(path), mode)

    def makedirs(self, path: "StrOrBytesPath", mode: int = 0o777, exist_ok: bool = False) -> None:
        """Creates a directory, and those above it that are missing."""
        if not self._core.makedirs(os.fsencode(path), mode) and not exist_ok:
            raise FileExistsError(f"{os.fsdecode(path)} exists")

    def set_cache(
        self,
        path: "StrOrBytesPath",
        max_bytes: int | None = None,
        max_age: float | None = None,
        *,
        include_existing: bool = False,
    ) -> None:
        """Makes a directory a cache, or replaces its limits. The directory is created if it does not exist.

        **The cluster removes files from a cache and from all directories below it.** It removes those that were not used for
        `max_age` seconds, and the least recently used ones when all files together would have more than `max_bytes`, or when
        its disks are nearly full.

        Only the owner of the directory can change its limits. A directory that has content and is no cache yet is refused
        (ENOTEMPTY), unless `include_existing` says that this content may be removed too.
        """
        for name, limit in ("max_bytes", max_bytes), ("max_age", max_age):
            if limit is not None and limit <= 0:
                raise ValueError(f"{name} must be positive or None, not {limit}")
        connection = self._connection()
        self.makedirs(path, exist_ok=True)
        seconds = None if max_age is None else math.ceil(max_age)
        try:
            connection.set_cache(os.fsencode(path), max_bytes, seconds, include_existing)
        except OSError as error:
            if error.errno == errno.ENOTEMPTY:
                error.strerror = (
                    "the directory is not empty, and a cache would remove its files; if they may be removed, "
                    "call Client.set_cache with include_existing=True once"
                )
            raise

    def load(self, path: "StrOrBytesPath") -> Loaded:
        """Fetches the files of a data set, or of a part of it, from their bucket, and waits for that.

        Warns if there is no room for all of them. Programs can read the rest anyway, from the bucket.
        """
        loaded = Loaded(*self._connection().load(os.fsdecode(path)))
        if missing := loaded.no_space_bytes + loaded.changed_bytes:
            warnings.warn(f"{missing} bytes of {os.fsdecode(path)} were not loaded: {loaded}", stacklevel=2)
        return loaded

    def refresh(self, path: "StrOrBytesPath") -> Refreshed:
        """Applies what has changed in the bucket to a data set, or to a part of it.

        This needs the key of an admin, unless the data set was added with `--upload`.
        """
        return Refreshed(*self._connection().refresh(os.fsdecode(path)))

    def wait_for_upload(self, path: "StrOrBytesPath") -> int:
        """Waits until all files at a path are in the bucket, and returns their number.

        Raises `OSError` if one cannot be uploaded. Warns of symbolic links and special files, which are not uploaded.
        """
        files, left_out = self._connection().wait_for_upload(os.fsdecode(path))
        if left_out:
            warnings.warn(f"symbolic links and special files are not uploaded: {left_out}", stacklevel=2)
        return files

    def rmdir(self, path: "StrOrBytesPath") -> None:
        """Removes an empty directory."""
        self._core.rmdir(os.fsencode(path))

    def remove_tree(self, path: "StrOrBytesPath") -> None:
        """Removes a directory with everything in it, as `shutil.rmtree` does. Symlinks are not followed.

        A tree of up to 4,096 names and 256 directories disappears at once, or stays complete if you may not remove all of
        it. A larger one is removed in parts, and so is each tree in a mount.
        """
        self._core.remove_tree(os.fsencode(path))

    def remove(self, path: "StrOrBytesPath") -> None:
        """Removes a file."""
        self._core.unlink(os.fsencode(path))

    def rename(self, old: "StrOrBytesPath", new: "StrOrBytesPath") -> None:
        """Gives a file or directory another name. Replaces an existing file."""
        self._core.rename(os.fsencode(old), os.fsencode(new))

    def sync_directory(self, path: "StrOrBytesPath") -> None:
        """Waits until the names in a directory are on stable storage, as `os.fsync` of a directory does."""
        self._core.sync_directory(os.fsencode(path))

    def open(
        self,
        path: "StrOrBytesPath",
        mode: str = "r",
        buffering: int = -1,
        encoding: str | None = None,
        errors: str | None = None,
        newline: str | None = None,
    ) -> IO[Any]:
        """Opens a file, as the function `open` of Python does.

        Data that was written is in memory first. If the process dies before `close` has returned, it can be lost. After
        that, all clients can read it. To make it durable earlier, call `flush` and then `raw.sync` of a binary file.
        """
        kind, is_text = _parse(mode)
        flags = FLAGS[kind]
        if "+" in mode:
            flags = flags & ~os.O_ACCMODE | os.O_RDWR
        if buffering == 0 and is_text:
            raise ValueError("can't have unbuffered text I/O")
        raw = RawFile(self._core.open(os.fsencode(path), flags, 0o666), path, mode)
        if buffering == 0:
            return raw  # type: ignore[return-value]
        opened: IO[Any] = _buffered(raw, buffering)
        if is_text:
            opened = io.TextIOWrapper(opened, encoding, errors, newline, buffering == 1)
        if raw.writable():
            _process.writers[id(opened)] = opened
        return opened

    def read_ranges(
        self, ranges: "Iterable[tuple[StrOrBytesPath | IO[bytes], int | None, int | None]]"
    ) -> list[bytes]:
        """Reads many ranges of many files at the same time.

        A range is a path or an open file, a start and an end. They have the same meaning as in `data[start:end]`.
        """
        wanted = [(_source(source, self._core), start, end) for source, start, end in ranges]
        return [_or_raise(result) for result in self._core.read_ranges(wanted)]

    def read_ranges_into(
        self, ranges: "Iterable[tuple[StrOrBytesPath | IO[bytes], int, WriteableBuffer]]"
    ) -> list[int]:
        """Reads many ranges of many files at the same time, without another copy of their bytes.

        A range is a path or an open file, an offset, and a buffer, for example of NumPy or PyTorch. The range is as
        long as the buffer. Returns how many bytes were read for each range, which is less only at the end of a file.
        """
        wanted = [(_source(source, self._core), offset, buffer) for source, offset, buffer in ranges]
        return [_or_raise(result) for result in self._core.read_ranges_into(wanted)]


class RawFile(io.RawIOBase):
    """An open file without a buffer."""

    def __init__(self, file: Handle, name: "StrOrBytesPath", mode: str) -> None:
        self._file = file
        self.name = name
        self.mode = mode
        self._position = file.opened_length if "a" in mode else 0

    @property
    def handle(self) -> Handle:
        """The file for `Client.read_ranges`."""
        return self._file

    def readable(self) -> bool:
        return "r" in self.mode or "+" in self.mode

    def writable(self) -> bool:
        return "r" not in self.mode or "+" in self.mode

    def seekable(self) -> bool:
        return True

    def readinto(self, buffer: "WriteableBuffer") -> int:
        if not self.readable():
            raise io.UnsupportedOperation("not readable")
        read = self._file.read_into(self._position, buffer)
        self._position += read
        return read

    def readall(self) -> bytes:
        if not self.readable():
            raise io.UnsupportedOperation("not readable")
        read = self._file.read(self._position, max(self._file.length() - self._position, 0))
        self._position += len(read)
        return read

    def write(self, data: "ReadableBuffer") -> int:
        if not self.writable():
            raise io.UnsupportedOperation("not writable")
        written = self._file.write(self._position, data)
        self._position += written
        return written

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        if whence == os.SEEK_CUR:
            offset += self._position
        elif whence == os.SEEK_END:
            offset += self._file.length()
        elif whence != os.SEEK_SET:
            raise ValueError(f"invalid whence ({whence})")
        if offset < 0:
            raise ValueError(f"negative seek position {offset}")
        self._position = offset
        return offset

    def tell(self) -> int:
        return self._position

    def truncate(self, size: int | None = None) -> int:
        if not self.writable():
            raise io.UnsupportedOperation("not writable")
        size = self._position if size is None else size
        self._file.truncate(size)
        return size

    def sync(self) -> None:
        """Waits until everything that was written is on stable storage. Flush the buffered file first."""
        self._file.sync()

    def close(self) -> None:
        if not self.closed:
            try:
                self._file.close()
            finally:
                super().close()


def connect(route: _cluster.Route) -> Client:
    """A client that reaches its cluster in a way that was selected before."""
    client = Client.__new__(Client)
    client._use(route)
    return client


def _connect(managers: list[str], key: str) -> Client:
    """The pickles of release 0.3.0 name this function."""
    return Client(managers=managers, key=key)


def _parse(mode: str) -> tuple[str, bool]:
    """The main letter of a mode, and whether it is for text."""
    kinds = [letter for letter in mode if letter in FLAGS]
    is_valid = len(kinds) == 1 and len(set(mode)) == len(mode) and set(mode) <= set("rwxabt+")
    if not is_valid or ("b" in mode and "t" in mode):
        raise ValueError(f"invalid mode: {mode!r}")
    return kinds[0], "b" not in mode


def _buffered(raw: RawFile, size: int) -> io.BufferedReader | io.BufferedWriter | io.BufferedRandom:
    # 1 stands for a buffer of lines, which only text has.
    default = size in (-1, 1)
    if raw.readable() and raw.writable():
        return io.BufferedRandom(raw, READ_BUFFER if default else size)
    if raw.writable():
        return io.BufferedWriter(raw, WRITE_BUFFER if default else size)
    return io.BufferedReader(raw, READ_BUFFER if default else size)


def _source(source: "StrOrBytesPath | IO[bytes]", core: _core.Cluster | Files) -> Any:
    """A path, or a handle of the kind that `core` opens."""
    if isinstance(source, (str, bytes, os.PathLike)):
        return os.fsencode(source)
    raw = source if isinstance(source, RawFile) else getattr(source, "raw", None)
    if not isinstance(raw, RawFile) or isinstance(raw.handle, content.File) != isinstance(core, Files):
        raise TypeError(f"{source!r} is neither a path nor a file of this client")
    return raw.handle


def _or_raise(result: Result | BaseException) -> Result:
    if isinstance(result, BaseException):
        raise result
    return result
