"""Sets every kind of policy, records what the commands say about them, and tests that each one still has its effect."""

import errno
import os
import shutil

from files import KIB, MIB, USER, expect_content, expect_written, failing_with, write
from suite import put, until
from world import OLD, refusal

CODED_TABLE, SMALL_TABLE = 2, 3
CODED_LENGTH = 5 * MIB + 11
# Reading these trees changes nothing. The lazy clone and the data set `unfetched` are not listed, so the new release is the first to read them.
TREES = ["striped", "limited", "cache", "lab", "lab/.snapshots/first", "lab/.snapshots/second", "clones/full", "clones/file", "home", "archive"]
TREES += ["archive/.snapshots/coded", "team", "bucket", "results", "run"]


def make_layouts(world):
    world.admin("chain", "create", "--table", SMALL_TABLE, "--replicas", 1, "--count", 2)
    (world.mount / "striped").mkdir()
    world.admin("file", "set-layout", "/striped", "--chunk-size", "64KiB", "--stripe", 2, "--table", SMALL_TABLE)
    write(world.mount / "striped/file", 300 * KIB)
    # The managers keep this job in their log.
    world.admin("table", "replicas", SMALL_TABLE, 2)


def use_layouts(world):
    write(world.mount / "striped/new", 200 * KIB)
    layout = world.admin("file", "show", "/striped/new")["layout"]
    assert (layout["table"], layout["chunk_size"], layout["stripe_size"]) == (SMALL_TABLE, 64 * KIB, 2), layout


def make_limits(world):
    write(world.mount / "limited/inner/counted-later", MIB)
    world.ask("fileset", "set", "/limited", "--max-bytes", "8MiB")
    world.ask("fileset", "set", "/limited/inner", "--max-files", 5)
    write(world.mount / "limited/inner/counted-at-once", 1000)
    (world.mount / "cache").mkdir()
    world.ask("fileset", "set", "/cache", "--cache", "4MiB", "--max-age", "7d")
    write(world.mount / "cache/oldest", MIB)


def use_limits(world):
    with failing_with(errno.EDQUOT):
        for number in range(4):
            (world.mount / f"limited/inner/{number}").mkdir()
    with failing_with(errno.EDQUOT), open(world.mount / "limited/too-large", "wb") as file:
        file.write(bytes(12 * MIB))
    (world.mount / "limited/too-large").unlink()
    for number in range(5):
        write(world.mount / f"cache/{number}", MIB)
    until("the cache to remove a file", lambda: len(os.listdir(world.mount / "cache")) < 5, pause=0.2)


def make_snapshots(world):
    lab, clones = world.mount / "lab", world.mount / "clones"
    for name in ["deep/er/kept", "changed", "removed", "renamed"]:
        write(lab / name, MIB + 3)
    os.link(lab / "deep/er/kept", lab / "link")
    world.ask("snapshot", "create", lab, "first")
    put(lab / "changed", b"second", MIB - 3)
    (lab / "removed").unlink()
    (lab / "renamed").rename(lab / "deep/renamed")
    world.ask("snapshot", "create", lab, "second")
    put(lab / "changed", b"present", 5)
    world.penstock("snapshot", "send", lab, "offsite", "--expect-every", "1d", "--", "true")
    clones.mkdir()
    world.ask("clone", lab / ".snapshots/first", clones / "lazy")
    world.ask("clone", lab / ".snapshots/second", clones / "full", "--full")
    world.ask("clone", lab / "changed", clones / "file")
    put(clones / "full/changed", b"clone", 100)
    write(world.mount / "scheduled/file", 10)
    world.ask("snapshot", "schedule", world.mount / "scheduled", "--daily", 7, "--weekly", 4)


def use_snapshots(world):
    lab, lazy = world.mount / "lab", world.mount / "clones/lazy"
    listed = 'tr "\\0" "\\n" <"$PENSTOCK_CHANGED" >sent'
    write(lab / "unsent", 10)
    world.penstock("snapshot", "send", lab, "offsite", "--", "sh", "-c", listed)
    with open("sent") as sent:
        assert [name for name in sent.read().split() if not name.endswith("/")] == ["./unsent"]
    world.penstock("snapshot", "restore", lab, "first")
    world.penstock("snapshot", "remove", lab, "first", "second")
    for top in lab, lazy:
        assert sorted(os.listdir(top)) == ["changed", "deep", "link", "removed", "renamed"]
        for name in ["deep/er/kept", "changed", "removed", "renamed"]:
            expect_written(top / name, MIB + 3)


def make_trash(world):
    home = world.mount / "home"
    for name in ["thesis/figures/one", "thesis/text", "single", "stays"]:
        write(home / name, 70_000)
    world.ask("fileset", "set", home, "--trash", "3d")
    shutil.rmtree(home / "thesis")
    (home / "single").unlink()


def use_trash(world):
    home = world.mount / "home"
    (home / "stays").unlink()
    for name in ["thesis", "single", "stays"]:
        world.penstock("trash", "restore", home / name)
    for name in ["thesis/figures/one", "thesis/text", "single", "stays"]:
        expect_written(home / name, 70_000)


def wait_until_coded(world, name):
    until(f"{name} to be coded", lambda: "coded with 2+1" in world.penstock("admin", "file", "show", f"/archive/{name}"), limit=120, pause=0.3)


def make_codes(world):
    archive = world.mount / "archive"
    world.admin("chain", "create", "--table", CODED_TABLE, "--code", "2+1", "--count", 2)
    for name in ["whole", "changed"]:
        write(archive / name, CODED_LENGTH)
    world.ask("fileset", "set", archive, "--table", CODED_TABLE, "--after", "1s")
    for name in ["whole", "changed"]:
        wait_until_coded(world, name)
    world.ask("snapshot", "create", archive, "coded")
    put(archive / "changed", b"on top of the shards", MIB)


def use_codes(world):
    write(world.mount / "archive/new", CODED_LENGTH)
    wait_until_coded(world, "new")
    expect_written(world.mount / "archive/new", CODED_LENGTH)


def make_data_sets(world):
    """`dev up --bucket` has added /bucket, whose files the first description fetches."""
    for name in ["unfetched/deep/large", "run/input"]:
        write(world.bucket / name, 5 * MIB)
    world.admin("dataset", "add", "s3://local/unfetched", "/unfetched", "--owner", f"{USER}:{USER}", "--mode", "0440", "--max-bytes", "1GiB")
    world.admin("dataset", "add", "s3://local/run", "/run", "--upload")
    world.admin("dataset", "upload", "/results", "s3://local/results")
    for name in ["results/step-1/model", "results/replaced", "run/output"]:
        write(world.mount / name, MIB + 1)
    wait_for_uploads(world)


def wait_for_uploads(world):
    for path in ["/results", "/run"]:
        world.admin("dataset", "wait", path)


def use_data_sets(world):
    expect_written(world.mount / "unfetched/deep/large", 5 * MIB)
    write(world.bucket / "unfetched/new", 1000)
    world.admin("dataset", "refresh", "/unfetched")
    expect_written(world.mount / "unfetched/new", 1000)
    with failing_with(errno.EROFS):
        (world.mount / "unfetched/new").unlink()
    # A mover replaces and removes only objects that it knows as its own, so this needs the records of the old release.
    (world.mount / "results/replaced").write_bytes(b"replaced")
    (world.mount / "run/output").unlink()
    write(world.mount / "results/step-2/model", 1000)
    wait_for_uploads(world)
    expect_content(world.bucket / "results/replaced", b"replaced")
    expect_written(world.bucket / "results/step-1/model", MIB + 1)
    expect_written(world.bucket / "results/step-2/model", 1000)
    assert os.listdir(world.bucket / "run") == ["input"]


def make_access(world):
    for path in ["/team", "/team/inner"]:
        world.admin("tree", "create", path, "--owner", f"{USER}:{USER}")
    write(world.mount / "team/inner/file", 1000)
    if world.is_open:
        return
    for name, *options in [
        ["member", "--tree", "/team", "--user", f"{USER}:{USER}"],
        ["reader", "--read-only", "--users", "1000-1999", "--groups", "1000-1999"],
        ["viewer", "--role", "viewer"],
        ["removed", "--role", "viewer"],
    ]:
        world.admin("access", "create", name, f"{name}.toml", *options)
    world.admin("access", "remove", "removed")
    if world.store == "fdb":
        world.penstock("admin", "access", "encrypt", "all")
        # `upgrade finish` demands no choice then.
        world.choice, world.encryption = None, "all"


def use_access(world):
    with failing_with(errno.EXDEV):
        os.link(world.mount / "team/inner/file", world.mount / "outside")
    if world.is_open:
        return
    for number, program in enumerate([OLD, world.program]):
        member = world.add_mount(program, f"member-{number}", "--cluster", "member.toml")
        write(member / f"own-{number}", 1000)
        assert (world.mount / f"team/own-{number}").stat().st_uid == USER
        world.penstock("umount", member)
    reader = world.add_mount(world.program, "reader", "--cluster", "reader.toml", "-o", "rw")
    with failing_with(errno.EROFS):
        (reader / "new").mkdir()
    world.penstock("umount", reader)
    assert world.admin("node", "list", "--cluster", "viewer.toml")
    refusal(world.program, "admin", "config", "set", "storage.resync_percent", 1, "--cluster", "viewer.toml")
    refusal(world.program, "admin", "node", "list", "--cluster", "removed.toml")


def make_settings(world):
    for setting in [["storage.resync_percent", 90], ["storage.resync_percent", 80, "--node", 2], ["mgmtd.jobs.moves_max", 8], ["mover.upload_after_s", 1]]:
        world.admin("config", "set", *setting)
    world.restart("mover-1")
    world.admin("node", "maintenance", 3, "--for", "2h")
    world.admin("node", "maintenance", 3, "--off")


def use_settings(world):
    applied = lambda: all(list(it["effects"]) == ["applied"] for it in world.admin("config", "list"))  # noqa: E731
    until("the servers to apply the settings", applied, pause=0.2)


def make(world):
    for function in [make_settings, make_layouts, make_limits, make_snapshots, make_trash, make_codes, make_data_sets, make_access]:
        function(world)


def use(world):
    for function in [use_settings, use_layouts, use_limits, use_snapshots, use_trash, use_codes, use_data_sets, use_access]:
        function(world)


def describe(world):
    """What the commands say, without the figures that change by themselves."""

    def only(keys, entries):
        assert entries, f"there are no entries with {keys}"
        return sorted(([entry[key] for key in keys.split()] for entry in entries), key=str)

    def fileset(name):
        shown = world.ask("fileset", "show", world.mount / name)
        conversion = shown["conversion"] and {key: shown["conversion"][key] for key in ["code", "destination"]}
        return {key: shown[key] for key in ["id", "top", "is_complete", "schedule", "transfers", "trash_seconds"]} | {"conversion": conversion}

    found = {
        "settings": only("key node value", world.admin("config", "list")),
        "tables": world.admin("table", "list"),
        "targets": only("id node disk chain", world.admin("target", "list")),
        "jobs": only("id goal state", world.admin("job", "list")),
        "trees": world.admin("tree", "list"),
        "quotas": only("id limits used", [it for it in world.ask("fileset", "list", "--quotas") if it["limits"]["path"].startswith("/limited")]),
        "caches": only("id limits used", world.ask("fileset", "list", "--caches")),
        "data sets": only("path source files bytes fingerprint", world.admin("dataset", "list")),
        "uploads": only("path target files bytes", world.admin("dataset", "list", "--uploads")),
        "snapshots": world.ask("snapshot", "list", world.mount / "lab"),
        "differences": world.penstock("snapshot", "diff", world.mount / "lab", "first"),
        "trash": world.ask("trash", "list", world.mount / "home"),
        "filesets": {name: fileset(name) for name in ["lab", "scheduled", "home", "archive"]},
        "layouts": [world.admin("file", "show", path) for path in ["/striped", "/striped/file", "/archive/whole"]],
    }
    if not world.is_open:
        found["keys"] = only("name role node key grant", world.admin("access", "list"))
    return found
