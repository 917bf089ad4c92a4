"""Servers with two networks, and with addresses that are wrong or change. Each scenario yields what has gone wrong."""

import json
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

from load import content, start_loads
from suite import IS_LONG, admin, penstock, put, run, until, works
from world import commands_of

NETWORKS = ["10.78.0.0/16", "10.79.0.0/16"]


def named(world, *words):
    return until(f"`{words}` in the status", lambda: next((it for it in world.problems() if all(word in it for word in words)), None), limit=20, pause=0.5)


def two_links(world):
    (writer, reader), node = world.mounts, world.storage[0]
    (command,) = commands_of("networks.md", {"10.1.": "10.78.", "10.2.": "10.79."})
    node.restart(*command[3:])
    until("the node", lambda: works("admin", "net", "check", f"{node.ip}:7402"), pause=0.5)
    assert node.ip.replace("78", "79") in penstock("admin", "net", "check", node.ip)
    world.until_healthy()
    for host in world.mounts:
        host.limit(80)

    def write(name):
        put(writer.dir / name, content(1, 16 << 20))

    def read(name):
        assert (reader.dir / name).read_bytes() == content(1, 16 << 20), "wrong bytes"

    def seconds(work, names):
        began = time.monotonic()
        with ThreadPoolExecutor(len(names)) as pool:
            list(pool.map(work, names))
        return time.monotonic() - began

    two = {work: seconds(work, "abcdefgh") for work in (write, read)}
    shares = {work: sum(it.received(0) for it in hosts) / sum(it.received(0) + it.received(1) for it in hosts) for work, hosts in ((write, world.storage), (read, [reader]))}
    world.drop(f"ip saddr {NETWORKS[1]}")
    time.sleep(4)
    for work, share in shares.items():
        gain = seconds(work, "ijklmnop") / two[work]
        print(f"| A mount {work.__name__}s over two links of 80 Mbit/s | {gain:.2f} times as fast as over one | the first carries {100 * share:.0f} % |")
        if gain < 1.8 or not 0.4 <= share <= 0.6:
            yield f"{work.__name__}s do not use both links well"


def failing_links(world):
    loads, chains, words = start_loads(world), admin("chain", "list"), None
    options = "--name=verified --rw=randwrite --bs=1m --size=32m --direct=1 --ioengine=libaio --iodepth=4 --rate=8m --verify=crc32c --verify_backlog=8"
    fio = subprocess.Popen(["fio", *options.split(), "--time_based", "--runtime=900", "--output-format=json", f"--directory={world.mounts[0].dir}"], stdout=subprocess.PIPE, text=True)
    cuts = [(f"ip saddr {it}", 5, 3) for it in NETWORKS] * (20 if IS_LONG else 2)
    for network in NETWORKS:
        cuts += [(f"ip daddr {network.replace('0.0/16', '3.0/24')}", 6, 12)] + [(f"ip saddr {network}", 1, 1)] * 6
    for packets, down, up in cuts:
        with world.repairs:
            world.drop(packets)
            time.sleep(down)
            words = words or named(world, "path-failed", "at 10.78.")
        time.sleep(up)
    fio.send_signal(signal.SIGINT)
    output = fio.communicate()[0]
    job = json.loads(output[output.index("{") :])["jobs"][0]
    results = [json.loads(load.communicate(timeout=90)[0]) for load in loads.values()]
    yield from (error for _, errors in results for error in errors)
    pause = max(*(job[it]["lat_ns"]["max"] / 1e9 for it in ("read", "write")), *(max(it.values()) for it, _ in results))
    if job["error"] or not job["read"]["io_bytes"] or pause > 4 or admin("chain", "list") != chains:
        yield f"fio has the error {job['error']}, chains have changed, or programs have waited too long: {results}"
    print(f"| One of two networks is cut, flaps, or drops one direction | {pause:.1f} s | {words.split(', node')[0]} |")


def wrong_addresses(world):
    host, other = world.storage[:2]
    wrong = ["10.78.9.9:7402", f"{other.ip}:7402"]
    host.restart(*(f"--advertise={it}" for it in [*wrong, f"{host.ip}:7402"]))
    words = named(world, "path-failed", *(f"at {it}" for it in wrong))
    until("the resync", lambda: len(world.problems()) == 1, pause=0.5)
    loads = start_loads(world)
    time.sleep(5)
    results = [json.loads(load.communicate(timeout=90)[0]) for load in loads.values()]
    yield from (error for _, errors in results for error in errors)
    print(f"| A node also advertises a wrong address, and that of another | {max(max(it.values()) for it, _ in results):.1f} s | {words.split(', node')[0]} |")


def new_addresses(world):
    """A storage node and a metadata server get other addresses while they run, and the leader with a restart."""
    loads, leader = start_loads(world), world.leader()
    for host in world.storage[0], world.serving_meta(), leader:
        host.ip += "0"
        run(*host.enter, "sh", "-ec", f"ip addr flush dev eth0; ip addr add {host.ip}/16 dev eth0")
        if host is leader:
            host.restart(f"--advertise={host.ip}:7400")
        until(f"the new address of {host.name}", lambda: world.id_of(host), pause=0.5)
        world.until_healthy()
    until("the new address in the group", lambda: any(it["address"].startswith(f"{leader.ip}:") for it in admin("manager", "list")), pause=0.5)
    results = [json.loads(load.communicate(timeout=90)[0]) for load in loads.values()]
    yield from (error for _, errors in results for error in errors)
    print(f"| Servers get new addresses | {max(max(it.values()) for it, _ in results):.1f} s | healthy |")


WITH_TWO = {"two-links": two_links, "failing-links": failing_links}
ALL = WITH_TWO | {"wrong-addresses": wrong_addresses, "new-addresses": new_addresses}
