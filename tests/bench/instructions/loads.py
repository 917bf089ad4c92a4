"""The operations that are counted."""

import fcntl
import mmap
import os
import random
import socket
import struct
import time

KIB, MIB, LARGE_FILE = 1 << 10, 1 << 20, 256 << 20
FILES, GROUP, WARM_UP, CONTENT = 400, 10, 10, b"x" * 8000


class Ring:
    """A ring of the mount (docs/internals/format/ring.md). It waits for all its requests before it makes new ones."""

    def __init__(self, point, path, is_write, length, depth):
        self.length, self.depth, self.made, self.number, self.random = length, depth, 0, 0, random.Random(1)
        self.commands = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.commands.connect(os.readlink(point + "/3fs-virt/socket"))
        secret = self.ask(struct.pack("<II", 1, 1))[0][16:32]
        reply, (memory,) = self.ask(struct.pack("<I16sQ", 2, os.urandom(16), length * depth))
        self.memory_number, self.memory = struct.unpack_from("<I", reply, 4)[0], mmap.mmap(memory, length * depth)
        self.memory[:] = os.urandom(length * depth)
        self.file = os.open(path, os.O_WRONLY if is_write else os.O_RDONLY)
        self.file_number = struct.unpack_from("<I", fcntl.ioctl(self.file, 0xC018E701, secret + bytes(8)), 20)[0]
        _, (ring, wakes) = self.ask(struct.pack("<IIIiiQQ", 6, depth, is_write, 0, 0, 0, 0))
        self.ring, self.wakes = mmap.mmap(ring, 256 + 80 * depth), socket.socket(fileno=wakes)
        self.words = memoryview(self.ring).cast("I")
        self.wakes.settimeout(0.5)
        os.close(memory), os.close(ring)

    def ask(self, command):
        self.number += 1
        self.commands.send(command.ljust(56, b"\0") + struct.pack("<Q", self.number))
        reply, descriptors, _, _ = socket.recv_fds(self.commands, 64, 2)
        assert reply[:4] == bytes(4), f"the mount refuses a command: {reply[:4]}"
        return reply, descriptors

    def round(self, _):
        for slot, block in enumerate(self.random.sample(range(LARGE_FILE // self.length), self.depth)):
            request = (slot, self.memory_number, self.file_number, 0, slot * self.length, block * self.length, self.length)
            struct.pack_into("<IIIIQQQ", self.ring, 256 + 64 * slot, *request)
        self.made += self.depth
        self.words[17], self.words[16], self.words[0], self.words[48] = self.made, 1, self.made, 0
        self.wakes.send(b"!")
        while self.words[33] != self.made:
            try:
                assert self.wakes.recv(64), "the ring has ended"
            except TimeoutError:
                pass
        results = [it[2] for it in struct.iter_unpack("<IIq", self.ring[256 + 64 * self.depth:])]
        assert results == [self.length] * self.depth, results

    def close(self):
        self.wakes.close(), self.commands.close(), os.close(self.file)


def create(directory, group, content=b""):
    """Closes in groups, so that a slow role ends as many sessions together as a fast one."""
    numbers = range(group * GROUP, (group + 1) * GROUP)
    for file in [os.open(f"{directory}/{it}", os.O_CREAT | os.O_EXCL | os.O_WRONLY) for it in numbers]:
        if content:
            os.write(file, content)
        os.close(file)


def read(path):
    file = os.open(path, os.O_RDONLY)
    assert len(os.read(file, 8192)) == len(CONTENT)
    os.close(file)


def load(name, point):
    """Returns one step, how many of them are measured, the operations in each, and what ends the load."""
    own, nothing = f"{point}/{name}-{time.time_ns()}", lambda: None
    if name in ("read-cold", "read-cached"):  # Each pass has a new mount, which knows nothing.
        step = lambda number: read(f"{point}/small/{number}")
        for number in range(FILES + WARM_UP if name == "read-cached" else 0):
            step(number)
        return step, FILES, 1, nothing
    if name in ("create", "create-write"):
        os.mkdir(own)
        return lambda group: create(own, group, CONTENT if name == "create-write" else b""), FILES // GROUP, GROUP, nothing
    if name == "unlink":
        os.mkdir(own)
        for group in range((FILES + WARM_UP) // GROUP):
            create(own, group)
        return lambda number: os.unlink(f"{own}/{number}"), FILES, 1, nothing
    if name == "write-200":
        file = os.open(own, os.O_CREAT | os.O_WRONLY)
        return lambda _: os.write(file, CONTENT[:200]), 5000, 1, lambda: os.close(file)
    if name.startswith("direct"):
        is_write, length = "write" in name, MIB if name.endswith("1m") else 4 * KIB
        file = os.open(f"{point}/{'overwrite' if is_write else 'read'}", os.O_DIRECT | (os.O_WRONLY if is_write else os.O_RDONLY))
        buffer, blocks = mmap.mmap(-1, length), random.Random(2)
        step = lambda _: (os.pwritev if is_write else os.preadv)(file, [buffer], blocks.randrange(LARGE_FILE // length) * length)
        return step, 100 if length == MIB else 1500, 1, lambda: os.close(file)
    is_write, length, depth, steps = {"ring-read": (0, 4 * KIB, 64, 300), "overwrite-1": (1, 4 * KIB, 1, 500),
                                      "overwrite-64": (1, 4 * KIB, 64, 60), "ring-read-1m": (0, MIB, 4, 50), "ring-write-1m": (1, MIB, 4, 25)}[name]
    ring = Ring(point, f"{point}/{'overwrite' if is_write else 'read'}", is_write, length, depth)
    return ring.round, steps, depth, ring.close


LOADS = ["read-cold", "read-cached", "direct-read", "ring-read", "direct-read-1m", "ring-read-1m", "create", "unlink", "create-write",
         "write-200", "overwrite-1", "overwrite-64", "direct-write-1m", "ring-write-1m"]
