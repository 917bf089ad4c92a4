"""Finds the mount of a path, with the name that 3FS's module `hf3fs_fuse.fuse` has for it."""

import os
from typing import TYPE_CHECKING

from hf3fs_py_usrbio import extract_mount_point

if TYPE_CHECKING:
    from _typeshed import StrPath

__all__ = ["get_mount_point"]


def get_mount_point(p: "StrPath") -> str:
    """The real path of the mount point above `p`, which need not exist. Raises `ValueError` if there is none.

    3FS assumes that a mount point is two levels below the root. This function finds it at any depth.
    """
    mount = extract_mount_point(os.path.realpath(p))
    if mount is None:
        raise ValueError(f"{p} is not on a mount of Penstock")
    return mount
