"""Simulates 1 to 16 metadata servers on FoundationDB, draws docs/images/scaling.svg, and prints the table for
docs/reference/benchmarks/namespace.md. The results do not depend on the machine.

usage: scripts/bench scaling [FILE]        FILE has the output of `penstock-sim --scaling`; without it, that program is built and run
"""

import json
import sys
from pathlib import Path

from matplotlib import pyplot, rcParams
from suite import TARGET, TOP, run, script

LINES = {"own_directories": "a directory for each client", "one_directory": "one directory for all"}

if sys.argv[1:]:
    output = Path(sys.argv[1]).read_text()
else:
    script("build", "penstock-sim")
    output = run(TARGET / "release/penstock-sim", "--scaling")
rows = [json.loads(line) for line in output.splitlines()]
servers = [row["servers"] for row in rows]
rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "penstock", "font.family": "sans-serif", "font.size": 9})
chart, plot = pyplot.subplots(figsize=(6, 3.2), layout="constrained")
for key, label in LINES.items():
    plot.plot(servers, [row[key] for row in rows], marker="o", label=label)
plot.set(title="Files created per second (simulated)", xlabel="metadata servers, each with 256 clients", xticks=servers, ylim=0)
plot.yaxis.set_major_formatter("{x:,.0f}")
plot.spines[["top", "right"]].set_visible(False)
plot.legend(frameon=False)
chart.savefig(TOP / "docs/images/scaling.svg", metadata={"Date": None, "Creator": None})
print(f"| servers | {' | '.join(LINES.values())} | commits for each create |\n| --- | --- | --- | --- |")
for row in rows:
    print(f"| {row['servers']} |", *(f"{row[key]:,} |" for key in LINES), f"{row['commits_per_create']:.2f} |")
