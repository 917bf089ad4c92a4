"""One machine appends to a log, and another one cuts it to nothing, as `copytruncate` of logrotate does. The log must not begin with zeros
afterwards (protocol L8). Short records stay inside a chunk, and long ones begin a new chunk all the time."""

import os
import random
import threading
import time

from case import FACTOR, MIB, V, W, end, get, put

ROUNDS = 150 // FACTOR


def rotate(name, record):
    put(os.path.join(W, name), record)
    log = os.open(os.path.join(W, name), os.O_WRONLY | os.O_APPEND)
    has_written, is_cut = threading.Event(), threading.Event()

    def cut():
        has_written.wait()
        # This moves the truncate to another step of the append.
        time.sleep(random.random() / 200)
        os.truncate(os.path.join(V, name), 0)
        is_cut.set()

    threading.Thread(target=cut, daemon=True).start()
    while not is_cut.is_set():
        os.write(log, record)
        os.fsync(log)
        has_written.set()
    os.write(log, b"last")
    os.close(log)
    found = [get(os.path.join(top, name)) for top in (W, V)]
    os.unlink(os.path.join(W, name))
    return found[0] == found[1] and found[0].endswith(b"last") and b"\0" not in found[0]


wrong = [sum(not rotate(f"{size}.{n}", b"x" * size) for n in range(ROUNDS)) for size in (1000, MIB)]
end(wrong == [0, 0], f"of {ROUNDS} logs each, {wrong[0]} with short records and {wrong[1]} with long ones were wrong")
