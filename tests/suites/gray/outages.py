"""Hard mounts, killed programs and evictions. Each scenario yields what has gone wrong."""

import json
import os
import re
import signal
import subprocess
import time
from pathlib import Path

from load import LIBRARY, content, start_loads
from suite import IS_LONG, PROGRAM, PYTHON, admin, penstock, put, run, seconds, until
from world import commands_of

OPEN = """
import fcntl, mmap, os, signal
file, direct, log = (os.open("file", os.O_RDWR | it) for it in (0, os.O_DIRECT, os.O_APPEND))
pages, block = mmap.mmap(file, 0, prot=mmap.PROT_READ), mmap.mmap(-1, 4096)
signal.signal(signal.SIGALRM, lambda *_: None), signal.setitimer(signal.ITIMER_REAL, 0.1, 0.1)
"""
CALLS = {
    "read": "assert os.pread(file, 1, 0) == b'\\1'",
    "mapping": "assert pages[0] == 1",
    "stat": "os.stat('other')",
    "list": "assert len(os.listdir()) == 2",
    "append": "os.write(log, b'x'); os.fsync(log); assert os.fstat(log).st_size % 4096 == 1",
    "write": "os.pwrite(direct, block, 0)",
    "fsync": "os.pwrite(file, b'x', 0); os.fsync(file)",
    "truncate": "os.ftruncate(file, 1)",
    "rename": "os.rename('other', 'file')",
    "unlink": "os.unlink('file')",
    "create": "os.open('new', os.O_CREAT | os.O_EXCL | os.O_WRONLY)",
    "mkdir": "os.mkdir('new')",
    "chmod": "os.fchmod(file, 0o600)",
    "lock": "fcntl.lockf(file, fcntl.LOCK_EX)",
}
LOCKED = CALLS["lock"], f"{CALLS['fsync']}; {CALLS['write']}; fcntl.lockf(file, fcntl.LOCK_UN)"
RING = f"""
import ctypes
library, size, mount = ctypes.CDLL("{LIBRARY}"), ctypes.c_size_t, os.path.dirname(os.getcwdb())
memory, ring, results = ((ctypes.c_int64 * 8192)() for _ in range(3))
assert library.hf3fs_reg_fd(file, size(0)) <= 0
assert library.hf3fs_iovcreate(memory, mount, size(4096), size(0), -1) == library.hf3fs_iorcreate(ring, mount, 2048, False, 0, -1) == 0
def submit(count):
    for number in range(count):
        assert library.hf3fs_prep_io(ring, memory, False, size(memory[0]), file, size(number % 8 << 20), size(4096), None) >= 0
    library.hf3fs_submit_ios(ring)
def write(count):
    submit(count), wait(count)
def wait(count):
    while count:
        count -= (done := library.hf3fs_wait_for_ios(ring, results, count, 1, None))
        assert set(results[1 : 3 * done : 3]) == {{4096}}
signal.setitimer(signal.ITIMER_REAL, 0), write(1)
"""


def prepare(world, name, before, call):
    """Starts a program on the first mount, which makes its call when its input ends."""
    own, other = (it.dir / name for it in world.mounts)
    if not other.exists():
        other.mkdir()
        put(other / "file", content(0))
        put(other / "other", content(0))
    code = f"{OPEN}{before}\nprint(flush=True); os.read(0, 1)\n{call}\nos._exit(0)"
    job = subprocess.Popen([PYTHON, "-I", "-c", code], cwd=own, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    assert job.stdout.readline() == b"\n", job.stdout.read()
    return job


def begin(jobs):
    for job in jobs:
        job.stdin.close()


def failures(jobs):
    return [f"{name}: {job.returncode} {job.stdout.read().decode()}" for name, job in jobs.items() if job.wait(60)]


def outage(world):
    """Also the sessions of the mounts end in this time."""
    loads = start_loads(world)
    jobs = {name: prepare(world, name, "", call) for name, call in CALLS.items()} | {"locked": prepare(world, "locked", *LOCKED)}
    status = Path(f"/proc/{world.mounts[0].children()[0]}/status")
    with world.repairs:
        for host in world.managers + world.metas + world.storage:
            host.pause()
        begin(jobs.values())
        memory = [time.sleep(it) or int(re.search(r"RssAnon:\s*(\d+)", status.read_text())[1]) for it in (30, 100)]
    after = seconds(lambda: [job.wait(60) for job in jobs.values()])
    yield from failures(jobs)
    yield from (error for load in loads.values() for error in json.loads(load.communicate(timeout=90)[0])[1])
    if memory[1] > memory[0] + 8192:
        yield f"the memory of the mount has grown, in KiB: {memory}"
    print(f"| All servers stand still for 130 s | {after:.1f} s after the repair | it gets no answer |")


def kills(world):
    longest = 0
    for kill, hosts in (signal.SIGKILL, world.metas + world.storage), (signal.SIGTERM, world.storage), (signal.SIGQUIT, world.metas):
        killed = {f"{kill.name}-{name}": f"{call}; import time; time.sleep(60)" for name, call in CALLS.items()}
        killed = {name: prepare(world, name, "signal.signal(signal.SIGQUIT, signal.SIG_DFL); os.stat('other')", call) for name, call in killed.items()}
        later = {name: prepare(world, name, "", "file = os.open('file', os.O_WRONLY | os.O_CREAT); os.write(file, b'later'); os.fsync(file)") for name in killed}
        with world.repairs:
            for host in hosts:
                host.pause()
            begin(killed.values())
            time.sleep(0.5)
            for job in killed.values():
                job.send_signal(kill)
            began = time.monotonic()
            while (alive := {name: it for name, it in killed.items() if it.poll() is None}) and time.monotonic() < began + 5:
                time.sleep(0.02)
            longest = max(longest, time.monotonic() - began)
            yield from (f"{name} stays in {Path(f'/proc/{it.pid}/stack').read_text()}" for name, it in alive.items())
            begin(later.values())
            time.sleep(0.5)
        yield from failures(later)
        world.until_healthy()
        yield from (f"{name} has undone a later write" for name in killed for it in world.mounts if not (it.dir / name / "file").read_bytes().startswith(b"later"))
    if longest > 1:
        yield "killed programs have stayed too long"
    print(f"| Programs are killed in an outage | they end after {longest:.1f} s | |")


def giving_up(world):
    """A soft mount, and an unmount by force."""
    host, soft = world.mounts[0], Path("soft").resolve()
    soft.mkdir()
    penstock("mount", soft, "-o", "soft=2", "--log-file", "soft.log")
    job, file = prepare(world, "forced", "", CALLS["fsync"]), os.open(soft / "file", os.O_CREAT | os.O_WRONLY | os.O_SYNC)
    os.write(file, b"x")
    with world.repairs:
        for it in world.metas + world.storage:
            it.pause()
        begin([job])
        for command in ["/bin/echo"], ["ls", soft / "forced"]:
            if b"Input/output" not in subprocess.run(command, stdout=file, stderr=subprocess.PIPE, timeout=30).stderr:
                yield f"{command} has not failed on the soft mount"
        began = time.monotonic()
        said = subprocess.run([*host.enter, PROGRAM, "umount", "--force", host.dir], capture_output=True, text=True)
        codes, took = [said.returncode, job.wait(10), host.process.wait(20)], time.monotonic() - began
    if 0 in codes or "forced/file" not in said.stderr or took > 10:
        yield f"the exit codes are {codes}, and the command has said: {said.stderr}"
    print(f"| `umount -f` in an outage | the mount ends after {took:.1f} s | |")


def eviction(world):
    stuck, other = world.mounts
    job = prepare(world, "held", LOCKED[0], "os.write(os.open('new', os.O_CREAT | os.O_WRONLY), b'x'); " + LOCKED[1])
    with world.repairs:
        world.cut(stuck, *world.storage)
        begin([job])
        time.sleep(1)
        waiter = subprocess.Popen([PYTHON, "-c", f"{OPEN}{LOCKED[0]}; os.stat('new'); os.write(file, b'later'); os.fsync(file); os._exit(0)"], cwd=other.dir / "held")
        words = until("the stuck client", lambda: next((it for it in world.problems() if re.match("requests-stuck.*gpu1", it)), None), limit=20, pause=0.5)
        clients, files, evict = commands_of("sharing.md", {"ID": next(it["id"] for it in admin("client", "list") if it["key"] == stuck.name)})
        assert files[-1] in penstock(*clients)
        if subprocess.run([PROGRAM, *files], capture_output=True).stdout.count(b"inode") != 2 or waiter.poll() is not None:
            yield "the command has not only listed the files"
        took = seconds(lambda: (penstock(*evict), waiter.wait(60)))
        if "Input/output" not in str(failures({"evicted": job})) or waiter.returncode or took > 10:
            yield "the evicted program has not got EIO, or the other one not its lock in time"
    world.until_healthy()
    if not run("dd", f"if={other.dir}/held/file", "bs=4k", "iflag=direct").startswith("later"):
        yield "the evicted client has written"
    print(f"| Others wait for a mount that reaches no storage node | {took:.1f} s after `admin client evict` | {words.split(' (')[0].replace(str(stuck.dir.parent), '...')} |")


def killed_ring(world, others=0):
    """A program is killed while the write of its ring is under way, or waits behind other rings. Its lock has to stay until the outcome is known."""
    stuck, other = world.mounts
    job = prepare(world, "ring", LOCKED[0] + RING, "write(1)")
    waiter = subprocess.Popen([PYTHON, "-c", f"{OPEN}{LOCKED[0]}; os.write(file, b'later'); os.fsync(file); os._exit(0)"], cwd=other.dir / "ring")
    time.sleep(1)
    floods = {it: prepare(world, "flood", RING, "write(2048)") for it in range(others)}
    with world.repairs:
        world.cut(stuck, *world.storage)
        begin(floods.values())
        time.sleep(0.5)
        begin([job])
        time.sleep(1)
        job.kill()
        time.sleep(2)
        if job.poll() is None or waiter.poll() is not None:
            yield "the killed program has stayed, or its lock has not"
    assert waiter.wait(60) == 0
    yield from failures(floods)
    time.sleep(6)
    if not run("dd", f"if={other.dir}/ring/file", "bs=4k", "iflag=direct").startswith("later"):
        yield "the write of a killed program has replaced synced data"


def deep_ring(world):
    """A lock ends without any fault, while most writes of its program are still in its ring."""
    ends = {"kill": "os.kill(os.getpid(), 9)", "exit": "raise SystemExit", "exec": "os.execv('/bin/true', ['true'])", "close": "os.close(direct)"}
    ends |= {"unlock": "fcntl.lockf(file, fcntl.LOCK_UN)", "downgrade": "fcntl.lockf(file, fcntl.LOCK_SH)"}
    for host in world.mounts:
        for end, call in ends.items():
            name = f"{end}-{host.name}"
            job = prepare(world, name, LOCKED[0] + RING.replace("number % 8", "0"), f"submit(2048); {call}; wait(2048)")
            code = f"{OPEN}print(flush=True); fcntl.lockf(file, fcntl.LOCK_SH); os.write(file, b'later'); os.fsync(file); os._exit(0)"
            waiter = subprocess.Popen([PYTHON, "-c", code], cwd=host.dir / name, stdout=subprocess.PIPE)
            waiter.stdout.readline()
            begin([job])
            assert waiter.wait(60) == 0 and job.wait(60) in (0, -9), job.stdout.read()
            # Late writes of a program that has ended get time to land.
            time.sleep(0.5)
            if not run("dd", f"if={host.dir}/{name}/file", "bs=4k", "iflag=direct").startswith("later"):
                yield f"after {end}, a ring has replaced what the next holder on {host.name} has synced"


def stuck_ring(world):
    """More writes wait for one node than their user has permits. All clients accuse that node."""
    jobs = {name: prepare(world, name, RING, "write(2048)") for name in ("one", "two")}
    reader, chains = prepare(world, "reader", "", "os.preadv(direct, [block], 0)"), admin("chain", "list")
    with world.repairs:
        world.cut(world.chain()[0], *world.mounts)
        begin(jobs.values())
        time.sleep(15)
        begin([reader])
        took = seconds(reader.wait, 10)
        if admin("chain", "list") != chains or any(it.poll() is not None for it in jobs.values()):
            yield "the reports of clients have changed chains, or the writes have not waited"
    yield from failures(jobs | {"reader": reader})
    print(f"| A program reads while 1,000 writes of its user wait for one node | {took:.1f} s | |")


def stuck_syncs(world):
    """More calls wait for buffered data than their user has permits."""
    host, longest = world.mounts[0], 0
    run(*host.enter, PROGRAM, "umount", host.dir)
    host.process.wait(20)
    host.start("mount", host.dir, "--foreground", "--cluster", f"{host.dir}.toml", "-o", "requests=8")
    until("the mount", host.dir.is_mount)
    for name, call in {"fsync": "os.fsync(file)", "truncate": "os.ftruncate(file, 9 << 20)", "utime": "os.utime(file, (1, 1))"}.items():
        jobs = {it: prepare(world, f"{name}{it}", "", f"[os.pwrite(file, b'x', it << 20) for it in range(8)]; {call}; os.fsync(file)") for it in range(12)}
        other = prepare(world, name, "", "os.preadv(direct, [block], 0); os.mkdir('new')")
        with world.repairs:
            world.cut(host, world.chain()[0])
            begin(jobs.values())
            time.sleep(4)
            begin([other])
            longest = max(longest, seconds(other.wait, 10))
            if sum(it.poll() is None for it in jobs.values()) <= 8:
                yield f"too few calls of {name} have waited"
        yield from failures(jobs | {"other": other})
    print(f"| A program reads while more calls of `fsync` wait than its user may have | {longest:.1f} s | |")


def removed_key(world):
    """A mount with buffered data returns after its key was removed."""
    job = prepare(world, "removed", CALLS["write"], CALLS["fsync"])
    with world.repairs:
        world.cut(world.mounts[0], *world.managers, *world.metas, *world.storage)
        begin([job])
        penstock("admin", "access", "remove", world.mounts[0].name)
        time.sleep(60 if IS_LONG else 15)
    if "Error" not in str(failures({"removed": job})):
        yield "fsync has not failed"


ALL = {"outage": outage, "kills": kills, "giving-up": giving_up, "eviction": eviction, "killed-ring": killed_ring, "stuck-ring": stuck_ring}
ALL |= {"queued-ring": lambda world: killed_ring(world, others=2), "deep-ring": deep_ring, "stuck-syncs": stuck_syncs, "removed-key": removed_key}
