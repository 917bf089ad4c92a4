"""Operations on the paths of a cluster, with the system calls of a mount."""

import builtins
import contextlib
import errno
import functools
import os
import posixpath
import shutil
import stat
import uuid
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any, TypeVar

from penstock._mount import content, system, table
from penstock._mount.content import File
from penstock._mount.paths import AboveMounts, LastName, Location, Resolver
from penstock._stat import Attributes

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

Result = TypeVar("Result")

# How many system calls of one batch wait for the mount at the same time.
THREADS = 16
# How many files one batch keeps open. Many processes may have only 1,024 descriptors.
OPENS_MAX = 64
# A directory above the root of a bind mount. Programs check that it exists before they create something below it.
ABOVE_MOUNTS: Attributes = (stat.S_IFDIR | 0o111, 0, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0)


class Files:
    """The files in the mounts of one file system."""

    def __init__(self, mounts: table.Mounts) -> None:
        self._resolver = Resolver(mounts)
        self._is_closed = False

    def close(self) -> None:
        self._is_closed = True
        content.close_all(self)

    def stat(self, path: bytes, follow_symlinks: bool) -> Attributes:
        try:
            with self._locate(path, LastName.FOLLOWED if follow_symlinks else LastName.NOT_FOLLOWED) as at:
                return system.attributes(at.directory, b"" if at.name == b"." else at.name)
        except AboveMounts:
            return ABOVE_MOUNTS

    def list(self, path: bytes, with_attributes: bool) -> builtins.list[tuple[str, int, Attributes | None]]:
        """Without attributes, the type of each entry is 0."""
        with self._locate(path, LastName.FOLLOWED) as at:
            flags = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
            directory = content.Descriptor(os.open(at.name, flags, dir_fd=at.directory))
            try:
                names = os.listdir(directory.number)
                if not with_attributes:
                    return [(name, 0, None) for name in names]
                entries: builtins.list[tuple[str, int, Attributes | None]] = []
                for name in names:
                    with contextlib.suppress(FileNotFoundError):
                        found = system.attributes(directory.number, os.fsencode(name))
                        entries.append((name, stat.S_IFMT(found[0]), found))
                return entries
            finally:
                # A traceback would keep the descriptor open.
                del directory

    def mkdir(self, path: bytes, mode: int) -> None:
        try:
            with self._locate(path, LastName.NOT_LOOKED_UP) as at:
                os.mkdir(at.name, mode, dir_fd=at.directory)
        except AboveMounts:
            raise OSError(errno.EEXIST, os.strerror(errno.EEXIST), os.fsdecode(path)) from None

    def makedirs(self, path: bytes, mode: int) -> bool:
        """Returns whether the last directory is new."""
        try:
            try:
                self.mkdir(path, mode)
            except FileNotFoundError:
                for end in range(len(path.rstrip(b"/"))):
                    if path[end : end + 1] == b"/":
                        with contextlib.suppress(FileExistsError):
                            self.mkdir(path[:end], mode)
                self.mkdir(path, mode)
        except FileExistsError:
            if not stat.S_ISDIR(self.stat(path, True)[0]):
                raise
            return False
        return True

    def rmdir(self, path: bytes) -> None:
        with self._locate(path, LastName.NOT_LOOKED_UP) as at:
            os.rmdir(_own_name(at), dir_fd=at.directory)

    def unlink(self, path: bytes) -> None:
        with self._locate(path, LastName.NOT_LOOKED_UP) as at:
            os.unlink(_own_name(at), dir_fd=at.directory)

    def remove_tree(self, path: bytes) -> None:
        with self._locate(path, LastName.NOT_FOLLOWED) as at:
            parent, name = f"/proc/self/fd/{at.directory}", os.fsdecode(_own_name(at))
            if at.mode is not None and not stat.S_ISDIR(at.mode):
                raise OSError(errno.ENOTDIR, os.strerror(errno.ENOTDIR))
            # `rmtree` would empty the other file system too.
            top = posixpath.join(os.readlink(parent), name)
            if inner := next((it for it in table.load() if table.is_within(it.point, top)), None):
                raise OSError(errno.EBUSY, f"the tree contains the mount point {inner.point}; unmount it first")
            shutil.rmtree(f"{parent}/{name}")

    def sync_directory(self, path: bytes) -> None:
        with self._locate(path + b"/.", LastName.FOLLOWED) as at:
            system.sync_directory(at.name, dir_fd=at.directory)

    def rename(self, old: bytes, new: bytes) -> None:
        self._move(os.rename, old, new)

    def exchange(self, one: bytes, other: bytes) -> None:
        self._move(system.exchange, one, other)

    def forget_directories(self) -> None:
        """A mount always shows what other hosts have changed (protocol F2)."""

    def open(self, path: bytes, flags: int, mode: int) -> File:
        with self._locate(path, LastName.NOT_LOOKED_UP if flags & os.O_EXCL else LastName.FOLLOWED) as at:
            if at.name == b"." and flags & os.O_EXCL:
                raise OSError(errno.EEXIST, os.strerror(errno.EEXIST))
            # Linux would open a directory, and would wait for the other end of a FIFO.
            if at.name == b"." or (at.mode is not None and stat.S_ISDIR(at.mode)):
                raise OSError(errno.EISDIR, os.strerror(errno.EISDIR))
            if at.mode is not None and not stat.S_ISREG(at.mode):
                raise OSError(errno.EINVAL, "this is no regular file")
            number = os.open(at.name, flags | os.O_NOFOLLOW, mode, dir_fd=at.directory)
            return File(self, number, writes=flags & os.O_ACCMODE != os.O_RDONLY)

    def publish(self, path: bytes, data: memoryview, mode: int, *, replaces: bool) -> None:
        """Stores a file that gets its name when it is complete. Without `replaces`, an existing file stays."""
        with self._locate(path, LastName.NOT_LOOKED_UP) as at:
            number = os.open(".", os.O_WRONLY | os.O_TMPFILE, mode, dir_fd=at.directory)
            with contextlib.closing(File(self, number, writes=True)) as file:
                file.write(0, data)
                file.sync()
                try:
                    file.link(at.directory, at.name)
                except FileExistsError:
                    if replaces:
                        _replace(at, file)

    def read_ranges(self, ranges: Sequence[tuple[Any, int | None, int | None]]) -> Sequence[bytes | Exception]:
        """The source of a range is a path or a `File`."""

        def read(file: File, index: int) -> bytes:
            source, start, end = ranges[index]
            start, end, _ = slice(start, end).indices(file.length() if file is source else file.opened_length)
            return file.read(start, end - start)

        return self._read_all([source for source, _, _ in ranges], read)

    def read_ranges_into(self, ranges: "Sequence[tuple[Any, int, WriteableBuffer]]") -> Sequence[int | Exception]:
        """The source of a range is a path or a `File`."""
        views = content.targets(buffer for _, _, buffer in ranges)
        sources = [source for source, _, _ in ranges]
        return self._read_all(sources, lambda file, index: file.read_into(ranges[index][1], views[index]))

    def _read_all(
        self, sources: Sequence[bytes | File], read: Callable[[File, int], Result]
    ) -> Sequence[Result | Exception]:
        """Opens each path once, so that all its ranges come from one file, and reads the ranges at the same time."""
        indexes: dict[bytes | File, builtins.list[int]] = {}
        for index, source in enumerate(sources):
            indexes.setdefault(source, []).append(index)
        distinct = [*indexes]
        results: dict[int, Result | Exception] = {}
        for start in range(0, len(distinct), OPENS_MAX):
            with contextlib.ExitStack() as opened:

                def open_source(source: bytes | File) -> File:
                    if not isinstance(source, bytes):
                        return source
                    return opened.enter_context(contextlib.closing(self.open(source, os.O_RDONLY, 0)))

                some = distinct[start : start + OPENS_MAX]
                reads: dict[int, Callable[[], Result]] = {}
                for source, file in zip(some, _run_all([functools.partial(open_source, it) for it in some])):
                    if isinstance(file, Exception):
                        results |= dict.fromkeys(indexes[source], file)
                    else:
                        reads |= {index: functools.partial(read, file, index) for index in indexes[source]}
                results.update(zip(reads, _run_all([*reads.values()])))
        return [results[index] for index in range(len(sources))]

    def _move(self, call: Callable[..., None], old: bytes, new: bytes) -> None:
        with self._locate(old, LastName.NOT_LOOKED_UP) as one, self._locate(new, LastName.NOT_LOOKED_UP) as other:
            try:
                call(_own_name(one), _own_name(other), src_dir_fd=one.directory, dst_dir_fd=other.directory)
            except OSError as error:
                if error.errno == errno.EXDEV and system.mount_id(one.directory) != system.mount_id(other.directory):
                    error.strerror = "the two paths are in different mounts; copy the file, or use a cluster file"
                raise

    @contextlib.contextmanager
    def _locate(self, path: bytes, last: LastName) -> Iterator[Location]:
        """Resolves a path for an operation, whose errors then name this path instead of one of the host."""
        if self._is_closed:
            raise ValueError("the client is closed")
        try:
            with contextlib.closing(self._resolver.locate(path, last)) as location:
                yield location
        except OSError as error:
            if error.errno is None:
                raise
            raise type(error)(error.errno, error.strerror, os.fsdecode(path)) from None


def _own_name(at: Location) -> bytes:
    """The last name of a path, for an operation that removes or changes it."""
    if at.name == b".":
        raise OSError(errno.EINVAL, "the path ends with `.`, `..` or the root of a mount")
    return at.name


def _replace(at: Location, file: File) -> None:
    """link(2) cannot replace a name, so the file has another one for a moment."""
    temporary = b".%s.new" % uuid.uuid4().hex.encode()
    file.link(at.directory, temporary)
    try:
        os.rename(temporary, at.name, src_dir_fd=at.directory, dst_dir_fd=at.directory)
    except OSError:
        os.unlink(temporary, dir_fd=at.directory)
        raise


def _run_all(calls: Sequence[Callable[[], Result]]) -> list[Result | OSError]:
    """The result or the error of each call. The threads end with the calls, so a fork finds no pool in use."""
    if len(calls) <= 1:
        return [_attempt(call) for call in calls]
    threads = ThreadPoolExecutor(THREADS)
    try:
        started: list[Callable[[], Result]] = []
        for call in calls:
            try:
                started.append(threads.submit(call).result)
            except RuntimeError:
                # A pool refuses work when the main thread has ended.
                started.append(call)
        return [_attempt(finish) for finish in started]
    finally:
        threads.shutdown(cancel_futures=True)


def _attempt(call: Callable[[], Result]) -> Result | OSError:
    try:
        return call()
    except OSError as error:
        # An error without a number comes from a signal handler, such as the `TimeoutError` of an alarm.
        if error.errno is None:
            raise
        return error
