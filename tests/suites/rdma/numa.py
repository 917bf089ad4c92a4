"""I/O threads stay on the NUMA node of the network card (protocol BA10). `run numa` starts it."""

import re
from pathlib import Path

from suite import Cluster, isolate, put, run


def processors_of_threads():
    """For the threads of the cluster by the start of their names, the sets of processors on which they may run."""
    found = {}
    for status in Path("/proc").glob("[0-9]*/task/*/status"):
        try:
            text = status.read_text()
        except OSError:
            continue
        if name := re.match(r"Name:\t(io-|tokio)", text):
            found.setdefault(name[1], set()).add(re.search(r"Cpus_allowed_list:\t(.*)", text)[1])
    return found


isolate()
(card,) = (it.parent for it in Path("/sys/class/net").glob("*/device"))
for state, expected in ("down", "0-1"), ("up", "1"):
    run("ip", "link", "set", card.name, state)
    with Cluster("--storage", "1", "--transport", "tcp") as cluster:
        put(cluster.mount / "file", b"content")
        assert run("dd", f"if={cluster.mount}/file", "iflag=direct", "bs=4k", "status=none") == "content"
        found = processors_of_threads()
        print(f"rdma: the card of node 1 is {state}; I/O threads run on {found['io-']}, and workers on {found['tokio']}")
        assert found == {"io-": {expected}, "tokio": {"0-1"}}
