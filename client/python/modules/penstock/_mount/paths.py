"""Resolves the paths of a cluster in its mounts.

The kernel would follow `..` and symlinks out of a mount, and would use the directory below a mount that is gone. So
each operation opens the mount point, checks its mount, and goes on from there with one name at a time. No descriptor
stays open between operations, because it would keep the mount busy.
"""

import errno
import os
import posixpath
import stat
from enum import Enum, auto

from penstock._mount import system, table

# How many symlinks one path may lead through, as in Linux.
LINKS_MAX = 40


class LastName(Enum):
    """What `Resolver.locate` does with the last name of a path."""

    FOLLOWED = auto()
    NOT_FOLLOWED = auto()
    # For operations that create, rename or remove the name.
    NOT_LOOKED_UP = auto()


class AboveMounts(OSError):
    """The path is a directory above the root of a bind mount. It exists, but no mount shows it."""


class Location:
    """Where a path leads: a name in an open directory. The name is `.` if the path has no last name in a mount."""

    def __init__(self) -> None:
        self.name = b"."
        # The type of the file with this name, if it was looked up and exists.
        self.mode: int | None = None
        # The path of the directory in the cluster, without symlinks.
        self.path = "/"
        # -1 as long as no mount shows the directory.
        self.directory = -1

    def enter(self, path: str, directory: int) -> None:
        """Moves to another directory, and takes over its descriptor."""
        previous, self.path, self.directory = self.directory, path, directory
        if previous >= 0:
            os.close(previous)

    def close(self) -> None:
        self.enter("/", -1)


class Resolver:
    """Gives a path the meaning that it has for a client with the cluster file of the mounts."""

    def __init__(self, mounts: table.Mounts) -> None:
        self._mounts = {it.root: it for it in mounts}
        self._first = mounts[0]
        # For the root of each mount that was checked, the unique number of this mount.
        self._checked: dict[str, int] = {}

    def locate(self, path: bytes, last: LastName) -> Location:
        """The caller closes the result."""
        if b"\0" in path:
            raise OSError(errno.EINVAL, "a name cannot contain a null byte")
        location = Location()
        try:
            self._walk(location, _names(os.fsdecode(path)), last)
            if location.directory < 0:
                raise AboveMounts(errno.ENOTSUP, self._outside())
        except BaseException:
            location.close()
            raise
        return location

    def _walk(self, location: Location, left: list[str], last: LastName) -> None:
        links = 0
        mount = self._jump(location, "/")
        while left:
            name = left.pop()
            path = posixpath.join(location.path, name)
            if name == ".":
                continue
            if name == "..":
                # The parent can be in another mount, so the walk starts again. The dot keeps a path that ends here
                # without a last name.
                left += _names(f"{posixpath.dirname(location.path)}/.")
                mount = self._jump(location, "/")
            elif path in self._mounts or location.directory < 0:
                mount = self._jump(location, path)
            elif not left and last is LastName.NOT_LOOKED_UP:
                location.name = os.fsencode(name)
            else:
                follows = bool(left) or last is LastName.FOLLOWED
                mount, target = self._step(location, name, mount, is_last=not left, follows=follows)
                if target is not None:
                    links += 1
                    _check_link(name, target, links)
                    left += _names(target)

    def _jump(self, location: Location, path: str) -> int:
        """Moves to the root of a mount, or to a directory above one. Returns the number of the mount."""
        mount = self._mounts.get(path)
        if mount is None:
            if not any(table.is_within(root, path) for root in self._mounts):
                raise OSError(errno.ENOTSUP, self._outside())
            location.enter(path, -1)
            return -1
        gone = f"the mount at {mount.point} is gone; mount it again with {mount.source}"
        try:
            location.enter(path, os.open(mount.point, os.O_PATH | os.O_DIRECTORY))
        except (FileNotFoundError, NotADirectoryError):
            raise OSError(errno.ENOTCONN, gone) from None
        _, unique = system.mode_and_mount(location.directory)
        if not self._shows(location.directory, unique, path):
            raise OSError(errno.ENOTCONN, gone)
        return unique or system.mount_id(location.directory)

    def _step(
        self, location: Location, name: str, mount: int, *, is_last: bool, follows: bool
    ) -> tuple[int, str | None]:
        """Looks a name up. Returns the number of the current mount, and the target of a symlink that is followed."""
        path = posixpath.join(location.path, name)
        try:
            found = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=location.directory)
        except FileNotFoundError:
            if not is_last:
                raise
            location.name = os.fsencode(name)
            return mount, None
        try:
            mode, unique = system.mode_and_mount(found)
            inner = unique or system.mount_id(found)
            if inner != mount and not self._shows(found, unique, path):
                raise OSError(errno.ENOTSUP, f"another mount hides {path} on this host; use a cluster file")
            if stat.S_ISLNK(mode) and follows:
                return mount, os.readlink("", dir_fd=found)
            if is_last:
                location.name, location.mode = os.fsencode(name), mode
            elif stat.S_ISDIR(mode):
                directory, found = found, -1
                location.enter(path, directory)
            else:
                raise OSError(errno.ENOTDIR, f"{path} is no directory")
            return inner, None
        finally:
            if found >= 0:
                os.close(found)

    def _shows(self, top: int, unique: int | None, path: str) -> bool:
        """Whether the open root of a mount is this path of the cluster."""
        if unique is not None and self._checked.get(path) == unique:
            return True
        number = system.mount_id(top)
        if not any(it.id == number and it.shows(path, self._first) for it in table.load()):
            return False
        if unique is not None:
            self._checked[path] = unique
        return True

    def _outside(self) -> str:
        shown = ", ".join(f"{it.root} (at {it.point})" for it in self._mounts.values())
        return f"this process has mounts only of {shown}; use a path that starts like this, or a cluster file"


def _names(path: str) -> list[str]:
    """The names in a path, the last one first."""
    return [name for name in reversed(path.split("/")) if name]


def _check_link(name: str, target: str, links: int) -> None:
    if links > LINKS_MAX:
        raise OSError(errno.ELOOP, f"the path leads through more than {LINKS_MAX} symlinks")
    if target.startswith("/"):
        message = f"the symlink `{name}` leads to the absolute path {target}; make it relative"
        raise OSError(errno.ENOTSUP, message)
