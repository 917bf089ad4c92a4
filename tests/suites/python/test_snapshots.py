"""Snapshots, clones and the trash through `Client`, compared with the mount of the same cluster."""

import errno
import os
import time

import pytest


def test_a_snapshot_is_read_compared_cloned_and_restored(client, directory, mounted):
    (mounted / "base/src").mkdir(parents=True)
    (mounted / "base/src/a").write_text("one")
    (mounted / "base/b").write_text("two")
    base = f"{directory}/base"
    taken = client.create_snapshot(base, "v1")
    assert client.snapshots(base) == [taken] and abs(taken.created_ns / 1e9 - time.time()) < 60
    with pytest.raises(FileExistsError):
        client.create_snapshot(base, "v1")
    with client.open(f"{base}/src/a", "a") as file:
        file.write(" more")
    client.rename(f"{base}/b", f"{base}/c")
    changes = {(it.path, it.kind) for it in client.diff(base, "v1") if not it.is_directory}
    assert changes == {("src/a", "changed"), ("b", "removed"), ("c", "added")}
    with client.open(f"{base}/.snapshots/v1/src/a") as file:
        assert file.read() == "one"
    with pytest.raises(OSError) as refused:
        client.remove(f"{base}/.snapshots/v1/b")
    assert refused.value.errno == errno.EROFS

    client.clone(f"{base}/.snapshots/v1", f"{directory}/old", owner=(7, 8))
    client.clone(base, f"{directory}/new", lazy=True)
    assert [(mounted / name / "src/a").read_text() for name in ["old", "new"]] == ["one", "one more"]
    assert (mounted / "old/b").stat().st_uid == 7

    before = client.restore_snapshot(base, "v1")
    assert sorted(os.listdir(mounted / "base")) == ["b", "src"] and client.diff(base, before.name)
    for snapshot in client.snapshots(base):
        client.remove_snapshot(base, snapshot.name)
    assert (mounted / "base/src/a").read_text() == "one"


def test_a_schedule_takes_its_first_snapshot_soon(client, directory):
    client.schedule_snapshots(directory, daily=7)
    end = time.monotonic() + 60
    while not (taken := client.snapshots(directory)):
        assert time.monotonic() < end
        time.sleep(0.1)
    assert taken[0].is_scheduled
    client.schedule_snapshots(directory)
    client.remove_snapshot(directory, taken[0].name)


def test_a_removed_tree_comes_back(client, directory, mounted):
    client.set_trash(directory, 3600)
    (mounted / "thesis/parts").mkdir(parents=True)
    (mounted / "thesis/parts/1.tex").write_text("text")
    client.remove_tree(f"{directory}/thesis")
    assert [(it.path, it.is_directory) for it in client.trash(directory)] == [("thesis", True)]
    client.restore_trash(f"{directory}/thesis")
    assert (mounted / "thesis/parts/1.tex").read_text() == "text"
    client.remove(f"{directory}/thesis/parts/1.tex")
    client.empty_trash(directory)
    with pytest.raises(FileNotFoundError):
        client.restore_trash(f"{directory}/thesis/parts/1.tex")
