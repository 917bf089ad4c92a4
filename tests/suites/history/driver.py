"""Three users change their homes through random mounts, and take and restore snapshots, while servers and mounts are killed.
One mount has the key of a tree. Root changes quotas, caches and erasure coding, makes backups, and fills the disks.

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

from suite import IS_LONG, PROGRAM, SEED, admin, fileset, penstock, run, until, works

STEPS = int(os.environ.get("SUITE_STEPS", 100_000 if IS_LONG else 2000))
USERS = [1000, 1001, 1002]
NAMES = ["a", "b", "c", "d", "-e\nf", os.fsdecode(b"\xff")]
CHUNK = 64 << 10
COPIES_MAX = 4
# Each step would take longer and longer if the trees could grow without a limit.
FILES_MAX = 30
MODEL = Path("model").absolute()
MOUNTS = [Path(name).absolute() for name in ["mnt", "second", "third"]]
# Its key reaches only /home, and cannot act as root.
TENANT = Path("tenant").absolute()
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


def move(source, target):
    """Looks first, as mv does. Linux cannot follow a directory to its new place during a rename (docs/use/limits.md)."""
    os.path.lexists(source), os.path.lexists(target)
    os.rename(source, target)


class User:
    def __init__(self, number):
        self.number, self.top = number, Path(f"home/{number}")
        self.work = self.top / "work"
        # The copy in the model for each name.
        self.snapshots = {}
        for root in MODEL, MOUNTS[0]:
            (root / self.work).mkdir(parents=True)
            run("chown", "-R", f"{number}:{number}", root / self.top)
        fileset("set", f"/{self.top}", "--max-bytes", "10GiB")

    def command(self, *words):
        words = ["penstock", *map(str, words), "--json"]
        print(self.number, words)
        done = subprocess.run(words, cwd=random.choice([*MOUNTS, TENANT]), user=self.number, group=self.number, extra_groups=[], capture_output=True)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def in_both(self, action):
        """Runs a function of the top directory in the model and in a mount."""
        results = []
        os.setegid(self.number), os.seteuid(self.number)
        for root in MODEL, random.choice([*MOUNTS, TENANT]):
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
            "rename": lambda root: move(root / one, root / other),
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
        while len(paths := sorted((MODEL / self.work).rglob("*"))) > FILES_MAX:
            path = random.choice(paths).relative_to(MODEL)
            self.in_both(lambda root: shutil.rmtree(root / path) if (root / path).is_dir() else os.unlink(root / path))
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
        name, clone, is_full = random.choice([None, *self.snapshots]), self.top / f"clone-{next(NUMBERS):06}", random.random() < 0.5
        source = self.work / ".snapshots" / name if name else self.work
        # In a quota, only root makes lazy clones.
        if is_full:
            self.command("clone", source, clone)
        else:
            penstock("clone", "--lazy", MOUNTS[0] / source, MOUNTS[0] / clone)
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

    def restore_beside_a_writer(self):
        path = self.work / "open"
        with open(random.choice(MOUNTS) / path, "wb", buffering=0) as file:
            file.write(b"before")
            assert not works("snapshot", "restore", random.choice(MOUNTS) / self.work, random.choice(list(self.snapshots)))
            file.write(b" after")
        assert (random.choice(MOUNTS) / path).read_bytes() == b"before after"
        os.unlink(MOUNTS[0] / path)
        compare(self.work)

    def change_policy(self):
        work, cache = MOUNTS[0] / self.work, MOUNTS[0] / self.top / "cache"
        fileset("set", random.choice([work, MOUNTS[0] / "home"]), "--max-files", random.choice(["off", 10**6]))
        fileset("set", work, "--table", random.choice([1, 2]), "--after", "1s")
        assert not works("fileset", "set", MOUNTS[0] / self.top, "--cache", "1GiB", "--include-existing")
        self.in_both(lambda root: os.makedirs(root / self.top / "cache", exist_ok=True))
        fileset("set", cache, "--cache", "1GiB")
        self.in_both(lambda root: write(root / self.top / "cache/file", 0, b"cached"))
        fileset("set", cache, "--cache", "off")
        self.in_both(lambda root: os.rename(root / self.top / "cache/file", root / self.work / "cached"))

    def send(self):
        penstock("snapshot", "send", random.choice(MOUNTS) / "home", "far", "--", "penstock-rsync", "far")
        compare(self.top, Path("far") / str(self.number))

    def check(self):
        compare(self.top)
        for name, copy in self.snapshots.items():
            compare(self.work / ".snapshots" / name, copy)
        inodes = [line.split() for line in set(run("find", MOUNTS[0] / self.top, "-printf", "%i %b\n").splitlines())]
        blocks = sum(int(it[1]) for it in inodes)

        def is_counted():
            used = fileset("show", MOUNTS[0] / self.top)["quota"]["used"]
            # stat(2) rounds each file up to a block.
            return used["files"] == len(inodes) and 0 <= 512 * blocks - used["bytes"] <= 512 * len(inodes)

        until(f"the quota of {self.top} to count {len(inodes)} files with {blocks} blocks", is_counted, pause=0.2)


def fill_disks(users):
    """All can still be read on full disks."""
    filler = MOUNTS[0] / "filler"
    full = subprocess.run(["dd", "if=/dev/zero", f"of={filler}", "bs=1M", "count=2048", "conv=fsync"], capture_output=True)
    assert b"No space" in full.stderr, full.stderr
    for user in users:
        user.check()
    filler.unlink()
    until("free space", lambda: all(it["used_bytes"] < 0.8 * it["capacity_bytes"] for it in admin("disk", "list")), pause=1)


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
    up = ["dev", "up", "--mount", MOUNTS[0], "--kv", os.environ["STORE"], "--meta", 2, "--storage", 3, "--replicas", 2, "--timeout", 120]
    penstock(*up), penstock("dev", "down")
    for role, key, value in ("storage", "capacity_bytes", 256 << 20), ("meta", "cleanup_delay_s", 5), ("meta", "coded_bytes_min", CHUNK), ("meta", "backup_window_s", 20):
        run("sed", "-i", "-e", f"1i {key} = {value}", "-e", f"/^{key} =/d", *Path("data").glob(f"{role}-*/config.toml"))
    penstock(*up)
    admin("chain", "create", "--code", "2+1", "--table", 2)
    admin("tree", "create", "/home")
    admin("access", "create", "tenant", "tenant.toml", "--tree", "/home")
    mounts = []
    for point, *options in [MOUNTS[1]], [MOUNTS[2]], [TENANT / "home", "--cluster", "tenant.toml"]:
        point.mkdir(parents=True)
        mounts.append(subprocess.Popen([PROGRAM, "mount", "--foreground", point, *options], stdout=subprocess.PIPE, stderr=open(f"{point}.log", "w")))
        assert mounts[-1].stdout.readline() == b"ready\n"
    admin("file", "set-layout", "/home", "--chunk-size", CHUNK)
    users = [User(number) for number in USERS]
    penstock("fileset", "set", MOUNTS[0] / "home", "--trash", "1min")
    for user in users:
        user.snapshot()
    weights = {User.change: 85, User.snapshot: 5, User.diff: 2, User.restore: 3, User.clone: 2, User.remove_and_undo: 3}
    weights |= {User.change_policy: 1, User.send: 0.5, User.restore_beside_a_writer: 0.1}
    for step in range(1, STEPS + 1):
        print(f"seed {SEED}, step {step}:", end=" ", flush=True)
        try:
            random.choices(list(weights), weights.values())[0](random.choice(users))
        except Exception as error:
            error.add_note(f"in step {step} of seed {SEED}")
            raise
        if random.random() < 0.003:
            kill(mounts)
        if step % 500 == 250 and os.environ["STORE"] == "chains":
            assert admin("backup", "create", "backup")["problems"] == 0
            shutil.rmtree("backup")
        if step % 5000 == 1000:
            fill_disks(users)
        for user in users if step % 100 == 0 else []:
            user.check()
    until("a healthy cluster", lambda: works("status"), pause=1)
    admin("check")


main()
