"""The class `BatchClient`, used as LMCache uses the native connectors of its L2 adapter."""

import ctypes
import importlib
import os
import select
import signal
import subprocess
import sys

import penstock
import pytest
from suite import until

# For what holds only for a connection to the cluster.
with_key = pytest.mark.parametrize("route", ["key"], indirect=True)


class Adapter:
    """Submits batches, and waits for their results with the descriptor."""

    def __init__(self, directory, **options):
        module = importlib.import_module("penstock.kv")
        self.client = module.BatchClient(directory=directory, **options)
        self.results = {}

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self.client.close()

    def wait(self, batch):
        while batch not in self.results:
            assert select.select([self.client.event_fd()], [], [], 60)[0], "no result in time"
            for number, ok, error, found in self.client.drain_completions():
                self.results[number] = (ok, error, found)
        return self.results.pop(batch)

    def set(self, values):
        views = [memoryview(value) for value in values.values()]
        return self.wait(self.client.submit_batch_set(list(values), views))

    def get(self, lengths):
        buffers = [bytearray(length) for length in lengths.values()]
        batch = self.client.submit_batch_get(list(lengths), [memoryview(buffer) for buffer in buffers])
        return self.wait(batch), buffers

    def exists(self, *keys):
        return self.wait(self.client.submit_batch_exists(list(keys)))

    def delete(self, *keys):
        return self.wait(self.client.submit_batch_delete(list(keys)))


@pytest.fixture
def adapter(route, directory):
    with Adapter(f"{directory}/new/kv", cluster=route) as adapter:
        yield adapter


def test_values_come_back(adapter, cluster, directory):
    keys = ["model/7b@0000000f@0@beef", "a", "a%2Fb", "a/b", ".a", "..", ".", "\N{SNOWMAN}", "x" * 250]
    values = {key: os.urandom(1 + 1_300_000 * at) for at, key in enumerate(keys)}
    assert adapter.set(values) == (True, "", [True] * len(keys))
    lengths = {key: len(value) for key, value in values.items()}
    # Another process would do the same.
    with Adapter(f"{directory}/new/kv", cluster=cluster) as other:
        for user in (adapter, other):
            assert user.exists(*keys, "b") == (True, "", [True] * len(keys) + [False])
            result, buffers = user.get(lengths)
            assert result == (True, "", [True] * len(keys))
            assert buffers == list(values.values())
    assert adapter.delete("a", "b") == (True, "", [True, False])
    assert adapter.exists("a", "a/b") == (True, "", [False, True])


def test_each_key_has_its_own_result(adapter, client, directory):
    adapter.set({"five": b"12345", "empty": b""})
    (ok, error, found), buffers = adapter.get({"five": 5, "missing": 5, "empty": 0})
    assert (ok, found, buffers[0]) == (False, [True, False, True], b"12345") and error
    for length in (4, 6):
        (ok, error, found), _ = adapter.get({"five": length})
        assert (ok, found) == (False, [False]) and "5 bytes" in error
    client.mkdir(f"{directory}/new/kv/directory")
    ok, error, found = adapter.set({"directory": b"1", "good": b"2"})
    assert (ok, found) == (False, [False, True]) and error


def test_many_batches_at_the_same_time(adapter, client, directory):
    value = os.urandom(100_000)
    submit = adapter.client.submit_batch_set
    batches = [submit([f"{batch}/{key}" for key in range(20)], [value] * 20) for batch in range(20)]
    for batch in batches:
        assert adapter.wait(batch)[0]
    # Only values are left, and no temporary files.
    assert len(client.listdir(f"{directory}/new/kv")) == 400
    (ok, _, _), buffers = adapter.get({f"{batch}/{batch}": len(value) for batch in range(20)})
    assert ok and buffers == [value] * 20


def test_a_value_is_replaced_unless_that_is_switched_off(adapter, route, directory):
    adapter.set({"key": b"old"})
    with Adapter(f"{directory}/new/kv", cluster=route, overwrite=False) as other:
        assert other.set({"key": b"other", "new": b"1"}) == (True, "", [True, True])
    assert adapter.get({"key": 3})[1] == [b"old"]
    adapter.set({"key": b"newer"})
    assert adapter.get({"key": 5})[1] == [b"newer"]


def test_closing_waits_for_batches(route, directory):
    adapter = Adapter(directory, cluster=route)
    value = os.urandom(30_000_000)
    adapter.client.submit_batch_set(["large"], [value])
    adapter.client.close()
    adapter.client.close()
    for call in (adapter.client.drain_completions, lambda: adapter.client.submit_batch_exists(["large"])):
        with pytest.raises(ValueError, match="closed"):
            call()
    with Adapter(directory, cluster=route) as adapter:
        assert adapter.get({"large": len(value)})[1] == [value]


def test_a_program_that_does_not_close_its_store_loses_nothing(route, directory):
    program = """
import sys, penstock.kv
store = penstock.kv.BatchClient(sys.argv[2], sys.argv[1])
store.submit_batch_set(["large"], [b"x" * 30_000_000])
"""
    subprocess.run([sys.executable, "-c", program, route, directory], check=True, timeout=60)
    with Adapter(directory, cluster=route) as adapter:
        assert adapter.get({"large": 30_000_000}) == ((True, "", [True]), [b"x" * 30_000_000])


def test_wrong_arguments(adapter):
    buffer = bytearray(10)
    for keys, buffers, error in [
        (["a"], [], ValueError),
        (["a", "b"], [buffer, memoryview(buffer)[5:]], ValueError),
        (["a"], [b"read-only"], BufferError),
        (["a"], [5], TypeError),
    ]:
        with pytest.raises(error):
            adapter.client.submit_batch_get(keys, buffers)


def test_memory_of_ctypes_is_accepted(adapter, routed, directory):
    """TR9: engines wrap a pointer in an array of ctypes."""

    class Pair(ctypes.Structure):
        _fields_ = [("first", ctypes.c_uint32), ("second", ctypes.c_uint32)]

    for kind in (ctypes.c_char * 8, ctypes.c_float * 2, ctypes.c_uint16 * 2 * 2, ctypes.c_uint64, Pair):
        value = os.urandom(8)
        source, targets = kind.from_buffer_copy(value), [kind() for _ in range(3)]
        assert adapter.wait(adapter.client.submit_batch_set(["key"], [source]))[0]
        assert adapter.wait(adapter.client.submit_batch_get(["key"], targets[:1]))[0]
        with routed.open(f"{directory}/file", "w+b", buffering=0) as file:
            assert file.write(source) == 8
            file.seek(0)
            assert file.readinto(targets[1]) == 8
            assert routed.read_ranges_into([(file, 0, targets[2])]) == [8]
        assert [bytes(target) for target in targets] == [value] * 3


@with_key
def test_storing_a_value_is_one_request(adapter, requests):
    """TR7"""
    before = requests()
    for batch in range(2):
        assert adapter.set({str(key): bytes([batch]) * 4096 for key in range(48)})[0]
    sent = requests() - before
    assert sent["publish"] == 96 and 4 <= sent["create_unnamed"] <= 5
    assert not any(sent[method] for method in ("create", "rename", "link"))
    assert adapter.get({"47": 4096})[1] == [b"\1" * 4096]


def test_a_killed_program_leaves_no_names(route, client, directory):
    """TR7"""
    program = """
import os, select, sys, penstock.kv
store = penstock.kv.BatchClient(sys.argv[2], sys.argv[1])
for key in range(200):
    store.submit_batch_set([str(key)], [b"x" * 100_000])
select.select([store.event_fd()], [], [])
os.kill(os.getpid(), 9)
"""
    assert subprocess.run([sys.executable, "-c", program, route, directory], timeout=60).returncode == -9
    entries = client.scandir(directory)
    assert entries and all(entry.name.isdigit() and entry.stat.st_size == 100_000 for entry in entries)


@with_key
def test_a_value_can_be_read_while_it_is_replaced(adapter, cluster, directory, metrics):
    """TR7: the reader stops in the middle of the old value, until its chunks are gone."""
    program = """
import os, select, signal, sys, penstock.kv
store, buffer = penstock.kv.BatchClient(sys.argv[2], sys.argv[1]), bytearray(128 << 20)
store.submit_batch_get(["key"], [buffer])
while not any(buffer[:: 1 << 20]):
    pass
os.kill(os.getpid(), signal.SIGSTOP)
select.select([store.event_fd()], [], [])
[(_, ok, error, _)] = store.drain_completions()
assert ok and buffer.count(buffer[0]) == len(buffer), error
"""
    removed = "penstock_meta_garbage_chunks_total"
    assert adapter.set({"key": b"1" * (128 << 20)})[0]
    with subprocess.Popen([sys.executable, "-c", program, cluster, f"{directory}/new/kv"]) as reader:
        os.waitid(os.P_PID, reader.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        try:
            before = metrics()[removed]
            assert adapter.set({"key": b"2" * (128 << 20)})[0]
            until("the removal of the chunks", lambda: metrics()[removed] >= before + 128)
        finally:
            reader.send_signal(signal.SIGCONT)
    assert reader.returncode == 0


@with_key
def test_a_store_reports_that_its_directory_was_removed(adapter, client, directory):
    assert adapter.set({"first": b"1"})[0]
    client.remove_tree(f"{directory}/new")
    ok, error, _ = adapter.set({"second": b"2"})
    assert not ok and "does not exist any more" in error


def test_a_client_with_a_grant_stores_values_and_removes_trees(client, directory, mounted, requests, tmp_path):
    """TR4, TR7, AU8"""

    def grant(name, *options):
        file = tmp_path / f"{name}.toml"
        create = ["penstock", "admin", "access", "create", f"{name}-{directory[1:9]}", file]
        subprocess.run([*create, "--user", "1000:1000", "--tree", directory, *options], check=True)
        return file

    subprocess.run(["penstock", "admin", "tree", "create", directory], check=True)
    mounted.chmod(0o777)
    writer, reader = grant("writer"), grant("reader", "--read-only")
    before = requests()
    with Adapter("/kv", cluster=writer) as adapter:
        for value in (b"old", b"new"):
            assert adapter.set({"key": value}) == (True, "", [True])
    sent = requests() - before
    assert (sent["publish"], sent["get_capability"]) == (2, 0)
    assert client.stat(f"{directory}/kv/key").st_uid == 1000
    assert (mounted / "kv/key").read_bytes() == b"new"
    with penstock.Client(reader) as limited, pytest.raises(OSError, match="read-only"):
        limited.remove_tree("/kv")
    with penstock.Client(writer) as limited:
        for outside in ("/", "/..", "/kv/..", f"/..{directory}"):
            with pytest.raises(OSError):
                limited.remove_tree(outside)
        assert limited.listdir("/kv") == ["key"]
        limited.remove_tree("/kv")
    assert client.listdir(directory) == []
