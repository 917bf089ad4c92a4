"""Programs that wait long for a processor read a file that another machine rewrites. They get zeros that were never written (protocol L5)."""

import multiprocessing
import os
import time

from case import FACTOR, V, W, end, put, undo

SECONDS, READERS = 15 * FACTOR, 6
processes = multiprocessing.get_context("fork")
reads, wrong = processes.RawArray("q", READERS), processes.RawArray("q", READERS)
until = time.monotonic() + SECONDS


def use_processor():
    while time.monotonic() < until:
        pass


def read(number):
    os.nice([5, 19][number % 2])
    file, copy = os.open(os.path.join(V, "file"), os.O_RDONLY), os.memfd_create("copy")
    while time.monotonic() < until:
        data = os.pread(file, 1 << 18, 0)
        os.lseek(copy, 0, os.SEEK_SET)
        sent = os.pread(copy, os.sendfile(copy, file, 0, 1 << 18), 0)
        reads[number] += 1
        wrong[number] += 0 in data + sent
        # This waits for nothing. It makes the reader ask for a processor again, which is where it stalls.
        time.sleep(0.0005)


def rewrite():
    put(os.path.join(W, "file"), b"x" * 200_000)


rewrite()
started = [processes.Process(target=use_processor) for _ in os.sched_getaffinity(0)]
started += [processes.Process(target=read, args=(number,)) for number in range(READERS)]
for process in started:
    process.start()
    undo.append(process.kill)
while time.monotonic() < until:
    rewrite()
for process in started:
    process.join()
failed = sum(process.exitcode != 0 for process in started)
end(sum(reads) > 0 and sum(wrong) + failed == 0, f"{sum(wrong)} of {sum(reads)} reads got zeros, and {failed} programs failed")
