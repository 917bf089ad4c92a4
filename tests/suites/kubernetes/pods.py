"""Programs run while the two pods of the driver are killed and upgraded (protocol KU12 to KU17)."""

import errno
import fcntl
import os
import random
import shutil
import signal
import struct
import time
from pathlib import Path
from statistics import median

from plugin import refused
from suite import PROGRAM, admin, run, until
from world import NUMBERS, Node, World, compile_c, fails_with, leave_unsynced

KILLS, UPGRADES = 20, 20
BLOCK, BLOCKS = 128 << 10, 8


def start():
    world = World("--storage", "3", "--replicas", "3")
    world.program = compile_c("tests/suites/kubernetes/program.c", Path("program").absolute())
    return world


class Program:
    def __init__(self, world, node):
        self.name = f"claim{next(NUMBERS)}"
        world.csi.create(self.name)
        self.claim, self.stop, self.target = world.top / "claims" / self.name, Path(f"stop-{self.name}").absolute(), node.publish(self.name)
        inside = "mkdir -p /mnt/scratch/inner && mount -t tmpfs scratch /mnt/scratch/inner && touch /mnt/scratch/inner/marker"
        self.pod = node.start_program(self.target, [world.program, self.stop, "/mnt"], inside)
        self.until_round()

    def times(self):
        text = self.pod.log.read_text()
        assert "FAILED" not in text and self.pod.process.poll() in (None, 0), text[-300:]
        return [float(line) for line in text.split("\n")[:-1]]

    def until_round(self):
        now = time.monotonic()
        until("a round of the program", lambda: max(self.times(), default=0) > now or time.sleep(0.02))

    def longest_pause(self, since):
        times = self.times()
        return max(later - earlier for earlier, later in zip(times, times[1:]) if later > since)

    def finish(self):
        """Checks its lock and all its files through the mount of another client."""
        self.until_round()
        with open(self.claim / "locked", "r+b") as file:
            fails_with(errno.EAGAIN, fcntl.lockf, file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1)
        self.stop.touch()
        assert self.pod.process.wait(60) == 0, self.pod.log.read_text()[-300:]
        rounds, number = len(self.times()), struct.Struct("l").pack
        assert (self.claim / "log").read_bytes() == b"".join(map(number, range(1, rounds + 1)))
        assert (self.claim / "latest").read_bytes() == (self.claim / "mapped").read_bytes()[:8] == number(rounds)
        for name in ["plain", "ringed"]:
            content = (self.claim / name).read_bytes()
            for last in range(max(1, rounds - BLOCKS + 1), rounds + 1):
                assert content[last % BLOCKS * BLOCK :][:BLOCK] == number(last) * (BLOCK // 8), f"{name}, round {last}"
        return rounds


def settle(node, programs):
    node.until_ready()
    for program in programs:
        program.until_round()


def test_either_pod_is_killed_20_times(world):
    node = Node(world.key)
    programs = [Program(world, node) for _ in range(2)]
    for number in range(KILLS):
        time.sleep(random.random() * 0.2)
        node.mount.kill()
        node.mount = node.start_mount()
        # Every other successor is killed while it takes over.
        if number % 2:
            time.sleep(random.random() * 0.15)
            node.mount.kill()
            node.mount = node.start_mount()
        settle(node, programs)
        node.driver.kill()
        node.start_driver()
        settle(node, programs)
    return f"{sum(program.finish() for program in programs)} rounds"


def test_both_pods_are_upgraded_together(world):
    node = Node(world.key)
    programs, pauses = [Program(world, node) for _ in range(2)], []
    for _ in range(UPGRADES):
        began, old = time.monotonic(), node.mount
        node.mount = node.start_mount()
        time.sleep(random.random() * 0.3)
        node.driver.stop()
        node.start_driver()
        until("the new pod", node.mount.ready.exists)
        old.stop()
        settle(node, programs)
        pauses.append(max(program.longest_pause(began) for program in programs))
    rounds = sum(program.finish() for program in programs)
    # Times are goals, so they fail no test.
    return f"{rounds} rounds; pause: median {median(pauses):.2f} s, longest {max(pauses):.2f} s, goal {'met' if max(pauses) < 1 else 'MISSED'}"


def test_sigterm_writes_the_buffers_and_programs_wait_for_the_next_pod(world):
    node = Node(world.key)
    program = Program(world, node)
    node.start_program(program.target, leave_unsynced("/mnt/unsynced", "buffered")).until_logged("written")
    node.mount.stop()
    assert "all buffers are written" in node.mount.log.read_text() and not node.csi.is_ready()
    assert "no process serves" in node.csi.stats(program.name, program.target).volume_condition.message
    refused("UNAVAILABLE", "no process serves", node.publish, program.name)
    node.mount = node.start_mount()
    settle(node, [program])
    assert (program.claim / "unsynced").read_bytes() == b"buffered"
    program.finish()


def test_the_old_pod_continues_if_the_new_one_fails(world):
    node = Node(world.key)
    program = Program(world, node)
    removed = world.make_key("--tree", "/kubernetes", "--keep-root")
    admin("access", "remove", removed.stem)
    # The first cannot connect. The second gets the lock, but lacks its transport.
    for how in [{"key": removed}, {"prepare": "export PENSTOCK_RDMA=off", "options": ["--transport", "rdma"]}]:
        new = node.start_mount(**how)
        assert new.process.wait(60) == 1 and not new.ready.exists() and "previous" in new.log.read_text(), new.log.read_text()
        settle(node, [program])
    program.finish()


def test_a_new_key_is_used_when_the_node_is_drained(world):
    first, second, third = [world.make_key("--tree", "/kubernetes", "--keep-root") for _ in range(3)]
    node = Node(first)
    program = Program(world, node)
    first.write_bytes(second.read_bytes())
    node.mount.until_logged("has a new key")
    old, node.mount = node.mount, node.start_mount()
    settle(node, [program])
    old.stop()
    program.finish()
    node.csi.unpublish(program.name, program.target)
    until("a new mount", lambda: node.mount.log.read_text().count("mounted point=") == 2)
    admin("access", "remove", first.stem)
    node.until_ready()
    assert (node.publish(program.name) / "latest").exists()
    # The key is removed before the node is drained. Then the next pod cannot continue the mount.
    first.write_bytes(third.read_bytes())
    admin("access", "remove", second.stem)
    node.mount.kill()
    node.mount = node.start_mount()
    node.until_ready()
    assert (node.publish(program.name) / "latest").exists()


def test_a_driver_without_its_directory_ends(world):
    node = Node(world.key)
    shutil.rmtree(node.directory / "holders")
    assert node.driver.process.wait(10) == 1
    node.mount.stop()
    node.mount = node.start_mount()
    node.start_driver()
    node.until_ready()


def test_sigterm_at_bad_moments_ends_no_mount(world):
    node = Node(world.key)
    program = Program(world, node)
    # All processes of the pod get it.
    node.mount.signal_all(signal.SIGTERM)
    assert node.mount.process.wait(40) == 0
    node.mount = node.start_mount()
    settle(node, [program])
    # The driver is just restarting.
    node.driver.kill()
    node.driver.process.wait()
    node.mount.terminate()
    time.sleep(1)
    node.start_driver()
    assert node.mount.process.wait(40) == 0
    node.mount = node.start_mount()
    settle(node, [program])
    # The driver ends while the holder waits for the buffers to be written.
    node.mount.signal_all(signal.SIGSTOP)
    node.mount.terminate(signal.SIGCONT)
    node.mount.terminate()
    time.sleep(1)
    node.driver.kill()
    node.driver.process.wait()
    node.mount.signal_all(signal.SIGCONT)
    node.mount.until_logged("buffers are written")
    time.sleep(1)
    node.start_driver()
    assert node.mount.process.wait(40) == 0
    node.mount = node.start_mount()
    settle(node, [program])
    program.finish()


def test_two_new_pods_at_once_both_become_ready(world):
    node = Node(world.key)
    program = Program(world, node)
    for _ in range(5):
        older, newer = [node.mount], [node.start_mount(), node.start_mount()]
        until("both pods", lambda: all(pod.ready.exists() for pod in newer))
        node.mount = newer.pop()
        for pod in older + newer:
            pod.stop()
        settle(node, [program])
    program.finish()


def test_a_detached_mount_is_not_ready(world):
    node = Node(world.key)
    program = Program(world, node)
    run("umount", "--lazy", node.directory / "mount")
    node.mount.until_logged("was detached")
    assert not node.csi.is_ready()
    program.finish()
    node.csi.unpublish(program.name, program.target)
    assert node.mount.process.wait(40) == 0


def test_a_suspended_driver_stops_nothing(world):
    node = Node(world.key)
    program = Program(world, node)
    node.driver.signal_all(signal.SIGSTOP)
    rounds = len(program.times())
    until("more changes than its socket takes", lambda: len(program.times()) > rounds + 200 or time.sleep(0.1))
    node.driver.signal_all(signal.SIGCONT)
    old, node.mount = node.mount, node.start_mount()
    settle(node, [program])
    old.stop()
    # Now it has the only copy, so the next pod must wait for it.
    node.driver.signal_all(signal.SIGSTOP)
    node.mount.kill()
    node.mount = node.start_mount()
    node.mount.until_logged("does not answer")
    node.driver.signal_all(signal.SIGCONT)
    settle(node, [program])
    program.finish()


def test_another_format_waits_until_the_node_is_drained(world):
    # The holders compare a text that begins with this word.
    other = Path("other-format").absolute()
    other.write_bytes(Path(PROGRAM).read_bytes().replace(b"format ", b"Format "))
    other.chmod(0o755)
    for has_old_pod in [True, False]:
        node = Node(world.key)
        world.csi.create("format")
        target, old = node.publish("format"), node.mount
        if not has_old_pod:
            old.stop()
        node.mount = node.start_mount(other)
        node.mount.until_logged("drain this node")
        if has_old_pod:
            (target / "file").write_text("kept")
        assert not node.mount.ready.exists()
        node.csi.unpublish("format", target)
        if not has_old_pod:
            node.mount.until_logged("start the previous version again")
            node.mount.stop()
            assert not node.mount.ready.exists()
            node.mount = node.start_mount(other, options=["--discard-unwritten"])
        node.until_ready()
        assert (node.publish("format") / "file").read_text() == "kept"
        if has_old_pod:
            old.stop()


def check_lost(world, node, program, fd):
    assert program.pod.process.wait(60) == 1
    fails_with(errno.ENOTCONN, os.fstatvfs, fd)
    condition = node.csi.stats(program.name, program.target).volume_condition
    assert condition.abnormal and "delete the pod" in condition.message, condition
    assert node.csi.stats(program.name, node.csi.publish(program.name, program.target)).volume_condition.abnormal is False
    assert (program.target / "synced").read_text() == "synced"
    Program(world, node).finish()


def write_synced(program):
    fd = os.open(program.target / "synced", os.O_WRONLY | os.O_CREAT | os.O_SYNC)
    os.write(fd, b"synced")
    os.close(fd)
    # Each child of this script closes its copy, which for other descriptors would wait for the mount.
    return os.open(program.target, os.O_PATH)


def test_the_mount_is_lost_with_both_pods_and_new_pods_work(world):
    node = Node(world.key)
    program = Program(world, node)
    fd = write_synced(program)
    node.driver.kill()
    node.mount.kill()
    node.mount = node.start_mount()
    node.start_driver()
    node.until_ready()
    check_lost(world, node, program, fd)


def test_the_driver_gives_up_a_mount_that_nothing_serves(world):
    node = Node(world.key, ["--give-up-after", "3"])
    program = Program(world, node)
    fd = write_synced(program)
    node.mount.kill()
    assert program.pod.process.wait(60) == 1
    node.mount = node.start_mount()
    node.until_ready()
    check_lost(world, node, program, fd)
