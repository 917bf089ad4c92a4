"""Two throttled cables with a card at each end, and a load for them."""

import json
import re
from pathlib import Path

from suite import run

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


def carried():
    return [sum(int(Path(f"/sys/class/net/card{it}{end}/statistics/tx_bytes").read_text()) for end in (1, 2)) for it in NETWORKS]


def measure(kind):
    """The bytes a second, and the share of the first cable."""
    before = carried()
    rate = json.loads(run(*FIO, f"--rw=rand{kind}"))["jobs"][0][kind]["bw_bytes"]
    first, second = (now - then for now, then in zip(carried(), before))
    return rate, first / (first + second)


def advertise(cluster, *addresses):
    config = cluster.dir / "storage-1/config.toml"
    lines = f'listen = "0.0.0.0:7402"\nadvertise = {json.dumps(addresses)}'
    config.write_text(re.sub("(?m)^listen = .*", lines, config.read_text()))
    cluster.dev("kill", "storage-1")
    cluster.dev("start", "storage-1")
