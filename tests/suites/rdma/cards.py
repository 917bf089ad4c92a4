"""The class of packets, registrations, and cards that fail (protocol HS11 to HS14). `run cards` starts it."""

import os
import resource
import socket
import time
from pathlib import Path

from aging import Measured
from suite import IS_LONG, PROGRAM, TOP, isolate, penstock, run, status, until

TRAFFIC_CLASS, ROCE_PORT, IPV4 = 104, (4791).to_bytes(2, "big"), socket.htons(0x0800)
NOTE = "have used TCP in the last minutes"


def transfer(kind, count, size="1m"):
    run("fio", "--name=file", f"--directory={cluster.mount}", "--size=16m", f"--bs={size}", "--direct=1", "--ioengine=libaio", "--iodepth=4", f"--rw={kind}", f"--io_size={count}m")


def captured():
    """The last byte of the sender's address and the class of the RoCE packets of a write, without the bits of ECN."""
    with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, IPV4) as capture:
        capture.setsockopt(socket.SOL_SOCKET, 33, 64 << 20)  # SO_RCVBUFFORCE
        transfer("write", 1)
        capture.setblocking(False)
        packets = iter(lambda: capture.makefile("rb", 0).read(64), None)
        return {(it[15], it[1] & ~3) for it in packets if it[9] == socket.IPPROTO_UDP and it[22:24] == ROCE_PORT}


def until_rdma(after):
    began = time.monotonic()
    until(f"RDMA after {after}", captured, 30, 3)
    until("the end of the note", lambda: captured() and NOTE not in status(), 60, 3)
    print(f"rdma: it is back, and the note has ended {time.monotonic() - began:.0f} s after {after}")


isolate()
run("cc", "-shared", "-o", "fatal.so", TOP / "tests/suites/rdma/fatal.c")
with Measured("--storage", "1", "--transport", "auto", "--trusted-network") as cluster:
    penstock("admin", "config", "set", "storage.rdma_traffic_class", TRAFFIC_CLASS)
    until("the setting", lambda: any("rdma_traffic_class" in it.read_text() for it in cluster.dir.glob("storage-1/**/SETTINGS")), pause=1)
    cluster.configure("storage", listen='"10.0.0.2:7402"', buffer_bytes=2 << 20)
    cluster.dev("kill", "storage-1")
    cluster.dev("start", "storage-1")
    transfer("write", 16)
    until_rdma("the start")
    assert (seen := captured()) == {(1, TRAFFIC_CLASS), (2, TRAFFIC_CLASS)}, seen

    registrations = lambda: [cluster.metric(it, "net_rdma_registrations_total") for it in ("storage", "mount")]
    transfer("randread", 64, "256k")
    warm, reads = registrations(), 10_000 if IS_LONG else 1000
    transfer("randread", reads // 4, "256k")
    assert registrations() == warm and all(warm), (warm, registrations())
    print(f"rdma: both directions have the class, and {reads} large reads have registered nothing")

    penstock("umount", cluster.mount)
    run("prlimit", "--memlock=65536:", "setpriv", "--bounding-set=-ipc_lock", PROGRAM, "mount", cluster.mount, "--log-file", os.path.abspath("mount.log"))
    transfer("write", 1)
    # Another process of the host must not hide it.
    penstock("admin", "net", "check", "10.0.0.2:7402")
    until("the note about TCP", lambda: f"{NOTE}: 10.0.0.1" in status(), 10, 1)
    resource.prlimit(int(run("pgrep", "--newest", "-f", "mount --serve")), resource.RLIMIT_MEMLOCK, (-1, -1))
    until_rdma("a failed registration")
    penstock("umount", cluster.mount)

    run("env", f"LD_PRELOAD={Path.cwd()}/fatal.so", f"FATAL_EVENT={Path.cwd()}/event", PROGRAM, "mount", cluster.mount, "--log-file", os.path.abspath("fatal.log"))
    until_rdma("a new mount")
    Path("event").touch()
    # A device that fails also loses its connections.
    cluster.dev("kill", "storage-1")
    cluster.dev("start", "storage-1")
    until_rdma("a fatal event")
    assert Path("fatal.log").read_text().count("opened an RDMA device again") == 1
    transfer("read", 16)
    penstock("umount", cluster.mount)
