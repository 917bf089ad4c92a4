"""Makes every kind of file, and describes trees, so that two releases can be compared."""

import errno
import fcntl
import hashlib
import mmap
import os
import random
import socket
import stat
import struct
from contextlib import contextmanager

from suite import put

KIB, MIB = 1 << 10, 1 << 20
USER = 1000
FS_IOC_GETFLAGS, FS_IOC_SETFLAGS, IMMUTABLE, APPEND_ONLY = 0x80086601, 0x40086602, 0x10, 0x20
# Of a longer file, only so many bytes at each end are compared.
COMPARED_BYTES = 32 * MIB
# The owner, another user, the group, the mask and all others, in the format of the kernel.
ACL = struct.pack("<I" + "HHi" * 5, 2, 1, 7, -1, 2, 5, USER, 4, 5, -1, 0x10, 5, -1, 0x20, 0, -1)


def content(name, length):
    return random.Random(str(name)).randbytes(length)


def write(path, length):
    """Makes a synced file whose content follows from its name."""
    path.parent.mkdir(parents=True, exist_ok=True)
    put(path, content(path.name, length))


def expect_content(path, expected):
    found = path.read_bytes()
    assert len(found) == len(expected), f"{path} has {len(found)} bytes instead of {len(expected)}"
    assert found == expected, f"{path} has other bytes than were written"


def expect_written(path, length):
    expect_content(path, content(path.name, length))


@contextmanager
def failing_with(code):
    try:
        yield
    except OSError as error:
        assert error.errno == code, error
    else:
        raise AssertionError(f"there was no {errno.errorcode[code]}")


@contextmanager
def opened(path, flags=os.O_RDONLY):
    file = os.open(path, flags, 0o644)
    try:
        yield file
    finally:
        os.close(file)


def set_flags(path, flags):
    with opened(path) as file:
        fcntl.ioctl(file, FS_IOC_SETFLAGS, struct.pack("l", flags))


def make_contents(top):
    for length in [0, 1, 4 * KIB, 70_001, MIB, MIB + 1, 9 * MIB + 5]:
        write(top / f"length-{length}", length)
    put(top / "sparse", b"middle", 3 * MIB - 3)
    os.truncate(top / "sparse", 6 * MIB)
    put(top / "huge", b"first")
    put(top / "huge", b"last", 5 << 30)
    for name in ["overwritten", "truncated", "punched", "mapped"]:
        write(top / name, 2 * MIB + 100)
    for offset in range(0, 2 * MIB, 300_001):
        put(top / "overwritten", b"a small update", offset)
    os.truncate(top / "truncated", MIB + 7)
    with open(top / "punched", "r+b") as file, mmap.mmap(file.fileno(), 0) as mapping:
        mapping.madvise(mmap.MADV_REMOVE, 512 * KIB, MIB + 512 * KIB)
    with open(top / "mapped", "r+b") as file, mmap.mmap(file.fileno(), 0) as mapping:
        mapping[MIB - 3 : MIB + 3] = b"mapped"
        mapping.flush()
    with opened(top / "allocated", os.O_WRONLY | os.O_CREAT) as file:
        os.posix_fallocate(file, 0, MIB + 9)
    for number in range(12):
        with open(top / "appended", "ab") as file:
            file.write(content(number, 100_003))
    # The two files share their data, until the copy is changed.
    with opened(top / f"length-{9 * MIB + 5}") as source, opened(top / "shared", os.O_WRONLY | os.O_CREAT) as copy:
        assert os.copy_file_range(source, copy, 9 * MIB + 5) == 9 * MIB + 5
    put(top / "shared", b"changed", 2 * MIB)


def make_names(top):
    write(top / "linked", 5000)
    (top / "a/b/c/empty").mkdir(parents=True)
    os.link(top / "linked", top / "a/b/link")
    for name, target in [("relative", "a/b"), ("dangling", "/no/such/file"), ("long-target", "x/" * 2000)]:
        (top / name).symlink_to(target)
    for name in ["n" * 255, "space and\nnewline", os.fsdecode(b"\xff\xfe")]:
        (top / name).write_bytes(b"odd name")
    os.mkfifo(top / "fifo")
    os.mknod(top / "character", stat.S_IFCHR | 0o600, os.makedev(1, 3))
    os.mknod(top / "block", stat.S_IFBLK | 0o600, os.makedev(240, 70_000))
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(top / "socket"))
    (top / "many").mkdir()
    for number in range(40):
        (top / f"many/{number}").write_bytes(content(number, number * 50))


def make_attributes(top):
    for name in ["owned", "old", "far", "extended", "acl", "immutable", "append-only"]:
        write(top / name, 100)
    os.chown(top / "owned", USER, 4_000_000_000)
    os.chmod(top / "owned", 0o6751)
    os.utime(top / "old", ns=(1, -86_400_000_000_001))
    os.utime(top / "far", ns=(2, 7_000_000_000_123_456_789))
    for name, length in [("user.empty", 0), ("user.small", 20), ("user.large", 30_000), ("trusted.root", 9), ("security.label", 9)]:
        os.setxattr(top / "extended", name, content(name, length))
    os.setxattr(top / "acl", "system.posix_acl_access", ACL)
    (top / "inheriting").mkdir()
    os.chown(top / "inheriting", 0, USER)
    os.chmod(top / "inheriting", 0o3775)
    os.setxattr(top / "inheriting", "system.posix_acl_default", ACL)
    os.setxattr(top / "inheriting", "user.directory", b"value")
    set_flags(top / "immutable", IMMUTABLE)
    set_flags(top / "append-only", APPEND_ONLY)


def make(mount):
    for name, function in [("contents", make_contents), ("names", make_names), ("attributes", make_attributes)]:
        (mount / name).mkdir()
        function(mount / name)


def use(mount):
    """Changes the files of `make`, and requires that their attributes still have an effect."""
    for name in ["length-0", "length-70001", "sparse", "overwritten", "truncated", "punched", "appended", "shared"]:
        expected = bytearray((path := mount / "contents" / name).read_bytes())
        middle = len(expected) // 2
        put(path, b"new", middle)
        expected[middle : middle + 3] = b"new"
        with open(path, "ab") as file:
            file.write(b"end")
        # A direct read comes from the chains.
        with opened(path, os.O_RDONLY | os.O_DIRECT) as file:
            assert os.read(file, len(expected) + MIB) == expected + b"end", path
    expect_written(mount / f"contents/length-{9 * MIB + 5}", 9 * MIB + 5)

    (mount / "names/linked").unlink()
    (mount / "names/a").rename(mount / "names/many/a")
    assert (mount / "names/many/a/b/link").stat().st_nlink == 1
    expect_content(mount / "names/many/a/b/link", content("linked", 5000))

    top = mount / "attributes"
    with failing_with(errno.EPERM):
        (top / "immutable").unlink()
    with failing_with(errno.EPERM):
        os.truncate(top / "append-only", 0)
    (top / "inheriting/new").mkdir()
    assert (top / "inheriting/new").stat().st_gid == USER
    assert os.getxattr(top / "inheriting/new", "system.posix_acl_default") == ACL


def describe_one(path):
    status = path.lstat()
    found = {name: getattr(status, f"st_{name}") for name in ["ino", "mode", "uid", "gid", "nlink", "rdev", "mtime_ns", "ctime_ns"]}
    for name in os.listxattr(path, follow_symlinks=False):
        found[name] = hashlib.sha256(os.getxattr(path, name, follow_symlinks=False)).hexdigest()
    if stat.S_ISLNK(status.st_mode):
        found["target"] = os.readlink(path)
    if stat.S_ISREG(status.st_mode):
        with open(path, "rb") as file:
            digest = hashlib.sha256(file.read(COMPARED_BYTES))
            file.seek(max(file.tell(), status.st_size - COMPARED_BYTES))
            digest.update(file.read())
            found |= {"length": status.st_size, "content": digest.hexdigest(), "flags": fcntl.ioctl(file, FS_IOC_GETFLAGS, bytes(8))}
    return found


def describe(mount, names):
    """All that programs can see of these trees, by path."""
    found, waiting = {}, [mount / name for name in names]
    while waiting:
        path = waiting.pop()
        found[str(path.relative_to(mount))] = described = describe_one(path)
        if stat.S_ISDIR(described["mode"]):
            waiting += path.iterdir()
    return found
