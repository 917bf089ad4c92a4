"""One process after the other is replaced while old and new mounts write: forward, back, and forward again."""

import itertools

from inventory import Inventory
from load import Load
from suite import run, until
from world import NEW, OLD, World, refusal


def clients(world):
    return {it["node"]: it["clients"] for it in world.status()["metadata_servers"]}


def mount_at(world, program, node, names):
    """Returns a new mount whose metadata server is this node. The random id of a mount decides that, so it may take several attempts."""
    for name in itertools.islice(names, 30):
        before = clients(world)
        mount = world.add_mount(program, name)
        after = until("the server of a mount", lambda: sum((now := clients(world)).values()) > sum(before.values()) and now, pause=0.2)
        if after[node] > before[node]:
            return mount
        run(program, "umount", mount)
        until("the end of a mount", lambda: sum(clients(world).values()) < sum(after.values()), pause=0.2)
    raise AssertionError(f"no mount has chosen node {node}")


def work_side_by_side(world, load, node, others):
    """On FoundationDB, the restart of a server has moved its mounts to the old one. So it needs new mounts to serve beside that one."""
    names = (f"beside-{number}" for number in itertools.count())
    mounts = [mount_at(world, program, node, names) for program in (OLD, NEW)]
    count = len(load.workers)
    load.add(*itertools.product(mounts, others), *itertools.product(others, mounts))
    load.expect_progress("the start of mounts at the new server")
    assert all((served := clients(world)).values()), served
    load.stop(load.workers[count:])
    for mount in mounts:
        world.penstock("umount", mount)
    print("an old and a new metadata server have served old and new mounts side by side")


def replace_server(world, load, name, signal):
    world.restart(name, signal)
    world.wait_until_healthy()
    load.expect_progress(f"the restart of {name} with {world.program}")


def forward(world, load, signal, after_meta=None):
    """Follows the manual. Returns the servers in the order of their upgrade."""
    world.program, names, done = NEW, {it["node"]: name for name, it in world.servers().items()}, []
    while server := world.admin("upgrade", "next", "--wait"):
        if len(done) == len(names) - 1:
            assert f"node {server['id']} has release" in (said := refusal(*world.finish_command())), said
        done.append(names[server["id"]])
        replace_server(world, load, done[-1], signal)
        if after_meta and done[-1] == "meta-1":
            after_meta(server["id"])
    assert sorted(done) == sorted(names.values()), done
    print(f"all servers run the new release, after SIG{signal}")
    return done


def replace_mount(load, program, mount):
    run(program, "mount", "--replace", mount)
    load.expect_progress(f"the replacement of {mount.name} by {program}")


def main(store):
    world = World(store, "--bucket")
    inventory, load = Inventory(world), Load(world.mount)
    world.ask("fileset", "set", "/load", "--max-files", 1_000_000, "--max-bytes", "1TiB")
    # The mount `old` keeps its release until the end. That of the cluster is upgraded last, as the manual says.
    old, new = world.add_mount(OLD, "old"), world.add_mount(NEW, "new")
    load.add((old, new), (new, old), (old, world.mount), (world.mount, new))

    side_by_side = (lambda node: work_side_by_side(world, load, node, [old, new])) if store == "fdb" else None
    order = forward(world, load, "TERM", side_by_side)
    world.program = OLD
    for name in reversed(order):
        replace_server(world, load, name, "TERM")
    inventory.compare("back with the old release")
    forward(world, load, "KILL")
    replace_mount(load, NEW, world.mount)

    world.finish()
    load.expect_progress("`upgrade finish`")
    # At the new level too, an old mount has to survive the handover of its server, and has to start.
    for name, signal in zip(world.servers("meta"), ["KILL", "TERM"]):
        replace_server(world, load, name, signal)
    late = world.add_mount(OLD, "late")
    load.add((late, new), (new, late))
    load.verify(world.mount)
    inventory.compare("on an old mount after `upgrade finish`", late)
    inventory.compare("on the replaced mount")
    inventory.use()
    for mount in old, new, late:
        world.penstock("umount", mount)
