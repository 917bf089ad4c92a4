"""A user sends descriptors whose closing blocks, to each socket of a mount (protocol PF1)."""

import os
import signal
import socket
import struct
import subprocess
from contextlib import contextmanager, suppress

from aging import Measured
from machine import Mount, as_user
from suite import FACTOR, PYTHON, penstock, until

HELLO, MAKE_RING = (struct.pack("<II48xQ", *it) for it in [(1, 1, 1), (6, 8, 2)])


def send_lingering(sink, connection, message=b"x", flags=0):
    """The last close of this descriptor takes an hour, because `sink` never reads."""
    with socket.create_connection(sink.getsockname()) as lingering:
        lingering.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        lingering.setblocking(False)
        with suppress(BlockingIOError):
            while True:
                lingering.send(bytes(65536))
        connection.sendmsg([message], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, struct.pack("i", lingering.fileno()))], flags)
        lingering.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 3600))


def connect(address, kind=socket.SOCK_SEQPACKET):
    connection = socket.socket(socket.AF_UNIX, kind)
    os.seteuid(1001)
    connection.connect(address)
    os.seteuid(0)
    return connection


def open_ring(address):
    """The sockets of a session and of its ring."""
    session = connect(address)
    for command in HELLO, MAKE_RING:
        session.send(command)
        descriptors = socket.recv_fds(session, 64, 2)[1]
    return session, socket.socket(fileno=descriptors[1])


@contextmanager
def stopped(mount, then):
    """Meanwhile the mount receives nothing, so that it has the last copy of each descriptor."""
    serving = mount.serving()
    for process in mount.holder.pid, serving:
        os.kill(process, signal.SIGSTOP)
        tasks = f"/proc/{process}/task"
        until("the stop", lambda: all(") T " in open(f"{tasks}/{it}/stat").read() for it in os.listdir(tasks)))
    yield
    os.kill(serving, then)
    mount.holder.send_signal(signal.SIGCONT)


def begin_foreign_program(mount):
    """User 1000 loads a model with a reader that was compiled for 3FS."""
    settings = f"HF3FS_LIB_DIR={os.getcwd()}/tools/lib", "FASTSAFETENSORS_BACKEND=cpp"
    return subprocess.Popen([*as_user(1000), "env", *settings, PYTHON, "-B", "tools/foreign/load.py", mount.point])


def blocking_descriptors():
    with Measured("--storage", "1"), socket.create_server(("127.0.0.1", 0), backlog=1024) as sink:
        sink.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        mount = Mount(before=["tools/refuse", "SO_PASSRIGHTS"])
        address, device = os.readlink(mount.point / "3fs-virt/socket"), f"0:{os.minor(mount.point.stat().st_dev)}"
        mount.check_ring()
        mount.point.chmod(0o777)
        usual = mount.count("fd")
        for then in signal.SIGCONT, signal.SIGKILL, signal.SIGCONT:
            foreign = begin_foreign_program(mount)
            until("the model", (mount.point / "model.safetensors").exists, pause=0.02)
            # More of each kind than the mount has threads.
            rings = [[open_ring(address) for _ in range(4)] for _ in range(3)]
            with stopped(mount, then):
                for command, empty, wake_up, urgent in rings:
                    send_lingering(sink, command[0], HELLO)
                    send_lingering(sink, empty[0], b"")
                    wake_up[1].send(b"plain")
                    send_lingering(sink, wake_up[1])
                    # Not all kernels have urgent bytes.
                    with suppress(OSError):
                        send_lingering(sink, urgent[1], flags=socket.MSG_OOB)
                    urgent[1].send(b"plain")
                for _ in range(100):
                    send_lingering(sink, connect(address))
                send_lingering(sink, connect(f"\0penstock-unmount-{device}", socket.SOCK_STREAM))
                send_lingering(sink, connect(f"\0penstock-mount-{device}-0"))
            mount.check_ring()
            assert foreign.wait(60 * FACTOR) == 0
        del rings
        threads = f"/proc/{mount.holder.pid}/task"
        assert "close\n" in [open(f"{threads}/{it}/comm").read() for it in os.listdir(threads)], "no descriptor has blocked"
        until("few descriptors", lambda: mount.count("fd") < usual + 60, pause=0.2)
        penstock("mount", "--replace", mount.point)
        mount.check_ring()
        with stopped(mount, signal.SIGCONT):
            send_lingering(sink, connect(address))
        mount.end()


ALL = [blocking_descriptors]
