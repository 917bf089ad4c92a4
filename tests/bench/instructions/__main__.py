"""Counts what one operation costs each role. The counts depend little on the machine. Needs root.

usage: scripts/bench instructions DIR [--loads create,ring-read,...] [--passes native,strace,mount,meta,storage] [OPTION...]

Starts a cluster in the new directory DIR (three replicas, TCP, a trusted network), and runs all loads in each pass:

  native                 allocations, readings of the clock, context switches, requests, commits; CPU time as a hint
  strace                 system calls and requests of FUSE, one role at a time
  mount, meta, storage   instructions in user space, with this role under callgrind; `storage` is the sum of all nodes

What a role does when idle is subtracted, and its background work of the next second is included. Timers make a slow role share less
work, so compare instructions only at a similar number of commits, which is printed with them. Valgrind has no AVX-512, so checksums
count more than they would natively. With Valgrind 3.19, which lacks pidfd_open, rings copy large reads. DIR keeps counts.json, and
with --layers the call stacks as LOAD.ROLE.folded for flame graphs. Recording them slows a role down, and so adds commits.
"""

import argparse
import collections
import json
import os
import shutil
import signal
import statistics
import sys
import time

from loads import LOADS, WARM_UP, load
from meters import callgrind, layer_of, native, strace
from processes import ROLES, Cluster


def measure(cluster, meter, names, results):
    def timed(work):
        took = []
        return meter(lambda: (took.append(time.time()), work(), took.append(time.time()))), took[1] - took[0]

    # Counting has a cost of its own, which the empty pause shows. The median leaves out what happens only every few seconds.
    time.sleep(2)
    empty, pauses = timed(lambda: None)[0], [timed(lambda: time.sleep(2)) for _ in range(3)]
    idle = lambda key, took: empty[key] + took * max(0, statistics.median((it[key] - empty[key]) / pause for it, pause in pauses))
    for name in names:
        step, steps, depth, end = load(name, cluster.point)
        for number in range(steps, steps + WARM_UP):  # Connections and tables that are made at their first use.
            step(number)
        time.sleep(0.5)
        found, took = timed(lambda: ([step(number) for number in range(steps)], time.sleep(1)))
        end()
        folded = collections.defaultdict(list)
        for (role, key), count in found.items():
            count, counts = (count - idle((role, key), took)) / (steps * depth), results.setdefault(name, {}).setdefault(role, {})
            if key.startswith("stack "):
                folded[role] += [f"{key[6:]} {count:.2f}\n"] * (abs(count) >= 0.005)
                key = "layer " + layer_of(key[6:])
            counts[key] = counts.get(key, 0) + count
        for role, lines in folded.items():
            open(f"{cluster.top}/{name}.{role}.folded", "w").writelines(lines)
        json.dump(results, open(cluster.top + "/counts.json", "w"), indent=1)
        print(f"{name}: {took:.1f} s", file=sys.stderr, flush=True)


def main():
    parser = argparse.ArgumentParser(usage=argparse.SUPPRESS, description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("dir")
    parser.add_argument("--loads", default=",".join(LOADS), help=", ".join(LOADS))
    parser.add_argument("--passes", default="native,strace,mount,meta,storage")
    parser.add_argument("--layers", action="store_true", help="also print the instructions of each layer, and each kind of call")
    parser.add_argument("-o", dest="options", action="append", default=[], help="an option of the mount, such as dirsync")
    parser.add_argument("--nodes", type=int, default=3, help="the number of storage nodes (3)")
    args = parser.parse_args()
    names, passes, results = args.loads.split(","), args.passes.split(","), {}
    if unknown := (set(names) - set(LOADS)) | (set(passes) - {"native", "strace", *ROLES}):
        parser.error(f"unknown: {', '.join(unknown)}")
    if os.path.exists(args.dir):
        parser.error(f"{args.dir} exists; name a new directory")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    os.makedirs(args.dir)
    cluster = Cluster(os.path.realpath(args.dir), args.options, callers=80 if args.layers else 0, nodes=args.nodes)
    runs = [(None, lambda work: native(cluster, work))] if "native" in passes else []
    runs += [(None, lambda work, role=role: strace(cluster, role, work)) for role in ROLES if "strace" in passes]
    runs += [(role, lambda work, role=role: callgrind(cluster, role, work)) for role in ROLES if role in passes]
    try:
        cluster.make()
        for counted, meter in runs:
            cluster.start(counted)
            measure(cluster, meter, [it for it in LOADS if it in names], results)
            cluster.stop()
    finally:
        cluster.stop()
        shutil.rmtree(cluster.data, ignore_errors=True)
    columns = ["instructions", "commits under callgrind", "allocations", "clock readings", "system calls", "switches", "FUSE", "requests",
               "commits", "CPU us"]
    shown = lambda value: f"{value:,.0f}" if value >= 100 else f"{max(value, 0):.2f}"
    print(f"{'load':16}{'role':8}", *(f"{it:>9}" for it in columns), sep="  ")
    for name, roles in results.items():
        for role, counts in roles.items():
            print(f"{name:16}{role:8}", *(f"{shown(counts[it]) if it in counts else '':>{max(len(it), 9)}}" for it in columns), sep="  ")
            for kind in ["layer ", "call ", "FUSE "] if args.layers else []:
                parts = sorted(((value, key[len(kind):]) for key, value in counts.items() if key.startswith(kind) and value >= 0.05), reverse=True)
                if parts:
                    print("   ", ", ".join(f"{key} {shown(value)}" for value, key in parts))


if __name__ == "__main__":
    main()
