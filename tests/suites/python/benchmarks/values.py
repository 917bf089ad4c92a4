"""Stores, reads and looks up the values of a key-value cache. The disk alone does the same in one file, without its cache."""

import mmap
import os
import statistics
import uuid
from concurrent.futures import ThreadPoolExecutor

from penstock.kv import Store

from benchmarks import medians, report, seconds

MIB = 1 << 20
LARGE_COUNT = 256
SMALL_COUNT = 2048
SMALL_BYTES = 4096
# How many requests the disk alone gets at the same time.
RAW_DEPTH = 16
REPLICAS = 3


def run(bench):
    large(bench)
    small(bench)


def new_keys(count):
    return [uuid.uuid4().hex for _ in range(count)]


def busy_seconds():
    """The CPU time of all processes and of the kernel. See proc_stat(5)."""
    with open("/proc/stat") as file:
        user, nice, system, _idle, _waiting, interrupts, soft_interrupts = map(int, file.readline().split()[1:8])
    return (user + nice + system + interrupts + soft_interrupts) / os.sysconf("SC_CLK_TCK")


def checked(operation, *arguments):
    """How long an operation takes. A failure would be fast, so it must not count."""

    def call():
        assert all(operation(*arguments))

    return seconds(call)


def large(bench):
    # Mapped memory is aligned, as `O_DIRECT` needs it.
    source, target = (memoryview(mmap.mmap(-1, LARGE_COUNT * MIB)) for _ in range(2))
    source[:] = os.urandom(len(source))
    offsets = range(0, len(source), MIB)
    keys, costs = new_keys(LARGE_COUNT), []

    def pieces(memory):
        return [memory[offset : offset + MIB] for offset in offsets]

    def raw(transfer, memory):
        file = os.open(bench.local / "raw", os.O_RDWR | os.O_CREAT | os.O_DIRECT)
        os.posix_fallocate(file, 0, len(memory))
        with ThreadPoolExecutor(RAW_DEPTH) as threads:
            lengths = list(threads.map(lambda piece, offset: transfer(file, [piece], offset), pieces(memory), offsets))
        os.fdatasync(file)
        os.close(file)
        return [length == MIB for length in lengths]

    def raw_write():
        (bench.local / "raw").unlink(missing_ok=True)
        return LARGE_COUNT / checked(raw, os.pwritev, source)

    def read(operation, *arguments):
        target[:] = bytes(len(target))
        bench.make_cold()
        speed = LARGE_COUNT / checked(operation, *arguments)
        assert target.obj[:] == source.obj[:]
        return speed

    def store_values():
        # Old values stay, because removing them would disturb the next measurement.
        keys[:] = new_keys(LARGE_COUNT)
        before = busy_seconds()
        took = checked(writer.set, keys, pieces(source))
        costs.append(1000 * (busy_seconds() - before) / LARGE_COUNT / REPLICAS)
        return LARGE_COUNT / took

    with Store(bench.directory, bench.cluster, overwrite=False) as writer, Store(bench.directory, bench.cluster) as reader:
        speeds = medians(
            {
                "write": raw_write,
                "set": store_values,
                "read": lambda: read(raw, os.preadv, target),
                "get": lambda: read(reader.get, keys, pieces(target)),
            }
        )
    report("values of 1 MiB: set", speeds["set"], "MiB/s", ("raw synced writes", speeds["write"]))
    report("values of 1 MiB: set, CPU time for each MiB and replica", statistics.median(costs), "ms", at_most=0.7)
    report("values of 1 MiB: get, cold", speeds["get"], "MiB/s", ("raw reads", speeds["read"]), at_least=0.9)


def small(bench):
    keys = []

    def store_values():
        keys[:] = new_keys(SMALL_COUNT)
        return SMALL_COUNT / checked(writer.set, keys, [os.urandom(SMALL_BYTES)] * SMALL_COUNT)

    # The reader is another client, which has never seen the keys.
    with Store(bench.directory, bench.cluster, overwrite=False) as writer, Store(bench.directory, bench.cluster) as reader:
        rates = medians(
            {
                "set": store_values,
                "exists": lambda: SMALL_COUNT / checked(reader.exists, keys),
                "delete": lambda: SMALL_COUNT / checked(writer.delete, keys),
            }
        )
    for name, rate in rates.items():
        report(f"values of 4 KiB: {name}", rate, "keys/s", at_least=50_000 if name == "exists" else None)
