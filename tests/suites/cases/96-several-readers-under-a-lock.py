"""Another machine extends a file under a lock. Several programs then take the lock, and find the old end or get SIGBUS (protocol L5)."""

import fcntl
import multiprocessing
import os

from case import FACTOR, V, W, end, put, undo

ROUNDS, READERS, PAGE = 400 // FACTOR**2, 4, 4096
processes = multiprocessing.get_context("fork")
step, wrong = processes.Barrier(READERS + 1), processes.RawArray("q", READERS)


def read(number):
    file, copy = os.open(os.path.join(V, "file"), os.O_RDONLY), os.memfd_create("copy")
    for index in range(ROUNDS):
        step.wait()
        fcntl.flock(file, fcntl.LOCK_SH)
        length = os.fstat(file).st_size
        wrong[number] += length != (index + 1) * PAGE or os.sendfile(copy, file, index * PAGE, PAGE) != PAGE
        fcntl.flock(file, fcntl.LOCK_UN)
        step.wait()


put(os.path.join(W, "file"), b"")
for number in range(READERS):
    (reader := processes.Process(target=read, args=(number,))).start()
    undo.append(reader.kill)
for _ in range(ROUNDS):
    with open(os.path.join(W, "file"), "r+b") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.seek(0, os.SEEK_END)
        file.write(b"x" * PAGE)
    step.wait()
    step.wait()
end(sum(wrong) == 0, f"{sum(wrong)} of {ROUNDS * READERS} reads ended early")
