"""A client in processes that were forked."""

import errno
import multiprocessing
import os
import threading
import time

import pytest

CONTENT = os.urandom(3_000_000)


def child(work):
    """Forks, runs `work` in the child, and returns the process id. The exit code is 0 if `work` returns true."""
    process = os.fork()
    if process == 0:
        code = 1
        try:
            code = 0 if work() else 2
        finally:
            os._exit(code)
    return process


def wait(process, limit=60):
    """The exit code of a child, which must end in time."""
    end = time.monotonic() + limit
    while time.monotonic() < end:
        ended, status = os.waitpid(process, os.WNOHANG)
        if ended:
            return os.waitstatus_to_exitcode(status)
        time.sleep(0.005)
    os.kill(process, 9)
    os.waitpid(process, 0)
    return "the child hangs"


@pytest.fixture
def path(client, directory):
    with client.open(f"{directory}/content", "wb") as file:
        file.write(CONTENT)
    return f"{directory}/content"


def test_client_and_open_files_work_in_a_child(routed, path):
    with routed.open(path, "rb") as file, routed.open(f"{path}.new", "wb") as written:
        written.write(b"of the parent")

        def work():
            assert routed.read_ranges([(path, 5, 50), (file, 5, 50)]) == [CONTENT[5:50]] * 2
            assert file.read() == CONTENT
            with routed.open(f"{path}.child", "wb") as new:
                new.write(b"of the child")
            try:
                written.write(b"x")
                written.flush()
            except OSError as error:
                return error.errno == errno.EBADF

        assert wait(child(work)) == 0
        assert file.read() == CONTENT
    assert routed.read_ranges([(f"{path}{end}", None, None) for end in (".new", ".child")]) == [
        b"of the parent",
        b"of the child",
    ]


def test_forks_while_threads_read_and_write(client, path):
    ended, counts, errors = threading.Event(), [0] * 4, []

    def use(thread):
        buffer = bytearray(200_000)
        while not ended.is_set():
            client.read_ranges_into([(path, thread * 1000, buffer)])
            with client.open(f"{path}.{thread}", "wb") as file:
                file.write(buffer)
            if buffer != CONTENT[thread * 1000 :][:200_000]:
                errors.append(thread)
            counts[thread] += 1

    threads = [threading.Thread(target=use, args=[thread]) for thread in range(4)]
    for thread in threads:
        thread.start()
    try:
        for _ in range(10):
            work = lambda: client.read_ranges([(path, None, None)]) == [CONTENT]  # noqa: E731
            children = [child(work) for _ in range(5)]
            assert [wait(process) for process in children] == [0] * 5
    finally:
        ended.set()
        for thread in threads:
            thread.join()
    assert not errors and min(counts) > 0


def read(arguments):
    client, path, start = arguments
    return client.read_ranges([(path, start, start + 100)])[0]


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_workers_of_multiprocessing(routed, path, method):
    starts = range(0, 100_000, 1000)
    with multiprocessing.get_context(method).Pool(4) as pool:
        found = pool.map(read, [(routed, path, start) for start in starts])
    assert found == [CONTENT[start : start + 100] for start in starts]


def write(client, path):
    global file
    file = client.open(path, "wb")
    file.write(b"not closed")


def test_a_forked_process_writes_its_files_when_it_ends(routed, directory):
    path = f"{directory}/late"
    process = multiprocessing.get_context("fork").Process(target=write, args=(routed, path))
    process.start()
    process.join(60)
    assert process.exitcode == 0
    assert routed.read_ranges([(path, None, None)]) == [b"not closed"]
