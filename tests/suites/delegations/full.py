"""A copy fills the disks or a quota. The program gets the error, the mount is not fenced, and the same mount removes the files."""

import os
import random
import subprocess
import tempfile
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from hosts import HANG_LIMIT, Program, findings, new_hosts
from suite import SEED, fileset, run, until

DISK_SIZE = "384M"
# The source has about 17 MiB, so this many copies exceed each limit.
COPIES_MAX = 60
TOOLS = {"rsync": ["rsync", "-a"], "cp": ["cp", "-a"]}
# A mount defers nothing in the last 64 MiB or 1,000 files of a quota, so the copies begin above that.
QUOTAS = {"bytes": 100 << 20, "files": 1300}


def make_source():
    top, choices = Path(tempfile.mkdtemp(prefix="source.")), random.Random(SEED)
    for number in range(150):
        path = top / f"d{number // 20}" / f"f{number}"
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(choices.randbytes(choices.choices([8192, 60_000, 900_000], [5, 4, 1])[0]))
    return top


def shrink_disks(cluster, stack):
    cluster.dev("down")
    for data in cluster.dir.glob("storage-*/data"):
        image = data.with_name("disk.img")
        run("mkfs.ext4", "-q", "-m", "0", "-d", data, image, DISK_SIZE)
        run("mount", "-o", "loop,noinit_itable", image, data)
        stack.callback(run, "umount", "--lazy", data)
        (data / "lost+found").rmdir()
        data.chmod(0o700)
    cluster.dev("up")


def fill(tool, source, top):
    """Copies the source again and again. Returns the messages of the first copy that fails."""
    for number in range(COPIES_MAX):
        command = [*TOOLS[tool], f"{source}/.", top / str(number)]
        done = subprocess.run(command, capture_output=True, text=True, env=os.environ | {"LC_ALL": "C"}, timeout=HANG_LIMIT)
        if done.returncode:
            return done.stderr.replace("/./", "/")
    return ""


def wrong_files(source, top, said):
    """The files that differ from their source, although the program has reported no error for them."""
    wrong = []
    for path in top.glob("*/d*/f*"):
        try:
            if f"/{path.relative_to(top)}'" not in said and path.read_bytes() != (source / path.parent.name / path.name).read_bytes():
                wrong.append(f"{path.relative_to(top)}: {path.stat().st_size} bytes")
        except OSError as error:
            wrong.append(f"{path.relative_to(top)}: {error.strerror}")
    return wrong


def overfill(limit, tool, cluster):
    source, expected = make_source(), "No space left on device" if limit == "disks" else "Disk quota exceeded"
    with ExitStack() as stack:
        if limit == "disks":
            shrink_disks(cluster, stack)
        (host,) = stack.enter_context(new_hosts(1))
        here, there = host.dir / "full", cluster.mount / "full"
        here.mkdir()
        if limit in QUOTAS:
            fileset("set", "/full", f"--max-{limit}", QUOTAS[limit])
        began = time.monotonic()
        said = fill(tool, source, here)
        print(f"  copy {len(os.listdir(here))} has failed after {time.monotonic() - began:.0f} s and {host.requests()['meta.write_back']} batches")
        if expected not in said or "Input/output error" in said:
            yield f"{tool} says: {said[:500] or 'nothing'}"
        if limit in QUOTAS:
            used = fileset("show", "/full")["quota"]["used"][limit]
            print(f"  {used} of {QUOTAS[limit]} {limit} are used")
            if not 0.5 < used / QUOTAS[limit] < 1.1:
                yield "the error came far from the limit"
        # The mount may keep the data of closed files until there is space for it.
        run("timeout", HANG_LIMIT, "rm", "-rf", here / "0", here / "1")
        try:
            until("the closed files", lambda: not wrong_files(source, there, said), pause=1)
        except AssertionError:
            yield f"these files were closed without an error, and are not whole: {wrong_files(source, there, said)[:10]}"
        run("timeout", HANG_LIMIT, "rm", "-rf", *here.iterdir())
        if Program(host.is_fenced).result():
            yield "the mount is fenced"
        until("space for another copy", lambda: subprocess.run(["rsync", "-a", f"{source}/", here / "again"], capture_output=True).returncode == 0, pause=1)
        if said := host.unmount():
            yield f"the unmount says: {said}"
        run("diff", "-r", source, there / "again")
        yield from findings()


CASES = [("rsync", "disks"), ("cp", "disks"), ("cp", "bytes"), ("rsync", "files")]
ALL = {f"{tool}-fills-{limit}": partial(overfill, limit, tool) for tool, limit in CASES}
