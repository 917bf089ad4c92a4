"""All servers stop, and start with the other release: after a crash, on the way back, and after an orderly stop."""

import os
import subprocess

from files import MIB, content, expect_content, opened, write
from inventory import Inventory
from suite import until
from world import NEW, OLD, World


def leave_files_open(top):
    """Starts a program that has a synced file and a removed one open for writing."""
    for name in ["open", "removed"]:
        write(top / name, MIB + 1)
    with opened(top / "open", os.O_WRONLY | os.O_APPEND) as file, opened(top / "removed", os.O_RDWR) as removed:
        os.write(file, b"synced")
        os.fsync(file)
        (top / "removed").unlink()
        return subprocess.Popen(["sleep", "infinity"], pass_fds=[file, removed])


def main(store):
    world = World(store, "--bucket")
    inventory = Inventory(world)

    # The new release has to replay the logs of the old one, and finds the sessions of a dead mount.
    holder = leave_files_open(world.mount / "crashed")
    assert world.admin("file", "orphans")["unlinked"] > 0
    world.kill_all()
    holder.kill()
    holder.wait()
    world.start_all(NEW)
    inventory.compare("after a crash")
    expect_content(world.mount / "crashed/open", content("open", MIB + 1) + b"synced")
    assert os.listdir(world.mount / "crashed") == ["open"]

    for program, when in [(OLD, "back with the old release"), (NEW, "after an orderly stop")]:
        world.dev("down")
        world.start_all(program)
        inventory.compare(when)
        world.check()

    # At the new level, the servers may write other formats. They have to read them together with the old ones.
    world.finish()
    world.dev("down")
    world.start_all(NEW)
    inventory.compare("after `upgrade finish` and a restart")
    inventory.use()
    # The session of the dead mount ends only after two minutes, so one store waits for that.
    if store == "embedded":
        until("the removed file of the dead mount to be freed", lambda: world.admin("file", "orphans")["unlinked"] == 0, limit=240, pause=1)
