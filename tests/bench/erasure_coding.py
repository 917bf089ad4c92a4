"""Measures erasure coding with 4+2 on seven storage nodes: the space, reads beside those of three replicas, and a rebuild.

usage: scripts/bench erasure-coding [FILES [KIB]]     the small files of each form [default: 10000 256]
"""

import functools
import json
import os
import random
import shutil
import statistics
import sys
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import penstock
from suite import admin, run

KIB, MIB = 1 << 10, 1 << 20
DATA = Path(os.environ["PENSTOCK_DATA"])
MOUNT = DATA / "mnt"
FILES, SMALL, LARGE = int(sys.argv[1]), int(sys.argv[2]) * KIB, 128 * MIB
FORMS = ("replicated", "coded")
ROUNDS, SECONDS = 5, 2
NOISE = os.urandom(LARGE)
client = penstock.Client()


def write(directory, lengths):
    def write_one(number):
        start = random.randrange(LARGE - lengths[number] + 1)
        with client.open(f"/{directory}/{number}", "wb") as file:
            file.write(NOISE[start : start + lengths[number]])

    (MOUNT / directory).mkdir(parents=True)
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(write_one, range(len(lengths))))


def write_files(form):
    write(f"{form}/small", [SMALL] * FILES)
    write(f"{form}/large", [LARGE] * 8)


def convert(directory):
    """Returns the seconds that it took."""
    began = time.monotonic()
    run("penstock", "fileset", "set", MOUNT / directory, "--table", 2, "--after", "1s")
    while " 0 B waiting" not in run("penstock", "fileset", "show", MOUNT / directory):
        time.sleep(0.5)
    return time.monotonic() - began


def settled_space():
    """The used bytes of all disks, when they have been the same for 8 s."""
    seen = []
    while len(seen) < 9 or len(set(seen[-9:])) > 1:
        seen.append(sum(disk["used_bytes"] for disk in admin("disk", "list")))
        time.sleep(1)
    return seen[-1]


def space():
    print("| files | three replicas | 4+2 |\n| --- | --- | --- |")
    empty = settled_space()
    for name, least, most, count in [("256 KiB to 1 MiB", 256 * KIB, MIB, 300), ("1 to 4 MiB", MIB, 4 * MIB, 150), ("64 to 128 MiB", 64 * MIB, LARGE, 5)]:
        lengths = [least + (most - least) * (2 * number + 1) // (2 * count) for number in range(count)]
        write(name, lengths)
        replicated = settled_space()
        convert(name)
        coded = settled_space()
        print(f"| {name} | {(replicated - empty) / sum(lengths):.2f} | {(coded - empty) / sum(lengths):.2f} |")
        empty = coded


def with_fio(form, length):
    """Reads in a second, through the mount and past its page cache."""
    files = ":".join(str(it) for it in (MOUNT / form / "large").iterdir())
    job = f"--name=reads --readonly --rw=randread --direct=1 --ioengine=libaio --iodepth=16 --bs={length} --runtime={SECONDS} --time_based"
    return json.loads(run("fio", *job.split(), f"--filename={files}", "--output-format=json"))["jobs"][0]["read"]["iops"]


def with_python(source, size):
    """A load that reads batches of 64 ranges of files with this size. `source` gives a random path or open file of a form."""

    def load(form, length):
        buffers, began, reads = [bytearray(length) for _ in range(64)], time.monotonic(), 0
        while time.monotonic() < began + SECONDS:
            ranges = [(source(form), length * random.randrange(size // length), it) for it in buffers]
            assert client.read_ranges_into(ranges) == [length] * len(buffers)
            reads += len(buffers)
        return reads / (time.monotonic() - began)

    return load


@functools.cache
def open_files(form):
    """They have a client of their own, so that the other loads have to open their files."""
    own = penstock.Client()
    return [own.open(f"/{form}/small/{number}", "rb", buffering=0) for number in range(FILES)]


by_path = with_python(lambda form: f"/{form}/small/{random.randrange(FILES)}", SMALL)
LOADS = {
    "fio, 4 KiB": (with_fio, 4 * KIB),
    "fio, 1 MiB": (with_fio, MIB),
    "Python, 1 MiB of 8 files": (with_python(lambda form: f"/{form}/large/{random.randrange(8)}", LARGE), MIB),
    f"Python, 4 KiB of {FILES:,} files": (by_path, 4 * KIB),
    f"Python, {SMALL // KIB:,} KiB of {FILES:,} files": (by_path, SMALL),
    f"Python, 4 KiB of {FILES:,} open files": (with_python(lambda form: random.choice(open_files(form)), SMALL), 4 * KIB),
}


def reads(title):
    """The forms alternate, so that both get the same noise."""
    print(f"\n| {title} | replicated | coded | ratio |\n| --- | --- | --- | --- |")
    for name, (load, length) in LOADS.items():
        pairs = [[load(form, length) for form in FORMS] for _ in range(1 + ROUNDS)][1:]
        rates, ratios = [statistics.median(it) for it in zip(*pairs)], sorted(coded / replicated for replicated, coded in pairs)
        print(f"| {name} | {rates[0]:,.0f}/s | {rates[1]:,.0f}/s | {statistics.median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f}) |")


def counted(name, without):
    """The sum of a counter over the storage nodes."""
    services = json.loads((DATA / "dev.json").read_text())["services"]
    addresses = [it["admin_address"] for it in services if it["kind"] == "storage" and it["node"] != without]
    pages = [urllib.request.urlopen(f"http://{it}/metrics").read().decode() for it in addresses]
    return sum(float(line.split()[1]) for page in pages for line in page.splitlines() if line.startswith(f"penstock_storage_{name}_total "))


def rebuild(node, load):
    """Has the members of a node that is away rebuilt, while `load` runs again and again. Returns its median."""

    def traffic():
        return [counted(name, node) / MIB for name in ("rebuilt_bytes", "shard_read_bytes")]

    before, began, rates = traffic(), time.monotonic(), []
    run("penstock", "admin", "config", "set", "mgmtd.jobs.node_away_ms", 1000)
    while any(it["node"] == node or it["state"] != "serving" for chain in admin("chain", "list") for it in chain["targets"]):
        rates.append(load())
    seconds, (rebuilt, read) = time.monotonic() - began, [after - it for after, it in zip(traffic(), before)]
    print(f"{rebuilt:,.0f} MiB are rebuilt in {seconds:.1f} s from {read:,.0f} MiB, which is {read / rebuilt:.1f} times as much")
    return statistics.median(rates)


admin("chain", "create", "--code", "4+2", "--table", 2)
space()
write_files("coded")
print(f"\n{(FILES * SMALL + 8 * LARGE) / MIB:,.0f} MiB in {FILES + 8:,} files are coded in {convert('coded'):.0f} s")
# The replicated files get the space that the conversion has freed.
settled_space()
write_files("replicated")
settled_space()
reads("all nodes")
run("penstock", "dev", "kill", "storage-1")
reads("a node is away")

# Otherwise the copies of replicas would count as part of the rebuild.
open_files.cache_clear()
shutil.rmtree(MOUNT / "replicated")
settled_space()
alone = statistics.median(with_fio("coded", 4 * KIB) for _ in range(ROUNDS))
print("\nwith reads: ", end="")
beside = rebuild(1, lambda: with_fio("coded", 4 * KIB))
print(f"reads of 4 KiB: {alone:,.0f}/s before the rebuild, and {beside:,.0f}/s beside it")
run("penstock", "admin", "config", "unset", "mgmtd.jobs.node_away_ms")
run("penstock", "dev", "start", "storage-1")
run("penstock", "dev", "kill", "storage-2")
print("without reads: ", end="")
rebuild(2, lambda: time.sleep(0.2) or 0)
