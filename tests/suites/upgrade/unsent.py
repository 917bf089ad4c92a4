"""An old mount has closed files whose data is only in its memory, and then it or the metadata servers are replaced.

The old release returns from `close` early if it has a write lease. The storage nodes are suspended, so the data cannot leave the mount.
The namespace must not be on the chains for that.
"""

import time
from concurrent.futures import ThreadPoolExecutor

from load import STYLES, closed, expect_file, like_cp, like_rsync, write_file
from suite import FACTOR, run
from world import NEW, OLD, World

# The other styles wait for the chains.
NUMBERS = [number for number in range(4 * len(STYLES)) if STYLES[number % len(STYLES)] in (closed, like_cp, like_rsync)]
# A reader that does not wait for the data has got its wrong answer within this time.
READERS_SECONDS = 3


def signal_storage(world, signal):
    for name in world.servers("storage"):
        world.dev("kill", name, "--signal", signal)


def replace_servers(world, program, signal):
    world.program = program
    for name in world.servers("meta"):
        world.restart(name, signal)


def scenario(world, name, step):
    """Runs `step` with the old mount while its files are unsent. Old and new mounts then read them."""
    writer = world.add_mount(OLD, name)
    readers = [world.add_mount(program, f"{name}-reader-{index}") for index, program in enumerate([OLD, NEW])]
    (writer / name).mkdir()
    with ThreadPoolExecutor(1 + len(readers) * len(NUMBERS)) as pool:
        signal_storage(world, "STOP")
        try:
            pool.submit(lambda: [write_file(writer / name, number) for number in NUMBERS]).result(20 * FACTOR)
            pool.submit(step, writer).result(120 * FACTOR)
            reads = [pool.submit(expect_file, reader / name, number) for reader in readers for number in NUMBERS]
            time.sleep(READERS_SECONDS)
        finally:
            signal_storage(world, "CONT")
        for read in reads:
            read.result(120 * FACTOR)
    for number in NUMBERS:
        expect_file(writer / name, number)
    for mount in writer, *readers:
        run(NEW, "umount", mount)
    world.wait_until_healthy()
    print(f"{name}: all {len(NUMBERS)} files are whole")


def main(store):
    world = World(store)

    def mount(writer):
        run(NEW, "mount", "--replace", writer)

    scenario(world, "new-mount", mount)
    for signal in ["TERM", "KILL"]:
        scenario(world, f"new-servers-after-{signal}", lambda _: replace_servers(world, NEW, signal))
        replace_servers(world, OLD, "TERM")
    scenario(world, "new-servers-and-mount", lambda writer: (replace_servers(world, NEW, "TERM"), mount(writer)))
    world.check()
