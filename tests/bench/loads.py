"""Everyday programs and the life of a training job, for the page of results.

A load yields its steps, each as a name, the number of its files or operations, and a function that does the work.
"""

import mmap
import os
import random
import shutil
import sys
from functools import partial
from multiprocessing import Pool
from pathlib import Path

from everyday import drop_caches, transactions
from suite import run

BLOCK = random.randbytes(1 << 20)
RANKS, SAMPLE_BYTES, TENSOR_MIB = 4, 110_000, 4


def in_processes(count, work, items):
    with Pool(count) as pool:
        pool.map(work, items)


def read_all(directory):
    return len(run("find", directory, "-type", "f", "-exec", "cksum", "{}", "+").splitlines())


def create(count, directory):
    directory.mkdir()
    for number in range(count):
        os.close(os.open(f"{directory}/{number}", os.O_CREAT | os.O_EXCL | os.O_WRONLY))


def everyday(top, files):
    """Needs `make_sources("source", files)`."""
    for name in "unpacked", "delete", "wal":
        (top / name).mkdir()
    # The sources come from memory.
    read_all("source")
    yield "tar x, small files", files, partial(run, "tar", "--extract", "--file", "source/tree.tar", "--directory", top / "unpacked")
    yield "cp -a, small files", files, partial(run, "cp", "-a", "source/tree", top / "copy")
    yield "git clone, small files", files, partial(run, "git", "clone", "--quiet", "--no-local", "source/repository", top / "clone")
    yield "SQLite transactions", files // 5, partial(transactions, top / "delete", files // 5)
    yield "SQLite transactions with WAL", files // 5, partial(transactions, top / "wal", files // 5, "wal")
    yield "create, one at a time", files, partial(create, files, top / "empty")
    yield "unlink, one at a time", files, lambda: [os.unlink(f"{top}/empty/{it}") for it in range(files)]
    yield "create, 16 processes", 4 * files, partial(in_processes, 16, partial(create, files // 4), [top / str(it) for it in range(16)])
    drop_caches()
    yield "read small files, nothing cached", files, partial(read_all, top / "unpacked")
    yield "rm -r, small files", files, partial(run, "rm", "-r", top / "unpacked")


def write_sample(path):
    path.write_bytes(BLOCK[:SAMPLE_BYTES])


def read_sample(path):
    assert path.read_bytes() == BLOCK[:SAMPLE_BYTES]


def save(mib, path):
    with open(path, "wb") as file:
        file.writelines([BLOCK] * mib)
        file.flush()
        os.fsync(file)


def load(mib, path):
    """As safetensors does: tensors from a mapping, and not in the order of the file."""
    with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY) as memory:
        for first in random.Random(path.name).sample(range(0, mib, TENSOR_MIB), mib // TENSOR_MIB):
            assert all(memory[it << 20 : (it + 1) << 20] == BLOCK for it in range(first, first + TENSOR_MIB))


def job(top, sample_count, shard_mib, remove=shutil.rmtree):
    """The environment is that of this benchmark, with NumPy and Matplotlib."""
    samples = [top / f"data/{it % 40}/{it}.jpg" for it in range(sample_count)]
    shards = [top / f"shard-{it}" for it in range(RANKS)]
    for directory in {it.parent for it in samples}:
        directory.mkdir(parents=True)
    files = read_all(environment := Path(sys.prefix).resolve())
    yield "cp -a, a Python environment", files, partial(run, "cp", "-a", environment, top / "environment")
    yield "write samples of 110 KB, 4 workers", sample_count, partial(in_processes, RANKS, write_sample, samples)
    random.Random(1).shuffle(samples)
    drop_caches()
    yield "first epoch over these samples", sample_count, partial(in_processes, RANKS, read_sample, samples)
    yield "save a checkpoint, 4 ranks (MiB)", RANKS * shard_mib, partial(in_processes, RANKS, partial(save, shard_mib), shards)
    drop_caches()
    yield "load it through mmap (MiB)", RANKS * shard_mib, partial(in_processes, RANKS, partial(load, shard_mib), shards)
    for depth, shard, reads in (1, shards[0], 64 * shard_mib), (32, shards[1], 256 * shard_mib):
        options = f"--name=reads --rw=randread --bs=4k --direct=1 --ioengine=libaio --iodepth={depth} --io_size={4 * reads}k"
        yield f"random reads of 4 KiB, depth {depth}", reads, partial(run, "fio", f"--filename={shard}", *options.split())
    yield "remove the job's files", files + sample_count + RANKS, partial(remove, top)
