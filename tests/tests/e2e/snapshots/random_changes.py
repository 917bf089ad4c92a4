"""Two mounts change a file at random, and it is frozen or copied every 100 ms, while servers are killed. All equals plain copies.

If the cluster has a coded table 2, the file and its copies are also coded whenever they are closed for a moment.
"""

import mmap
import os
import random
import subprocess
import time

from common import DATA, ONE, PROGRAM, TWO, beside, penstock, stop

CHUNK = 64 << 10
SECONDS = int(os.environ.get("PENSTOCK_SECONDS", 12))
seed = int(os.environ.get("PENSTOCK_SEED", random.randrange(1 << 32)))
print("seed", seed, flush=True)
dice, plain, copies = random.Random(seed), bytearray(), {}
penstock("admin", "file", "set-layout", "/lab", "--chunk-size", CHUNK, "--stripe", 3, "--cluster", f"{DATA}/cluster.toml")
(ONE / "file").touch()
penstock("snapshot", "create", ONE, "empty")
is_coded = '"code"' in penstock("admin", "table", "list", "--json", "--cluster", f"{DATA}/cluster.toml")
if is_coded:
    penstock("fileset", "set", ONE, "--table", 2, "--after", "1s")


def write(file, data, start):
    """After a truncate by the other mount, a call can end before the page in which the file ends (docs/use/limits.md)."""
    written = os.pwrite(file, data, start)
    if written < len(data):
        assert written and (start + written) % mmap.PAGESIZE == 0, (start, written, len(data))
        write(file, data[written:], start + written)


def read(file, length, start):
    """The same holds for reads."""
    data = os.pread(file, length, start)
    if 0 < len(data) < length and (start + len(data)) % mmap.PAGESIZE == 0:
        data += read(file, length - len(data), start + len(data))
    return data


def change(file):
    start, length = dice.randrange(24 * CHUNK), 1 + dice.randrange(dice.choice([100, 3 * CHUNK]))
    kind = dice.choice(["write"] * 6 + ["read"] * 3 + ["truncate", "punch"])
    if kind != "truncate" and dice.random() < 0.3:
        start = max(0, len(plain) - dice.randrange(2 * CHUNK))
    if is_coded and dice.random() < 0.95:
        start, kind = min(start, len(plain)), kind.replace("punch", "write")
    if kind == "write":
        data = dice.randbytes(length)
        write(file, data, start)
        plain.extend(bytes(max(0, start - len(plain))))
        plain[start : start + length] = data
    elif kind == "read":
        found, expected = read(file, length, start), plain[start : start + length]
        assert found == expected, (start, len(found), len(expected), [(at, a, b) for at, (a, b) in enumerate(zip(found, expected)) if a != b][:9])
    elif kind == "truncate":
        os.ftruncate(file, start)
        plain[:] = plain[:start].ljust(start, b"\0")
    else:
        subprocess.run(["fallocate", "-p", f"-o{start}", f"-l{length}", f"/proc/self/fd/{file}"], pass_fds=[file], check=True)
        plain[start : start + length] = bytes(len(plain[start : start + length]))


def keep(top, number):
    name = dice.choice([f".snapshots/{number}", f"clone-{number}", f"copy-{number}"])
    if name.startswith("."):
        penstock("snapshot", "create", top, number)
        name += "/file"
    elif name.startswith("clone"):
        penstock("clone", top / "file", top / name)
    else:
        subprocess.run(["cp", "--sparse=never", top / "file", top / name], check=True)
    copies[name] = bytes(plain)


def drop(top, name):
    assert (top / name).read_bytes() == copies.pop(name), name
    penstock("snapshot", "remove", top, (top / name).parent.name) if name.startswith(".") else (top / name).unlink()


def has_shards(name):
    return "coded with" in penstock("admin", "file", "show", f"/lab/{name}", "--cluster", f"{DATA}/cluster.toml")


def fill_and_wait():
    """Replaces the holes, and waits until the file is coded."""
    plain.extend(dice.randbytes(max(0, 8 * CHUNK - len(plain))))
    (ONE / "file").write_bytes(plain)
    end = time.monotonic() + 90
    while not has_shards("file"):
        assert time.monotonic() < end, "the file is not coded"
        time.sleep(0.1)


def work():
    end, number = time.monotonic() + SECONDS, 0
    while time.monotonic() < end or number < 30:
        if is_coded and dice.random() < 0.5 and not has_shards("file"):
            fill_and_wait()
        file = os.open(dice.choice([ONE, TWO]) / "file", os.O_RDWR)
        for _ in range(dice.randrange(1, 3)):
            for _ in range(dice.randrange(8)):
                change(file)
            os.fsync(file)
            keep(dice.choice([ONE, TWO]), number := number + 1)
        os.close(file)
        while len(copies) > 12:
            drop(dice.choice([ONE, TWO]), dice.choice(list(copies)))
        assert (dice.choice([ONE, TWO]) / "file").read_bytes() == plain


def freeze():
    """Also in the middle of writes."""
    penstock("snapshot", "create", TWO, "short")
    penstock("snapshot", "remove", TWO, "short")
    stop.wait(0.1)


def kill():
    if not stop.wait(3):
        name = random.choice(["meta-1", "storage-1", "storage-2", "storage-3"] + ["mgmtd-1"] * is_coded)
        # One child does both. A new child first closes its copy of the open file, which would wait for the dead server.
        restart = 'for verb in kill start; do "$0" dev $verb "$1" --data "$2"; done'
        subprocess.run(["sh", "-ec", restart, PROGRAM, name, DATA], check=True, stdout=subprocess.DEVNULL)


beside(work, freeze, kill)
for name in list(copies):
    drop(ONE, name)
assert (TWO / "file").read_bytes() == plain
