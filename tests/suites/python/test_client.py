"""The class `Client`, compared with the mount of the same cluster."""

import contextlib
import errno
import io
import os
import pathlib
import pickle
import random
import resource
import signal
import stat
import subprocess
import sys
import threading
import time

import numpy
import penstock
import penstock.kv
import pytest


def test_a_file_is_the_same_through_client_and_mount(routed, directory, mounted):
    content = random.Random(1).randbytes(20_000_001)
    with routed.open(f"{directory}/a", "wb") as file:
        for start in range(0, len(content), 777_777):
            file.write(content[start : start + 777_777])
    assert (mounted / "a").read_bytes() == content
    (mounted / "b").write_bytes(content[::-1])
    with routed.open(f"{directory}/b", "rb") as file:
        assert file.read(5) == content[:-6:-1]
        assert file.seek(-5, os.SEEK_END) == len(content) - 5
        assert file.read() == content[4::-1]
        file.seek(0)
        assert file.read() == content[::-1]


def test_attributes_are_those_of_the_mount(routed, directory, mounted):
    with routed.open(f"{directory}/file", "w") as file:
        file.write("text\n")
    os.symlink("file", mounted / "link")
    os.mkfifo(mounted / "fifo")
    fields = [name for name in dir(os.stat_result) if name.startswith("st_") and name != "st_dev"]
    for entry in routed.scandir(directory):
        expected = os.lstat(mounted / entry.name)
        for found in (entry.stat, routed.stat(f"{directory}/{entry.name}", follow_symlinks=False)):
            for field in fields:
                assert getattr(found, field) == getattr(expected, field), (entry.name, field)
    assert routed.stat(f"{directory}/link").st_size == 5
    assert stat.S_ISDIR(routed.stat("/").st_mode)


def test_modes_are_those_of_python(routed, directory):
    path = f"{directory}/modes"
    with pytest.raises(FileNotFoundError) as missing:
        routed.open(path)
    assert missing.value.filename == path and missing.value.errno == errno.ENOENT
    with routed.open(path, "x") as file:
        file.write("one\ntwo\n")
    with pytest.raises(FileExistsError):
        routed.open(path, "x")
    with routed.open(path, "a") as file:
        assert file.tell() == 8
        file.write("three\n")
    with routed.open(path) as file:
        assert list(file) == ["one\n", "two\n", "three\n"]
        with pytest.raises(io.UnsupportedOperation):
            file.write("x")
    with routed.open(path, "r+b") as file:
        file.seek(4)
        file.write(b"TWO")
        file.seek(0)
        assert file.read(8) == b"one\nTWO\n"
        assert file.truncate(7) == 7
    with routed.open(path, "rb", buffering=0) as file:
        assert file.read() == b"one\nTWO"
    with routed.open(path, "wb") as file, pytest.raises(io.UnsupportedOperation):
        file.read()
    assert routed.stat(path).st_size == 0
    for mode in ("", "rw", "rbt", "b", "rr", "q"):
        with pytest.raises(ValueError):
            routed.open(path, mode)


def test_names_are_made_and_removed(routed, directory):
    routed.makedirs(f"{directory}/a/b/c")
    routed.makedirs(f"{directory}/a/b/c", exist_ok=True)
    with pytest.raises(FileExistsError):
        routed.makedirs(f"{directory}/a/b/c")
    routed.open(f"{directory}/a/\N{SNOWMAN}", "w").close()
    assert sorted(routed.listdir(f"{directory}/a")) == ["b", "\N{SNOWMAN}"]
    routed.rename(f"{directory}/a/\N{SNOWMAN}", f"{directory}/snow")
    assert routed.exists(f"{directory}/snow") and not routed.exists(f"{directory}/snow/man")
    with pytest.raises(OSError) as full:
        routed.rmdir(f"{directory}/a/b")
    assert full.value.errno == errno.ENOTEMPTY
    with pytest.raises(IsADirectoryError):
        routed.remove(f"{directory}/a/b/c")
    with pytest.raises(NotADirectoryError):
        routed.rmdir(f"{directory}/snow")
    routed.rmdir(f"{directory}/a/b/c")
    routed.remove(f"{directory}/snow")
    assert routed.listdir(f"{directory}/a/b") == []


def test_the_umask_can_change(routed, directory):
    previous = os.umask(0o077)
    try:
        routed.open(f"{directory}/file", "wb").close()
        routed.mkdir(f"{directory}/directory")
    finally:
        os.umask(previous)
    modes = [stat.S_IMODE(routed.stat(f"{directory}/{name}").st_mode) for name in ("file", "directory")]
    assert modes == [0o600, 0o700]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change its user")
def test_the_user_can_change(routed, directory):
    routed.mkdir(f"{directory}/private", 0o700)
    routed.mkdir(f"{directory}/private/below")
    assert routed.listdir(f"{directory}/private/below") == []
    os.seteuid(1000)
    try:
        with pytest.raises(PermissionError):
            routed.mkdir(f"{directory}/private/refused")
        with pytest.raises(PermissionError):
            routed.listdir(f"{directory}/private/below")
    finally:
        os.seteuid(0)
    routed.mkdir(f"{directory}/private/allowed")


def test_symlinks_are_followed_inside_of_the_file_system(routed, directory, mounted):
    (mounted / "deep/er").mkdir(parents=True)
    (mounted / "deep/file").write_bytes(b"found")
    os.symlink("../deep/./er/../file", mounted / "deep/one")
    os.symlink("deep/one", mounted / "two")
    os.symlink("loop", mounted / "loop")
    os.symlink(mounted / "two", mounted / "absolute")
    os.symlink("new", mounted / "dangling")
    with routed.open(f"{directory}/deep/../two", "rb") as file:
        assert file.read() == b"found"
    with routed.open(f"{directory}/dangling", "wb") as file:
        file.write(b"made")
    assert (mounted / "new").read_bytes() == b"made"
    for name, number in [("loop", errno.ELOOP), ("absolute", errno.ENOTSUP)]:
        with pytest.raises(OSError) as failed:
            routed.stat(f"{directory}/{name}")
        assert failed.value.errno == number


def test_ranges_are_slices(routed, directory):
    numbers = random.Random(2)
    contents = {f"{directory}/{name}": numbers.randbytes(name * 1_500_000) for name in range(5)}
    for path, content in contents.items():
        with routed.open(path, "wb") as file:
            file.write(content)
    places = [None, 0, 1, -1, 1_499_999, 3_000_000, -1_500_000, 10**9, -(10**9)]
    wanted = [(path, numbers.choice(places), numbers.choice(places)) for path in contents for _ in range(40)]
    read = routed.read_ranges(wanted)
    for (path, start, end), found in zip(wanted, read, strict=True):
        assert found == contents[path][start:end], (path, start, end)
    with routed.open(f"{directory}/4", "rb") as file:
        assert routed.read_ranges([(file, 5, 7), (file, -2, None)]) == [
            contents[file.name][5:7],
            contents[file.name][-2:],
        ]
    with pytest.raises(FileNotFoundError):
        routed.read_ranges([(f"{directory}/4", 0, 1), (f"{directory}/missing", 0, 1)])


def test_ranges_are_read_into_arrays(routed, directory):
    content = numpy.arange(1_000_000, dtype=numpy.float32)
    path = f"{directory}/numbers"
    with routed.open(path, "wb") as file:
        file.write(content)
    arrays = numpy.zeros((100, 50), dtype=numpy.float32)
    ranges = [(path, 40_000 * index, array) for index, array in enumerate(arrays)]
    assert routed.read_ranges_into(ranges) == [200] * 100
    assert (arrays == content.reshape(100, -1)[:, :50]).all()
    end = bytearray(100)
    assert routed.read_ranges_into([(path, 4_000_000 - 8, end)]) == [8]
    assert end[:8] == content[-2:].tobytes()
    with pytest.raises(ValueError, match="overlap"):
        routed.read_ranges_into([(path, 0, arrays[0]), (path, 0, arrays.reshape(-1)[49:60])])
    for unusable in (bytes(5), arrays[:, 0]):
        with pytest.raises(BufferError):
            routed.read_ranges_into([(path, 0, unusable)])


def test_zc4_a_large_read_into_an_array_has_no_flipped_bit(client, directory):
    mib, mark = 1 << 20, os.urandom(16)
    content, path = (mark + os.urandom(mib - 16)) * 16, f"{directory}/damaged"
    with client.open(path, "wb") as file:
        file.write(content)
    flipped = 0
    for group in pathlib.Path(os.environ["PENSTOCK_DATA"], "storage-1").rglob("groups/1m/*.dat"):
        with open(group, "r+b", buffering=0) as disk:
            for start in range(0, group.stat().st_size, mib):
                if os.pread(disk.fileno(), 16, start) == mark:
                    flipped += os.pwrite(disk.fileno(), bytes([content[100] ^ 4]), start + 100)
            os.fsync(disk.fileno())
    assert flipped == 16
    for _ in range(4):
        into = bytearray(len(content))
        assert client.read_ranges_into([(path, 0, into)]) == [len(content)] and into == content


def test_an_open_file_grows_with_what_others_append(routed, directory, mounted):
    with open(mounted / "log", "wb", buffering=0) as log, routed.open(f"{directory}/log", "rb") as file:
        for line in (b"one\n", b"two\n"):
            log.write(line)
            os.fsync(log.fileno())
            assert file.readline() == line
        assert file.read() == b""


def test_threads_run_and_signals_arrive_while_a_client_waits():
    # No manager listens there, so the client waits.
    client = penstock.Client(managers=["127.0.0.1:1"])
    counts = []
    thread = threading.Thread(target=lambda: [counts.append(time.sleep(0.01)) for _ in range(20)])

    def interrupt(_signal, _frame):
        raise InterruptedError("enough")

    previous = signal.signal(signal.SIGALRM, interrupt)
    try:
        thread.start()
        signal.setitimer(signal.ITIMER_REAL, 1)
        with pytest.raises(InterruptedError, match="enough"):
            client.listdir()
    finally:
        signal.signal(signal.SIGALRM, previous)
    assert len(counts) == 20


def test_a_client_can_be_selected_pickled_and_closed(cluster, directory, monkeypatch, tmp_path):
    monkeypatch.setenv("PENSTOCK_CLUSTER", cluster)
    for client in (penstock.Client(), pickle.loads(pickle.dumps(penstock.Client(cluster)))):
        assert client.exists(directory)
        file = client.open(f"{directory}/open", "wb", buffering=0)
        client.close()
        client.close()
        with pytest.raises(ValueError, match="closed"):
            client.exists(directory)
        with pytest.raises(OSError):
            file.write(b"x")
    with pytest.raises(TypeError, match="key of its own"):
        penstock.Client(key="00" * 32)
    monkeypatch.delenv("PENSTOCK_CLUSTER")
    # With this variable, no mount of the machine is used instead.
    monkeypatch.setenv("PENSTOCK_DATA", str(tmp_path))
    with pytest.raises(ValueError, match="no cluster"):
        penstock.Client()


def test_a_program_that_does_not_close_its_files_loses_nothing(client, route, directory):
    program = """
import sys, penstock
client = penstock.Client(sys.argv[1])
text, data = client.open(sys.argv[2] + "/text", "w"), client.open(sys.argv[2] + "/data", "wb")
text.write("kept"), data.write(b"kept too")
"""
    subprocess.run([sys.executable, "-c", program, route, directory], check=True, timeout=60)
    assert client.read_ranges([(f"{directory}/{name}", None, None) for name in ("text", "data")]) == [
        b"kept",
        b"kept too",
    ]


def test_a_key_for_one_user_and_one_tree(directory, mounted, tmp_path):
    """Protocol AU11."""
    key = tmp_path / "job.toml"
    admin = [os.environ.get("PENSTOCK_BIN", "penstock"), "admin"]
    subprocess.run([*admin, "tree", "create", f"{directory}/team", "--owner", "1000:1000"], check=True)
    grant = ["--user", "1000:1000", "--tree", f"{directory}/team"]
    subprocess.run([*admin, "access", "create", directory[1:], key, *grant], check=True)
    (mounted / "outside").write_bytes(b"outside")
    (mounted / "team/secret").write_bytes(b"secret")
    (mounted / "team/secret").chmod(0o600)
    with penstock.Client(key) as job:
        with job.open("/result", "wb") as file:
            file.write(b"result")
        assert sorted(job.listdir("/..")) == ["result", "secret"]
        assert not job.exists("/../outside")
        with pytest.raises(PermissionError):
            job.open("/secret", "rb")
    result = mounted / "team/result"
    assert (result.read_bytes(), result.stat().st_uid) == (b"result", 1000)


def fill(client, path, count):
    """Creates a directory with this many empty files."""
    with contextlib.closing(penstock.kv.BatchClient(path)) as store:
        store.submit_batch_set([str(number) for number in range(count)], [b""] * count)
    assert len(client.listdir(path)) == count


def test_a_tree_is_removed_with_one_request(client, directory, mounted, requests):
    """TR4"""
    fill(client, f"{directory}/tree/below", 50)
    fill(client, f"{directory}/kept", 1)
    os.symlink("../kept", mounted / "tree/link")
    os.symlink("kept", mounted / "link")
    assert (mounted / "tree/below/7").exists()
    before = requests()
    client.remove_tree(f"{directory}/tree")
    sent = requests() - before
    assert (sent["remove_small_tree"], sent["unlink"], sent["rmdir"]) == (1, 0, 0)
    assert not (mounted / "tree/below/7").exists() and not client.exists(f"{directory}/tree/below")
    for name, error in [("link", NotADirectoryError), ("tree", FileNotFoundError), ("kept/.", OSError)]:
        with pytest.raises(error):
            client.remove_tree(f"{directory}/{name}")
    assert client.listdir(f"{directory}/kept") == ["0"]


def test_a_file_that_is_read_while_its_tree_is_removed_has_its_content_or_an_error(client, directory):
    """TR4"""
    content = random.Random(3).randbytes(1 << 20)
    client.mkdir(f"{directory}/tree")
    with client.open(f"{directory}/tree/file", "wb") as file:
        file.write(content)
    with client.open(f"{directory}/tree/file", "rb") as file:
        client.remove_tree(f"{directory}/tree")
        # The collector removes the chunks a little later.
        deadline = time.monotonic() + 120
        with pytest.raises(OSError) as raised:
            while time.monotonic() < deadline:
                file.seek(0)
                assert file.read() == content
                time.sleep(0.05)
    assert raised.value.errno == errno.ESTALE


def test_a_large_tree_is_removed_in_parts(client, directory, requests):
    """TR4"""
    fill(client, f"{directory}/tree/below", 600)
    for number in range(256):
        client.mkdir(f"{directory}/tree/below/directory-{number}")
    client.mkdir(f"{directory}/tree/below/directory-0/last")
    before = requests()
    client.remove_tree(f"{directory}/tree")
    sent = requests() - before
    assert (sent["unlink"], sent["rmdir"]) == (600, 2)
    assert client.listdir(directory) == []


def test_a_user_removes_only_trees_that_it_could_remove_by_name(client, directory, mounted):
    """TR4"""
    fill(client, f"{directory}/tree/foreign", 3)
    os.chmod(mounted / "tree/foreign", 0o555)
    # Root may remove everything, so it acts as another user.
    own = os.geteuid()
    user = own or 1000
    for path in (mounted, mounted / "tree"):
        os.chown(path, user, -1)

    def remove():
        os.seteuid(user)
        try:
            client.remove_tree(f"{directory}/tree")
        finally:
            os.seteuid(own)

    with pytest.raises(PermissionError):
        remove()
    assert len(client.listdir(f"{directory}/tree/foreign")) == 3
    os.chmod(mounted / "tree/foreign", 0o777)
    remove()
    assert client.listdir(directory) == []


def test_a_large_read_uses_its_buffers_again(client, directory):
    """TR12: each buffer that is freed and allocated again costs a page fault for each of its pages."""
    content = random.Random(2).randbytes(1 << 20) * 128
    with client.open(f"{directory}/file", "wb") as file:
        file.write(content)
    into, faults = bytearray(len(content)), []
    with client.open(f"{directory}/file", "rb") as file:
        assert file.read() == content
        for _ in range(3):
            before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
            client.read_ranges_into([(file, 0, into)])
            faults.append(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
    assert into == content and min(faults) < 1000
