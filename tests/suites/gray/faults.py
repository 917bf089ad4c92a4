"""The faults. Each function begins one, and says what has to follow. Its text is the first column of the table in the book."""

import signal
import threading
import time
from dataclasses import dataclass

ALL = {}


@dataclass
class Expected:
    # A regular expression for the id and the text of a problem in `penstock status`.
    named: str
    named_within: int = 15
    # The mount whose programs wait until the repair.
    waiting: object = None


def fault(begin):
    ALL[begin.__name__.replace("_", "-")] = begin


def broken(host):
    return Expected(f"node-unreachable: .*{host.ip}:")


@fault
def deaf_follower(world):
    """A manager accepts no connections"""
    host = next(it for it in world.managers if it is not world.leader())
    world.deafen(host)
    return broken(host)


@fault
def deaf_leader(world):
    """The leading manager accepts no connections"""
    world.deafen(host := world.leader())
    # It cannot learn who leads now, so its heartbeats end too.
    return Expected(f"node-(away|unreachable): .*{host.ip}:")


@fault
def hung_disk(world):
    """A disk hangs"""
    (host := world.chain()[0]).freeze()
    return Expected(f"disk-stalled: .*{host.ip}:")


@fault
def small_mtu(world):
    """The port of a storage node drops large packets"""
    world.drop_large_packets(host := world.chain()[0])
    return broken(host)


@fault
def deaf_head(world):
    """A storage node accepts no connections"""
    world.deafen(host := world.chain()[0])
    return broken(host)


@fault
def mute_head(world):
    """A storage node can connect only to the managers"""
    host = world.chain()[0]
    world.drop(f"ip saddr {host.ip} tcp dport 7401-7402")
    return broken(host)


@fault
def deaf_meta(world):
    """The serving metadata server accepts no connections"""
    world.deafen(host := world.serving_meta())
    return broken(host)


@fault
def cut_successor(world):
    """Two storage nodes cannot reach each other"""
    head, successor, _ = world.chain()
    world.cut(head, successor)
    return Expected(f"link-cut: .*{head.ip}:.*{successor.ip}:")


@fault
def cut_mount_head(world):
    """A mount cannot reach a storage node"""
    world.cut(world.mounts[0], head := world.chain()[0])
    return Expected(f"(link-cut|requests-stuck): .*gpu1.*{head.ip}:", waiting=world.mounts[0])


@fault
def cut_mount_meta(world):
    """A mount cannot reach the serving metadata server"""
    world.cut(world.mounts[0], meta := world.serving_meta())
    return Expected(f"(link-cut|requests-stuck): .*gpu1.*{meta.ip}:", waiting=world.mounts[0])


@fault
def cut_mount_leader(world):
    """A mount cannot reach the leading manager while a storage node hangs"""
    world.cut(world.mounts[0], leader := world.leader())
    world.chain()[0].pause()
    return Expected(f"link-cut: .*gpu1.*{leader.ip}:")


@fault
def cut_meta_log(world):
    """The serving metadata server cannot reach the storage nodes"""
    world.cut(meta := world.serving_meta(), *world.storage)
    return Expected(f"(link-cut|node-unreachable): .*{meta.ip}:")


@fault
def cut_meta_head(world):
    """The serving metadata server cannot reach one storage node"""
    world.cut(meta := world.serving_meta(), head := world.chain()[0])
    return Expected(f"link-cut: .*{meta.ip}:.*{head.ip}:")


@fault
def cut_leader_nodes(world):
    """The leading manager cannot reach half of the storage nodes"""
    world.cut(leader := world.leader(), *world.storage[:2])
    return Expected(f"(link-cut|node-unreachable): .*{leader.ip}:")


@fault
def flapping(world):
    """A storage node stands still for 6 s of every 10"""
    host, repaired = world.chain()[0], threading.Event()

    def flap():
        while not repaired.is_set():
            host.process.send_signal(signal.SIGSTOP)
            time.sleep(6)
            host.process.send_signal(signal.SIGCONT)
            repaired.wait(4)

    world.repairs.callback(repaired.set)
    threading.Thread(target=flap).start()
    return Expected(f"node-flapping: .*{host.ip}:.*set aside", named_within=45)


@fault
def slow_port(world):
    """The port of a storage node carries only 10 Mbit/s"""
    (host := world.chain()[0]).limit(10)
    return Expected(f"node-slow: .*{host.ip}:", named_within=45)
