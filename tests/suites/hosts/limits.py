"""Refused system calls, low limits and large machines (protocol HS6 to HS9, HS18)."""

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

from aging import Measured
from machine import Mount, as_user, attempt
from suite import PROGRAM, PYTHON, TARGET, TOP, put, run, script, status, until

HERE, TOOLS = Path(__file__).parent, TARGET / "suites/hosts"
LARGE = ["env", "LD_PRELOAD=tools/processors.so"]


def build_tools():
    script("packages", "gcc:gcc", "fio:fio", "tc:iproute2")
    script("install-libraries", TOOLS)
    run("gcc", HERE / "refuse.c", "-o", TOOLS / "refuse")
    run("gcc", "-shared", "-fPIC", HERE / "processors.c", "-o", TOOLS / "processors.so")
    run("gcc", TOP / "tests/suites/capi/example.c", f"-I{TOOLS}/include", f"-L{TOOLS}/lib", "-lpenstock", "-Wl,-rpath,$ORIGIN/lib", "-o", TOOLS / "example")
    # A reader that was compiled for 3FS, where all users can reach it.
    environment = Path(run("env", f"PYTHON={PYTHON}", TOP / "scripts/environment", "capi").strip())
    shutil.copytree(next(environment.glob("lib/*/site-packages")), TOOLS / "foreign", dirs_exist_ok=True, ignore=shutil.ignore_patterns("pip*", "setuptools*"))
    shutil.copy(TOP / "tests/suites/capi/safetensors.py", TOOLS / "foreign/load.py")


def verdict(before, check):
    said = subprocess.run([*before, "./penstock", "doctor", "--json"], capture_output=True).stdout
    return next(it["verdict"] for it in json.loads(said) if it["check"] == check)


def mounts_under_limits():
    with Measured("--storage", "1"):
        small_shm = ["unshare", "--mount", "sh", "-c", 'mount -t tmpfs -o size=64m shm /dev/shm && exec "$@"', "sh"]
        assert verdict(small_shm, "/dev/shm") == "warning"
        # This mount is visible only in that namespace.
        copying = "mkdir small; ./penstock mount small; cp penstock small; cmp penstock small/penstock; ./penstock umount small"
        run(*small_shm, "sh", "-ec", copying)
        for before, check, expected in [
            (["tools/refuse", "pidfd_open"], "pidfd", "warning"),
            (["prlimit", "--nofile=256"], "open files", "warning"),
            (["prlimit", "--memlock=65536", "setpriv", "--bounding-set=-ipc_lock"], "RDMA", "ok"),
            (["prlimit", f"--as={8 << 30}", *LARGE], "virtual memory", "ok"),
        ]:
            assert verdict(before, check) == expected, check
            mount = Mount(before=before)
            mount.check_ring()
            os.kill(mount.serving(), 9)
            mount.check_ring()
            mount.end()
        for before, check, remedy in [
            (["prlimit", "--as=4000000000"], "virtual memory", "ulimit -v"),
            (["prlimit", "--fsize=1000000000"], "file size", "ulimit -f"),
            (["prlimit", "--nproc=20", *LARGE, *as_user(4001)], "threads", "ulimit -u"),
        ]:
            assert verdict(before, check) == "failure", check
            code, said = attempt(*before, "./penstock", "mount", mount.point, limit=5)
            assert code == 1 and remedy in said, said
        code, said = attempt("prlimit", "--nproc=2", *as_user(4001), "./penstock", "status", limit=5)
        assert code == 1 and "ulimit -u" in said, said


def disks_without_the_lock():
    """A node whose ring cannot keep the lock of its disk uses threads, and says so."""
    with Measured("--storage", "1") as cluster:
        for refusal in ["tools/refuse", "io_uring_setup"], ["tools/refuse", "io_uring_register"], ["prlimit", "--nofile=256"]:
            for before in [], refusal:
                assert verdict(before, "io_uring") == ("warning" if before else "ok")
                cluster.dev("kill", "storage-1")
                run(*before, PROGRAM, "dev", "start", "storage-1", "--data", cluster.dir)
                put(cluster.mount / "file", b"content")
                until("the state of the disk", lambda: ("use threads" in status()) == bool(before), pause=0.5)


def load(mount, seconds, look):
    """64 readers and writers, with and without the page cache. Returns the most that `look` has seen."""
    common = f"--directory={mount.point} --size=24m --bs=1m --numjobs=16 --time_based --runtime={seconds} --output=fio.txt"
    jobs = [f"--name={kind}{direct} --rw={kind} --direct={direct} --ioengine=libaio --iodepth=4" for kind in ("read", "write") for direct in (0, 1)]
    fio, seen = subprocess.Popen(" ".join(["fio", common, *jobs]).split()), []
    until("fio", lambda: seen.append(look()) or fio.poll() is not None, 600, 0.2)
    assert fio.returncode == 0
    return max(seen)


def large_machine_with_little_memory():
    is_old = Path("/sys/fs/cgroup/memory").is_dir()
    group = Path("/sys/fs/cgroup", "memory" if is_old else "", f"penstock-{os.urandom(4).hex()}")
    limit, used = ("memory.limit_in_bytes", "memory.usage_in_bytes") if is_old else ("memory.max", "memory.current")
    with Measured("--storage", "1"):
        group.mkdir()
        (group / limit).write_text("512M")
        mount = Mount("--transport", "tcp", before=["sh", "-c", f'echo 0 >{group}/cgroup.procs && exec "$@"', "sh", *LARGE])
        first, threads = mount.serving(), []
        mount.check_ring()
        memory = load(mount, 15, lambda: threads.append(mount.count("task")) or int((group / used).read_text()))
        print(f"at most {memory >> 20} MiB and {max(threads)} threads")
        assert mount.serving() == first and max(threads) < 64
        mount.end()
        group.rmdir()


def memory_option():
    with Measured("--storage", "1"):
        mount = Mount("--transport", "tcp", "-o", "memory=256M")
        page = Path(f"/proc/{mount.serving()}/status")
        memory = load(mount, 5, lambda: sum(map(int, re.findall(r"Rss(?:Anon|Shmem):\s*(\d+)", page.read_text()))) >> 10)
        print(f"at most {memory} MiB")
        # Stacks and the allocator need memory too. Without the option, it takes more than 500 MiB.
        assert memory <= 256 + 64
        mount.end()


ALL = [mounts_under_limits, disks_without_the_lock, large_machine_with_little_memory, memory_option]
