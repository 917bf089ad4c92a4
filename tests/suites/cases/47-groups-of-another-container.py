"""Supplementary groups count, also if the mount runs in a container of its own (trapexit/mergerfs#886, ydb-platform/nbs#3617)."""

import os
import signal
import subprocess
import sys

from case import CLUSTER, INSIDE, W, end, scratch
from suite import PROGRAM

CHECK = """
import os, sys
os.setgroups([7777]); os.setgid(12345); os.setuid(12345)
try:
    os.chdir(sys.argv[1])
    for step in ["open('made', 'w').write('x')", "os.mkdir('dir')", "os.rename('made', 'dir/moved')", "open('given', 'a').write('more')", "open('given').read()", "os.unlink('dir/moved')", "os.rmdir('dir')"]:
        eval(step)
    print('may do all')
except OSError as error:
    print(f'{error.strerror} at {step}')
"""
os.mkdir(os.path.join(W, "team"))
open(os.path.join(W, "team", "given"), "w").write("x")
for path, mode in [(os.path.join(W, "team", "given"), 0o660), (os.path.join(W, "team"), 0o2770)]:
    os.chown(path, 0, 7777)
    os.chmod(path, mode)
os.chmod(W, 0o755)


def check(directory, *before):
    return subprocess.run([*before, sys.executable, "-c", CHECK, directory], capture_output=True, text=True).stdout.strip()


here = check(os.path.join(W, "team"))
if here != "may do all":
    end(False, f"on the mount: {here}")
point = scratch()
container = subprocess.Popen(
    ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc", PROGRAM, "mount", "--foreground", point, "--cluster", CLUSTER],
    stdout=subprocess.PIPE,
    stderr=subprocess.DEVNULL,
    text=True,
)
said = container.stdout.readline().strip()
there = check(point + INSIDE + "/team", "nsenter", f"--mount=/proc/{container.pid}/ns/mnt") if said == "ready" else said
for pid in subprocess.run(["ps", "--ppid", str(container.pid), "-o", "pid="], capture_output=True, text=True).stdout.split():
    os.kill(int(pid), signal.SIGTERM)
container.wait()
end(there == "may do all", f"a mount in a container: {there}; a mount on the host: {here}")
