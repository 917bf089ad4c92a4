"""The modules `hf3fs_fuse.io` and `hf3fs_py_usrbio`, used as programs for 3FS use them."""

import errno
import importlib.util
import os
import pathlib
import sys
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from multiprocessing.shared_memory import SharedMemory

import hf3fs_py_usrbio
import pytest
from hf3fs_fuse import io as h3io
from hf3fs_fuse.fuse import get_mount_point

CONTENT = os.urandom(5_000_000)
PAGE = 65536


@pytest.fixture
def path(mounted):
    (mounted / "content").write_bytes(CONTENT)
    return str(mounted / "content")


class PageStore:
    """Pages in one file, as the KV cache of SGLang has them: two rings, and memory that loses its name at once."""

    def __init__(self, path, pages, entries=8):
        self.entries = entries
        self.fd = os.open(path, os.O_RDWR | os.O_CREAT)
        os.ftruncate(self.fd, pages * PAGE)
        h3io.register_fd(self.fd)
        mount = h3io.extract_mount_point(path)
        self.shms = [SharedMemory(size=PAGE * entries, create=True) for _ in range(2)]
        self.rings = [h3io.make_ioring(mount, entries, for_read=read, timeout=1, numa=-1) for read in (True, False)]
        self.iovs = [h3io.make_iovec(shm, mount) for shm in self.shms]
        for shm in self.shms:
            shm.unlink()

    def transfer(self, read, pages):
        ring, iov = self.rings[not read], self.iovs[not read]
        for at, page in enumerate(pages):
            ring.prepare(iov[at * PAGE : (at + 1) * PAGE], read, self.fd, page * PAGE, userdata=(page, at))
        done = ring.submit().wait(min_results=len(pages), timeout=timedelta(seconds=60))
        assert sorted(part.userdata for part in done) == sorted((page, at) for at, page in enumerate(pages))
        assert all(part.base_off == part.userdata[1] * PAGE for part in done)
        return [part.result for part in done]

    def close(self):
        h3io.deregister_fd(self.fd)
        os.close(self.fd)
        del self.rings, self.iovs
        for shm in self.shms:
            shm.close()


def test_pages_come_back(mounted, client, directory):
    store = PageStore(str(mounted / "pages"), 100)
    written = {}
    for start in range(0, 96, 8):
        pages = [(start + at) * 37 % 100 for at in range(8)]
        for at, page in enumerate(pages):
            written[page] = os.urandom(PAGE)
            store.shms[1].buf[at * PAGE : (at + 1) * PAGE] = written[page]
        assert store.transfer(False, pages) == [PAGE] * 8
    for start in range(0, 100, 5):
        pages = range(start, start + 5)
        assert store.transfer(True, pages) == [PAGE] * 5
        for at, page in enumerate(pages):
            assert store.shms[0].buf[at * PAGE : (at + 1) * PAGE] == written.get(page, bytes(PAGE))
    store.close()
    assert client.stat(f"{directory}/pages").st_size == 100 * PAGE
    assert client.read_ranges([(f"{directory}/pages", 5 * PAGE, 6 * PAGE)]) == [written[5]]


def test_whole_files(path, mounted):
    assert h3io.read_file(path, block_size=1 << 20) == CONTENT
    assert h3io.read_file(path, off=4_999_000) == CONTENT[4_999_000:]
    blocks = []
    assert h3io.read_file(path, block_size=2_000_000, cb=lambda block, at: blocks.append((at, bytes(block)))) is None
    assert blocks == [(at, CONTENT[at : at + 2_000_000]) for at in (0, 2_000_000, 4_000_000)]
    h3io.write_file(str(mounted / "new"), CONTENT, block_size=1 << 20)
    assert (mounted / "new").read_bytes() == CONTENT
    with pytest.raises(FileNotFoundError):
        h3io.read_file(str(mounted / "missing"))


def test_one_thread_prepares_while_another_one_waits(path, mount):
    # The ring is small, so that each id is used again as early as possible.
    entries, ios, length = 4, 2000, 512
    fd = os.open(path, os.O_RDONLY)
    h3io.register_fd(fd)
    shm = SharedMemory(size=ios * length, create=True)
    iov, ior = h3io.make_iovec(shm, str(mount)), h3io.make_ioring(str(mount), entries)
    offsets = [number * 4099 % (len(CONTENT) - length) for number in range(ios)]

    def wait():
        found = []
        while len(found) < ios:
            done = ior.wait(min_results=min(entries, ios - len(found)), timeout=60)
            assert done, "no result in time"
            for part in done:
                number = part.userdata
                assert (part.base_off, part.result) == (number * length, length)
                assert bytes(part) == CONTENT[offsets[number] : offsets[number] + length]
                found.append(number)
        return found

    with ThreadPoolExecutor(1) as pool:
        found = pool.submit(wait)
        for number, offset in enumerate(offsets):
            part = iov[number * length : (number + 1) * length]
            while not found.done():
                try:
                    ior.prepare(part, True, fd, offset, userdata=number).submit()
                    break
                except BlockingIOError:
                    time.sleep(0)
        assert sorted(found.result()) == list(range(ios))
    h3io.deregister_fd(fd)
    os.close(fd)
    del iov, part
    shm.close()
    shm.unlink()


def test_an_io_keeps_its_file(path, mount):
    fd = os.open(path, os.O_RDONLY)
    h3io.register_fd(fd)
    shm = SharedMemory(size=4096, create=True)
    iov, ior = h3io.make_iovec(shm, str(mount)), h3io.make_ioring(str(mount), 1)
    ior.prepare(iov[:], True, fd, 0)
    h3io.deregister_fd(fd)
    os.close(fd)
    assert ior.submit().wait(min_results=1)[0].result == 4096
    assert shm.buf[:4096] == CONTENT[:4096]
    del iov
    shm.close()
    shm.unlink()


def test_wrong_use_has_the_errno_of_3fs(path, mount):
    fd, mount = os.open(path, os.O_RDONLY), str(mount)
    shm = SharedMemory(size=4096, create=True)
    iov, ior = h3io.make_iovec(shm, mount), h3io.make_ioring(mount, 1)
    writes = h3io.make_ioring(mount, 1, for_read=False)

    def fails(number, call, *arguments):
        with pytest.raises(OSError) as failed:
            call(*arguments)
        assert failed.value.errno == number

    fails(errno.EBADF, ior.prepare, iov[:], True, fd, 0)
    h3io.register_fd(fd)
    fails(errno.EINVAL, h3io.register_fd, fd)
    fails(errno.EINVAL, ior.prepare, iov[:], False, fd, 0)
    fails(errno.EACCES, writes.prepare, iov[:], False, fd, 0)
    ior.prepare(iov[:10], True, fd, len(CONTENT) - 4)
    fails(errno.EAGAIN, ior.prepare, iov[:10], True, fd, 0)
    done = ior.submit().wait(min_results=1)[0]
    assert (done.result, bytes(done)[:4], shm.buf[:4]) == (4, CONTENT[-4:], CONTENT[-4:])
    assert ior.wait(timeout=0.01) == []
    assert ior.wait(max_results=5) == []
    with open("/dev/null") as other:
        fails(errno.EBADF, h3io.register_fd, other.fileno())
    h3io.deregister_fd(fd)
    fails(errno.EBADF, ior.prepare, iov[:], True, fd, 0)
    os.close(fd)
    part = iov[1:3]
    del iov
    shm.close()
    # The memory does not exist any more.
    with pytest.raises(ValueError):
        memoryview(part)
    shm.unlink()


def test_parts_of_memory(mount):
    shm = SharedMemory(size=8192, create=True)
    iov = h3io.make_iovec(shm, str(mount), block_size=4096)
    part = iov[100:200][10:]
    assert (len(part), part.base_off, part.result, part.userdata) == (90, 110, 0, None)
    found = iov.iov.slice_by(shm.buf[50:60])
    assert (len(found), found.base_off) == (10, 50)
    iov[50:60] = b"0123456789"
    assert bytes(found) == b"0123456789"
    with pytest.raises(ValueError):
        iov[::2]
    with pytest.raises(IndexError):
        part.slice_by(shm.buf[:10])
    del iov, part, found
    shm.close()
    shm.unlink()


def test_memory_must_be_writable_contiguous_and_there(mount):
    memory = bytearray(4096)
    for unusable in (bytes(10), memoryview(bytearray(10))[::-1]):
        with pytest.raises(BufferError):
            hf3fs_py_usrbio.iovec(unusable, str(uuid.uuid4()), str(mount))
    iov = hf3fs_py_usrbio.iovec(memory, str(uuid.uuid4()), str(mount))
    with memoryview(iov) as view:
        assert len(view) == 4096
    del memory[4000:]
    with pytest.raises(BufferError):
        memoryview(iov)


def test_operations_on_files(path, mount, mounted):
    assert h3io.extract_mount_point(path) == str(mount)
    assert h3io.extract_mount_point(mounted / "new/file") == str(mount)
    assert h3io.extract_mount_point("/dev/null") is None
    h3io.hardlink(path, str(mounted / "second"))
    h3io.punch_hole(path, [0, 1 << 20], [4096, 2 << 20])
    expected = bytearray(CONTENT)
    expected[:4096], expected[1 << 20 : 2 << 20] = bytes(4096), bytes(1 << 20)
    assert (mounted / "second").read_bytes() == expected
    with open(path, "rb") as file:
        assert h3io.force_fsync(file.fileno()) == 0


def test_the_mount_point_of_a_path_is_a_real_path(path, mount, mounted, tmp_path):
    (tmp_path / "link").symlink_to(mount)
    for inside in path, mounted / "new/file", mount, tmp_path / "link" / mounted.name:
        assert get_mount_point(inside) == os.path.realpath(mount)
    with pytest.raises(ValueError, match="/dev/null is not on a mount"):
        get_mount_point("/dev/null")


def test_a_child_makes_its_own_ring(path, mount):
    fd = os.open(path, os.O_RDONLY)
    h3io.register_fd(fd)
    shm = SharedMemory(size=4096, create=True)
    iov, inherited = h3io.make_iovec(shm, str(mount)), h3io.make_ioring(str(mount), 1)
    process = os.fork()
    if process == 0:
        code = 1
        try:
            for use in (inherited.submit, inherited.wait):
                with pytest.raises(OSError) as refused:
                    use()
                assert refused.value.errno == errno.ENOTCONN
            ior = h3io.make_ioring(str(mount), 1)
            ior.prepare(iov[:], True, fd, 0)
            done = ior.submit().wait(min_results=1, timeout=30.0)
            # The memory stays registered for the parent.
            del iov
            code = 0 if done and shm.buf[:4096] == CONTENT[:4096] else 2
        finally:
            os._exit(code)
    assert os.waitpid(process, 0)[1] == 0
    assert shm.buf[:4096] == CONTENT[:4096]
    inherited.prepare(iov[:], True, fd, 0)
    assert inherited.submit().wait(min_results=1)[0].result == 4096
    h3io.deregister_fd(fd)
    os.close(fd)
    del iov
    shm.close()
    shm.unlink()


@pytest.mark.skipif(
    sys.version_info[:2] != (3, 11) or not importlib.util.find_spec("fastsafetensor_3fs_reader"),
    reason="fastsafetensor-3fs-reader needs Python 3.11",
)
def test_extensions_for_3fs_find_the_library_in_the_wheel(path, mount):
    import fastsafetensor_3fs_reader as reader

    libraries = pathlib.Path(hf3fs_py_usrbio.__file__).parent.with_name("hf3fs_py_usrbio.libs")
    assert reader.get_backend() == "cpp"
    assert pathlib.Path(reader.get_hf3fs_lib_path()).parent == libraries
