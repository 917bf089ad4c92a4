"""The last release leaves what stays of a removed data set out of the snapshots and the trash above it. The new one adds it."""

from files import expect_written, write
from suite import until
from world import NEW, World


def main(store):
    world = World(store, "--bucket")
    # No other part makes this choice.
    world.choice, world.encryption = "--trusted-network", "names"
    top = world.mount / "lab"
    own = top / "former/inner/own"
    write(world.bucket / "former/inner/object", 1000)
    top.mkdir()
    world.ask("fileset", "set", top, "--trash", "3d")
    world.admin("dataset", "add", "s3://local/former", "/lab/former")
    write(own, 1000)
    world.admin("dataset", "remove", "/lab/former")
    until("the data set to end", lambda: "/lab/former" not in [it["path"] for it in world.admin("dataset", "list")], pause=0.2)

    def is_in_a_snapshot():
        world.ask("snapshot", "create", top, "now")
        is_found = (top / ".snapshots/now" / own.relative_to(top)).exists()
        world.penstock("snapshot", "remove", top, "now")
        return is_found

    assert not is_in_a_snapshot(), "the last release does not have this fault"
    world.dev("down")
    world.start_all(NEW)
    world.finish()
    until("the directory to join its fileset", is_in_a_snapshot, limit=120, pause=1)
    own.unlink()
    world.penstock("trash", "restore", own)
    expect_written(own, 1000)
    world.check()
