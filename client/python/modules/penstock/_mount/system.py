"""The system calls that the module `os` lacks."""

import ctypes
import os
import struct
from typing import NamedTuple

from penstock._stat import Attributes

AT_FDCWD = -100
AT_SYMLINK_NOFOLLOW = 0x100
AT_EMPTY_PATH = 0x1000
AT_STATX_DONT_SYNC = 0x4000
RENAME_EXCHANGE = 2

STATX_TYPE = 0x1
STATX_BASIC_STATS = 0x7FF
STATX_BTIME = 0x800
STATX_MNT_ID_UNIQUE = 0x4000
# The fields of `_Statx` in `struct statx`, which has 256 bytes.
STATX = struct.Struct("=I12xIIIH2xQQQ8xqI4xqI4xqI4xqI4xII8xQ104x")

_libc = ctypes.CDLL(None, use_errno=True)


class _Statx(NamedTuple):
    mask: int
    links: int
    uid: int
    gid: int
    mode: int
    inode: int
    size: int
    blocks: int
    atime_s: int
    atime_ns: int
    btime_s: int
    btime_ns: int
    ctime_s: int
    ctime_ns: int
    mtime_s: int
    mtime_ns: int
    major: int
    minor: int
    mount: int


def attributes(descriptor: int, name: bytes = b"") -> Attributes:
    """The attributes of an open file, or of a name in an open directory. A symlink is not followed."""
    it = _statx(descriptor, name, 0, STATX_BASIC_STATS | STATX_BTIME)
    ctime = it.ctime_s * 10**9 + it.ctime_ns
    # FUSE reports the time of creation from Linux 6.6 on.
    created = it.btime_s * 10**9 + it.btime_ns if it.mask & STATX_BTIME else ctime
    times = it.atime_s * 10**9 + it.atime_ns, it.mtime_s * 10**9 + it.mtime_ns, ctime, created
    return it.mode, it.inode, it.links, it.uid, it.gid, it.size, *times, it.blocks, os.makedev(it.major, it.minor)


def mount_id(descriptor: int) -> int:
    """The number of the mount of an open file in the mount table. A later mount can get the same number."""
    with open(f"/proc/self/fdinfo/{descriptor}", "rb", buffering=0) as info:
        return int(info.read().partition(b"mnt_id:")[2].split()[0])


def mode_and_mount(descriptor: int) -> tuple[int, int | None]:
    """The type of an open file, and from Linux 6.8 on a number of its mount that is never used again.

    The kernel answers without a request to the file system.
    """
    it = _statx(descriptor, b"", AT_STATX_DONT_SYNC, STATX_TYPE | STATX_MNT_ID_UNIQUE)
    return it.mode, it.mount if it.mask & STATX_MNT_ID_UNIQUE else None


def exchange(one: bytes, other: bytes, *, src_dir_fd: int = AT_FDCWD, dst_dir_fd: int = AT_FDCWD) -> None:
    """Exchanges two names in one step. The arguments are those of `os.rename`."""
    if _libc.renameat2(src_dir_fd, one, dst_dir_fd, other, RENAME_EXCHANGE) != 0:
        code = ctypes.get_errno()
        message = f"cannot exchange two directories: {os.strerror(code)}"
        raise OSError(code, message, os.fsdecode(one), None, os.fsdecode(other))


def sync_directory(path: bytes, *, dir_fd: int | None = None) -> None:
    """Waits until the names in a directory are on stable storage."""
    directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY, dir_fd=dir_fd)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)


def _statx(descriptor: int, name: bytes, flags: int, mask: int) -> _Statx:
    result = ctypes.create_string_buffer(STATX.size)
    if _libc.statx(descriptor, name, flags | AT_EMPTY_PATH | AT_SYMLINK_NOFOLLOW, mask, result) != 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return _Statx._make(STATX.unpack(result))
