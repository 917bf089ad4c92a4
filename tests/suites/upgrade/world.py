"""A cluster that the old release has made, and whose processes can each run either release."""

import json
import os
import subprocess
from pathlib import Path

from suite import PROGRAM, Cluster, has_ended, run, start_foundationdb, until

OLD, NEW = os.environ["SUITE_OLD"], PROGRAM
# The shapes differ in more than the store, so that one and several servers of a role, and open and protected clusters, are all upgraded.
SHAPES = {
    "chains": ["--mgmtd", 3, "--meta", 2],
    "fdb": ["--meta", 2],
    "embedded": ["--open"],
}
# The flag of `upgrade finish` for each store, and what is encrypted afterwards.
CHOICES = {"chains": ("--encrypt", "all"), "fdb": ("--trusted-network", "names"), "embedded": ("--open", None)}


def attempt(*command):
    return subprocess.run([str(word) for word in command], capture_output=True, text=True)


def refusal(*command):
    """The message of a command that must fail."""
    done = attempt(*command)
    assert done.returncode, f"this has succeeded: {command}"
    return done.stderr


def runs(pid, program):
    """Whether a process belongs to the release of this program."""
    return Path(f"/proc/{pid}/exe").resolve().parent == Path(program).resolve().parent


class World(Cluster):
    """`program` is the release that the operator has installed. It runs the commands and starts the servers."""

    def __init__(self, store, *options):
        self.store, self.program, self.is_open = store, OLD, "--open" in SHAPES[store]
        self.choice, self.encryption = CHOICES[store]
        self.dir = Path("data").absolute()
        self.file, self.mount, self.bucket = self.dir / "cluster.toml", self.dir / "mnt", self.dir / "bucket"
        os.environ["PENSTOCK_CLUSTER"] = str(self.file)
        if store == "fdb":
            start_foundationdb(Path("fdb").absolute())
        self.dev("up", "--kv", store, "--chains", 3, *SHAPES[store], *options)

    def penstock(self, *words):
        return run(self.program, *words)

    def ask(self, *words):
        return json.loads(self.penstock(*words, "--json"))

    def admin(self, *words):
        return self.ask("admin", *words)

    def dev(self, *words):
        return self.penstock("dev", *words, "--data", self.dir)

    def status(self):
        """The state of the cluster, also if it is not healthy."""
        return json.loads(attempt(self.program, "status", "--json").stdout or "{}")

    def servers(self, kind=None):
        return {name: it for name, it in self.services().items() if it["kind"] != "mount" and kind in (None, it["kind"])}

    def wait_until_healthy(self):
        try:
            until("a healthy cluster", lambda: self.status().get("healthy"), pause=0.2)
        except AssertionError as error:
            raise AssertionError(f"{error}: {self.status().get('problems')}") from None

    def start_all(self, program):
        self.program = program
        self.dev("up", "--timeout", 60)
        assert all(runs(it["pid"], program) for it in self.services().values())
        self.wait_until_healthy()

    def stop(self, name, signal="TERM"):
        pid = self.services()[name]["pid"]
        self.dev("kill", name, "--signal", signal)
        until(f"the end of {name}", lambda: has_ended(pid), pause=0.02)

    def restart(self, name, signal="TERM"):
        self.stop(name, signal)
        self.dev("start", name)
        assert runs(self.services()[name]["pid"], self.program), name

    def add_mount(self, program, name, *options):
        (path := Path(name).absolute()).mkdir()
        run(program, "mount", path, "--log-file", self.dir / f"logs/{name}.log", *options)
        return path

    def finish_command(self):
        """The only place that knows the arguments of `upgrade finish`."""
        return [NEW, "admin", "upgrade", "finish", *filter(None, [self.choice])]

    def is_upgrading(self):
        return any(check["id"] == "upgrading" for check in self.status()["checks"])

    def finish(self):
        until("the note about the upgrade", self.is_upgrading, pause=0.2)
        if self.choice:
            undecided = attempt(*self.finish_command()[:-1])
            assert undecided.returncode == 2 and self.choice in undecided.stderr and self.is_upgrading(), undecided.stderr
        run(*self.finish_command())
        assert json.loads(attempt(NEW, "status", "--json").stdout)["encryption"] == self.encryption
        until("the end of the note about the upgrade", lambda: not self.is_upgrading(), pause=0.2)

    def check(self):
        """Requires that `admin check` finds nothing, and that no file is lost and no request has panicked."""
        done = attempt(self.program, "admin", "check", "--data", "--json")
        assert done.returncode == 0, done.stdout + done.stderr
        assert json.loads(done.stdout)["chunks"] > 0, done.stdout
        assert (lost := self.admin("file", "lost")) == [], lost
        for log in self.dir.glob("logs/*.log"):
            assert "panicked" not in log.read_text(errors="replace"), log
