"""Measures this machine, and writes docs/reference/benchmarks/results.md and the chart of the README. Needs root, and an idle machine.

usage: scripts/bench results [--trial] [NAME=MOUNT...]

Each MOUNT is the absolute path of another file system on the same disk as /var/tmp, to compare with.
With --trial, all sizes are tiny, and the page and the chart are written below target/trial instead.
It takes about ten minutes, and five more for each other file system.
"""

import datetime
import json
import os
import sys
import tempfile
from collections import defaultdict
from pathlib import Path
from statistics import median

import loads
from everyday import make_sources
from matplotlib import pyplot, rcParams
from suite import TARGET, TOP, Cluster, isolate, penstock, run, script, seconds

IS_TRIAL = "--trial" in sys.argv
DOCS = TARGET / "trial" if IS_TRIAL else TOP / "docs"
ROUNDS, SIZE_MIB, FILES, NAMES = (1, 64, 40, 1000) if IS_TRIAL else (3, 256, 1000, 5000)
SHORT = f"--size {SIZE_MIB} --rounds {ROUNDS} --seconds 1"
# As in production: each commit of the namespace is durable on a chain, and no memory is shared.
PRODUCTION = "--storage 3 --replicas 3 --kv chains --transport tcp --trusted-network"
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
CHARTED += ["tar x, small files", "cp -a, a Python environment", "git clone, small files"]
CHARTED += ["first epoch over these samples", "remove the job's files", "SQLite transactions"]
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


def table(head, rows):
    return "".join(f"| {' | '.join(line)} |\n" for line in [head, ["---"] * len(head), *rows])


def section(title, command, text, head, rows):
    return f"## {title}\n\n`penstock bench {command}`\n\n{text}\n\n{table(head, rows)}"


def beside_fio(title, command, text):
    figures = measure(command)
    rows = []
    for key, what in CHAIN.items():
        if rate := figures.get(key):
            ratio = f"{rate['ratio']:.2f} ({min(rate['ratios']):.2f} to {max(rate['ratios']):.2f})"
            rows.append([what, cell(rate), cell(rate, "raw"), ratio, cell(figures[f"{key}_cpu"]), cell(figures[f"{key}_cpu_client"])])
    head = ["what", "Penstock", "fio", "ratio (rounds)", "CPU per operation", "of the client"]
    return section(title, command, text, head, rows)


def cpu_seconds():
    """Of the whole machine, because the servers of the other file systems are not known."""
    user, nice, system, _, _, hard, soft = map(int, Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + hard + soft) / os.sysconf("SC_CLK_TCK")


def timed(load):
    for step, count, work in load:
        before = cpu_seconds()
        yield step, (count, seconds(work), cpu_seconds() - before)
        # The next step must not pay for the writes of this one.
        run("sync")


def programs(directories):
    """The count, the seconds and the CPU seconds of each step, by step and file system."""
    make_sources("source", FILES)
    found = defaultdict(lambda: defaultdict(list))
    for load in [lambda top: loads.everyday(top, FILES)] * ROUNDS + [lambda top: loads.job(top / "job", 4 * FILES, SIZE_MIB // 2)]:
        for name, directory in directories.items():
            print(f"programs on {name}")
            with tempfile.TemporaryDirectory(dir=directory) as work:
                for step, figures in timed(load(Path(work))):
                    found[step][name].append(figures)
    return {step: {name: list(map(median, zip(*rounds))) for name, rounds in systems.items()} for step, systems in found.items()}


def remove_tree(cluster):
    """The seconds that `remove-tree` takes for the files of the job."""
    remove = lambda top: cluster.admin("file", "remove-tree", f"/{top.name}")
    *_, (_, (_, took, _)) = timed(loads.job(cluster.mount / "job", 4 * FILES, SIZE_MIB // 2, remove))
    return took


def programs_section(steps, names, removal):
    rows = []
    for step, systems in steps.items():
        count, took, _ = systems["Penstock"]
        ratio = f"{took / min(systems[it][1] for it in names[1:]):.2f}" if names[1:] else ""
        rows.append([step, f"{count:,}", *(f"{wall:.2f} ({cpu:.2f})" for _, wall, cpu in systems.values()), ratio])
    return f"""## Everyday programs and a training job

The figures are seconds until the program ends, without a final sync. The CPU seconds of the whole machine are in
parentheses. The ratio is Penstock's time divided by that of the fastest other mount. Small files have about 4 KB.
The job begins with the copy of its environment, and runs once.

{table(["what", "count", *names, "local disk", "ratio"], rows)}
`penstock admin file remove-tree` removes the job's files in {removal:.2f} s, and frees their space in the background.
"""


def draw(systems, steps):
    rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "penstock", "font.family": "sans-serif", "font.size": 9})
    chart, plots = pyplot.subplots(4, 3, figsize=(10, 2 + 1.1 * len(systems)), sharey=True, layout="constrained")
    for plot, key in zip(plots.flat, CHARTED):
        rate = lambda count, took, _: {"unit": "per_second", "penstock": count / took}
        figures = [rate(*steps[key][name]) if key in steps else systems[name][key] for name in reversed(systems)]
        colors = ["#aab2bd"] * (len(systems) - 1) + ["#1f6feb"]
        bars = plot.barh(list(reversed(systems)), [it["penstock"] for it in figures], color=colors)
        plot.bar_label(bars, [cell(it) for it in figures], padding=3)
        plot.set_title(MOUNT.get(key, key), loc="left", fontsize=10)
        plot.set(xticks=[], xlim=(0, 1.45 * max(it["penstock"] for it in figures)), frame_on=False)
        plot.tick_params(length=0)
    chart.savefig(DOCS / "images/benchmarks.svg", metadata={"Date": None, "Creator": None})


def mount_section(systems):
    rows = [[what, *(cell(it[key]) for it in systems.values()), cell(systems["Penstock"][key], "raw")] for key, what in MOUNT.items()]
    text = f"Penstock is the cluster of `penstock dev up {PRODUCTION}`, on one disk.\nThe file systems ran one after the other."
    return section("Through a mount", f"mount DIR --raw DIR {SHORT}", text, ["what", *systems, "local disk"], rows)


def namespace_section():
    command = f"meta --store chains --files {NAMES} --rounds {ROUNDS}"
    figures = measure(command)
    steps = {"create": "files created", "stat": "names looked up", "list": "names listed", "remove": "files removed"}
    rows = [[what, cell(figures[f"{key}_1"]), cell(figures[f"{key}_16"])] for key, what in steps.items()]
    text = f"Clients without a mount work on {NAMES:,} empty files. Each commit is durable on three replicas before its answer."
    return section("The namespace", command, text, ["what", "1 client", "16 clients"], rows)


def access_section():
    command, rows = f"access --rounds {1 if IS_TRIAL else 5}", []
    for it in measure(command):
        rate, ratio, cpu = f"{it['reads_per_second']:,.0f}", f"{it['ratio']:.2f}", f"{it['cpu_microseconds']:,.0f} us"
        rows.append([it["transport"], f"{it['bytes'] // 1024:,} KiB", it["protection"], rate, ratio, cpu])
    head = ["transport", "read", "protection", "reads per second", "of the open cluster", "CPU per read"]
    return section("Keys, grants and encryption", command, "An open and a protected cluster are measured in turns.", head, rows)


words = [word for word in sys.argv[1:] if word != "--trial"]
if any("=/" not in word for word in words):
    sys.exit(__doc__)
others = dict(word.split("=", 1) for word in words)
script("packages", "fio:fio", "git:git")
isolate(environment="bench")
with Cluster(*PRODUCTION.split()) as cluster:
    directories = {"Penstock": cluster.mount} | others
    systems = {name: measure(f"mount {directory} --raw . {SHORT}") for name, directory in directories.items()}
    steps, removal = programs(directories | {"local disk": "."}), remove_tree(cluster)
shared = "Large writes are compared with a third of the speed of fio, because all three replicas are on one disk."
sections = [
    mount_section(systems),
    programs_section(steps, list(systems), removal),
    beside_fio("One chain, without a mount", f"chain --transport tcp {SHORT}", shared),
    beside_fio("Rings", f"ring --transport tcp {SHORT}", "The same through a ring of a mount."),
    namespace_section(),
    access_section(),
]
for directory in "images", "reference/benchmarks":
    (DOCS / directory).mkdir(parents=True, exist_ok=True)
draw(systems, steps)
head = f"""# Results

`scripts/bench results` has written this page: {penstock("--version").strip()} on {os.cpu_count()} cores, {datetime.date.today()}.
Each figure is the median of its rounds. [How to read them](index.md).

![Throughput and IOPS of the mount](../../images/benchmarks.svg)
"""
(DOCS / "reference/benchmarks/results.md").write_text("\n".join([head, *sections]))
