"""One worker writes an HDF5 file and closes it. The next one opens it at once, and must get the lock."""

import fcntl
import os
import time

from case import V, W, end, put
from suite import FACTOR

block, refused, longest = os.urandom(100_000), {}, 0


def use(what, path, flags, lock):
    """As HDF5 does: a lock that does not wait, and that ends with the close."""
    global longest
    file, began = os.open(path, flags), time.monotonic()
    for attempt in range(100_000):
        try:
            fcntl.flock(file, lock | fcntl.LOCK_NB)
            break
        except BlockingIOError:
            refused[what] = refused.get(what, 0) + (attempt == 0)
            longest = max(longest, time.monotonic() - began)
    if flags & os.O_RDWR:
        os.write(file, block)
    elif os.read(file, len(block)) != block:
        end(False, f"{what}: wrong bytes")
    os.close(file)


put(os.path.join(W, "results.h5"), block)
opens, until = 0, time.monotonic() + 20 * FACTOR
while opens < 500 and time.monotonic() < until:
    for what, place in [("write", W), ("read", V), ("write", W), ("write", V), ("read", V), ("read", W)]:
        flags, lock = (os.O_RDWR, fcntl.LOCK_EX) if what == "write" else (os.O_RDONLY, fcntl.LOCK_SH)
        use(f"to {what}", os.path.join(place, "results.h5"), flags, lock)
        opens += 1
end(
    not refused,
    f"{sum(refused.values())} of {opens} opens found a file locked that was closed, for up to {longest * 1000:.0f} ms: {refused}"
    if refused
    else f"each of {opens} opens got its lock at once",
)
