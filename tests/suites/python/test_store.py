"""TR8: `penstock.kv.Store` waits for its own results."""

import errno
import gc
import logging
import mmap
import os
import pathlib
import re
import signal
import subprocess
import sys
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest
from penstock.kv import Store
from servers import paused
from suite import until
from test_fork import child, wait
from test_kv import Adapter, with_key


@pytest.fixture
def store(route, directory):
    with Store(directory, route) as store:
        yield store


@pytest.fixture
def local_store(local_namespace):
    """A store whose lookups work while all storage nodes are paused."""
    with Store("/values", local_namespace) as store:
        yield store


def read(store, key, length):
    buffer = bytearray(length)
    return buffer if store.get([key], [buffer]) == [True] else None


@with_key
def test_tr8_one_request_finds_256_keys(store, requests):
    keys = [str(number) for number in range(600)]
    assert all(store.set(keys[::7], [b"value"] * len(keys[::7])))
    before = requests()
    assert store.exists(keys) == [number % 7 == 0 for number in range(600)]
    sent = requests() - before
    assert (sent["lookup_all"], sent["lookup"]) == (3, 0)


def test_tr8_each_key_has_a_result(store):
    large = os.urandom(3_000_000)
    assert store.set(["large", "empty"], [large, b""]) == [True, True]
    assert store.exists(["large", "missing", "empty"]) == [True, False, True]
    buffers = [bytearray(len(large)), bytearray(5), bytearray()]
    assert store.get(["large", "missing", "empty"], buffers) == [True, False, True]
    assert buffers[0] == large
    assert store.delete(["missing", "large"]) == [False, True]
    assert store.exists(["large"]) == [False]
    assert (store.get([], []), store.exists([]), store.prefix([])) == ([], [], 0)


def test_tr8_any_string_is_a_key(store, client, cluster, directory):
    keys = ["", *(unit * count for unit in "x/%\0.\N{SNOWMAN}" for count in (85, 86, 253, 254, 255, 256, 5000))]
    # UTF-8 has no code for a surrogate, which `os.fsdecode` and `json.loads` can return.
    keys += ["x" * 5000 + "y", "\ud800", "\udc80"]
    assert all(store.set(keys, [repr(key).encode() for key in keys]))
    # The name of the file of a long key is a key of its own.
    keys += [name for name in client.listdir(directory) if name.startswith("#")]
    values = [repr(key).encode() for key in keys]
    assert all(store.set(keys, values))
    assert len(client.listdir(directory)) == len(keys)
    assert [read(store, key, len(value)) for key, value in zip(keys, values)] == values
    with Adapter(directory, cluster=cluster) as adapter:
        assert adapter.get(dict(zip(keys, map(len, values))))[1] == values


def test_tr8_prefix_stops_at_the_first_gap(store):
    keys = [str(number) for number in range(400)]
    store.set(keys, [b""] * len(keys))
    assert store.prefix(keys) == 400
    for gap in (0, 1, 15, 16, 17, 79, 80, 399):
        assert store.prefix([*keys[:gap], "gap", *keys[gap:]]) == gap
    # Asking for the last one would raise an error.
    assert store.prefix(["0", "gap", *keys, None]) == 1


def test_tr8_threads_get_their_own_results(store):
    def use(thread):
        for turn in range(15):
            keys = [f"{thread}/{turn}/{at}" for at in range(thread + 1)]
            values = [os.urandom(5000) for _ in keys]
            assert store.set(keys, values) == [True] * len(keys)
            buffers = [bytearray(5000) for _ in range(len(keys) + 1)]
            assert store.get([*keys, "missing"], buffers) == [True] * len(keys) + [False]
            assert buffers[:-1] == values

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(use, range(8)))


def test_tr8_the_log_has_the_reason_for_a_miss(store, directory, caplog):
    caplog.set_level(logging.DEBUG, "penstock.kv")
    store.set(["five"], [b"12345"])
    assert [read(store, "missing", 5), read(store, "five", 4), read(store, "five", 6)] == [None] * 3
    # A missing value is no reason for a warning, and warnings are rare.
    assert [record.levelname for record in caplog.records] == ["DEBUG", "WARNING", "DEBUG"]
    assert directory in caplog.messages[1] and "the value has 5 bytes, and the buffer 4" in caplog.messages[1]


def test_tr8_wrong_arguments_raise_errors(store):
    buffer = bytearray(10)
    for keys, buffers, error in [
        (["a"], [], ValueError),
        (["a", "b"], [buffer, memoryview(buffer)[5:]], ValueError),
        (["a"], [b"read-only"], BufferError),
        ([b"a"], [buffer], TypeError),
        ("a", [buffer], TypeError),
    ]:
        with pytest.raises(error):
            store.get(keys, buffers)
    assert store.set(["a"], [buffer]) == [True]


def test_tr8_buffers_are_free_when_the_result_is_there(store):
    for _ in range(50):
        memory = mmap.mmap(-1, 4096)
        batch = store.start_set(["a"], [memoryview(memory)])
        assert batch.wait() == [True]
        # This fails while a view of it exists.
        memory.close()


def test_tr8_lookups_do_not_wait_behind_writes(local_store):
    store = local_store
    with paused("storage"):
        # More than can be under way at the same time.
        batch = store.start_set([str(number) for number in range(300)], [b"x"] * 300)
        for _ in range(20):
            assert store.exists(["other"]) == [False]
        assert not batch.has_ended()
    assert all(batch.wait())


class Memory(bytearray):
    """Unlike `bytearray`, it can have weak references."""


@pytest.fixture
def interrupt():
    """A function for other threads. It raises `KeyboardInterrupt` in the main thread, and returns when that is done."""
    handled = threading.Semaphore(0)

    def handle(number, frame):
        handled.release()
        raise KeyboardInterrupt

    def interrupt():
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
        assert handled.acquire(timeout=60)

    previous = signal.signal(signal.SIGUSR1, handle)
    yield interrupt
    signal.signal(signal.SIGUSR1, previous)


def test_tr8_an_interrupt_is_raised_when_the_buffers_are_free(local_store, interrupt):
    store = local_store
    store.set(["a"], [b"12345"])
    buffer, has_returned = bytearray(5), threading.Event()

    def disturb(is_paused):
        with paused("storage"):
            is_paused.set()
            until("a batch under way", lambda: store._dispatcher._under_way)
            interrupt()
            assert store.exists(["a"]) == [True] and not has_returned.is_set()

    with ThreadPoolExecutor() as threads:
        disturbed = threads.submit(disturb, is_paused := threading.Event())
        assert is_paused.wait(60)
        with pytest.raises(KeyboardInterrupt):
            store.get(["a"], [buffer])
        has_returned.set()
        assert buffer == b"12345"
        buffer.clear()
        disturbed.result()


@with_key
def test_tr8_buffers_outlive_a_second_interrupt(store, interrupt):
    store.set(["a"], [b"12345"])
    buffer = Memory(5)
    reference = weakref.ref(buffer)

    def disturb():
        until("a batch under way", lambda: store._dispatcher._under_way)
        interrupt()
        interrupt()

    with paused("storage"), ThreadPoolExecutor() as threads:
        threads.submit(disturb)
        with pytest.raises(KeyboardInterrupt):
            store.get(["a"], [buffer])
        del buffer
        gc.collect()
        assert reference() is not None
    assert read(store, "a", 5) == b"12345"
    store.close()
    gc.collect()
    assert reference() is None


def test_tr8_closing_ends_all_operations(route, directory):
    store = Store(directory, route)
    stored = []

    def use(thread):
        with pytest.raises(ValueError, match="closed"):
            while True:
                key = f"{thread}/{len(stored)}"
                assert store.set([key], [b"x"]) == [True]
                stored.append(key)

    with ThreadPoolExecutor(4) as threads:
        users = [threads.submit(use, thread) for thread in range(4)]
        until("stored values", lambda: len(stored) > 20)
        batch = store.start_set(["large"], [bytes(20_000_000)])
        store.close()
        assert batch.has_ended() and batch.wait() == [True]
        for user in users:
            user.result()
    store.close()
    with Store(directory, route) as store:
        assert all(store.exists(["large", *stored]))


def test_tr8_a_store_that_is_dropped_ends_its_batches_and_its_thread(route, directory):
    before = set(threading.enumerate())
    assert Store(directory, route).start_set(["a"], [bytes(1_000_000)]).wait() == [True]
    until("the end of the threads", lambda: set(threading.enumerate()) <= before)


def test_tr8_a_program_that_does_not_close_its_store_loses_nothing(store, route, directory):
    program = """
import sys, penstock.kv
kept = penstock.kv.Store(sys.argv[2], sys.argv[1])
kept.start_set(["kept"], [b"x" * 20_000_000])
penstock.kv.Store(sys.argv[2], sys.argv[1]).start_set(["dropped"], [b"y" * 20_000_000])
"""
    ended = subprocess.run([sys.executable, "-c", program, route, directory], capture_output=True, timeout=60)
    assert (ended.returncode, ended.stderr) == (0, b"")
    assert [read(store, key, 20_000_000) for key in ("kept", "dropped")] == [b"x" * 20_000_000, b"y" * 20_000_000]


def test_tr8_the_child_of_a_fork_needs_its_own_store(local_store, local_namespace):
    store = local_store
    store.set(["a"], [b"12345"])

    def work():
        for call in (batch.wait, lambda: store.exists(["a"])):
            with pytest.raises(OSError) as raised:
                call()
            assert raised.value.errno == errno.EBADF
        store.close()
        with Store("/values", local_namespace) as own:
            return own.exists(["a"]) == [True]

    with paused("storage"):
        batch = store.start_get(["a"], [buffer := bytearray(5)])
        assert wait(child(work)) == 0
    assert batch.wait() == [True] and buffer == b"12345"


def test_tr8_the_example_runs_as_it_is_printed():
    page = (pathlib.Path(__file__).parents[3] / "docs/use/serving.md").read_text()
    (example,) = re.findall(r"^```python\n(.*?)^```", page, re.DOTALL | re.MULTILINE)
    exec(example, {})
