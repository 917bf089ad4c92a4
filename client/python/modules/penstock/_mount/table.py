"""Selects mounts from the kernel's mount table.

The table does not name the cluster of a mount. Only mounts with the same device are known to show the same files, so a
selection never has two devices.
"""

import os
import re
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from penstock._mount import system

KIND = "fuse.penstock"
# The kernel appends this to the root of a bind mount whose directory has lost its name.
DELETED = "//deleted"
REMEDY = "name a mount point with the argument `cluster`, or with PENSTOCK_MOUNT if PENSTOCK_CLUSTER is not set"


class Mount(NamedTuple):
    """A line of the mount table."""

    id: int
    device: str
    # The directory of the file system that appears at `point`.
    root: str
    point: str
    is_read_only: bool
    kind: str
    # For Penstock, the cluster file with which it was mounted.
    source: str
    # For FUSE, the user who has mounted it.
    user: int | None

    def shows(self, root: str, like: "Mount") -> bool:
        """Whether this mount has the directory `root` of the file system that `like` has or had."""
        return (self.kind, self.source, self.user, self.root) == (like.kind, like.source, like.user, root)


# Mounts of one file system.
Mounts = tuple[Mount, ...]


def load() -> list[Mount]:
    """All mounts of this process."""
    try:
        return [_parse(line) for line in Path("/proc/self/mountinfo").read_bytes().split(b"\n") if line]
    except FileNotFoundError:
        return []


def usable() -> list[Mount]:
    """The mounts of Penstock that this process can reach and trust. Any user can give a FUSE mount this type."""
    trusted = [it for it in load() if it.kind == KIND and it.user in (0, os.geteuid())]
    return [it for it in trusted if not it.root.endswith(DELETED) and _is_reachable(it)]


def at(point: str | os.PathLike[str]) -> Mounts:
    """The mount at a directory, and the mounts of the same file system below it."""
    real, mounts = os.path.realpath(point), usable()
    top = next((it for it in mounts if it.point == real), None)
    if top is None:
        raise ValueError(
            f"{os.fspath(point)} is not the mount point of a Penstock mount of root or of this user; "
            f"the usable mount points are: {_points(mounts) or 'none'}"
        )
    return only([it for it in mounts if it.device == top.device and is_within(it.point, real)])


def only(mounts: list[Mount]) -> Mounts:
    """Checks that mounts belong to one file system, and leaves out those that add nothing to a wider one."""
    if len({it.device for it in mounts}) > 1:
        raise ValueError(f"the mounts at {_points(mounts)} may belong to different clusters; {REMEDY}")
    needed: list[Mount] = []
    for mount in sorted(mounts, key=lambda it: (len(it.root), it.is_read_only)):
        if not any(is_within(mount.root, it.root) and it.is_read_only <= mount.is_read_only for it in needed):
            needed.append(mount)
    return tuple(needed)


def is_within(path: str, directory: str) -> bool:
    """Whether a path is a directory or lies below it. Both are absolute and normalized."""
    return f"{path}/".startswith(f"{directory.rstrip('/')}/")


def _points(mounts: Iterable[Mount]) -> str:
    return ", ".join(it.point for it in mounts)


def _is_reachable(mount: Mount) -> bool:
    """The table also lists mounts that another one covers, and those in directories that this user cannot enter."""
    try:
        top = os.open(mount.point, os.O_PATH | os.O_DIRECTORY)
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        return False
    except OSError:
        # It lies in a file system that has failed. It still counts, so that another cluster is not selected instead.
        return True
    try:
        return system.mount_id(top) == mount.id
    finally:
        os.close(top)


def _parse(line: bytes) -> Mount:
    # "36 35 98:0 /root /point options optional... - kind source options"
    before, _, after = line.partition(b" - ")
    number, _parent, device, root, point, options = map(_unescape, before.split(b" ")[:6])
    kind, source, own_options = after.split(b" ", 2)
    user = re.search(rb"(?:^|,)user_id=(\d+)", own_options)
    is_read_only = options.startswith("ro") or own_options.startswith(b"ro")
    owner = int(user[1]) if user else None
    return Mount(int(number), device, root, point, is_read_only, _unescape(kind), _unescape(source), owner)


def _unescape(field: bytes) -> str:
    """The kernel writes characters such as space and backslash as three octal digits."""
    return os.fsdecode(re.sub(rb"\\([0-3][0-7]{2})", lambda code: bytes([int(code[1], 8)]), field))
