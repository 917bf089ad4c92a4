"""Selects how a client reaches its cluster: with the managers and the key in a cluster file, or through a mount."""

import os
import sys
from pathlib import Path
from typing import NamedTuple

from penstock._mount import table

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib


class Connection(NamedTuple):
    """The addresses of the managers, and the secret key of the client."""

    managers: tuple[str, ...]
    key: str


Route = Connection | table.Mounts


def select(given: str | os.PathLike[str] | None) -> Route:
    """The first of these: the given file or mount point, what a variable names, the cluster here, the only mount."""
    if given:
        return table.at(given) if os.path.isdir(given) else load(Path(given))
    if file := os.environ.get("PENSTOCK_CLUSTER"):
        return load(Path(file))
    if point := os.environ.get("PENSTOCK_MOUNT"):
        return table.at(point)
    data = os.environ.get("PENSTOCK_DATA")
    path = Path(data or "penstock-data", "cluster.toml")
    # The working directory itself may be closed to this user.
    if data or os.path.lexists(path.parent):
        try:
            return load(path)
        except (FileNotFoundError, NotADirectoryError):
            pass
        except PermissionError:
            # Any other mount could belong to another cluster, or show another tree as the root.
            real = os.path.realpath(path)
            own = [it for it in table.usable() if os.path.isabs(it.source) and os.path.realpath(it.source) == real]
            if not own:
                raise
            return table.only(own)
    # A program that is meant for a development cluster must never reach the real one.
    if data:
        raise ValueError(f"no cluster is selected: {path} does not exist; start the cluster, or unset PENSTOCK_DATA")
    if mounts := table.only(table.usable()):
        return mounts
    raise ValueError(
        "no cluster is selected, and neither root nor this user has mounted one; "
        "mount it, give its file, or set PENSTOCK_CLUSTER"
    )


def load(path: Path) -> Connection:
    """Reads a cluster file."""
    try:
        with path.open("rb") as opened:
            settings = tomllib.load(opened)
    except PermissionError as error:
        error.strerror = f"this user cannot read the cluster file; ask for a key of your own, or {table.REMEDY}"
        raise
    addresses = settings.get("mgmtd")
    if not isinstance(addresses, list) or not addresses:
        raise ValueError(f"{path} lists no manager: `mgmtd` is empty")
    return Connection(tuple(map(str, addresses)), str(settings.get("key", "")))
