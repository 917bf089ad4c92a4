"""The work of tests/suites/failover/run: writes to every chain while storage nodes are killed in turn.

usage: failover.py FILE KILLS
"""

import sys, time
from durable_writer import DurableWriter
from suite import IS_LONG, admin, penstock, until

path, kills = sys.argv[1], int(sys.argv[2])
BLOCK, CHUNK = 4096, 1 << 20
# Only long runs have an idle machine. The others allow single slow rounds, and bound the median.
MEDIAN_LIMIT = 5.0
LIMIT = 5.0 if IS_LONG else 30.0


def chains():
    return admin("chain", "list")


def all_serve():
    return all(t["state"] == "serving" for c in chains() for t in c["targets"])


# With twice as many chunks as chains, every chain has a chunk, whatever the order of the chains.
chunks = 2 * len(chains())


def wait_until_all_serve():
    until("all targets to serve", all_serve, pause=0.1)


writer = DurableWriter(path, BLOCK, lambda number: number % chunks * CHUNK)
writer.start()
stalls = []
for kill in range(kills):
    wait_until_all_serve()
    if not writer.goes_on(chunks, LIMIT):
        sys.exit(f"no round of writes in {LIMIT} s although all targets serve")
    node = f"storage-{1 + kill % 3}"
    killed = time.monotonic()
    penstock("dev", "kill", node)
    # The write that is in progress, and then one to every chain.
    done = writer.goes_on(chunks, 2 * LIMIT)
    affected = [end - max(begun, killed) for begun, end in list(writer.acks) if end > killed]
    stalls.append(max(affected) if done else 2 * LIMIT)
    penstock("dev", "start", node)
    print(f"kill {kill + 1} of {kills}: {node}, {stalls[-1]:.2f} s", flush=True)
wait_until_all_serve()
writer.stopping = True
writer.join()
lost, errors = writer.lost(), writer.errors
stalls.sort()
print(f"{kills} kills, {len(writer.acks)} writes acknowledged, {len(errors)} failed, {len(lost)} lost")
print(f"from kill to the end of the slowest write: median {stalls[len(stalls) // 2]:.2f} s, worst {stalls[-1]:.2f} s")
for line in errors[:10]:
    print(line)
sys.exit(1 if errors or lost or stalls[-1] > LIMIT or stalls[len(stalls) // 2] > MEDIAN_LIMIT else 0)
