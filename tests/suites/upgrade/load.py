"""Programs that write files through one mount, and require them to be whole on another one as soon as they are closed."""

import errno
import fcntl
import itertools
import multiprocessing
import os
import threading
import time

from files import MIB, content, expect_content, failing_with, opened, write
from suite import FACTOR, until

PAUSE_MAX = 15 * FACTOR
MODE, TIME_NS = 0o664, 1_500_000_000_123_456_789


def synced(path, data):
    with open(path, "wb", buffering=0) as file:
        file.write(data)
        os.fsync(file.fileno())


def closed(path, data):
    path.write_bytes(data)


def like_cp(path, data):
    with opened(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL) as file:
        os.write(file, data)
        os.setxattr(file, "user.origin", b"cp")
        os.chmod(file, MODE)
        os.utime(file, ns=(TIME_NS, TIME_NS))


def like_rsync(path, data):
    (temporary := path.with_name(f".{path.name}")).write_bytes(data)
    os.utime(temporary, ns=(TIME_NS, TIME_NS))
    temporary.chmod(MODE)
    temporary.rename(path)


def like_an_editor(path, data):
    path.write_bytes(b"the previous version")
    (temporary := path.with_name(f".{path.name}")).write_bytes(data)
    temporary.rename(path)


def rewritten(path, data):
    path.write_bytes(data[::-1] + b"longer")
    path.write_bytes(data)


def appended(path, data):
    for part in data[:100], data[100:]:
        with open(path, "ab") as file:
            file.write(part)


STYLES = [synced, closed, like_cp, like_rsync, like_an_editor, rewritten, appended]


def data_of(number):
    return content(number, MIB + number if number % 23 == 22 else 1 + number * 997 % 20_000)


def write_file(directory, number):
    STYLES[number % len(STYLES)](directory / str(number), data_of(number))


def expect_file(directory, number):
    path, style = directory / str(number), STYLES[number % len(STYLES)]
    status = path.stat()
    assert status.st_size == len(data_of(number)), f"{path} ({style.__name__}) has {status.st_size} bytes instead of {len(data_of(number))}"
    expect_content(path, data_of(number))
    if style in (like_cp, like_rsync):
        assert (status.st_mode & 0o7777, status.st_mtime_ns) == (MODE, TIME_NS), f"{path} ({style.__name__}): {status}"
    if style is like_cp:
        assert os.getxattr(path, "user.origin") == b"cp", path


class Worker(multiprocessing.get_context("fork").Process):
    """It is a process, because each child of the suite would close the files of a thread, and so wait for the server that it is to start."""

    def __init__(self, writer, reader, name):
        super().__init__(name=name, daemon=True)
        self.here, self.there = writer / "load" / name, reader / "load" / name
        self.rounds, self.pause, self.stopping = multiprocessing.Value("i"), multiprocessing.Value("d"), multiprocessing.Event()

    def timed(self, function, *arguments):
        began = time.monotonic()
        function(*arguments)
        self.pause.value = max(self.pause.value, time.monotonic() - began)

    def publish(self, number):
        """The reader waits for the name alone, as the next job of a pipeline does."""
        path = f"published/{number}"
        writer = threading.Thread(target=like_rsync, args=[self.here / path, data_of(number)])
        writer.start()
        until(f"the name {self.there / path}", (self.there / path).exists, limit=120)
        expect_content(self.there / path, data_of(number))
        writer.join()

    def run(self):
        (self.here / "published").mkdir(parents=True)
        write(self.here / "removed", MIB)
        with open(self.here / "log", "ab", buffering=0) as log, opened(self.here / "removed", os.O_RDWR | os.O_DIRECT) as removed:
            fcntl.flock(log, fcntl.LOCK_EX)
            (self.there / "removed").unlink()
            for index in itertools.takewhile(lambda _: not self.stopping.is_set(), itertools.count()):
                numbers = range(index * len(STYLES), (index + 1) * len(STYLES))
                # The file that was closed last is read first, and each style is the last one in turn.
                numbers = [*numbers[index % len(STYLES) :], *numbers[: index % len(STYLES)]]
                for number in numbers:
                    self.timed(write_file, self.here, number)
                for number in reversed(numbers):
                    self.timed(expect_file, self.there, number)
                self.timed(self.publish, index)
                self.timed(log.write, b"%d\n" % index)
                assert os.pread(removed, 4096, 0) == content("removed", MIB)[:4096]
                self.rounds.value = index + 1
                # This bounds the number of files, and leaves processors to the servers that start.
                self.stopping.wait(0.3)
            with open(self.there / "log", "ab") as other, failing_with(errno.EAGAIN):
                fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)


class Load:
    def __init__(self, mount):
        (mount / "load").mkdir()
        self.workers = []

    def add(self, *pairs):
        """Starts a worker for each pair of a writing and a reading mount."""
        for writer, reader in pairs:
            self.workers.append(Worker(writer, reader, f"{len(self.workers)}-{writer.name}-to-{reader.name}"))
            self.workers[-1].start()
        self.expect_progress("the start")

    def expect_progress(self, after):
        """Waits until each worker has begun and ended a round."""
        for worker, rounds in [(it, it.rounds.value) for it in self.workers if not it.stopping.is_set()]:
            until(f"worker {worker.name} after {after}", lambda: worker.rounds.value > rounds + 1 or not worker.is_alive(), pause=0.05)
            assert worker.is_alive(), f"worker {worker.name} has failed after {after}"
            assert worker.pause.value < PAUSE_MAX, f"worker {worker.name} has waited for {worker.pause.value:.1f} s after {after}"

    def stop(self, workers):
        for worker in workers:
            worker.stopping.set()
        for worker in workers:
            worker.join(60 * FACTOR)
            assert worker.exitcode == 0, f"worker {worker.name} has failed at its end"

    def verify(self, mount):
        """Stops the workers, and reads all their files again."""
        self.stop(self.workers)
        for worker in self.workers:
            directory, rounds = mount / "load" / worker.name, worker.rounds.value
            expect_content(directory / "log", b"".join(b"%d\n" % index for index in range(rounds)))
            assert len(os.listdir(directory)) == rounds * len(STYLES) + 2, directory
            for number in range(rounds * len(STYLES)):
                expect_file(directory, number)
        count, pause = sum(it.rounds.value for it in self.workers) * len(STYLES), max(it.pause.value for it in self.workers)
        print(f"all {count} files of the load are right; the longest pause was {pause:.1f} s")
