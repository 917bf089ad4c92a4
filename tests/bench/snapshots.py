"""Measures snapshots and clones. Needs root and an idle machine.

usage: scripts/bench snapshots large [FILES]                      snapshots and clones of a million files
       scripts/bench snapshots workspace [DIRECTORY=COMMAND...]   a clone of 50,000 files, then `git status` and a build in it
       scripts/bench snapshots copies [FILES]                     sends 100 changes among 100,000 files, and reads 30 snapshots of them

For other file systems, give the absolute path of a mount and the command that clones there, like '/mnt/moosefs=mfsmakesnapshot'.
PENSTOCK_BIN names the program. Times include the start of the command.
"""

import os
import random
import resource
import statistics
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.request import urlopen

from suite import PROGRAM, TOP, Cluster, isolate, run, script, seconds

MAKEFILE = "all: $(patsubst %.c,%.o,$(wildcard 0/*.c))\n\tar rc all.a $^\n"


def make_tree(top, files, per_directory):
    for number in range(1000):
        (top / f"part/{number // per_directory}").mkdir(parents=True, exist_ok=True)
        (top / f"part/{number // per_directory}/{number}").write_text("data")
    for number in range(1, files // 1000):
        run(PROGRAM, "clone", top / "part", top / str(number))


def copies(cluster, files):
    top = cluster.mount / "lab"
    make_tree(top, files, 20)

    def count(*words):
        page = urlopen(f"http://{cluster.services()['meta-1']['admin_address']}/metrics").read().decode()
        return sum(int(line.split()[-1]) for line in page.splitlines() if line[:1] != "#" and all(word in line for word in words))

    def change(count):
        for number in random.sample(range(1000, files), count):
            (top / f"{number // 1000}/{number % 1000 // 20}/{number % 1000}").write_text("new data")

    send = [PROGRAM, "snapshot", "send", top, "far", "--", TOP / "deploy/send/penstock-rsync", "far"]
    print(f"first send of {files} files: {seconds(run, *send):.1f} s")
    run("sh", "-c", "cp -a far plain; sync -f plain")
    for night in range(3):
        change(100)
        before, took = count("net_requests_total", "meta.diff"), seconds(run, *send)
        run(PROGRAM, "snapshot", "create", top, night)
        plain = seconds(run, "rsync", "-a", f"{top}/.snapshots/{night}/", "plain")
        print(f"send of 100 changes: {count('net_requests_total', 'meta.diff') - before} requests, {took:.2f} s; rsync -a: {plain:.2f} s")
    run("diff", "-r", "-x", ".penstock-copy", "far", "plain")
    for night in range(3, 30):
        change(10)
        run(PROGRAM, "snapshot", "create", top, night)
    # The server also commits by itself, for example when it renews leases.
    time.sleep(60)
    before = count("kv_commits_total")
    took = seconds(run, "du", "-s", *(f"{top}/.snapshots/{night}" for night in range(30)))
    after = count("kv_commits_total")
    time.sleep(took)
    print(f"du of 30 snapshots: {took:.0f} s, {after - before} commits; idle for as long: {count('kv_commits_total') - after} commits")


def large(mount, files):
    top = mount / "large"
    make_tree(top, files, 10)
    print(f"first snapshot of {files} files: {seconds(run, PROGRAM, 'snapshot', 'create', top, 'first'):.2f} s")

    def median(what, command, before=lambda: None):
        times = [before() or seconds(run, PROGRAM, *command(number)) for number in range(5)]
        print(f"{what}: {statistics.median(times) * 1000:.0f} ms, at most {max(times) * 1000:.0f} ms")

    median("another snapshot", lambda number: ["snapshot", "create", top, f"idle-{number}"])
    median("a lazy clone", lambda number: ["clone", "--lazy", top, mount / f"clone-{number}"])
    resource.setrlimit(resource.RLIMIT_NOFILE, (4096, 4096))
    writers = [os.open(top / f"written-{number}", os.O_WRONLY | os.O_CREAT | os.O_APPEND) for number in range(1000)]

    def write():
        with ThreadPoolExecutor(16) as pool:
            list(pool.map(lambda file: (os.write(file, b"line\n"), os.fsync(file)), writers))
        # Pauses of writers take at most a tenth of the time.
        time.sleep(5)

    median("a snapshot with 1,000 files open for writing", lambda number: ["snapshot", "create", top, f"busy-{number}"], write)
    for file in writers:
        os.close(file)


def workspace(scratch, systems):
    source = scratch / "source"
    for number in range(50_000):
        (source / str(number // 100)).mkdir(parents=True, exist_ok=True)
        (source / f"{number // 100}/{number}.c").write_text(f"int f{number}(void) {{ return {number}; }}\n")
    (source / "Makefile").write_text(MAKEFILE)
    git = "git -c user.name=a -c user.email=a@example.org -c gc.auto=0"
    run("sh", "-ec", f"cd {source}; git init -q; git -c core.bigFileThreshold=1 add .; {git} commit -qm all; git repack -adq")
    for directory, _ in systems:
        base = Path(directory, "base")
        run("sh", "-ec", f"mkdir {base}; cd {source}; ls -A | xargs -P 16 -n 8 cp -a -t {base}; sync -f {base}")
    print("| clone with | first clone | another one | `git status` | build | the last three |\n" + "| --- " * 6 + "|", flush=True)
    for directory, command in systems:
        base, first, clone = (Path(directory, name) for name in ("base", "first", "clone"))
        steps = [[*command.split(), base, it] for it in (first, clone)] + [["git", "-C", clone, "status"], ["make", "-C", clone, "-j2"]]
        times = [seconds(run, *step) for step in steps]
        name = " ".join(Path(word).name for word in command.split())
        print(f"| `{name}` | " + " | ".join(f"{it:.2f} s" for it in [*times, sum(times[1:])]) + " |", flush=True)


if sys.argv[1:2] not in (["large"], ["workspace"], ["copies"]):
    sys.exit(__doc__)
script("packages", "git:git", "make:make", "gcc:gcc", "rsync:rsync")
isolate()
with Cluster("--storage", 3, "--replicas", 3, "--trusted-network") as cluster:
    if sys.argv[1] == "large":
        large(cluster.mount, int((sys.argv[2:] or [1_000_000])[0]))
    elif sys.argv[1] == "copies":
        copies(cluster, int((sys.argv[2:] or [100_000])[0]))
    else:
        workspace(Path.cwd(), [(cluster.mount, f"{PROGRAM} clone --lazy"), *(it.split("=", 1) for it in sys.argv[2:])])
