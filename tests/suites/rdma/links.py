"""A mount and a storage node with two throttled cables between them. `run links` starts it."""

import json
import re
import signal
import subprocess
import time
from pathlib import Path

from suite import IS_LONG, Cluster, isolate, run

NETWORKS = 1, 2
# With a greater depth, packets wait so long in a cable that the cards send up to half of them twice.
FIO = "fio --name=file --size=16m --bs=128k --direct=1 --ioengine=libaio --iodepth=6 --output-format=json".split()


def add_cable(network):
    """See `init` for the routes."""
    run("ip", "link", "add", f"card{network}1", "mtu", 9000, "type", "veth", "peer", "name", f"card{network}2", "mtu", 9000)
    for end in 1, 2:
        card, own, other = f"card{network}{end}", f"10.0.{network}.{end}", f"10.0.{network}.{3 - end}"
        for setting, value in ("rp_filter", "0"), ("accept_local", "1"):
            Path("/proc/sys/net/ipv4/conf", card, setting).write_text(value)
        run("sh", "-ec", f"""
            ip address add {own}/24 dev {card}; ip link set {card} up
            ip rule add pref 1 iif {card} lookup local; ip route add {other} dev {card} src {own} table 100
            tc qdisc add dev {card} root tbf rate 12mbit burst 64k limit 8m
            rdma link add rxe{network}{end} type rxe netdev {card}""")


def cut(network, action="add"):
    """Both ends drop what arrives."""
    for end in 1, 2:
        run("ip", "rule", action, "pref", 0, "iif", f"card{network}{end}", "blackhole")


def carried():
    return [sum(int(Path(f"/sys/class/net/card{it}{end}/statistics/tx_bytes").read_text()) for end in (1, 2)) for it in NETWORKS]


def measure(kind):
    """The bytes a second, and the share of the first cable."""
    before = carried()
    rate = json.loads(run(*FIO, f"--rw=rand{kind}"))["jobs"][0][kind]["bw_bytes"]
    first, second = (now - then for now, then in zip(carried(), before))
    return rate, first / (first + second)


def sent_over_rdma():
    return sum(int(it.read_text()) for it in Path("/sys/class/infiniband").glob("*/ports/1/hw_counters/sent_pkts"))


def pause_with_cuts():
    fio = subprocess.Popen([*FIO, "--rw=randwrite", "--bs=128k", "--iodepth=2", "--verify=crc32c", "--verify_backlog=8", "--time_based", "--runtime=900"], stdout=subprocess.PIPE, text=True)
    for network in NETWORKS * (20 if IS_LONG else 1):
        time.sleep(6)
        cut(network)
        time.sleep(6)
        cut(network, "delete")
    fio.send_signal(signal.SIGINT)
    output = fio.communicate()[0]
    job = json.loads(output[output.index("{") :])["jobs"][0]
    assert not job["error"] and job["read"]["io_bytes"], job["error"]
    return max(job[it]["lat_ns"]["max"] for it in ("read", "write")) / 1e9


isolate()
for network in NETWORKS:
    add_cable(network)
with Cluster("--storage", "1", "--transport", "auto", "--trusted-network") as cluster:
    config = cluster.dir / "storage-1/config.toml"
    addresses = 'listen = "0.0.0.0:7402"\nadvertise = ["10.0.1.2:7402", "10.0.2.2:7402"]'
    config.write_text(re.sub("(?m)^listen = .*", addresses, config.read_text()))
    cluster.dev("kill", "storage-1")
    cluster.dev("start", "storage-1")
    FIO.append(f"--directory={cluster.mount}")
    # The second path is opened when 1 MiB is under way (protocol LK2).
    run(*FIO, "--rw=randwrite", "--iodepth=12")
    chains, packets = cluster.admin("chain", "list"), sent_over_rdma()
    two = {kind: measure(kind) for kind in ("write", "read")}
    assert (sent_over_rdma() - packets) * 4096 >= 32 << 20, "the data has not used RDMA"
    print(f"rdma: two links carry {two['write'][0] / 1e6:.1f} MB/s of writes and {two['read'][0] / 1e6:.1f} MB/s of reads")
    pause = pause_with_cuts()
    cut(2)
    # The pause of the cut must not make one link look slower.
    run(*FIO, "--rw=randrw", "--time_based", "--runtime=8")
    results = {kind: (rate / measure(kind)[0], share) for kind, (rate, share) in two.items()}
    for kind, (gain, share) in results.items():
        print(f"rdma: {kind}s over two links are {gain:.2f} times as fast as over one, and the first carries {100 * share:.0f} %")
    print(f"rdma: a cut link causes a pause of {pause:.1f} s")
    assert all(1.8 <= gain <= 2.2 and 0.4 <= share <= 0.6 for gain, share in results.values())
    assert pause <= 4 and cluster.admin("chain", "list") == chains
