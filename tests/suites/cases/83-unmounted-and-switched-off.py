"""A job writes its results, runs sync and unmounts. Then its machine ends, and the files must be complete."""

import os
import signal
import threading
import time

from case import MIB, another_machine, end, get, own_cluster, put, server_of, undo
from suite import FACTOR, PROGRAM, run

# On the chains, the create would wait until the storage node continues.
(data, cluster), block = own_cluster("--kv", "embedded"), os.urandom(4 * MIB)
process, U = another_machine(cluster=cluster)
server, storage = server_of(process), lambda name: run(PROGRAM, "dev", "kill", "storage-1", "--signal", name, "--data", data)
put(os.path.join(U, "first"), block)
run("sync", os.path.join(U, "first"))
undo.append(lambda: storage("CONT"))
storage("STOP")  # a storage node is busy for 3 s
busy = threading.Timer(3 * FACTOR, storage, ["CONT"])
busy.start()
put(os.path.join(U, "result"), block)
run("sync", "-f", U)
began = time.monotonic()
run(PROGRAM, "umount", U)
took = time.monotonic() - began
if process.poll() is None:  # the machine is switched off
    process.kill()
    try:
        os.kill(server, signal.SIGKILL)
    except ProcessLookupError:
        pass
busy.join()
found = get(os.path.join(data, "mnt", "result"))
end(
    found == block,
    f"close, `sync -f` and `penstock umount` ({took:.2f} s) succeeded; the file "
    + ("is whole" if found == block else f"has {len(found)} of {len(block)} bytes"),
)
