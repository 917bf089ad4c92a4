"""Kills all processes of a cluster, damages one file of one server, and starts the cluster. Every synced file must be right or give an error.

The files have had other content before, and one storage node has missed the last writes. So a server that falls back to an older state shows.
The damaged server starts before the other storage nodes, and so does the one that is behind.
"""

import errno
import os
import random
import subprocess
import time
from collections import Counter
from contextlib import contextmanager

from suite import PYTHON, Cluster, put, run, until

BLOCK = 4096
LENGTHS = [100, 5000, 70_000, 1_200_000]
FILES = 24
# Data that cannot be read within this time counts as unavailable. The mount itself would answer EIO only after a minute. It is longer than
# the time for which the managers wait for a missing replica (protocol DU5).
READ_LIMIT = 45
# For each file, prints its number and "right", "wrong" or the number of an error.
READER = """
import os, sys
for name in sorted(os.listdir(sys.argv[2])):
    try:
        found = open(os.path.join(sys.argv[1], name), 'rb').read()
        print(name, 'right' if found == open(os.path.join(sys.argv[2], name), 'rb').read() else 'wrong', flush=True)
    except OSError as error:
        print(name, error.errno, flush=True)
"""


@contextmanager
def killed_cluster(*options):
    """Gives the cluster, and a function that puts the data directory of each server back as it was after the kill."""
    with Cluster(*options) as cluster:
        expected, draw = cluster.dir / "expected", random.Random(1)
        expected.mkdir()
        for generation in range(3):
            if generation == 2:
                cluster.dev("kill", "storage-3")
            for number in range(FILES):
                content, path = draw.randbytes(LENGTHS[number % len(LENGTHS)] + generation), cluster.mount / f"file-{number}"
                (expected / path.name).write_bytes(content)
                if number % 3:
                    put(path, content)
                else:
                    put(cluster.mount / "new", content)
                    (cluster.mount / "new").rename(path)
        run("sync", cluster.mount)
        cluster.kill_all()
        servers = [path.parent for path in cluster.dir.glob("*/config.toml")]
        for server in servers:
            run("cp", "-a", "--sparse=always", server / "data", server / "saved")

        def restore():
            cluster.kill_all()
            for server in servers:
                run("rm", "-r", server / "data")
                run("cp", "-a", "--sparse=always", server / "saved", server / "data")
            for log in cluster.dir.glob("logs/*"):
                log.unlink()

        yield cluster, restore


def used_blocks(path):
    """The offsets of the blocks of a file that are not all zeros."""
    offsets, offset = [], 0
    with open(path, "rb", buffering=0) as file:
        while True:
            try:
                offset = file.seek(offset, os.SEEK_DATA)
            except OSError:
                return offsets
            if file.read(BLOCK).strip(b"\0"):
                offsets.append(offset)
            offset += BLOCK


def damage(path, offset, kind, draw):
    """Damages the block at an offset. The length of the file stays."""
    with open(path, "r+b", buffering=0) as file:
        block = bytearray(os.pread(file.fileno(), BLOCK, offset))
        if kind == "bit":
            block[draw.randrange(len(block.rstrip(b"\0")))] ^= 1 << draw.randrange(8)
        else:
            block = bytes(len(block)) if kind == "zeros" else draw.randbytes(len(block))
        os.pwrite(file.fileno(), block, offset)


def start(cluster):
    """Starts all servers without waiting until they are ready. Returns the messages of those that have refused to start."""
    for name in ["mgmtd-1", "storage-3", "storage-1", "storage-2", "meta-1"]:
        if name == "storage-2":
            time.sleep(1.5)
        starting = cluster.begin_start(name)
        until(f"{name} to start", lambda: starting.poll() is not None or cluster.services()[name]["pid"])
        starting.kill()
        starting.communicate()

    def settled():
        services = cluster.services()
        essential = [services["mgmtd-1"], services["meta-1"]]
        is_over = all(service["state"] == "running" for service in essential) or any(not service["pid"] for service in essential)
        return services if is_over or time.monotonic() > deadline else None

    deadline = time.monotonic() + READ_LIMIT
    dead = [name for name, service in until("the servers", settled, 2 * READ_LIMIT).items() if not service["pid"] and name != "mount"]
    return {name: (cluster.dir / f"logs/{name}.log").read_text(errors="replace").strip() for name in dead}


def outcome(cluster, where):
    """Starts the cluster and reads all files. Returns what has happened, and the messages of the servers that have refused to start."""
    refusals = start(cluster)
    for name, log in refusals.items():
        assert any(line.startswith("penstock: ") for line in log.splitlines()), (
            f"{where}: {name} has ended without a message: {log[-2000:]}"
        )
    if refusals.keys() & {"mgmtd-1", "meta-1"}:
        return "refused to start", refusals
    if cluster.begin_start("mount").wait() != 0:
        return "unavailable", refusals
    reader = subprocess.Popen([PYTHON, "-c", READER, cluster.mount, cluster.dir / "expected"], stdout=subprocess.PIPE, text=True)
    try:
        reader.wait(READ_LIMIT)
    except subprocess.TimeoutExpired:
        reader.kill()
        cluster.kill_all()
    results = dict(line.split() for line in reader.communicate()[0].splitlines())
    wrong = {name: result for name, result in results.items() if result not in ("right", str(errno.EIO))}
    assert not wrong, f"{where}: synced files are wrong or gone: {wrong}"
    if len(results) < FILES:
        return "unavailable", refusals
    return "right" if set(results.values()) == {"right"} else "EIO", refusals


def at_random_places(server, places, seed, *options):
    seen = Counter()
    with killed_cluster(*options) as (cluster, restore):
        assert outcome(cluster, "without damage")[0] == "right"
        saved = cluster.dir / server / "saved"
        files = {path.relative_to(saved): used_blocks(path) for path in sorted(saved.rglob("*")) if path.is_file()}
        names = [name for name, blocks in files.items() if blocks]
        for place in range(seed, seed + places):
            draw = random.Random(place)
            # Large files get more of the damage, but not all of it.
            name = draw.choices(names, [len(files[name]) ** 0.5 for name in names])[0]
            offset, kind = draw.choice(files[name]), draw.choice(["bit", "bit", "zeros", "noise"])
            restore()
            damage(cluster.dir / server / "data" / name, offset, kind, draw)
            where = f"PENSTOCK_SEED={place}, {kind} in {server}/data/{name} at {offset}"
            result = outcome(cluster, where)[0]
            if result not in ("right", "refused to start"):
                print(f"{where}: {result}")
            seen[result] += 1
    return f"{places} places from PENSTOCK_SEED={seed}: " + ", ".join(f"{count} {result}" for result, count in seen.most_common())


def in_the_journal_of_the_namespace():
    """Protocol DU6: the server refuses a journal with a block of zeros, says why, and leaves it as it was."""
    with killed_cluster("--kv", "embedded") as (cluster, _):
        journal = next(cluster.dir.glob("meta-1/data/kv/engine/*.jnl"))
        blocks = used_blocks(journal)
        damage(journal, blocks[len(blocks) // 2], "zeros", None)
        damaged = journal.read_bytes()
        result, refusals = outcome(cluster, "a block of zeros")
        assert result == "refused to start", result
        for part in "was synced, but the store ends with version", "penstock admin backup restore":
            assert part in refusals["meta-1"], refusals
        assert journal.read_bytes() == damaged, "the journal was changed"
    return "the server has refused to start, and the journal is unchanged"
