"""A cluster whose processes run one by one, so that one role can run under callgrind."""

import collections
import ctypes
import glob
import os
import re
import signal
import socket
import struct
import subprocess
import sys
import time
import urllib.request

from loads import CONTENT, FILES, GROUP, LARGE_FILE, MIB, WARM_UP, create

PROGRAM = os.environ["PENSTOCK_BIN"]
ROLES = ["mount", "meta", "storage"]


def until(is_done, what, limit=120):
    end = time.time() + limit
    while not is_done():
        if time.time() > end:
            sys.exit(f"{what} took more than {limit} s; see the logs in the directory")
        time.sleep(0.1)


def without_get_auxv():
    """Valgrind unmaps the vDSO, but prctl(PR_GET_AUXV) still names it, and rustix crashes there. Without this call, as before
    Linux 6.4, rustix reads /proc/self/auxv, which valgrind corrects."""
    prctl = {"x86_64": 157, "aarch64": 167}[os.uname().machine]
    rules = [(0x20, 0, 0, 0), (0x15, 0, 3, prctl), (0x20, 0, 0, 16), (0x15, 0, 1, 0x41555856), (6, 0, 0, 0x50016), (6, 0, 0, 0x7FFF0000)]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *it) for it in rules))
    assert ctypes.CDLL(None).prctl(22, 2, struct.pack("HP", len(rules), ctypes.addressof(code)), 0, 0) == 0  # PR_SET_SECCOMP


class Process:
    def __init__(self, top, name, admin, arguments, callers):
        """Runs under callgrind unless `callers` is None, and records so many functions of each stack."""
        is_counted = callers is not None
        self.top, self.name, self.role, self.admin, self.threads = top, name, name.split("-")[0], admin, {}
        # The threads of a machine with two cores. Valgrind would count each byte of `rep movsb` as an instruction.
        env = dict(os.environ, TOKIO_WORKER_THREADS="1" if self.role == "storage" else "2")
        command = [PROGRAM, *arguments]
        if is_counted:
            env["GLIBC_TUNABLES"] = "glibc.cpu.x86_rep_movsb_threshold=0x7fffffff:glibc.cpu.x86_rep_stosb_threshold=0x7fffffff"
            command = ["valgrind", "--tool=callgrind", "--trace-children=yes", "--fair-sched=yes",
                       f"--separate-callers={callers}", "--separate-recs=1", "--compress-mangled=yes", "--dump-line=no", "--vgdb-poll=500",
                       f"--vgdb-prefix={top}/vgdb", f"--callgrind-out-file={top}/callgrind.%p", *command]
        with open(f"{top}/{name}.log", "a") as log:
            self.child = subprocess.Popen(command, env=env, stdin=subprocess.DEVNULL, stdout=log, stderr=log, process_group=0,
                                          preexec_fn=without_get_auxv if is_counted else None)

    @property
    def pid(self):  # The mount is served by a child of its first process.
        if self.role != "mount":
            return self.child.pid
        return int(open(f"/proc/{self.child.pid}/task/{self.child.pid}/children").read().split()[0])

    def get(self, path):
        return urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{self.admin}/{path}", timeout=60).read().decode()

    def is_ready(self):
        if self.child.poll() is not None:
            sys.exit(f"{self.name} has ended; see {self.top}/{self.name}.log")
        try:
            return self.get("healthz") is not None
        except OSError:
            return False

    def stop(self):
        if self.role == "storage":  # No other node remains to take its chains over.
            self.child.send_signal(signal.SIGINT)
        self.child.terminate()
        try:
            self.child.wait(30)
        except subprocess.TimeoutExpired:
            os.killpg(self.child.pid, signal.SIGKILL)
            self.child.wait()

    def counters(self):
        found, text = collections.Counter(), self.get("metrics")
        for name, metric in [("allocations", "process_allocations_total"), ("clock readings", "process_clock_readings_total"),
                             ("commits", "kv_commits_total"), ("requests", "net_requests_total")]:
            found[name] = sum(map(int, re.findall(rf"^{metric}(?:{{.*}})? (\d+)$", text, re.M)))
        for task in glob.glob(f"/proc/{self.pid}/task/*"):
            try:
                nanoseconds, _, switches = map(int, open(task + "/schedstat").read().split())
            except OSError:
                continue
            self.threads[task] = nanoseconds, switches  # Also those that have ended.
        found["CPU us"], found["switches"] = sum(it[0] for it in self.threads.values()) / 1e3, sum(it[1] for it in self.threads.values())
        return found

    def callgrind(self, order):
        vgdb = ["vgdb", f"--vgdb-prefix={self.top}/vgdb", "--max-invoke-ms=0", f"--pid={self.pid}", order]
        return subprocess.Popen(vgdb, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


class Cluster:
    def __init__(self, top, mount_options, callers, nodes):
        self.nodes = nodes
        self.mount_options, self.callers = ",".join(["threads=2,ring_threads=2,poll_us=0", *mount_options]), callers
        self.top, self.data, self.point, self.processes = top, top + "/cluster", top + "/cluster/mnt", []

    def make(self):
        dev = lambda *words: subprocess.run([PROGRAM, "dev", *words, "--data", self.data], check=True, stdout=subprocess.DEVNULL)
        try:
            dev("up", "--storage", str(self.nodes), "--kv", "chains", "--transport", "tcp", "--trusted-network")
            os.mkdir(self.point + "/small")
            for group in range((FILES + WARM_UP) // GROUP):
                create(self.point + "/small", group, CONTENT)
            for name in ["read", "overwrite"]:
                with open(f"{self.point}/{name}", "wb") as file:
                    file.writelines(os.urandom(MIB) for _ in range(LARGE_FILE // MIB))
                    file.flush(), os.fsync(file.fileno())
        finally:
            dev("down")
        for pattern, settings in [("mgmtd", "lease_ms = 10000\n"), ("storage", "poll_us = 0\nread_threads = 2\nscrub_days = 0\n")]:
            for path in glob.glob(f"{self.data}/{pattern}-*/config.toml"):
                text = open(path).read()
                open(path, "w").write(settings + text)

    def start(self, counted):
        callers = {counted: self.callers}
        for role in ["mgmtd", "storage", "meta"]:
            for path in sorted(glob.glob(f"{self.data}/{role}-*/config.toml")):
                admin = re.search(r'admin_listen = "(.*)"', open(path).read())[1]
                self.processes.append(Process(self.top, path.split("/")[-2], admin, [role, "--config", path], callers.get(role)))
        until(lambda: all(it.is_ready() for it in self.processes), "the start of the servers", 120 + 5 * self.nodes)
        chains = [PROGRAM, "admin", "--cluster", self.data + "/cluster.toml", "chain", "list"]
        until(lambda: not re.search("offline|syncing|waiting|last", subprocess.check_output(chains, text=True), re.I), "the resync", 120 + 5 * self.nodes)
        with socket.create_server(("127.0.0.1", 0)) as free:
            admin = "127.0.0.1:%d" % free.getsockname()[1]
        mount = ["mount", self.point, "--cluster", self.data + "/cluster.toml", "--foreground", "--admin-listen", admin,
                 "--transport", "tcp", "-o", self.mount_options]
        self.processes.append(Process(self.top, "mount", admin, mount, callers.get("mount")))
        until(self.processes[-1].is_ready, "the start of the mount")

    def stop(self):
        while self.processes:
            self.processes.pop().stop()
        if f" {self.point} " in open("/proc/self/mounts").read():
            subprocess.run(["umount", "-l", self.point])
        for path in glob.glob(self.top + "/callgrind.*"):
            os.remove(path)

    def of(self, role):
        return [it for it in self.processes if it.role == role]
