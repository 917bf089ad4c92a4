"""Open files of a mount, and the buffers that they use."""

import ctypes
import errno
import itertools
import os
from collections.abc import Iterable
from typing import TYPE_CHECKING

from penstock import _process

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer, WriteableBuffer


class Descriptor:
    """Closes a descriptor after its last use, so that no thread can use its number when another file has it."""

    def __init__(self, number: int) -> None:
        self.number = number
        # The module `os` may be gone at the end of the program.
        self._close = os.close

    def __del__(self) -> None:
        try:
            self._close(self.number)
        except OSError:
            # `File.close` has synced the file, and has reported its errors.
            pass


class File:
    """An open file. The child of a fork can use it only if it is not open for writing."""

    def __init__(self, owner: object, number: int, *, writes: bool) -> None:
        self._descriptor: Descriptor | None = Descriptor(number)
        self._owner = owner
        self._writer = os.getpid() if writes else None
        self._is_synced = not writes
        self._is_client_closed = False
        self.opened_length = self.length()
        _open.add(self)
        if writes:
            _process.close_writers_at_exit()

    def read(self, offset: int, length: int) -> bytes:
        descriptor, parts = self._current(), []
        while length > 0 and (part := os.pread(descriptor.number, length, offset)):
            parts.append(part)
            offset, length = offset + len(part), length - len(part)
        return b"".join(parts)

    def read_into(self, offset: int, buffer: "WriteableBuffer") -> int:
        descriptor, done = self._current(), 0
        with writable(buffer) as memory:
            while done < len(memory) and (count := os.preadv(descriptor.number, [memory[done:]], offset + done)):
                done += count
        return done

    def write(self, offset: int, data: "ReadableBuffer") -> int:
        """With `O_APPEND`, Linux ignores the offset."""
        descriptor, done = self._current(), 0
        self._is_synced = False
        with readable(data) as memory:
            while done < len(memory):
                done += os.pwrite(descriptor.number, memory[done:], offset + done)
        return done

    def length(self) -> int:
        descriptor = self._current()
        return os.fstat(descriptor.number).st_size

    def truncate(self, length: int) -> None:
        descriptor = self._current()
        self._is_synced = False
        os.ftruncate(descriptor.number, length)

    def sync(self) -> None:
        descriptor = self._current()
        os.fsync(descriptor.number)
        self._is_synced = True

    def link(self, directory: int, name: bytes) -> None:
        """Gives a name to a file that was opened with `O_TMPFILE`."""
        descriptor = self._current()
        os.link(b"/proc/self/fd/%d" % descriptor.number, name, dst_dir_fd=directory)

    def close(self) -> None:
        """Syncs what was written, because a mount may keep a new file in memory after `close`."""
        try:
            if self._descriptor is not None and not self._is_synced and self._writer == os.getpid():
                self.sync()
        finally:
            self._descriptor = None
            _open.discard(self)

    def _current(self) -> Descriptor:
        descriptor = self._descriptor
        if self._is_client_closed:
            raise OSError(errno.EBADF, "the client is closed")
        if descriptor is None:
            raise ValueError("I/O operation on closed file")
        # Otherwise both processes would write what the buffers had at the fork.
        if self._writer not in (None, os.getpid()):
            raise OSError(errno.EBADF, "the file was opened for writing before this process was forked")
        return descriptor


# Keeps the garbage collector from closing a descriptor before it has flushed the buffered file above it.
_open: set[File] = set()


def close_all(owner: object) -> None:
    """Closes the files of a client. As with a connection, only `File.close` reports errors."""
    for file in _open.copy():
        if file._owner is owner:
            try:
                file.close()
            except OSError:
                pass
            file._is_client_closed = True


def readable(buffer: "ReadableBuffer") -> memoryview:
    """The bytes of a contiguous buffer of any type and shape."""
    view = memoryview(buffer)
    if not view.c_contiguous:
        raise BufferError("the buffer is not contiguous")
    # `cast` refuses a shape with a zero.
    return view.cast("B") if view.nbytes else memoryview(b"" if view.readonly else bytearray())


def writable(buffer: "WriteableBuffer") -> memoryview:
    """The bytes of a contiguous buffer that can be changed."""
    view = readable(buffer)
    if view.readonly:
        raise BufferError("the buffer is read-only")
    return view


def targets(buffers: "Iterable[WriteableBuffer]") -> list[memoryview]:
    """The bytes of buffers that are filled at the same time, and so must not overlap."""
    views = [writable(buffer) for buffer in buffers]
    spans = sorted((ctypes.addressof(ctypes.c_char.from_buffer(view)), len(view)) for view in views if view)
    if any(start + length > following for (start, length), (following, _) in itertools.pairwise(spans)):
        raise ValueError("two of the buffers overlap")
    return views
