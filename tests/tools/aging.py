"""Makes clusters full or old, and measures them. For the suite and the benchmark `growth`."""

import os
import re
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.request import urlopen

from suite import Cluster, penstock, put, run, seconds, until

ROLES = "storage-1", "meta-1", "mgmtd-1", "mount"


class Measured(Cluster):
    """A cluster that later commands use. `settings` has those of each role."""

    def __init__(self, *options, **settings):
        super().__init__(*options)
        os.environ["PENSTOCK_CLUSTER"] = self.file
        if settings:
            self.restart(**settings)

    def restart(self, **settings):
        self.dev("down")
        for role, values in settings.items():
            self.configure(role, **values)
        return seconds(self.dev, "up", "--timeout", 300)

    def configure(self, role, **values):
        for file in self.dir.glob(f"{role}-*/config.toml"):
            for name, value in values.items():
                table, _, key = name.rpartition(".")
                text, line = re.sub(f"(?m)^{key} =.*\n", "", file.read_text()), f"{key} = {value}\n"
                head = f"[{table}]\n" if table else ""
                file.write_text(text.replace(head, head + line, 1) if head in text else text + head + line)

    def metric(self, kind, *words):
        """The sum of the lines with these words, over all services of a kind."""
        pages = [urlopen(f"http://{it['admin_address']}/metrics").read().decode() for it in self.services().values() if it["kind"] == kind and it["pid"]]
        return sum(float(line.split()[-1]) for line in "".join(pages).splitlines() if line[:1] != "#" and all(word in line for word in words))

    def processes(self, name):
        pid = self.services()[name]["pid"]
        return [Path("/proc", it) for it in run("ps", "-o", "pid=", "-p", pid, "--ppid", pid).split()]

    def memory(self, name):
        return sum(int(re.search(r"RssAnon:\s*(\d+)", (it / "status").read_text())[1]) << 10 for it in self.processes(name))

    def cpu_seconds(self, name):
        return sum(int(ticks) for it in self.processes(name) for ticks in (it / "stat").read_text().rsplit(") ")[-1].split()[11:13]) / os.sysconf("SC_CLK_TCK")

    def records(self):
        return self.metric("storage", "penstock_storage_records{")

    def until_forgotten(self, most):
        """Returns the number of records when it is that small, and has stopped falling."""
        seen = [None]
        until(f"at most {most} records", lambda: seen.append(self.records()) or seen[-2] == seen[-1] <= most, 180, 3)
        return seen[-1]


def put_many(directory, count, size):
    directory.mkdir(parents=True, exist_ok=True)
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(lambda it: (directory / str(it)).write_bytes(b"v" * size), range(count)))
    run("sync", "-f", directory)


def age(rounds, values):
    """Each round writes and removes half of what the disks hold, and restarts one node. Yields its figures."""
    # Caches and logs have to be full after a round, and the allocator must return what is free.
    os.environ.update(MIMALLOC_PURGE_DELAY="0", MIMALLOC_PAGE_FULL_RETAIN="0", MIMALLOC_GENERIC_COLLECT="1000")
    storage = dict(forget_seconds=1, capacity_bytes=128 << 20, memory_bytes=4 << 20, buffer_bytes=0)
    meta = {"cleanup_delay_s": 1, "garbage_scan_ms": 500, "leases_max": 256, "chunk_size": 65536, "embedded.log_bytes": 1 << 20, "embedded.cache_bytes": 1 << 20}
    with Measured(storage=storage, meta=meta, mgmtd={"raft.snapshot_entries": 4, "events_kept": 8}) as cluster:
        top, data = cluster.mount, os.urandom(8 << 20)
        penstock("admin", "chain", "create", "--code", "2+1", "--table", 2, "--count", 2)
        put_many(top / "stays", 1000, 1000)
        for name, options in {"coded": ["--table", 2, "--after", "1s"], "cache": ["--cache", "4MiB"], "run": ["--trash", "1s"]}.items():
            (top / name).mkdir()
            penstock("fileset", "set", top / name, *options)
        for number in range(1, rounds + 1):
            put(top / "coded/weights", data)
            for rank in range(4):
                put(top / f"run/{rank}", data)
            penstock("snapshot", "create", top / "run", "step")
            put(top / "run/0", data[::-1])
            # A store grows and shrinks with each merge, so its size is a mean.
            sizes, memory = [], []
            for part in range(20):
                put_many(top / f"cache/{number}/{part}", values // 20, (16 << 20) // values)
                sizes.append(run("sh", "-c", f"cd {cluster.dir}; du -sB1 --exclude=*.jnl storage-1 meta-1 mgmtd-1 2>/dev/null; true").split()[::2])
                memory.append([cluster.memory(name) / 1e6 for name in ROLES])
            cluster.dev("kill", "storage-3")
            assert (top / "run/.snapshots/step/0").read_bytes() == data == (top / "coded/weights").read_bytes()
            for file in (top / "run").iterdir():
                file.unlink()
            start = seconds(cluster.dev, "start", "storage-3")
            penstock("snapshot", "remove", top / "run", "step")
            (top / "coded/weights").unlink()
            shutil.rmtree(top / f"cache/{number}", ignore_errors=True)
            figures = {"records": cluster.until_forgotten(3150), "seconds to start a node": start}
            for name, samples in zip(ROLES, zip(*sizes)):
                figures[f"MB on the disk of {name}"] = sum(map(int, samples)) / len(samples) / 1e6
            # fjall begins a new journal at 64 MB, and has no setting for that.
            for name in "storage-1", "meta-1":
                figures[f"MB of journals of {name}"] = sum(it.stat().st_blocks for it in (cluster.dir / name).rglob("*.jnl")) * 512 / 1e6
            figures |= {f"MB of memory of {name}, mean under load": sum(it) / len(it) for name, it in zip(ROLES, zip(*memory))}
            yield figures | {f"MB of memory of {name}, at rest": cluster.memory(name) / 1e6 for name in ROLES}
        penstock("admin", "check", "--data")
