"""Random operations of several users have the same results with and without deferred edits (protocol CL14)."""

import os
import random
import struct

from aging import Measured
from suite import IS_LONG, SEED, penstock

ACL = "system.posix_acl_access"


def acl(dice):
    entries = [(1, -1), (2, 1002), (4, -1), (16, -1), (32, -1)] if dice.random() < 0.6 else [(1, -1), (4, -1), (32, -1)]
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", tag, dice.choice([0, 4, 6, 7, 7]), who) for tag, who in entries)


def shown(path):
    it, names = os.stat(path), sorted(os.listxattr(path))
    return it.st_mode, it.st_uid, it.st_gid, it.st_size, it.st_nlink, min(it.st_mtime, 1000), [(name, os.getxattr(path, name)) for name in names]


def as_user(user, work):
    os.setegid(user)
    os.seteuid(user)
    try:
        return work()
    except OSError as error:
        return error.strerror
    finally:
        os.seteuid(0)
        os.setegid(0)


def history(top, seed):
    """Yields what happens to a new file."""
    dice, users, path = random.Random(seed), [0, 1001, 1002], f"{top}/{seed}"
    owner, modes = dice.choice(users), [0o600, 0o600, 0o644, 0o666, 0o400, 0o777, 0o640, 0o4755]
    file = as_user(owner, lambda: os.open(path, os.O_CREAT | os.O_WRONLY, dice.choice(modes)))
    if isinstance(file, str):
        yield file
        return
    steps = {
        "chmod": lambda: os.chmod(path, dice.choice(modes)),
        "chown": lambda: os.chown(path, dice.choice([-1, *users]), dice.choice([-1, *users])),
        "utime": lambda: os.utime(path, dice.choice([None, (1, dice.randrange(999))])),
        "acl": lambda: os.setxattr(path, ACL, acl(dice)),
        "xattr": lambda: os.setxattr(path, "user.a", dice.randbytes(3), dice.choice([0, 0, os.XATTR_CREATE])),
        "remove": lambda: os.removexattr(path, dice.choice([ACL, "user.a"])),
        "open": lambda: os.close(os.open(path, dice.choice([os.O_RDONLY, os.O_WRONLY]))),
        "rename": lambda: (os.rename(path, path + "~"), os.rename(path + "~", path)),
        "link": lambda: (os.link(path, path + "+"), os.unlink(path + "+")),
        "truncate": lambda: os.truncate(path, dice.randrange(9)),
        "show": lambda: shown(path),
    }
    for is_open in True, False:
        for name in dice.choices(list(steps), [3] * 5 + [1] * 5 + [3], k=dice.randrange(6)):
            user = dice.choice([owner] * 6 + users)
            yield name, user, as_user(user, steps[name])
        if is_open:
            yield as_user(owner, lambda: os.write(file, b"x" * dice.choice([0, 5])))
            os.close(file)


def same_results(files=1000 if IS_LONG else 120):
    with Measured() as cluster:
        cluster.dir.chmod(0o755)
        penstock("admin", "access", "create", "team", "team.toml", "--users", "1001-1002", "--groups", "1001-1002")
        for grant, key in ("none", cluster.file), ("team", "team.toml"):
            results = []
            for options in "dirsync", "async":
                name = f"{grant}-{options}"
                top = cluster.mount / name
                for directory, mode in (top, 0o755), (top / "0", 0o777), (top / "1", 0o1777), (top / "2", 0o777):
                    directory.mkdir()
                    directory.chmod(mode)
                os.setxattr(top / "2", "system.posix_acl_default", acl(random.Random(1)))
                penstock("fileset", "set", top / "2", "--max-files", files // 4)
                os.mkdir(name)
                penstock("mount", name, "--cluster", key, "-o", options, "--log-file", f"{name}.log")
                results.append([])
                for seed in range(SEED, SEED + files):
                    results[-1].append([seed, *history(f"{name}/{name}/{seed % 3}", seed)])
                # This fails if an edit is lost.
                penstock("umount", name)
                for it in results[-1]:
                    it.append(as_user(0, lambda: shown(top / f"{it[0] % 3}/{it[0]}")))
            for without, deferred in zip(*results):
                assert without == deferred, f"grant {grant}:\n{without}\n{deferred}"


ALL = [same_results]
