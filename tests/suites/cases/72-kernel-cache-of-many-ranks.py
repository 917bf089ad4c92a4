"""All ranks compile the same kernels into one cache, as Triton does. They must be able to read what was just published (protocol DU8)."""

import multiprocessing
import os
import signal
import time

from case import V, W, end, put
from suite import FACTOR

RANKS = 8
together, queue, until = multiprocessing.Barrier(RANKS), multiprocessing.Queue(), time.monotonic() + 25 * FACTOR
stop = multiprocessing.Value("b", 0)
content = lambda kernel, name: f"{kernel} {name} ".encode() * 3000


def work(rank):
    signal.alarm(50 * FACTOR)
    errors, reads, names = [], 0, ["kernel.ttir", "kernel.cubin", "kernel.json"]
    for kernel in range(60):
        if rank == 0:
            stop.value = time.monotonic() > until
        together.wait()
        if stop.value:
            break
        entry = os.path.join([W, V][rank % 2], f"kernel-{kernel}")
        for name in names:
            step = "publish"
            try:
                own = os.path.join(entry, f"tmp.{rank}")
                os.makedirs(own, exist_ok=True)
                put(os.path.join(own, name), content(kernel, name))
                os.replace(os.path.join(own, name), os.path.join(entry, name))
                os.removedirs(own)
                for _ in range(3):
                    step, reads = "open", reads + 1
                    with open(os.path.join(entry, name), "rb", buffering=0) as file:
                        step = "read"
                        if file.read() != content(kernel, name):
                            errors.append("wrong bytes")
            except OSError as error:
                errors.append(f"{step}: {error.strerror}")
        together.wait()
    queue.put((reads, errors))


for rank in range(RANKS):
    multiprocessing.Process(target=work, args=(rank,), daemon=True).start()
results = [queue.get() for _ in range(RANKS)]
errors = sum((result[1] for result in results), [])
end(
    not errors,
    f"{sum(result[0] for result in results)} reads of published files, {len(errors)} errors { {error: errors.count(error) for error in errors} or '' }",
)
