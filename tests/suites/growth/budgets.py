"""What removed files, small files and the start of a job may cost (protocol GW1, GW2, GW6, GW9)."""

import errno
import os
import random
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor

from aging import Measured, age, put_many
from suite import IS_LONG, PROGRAM, penstock, put, seconds, status, until

REQUESTS = "net_requests_total"


def old_cluster():
    rounds = [it["records"] for it in age(20 if IS_LONG else 3, 500)]
    assert rounds[-1] <= 1.1 * rounds[0], rounds


def small_files():
    with Measured("--chains", "16", "--kv", "embedded", storage=dict(forget_seconds=1)) as cluster:
        for count in 400, 4000:
            put_many(cluster.mount / "many", count, 1000)
            asked = lambda: sum(cluster.metric("storage", REQUESTS, f'"storage.{it}"') for it in ("remove_files", "update", "query_chunks", "seal_layers"))
            until("the records", lambda: cluster.records() >= 3 * count, pause=0.5)
            before = asked()
            penstock("admin", "file", "remove-tree", "/many")
            # Only the horizons stay.
            cluster.until_forgotten(3 * 16)
            print(f"{count} files: {(each := (asked() - before) / count):.3f} requests to remove each")
            assert 0 < each <= 0.2


def garbage_at_full_speed():
    """The queue holds the removals of a few seconds, however long the load lasts."""
    with Measured(meta=dict(garbage_scan_ms=500)) as cluster, ThreadPoolExecutor(16) as pool:
        def churn(number):
            (file := cluster.mount / str(number)).write_bytes(b"data")
            file.unlink()

        for count in 1500, 15_000:
            before = cluster.metric("meta", "garbage_done")
            rate = count / seconds(list, pool.map(churn, range(count)))
            left = count - (cluster.metric("meta", "garbage_done") - before)
            print(f"{count} files at {rate:.0f} a second: {left:.0f} wait for the collector")
            assert left < 5 * rate
            until("the collector", lambda: cluster.metric("meta", "garbage_done") - before >= count, pause=0.5)


def start_of_a_job():
    with Measured() as cluster:
        for count in 10, 100:
            for number in range(count):
                put_many(cluster.mount / f"{count}/{number}", 40, 10)
            cluster.restart()
            asked = lambda: cluster.metric("meta", REQUESTS, '"meta.') - cluster.metric("meta", REQUESTS, '"meta.follow"')
            before = asked()
            for number in range(count):
                assert all((cluster.mount / f"{count}/{number}/{it}").read_bytes() for it in random.sample(range(40), 10))
            print(f"{count} directories: {(each := (asked() - before) / count / 10):.2f} requests for each file")
            assert 0 < each <= 0.6


def sleeping_writer():
    """The layer that a mount knows as the top is sealed, replaced and forgotten while it is idle."""
    with Measured(storage=dict(forget_seconds=1), meta=dict(cleanup_delay_s=1)) as cluster:
        other, path = cluster.dir / "other", cluster.mount / "lab/file"
        other.mkdir(), path.parent.mkdir()
        penstock("mount", other)
        put(path, b"old" * 4096)
        file = os.open(other / "lab/file", os.O_RDWR)
        os.pwrite(file, b"old", 0), os.fsync(file)
        penstock("snapshot", "create", path.parent, "before")
        path.write_bytes(b"new" * 4096)
        penstock("snapshot", "remove", path.parent, "before")
        # That is the marker on each replica of six chains, and the chunk.
        until("the layer to be forgotten", lambda: cluster.metric("storage", "forgotten_records") >= 21, pause=0.5)
        os.pwrite(file, b"own", 0), os.fsync(file), os.close(file)
        penstock("umount", other)
        assert path.read_bytes() == b"own" + b"new" * 4095
        penstock("admin", "check")


def revived_file():
    """A backup brings back a file that its chain has forgotten. Its new seal must stay."""
    with Measured("--chains", "1", "--kv", "embedded", storage=dict(forget_seconds=1), meta=dict(cleanup_delay_s=1)) as cluster:
        other, path = cluster.dir / "other", cluster.mount / "lab/file"

        def forget(file):
            before = cluster.metric("storage", "forgotten_records")
            file.unlink()
            until("the file to be forgotten", lambda: cluster.metric("storage", "forgotten_records") >= before + 3, pause=0.5)

        other.mkdir(), path.parent.mkdir(), put(path, b"old"), put(cluster.mount / "next", b"next")
        cluster.until_forgotten(9)
        penstock("admin", "backup", "create", cluster.dir / "backup")
        forget(path)
        penstock("umount", cluster.mount)
        cluster.dev("kill", "meta-1")
        shutil.rmtree(cluster.dir / "meta-1/data")
        restore = [PROGRAM, "admin", "backup", "restore", cluster.dir / "backup", "--to", cluster.dir / "meta-1"]
        until("the restore", lambda: subprocess.run(restore, capture_output=True).returncode == 0, pause=1)
        cluster.dev("start", "meta-1"), cluster.dev("start", "mount"), penstock("mount", other)
        file = os.open(other / "lab/file", os.O_WRONLY | os.O_TRUNC)
        os.pwrite(file, b"AAAA", 0), os.fsync(file)
        penstock("snapshot", "create", path.parent, "before")
        put(path, b"BB")
        forget(cluster.mount / "next")
        os.pwrite(file, b"CC", 2), os.fsync(file), os.close(file)
        penstock("umount", other)
        found = path.read_bytes(), (path.parent / ".snapshots/before/file").read_bytes()
        assert found == (b"BBCC", b"AAAA"), found


def little_memory():
    with Measured(storage=dict(forget_seconds=1, memory_bytes=50_000)) as cluster:
        try:
            for number in range(500):
                put(cluster.mount / str(number), b"data")
        except OSError as error:
            assert error.errno == errno.ENOSPC
        assert 400 < number < 460, number
        # A node reports its space and its memory in separate messages.
        is_right = lambda said: "% full" in said and "memory for records" in said and "add disks" not in said
        until("status to name the cause", lambda: is_right(status()), pause=0.5)
        cluster.configure("storage", memory_bytes=30_000)
        for verb in "kill", "start":
            for node in 1, 2, 3:
                cluster.dev(verb, f"storage-{node}")
        for number in range(1, number):
            (cluster.mount / str(number)).unlink()
        until("a healthy cluster", lambda: status().startswith("healthy"), pause=0.5)
        # The metadata server refuses new files for up to 10 s after it has last seen a full disk.
        until("a new file", lambda: subprocess.run(["touch", cluster.mount / "new"]).returncode == 0, limit=12, pause=0.5)
        put(cluster.mount / "new", (cluster.mount / "0").read_bytes())


ALL = [old_cluster, small_files, garbage_at_full_speed, start_of_a_job, sleeping_writer, revived_file, little_memory]
