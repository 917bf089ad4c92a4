"""Replaces the directory of a checkpoint in one step.

A save of `NAME` writes to the staging directory `.NAME.ID.saving` beside it. At the end, one rename exchanges the two.
So `NAME` is a complete checkpoint at all times, whenever a process dies.

Saves do not lock anything. A save that begins takes the staging directories of the same name for abandoned, and removes
them. It first renames each to `.NAME.ID.removing`. If the other save is still alive, only one of the two renames
succeeds: either the other save publishes a directory from which nothing was removed, or it fails. This requires that
a staging directory is never created again, and that no name is used twice.
"""

import contextlib
import errno
import re
import stat
import time
import uuid
import warnings
from collections.abc import Iterator
from pathlib import Path

from penstock.torch._files import Files

# The files that DCP writes. Nothing else is ever removed.
CHECKPOINT_FILE = re.compile(r"__\d+_\w+\.distcp|(__\d+)?\.metadata(\.tmp)?")

TEMPORARY = re.compile(r"\.(?P<name>.+)\.[0-9a-f]{32}\.(?P<state>saving|removing)")

# After this many seconds without a change, the staging directory of any other name counts as abandoned too. A job that
# numbers its checkpoints may never use that name again.
ABANDONED_AFTER = 24 * 3600


def begin(files: Files, path: Path) -> Path:
    """Creates a staging directory for a checkpoint, and removes abandoned ones."""
    files.refresh()
    mode = _check_replaceable(files, path)
    _make_parents(files, path)
    for name in files.names(path.parent):
        if found := TEMPORARY.fullmatch(name):
            other = path.parent / name
            with _removing(other):
                if found["name"] == path.name or files.stat(other).st_ctime < time.time() - ABANDONED_AFTER:
                    _remove(files, other, path)
    staging = _temporary(path, "saving")
    files.create_directory(staging, mode)
    return staging


def find(files: Files, path: Path) -> Path:
    """The staging directory of a checkpoint, for a rank that was not told its name.

    If the result belongs to another save, that one has removed ours, and ours will not be published.
    """
    files.refresh()
    matches = [TEMPORARY.fullmatch(name) for name in files.names(path.parent)]
    names = [found[0] for found in matches if found and (found["name"], found["state"]) == (path.name, "saving")]
    if len(names) != 1:
        raise superseded(path)
    return path.parent / names[0]


def publish(files: Files, staging: Path, path: Path) -> None:
    """Gives a complete staging directory its name, and removes the checkpoint that had it."""
    files.sync_directory(staging)
    _check_replaceable(files, path)
    try:
        files.rename(staging, path)
    except OSError as error:
        if error.errno not in (errno.ENOTEMPTY, errno.EEXIST):
            raise
        _exchange(files, staging, path)
    # The new name must be durable before the old files go.
    files.sync_directory(path.parent)
    with _removing(staging):
        _remove(files, staging, path)


def _exchange(files: Files, staging: Path, path: Path) -> None:
    try:
        files.exchange(staging, path)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        # A directory of a data set cannot be moved. The shards of each save have other names, so the rename of
        # `.metadata` replaces the checkpoint in one step too.
        old, new = files.names(path), files.names(staging)
        for name in sorted(new, key=lambda name: name.endswith(".metadata")):
            if name.endswith(".metadata"):
                files.sync_directory(path)
            files.rename(staging / name, path / name)
        files.sync_directory(path)
        for name in set(old) - set(new):
            with _removing(path / name):
                files.rm_file(path / name)


def superseded(path: Path) -> RuntimeError:
    return RuntimeError(
        f"the checkpoint {path} was not saved, because its staging directory is gone; "
        "check that all ranks see the same file system, and that no other job saves to this path"
    )


def _temporary(path: Path, state: str) -> Path:
    return path.parent / f".{path.name}.{uuid.uuid4().hex}.{state}"


def _make_parents(files: Files, path: Path) -> None:
    missing = [parent for parent in path.parents if not files.exists(parent)]
    files.mkdir(path.parent)
    for directory in missing:
        files.sync_directory(directory.parent)


def _check_replaceable(files: Files, path: Path) -> int:
    """Raises an error if a path has anything but a checkpoint. Returns the permissions for its successor."""
    try:
        mode = files.stat(path).st_mode
    except FileNotFoundError:
        return 0o777
    if not stat.S_ISDIR(mode):
        raise FileExistsError(f"cannot save a checkpoint as {path}, which is a file or a symlink; use another path")
    if foreign := _foreign(files, path):
        raise FileExistsError(
            f"cannot replace {path}, because {foreign!r} in it is no part of a checkpoint; "
            "move that elsewhere, or use another path"
        )
    return stat.S_IMODE(mode)


def _foreign(files: Files, directory: Path) -> str | None:
    """An entry of a directory that DCP has not written."""
    entries = files.entries(directory).items()
    return next((name for name, is_file in entries if not is_file or not CHECKPOINT_FILE.fullmatch(name)), None)


def _remove(files: Files, directory: Path, path: Path) -> None:
    """Removes a temporary directory beside `path`, unless a program has put something else into it."""
    removed = _temporary(path, "removing")
    files.rename(directory, removed)
    if foreign := _foreign(files, removed):
        warnings.warn(f"{removed} is kept, because {foreign!r} in it is no part of a checkpoint; remove it yourself")
    else:
        files.remove_tree(removed)


@contextlib.contextmanager
def _removing(directory: Path) -> Iterator[None]:
    """A save does not fail because of a directory that it cannot remove. The next save tries again."""
    try:
        yield
    except FileNotFoundError:
        # The directory was published, or another save removes it.
        pass
    except OSError as error:
        warnings.warn(f"cannot remove {directory}: {error}")
