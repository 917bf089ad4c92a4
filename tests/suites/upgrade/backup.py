"""After the upgrade is finished, the namespace is lost, and the new release restores a backup of the old one."""

import re
import shutil
from pathlib import Path

from inventory import Inventory
from world import NEW, World


def stop_namespace(world):
    world.stop("mount")
    for name in world.servers("meta"):
        world.stop(name)


def main(store):
    world = World(store, "--bucket")
    inventory, backup, server = Inventory(world), Path("backup").absolute(), world.dir / "meta-1"
    if store == "fdb":
        stop_namespace(world)
    made = world.admin("backup", "create", backup, *(["--from-fdb", server] if store == "fdb" else []))
    world.dev("down")
    world.start_all(NEW)
    world.finish()
    verified = world.admin("backup", "verify", backup)
    assert made["files"] > 0 and all(verified[key] == made[key] for key in ["files", "directories", "others", "problems"]), (made, verified)
    (world.mount / "names/after-the-backup").mkdir()

    stop_namespace(world)
    for name in world.servers("meta"):
        shutil.rmtree(world.dir / name / "data")
        config = world.dir / name / "config.toml"
        config.write_text(re.sub("(?m)^fdb_prefix = .*", 'fdb_prefix = "restored/"', config.read_text()))
    restored = world.admin("backup", "restore", backup, "--to", server)
    assert restored["lacking"] == [], restored
    world.penstock("admin", "backup", "continue", server)
    world.dev("start", "meta-1")
    world.start_all(NEW)
    inventory.compare("after the restore")
    world.check()
    inventory.use()
