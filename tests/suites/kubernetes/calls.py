"""Each call against a real cluster: repeated, at once, across kills, and with all errors that the specification demands (protocol KU2 to KU11)."""

import errno
import os
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from plugin import EPHEMERAL, GIB, MIB, MULTI_NODE_READER_ONLY, SINGLE_NODE_SINGLE_WRITER, Refused, capability, refused
from suite import PROGRAM, PYTHON, admin, fileset, run, seconds, status, until
from world import Node, World, fails_with

INVALID = "INVALID_ARGUMENT"
BLOCK = {"block": {}, "access_mode": {"mode": 1}}


def start():
    world = World("--storage", "1", "--replicas", "1")
    world.node = Node(world.key)
    return world


def mounts_at(target):
    return sum(line.split()[4] == str(target) for line in Path("/proc/self/mountinfo").read_text().splitlines())


def as_user(user, group, script):
    command = ["setpriv", f"--reuid={user}", f"--regid={user}", f"--groups={group}", "sh", "-ec", f"umask 022; {script}"]
    return subprocess.run(command, capture_output=True).returncode == 0


def test_it_announces_what_it_has_and_refuses_the_rest(world):
    node = world.node.csi
    for plugin in [world.csi, node]:
        info = plugin.call("GetPluginInfo")
        assert info.name == "csi.penstock.io" and info.vendor_version and plugin.is_ready()
        assert [(it.service.type, it.volume_expansion.type) for it in plugin.call("GetPluginCapabilities").capabilities] == [(1, 0), (0, 1)]
    assert [it.rpc.type for it in world.csi.call("ControllerGetCapabilities").capabilities] == [1, 5, 7, 9, 13]
    assert [it.rpc.type for it in node.call("NodeGetCapabilities").capabilities] == [2, 4, 5, 6]
    assert (node.call("NodeGetInfo").node_id, node.call("NodeGetInfo").max_volumes_per_node) == (world.node.kubelet.name, 0)
    for method in ["ControllerPublishVolume", "ControllerUnpublishVolume", "ListVolumes", "GetCapacity", "ListSnapshots"]:
        refused("UNIMPLEMENTED", "", world.csi.call, method)
    for method in ["NodeStageVolume", "NodeUnstageVolume", "NodeExpandVolume"]:
        refused("UNIMPLEMENTED", "", node.call, method)
    assert os.listdir(world.node.socket.parent) == ["csi.sock"]


def test_claims_are_made_from_snapshots_and_from_other_claims(world):
    """Protocol KU26."""
    csi, claims = world.csi, world.top / "claims"
    csi.create("base")
    (claims / "base/dir").mkdir()
    (claims / "base/dir/file").write_text("first")
    os.link(claims / "base/dir/file", claims / "base/dir/link")
    taken = [csi.call("CreateSnapshot", name="one", source_volume_id="base").snapshot for _ in range(2)]
    assert taken[0] == taken[1] and taken[0].snapshot_id == "base@one" and taken[0].ready_to_use
    assert abs(taken[0].creation_time.seconds - time.time()) < 60
    (claims / "base/dir/file").write_text("second")
    sources = {"restored": {"snapshot": {"snapshot_id": "base@one"}}, "cloned": {"volume": {"volume_id": "base"}}}
    for name, source in sources.items():
        assert csi.create(name, 2 * GIB, volume_content_source=source).HasField("content_source")
    refused("FAILED_PRECONDITION", "snapshot", csi.delete, "base")
    for missing in [{"snapshot": {"snapshot_id": id}} for id in ["base@two", "other@one", "base@..", "junk"]] + [{"volume": {"volume_id": "other"}}]:
        refused("NOT_FOUND", "", csi.create, "x", volume_content_source=missing)
    csi.create("second")
    refused("ALREADY_EXISTS", "base", csi.call, "CreateSnapshot", name="one", source_volume_id="second")
    csi.delete("second")
    refused("NOT_FOUND", "other", csi.call, "CreateSnapshot", name="one", source_volume_id="other")
    refused(INVALID, "static", csi.call, "CreateSnapshot", name="one", source_volume_id="/data")
    for id in ["base@one", "base@one", "junk", "cloned@one"]:
        csi.call("DeleteSnapshot", snapshot_id=id)
    (claims / "base/dir/file").write_text("third")
    csi.delete("base")
    for (name, source), content in zip(sources.items(), ["first", "second"]):
        assert csi.create(name, 2 * GIB, volume_content_source=source).capacity_bytes == 2 * GIB
        target = world.node.publish(name)
        assert (target / "dir/file").read_text() == content and os.listdir(target) == ["dir"]
        (target / "dir/file").write_text(name)
        assert (target / "dir/link").read_text() == name
        assert os.statvfs(target).f_blocks * os.statvfs(target).f_frsize == 2 * GIB
        world.node.csi.unpublish(name, target)
        csi.delete(name)


def life(world, name, repeat):
    """All calls for one volume. `repeat` makes each of them, and returns the replies."""
    node, target, claim = world.node, world.node.target(), world.top / "claims" / name
    labels = {"csi.storage.k8s.io/pvc/namespace": "team", "csi.storage.k8s.io/pvc/name": name}
    assert {(it.volume_id, it.capacity_bytes) for it in repeat(lambda: world.csi.create(name, 2 * GIB, parameters=labels))} == {(name, 2 * GIB)}
    assert claim.stat().st_mode & 0o7777 == 0o777 and world.quotas()[f"team/{name}"]["files"] == 131072
    replies = repeat(lambda: world.csi.call("ValidateVolumeCapabilities", volume_id=name, volume_capabilities=[capability()]))
    assert all(len(it.confirmed.volume_capabilities) == 1 for it in replies)
    repeat(lambda: node.csi.publish(name, target))
    assert mounts_at(target) == 1
    (target / "file").write_text(name)
    assert (claim / "file").read_text() == name
    assert {(it.capacity_bytes, it.node_expansion_required) for it in repeat(lambda: world.csi.expand(name, 4 * GIB))} == {(4 * GIB, False)}
    for stats in repeat(lambda: node.csi.stats(name, target)):
        assert [(it.unit, it.total) for it in stats.usage] == [(1, 4 * GIB), (2, 262144)] and stats.usage[1].used == 2, stats
        assert stats.HasField("volume_condition") and not stats.volume_condition.abnormal
    repeat(lambda: node.csi.unpublish(name, target))
    assert not os.path.lexists(target) and (claim / "file").exists()
    repeat(lambda: world.csi.delete(name))
    assert not claim.exists()


def test_a_volume_for_a_single_pod_has_one_target(world):
    node, single = world.node, {"volume_capability": capability(SINGLE_NODE_SINGLE_WRITER)}
    world.csi.create("single")
    for _ in range(2):
        target = node.publish("single", **single)
        node.csi.publish("single", target, **single)
        refused("FAILED_PRECONDITION", "single pod", node.publish, "single", **single)
        node.csi.unpublish("single", target)
    world.csi.delete("single")


def test_each_call_twice_in_a_row(world):
    life(world, "twice", lambda call: [call(), call()])


def test_each_call_8_times_at_once(world):
    with ThreadPoolExecutor(8) as pool:
        for number in range(5):
            life(world, f"at-once-{number}", lambda call: list(pool.map(lambda _: call(), range(8))))


def test_each_call_with_the_driver_killed_in_between(world):
    def restart():
        world.controller.kill()
        world.node.driver.kill()
        world.controller, world.csi = world.start_controller(world.key)
        world.node.start_driver()

    def repeat(call):
        # One is under way during the kill, unless it is quick.
        interrupted = pool.submit(call)
        earlier = [world.csi, world.node.csi]
        restart()
        for plugin in earlier:
            plugin.channel.close()
        assert isinstance(interrupted.exception(), (Refused, ValueError, type(None)))
        first = call()
        restart()
        return [first, call()]

    with ThreadPoolExecutor(1) as pool:
        life(world, "killed", repeat)
    world.node.until_ready()


def test_a_claim_and_its_removal_survive_a_crash_of_the_metadata_server(world):
    for change, exists in [(world.csi.create, True), (world.csi.delete, False)]:
        change("durable")
        world.dev("kill", "meta-1")
        world.dev("start", "meta-1")
        assert (world.top / "claims/durable").exists() == exists


def test_a_claim_gets_the_table_of_its_storage_class(world):
    def shown(name):
        return run(PROGRAM, "fileset", "show", world.top / "claims" / name)

    for _ in range(2):
        world.csi.create("cold", parameters={"table": "1"})
        assert "unchanged for 1 h 0 min" in shown("cold")
    world.csi.create("warm")
    refused("ALREADY_EXISTS", "warm", world.csi.create, "warm", parameters={"table": "1"})
    assert "unchanged" not in shown("warm")
    refused(INVALID, "no chain table 9", world.csi.create, "nowhere", parameters={"table": "9"})
    assert not (world.top / "claims/nowhere").exists()


def test_bad_requests_to_the_controller(world):
    csi = world.csi
    refused(INVALID, "name", csi.create, "")
    refused(INVALID, "volume_capabilities", csi.create, "x", volume_capabilities=[])
    for words, wrong in [
        ("block", BLOCK),
        ("access_type", {"access_mode": {"mode": 1}}),
        ("access_mode", {"mount": {}}),
        ("access_mode", capability(99)),
        ("ext4", capability(fs_type="ext4")),
        ('"sync" is unknown; allowed are ro, noexec', capability(mount_flags=["sync"])),
    ]:
        refused(INVALID, words, csi.create, "x", volume_capabilities=[capability(), wrong])
    for words, parameters in [
        ("allowed are mode", {"color": "red"}),
        ("octal", {"mode": "9"}),
        ("size", {"bytesPerFile": "0"}),
        ("true", {"cache": "1"}),
        ("number of a chain table", {"table": "cold"}),
        ("files of a cache", {"table": "1", "cache": "true"}),
    ]:
        refused(INVALID, words, csi.create, "x", parameters=parameters)
    for sizes in [{"required_bytes": -1}, {"limit_bytes": -1}, {"required_bytes": 2, "limit_bytes": 1}]:
        refused(INVALID, "capacity_range", csi.create, "x", capacity_range=sizes)
    refused(INVALID, "snapshot_id", csi.create, "x", volume_content_source={"snapshot": {}})
    refused(INVALID, "mutable_parameters", csi.create, "x", mutable_parameters={"a": "b"})
    assert not (world.top / "claims/x").exists()

    csi.create("exists")
    assert csi.create("exists", capacity_range={"required_bytes": MIB, "limit_bytes": 2 * GIB}).capacity_bytes == GIB
    for fields in [{"size": 2 * GIB}, {"capacity_range": {"limit_bytes": MIB}}, {"parameters": {"mode": "0700"}}]:
        refused("ALREADY_EXISTS", "exists", csi.create, "exists", **fields)

    refused(INVALID, "volume_id", csi.delete, "")
    refused(INVALID, "..", csi.delete, "../claims")
    csi.delete("never-made")
    refused(INVALID, "volume_id", csi.expand, "", GIB)
    refused(INVALID, "capacity_range", csi.call, "ControllerExpandVolume", volume_id="exists")
    refused(INVALID, "block", csi.expand, "exists", GIB, volume_capability=BLOCK)
    refused("NOT_FOUND", "never-made", csi.expand, "never-made", GIB)
    assert csi.expand("exists", MIB).capacity_bytes == GIB

    def validate(volume, capabilities):
        return csi.call("ValidateVolumeCapabilities", volume_id=volume, volume_capabilities=capabilities)

    refused(INVALID, "volume_id", validate, "", [capability()])
    refused(INVALID, "volume_capabilities", validate, "exists", [])
    refused("NOT_FOUND", "never-made", validate, "never-made", [capability()])
    refused("NOT_FOUND", "never-made", validate, "/never-made", [capability()])
    assert not validate("exists", [BLOCK]).HasField("confirmed") and "block" in validate("exists", [BLOCK]).message


def test_bad_requests_to_a_node(world):
    csi, target = world.node.csi, world.node.target()
    world.csi.create("bad")
    refused(INVALID, "volume_id", csi.publish, "", target)
    refused(INVALID, "target_path", csi.publish, "bad", "")
    refused(INVALID, "absolute", csi.publish, "bad", "relative")
    refused(INVALID, "volume_capability", csi.publish, "bad", target, volume_capability=None)
    refused(INVALID, "block", csi.publish, "bad", target, volume_capability=BLOCK)
    refused(INVALID, '"password" is unknown', csi.publish, "bad", target, volume_capability=capability(mount_flags=["password=secret"]))
    refused(INVALID, "group", csi.publish, "bad", target, volume_capability=capability(volume_mount_group="staff"))
    refused(INVALID, "..", csi.publish, "/claims/../..", target)
    refused("NOT_FOUND", "never-made", csi.publish, "never-made", target)
    assert not target.exists()
    csi.publish("bad", target)
    refused("ALREADY_EXISTS", "readonly", csi.publish, "bad", target, readonly=True)
    refused("ALREADY_EXISTS", "options", csi.publish, "bad", target, volume_capability=capability(mount_flags=["noexec"]))
    for call in [csi.unpublish, csi.stats]:
        refused(INVALID, "volume_id", call, "", target)
        refused(INVALID, "_path", call, "bad", "")
    for path in ["some/path", "/no/such/path", target.parent]:
        refused("NOT_FOUND", "no volume", csi.stats, "bad", path)
    csi.unpublish("never-made", world.node.target())
    # Files that lie under a mount are never removed.
    csi.unpublish("bad", target)
    target.mkdir()
    (target / "precious").touch()
    refused("INTERNAL", "not empty", csi.unpublish, "bad", target)
    assert (target / "precious").exists()


def test_any_name_and_any_size(world):
    for name in ["x" * 128, "../../outside", ".hidden", "\u00e4 \u4e16", "3fs-virt"]:
        volume = world.csi.create(name).volume_id
        assert len(volume) <= 128 and world.csi.create(name).volume_id == volume and (world.top / "claims" / volume).is_dir()
        world.node.csi.unpublish(volume, world.node.publish(volume))
        world.csi.delete(volume)
    assert world.csi.create("no-size", capacity_range=None).capacity_bytes == 0
    assert world.csi.create("largest", (1 << 63) - 1).capacity_bytes == (1 << 63) - 1
    usage = world.node.csi.stats("largest", world.node.publish("largest")).usage[0]
    assert usage.used < MIB and usage.available < usage.total // 2, usage


def test_flags_hold_and_another_mount_is_replaced(world):
    node = world.node
    world.csi.create("flags")
    world.csi.create("other")
    for fields in [{"readonly": True}, {"volume_capability": capability(MULTI_NODE_READER_ONLY)}, {"volume_capability": capability(mount_flags=["ro"])}]:
        fails_with(errno.EROFS, (node.publish("flags", **fields) / "file").touch)
    target = node.publish("flags", volume_capability=capability(mount_flags=["noexec,nosuid", "nodev", "noatime"]))
    wanted = os.ST_NOEXEC | os.ST_NOSUID | os.ST_NODEV | os.ST_NOATIME
    assert os.statvfs(target).f_flag & (wanted | os.ST_RDONLY) == wanted
    (target / "of-flags").touch()
    node.csi.publish("other", target)
    assert mounts_at(target) == 1 and os.listdir(target) == []
    run("mount", "-t", "tmpfs", "stacked", target)
    node.csi.unpublish("other", target)
    assert not target.exists()
    rings = node.publish("csi-inline", volume_context=EPHEMERAL)
    assert [path.is_socket() for path in rings.iterdir()] == [True]
    fails_with(errno.EROFS, next(rings.iterdir()).unlink)
    assert not node.csi.stats("csi-inline", rings).volume_condition.abnormal


def test_the_quota_holds_and_grows_while_it_is_used(world):
    world.csi.create("quota", 8 * MIB, parameters={"bytesPerFile": "64"})
    target = world.node.publish("quota")
    with open(target / "file", "wb", buffering=0) as file:
        fails_with(errno.EDQUOT, lambda: [file.write(bytes(MIB)) for _ in range(9)])
        world.csi.expand("quota", 32 * MIB)
        assert [file.write(bytes(MIB)) for _ in range(9)] == [MIB] * 9
    assert os.statvfs(target).f_files == 32 * MIB // 64
    world.csi.delete("quota")
    until("an abnormal condition", lambda: "removed" in world.node.csi.stats("quota", target).volume_condition.message)


def test_a_cache_removes_old_files(world):
    world.csi.create("cache", 20 * MIB, parameters={"cache": "true"})
    target = world.node.publish("cache")
    for number in range(60):
        (target / str(number)).write_bytes(bytes(MIB))
    assert (target / "59").exists() and not (target / "0").exists()
    world.csi.expand("cache", 100 * MIB)
    assert [it["limits"]["bytes"] for it in fileset("list", "--caches")] == [90 * MIB]


def test_fs_group_changes_one_directory(world):
    world.csi.create("group", parameters={"mode": "0700"})
    claim = world.top / "claims/group"
    (claim / "old").touch()
    before = (claim / "old").stat()
    world.node.publish("group", readonly=True, volume_capability=capability(volume_mount_group="1"))
    assert claim.stat().st_mode & 0o7777 == 0o700
    target = world.node.publish("group", volume_capability=capability(volume_mount_group="2000"))
    assert (claim.stat().st_gid, claim.stat().st_mode & 0o7777) == (2000, 0o2770) and (claim / "old").stat() == before
    assert as_user(1001, 2000, f"mkdir {target}/d; echo a > {target}/d/shared") and as_user(1002, 2000, f"echo b >> {target}/d/shared")
    assert not as_user(1003, 3000, f"ls {target}")
    target.chmod(0o700)
    assert as_user(1001, 2000, f"ls {world.node.publish('group', volume_capability=capability(volume_mount_group='2000'))}")
    # Two nodes add groups at the same time.
    nodes, groups = [world.node, Node(world.key)], range(3000, 3016)
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda it: nodes[it % 2].publish("group", volume_capability=capability(volume_mount_group=str(it))), groups))
    acl = run("getfacl", "--numeric", claim).splitlines()
    assert all(f"{kind}group:{group}:rwx" in acl for group in [2000, *groups] for kind in ["", "default:"]), acl
    assert claim.stat().st_gid == 2000


def test_a_static_volume_is_never_changed(world):
    (world.top / "sets/imagenet").mkdir(parents=True)
    (world.top / "sets/imagenet/file").write_text("content")
    target = world.node.publish("/sets/imagenet", volume_capability=capability(volume_mount_group="2000"))
    assert (target / "file").read_text() == "content" and target.stat().st_gid == 0
    assert world.csi.call("ValidateVolumeCapabilities", volume_id="/sets/imagenet", volume_capabilities=[capability()]).HasField("confirmed")
    refused(INVALID, "static", world.csi.expand, "/sets/imagenet", GIB)
    world.csi.delete("/sets/imagenet")
    assert (target / "file").exists()


def test_a_wrong_key_is_explained(world):
    command = "penstock admin access create"
    for words, options in [("read-only", "--tree /kubernetes --keep-root --read-only"), ("root", "--tree /kubernetes"), ("tree", "--keep-root")]:
        pod, csi = world.start_controller(world.make_key(*options.split()))
        assert not csi.is_ready()
        refused("FAILED_PRECONDITION", words, csi.create, "x")
        refused("FAILED_PRECONDITION", command, csi.delete, "x")
        pod.stop()
    key = world.make_key("--tree", "/kubernetes", "--keep-root")
    (pod, csi), node = world.start_controller(key), Node(key)
    csi.create("key")
    admin("access", "change", key.stem)
    refused("FAILED_PRECONDITION", command, csi.create, "x")
    refused("FAILED_PRECONDITION", command, node.publish, "key", volume_capability=capability(volume_mount_group="5"))
    admin("access", "change", key.stem, "--keep-root")
    csi.create("key")
    admin("access", "remove", key.stem)
    refused("FAILED_PRECONDITION", command, csi.create, "x")
    assert not csi.is_ready()
    refused("FAILED_PRECONDITION", command, node.publish, "never-seen")
    # The Secret gets a new key.
    key.write_bytes(world.key.read_bytes())
    assert csi.is_ready()


def test_calls_end_in_time_while_no_server_answers(world):
    node = world.node
    world.csi.create("outage")
    targets, late = [node.publish("outage") for _ in range(2)], node.target()
    world.dev("kill", "meta-1", "--signal", str(signal.SIGSTOP.value))

    def is_abnormal():
        stats = node.csi.stats("outage", targets[0])
        assert stats.volume_condition.abnormal and "penstock status" in stats.volume_condition.message and stats.usage, stats

    with ThreadPoolExecutor(24) as pool:
        slow = [pool.submit(seconds, refused, "UNAVAILABLE", "penstock status", *call) for call in [(world.csi.create, "x"), (node.csi.publish, "unseen", late)]]
        assert all(it.result() < 4 for it in [pool.submit(seconds, is_abnormal) for _ in range(20)])
        assert seconds(node.csi.unpublish, "outage", targets[1]) < 2
        assert all(it.result() < 12 for it in slow)
    world.dev("kill", "meta-1", "--signal", "CONT")
    until("a normal condition", lambda: not node.csi.stats("outage", targets[0]).volume_condition.abnormal)
    assert not late.exists()


def is_fenced_by_a_pause(world, node, target, job):
    """Changes a directory while the mount is stopped. That fences it only if it has uncommitted changes there."""
    code = f"import itertools, os; os.mkdir('{job}'); [os.mkdir(f'{job}/{{it}}') for it in itertools.count()]"
    writer = subprocess.Popen([PYTHON, "-c", code], cwd=target, stderr=subprocess.PIPE, text=True)
    until("the program", (target / job / "500").exists)
    node.mount.signal_all(signal.SIGSTOP)
    (world.top / "claims/fence" / job / "other").mkdir()
    node.mount.signal_all(signal.SIGCONT)
    try:
        said = writer.communicate(timeout=8)[1]
    except subprocess.TimeoutExpired:
        writer.kill()
        writer.communicate()
        return False
    assert os.strerror(errno.EIO) in said
    return True


def test_a_fence_is_reported_and_lasts_until_the_writers_have_left(world):
    node = Node(world.key)
    world.csi.create("fence")
    target, reader = node.publish("fence"), node.publish("fence", readonly=True)

    def condition():
        return node.csi.stats("fence", reader).volume_condition

    assert any(is_fenced_by_a_pause(world, node, target, f"job-{it}") for it in range(5))
    until("the recovery directory", lambda: "penstock-recovery-" in condition().message, pause=0.1)
    assert condition().abnormal and "delete all pods" in condition().message
    until("the check", lambda: all(it in status("--json") for it in ["mount-fenced", "penstock-recovery-"]), pause=0.1)
    refused("UNAVAILABLE", "fenced", node.publish, "fence")
    node.csi.publish("fence", target)
    # A new pod of the mount notes the fence again instead of lifting it.
    old, node.mount = node.mount, node.start_mount()
    node.until_ready()
    old.stop()
    note = node.directory / "holders/fenced"
    note.unlink()
    until("the note of the new pod", note.exists)
    fails_with(errno.EIO, (target / "early").mkdir)
    node.csi.unpublish("fence", target)
    until("a normal condition", lambda: not condition().abnormal, pause=0.1)
    (node.publish("fence") / "late").write_text("written")
    until("the end of the check", lambda: "mount-fenced" not in status("--json"), pause=0.1)


def test_sigterm_removes_the_socket_and_the_last_holder_unmounts(world):
    node = Node(world.key)
    node.driver.stop()
    assert not node.socket.exists() and mounts_at(node.directory / "mount") == 1
    node.mount.stop()
    assert mounts_at(node.directory / "mount") == 0
    node.start_driver()
    assert not node.csi.is_ready()
    refused("UNAVAILABLE", "not mounted", node.publish, "outage")
