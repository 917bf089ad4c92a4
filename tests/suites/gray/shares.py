"""Users that share slow disks. Each scenario yields what has gone wrong.

As a program, it makes random I/Os through a ring, and prints their rate and their 99th percentile in seconds.
usage: shares.py FILE LIBRARY USER DEPTH BYTES WARM_UP_SECONDS
"""

import ctypes
import json
import mmap
import os
import random
import statistics
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from load import LIBRARY, content
from suite import IS_LONG, PYTHON, admin, put, status, until

LENGTH = 16 << 20


def flood(path, library, user, depth, length, warm_up):
    library, size, mount, file = ctypes.CDLL(library), ctypes.c_size_t, os.path.dirname(path).encode(), os.open(path, os.O_RDONLY)
    os.setuid(user)
    memory, ring, results = ((ctypes.c_int64 * (128 + 3 * depth))() for _ in range(3))
    assert library.hf3fs_reg_fd(file, size(0)) <= 0
    assert library.hf3fs_iovcreate(memory, mount, size(depth * length), size(0), -1) == library.hf3fs_iorcreate(ring, mount, depth, True, 0, -1) == 0
    first, free, began, times = time.monotonic(), range(depth), {}, []
    while time.monotonic() < first + 3 * warm_up + 1:
        for slot in free:
            offset, began[slot] = random.randrange(0, LENGTH, length), time.monotonic()
            assert library.hf3fs_prep_io(ring, memory, True, size(memory[0] + slot * length), file, size(offset), size(length), size(slot)) >= 0
        library.hf3fs_submit_ios(ring)
        count, now = library.hf3fs_wait_for_ios(ring, results, depth, 1, None), time.monotonic()
        assert set(results[1 : 3 * count : 3]) == {length}
        free = results[2 : 3 * count : 3]
        times += [now - began[slot] for slot in free if first + warm_up < now < first + 3 * warm_up]
    print(json.dumps([len(times) / (2 * warm_up), sorted(times)[len(times) * 99 // 100]]))


def floods(world):
    def measure(*depths, warm_up=4):
        """The warm-up lets the disks end what the first user has sent while it was alone."""
        commands = ([*world.mounts[0].enter, PYTHON, __file__, path, LIBRARY, str(1000 + user), str(depth), "4096", str(warm_up)] for user, depth in enumerate(depths))
        return [json.loads(it.communicate()[0]) for it in [subprocess.Popen(it, stdout=subprocess.PIPE) for it in commands]]

    path, rate = world.mounts[0].dir / "file", 80
    put(path, content(0, LENGTH))
    with world.repairs:
        for host in world.storage:
            host.throttle(riops=rate)
        (alone,), (large, small) = measure(512), measure(512, 1)
    # Only a user whose requests wait can take its half. At the first rate, all 16 would have to end in each grant of the kernel.
    with world.repairs:
        for host in world.storage:
            host.throttle(riops=rate // 2)
        deep, shallow = measure(512, 16, warm_up=12)
    print(f"| One user floods slow disks with a ring | it gets {100 * alone[0] / (4 * rate):.0f} % of them | |")
    print(f"| Two users do so, with depths of 16 and 512 | they get {shallow[0]:.0f} and {deep[0]:.0f} reads a second | |")
    print(f"| A small job reads beside the flood | {1000 * small[1]:.0f} ms, and the flood {1000 * large[1]:.0f} ms (99th percentile) | |")
    # The kernel grants a throttled disk its operations up to 100 ms apart. Clients read up to 5 % of the ranges twice (protocol D5).
    if alone[0] * 1.05 < 0.97 * 4 * rate or not 1 / 1.5 <= deep[0] / shallow[0] <= 1.5 or small[1] > 0.13:
        yield "the shares are not fair"
    if deep[0] + shallow[0] < 0.9 * 4 * (rate // 2):
        yield "the disks have worked for reads that were given up"


def neighbour(world):
    """One user floods disks of 10 MB/s from one host, and works on another one."""

    def medians():
        file, times = os.open(quiet / "small", os.O_RDWR | os.O_DIRECT), {name: [] for name in calls}
        for _ in range(40):
            for name, call in calls.items():
                began = time.monotonic()
                call(file)
                times[name].append(time.monotonic() - began)
        os.close(file)
        return {name: statistics.median(it) for name, it in times.items()}

    def note():
        return next((it["text"] for it in json.loads(status("--json"))["checks"] if it["id"] == "disk-flooded"), None)

    (loud, quiet), block = (it.dir for it in world.mounts), mmap.mmap(-1, 4096)
    calls = {
        "a read": lambda file: os.preadv(file, [block], random.randrange(1, 256) * 4096),
        "a synced write": lambda file: (os.pwritev(file, [block], 0), os.fsync(file)),
        "a create": lambda _: (quiet / str(time.monotonic_ns())).touch(),
    }
    put(loud / "file", content(0, LENGTH))
    put(quiet / "small", content(1, 1 << 20))
    with world.repairs:
        for host in world.storage:
            host.throttle(rbps=10**7, wbps=10**7)
        before = medians()
        program = subprocess.Popen([*world.mounts[0].enter, PYTHON, __file__, loud / "file", LIBRARY, "0", "512", str(32 << 10), "60"])
        world.repairs.callback(program.kill)
        text, after = until("the note", note, pause=0.5), medians()
    until("the end of the note", lambda: not note(), pause=0.5)
    if "user 0 on" not in text or loud.name not in text:
        yield f"the note names another user or mount: {text}"
    ratios = ", ".join(f"{name} {after[name] / before[name]:.1f}" for name in calls)
    print(f"| Another host of the same user works beside a flood of disks of 10 MB/s | times as long: {ratios} | disk-flooded: {text} |")


def disk_burst(world):
    """Programs write at once what the disks need 10 s or 2 minutes for."""
    length, chains, before = (80 if IS_LONG else 7) << 20, admin("chain", "list"), sum(it.received() for it in world.storage)
    with world.repairs, ThreadPoolExecutor(8) as pool:
        for host in world.storage:
            host.throttle(wbps=4 << 20)
        began = time.monotonic()
        list(pool.map(lambda it: put(world.mounts[0].dir / str(it), content(it, length)), range(8)))
        took, ratio, problems = time.monotonic() - began, (sum(it.received() for it in world.storage) - before) / (24 * length), world.problems()
    if ratio > 1.1 or admin("chain", "list") != chains:
        yield "too many bytes were sent, or chains have changed"
    print(f"| Programs write {length >> 17} MiB at once to disks of 4 MiB/s | done in {took:.0f} s, with {ratio:.2f} times the bytes | {'; '.join(problems) or 'healthy'} |")


def hot_file(world):
    """Both mounts read and write one chunk as fast as they can, for longer than it takes to find a slow part."""
    put(world.mounts[0].dir / "hot", content(0, 512 << 10))
    fio = f"fio --size=512k --direct=1 --ioengine=libaio --iodepth=32 --numjobs=2 --time_based --runtime={90 if IS_LONG else 40} --filename=hot"
    fio += " --name=reads --rw=read --bs=512k --name=writes --rw=randwrite --bs=64k"
    chains, seen = admin("chain", "list"), set()
    jobs = [subprocess.Popen(fio.split(), cwd=it.dir, stdout=subprocess.DEVNULL) for it in world.mounts]
    while any(it.poll() is None for it in jobs):
        seen.update(world.problems())
        time.sleep(1)
    if any(it.returncode for it in jobs) or admin("chain", "list") != chains or "set aside" in str(seen):
        yield f"fio has failed, or something was set aside: {seen}"
    print("| Two mounts overload the machine with one hot chunk | | nothing is set aside |")


ALL = {"floods": floods, "neighbour": neighbour, "hot-file": hot_file, "disk-burst": disk_burst}
if __name__ == "__main__":
    flood(*sys.argv[1:3], *map(int, sys.argv[3:]))
