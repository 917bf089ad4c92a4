"""Refuses the versions of an engine with which its adapter was not tested.

The interfaces of the engines change with each minor release. An adapter then fails with an obscure error, or its keys
lack a new fact, and the engine loads wrong values.
"""

import os

# With the value 1, an adapter accepts each version of its engine.
OVERRIDE = "PENSTOCK_UNTESTED_ENGINE"


def require_version(engine: str, installed: str, supported: str) -> None:
    """Raises `ImportError` unless `installed` belongs to the minor release `supported`, such as "1.0"."""
    if installed.split(".")[:2] != supported.split(".") and os.environ.get(OVERRIDE) != "1":
        raise ImportError(
            f"this release of Penstock supports {engine} {supported}.x, but {installed} is installed; install a "
            f"supported version, or set {OVERRIDE}=1 to try this one at the risk of wrong answers"
        )
