"""Finds the managers of a cluster, as `penstock mount` does."""

import os
import sys
from pathlib import Path

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib


def file(given: str | os.PathLike[str] | None) -> Path:
    """The cluster file to use: the given one, that of `PENSTOCK_CLUSTER`, or that of the development cluster here."""
    chosen = given or os.environ.get("PENSTOCK_CLUSTER")
    if chosen:
        return Path(chosen)
    path = Path(os.environ.get("PENSTOCK_DATA") or "penstock-data", "cluster.toml")
    if not path.exists():
        raise ValueError("no cluster is selected; give its file, or set PENSTOCK_CLUSTER")
    return path


def load(given: str | os.PathLike[str] | None) -> tuple[list[str], str]:
    """The addresses of the managers in a cluster file, and the secret key of the client."""
    path = file(given)
    with path.open("rb") as opened:
        settings = tomllib.load(opened)
    addresses = settings.get("mgmtd")
    if not isinstance(addresses, list) or not addresses:
        raise ValueError(f"{path} lists no manager: `mgmtd` is empty")
    return [str(address) for address in addresses], str(settings.get("key", ""))
