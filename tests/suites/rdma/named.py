"""With one address, the cards in PENSTOCK_RDMA take turns (protocol HS12). `run named` starts it."""

import os

from cables import FIO, NETWORKS, add_cable, advertise, carried, measure
from suite import PROGRAM, Cluster, isolate, penstock, run

isolate()
for network in NETWORKS:
    add_cable(network)
with Cluster("--storage", "1", "--transport", "auto", "--trusted-network") as cluster:
    penstock("umount", cluster.mount)
    os.environ["PENSTOCK_RDMA"] = "rxe12,rxe22"
    advertise(cluster, "10.0.1.2:7402")
    run("env", "PENSTOCK_RDMA=rxe11,rxe21", PROGRAM, "mount", cluster.mount, "--cluster", cluster.file, "--log-file", os.path.abspath("mount.log"))
    FIO.append(f"--directory={cluster.mount}")
    # Both connections for bulk data are opened now: behind the queue of a full cable, a greeting would take too long.
    run(*FIO, "--rw=randwrite", "--iodepth=1", "--io_size=512k")
    run(*FIO, "--rw=randwrite")
    for kind in "write", "read":
        before = carried()
        rate, share = measure(kind)
        each = " and ".join(f"{(now - then) / 1e6:.1f}" for now, then in zip(carried(), before, strict=True))
        print(f"rdma: with one address, two named cards carry {each} MB of {kind}s, at {rate / 1e6:.1f} MB/s")
        assert 0.4 <= share <= 0.6
    penstock("umount", cluster.mount)
