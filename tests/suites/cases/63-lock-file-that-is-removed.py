"""Jobs on two machines lock a file and remove it when they are done. Only one has the lock at a time (gluster/glusterfs#3153, #982)."""

import fcntl
import multiprocessing
import os
import signal
import time

from case import V, W, end, scratch
from suite import FACTOR

WORKERS, ROUNDS = 6, 25
judge = scratch()


def work(n, queue):
    signal.alarm(50 * FACTOR)
    path, twice, errors, done, until = os.path.join([W, V][n % 2], "job.lock"), 0, [], 0, time.monotonic() + 35 * FACTOR

    def attempt(step, *arguments):
        try:
            return step(*arguments)
        except OSError as error:
            errors.append(f"{step.__name__}: {error.strerror}")

    def flock(file):
        fcntl.flock(file, fcntl.LOCK_EX)
        return True

    while done < ROUNDS and time.monotonic() < until:
        if (file := attempt(os.open, path, os.O_RDWR | os.O_CREAT, 0o600)) is None:
            continue
        has_lock = attempt(flock, file)
        try:
            has_lock = has_lock and os.stat(path).st_ino == os.fstat(file).st_ino  # else it was removed while we waited
        except FileNotFoundError:
            has_lock = False
        except OSError as error:
            errors.append(f"stat: {error.strerror}")
        if has_lock:
            inside = os.open(os.path.join(judge, "inside"), os.O_RDWR | os.O_CREAT)
            try:
                fcntl.flock(inside, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                twice += 1
            time.sleep(0.003)
            os.close(inside)
            attempt(os.unlink, path)
            done += 1
        os.close(file)
    queue.put((done, twice, errors))


queue = multiprocessing.Queue()
for n in range(WORKERS):
    multiprocessing.Process(target=work, args=(n, queue), daemon=True).start()
results = [queue.get() for _ in range(WORKERS)]
done, twice, errors = (sum((result[n] for result in results), start) for n, start in enumerate([0, 0, []]))
end(
    done and not twice and not errors,
    f"{done} times a job had the lock, {twice} times another one had it too; {len(errors)} errors {sorted(set(errors))}",
)
