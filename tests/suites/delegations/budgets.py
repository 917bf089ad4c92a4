"""Counts the requests of a mount for each file, and compares them with their budgets.

Batches also leave by the clock, so a program has more of them on a busy machine. These further batches are not counted.
"""

import multiprocessing
import os
import random
import shutil
import sys
import time
import zipfile
from collections import Counter
from functools import cache, partial
from pathlib import Path

from hosts import Program, new_hosts
from suite import IS_LONG, SEED, fileset, penstock, run

FILES, FILES_PER_DIRECTORY, LENGTH = 3000, 20, 8192
WHEEL = "tree-1-py3-none-any.whl"
COLUMNS = ["awaited commits", "metadata RPCs", "storage RPCs"]
# The limits for each file, in the order of `COLUMNS`.
CREATE, COPY, REMOVE = (0.01, 0.05, 0), (0.02, 0.1, 0.3), (0.03, 0.05, 0)
# A program that waits for one of these methods waits for no commit.
READS = {f"meta.{it}" for it in ["lookup", "get_attr", "read_dir", "read_tree", "lookup_all", "get_xattr", "list_xattrs", "stat_fs"]}
# The shortest time between batches for which nothing waits (protocol DG6), and the batches of a program at its usual speed.
SPACING, USUAL_BATCHES = 0.008, FILES // 40
POLICIES = ["snapshot", "trash", "acl", "quota"]
CROWD, CREATES = 16, 100
# Each mount may ask for the directory and for ids, and return them after a recall.
RECALL_REQUESTS = 6
# The number of lookups and listings depends on how the hosts interleave.
TOLERANCE = 1.1


def paths():
    return [Path(f"d{it // FILES_PER_DIRECTORY}", f"f{it}") for it in range(FILES)]


@cache
def sources():
    """A local directory with the tree, its archives and its repository."""
    top, choices = Path("sources").resolve(), random.Random(SEED)
    for path in paths():
        (top / "tree" / path.parent).mkdir(parents=True, exist_ok=True)
        (top / "tree" / path).write_bytes(choices.randbytes(16) * (LENGTH // 16))
    git = "git --git-dir ../git -c user.name=test -c user.email=test@example.org"
    archives = f"tar -cf ../tree.tar .; zip -qr ../tree.zip .; git init -q --bare ../git; {git} --work-tree . add .; {git} --work-tree . commit -qm tree; {git} gc -q"
    run("sh", "-ec", f"cd {top}/tree; {archives}; find . | cpio -o --quiet >../tree.cpio")
    shutil.copytree(top / "tree", top / "package")
    control = "Package: tree\nVersion: 1\nArchitecture: all\nMaintainer: test\nDescription: files\n"
    (top / "package/DEBIAN").mkdir(0o755)
    (top / "package/DEBIAN/control").write_text(control)
    run("dpkg-deb", "-Znone", "--build", top / "package", top / "tree.deb")
    shutil.copy(top / "tree.zip", top / WHEEL)
    with zipfile.ZipFile(top / WHEEL, "a") as wheel:
        wheel.writestr("tree-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: tree\nVersion: 1\n")
        wheel.writestr("tree-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr("tree-1.dist-info/RECORD", "".join(f"{it},,\n" for it in [*paths(), *wheel.namelist()[-2:], "tree-1.dist-info/RECORD"]))
    return top


def create_tree(top):
    for number, path in enumerate(paths()):
        if number % FILES_PER_DIRECTORY == 0:
            (top / path.parent).mkdir()
        os.close(os.open(top / path, os.O_WRONLY | os.O_CREAT | os.O_EXCL))


def install_with_uv(cache, top):
    """It unpacks the wheel into its cache. It links the files from there if it can, and copies them otherwise."""
    uv = [sys.executable, "-m", "uv", "--quiet", "--offline", "--cache-dir", cache]
    run(*uv, "pip", "install", "--no-index", "--target", top, sources() / WHEEL)


def loads(source):
    """Each load with its limits and its work in an empty directory. The last one removes what `tar` has made."""
    return {
        "create and close": (CREATE, create_tree),
        "tar": (COPY, lambda top: run("tar", "-xf", source / "tree.tar", "-C", top)),
        "cp -a": (COPY, lambda top: run("cp", "-a", source / "tree", top)),
        "git checkout": (COPY, lambda top: run("git", "--git-dir", source / "git", "--work-tree", top, "checkout", "-qf")),
        "rsync -a": (COPY, lambda top: run("rsync", "-a", source / "tree", top)),
        "unzip": (COPY, lambda top: run("unzip", "-q", source / "tree.zip", "-d", top)),
        "split": (COPY, lambda top: run("split", "-a", 4, "-n", FILES, source / "tree.tar", top / "part")),
        "pip": (COPY, lambda top: run(sys.executable, "-m", "pip", "install", "--no-index", "--no-compile", "--prefix", top, source / WHEEL)),
        "uv": (COPY, partial(install_with_uv, source / "cache")),
        # Each file is in the cache and in the target.
        "uv with links": ([2 * it for it in COPY], lambda top: install_with_uv(top / "cache", top / "target")),
        "rclone copy": (COPY, lambda top: run("rclone", "--config", "", "copy", source / "tree", top)),
        "cpio": (COPY, lambda top: run("cpio", "-idm", "--quiet", "-D", top, "-F", source / "tree.cpio")),
        "dpkg-deb": (COPY, lambda top: run("dpkg-deb", "-x", source / "tree.deb", top)),
        "copytree": (COPY, lambda top: shutil.copytree(source / "tree", top / "tree")),
        "rm -rf": (REMOVE, lambda top: run("rm", "-rf", top.with_name("tar"))),
    }


def sent(host):
    """The requests of a mount. It always waits for notices, and it asks for the free space and reports uses by the clock."""
    return Counter({method: it for method, it in host.requests().items() if method.startswith(("meta.", "storage.")) and method not in ("meta.follow", "meta.stat_fs", "meta.note_uses")})


def sent_when_quiet(hosts):
    """Includes the work in the background. A mount returns its delegations after 1 s without a change."""
    before = None
    while (now := sum(map(sent, hosts), Counter())) != before:
        before = now
        time.sleep(1.5)
    return now


def set_policy(policy, top):
    if policy == "snapshot":
        penstock("snapshot", "create", top, f"s{time.monotonic_ns()}")
    elif policy == "trash":
        fileset("set", top, "--trash", "1d")
    elif policy == "acl":
        run("setfacl", "-d", "-m", "u:1000:rwx,g:1000:rx", top)
    else:
        fileset("set", top, "--max-bytes", "1TiB", "--max-files", 10**8)


def table(policies, cluster):
    (cluster.mount / "top").mkdir()
    for policy in policies:
        set_policy(policy, cluster.mount / "top")
    print(f"  | for each file, with {', '.join(policies) or 'no policy'} | {' | '.join(COLUMNS)} |\n  | --- | --- | --- | --- |")
    for name, (limits, work) in loads(sources()).items():
        (cluster.mount / "top" / name).mkdir()
        if "snapshot" in policies:
            set_policy("snapshot", cluster.mount / "top")
        # A new mount has nothing in its cache, and its counters begin at zero.
        with new_hosts(1) as (host,):
            began = time.monotonic()
            work(host.dir / "top" / name)
            by_clock = int((time.monotonic() - began) / SPACING)
            requests = sent_when_quiet([host])
            awaited = {method: it for method, it in host.counters("client_awaited_requests_total").items() if method not in READS}
            if said := host.unmount():
                yield f"{name}: the unmount says: {said}"
        further = max(0, min(by_clock, requests["meta.write_back"]) - USUAL_BATCHES)
        requests -= Counter({"meta.write_back": further, "storage.update": further})
        # Such a batch can come between the close of a file and its rename, which then waits for the log and for a commit.
        late = min(further, requests["meta.rename"])
        awaited, requests = Counter(awaited) - Counter({"meta.rename": late, "meta.write_back": late}), requests - Counter({"meta.rename": late})
        counts = [awaited, *({method: it for method, it in requests.most_common() if method.startswith(role)} for role in ("meta.", "storage."))]
        figures = [sum(it.values()) / FILES for it in counts]
        print(f"  | {name} | {' | '.join(f'{it:.3f} of {limit}' + ' MISSED' * (it > limit) for it, limit in zip(figures, limits))} |")
        yield from (f"{name}: {column}: {count}" for column, count, it, limit in zip(COLUMNS, counts, figures, limits) if it > limit)


def create_files(directory, prefix, count, start):
    start.wait()
    for number in range(count):
        os.close(os.open(directory / f"{prefix}-{number}", os.O_WRONLY | os.O_CREAT | os.O_EXCL))


def list_until(directory, start, stop):
    start.wait()
    while not stop.wait(0.002):
        os.listdir(directory)


def contended(count, is_listed, cluster):
    """Compares mounts that may ask for delegations with mounts that never do."""
    requests, creates = {}, CREATES * (10 if is_listed else 1)
    for options in "dirsync", "defaults":
        (cluster.mount / options).mkdir()
        start, stop = multiprocessing.Barrier(count + is_listed), multiprocessing.Event()
        with new_hosts(count, options) as hosts:
            listers = [Program(list_until, cluster.mount / options, start, stop)] if is_listed else []
            for program in [Program(create_files, it.dir / options, it.dir.name, creates, start) for it in hosts]:
                program.result()
            stop.set()
            for program in listers:
                program.result()
            requests[options] = sent_when_quiet(hosts)
            yield from filter(None, (it.unmount() for it in hosts))
        if len(os.listdir(cluster.mount / options)) != count * creates:
            yield f"with {options}, files are missing"
    plain, deferring = (it.total() for it in requests.values())
    print(f"  a create needs {deferring / count / creates:.3f} requests, and {plain / count / creates:.3f} with dirsync")
    if deferring > plain * TOLERANCE + count * RECALL_REQUESTS:
        yield f"delegations cost requests: {requests}"


ALL = {"counts": partial(table, []), "counts-policies": partial(table, POLICIES)}
ALL |= {f"counts-{it}": partial(table, [it]) for it in POLICIES if IS_LONG}
ALL |= {"crowd": partial(contended, CROWD, False), "lister": partial(contended, 1, True)}
