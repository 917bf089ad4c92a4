"""Locks of flock and of fcntl do not affect each other. Otherwise `flock jobs.db job` waits for itself (cberner/fuser#155)."""

import fcntl
import os
import sqlite3
import subprocess
import sys

from case import W, end

path, saw = os.path.join(W, "jobs.db"), []
database = sqlite3.connect(path)
database.execute("create table jobs (number)")
database.commit()
database.close()
JOB = """import sqlite3, sys
database = sqlite3.connect(sys.argv[1], timeout=3)
database.execute('insert into jobs values (1)'); database.commit()"""
done = subprocess.run(["flock", path, sys.executable, "-c", JOB, path], capture_output=True, text=True)  # as crontabs have it
if done.returncode:
    saw.append(f"`flock jobs.db job`, which writes to jobs.db: {done.stderr.strip().splitlines()[-1]}")
mailbox = os.open(os.path.join(W, "mailbox"), os.O_RDWR | os.O_CREAT)
fcntl.lockf(mailbox, fcntl.LOCK_EX)  # mail programs take both, one after the other
try:
    fcntl.flock(mailbox, fcntl.LOCK_EX | fcntl.LOCK_NB)
except OSError as error:
    saw.append(f"flock of a file for which the same process has an fcntl lock: {error.strerror}")
end(not saw, "; ".join(saw) or "both kinds of locks at the same time")
