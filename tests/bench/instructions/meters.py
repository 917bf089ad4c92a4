"""Each meter runs some work, and returns counts by role and name."""

import collections
import glob
import os
import re
import signal
import subprocess

from processes import ROLES, until

FUSE = {1: "LOOKUP", 2: "FORGET", 3: "GETATTR", 4: "SETATTR", 10: "UNLINK", 14: "OPEN", 15: "READ", 16: "WRITE", 18: "RELEASE",
        20: "FSYNC", 22: "GETXATTR", 25: "FLUSH", 35: "CREATE", 42: "BATCH_FORGET", 52: "STATX"}
# An instruction belongs to the innermost function of its stack that matches one of these. Containers and wrappers match none.
LAYERS = [(name, re.compile(pattern)) for name, pattern in [
    ("allocator", r"^_?mi_|__rust_(de|re)?alloc"),
    ("copy and clear", r"^_*mem(cpy|move|set)"),
    ("checksums", r"^<?(crc32c|crc_fast)::|::checksums?::"),
    ("TLS", r"^<?(rustls|ring::(aead|cpu))::|^ring_core"),
    ("metrics", r"^<?metrics\w*::|::metrics::|::usage::"),
    ("tracing", r"^<?common::trace::(?!watch::|enter::|waiting::|carry|untraced)"),
    ("timers and clock", r"^<?tokio::(runtime::time|time::sleep|time::instant)|clock_gettime|Timespec::|Env::now"),
    ("encoding", r"^<?(postcard|serde\w*)::|serde\w*::(ser|de)::|::encoding::|::envelope::"),
    ("LSM", r"^<?(fjall|lsm_tree|crossbeam_skiplist)::"),
    ("runtime", r"^<?(tokio::(runtime|sync|net|io)|mio)::|::first_poll::"),
]]
# Probes connect every few seconds, which is too rare and too large to be subtracted as a rate. Without stacks, only the
# functions of their key exchange can be told apart.
PROBES = re.compile(r"25519|^(ge|fe)_|^table_select|_sha256_block|::prober::|::greeting::|::handshakes::|ConnectOptions::connect|TlsSocket::open|common::http::")
CRATE = re.compile(r"^<?(fuse\w*|ring_server|files|handover|client|discovery|net|role|meta|kv|storage|engine)::")


def stacks_in(path):
    """The instructions of each call stack in a file of callgrind, outermost function first."""
    names, found, current, is_call = {}, collections.Counter(), None, False
    for line in open(path, errors="replace"):
        if line.startswith(("fn=", "cfn=")):
            number, _, name = line.rstrip().partition("=")[2].partition(" ")
            if name:
                is_stack = re.fullmatch(r"\(\d+\)('\(?\d+\)?)*", name)
                names[number] = sum((names[it] for it in reversed(re.findall(r"\(\d+\)", name))), ()) if is_stack else (name.replace(";", ","),)
            if line[0] == "f":
                current = number
        elif line.startswith("calls="):
            is_call = True
        elif line[:1] and line[0] in "0123456789+-*":
            words = line.split()
            if not is_call and len(words) > 1:
                found[current] += int(words[1])
            is_call = False
    stacks = collections.Counter()
    for number, count in found.items():
        stacks[";".join(names[number])] += count
    return stacks


def layer_of(stack):
    for function in reversed(stack.split(";")):
        for name, pattern in LAYERS:
            if pattern.search(function):
                return name
        if crate := CRATE.search(function):
            return crate[1]
    return "other"


def native(cluster, work):
    def counters():
        found = collections.Counter()
        for process in cluster.processes:
            if process.role in ROLES:
                found.update({(process.role, key): count for key, count in process.counters().items()})
        return found

    before = counters()
    work()
    found = counters()
    found.subtract(before)
    return found


def is_traced(process):
    return not any("TracerPid:\t0\n" in open(it).read() for it in glob.glob(f"/proc/{process.pid}/task/*/status"))


def strace(cluster, role, work):
    found, processes = collections.Counter(), cluster.of(role)
    devices = {os.path.basename(it) for it in glob.glob(f"/proc/{processes[0].pid}/fd/*") if os.path.realpath(it) == "/dev/fuse"}
    tracer = subprocess.Popen(["strace", "-ff", "-qq", "-xx", "-s", "8", "-o", cluster.top + "/strace", *(f"-p{it.pid}" for it in processes)])
    try:
        until(lambda: all(map(is_traced, processes)), "the start of strace")
        work()
    finally:
        tracer.send_signal(signal.SIGINT), tracer.wait()
    for path in glob.glob(cluster.top + "/strace.*"):
        for call, first, data in re.findall(r'^(\w+)\((\d*)(?:, "([^"]*))?', open(path).read(), re.M):
            found[role, "system calls"] += 1
            found[role, "call " + call] += 1
            if call == "read" and first in devices and len(data) == 32:
                opcode = int(data[18:20], 16)
                found[role, "FUSE"] += 1
                found[role, "FUSE " + FUSE.get(opcode, str(opcode))] += 1
        os.remove(path)
    return found


def callgrind(cluster, role, work):
    order = lambda word: [it.wait() for it in [it.callgrind(word) for it in cluster.of(role)]]
    commits = lambda: cluster.of("meta")[0].counters()["commits"]
    before, found = commits(), collections.Counter()
    order("zero")
    work()
    order("dump")
    found[role, "commits under callgrind"] = commits() - before
    for path in glob.glob(cluster.top + "/callgrind.*.*"):
        for stack, count in stacks_in(path).items():
            if not PROBES.search(stack):
                found[role, "instructions"] += count
                found[role, "stack " + stack] += count
        os.remove(path)
    return found
