"""What everyday programs wait for, and what a commit costs (protocol CC4 to CC7, CL11 to CL14)."""

import os
import re
import shutil
import sqlite3
import time
from pathlib import Path

from aging import Measured
from suite import PYTHON, penstock, put, run, start_foundationdb

FILES = 200
CHANGES = "create mkdir symlink link unlink rmdir rename open close sync set_attr set_xattr remove_xattr reserve thaw".split()
# Each with the commits that it may wait for, for each file: the create, the report at the close, and each change after the close.
PROGRAMS = {
    "tar": (2.3, "tar xf tree.tar -C $0"),
    "cp -r": (2.3, "cp -r tree/. $0"),
    "cp -a": (2.3, "cp -a tree/. $0"),
    "copytree": (5.3, f"{PYTHON} -c 'import shutil, sys; shutil.copytree(\"tree\", sys.argv[1], dirs_exist_ok=True)' $0"),
    "rsync -a": (5.3, "rsync -a tree/ $0"),
    "unzip": (3.3, "unzip -q tree.zip -d $0"),
    "git": (2.3, "git --git-dir repository --work-tree $0 checkout-index --all"),
    "pip": (2.8, "pip3 install -q --no-index --no-compile --prefix $0 tree-1-py3-none-any.whl"),
    "cpio": (2.3, "cd tree; find . | cpio -pdm --quiet $0"),
    "install": (3.3, "cd tree; for it in *; do install -Dp -m 755 -t $0/$it $it/*; done"),
    "tarfile": (5.3, f"{PYTHON} -m tarfile -e tree.tar $0"),
}


def awaited(cluster):
    return {it: cluster.metric("mount", "client_awaited_requests_total", f'"meta.{it}"') for it in CHANGES}


def expect(cluster, name, budget, count, work, closes, least=1):
    """`closes` is the number of files whose sessions end in the background. The work waits for `least` commits or more."""
    commits = lambda: cluster.metric("meta", "kv_commits_total")
    before, began, all_before = awaited(cluster), time.monotonic(), commits()
    work()
    waits = {reason: it - before[reason] for reason, it in awaited(cluster).items() if it > before[reason]}
    others = max(0, commits() - all_before - sum(waits.values()) - closes) / (time.monotonic() - began)
    print(f"  {name}: waits for {sum(waits.values()) / count:.2f} commits; {others:.0f} others a second")
    assert least <= sum(waits.values()) <= budget * count and others <= 100, waits


def make_sources():
    for number in range(FILES):
        file = Path(f"tree/part{number // 20}/{number}.py")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(os.urandom(8000))
        file.chmod([0o644, 0o755][number % 2])
        os.setxattr(file, "user.origin", b"a source")
    for form in "tar", "zip":
        shutil.make_archive("tree", form, "tree")
    run("sh", "-c", "git init -q --bare repository; git --git-dir repository --work-tree tree add .; cp -r tree wheel")
    os.mkdir("wheel/tree-1.dist-info")
    for name, text in dict(METADATA="Name: tree\nVersion: 1\n", WHEEL="Wheel-Version: 1.0\nRoot-Is-Purelib: true\n", RECORD="").items():
        Path("wheel/tree-1.dist-info", name).write_text(text)
    os.rename(shutil.make_archive("wheel", "zip", "wheel"), "tree-1-py3-none-any.whl")


def programs():
    make_sources()
    start_foundationdb(Path("fdb").resolve())
    contents = lambda top: sorted(it.read_bytes() for it in top.rglob("*.py"))
    for store in "chains", "fdb":
        with Measured("--kv", store) as cluster:
            plain, managed = cluster.mount / "plain", cluster.mount / "managed"
            run("mkdir", plain, managed)
            penstock("fileset", "set", managed, "--max-bytes", "10GiB", "--trash", "1d")
            run("setfacl", "-d", "-m", "u:7:rx", managed)
            for top in plain, managed:
                for number, (name, (budget, command)) in enumerate(PROGRAMS.items()):
                    (top / str(number)).mkdir()
                    if top == managed:
                        penstock("snapshot", "create", managed, f"before-{number}")
                    # In a delegated directory, a program may wait for no commit at all.
                    expect(cluster, f"{store}, {top.name}, {name}", budget, FILES, lambda: run("sh", "-c", command, top / str(number)), FILES, 0)
                    assert contents(top / str(number)) == contents(Path("tree"))


def transactions():
    with Measured() as cluster:
        # With a rollback journal, a transaction creates it, syncs it twice, syncs the database, and removes the journal.
        for mode, budget, closes in ("delete", 5.1, 200), ("wal", 1.1, 0):
            database = sqlite3.connect(cluster.mount / mode, isolation_level=None)
            database.executescript(f"pragma journal_mode = {mode}; pragma synchronous = full; create table t (it)")
            expect(cluster, f"SQLite, {mode}", budget, 200, lambda: [database.execute("insert into t values (1)") for _ in range(200)], closes)
            database.close()


def creates(count=2000):
    with Measured("--trusted-network", "--transport", "tcp") as cluster:
        processes = [it for name in cluster.services() for it in cluster.processes(name)]

        def counts():
            threads = "".join(it.read_text() for process in processes for it in process.glob("task/*/status"))
            switches = sum(map(int, re.findall(r"ctxt_switches:\s*(\d+)", threads)))
            allocations = [cluster.metric(it, "process_allocations_total") for it in ("mount", "meta", "storage")]
            return switches, cluster.metric("storage", "penstock_storage_log_bytes_total") / 1024, *allocations

        os.chdir(cluster.mount)
        before = counts()
        for number in range(count):
            os.close(os.open(str(number), os.O_CREAT | os.O_WRONLY))
        # The create is one commit, and the end of its session another.
        costs = [round((now - then) / (2 * count), 1) for then, now in zip(before, counts())]
        os.chdir(cluster.dir.parent)
        print("  a commit: {} context switches, {} KiB in the logs of the disks; allocations: {} mount, {} meta, {} storage".format(*costs))
        assert all(0 < cost <= budget for cost, budget in zip(costs, (34, 20, 80, 150, 320)))


def data(reads=16_384):
    """A small file is one update, and small direct reads share their requests (protocol SP2)."""
    with Measured("--trusted-network", "--transport", "tcp", "--storage", "1", "--kv", "embedded") as cluster:
        updates = lambda: cluster.metric("storage", "penstock_storage_updates_total")
        before = updates()
        for number in range(FILES):
            with open(cluster.mount / str(number), "wb", buffering=0) as file:
                file.writelines([b"x" * 1000] * 8)
        run("sync", *cluster.mount.iterdir())
        assert FILES <= updates() - before <= 1.05 * FILES, updates() - before

        put(cluster.mount / "large", bytes(4096 * reads))
        counts = lambda: (cluster.metric("storage", "net_requests_total"), cluster.metric("mount", "process_allocations_total"))
        before = counts()
        run("fio", f"--filename={cluster.mount}/large", *"--name=reads --rw=randread --bs=4k --direct=1 --ioengine=libaio --iodepth=32".split())
        requests, allocations = ((now - then) / reads for then, now in zip(before, counts()))
        print(f"  a read at depth 32: {requests:.2f} requests, {allocations:.1f} allocations in the mount")
        assert 0 < requests <= 0.3 and allocations <= 14


ALL = [programs, transactions, creates, data]
