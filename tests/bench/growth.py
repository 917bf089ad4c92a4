"""Measures what a cluster costs when it is full or old. Needs root and an idle machine.

usage: scripts/bench growth full [CHUNKS]       one node with 15 million chunks without data
       scripts/bench growth namespace [FILES]   5 million files, with a store of 100 times its cache
       scripts/bench growth age [ROUNDS]        40 rounds of checkpoints and a KV cache, after 40 to warm up
       scripts/bench growth removal [NAMES]     direct writes after a removal, and `remove-tree`

PENSTOCK_BIN names the program.
"""

import json
import os
import random
import subprocess
import sys
import time

from aging import Measured, age, put_many
from suite import PROGRAM, TARGET, isolate, penstock, run, script, seconds, until


def fio(file, *options):
    return json.loads(run("fio", "--name=growth", f"--filename={file}", "--direct=1", "--ioengine=libaio", "--output-format=json", *options))["jobs"][0]


def full(chunks=15_000_000):
    for count in 1000, chunks:
        with Measured("--trusted-network", "--storage", "1", "--chains", "1", "--kv", "embedded", meta=dict(chunk_size=65536, cleanup_delay_s=1)) as cluster:
            run("truncate", "--size", count << 16, file := cluster.mount / "file")
            inode = file.stat().st_ino
            until("the test file of `dev up` to be collected", lambda: cluster.metric("meta", "garbage_chunks") and not cluster.metric("meta", "garbage_entries"), 30, 1)
            cluster.dev("down")
            run(TARGET / "release/examples/hollow_chunks", cluster.dir / "storage-1/data/disk-0", inode, count)
            start = cluster.restart()
            memory, cpu = cluster.memory("storage-1"), cluster.cpu_seconds("storage-1")
            print(f"{count} chunks: {memory / 1e6:.0f} MB ({memory / count:.0f} B each), start in {start:.1f} s ({1e6 * cpu / count:.1f} us of CPU each)")
            figures = lambda: (1e6 * cluster.cpu_seconds("storage-1"), cluster.metric("storage", "file_opens"), cluster.metric("storage", "checksum_loads"))
            for size in "64k", "4k":
                read = lambda: fio(file, "--rw=randread", f"--bs={size}", "--iodepth=32", "--norandommap", "--randrepeat=0", "--time_based", "--runtime=5")["read"]
                _, before, job = read(), figures(), read()
                cpu, opens, loads = ((now - then) / job["total_ios"] for now, then in zip(figures(), before))
                print(f"  reads of {size}: {job['iops']:.0f} a second, each with {cpu:.0f} us of the node's CPU, {opens:.3f} opens, {loads:.2f} loads of checksums")


def namespace(files=5_000_000):
    with Measured("--trusted-network", "--meta", "2") as cluster:
        top, parts = cluster.mount, files // 10_000
        cluster.dev("kill", "meta-2")
        put_many(top / "0", 10_000, 0)
        for number in range(1, parts):
            penstock("clone", top / "0", top / str(number))
        cluster.dev("down")
        size = int(run("du", "-sB1", cluster.dir / "meta-1/data/kv").split()[0])
        cluster.restart(meta={"embedded.cache_bytes": size // 100})
        run("sh", "-c", f"sync; find {cluster.dir}/meta-* -type f -exec dd if={{}} iflag=nocache count=0 status=none ';'")
        stats = lambda: [(top / f"{random.randrange(parts)}/{random.randrange(10_000)}").stat() for _ in range(5000)]
        stat = seconds(stats)
        create = seconds(lambda: [(top / f"{random.randrange(parts)}/new{it}").touch() for it in range(5000)])
        print(f"{files} files in {size / 1e6:.0f} MB: one thread makes {5000 / stat:.0f} random stats or {5000 / create:.0f} creates a second, and then {5000 / seconds(stats):.0f} stats")
        for name in "meta-1", "meta-2":
            memory = cluster.memory(name)
            cluster.dev("kill", name)
            print(f"  {name} had {memory / 1e6:.0f} MB; after its kill, a mkdir takes {seconds((top / name).mkdir):.1f} s")
            cluster.dev("start", name)
        began, (_, code, usage) = time.monotonic(), os.wait4(subprocess.Popen([PROGRAM, "admin", "check"], stdout=subprocess.DEVNULL).pid, 0)
        assert code == 0
        print(f"  check takes {time.monotonic() - began:.0f} s and {usage.ru_maxrss / 1e3:.0f} MB ({1024 * usage.ru_maxrss / files:.0f} B a file)")


def aged(rounds=40, warm_up=40):
    """Logs and retention times have to be full before the rounds count. Two have no setting and need a long warm-up:
    results of changes stay for 30 minutes, and a node's journal takes nearly 40 rounds to reach the size at which it begins again.
    """
    figures = []
    for one in age(warm_up + rounds, 4000):
        figures.append(one)
        print(f"round {len(figures) - warm_up}:", *(f"{it:.2f}" for it in one.values()), flush=True)
    print(f"| | second round of the warm-up | round 2 | round {rounds // 2} | ratio | peak of the warm-up | later peak | ratio |\n{'| --- ' * 8}|")
    for name in figures[0]:
        values = [it[name] for it in figures]
        pairs = (values[warm_up + 1], values[warm_up + rounds // 2 - 1]), (max(values[:warm_up]), max(values[warm_up:]))
        print(f"| {name} | {values[1]:.2f} |", *(f"{first:.2f} | {last:.2f} | {last / first:.2f} |" for first, last in pairs))


def removal(names=160_000):
    with Measured("--trusted-network") as cluster:
        for when in "before", "after", "after":
            times = fio(cluster.mount / "file", "--rw=write", "--bs=1m", "--size=1g", "--iodepth=16")["write"]["clat_ns"]["percentile"]
            median, slow = times["50.000000"] / 1e6, times["99.000000"] / 1e6
            print(f"writes of 1 MiB {when} a removal: median {median:.0f} ms, 99th percentile {slow:.0f} ms ({slow / median:.1f} times)")
            (cluster.mount / "file").unlink()
        for count in 10_000, names:
            put_many(cluster.mount / "many", count, 0)
            before, done = cluster.cpu_seconds("meta-1"), cluster.metric("meta", "garbage_done")
            penstock("admin", "file", "remove-tree", "/many")
            until("the collector", lambda: cluster.metric("meta", "garbage_done") > done and not cluster.metric("meta", "garbage_entries"), 3600, 1)
            print(f"remove-tree of {count} names: {1e6 * (cluster.cpu_seconds('meta-1') - before) / count:.0f} us of CPU each")


ALL = {"full": full, "namespace": namespace, "age": aged, "removal": removal}
if len(sys.argv) < 2 or sys.argv[1] not in ALL:
    sys.exit(__doc__)
script("packages", "fio:fio")
if sys.argv[1] == "full" and "SUITE_IS_ISOLATED" not in os.environ:
    script("build", "example:hollow_chunks")
isolate()
ALL[sys.argv[1]](*map(int, sys.argv[2:]))
