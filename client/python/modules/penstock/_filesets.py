"""The methods of `Client` for snapshots, clones and the trash."""

import os
import posixpath
import time
from typing import TYPE_CHECKING, NamedTuple

from penstock import _core

if TYPE_CHECKING:
    from _typeshed import StrOrBytesPath


class Snapshot(NamedTuple):
    """A snapshot. Its files are in `.snapshots/NAME` of its directory."""

    name: str
    created_ns: int
    creator: int
    is_scheduled: bool


class Difference(NamedTuple):
    """A path below the compared directory. `kind` is "added", "removed" or "changed"."""

    path: str
    kind: str
    is_directory: bool


class Trashed(NamedTuple):
    """A path below the listed directory that is in the trash."""

    path: str
    is_directory: bool
    size: int
    removed_ns: int
    removed_by: int


class Restored(NamedTuple):
    """How many names have left the trash, and why others stay.

    `refused` ones are taken, or you lack a right. `unselected` ones were removed earlier or by other users. With
    `may_be_incomplete`, the trash has already dropped removals from that time.
    """

    restored: int
    refused: int
    unselected: int
    temporary: int
    may_be_incomplete: bool


def _absolute(path: "StrOrBytesPath") -> bytes:
    return posixpath.normpath(b"/" + os.fsencode(path).lstrip(b"/"))


class Filesets:
    """A part of `Client`. The methods do what `penstock snapshot`, `clone` and `trash` do."""

    def _connection(self) -> _core.Cluster:
        raise NotImplementedError

    @property
    def _filesets(self) -> _core.Filesets:
        return _core.Filesets(self._connection())

    def create_snapshot(self, directory: "StrOrBytesPath", name: str) -> Snapshot:
        """Keeps a directory that you own as it is now, with all that programs have synced or closed."""
        return Snapshot(*self._filesets.create_snapshot(_absolute(directory), os.fsencode(name)))

    def snapshots(self, directory: "StrOrBytesPath") -> list[Snapshot]:
        """The snapshots of a directory, the oldest one first."""
        return [Snapshot(*it) for it in self._filesets.snapshots(_absolute(directory))]

    def remove_snapshot(self, directory: "StrOrBytesPath", name: str) -> None:
        """Removes a snapshot. Its clones stay."""
        self._filesets.remove_snapshot(_absolute(directory), os.fsencode(name))

    def schedule_snapshots(
        self, directory: "StrOrBytesPath", *, hourly: int = 0, daily: int = 0, weekly: int = 0
    ) -> None:
        """Has a snapshot taken in each period, and so many of them kept. Without numbers, this ends the schedule."""
        self._filesets.set(_absolute(directory), [hourly, daily, weekly], None)

    def diff(self, directory: "StrOrBytesPath", old: str, new: str | None = None) -> list[Difference]:
        """What differs between the snapshot `old` and the snapshot `new`, or the present."""
        other = None if new is None else os.fsencode(new)
        return [Difference(*it) for it in self._filesets.diff(_absolute(directory), os.fsencode(old), other)]

    def restore_snapshot(self, path: "StrOrBytesPath", name: str) -> Snapshot:
        """Gives a path the content that it has in a snapshot. Returns a new snapshot with what was there before.

        If some names cannot be restored, it restores the others, and raises the `OSError` of the first one.
        """
        return Snapshot(*self._filesets.restore(_absolute(path), os.fsencode(name)))

    def clone(
        self,
        source: "StrOrBytesPath",
        destination: "StrOrBytesPath",
        *,
        lazy: bool = False,
        owner: tuple[int, int] | None = None,
        full: bool = False,
    ) -> None:
        """Copies a file, or a directory that you own, without copying its data. The source can be in a snapshot.

        `lazy` returns at once, and fills each directory at its first use. Each hard link then becomes a separate file.
        `full` overrides `lazy`. Root can give all files to a user and group.
        """
        self._filesets.clone(_absolute(source), _absolute(destination), lazy and not full, owner)

    def set_trash(self, directory: "StrOrBytesPath", seconds: int) -> None:
        """Keeps what is removed below a directory for this time. 0 turns that off. Only root can do this."""
        self._filesets.set(_absolute(directory), None, seconds)

    def trash(self, directory: "StrOrBytesPath") -> list[Trashed]:
        """What was removed below a directory, without the content of removed directories."""
        return [Trashed(*it) for it in self._filesets.trash(_absolute(directory))]

    def restore_trash(self, path: "StrOrBytesPath", *, within: float | None = None) -> Restored:
        """Brings a path back, with what was removed below it in the last `within` seconds. This replaces no file.

        By default, what was removed together with the path comes back. A directory that exists needs `within`.
        """
        since_ns = None if within is None else max(0, time.time_ns() - int(within * 1e9))
        return Restored(*self._filesets.restore_trash(_absolute(path), since_ns))

    def empty_trash(self, directory: "StrOrBytesPath") -> None:
        """Deletes what was removed below a directory for good."""
        self._filesets.empty_trash(_absolute(directory))
