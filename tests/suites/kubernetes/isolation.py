"""What the key of a claim, root in a pod, and a link can reach, and a change of the key during an outage (protocol KU1, KU3, KU4, KU8, KU12)."""

import errno
import os
import signal
import tempfile
import time
from pathlib import Path

from plugin import MIB, capability, refused
from suite import PROGRAM, PYTHON, admin, run, until
from world import TOOLS, Node, World, compile_c, fails_with, leave_unsynced

LOCKER = """
import fcntl, os, time
for number in range(700):
    fcntl.lockf(os.open(f"/mnt/{number}", os.O_WRONLY | os.O_CREAT), fcntl.LOCK_EX)
print("locked", flush=True)
time.sleep(600)
"""
# Asks for locks that a suspended mount manages (protocol LE9). Each question holds a permit for 2 s, so the last ones wait for over a minute.
FLOOD = """
import fcntl, os, struct, threading, time
threading.stack_size(1 << 18)
for file in [os.open(f"/mnt/{number}", os.O_RDONLY) for number in range(700)]:
    threading.Thread(target=fcntl.fcntl, args=[file, fcntl.F_GETLK, struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, 0, 0, 0)], daemon=True).start()
print("flooding", flush=True)
time.sleep(600)
"""
# Makes rings until that is refused.
GREEDY = f"""
import ctypes, time
library, count = ctypes.CDLL("{TOOLS}/lib/libpenstock.so"), 0
import resource; resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
while (result := library.hf3fs_iorcreate(ctypes.create_string_buffer(1024), b"/mnt", 1, True, 0, -1)) == 0:
    count += 1
print("refused", result, "after", count, flush=True)
time.sleep(600)
"""


def start():
    world = World("--storage", "1", "--replicas", "1", "--kv", "embedded")
    world.node = Node(world.key, mount_options=["-o", "requests=16"])
    world.reader = compile_c("tests/suites/capi/example.c", Path("reader").absolute())
    for name in ["a", "b"]:
        world.csi.create(name, 64 * MIB)
        (world.top / "claims" / name / "secret").write_text(f"of {name}")
    return world


def mount(key):
    point = Path(f"mount-of-{key.stem}").absolute()
    point.mkdir()
    run(PROGRAM, "mount", point, "--cluster", key, "--log-file", os.path.abspath(f"data/logs/{point.name}.log"))
    return point


def reads_through_rings(world, volume, path):
    pod = world.node.start_program(world.node.publish(volume), [world.reader, path])
    assert pod.process.wait(15) == 0, pod.log.read_text()
    return pod.log.read_text()


def test_the_key_of_a_claim_reaches_no_other(world):
    key = world.make_key("--tree", "/kubernetes/claims/a", "--keep-root")
    point = mount(key)
    assert os.listdir(point) == ["secret"] and (point / "secret").read_text() == "of a"
    (point / "of-the-key").write_text("seen")
    assert (world.node.publish("a") / "of-the-key").read_text() == "seen"
    # meta/tests/inner_trees.rs sends the requests that name inodes of other claims.
    _, csi = world.start_controller(key)
    assert not csi.is_ready()
    for call in [lambda: csi.create("inner"), lambda: csi.expand("a", 1 << 40), lambda: csi.delete("b")]:
        refused("FAILED_PRECONDITION", "inner", call)
    assert world.quotas()["a"]["bytes"] == 64 * MIB and (world.top / "claims/b/secret").exists()
    fails_with(errno.EXDEV, os.link, world.top / "claims/b/secret", world.top / "claims/a/stolen")


def test_a_link_in_a_static_path_leads_nowhere(world):
    for name, leads_to in [("relative", "../b"), ("absolute", "/etc"), ("inside", ".")]:
        (world.top / "claims/a" / name).symlink_to(leads_to)
        for handle in [f"/claims/a/{name}", f"/claims/a/{name}/ssl"]:
            target = world.node.target()
            refused("INVALID_ARGUMENT", "symbolic link", world.node.csi.publish, handle, target)
            refused("INVALID_ARGUMENT", "symbolic link", world.csi.call, "ValidateVolumeCapabilities", volume_id=handle, volume_capabilities=[capability()])
            assert not target.exists()


def test_rings_work_at_the_top_of_each_tree(world):
    admin("tree", "create", "/kubernetes/static")
    (world.top / "static/file").write_text("static")
    assert [reads_through_rings(world, *it) for it in [("a", "/mnt/secret"), ("b", "/mnt/secret"), ("/static", "/mnt/file")]] == ["of a", "of b", "static"]
    tops = [world.node.publish(name) for name in ["a", "b"]]
    assert len({(top / name).stat().st_ino for top in tops for name in ["3fs-virt", "3fs-virt/iovs"]}) == 4
    assert all("3fs-virt" not in os.listdir(top) and (top / "3fs-virt/..").samefile(top) for top in tops)
    # Memory that is registered through one volume is known in all, also in one that is read-only.
    link = f"3fs-virt/iovs/{os.urandom(16).hex()}"
    with tempfile.NamedTemporaryFile(dir="/dev/shm") as memory:
        memory.truncate(4096)
        (tops[0] / link).symlink_to(memory.name)
    assert (world.node.publish("b", readonly=True) / link).is_symlink()


def test_root_in_a_pod_fills_all_that_it_can_and_another_pod_works(world):
    node, other = world.node, world.node.publish("b")
    world.csi.create("greedy", 64 * MIB)
    target = node.publish("greedy")
    fails_with(errno.EDQUOT, (target / "large").write_bytes, bytes(65 * MIB))
    (other / "large").write_bytes(bytes(32 * MIB))
    (target / "large").unlink()

    rings = node.start_program(target, [PYTHON, "-c", GREEDY])
    rings.until_logged("after")
    assert f"refused {-errno.EMFILE} " in rings.log.read_text(), rings.log.read_text()
    assert reads_through_rings(world, "b", "/mnt/secret") == "of b"

    locker = Node(world.key)
    locker.start_program(locker.publish("greedy"), [PYTHON, "-c", LOCKER]).until_logged("locked")
    locker.mount.signal_all(signal.SIGSTOP)
    flood = node.start_program(target, [PYTHON, "-c", FLOOD])
    flood.until_logged("flooding")
    # The pod has no permit left, so even a request about other files waits.
    probes = []

    def is_blocked():
        probe = f"import os; print('started', flush=True); os.mkdir('/mnt/probe{len(probes)}'); os._exit(0)"
        probes.append(node.start_program(target, [PYTHON, "-S", "-c", probe], has_rings=False))
        # On a busy machine, the start alone can take a second.
        probes[-1].until_logged("started")
        time.sleep(1)
        return probes[-1].process.poll() is None

    until("the limit of requests", is_blocked, 10)
    began = time.monotonic()
    for number in range(50):
        (other / f"small{number}").write_text("small")
        (other / f"small{number}").unlink()
    took = time.monotonic() - began
    assert reads_through_rings(world, "b", "/mnt/secret") == "of b"
    assert probes[-1].process.poll() is None, f"the flood has ended within {time.monotonic() - began:.1f} s"
    locker.mount.signal_all(signal.SIGCONT)
    probes[-1].process.wait(60)
    return f"{rings.log.read_text().split()[-1]} rings; the other pod made and removed 50 files in {took:.2f} s"


def test_a_new_key_waits_for_unwritten_data_and_must_work(world):
    key, viewer, new = [world.make_key(*it.split()) for it in ["--tree /kubernetes --keep-root", "--role viewer", "--tree /kubernetes --keep-root"]]
    node = Node(key)
    world.csi.create("waiting")
    key.write_bytes(viewer.read_bytes())
    node.mount.until_logged("cannot be used")
    target = node.publish("waiting")
    # The namespace of this cluster is not on the chains, so names can still be changed.
    world.dev("kill", "storage-1")
    writer = node.start_program(target, leave_unsynced("/mnt/file", "unsynced"), has_rings=False)
    writer.until_logged("written")
    writer.kill()
    node.csi.unpublish("waiting", target)
    key.write_bytes(new.read_bytes())
    until("longer than an unmount waits", lambda: "when it has written its data" in node.mount.log.read_text() or time.sleep(1), 100)
    assert node.csi.is_ready()
    world.dev("start", "storage-1")
    until("a new mount", lambda: node.mount.log.read_text().count("mounted point=") == 2 or time.sleep(0.1))
    assert (world.top / "claims/waiting/file").read_text() == "unsynced"
