"""The work of tests/suites/resync/run: replaces the disk of a storage node by an empty one, and measures writes meanwhile.

usage: resync.py CLUSTER_DIR GIB WRITERS RAW_WRITE RAW_READ     speeds in MiB/s
"""

import json, random, shutil, sys, time
from durable_writer import DurableWriter
from suite import SEED, admin, penstock

data, gib, writers, raw_write, raw_read = sys.argv[1], *map(float, sys.argv[2:])
BLOCK, OFFSETS = 64 << 10, 4096
# The least number of writes per writer for a latency measurement, and how long they may take.
SAMPLES, SAMPLES_LIMIT = 500, 120
LIMIT, LOOK_EVERY = 3600, 0.2


def chain():
    (only,) = admin("chain", "show")
    return only


def latency(name, since, until):
    took = sorted(end - begun for w in threads for begun, end in list(w.acks) if since <= begun < until)
    if not took:
        sys.exit(f"no write ended {name}")
    at = lambda share: took[min(len(took) - 1, int(len(took) * share))] * 1000
    rate = len(took) / (until - since)
    print(f"writes {name:24s} {rate:7.0f}/s  p50 {at(0.5):7.1f} ms  p99 {at(0.99):7.1f} ms  worst {took[-1] * 1000:7.0f} ms")


def wait_state(target, states, show=False):
    end, line = time.monotonic() + LIMIT, 0
    while True:
        seen = next(t for t in chain()["targets"] if t["id"] == target)
        if seen["state"] in states:
            return time.monotonic()
        if time.monotonic() > end:
            sys.exit(f"target {target} is {seen['state']} after {LIMIT} s")
        if show and seen["resync"] and time.monotonic() - line > 10:
            line, r = time.monotonic(), seen["resync"]
            print(f"  {100 * r['done_bytes'] // max(r['total_bytes'], 1):3d} %  {r['bytes_per_second'] / 2**20:5.0f} MiB/s  "
                  f"{r['seconds_left']} s left", flush=True)
        if any(w.fails(LOOK_EVERY / len(threads)) for w in threads):
            end_with_errors()


def collect_samples():
    for w in threads:
        if not w.goes_on(SAMPLES, SAMPLES_LIMIT):
            sys.exit(f"{w.path}: not {SAMPLES} writes in {SAMPLES_LIMIT} s; {w.errors[:1]}")


def end_with_errors():
    errors = [error for w in threads for error in w.errors]
    sys.exit("\n".join(errors[:10]))


random.seed(SEED)
tail = chain()["targets"][-1]
services = json.loads(penstock("dev", "status", "--json"))
name = next(s["name"] for s in services if s["kind"] == "storage" and s["node"] == tail["node"])
offsets = OFFSETS // int(writers)
threads = [DurableWriter(f"{data}/mnt/writer-{number}", BLOCK, lambda _: random.randrange(offsets) * BLOCK)
           for number in range(int(writers))]
for thread in threads:
    thread.start()
begun = time.monotonic()
collect_samples()
full = time.monotonic()
penstock("dev", "kill", name)
wait_state(tail["id"], ["offline"])
alone = time.monotonic()
shutil.rmtree(f"{data}/{name}/data/disk-0")
penstock("admin", "disk", "init", f"{data}/{name}/data/disk-0", "--replace", "0")
collect_samples()
started = time.monotonic()
penstock("dev", "start", name)
print(f"{name} starts with an empty disk; the resync has to send {gib:.0f} GiB", flush=True)
syncing = wait_state(tail["id"], ["syncing", "serving"])
serving = wait_state(tail["id"], ["serving"], show=True)
for thread in threads:
    thread.stopping = True
for thread in threads:
    thread.join()

rate = gib * 1024 / (serving - syncing)
print(f"raw disk: 1 MiB writes to a new file {raw_write:.0f} MiB/s, reads {raw_read:.0f} MiB/s")
print(f"resync: {gib:.0f} GiB in {serving - syncing:.1f} s, {rate:.0f} MiB/s, {100 * rate / raw_write:.0f} % of a raw write; "
      "each byte is read and written on this one disk")
print(f"time to serving: {serving - started:.1f} s from the start of the process")
latency("before", begun, full)
latency("with two replicas", alone, started)
latency("during the resync", syncing, serving)
for service in services:
    if service["kind"] == "storage" and service["name"] != name:
        penstock("dev", "kill", service["name"])
lost = [f"{w.path} at {offset}" for w in threads for offset in w.lost()]
acks, errors = sum(len(w.acks) for w in threads), sum(len(w.errors) for w in threads)
print(f"{acks} writes acknowledged, {errors} failed, {len(lost)} lost: {lost[:10]}")
if errors:
    end_with_errors()
sys.exit(1 if lost else 0)
