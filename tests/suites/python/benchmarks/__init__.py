"""What the parts of `scripts/bench training` share. Each part is a module with a function `run(bench)`."""

import os
import statistics
import time
from dataclasses import dataclass
from pathlib import Path

# Each way is measured this often, in turn with the others, and the median counts.
ROUNDS = 3


@dataclass
class Bench:
    """The empty directories of one part."""

    # The cluster file.
    cluster: str
    # A directory in the cluster, and the same one in the mount.
    directory: str
    mounted: Path
    # A directory on the disk that the cluster uses.
    local: Path

    def make_cold(self):
        """Removes the files of all directories and of the storage nodes from the page cache. Programs stay in it."""
        for top in (self.local, self.mounted, *Path(self.cluster).parent.glob("storage-*")):
            for path in top.rglob("*"):
                try:
                    if path.is_file():
                        with path.open("rb") as file:
                            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                except FileNotFoundError:
                    # A storage node has just removed it.
                    pass


def seconds(function, *arguments):
    """How long a call takes."""
    begin = time.perf_counter()
    function(*arguments)
    return time.perf_counter() - begin


def medians(ways):
    """Calls each function of a dictionary in each round. Returns the median of its results."""
    rounds = [{name: way() for name, way in ways.items()} for _ in range(ROUNDS)]
    return {name: statistics.median(results[name] for results in rounds) for name in ways}


def report(job, value, unit, base=None, *, at_least=None, at_most=None):
    """Prints a row of the table. `base` is a name and a value. The goal is for the ratio to it, or else for the value."""
    judged = value / base[1] if base else value
    compared = f"{base[0]}: {_number(base[1])} {unit} | {judged:.2f}" if base else " | "
    goal = ""
    if at_least is not None:
        goal = f"≥ {_number(at_least)}: {'met' if judged >= at_least else '**missed**'}"
    if at_most is not None:
        goal = f"≤ {_number(at_most)}: {'met' if judged <= at_most else '**missed**'}"
    print(f"| {job} | {_number(value)} {unit} | {compared} | {goal} |", flush=True)


def _number(value):
    return f"{value:,.0f}" if value >= 100 else f"{value:.2f}"
