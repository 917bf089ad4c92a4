"""A lookup that is refused for one user must not take the directory, or the mounts below it, from another user.

This shows only on older kernels, such as that of `tests/suites/cases/run --guest`.
"""

import os
import subprocess
import sys
import time

from case import INSIDE, W, another_machine, end, put, undo
from suite import run

# Shows with Linux 6.1 (tests/suites/rdma/guest; give it more than 55 s there). Linux 7.3 keeps the directory.
os.chmod(W, 0o755)
U = another_machine([])[1] + INSIDE  # the usual key of a client: root acts as `nobody`
os.makedirs(os.path.join(W, "home/job/tmp"))
for path in ["home", "home/job", "home/job/tmp"]:
    os.chown(os.path.join(W, path), 1000, 1000)
point = os.path.join(U, "home/job/tmp")
run("mount", "-t", "tmpfs", "-o", "size=1m", "none", point)  # as the container of a job has them
undo.append(lambda: run("umount", "-l", point))
os.chmod(os.path.join(W, "home"), 0o700)
JOB = """import os, sys
os.setgid(1000); os.setuid(1000); os.chdir(sys.argv[1]); open('tmp/state', 'w').close(); print(flush=True); sys.stdin.readline()
try: os.getcwd()
except OSError as error: print('getcwd:', error.strerror)
if not os.path.exists('tmp/state'): print('what was mounted in its directory is gone')"""
job = subprocess.Popen([sys.executable, "-c", JOB, os.path.join(U, "home/job")], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
undo.append(job.kill)
job.stdout.readline()
for n in range(3):
    put(os.path.join(W, "home/job", f"result-{n}"), b"x")  # another machine of the job
    time.sleep(0.3)
    subprocess.run(["df", point], capture_output=True)  # monitoring, as root
said = job.communicate("\n")[0].strip().replace("\n", "; ")
end(
    not said and job.returncode == 0,
    f"after root's df, in the job of a user: {said}" if said else "the job has its directory and its mounts",
)
