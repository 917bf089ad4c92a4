"""Cache directories and quotas (protocol TR6, QU1 to QU3)."""

import errno
import json
import multiprocessing
import os
import subprocess
import time
from concurrent.futures import ProcessPoolExecutor

import penstock
import pytest
from penstock.kv import Store
from suite import until
from test_rings import PAGE, PageStore

MIB = 1 << 20
LIMIT = 64 * MIB
VALUE = MIB // 4
USED = [f"used-{number}" for number in range(8)]


def command(*words):
    return subprocess.run(["penstock", *words], capture_output=True, text=True, check=True).stdout


def cache_of(directory):
    caches = json.loads(command("fileset", "list", "--caches", "--json"))
    return next(cache for cache in caches if cache["limits"]["path"] == directory)


def content(key):
    return key.encode().ljust(VALUE, b".")


def fill(directory, number):
    """Stores a quarter of ten times the limit, and uses some values all the time. Returns the largest size that it has seen."""
    largest, buffers = 0, [bytearray(VALUE) for _ in USED]
    with penstock.Client() as client, Store(directory, max_bytes=LIMIT) as store:
        for start in range(0, 10 * LIMIT // 4 // VALUE, 8):
            keys = [f"{number}-{at}" for at in range(start, start + 8)]
            assert all(store.set(keys, [content(key) for key in keys]))
            assert all(store.get(USED, buffers))
            assert buffers == [content(key) for key in USED]
            # The directory has so few names that one transaction lists all of them.
            largest = max(largest, sum(entry.stat.st_size for entry in client.scandir(directory)))
    return largest


def test_tr6_four_processes_fill_a_cache_ten_times(directory):
    with Store(directory, max_bytes=LIMIT) as store:
        assert all(store.set([*USED, "unused"], [content(key) for key in [*USED, "unused"]]))
        with ProcessPoolExecutor(4, multiprocessing.get_context("spawn")) as processes:
            largest = max(processes.map(fill, [directory] * 4, range(4)))
        print(f"the cache had at most {largest / LIMIT:.1%} of its limit")
        assert 0.95 * LIMIT <= largest <= LIMIT
        assert store.exists([*USED, "unused"]) == [True] * len(USED) + [False]
    cache = until("the miss", lambda: (found := cache_of(directory))["misses"] == 1 and found)
    assert cache["hits"] > 0 and cache["removals"] >= 9 * LIMIT // VALUE


def test_tr6_old_values_disappear(client, directory):
    with Store(directory, max_age=1) as store:
        assert store.set(["old"], [b"value"]) == [True]
        until("an empty directory", lambda: not client.listdir(directory))


def test_tr6_existing_files_are_given_to_a_cache_only_on_request(client, directory, mounted):
    (mounted / "precious").write_bytes(b"data")
    with pytest.raises(OSError, match="include_existing") as refused:
        client.set_cache(directory, max_bytes=1)
    assert refused.value.errno == errno.ENOTEMPTY
    with pytest.raises(ValueError, match="max_age"):
        client.set_cache(directory, max_age=0)
    client.set_cache(directory, max_bytes=1, include_existing=True)
    until("an empty directory", lambda: not os.listdir(mounted))


def test_tr6_a_value_is_missing_while_its_storage_nodes_are_gone(local_namespace):
    nodes = ["storage-1", "storage-2", "storage-3"]
    with Store("/values", local_namespace) as store:
        assert store.set(["key"], [b"value"]) == [True]
        try:
            for node in nodes:
                command("dev", "kill", node)
            began = time.monotonic()
            assert store.get(["key"], [bytearray(5)]) == [False]
            # The managers need some seconds to notice. An ordinary read waits for a minute.
            assert time.monotonic() - began < 30
            assert store.exists(["key"]) == [False]
        finally:
            for node in nodes:
                command("dev", "start", node)
        value = bytearray(5)
        until("the value", lambda: store.get(["key"], [value]) == [True])
        assert value == b"value"


def test_qu3_the_wheel_and_rings_get_edquot(client, directory, mounted):
    command("fileset", "set", directory, "--max-bytes", "8MiB")
    with pytest.raises(OSError) as refused, client.open(f"{directory}/large", "wb") as file:
        for _ in range(9):
            file.write(bytes(MIB))
    assert refused.value.errno == errno.EDQUOT
    client.remove(f"{directory}/large")
    until("free space", lambda: os.statvfs(mounted).f_bfree == os.statvfs(mounted).f_blocks)

    with Store(directory) as store:
        keys = [str(number) for number in range(20)]
        assert sum(store.set(keys, [bytes(MIB)] * len(keys))) == 8
        assert sum(store.delete(keys)) == 8

    pages = PageStore(str(mounted / "pages"), 0)
    count = 8 * MIB // PAGE
    for page in range(count):
        assert pages.transfer(False, [page]) == [PAGE]
    assert pages.transfer(False, [count]) == [-errno.EDQUOT]
    pages.close()


def test_qu3_a_file_that_leaves_a_quota_does_not_lift_it_for_others(client, directory, mounted):
    client.mkdir(f"{directory}/quota")
    command("fileset", "set", f"{directory}/quota", "--max-bytes", "1MiB")
    client.set_cache(f"{directory}/cache", max_bytes=LIMIT)
    with open(mounted / "quota/leaves", "wb", 0) as leaves, open(mounted / "quota/stays", "wb", 0) as stays:
        os.rename(mounted / "quota/leaves", mounted / "cache/left")
        leaves.write(bytes(2 * MIB))
        with pytest.raises(OSError) as refused:
            for _ in range(3):
                stays.write(bytes(MIB // 2))
    assert refused.value.errno == errno.EDQUOT


def test_qu2_a_store_uses_the_last_files_of_a_quota(directory):
    command("fileset", "set", directory, "--max-files", "4")
    with Store(directory) as store:
        assert [store.set([key], [b"value"]) for key in "abcd"] == [[True], [True], [True], [False]]


def test_tr6_a_file_stays_while_one_of_its_descriptors_can_write(client, directory, mounted):
    client.set_cache(directory, max_bytes=MIB)
    with open(mounted / "written", "wb", 0) as file:
        file.write(b"data")
        os.close(os.dup(file.fileno()))
        # The second one needs the whole cache.
        for name in ("first", "second"):
            with client.open(f"{directory}/{name}", "wb") as large:
                large.write(bytes(MIB))
        until("the removal of the first file", lambda: not client.exists(f"{directory}/first"))
        assert client.exists(f"{directory}/written")
