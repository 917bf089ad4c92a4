"""A mount and a storage node with two throttled cables between them. `run links` starts it."""

import json
import signal
import subprocess
import time
from pathlib import Path

from cables import FIO, NETWORKS, add_cable, advertise, measure
from suite import IS_LONG, Cluster, isolate, run


def cut(network, action="add"):
    """Both ends drop what arrives."""
    for end in 1, 2:
        run("ip", "rule", action, "pref", 0, "iif", f"card{network}{end}", "blackhole")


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
    advertise(cluster, "10.0.1.2:7402", "10.0.2.2:7402")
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
