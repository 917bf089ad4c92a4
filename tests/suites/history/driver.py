"""Three users change their homes through random mounts, and take and restore snapshots, while servers and mounts are killed.

The model is a local directory, in which snapshots and clones are plain copies. Each system call must have the same result in both. Each tree that a command
has made is compared at once, and all trees and quotas every 100 steps.
"""

import itertools
import json
import os
import random
import shutil
import signal
import stat
import subprocess
from datetime import datetime, timezone
from pathlib import Path

from suite import IS_LONG, PROGRAM, SEED, admin, penstock, run, until, works

STEPS = int(os.environ.get("SUITE_STEPS", 100_000 if IS_LONG else 2000))
USERS = [1000, 1001, 1002]
NAMES = ["a", "b", "c", "d", "-e\nf", os.fsdecode(b"\xff")]
CHUNK = 64 << 10
COPIES_MAX = 4
MODEL = Path("model").absolute()
MOUNTS = [Path(name).absolute() for name in ["mnt", "second", "third"]]
NUMBERS = itertools.count()


def state(top, with_links=True):
    """What can be seen of a tree, except for times. Each file has the first of its names."""
    found, first_names = {}, {}

    def visit(path):
        it, name = path.lstat(), str(path.relative_to(top))
        content = os.readlink(path) if stat.S_ISLNK(it.st_mode) else hash(path.read_bytes()) if stat.S_ISREG(it.st_mode) else None
        attributes = {key: os.getxattr(path, key) for key in os.listxattr(path, follow_symlinks=False) if key.startswith("user.")}
        found[name] = oct(it.st_mode), it.st_uid, it.st_gid, content, attributes, with_links and first_names.setdefault(it.st_ino, name)
        for below in sorted(path.iterdir()) if stat.S_ISDIR(it.st_mode) else []:
            visit(below)

    visit(top)
    return found


def compare(path, model=None):
    real, expected = state(random.choice(MOUNTS) / path), state(model or MODEL / path)
    wrong = {name: (real.get(name), expected.get(name)) for name in real | expected if real.get(name) != expected.get(name)}
    assert not wrong, f"{path!r}: {wrong}"


def write(path, offset, data):
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o644), "wb") as file:
        file.seek(offset)
        file.write(data)


class User:
    def __init__(self, number):
        self.number, self.top = number, Path(f"home/{number}")
        self.work = self.top / "work"
        # The copy in the model for each name.
        self.snapshots = {}
        for root in MODEL, MOUNTS[0]:
            (root / self.work).mkdir(parents=True)
            run("chown", "-R", f"{number}:{number}", root / self.top)
        admin("quota", "set", f"/{self.top}", "--bytes", "10GiB")

    def command(self, *words):
        words = ["penstock", *map(str, words), "--json"]
        print(self.number, words)
        done = subprocess.run(words, cwd=random.choice(MOUNTS), user=self.number, group=self.number, extra_groups=[], capture_output=True)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def in_both(self, action):
        """Runs a function of the top directory in the model and in a mount."""
        results = []
        os.setegid(self.number), os.seteuid(self.number)
        for root in MODEL, random.choice(MOUNTS):
            try:
                action(root)
                results.append("no error")
            except OSError as error:
                results.append(error.strerror)
        os.seteuid(0), os.setegid(0)
        assert results[0] == results[1], results

    def path_in(self, tree):
        path = tree / random.choice(NAMES)
        return self.path_in(path) if (MODEL / path).is_dir() and random.random() < 0.7 else path

    def clones(self):
        return [self.top / it.name for it in sorted((MODEL / self.top).glob("clone-*"))]

    def change(self):
        tree = random.choice([self.work] * 8 + self.clones())
        one, other = self.path_in(tree), self.path_in(tree)
        offset, data = random.choice([0, random.randrange(3 * CHUNK)]), random.randbytes(random.choice([0, 10, CHUNK + 1]))
        mode = random.choice([0o700, 0o750, 0o755])
        actions = {
            "write": lambda root: write(root / one, offset, data),
            "mkdir": lambda root: os.mkdir(root / one),
            "truncate": lambda root: os.truncate(root / one, offset),
            "unlink": lambda root: os.unlink(root / one),
            "rename": lambda root: os.rename(root / one, root / other),
            "link": lambda root: os.link(root / one, root / other),
            "symlink": lambda root: os.symlink(f"/missing/{offset}", root / one),
            "chmod": lambda root: os.chmod(root / one, mode),
            "setxattr": lambda root: os.setxattr(root / one, f"user.{mode}", data[:10]),
        }
        name = random.choice([*actions, "write", "write", "mkdir", "link"])
        print(self.number, name, [str(one), str(other)], offset, len(data))
        self.in_both(actions[name])

    def keep_copy(self, name):
        self.snapshots[name] = MODEL / f"snapshot-{next(NUMBERS)}"
        run("cp", "-a", MODEL / self.work, self.snapshots[name])

    def snapshot(self):
        self.command("snapshot", "create", self.work, name := str(next(NUMBERS)))
        self.keep_copy(name)
        while len(self.snapshots) > COPIES_MAX:
            self.command("snapshot", "remove", self.work, name := random.choice(list(self.snapshots)))
            shutil.rmtree(self.snapshots.pop(name))

    def diff(self):
        name = random.choice(list(self.snapshots))
        entries = map(json.loads, self.command("snapshot", "diff", self.work, name).splitlines())
        listed = {os.fsdecode(bytes(it["path_bytes"])) if "path_bytes" in it else it["path"] for it in entries}
        old, new = state(self.snapshots[name], with_links=False), state(MODEL / self.work, with_links=False)
        assert {path for path in old | new if old.get(path) != new.get(path)} <= listed <= set(old | new), listed

    def restore(self):
        # Mostly a recent one, so that the tree can grow.
        name = random.choice(list(self.snapshots)[-random.choice([2, COPIES_MAX]) :])
        self.keep_copy(json.loads(self.command("snapshot", "restore", self.work, name))["before"]["name"])
        shutil.rmtree(MODEL / self.work)
        run("cp", "-a", self.snapshots[name], MODEL / self.work)
        compare(self.work)

    def clone(self):
        name, clone, is_full = random.choice([None, *self.snapshots]), self.top / f"clone-{next(NUMBERS)}", random.random() < 0.5
        self.command("clone", self.work / ".snapshots" / name if name else self.work, clone, *["--full"] * is_full)
        run("cp", "-a", *["--no-preserve=links"] * (not is_full), self.snapshots.get(name, MODEL / self.work), MODEL / clone)
        for old in self.clones()[:-2]:
            self.in_both(lambda root: shutil.rmtree(root / old))

    def remove_and_undo(self):
        path = self.work / random.choice(NAMES)
        if os.path.lexists(MODEL / path):
            since = datetime.now(timezone.utc).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
            run("rm", "-r", random.choice(MOUNTS) / path)
            self.command("trash", "restore", path, "--since", since)
            compare(self.work)

    def check(self):
        compare(self.top)
        for name, copy in self.snapshots.items():
            compare(self.work / ".snapshots" / name, copy)
        count = len(set(run("find", MODEL / self.top, "-printf", "%i\n").split()))
        used = lambda: next(it["used"]["files"] for it in admin("quota", "list") if it["limits"]["path"] == f"/{self.top}")  # noqa: E731
        until(f"the quota of {self.top} to count {count} files", lambda: used() == count, pause=0.2)


def kill(mounts):
    victim = random.choice(["meta-1", "storage-1", "storage-2", *mounts])
    print("kill", victim)
    if victim in mounts:
        # Its parent starts another process, which takes over.
        os.kill(int(run("ps", "--ppid", victim.pid, "-o", "pid=").split()[-1]), signal.SIGKILL)
    else:
        penstock("dev", "kill", victim)
        penstock("dev", "start", victim)


def main():
    random.seed(SEED)
    os.setgroups([])
    penstock("dev", "up", "--mount", MOUNTS[0], "--kv", os.environ["STORE"], "--meta", 2, "--storage", 2, "--replicas", 2, "--timeout", 120)
    mounts = []
    for point in MOUNTS[1:]:
        point.mkdir()
        mounts.append(subprocess.Popen([PROGRAM, "mount", "--foreground", point], stdout=subprocess.PIPE, stderr=open(f"{point}.log", "w")))
        assert mounts[-1].stdout.readline() == b"ready\n"
    admin("file", "set-layout", "/", "--chunk-size", CHUNK)
    users = [User(number) for number in USERS]
    penstock("fileset", "set", MOUNTS[0] / "home", "--trash", "1h")
    for user in users:
        user.snapshot()
    weights = {User.change: 85, User.snapshot: 5, User.diff: 2, User.restore: 3, User.clone: 2, User.remove_and_undo: 3}
    for step in range(1, STEPS + 1):
        print(f"seed {SEED}, step {step}:", end=" ", flush=True)
        random.choices(list(weights), weights.values())[0](random.choice(users))
        if random.random() < 0.003:
            kill(mounts)
        for user in users if step % 100 == 0 else []:
            user.check()
    until("a healthy cluster", lambda: works("status"), pause=1)
    admin("check")


main()
