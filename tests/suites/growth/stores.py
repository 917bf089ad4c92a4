"""Moves and restores with the substitute for FoundationDB (protocol FD6 to FD9, FD12)."""

import itertools
import json
import os
import shutil
import subprocess
import tempfile
import time
import tomllib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from aging import Measured, put_many
from suite import PROGRAM, admin, penstock, put, run, start_substitute, status, until, works


class World(Measured):
    def __init__(self, store):
        self.settings = start_substitute(Path(tempfile.mkdtemp()))
        super().__init__("--kv", store, "--meta", "2")
        self.configure("meta", fdb_cluster_file=json.dumps(os.environ["FDB_CLUSTER_FILE"]))
        self.server, lab = self.dir / "meta-1", self.mount / "lab"
        put_many(lab / "files", 100, 5000)
        penstock("fileset", "set", lab, "--trash", "1d", "--max-bytes", "1GiB")
        penstock("snapshot", "create", lab, "first")
        penstock("clone", lab, self.mount / "clone")
        put(lab / "files/1", b"changed")
        (lab / "files/2").unlink()

    def prefix(self):
        return tomllib.loads((self.server / "config.toml").read_text()).get("fdb_prefix", "penstock/")

    def order(self, name):
        (file := self.settings.with_name(name)).touch()
        until(name, lambda: not file.exists())

    def content(self):
        penstock("admin", "check")
        find = "find . lab/.snapshots/first -type f -printf '%p %i %s %T@\\n' -exec md5sum {} + | sort"
        return run("sh", "-c", f"cd {self.mount}; {find}; df --output=size,used lab"), penstock("trash", "list", self.mount / "lab").count("files/2")

    def stop(self, name, signal="TERM"):
        self.dev("kill", name, "--signal", signal)
        until(f"{name} to end", lambda: not self.services()[name]["pid"], pause=0.1)

    def stop_all(self):
        penstock("umount", self.mount)
        self.stop("meta-2")
        penstock("admin", "check")
        self.stop("meta-1")

    def start_all(self):
        for name in "meta-1", "meta-2", "mount":
            self.dev("start", name)

    def refuses(self, reason):
        """The second server does not serve with its present configuration."""
        log = self.dir / "logs/meta-2.log"
        before, starting = log.stat().st_size, self.begin_start("meta-2")
        until(reason, lambda: reason in log.read_text()[before:], pause=0.2)
        starting.kill(), starting.wait(), self.stop("meta-2", "KILL")

    def interrupt(self, step, party, *words):
        """Kills a party when the command begins a step. Returns whether it has so many steps."""
        self.settings.write_text("commit_us 100000\n")
        # The last commit of the command that was killed before can still arrive. This one then has to refuse, once.
        for _ in range(2):
            command = subprocess.Popen([PROGRAM, "admin", *words, self.server], stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
            steps = list(itertools.islice(command.stderr, step + 1))
            if "another command or a server uses the store" not in "".join(steps):
                break
            command.communicate()
        assert "penstock:" not in "".join(steps), steps
        if party:
            self.stop(party, "KILL")
        command.kill(), command.communicate()
        until("its lock to be free", lambda: not any(f":{it.stat().st_ino} " in Path("/proc/locks").read_text() for it in (self.server / "data").iterdir()), pause=0.05)
        if party:
            self.dev("start", party)
        self.settings.write_text("")
        return len(steps) > step

    def finish_despite_kills(self, *words):
        parties = itertools.cycle(["mgmtd-1", "storage-1", None])
        for step in itertools.count():
            if not self.interrupt(step, next(parties), *words):
                return penstock("admin", *words, self.server)


def moves():
    to_fdb, to_chains, cancel = (["namespace", "move", *it] for it in (["--to", "fdb"], ["--to", "chains"], ["--cancel"]))
    with World("chains") as world:
        assert "takes roughly" in run("sh", "-c", f"{PROGRAM} admin namespace check {world.dir}/meta-2 2>&1")
        for words, step, kv, refusal in (to_fdb, 2, '"fdb"', "is in FoundationDB"), (to_chains, 1, '"embedded"', "is stored on the chains"):
            before = world.content()
            world.stop_all()
            # With the log sealed, or the store closed.
            world.interrupt(step, None, *words)
            penstock("admin", *cancel, world.server)
            world.start_all()
            assert world.content() == before
            put(world.mount / f"lab/after-{step}", b"new")
            before = world.content()
            world.stop_all()
            if words == to_fdb:
                world.configure("meta", fdb_prefix='"second/"')
            world.finish_despite_kills(*words)
            world.refuses(refusal)
            assert not works("admin", "namespace", "check", world.server)
            world.configure("meta", kv=kv)
            world.start_all()
            assert world.content() == before
        world.stop_all()
        assert not works("admin", *to_fdb, world.server), "the prefix is not empty"
        world.configure("meta", fdb_prefix='"third/"')
        world.settings.write_text("away 1\n")
        # Between two orders, the substitute has read its settings. Otherwise the move could begin, and seal the log.
        world.order("count"), world.order("count")
        assert not works("admin", *to_fdb, world.server), "FoundationDB is away"
        world.start_all()
        assert world.content() == before


def older_copy():
    """The copy has an unfinished truncate of a file that is written again later."""
    with World("fdb") as world:
        file, data, nodes = world.mount / "file", os.urandom(3 << 20), [f"storage-{it}" for it in (1, 2, 3)]
        put(file, data[::-1])
        for node in nodes:
            world.dev("kill", node, "--signal", "STOP")
        truncate = subprocess.Popen(["truncate", "--size", "4", file])
        until("the truncate to begin", lambda: world.metric("meta", "garbage_entries"), pause=0.1)
        world.order("save")
        for node in nodes:
            world.dev("kill", node, "--signal", "CONT")
        assert truncate.wait(60) == 0
        put(file, data)
        world.stop_all()
        world.order("restore")
        starting = world.begin_start("meta-1")
        until("status to name the command", lambda: "backup continue" in status(), pause=0.5)
        # The collector would finish the truncate in this time.
        time.sleep(8)
        starting.kill(), starting.wait(), world.stop("meta-1")
        world.finish_despite_kills("backup", "continue")
        world.start_all()
        assert file.read_bytes() == data
        before = world.content()

        world.stop_all()
        assert admin("backup", "create", world.dir / "backup", "--from-fdb", world.server)["problems"] == 0
        shutil.rmtree(world.server / "data")
        assert "backup continue" in penstock("admin", "backup", "restore", world.dir / "backup", "--to", world.server)
        assert not works("admin", "backup", "continue", world.server), "the prefix is not empty"
        world.configure("meta", fdb_prefix='"restored/"')
        penstock("admin", "backup", "continue", world.server)
        world.start_all()
        assert world.content() == before


def database_faults():
    """Files are written, linked, renamed, and read on another mount."""
    with World("fdb") as world, ThreadPoolExecutor(4) as pool:
        (other := world.dir / "other").mkdir()
        penstock("mount", other)

        def work(number):
            (path := world.mount / f"{number}.new").write_text(str(number))
            os.link(path, world.mount / f"{number}.link")
            path.rename(world.mount / str(number))
            assert (other / str(number)).read_text() == str(number)

        def counts():
            world.order("count")
            return json.loads(world.settings.with_name("counts").read_text())

        usual, inodes, numbers = "read_us 2000\ncommit_us 4000\nshard_keys 10000\n", f"range {world.prefix()}INOD\n", itertools.count()
        world.settings.write_text(usual)
        before = counts()
        list(pool.map(work, itertools.islice(numbers, 200)))
        print("200 files:", ", ".join(f"{count - before.get(name, 0)} {name}" for name, count in counts().items()))
        for fault in "recovering 1", "locked 1", "away_for 1", f"{inodes}range_us 300000", f"{inodes}range_error 1009", f"{inodes}range_error 1037":
            results = pool.map(work, itertools.islice(numbers, 40))
            next(results)
            world.settings.write_text(usual + fault)
            time.sleep(3)
            world.settings.write_text(usual)
            list(results)
        penstock("umount", other)
        world.content()


ALL = [moves, older_copy, database_faults]
