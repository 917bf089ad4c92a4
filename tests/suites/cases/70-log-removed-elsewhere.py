"""A job writes to a log that its shell has opened, and another machine removes the log. The job must go on."""

import os
import subprocess
import time

from case import V, W, end
from suite import run

with open(os.path.join(W, "job-log"), "wb") as log:
    job = subprocess.Popen(
        ["bash", "-c", "/bin/date; echo >&2; read line; /bin/echo more"],
        stdin=subprocess.PIPE,
        stdout=log,
        stderr=subprocess.PIPE,
        text=True,
    )
job.stderr.readline()
time.sleep(1.5)
run("ls", "-l", os.path.join(V, "job-log"))
os.unlink(os.path.join(V, "job-log"))
time.sleep(1.5)
said = job.communicate("\n")[1].strip()
end(job.returncode == 0, f"the next command of the job ended with {job.returncode} {said}")
