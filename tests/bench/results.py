"""Measures this machine, and writes docs/reference/benchmarks/results.md and the chart of the README. Needs root, and an idle machine.

usage: scripts/bench results [NAME=DIRECTORY...]     mounts of other file systems on the same disk as /var/tmp, to compare with

PENSTOCK_BIN names the program. It takes about six minutes, and two more for each other file system.
"""

import datetime
import json
import os
import sys

from matplotlib import pyplot, rcParams
from suite import TOP, Cluster, isolate, penstock, script

SHORT = "--size 256 --rounds 3 --seconds 1"
UNITS = {"bytes_per_second": (" MiB/s", 1 << 20), "per_second": ("/s", 1), "microseconds": (" us", 1)}
MOUNT = {
    "write_1m_cached": "write 1 MiB, then fsync",
    "write_1m": "write 1 MiB, O_DIRECT, depth 8",
    "read_1m_cached": "read 1 MiB, nothing cached",
    "read_1m": "read 1 MiB, O_DIRECT, depth 16",
    "read_4k_single": "random read 4 KiB, depth 1",
    "read_4k": "random read 4 KiB, depth 32",
    "overwrite_4k": "random overwrite 4 KiB",
    "create_1": "create files, 1 thread",
    "stat_1": "stat files, nothing cached, 1 thread",
    "remove_1": "remove files, 1 thread",
    "create_4": "create files, 4 threads",
}
CHARTED = ["write_1m_cached", "read_1m", "read_4k", "overwrite_4k", "create_1", "remove_1"]
CHAIN = {
    "read_1m": "read 1 MiB, depth 16",
    "read_4k": "random read 4 KiB, depth 64",
    "write_1m": "durable write 1 MiB, depth 16",
    "overwrite_4k": "durable overwrite 4 KiB, depth 64",
}


def measure(command):
    print(f"penstock bench {command}", flush=True)
    found = json.loads(penstock("bench", *command.split(), "--json"))
    return found["figures"] if "figures" in found else found


def cell(figure, column="penstock"):
    suffix, divisor = UNITS[figure["unit"]]
    return f"{figure[column] / divisor:,.0f}{suffix}"


def section(title, command, text, head, rows):
    lines = [head, ["---"] * len(head), *rows]
    return f"## {title}\n\n`penstock bench {command}`\n\n{text}\n\n" + "".join(f"| {' | '.join(line)} |\n" for line in lines)


def beside_fio(title, command, text):
    figures = measure(command)
    rows = []
    for key, what in CHAIN.items():
        if rate := figures.get(key):
            ratio = f"{rate['ratio']:.2f} ({min(rate['ratios']):.2f} to {max(rate['ratios']):.2f})"
            rows.append([what, cell(rate), cell(rate, "raw"), ratio, cell(figures[f"{key}_cpu"]), cell(figures[f"{key}_cpu_client"])])
    head = ["what", "Penstock", "fio", "ratio (rounds)", "CPU per operation", "of the client"]
    return section(title, command, text, head, rows)


def mounts(others):
    """The figures of a new cluster and of the other file systems, by their names."""
    with Cluster() as cluster:
        figures = {"Penstock": measure(f"mount {cluster.mount} --raw . {SHORT}")}
    return figures | {name: measure(f"mount {directory} --raw . {SHORT}") for name, directory in others.items()}


def draw(systems):
    rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "penstock", "font.family": "sans-serif", "font.size": 9})
    chart, plots = pyplot.subplots(2, 3, figsize=(10, 1.2 + 0.6 * len(systems)), sharey=True, layout="constrained")
    for plot, key in zip(plots.flat, CHARTED):
        figures = [it[key] for it in reversed(systems.values())]
        colors = ["#aab2bd"] * (len(systems) - 1) + ["#1f6feb"]
        bars = plot.barh(list(reversed(systems)), [it["penstock"] for it in figures], color=colors)
        plot.bar_label(bars, [cell(it) for it in figures], padding=3)
        plot.set_title(MOUNT[key], loc="left", fontsize=10)
        plot.set(xticks=[], xlim=(0, 1.45 * max(it["penstock"] for it in figures)), frame_on=False)
        plot.tick_params(length=0)
    chart.savefig(TOP / "docs/images/benchmarks.svg", metadata={"Date": None, "Creator": None})


def mount_section(systems):
    rows = [[what, *(cell(it[key]) for it in systems.values()), cell(systems["Penstock"][key], "raw")] for key, what in MOUNT.items()]
    text = "Penstock is the cluster of `penstock dev up`: three replicas on one disk. The file systems ran one after the other."
    return section("Through a mount", f"mount DIR --raw DIR {SHORT}", text, ["what", *systems, "local disk"], rows)


def namespace_section():
    figures = measure("meta")
    steps = {"create": "files created", "stat": "names looked up", "list": "names listed", "remove": "files removed"}
    rows = [[what, cell(figures[f"{key}_1"]), cell(figures[f"{key}_16"])] for key, what in steps.items()]
    text = "Clients without a mount work on 20,000 empty files. The metadata server syncs within 10 ms."
    return section("The namespace", "meta", text, ["what", "1 client", "16 clients"], rows)


def access_section():
    command, rows = "access --rounds 5", []
    for it in measure(command):
        rate, ratio, cpu = f"{it['reads_per_second']:,.0f}", f"{it['ratio']:.2f}", f"{it['cpu_microseconds']:,.0f} us"
        rows.append([it["transport"], f"{it['bytes'] // 1024:,} KiB", it["protection"], rate, ratio, cpu])
    head = ["transport", "read", "protection", "reads per second", "of the open cluster", "CPU per read"]
    return section("Keys, grants and encryption", command, "An open and a protected cluster are measured in turns.", head, rows)


if any("=/" not in word for word in sys.argv[1:]):
    sys.exit(__doc__)
others = dict(word.split("=", 1) for word in sys.argv[1:])
script("packages", "fio:fio")
isolate(environment="bench")
systems = mounts(others)
shared = "Large writes are compared with a third of the speed of fio, because all three replicas are on one disk."
sections = [
    mount_section(systems),
    beside_fio("One chain, without a mount", f"chain {SHORT}", shared),
    beside_fio("Rings", f"ring {SHORT}", "The same through a ring of a mount."),
    namespace_section(),
    access_section(),
]
draw(systems)
head = f"""# Results

`scripts/bench results` has written this page: {penstock("--version").strip()} on {os.cpu_count()} cores, {datetime.date.today()}.
Each figure is the median of its rounds. [How to read them](index.md).

![Throughput and IOPS of the mount](../../images/benchmarks.svg)
"""
(TOP / "docs/reference/benchmarks/results.md").write_text("\n".join([head, *sections]))
