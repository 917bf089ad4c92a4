"""The file system `penstock://`, with the tests that fsspec has for file systems, and with pyarrow.

The tests run with a key, and through the mount.
"""

import os
import pickle
import shutil
import subprocess
import sys
import unittest.mock

import fsspec
import fsspec.tests.abstract as abstract
import pyarrow
import pyarrow.dataset
import pyarrow.parquet
import pytest


@pytest.fixture
def fs(route):
    return fsspec.filesystem("penstock", cluster=route, auto_mkdir=True)


class Fixtures(abstract.AbstractFixtures):
    @pytest.fixture
    def fs(self, route):
        return fsspec.filesystem("penstock", cluster=route, auto_mkdir=True)

    @pytest.fixture
    def fs_path(self, directory):
        return directory


class TestCopy(abstract.AbstractCopyTests, Fixtures):
    pass


class TestGet(abstract.AbstractGetTests, Fixtures):
    pass


class TestPut(abstract.AbstractPutTests, Fixtures):
    pass


class TestOpen(abstract.AbstractOpenTests, Fixtures):
    pass


class TestPipe(abstract.AbstractPipeTests, Fixtures):
    pass


def test_a_parquet_file_is_read_through_a_url(route, directory, mounted):
    table = pyarrow.table({"number": range(300_000), "name": [f"row {row}" for row in range(300_000)]})
    url = f"penstock:/{directory}/table.parquet"
    with fsspec.open(url, "wb", cluster=route) as file:
        pyarrow.parquet.write_table(table, file, row_group_size=50_000)
    with fsspec.open(url, cluster=route) as file:
        assert pyarrow.parquet.read_table(file) == table
    with fsspec.open(url, cluster=route) as file:
        found = pyarrow.parquet.ParquetFile(file).read_row_group(3, ["name"])
        assert found == table.select(["name"]).slice(150_000, 50_000)
    assert pyarrow.parquet.read_table(mounted / "table.parquet") == table


def test_a_dataset_of_many_files(fs, directory):
    table = pyarrow.table({"part": [row % 7 for row in range(10_000)], "value": range(10_000)})
    parts = pyarrow.dataset.partitioning(pyarrow.schema([("part", pyarrow.int64())]), flavor="hive")
    pyarrow.dataset.write_dataset(table, directory, format="parquet", partitioning=parts, filesystem=fs)
    found = pyarrow.dataset.dataset(directory, filesystem=fs, partitioning=parts)
    found = found.to_table(filter=pyarrow.dataset.field("part") == 3)
    assert sorted(found["value"].to_pylist()) == list(range(3, 10_000, 7))


def test_paths_start_at_the_root(fs):
    for path in ("penstock://a/b", "penstock:///a/b/", "/a/b", "a/b"):
        assert fs._strip_protocol(path) == "/a/b"
    assert fs._strip_protocol("penstock://") == "/"
    assert fs.unstrip_protocol("/a/b") == "penstock:///a/b"
    assert fs._parent("/a/b") == "/a" and fs._parent("/a") == "/"


def test_ranges_of_many_files_are_read_with_one_call(fs, directory):
    paths = [f"{directory}/{number}" for number in range(50)]
    fs.pipe({path: path.encode() * 100 for path in paths})
    assert fs.cat(paths) == {path: path.encode() * 100 for path in paths}
    assert fs.cat_ranges(paths, 3, 9) == [path.encode()[3:9] for path in paths]
    found = fs.cat_ranges([paths[0], f"{directory}/missing"], [-5, 0], [None, 1])
    assert found[0] == paths[0].encode()[-5:] and isinstance(found[1], FileNotFoundError)
    with pytest.raises(FileNotFoundError):
        fs.cat_ranges([f"{directory}/missing"], 0, 1, on_error="raise")


def test_names(fs, directory, mounted):
    fs.pipe_file(f"{directory}/a/b/file", b"12345")
    (mounted / "link").symlink_to("a/b/file")
    (mounted / "dangling").symlink_to("nothing")
    found = {entry["name"]: entry for entry in fs.ls(directory)}
    kinds = {name.rsplit("/", 1)[1]: (entry["type"], entry["size"]) for name, entry in found.items()}
    assert kinds["a"][0] == "directory"
    assert kinds["link"] == ("file", 5) and kinds["dangling"] == ("other", 7)
    assert fs.find(f"{directory}/a") == fs.glob(f"{directory}/a/*/fi*") == [f"{directory}/a/b/file"]
    assert fs.ls(f"{directory}/a/b/file", detail=False) == [f"{directory}/a/b/file"]
    assert fs.modified(f"{directory}/a") >= fs.created(f"{directory}/a")
    fs.mv(f"{directory}/a/b/file", f"{directory}/a")
    assert fs.cat_file(f"{directory}/a/file", 1, -1) == b"234"
    with pytest.raises(OSError):
        fs.rm(f"{directory}/a")
    fs.rm(f"{directory}/a", recursive=True)
    assert not fs.exists(f"{directory}/a")


def test_mv_takes_the_arguments_of_fsspec_by_position(fs, directory):
    fs.pipe_file(f"{directory}/a/b/file", b"content")
    fs.mv(f"{directory}/a", f"{directory}/second", True)
    fs.mv(f"{directory}/second", f"{directory}/third", True, None)
    assert fs.find(directory) == [f"{directory}/third/b/file"]


def test_a_transaction_publishes_its_files_at_the_end(fs, directory):
    with fs.transaction:
        with fs.open(f"{directory}/file", "wb") as file:
            file.write(b"all of it")
        assert not fs.exists(f"{directory}/file")
    assert fs.cat(f"{directory}/file") == b"all of it"
    with pytest.raises(ZeroDivisionError), fs.transaction:
        with fs.open(f"{directory}/other", "wb") as file:
            file.write(b"nothing")
        1 / 0
    assert fs.ls(directory, detail=False) == [f"{directory}/file"]


def test_a_transaction_keeps_the_content_of_files(fs, directory):
    path = f"{directory}/file"
    fs.pipe_file(path, b"old")
    with fs.transaction:
        with fs.open(path, "ab") as file:
            file.write(b" and new")
        with pytest.raises(FileExistsError):
            fs.pipe_file(path, b"other", mode="create")
        with pytest.raises(ValueError):
            fs.open(path, "w+b")
    assert fs.cat(path) == b"old and new"
    with pytest.raises(ZeroDivisionError), fs.transaction:
        fs.open(path, "ab").close()
        1 / 0
    assert fs.cat(path) == b"old and new"
    assert fs.ls(directory, detail=False) == [path]


def test_a_file_is_not_copied_to_itself(fs, directory, mounted):
    path = f"{directory}/file"
    fs.pipe_file(path, b"content")
    (mounted / "symlink").symlink_to("file")
    os.link(mounted / "file", mounted / "hardlink")
    for name in ("file", "symlink", "hardlink"):
        with pytest.raises(shutil.SameFileError):
            fs.cp_file(path, f"{directory}/{name}")
    assert fs.cat(path) == b"content"


def test_files_are_appended_updated_and_pickled(fs, directory):
    path = f"{directory}/file"
    fs.pipe_file(path, b"0123456789")
    with fs.open(path, "ab") as file:
        assert file.tell() == 10
        file.write(b"abc")
    with fs.open(path, "r+b") as file:
        file.write(b"_")
    with fs.open(path, block_size=4) as file:
        assert file.read(3) == b"_12"
        copy = pickle.loads(pickle.dumps(file))
        assert copy.read() == file.read() == b"3456789abc"
    assert pickle.loads(pickle.dumps(fs)).cat(path) == b"_123456789abc"


def test_a_committed_file_is_durable(fs, route, cluster, directory, requests):
    """TR3: a file is synced before it gets its name, and its directory afterwards."""
    path, steps = f"{directory}/file", []

    class Watched:
        """Notes which methods are called."""

        def __init__(self, inner):
            self.inner = inner

        def __getattr__(self, name):
            steps.append(name)
            return getattr(self.inner, name)

    for autocommit, naming in [(False, ["rename", "sync_directory"]), (True, [])]:
        file = fs.open(path, "wb", autocommit=autocommit)
        file.write(b"content")
        file.file, before = Watched(file.file), requests()
        steps.clear()
        with unittest.mock.patch.object(fs, "client", Watched(fs.client)):
            file.commit()
        assert steps == ["write", "sync", "close", *naming]
        # A mount can commit with other requests. test_mount.py checks its system calls.
        assert route != cluster or (requests() - before)["sync"] >= (1 if autocommit else 2)
        assert fs.cat(path) == b"content"


def test_a_file_that_was_not_written_completely_is_not_committed(fs, directory):
    """TR3"""
    fs.pipe_file(f"{directory}/file", b"old")
    file = fs.open(f"{directory}/file", "wb", autocommit=False)
    file.write(b"new")
    file.file.close()
    with pytest.raises(ValueError):
        file.close()
    with pytest.raises(OSError, match="not committed"):
        file.commit()
    assert fs.cat(f"{directory}/file") == b"old"


def test_a_program_need_not_close_files_that_it_reads(route, fs, directory):
    fs.pipe_file(f"{directory}/file", b"content")
    program = """
import sys, fsspec
fs = fsspec.filesystem("penstock", cluster=sys.argv[1])
early, late = fs.open(sys.argv[2]), fs.open(sys.argv[2])
assert early.read() == late.read() == b"content"
fs.client.close()
early.close()
"""
    command = [sys.executable, "-c", program, route, f"{directory}/file"]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert (ended.returncode, ended.stderr) == (0, "")


@pytest.mark.parametrize("route", ["key"], indirect=True)
def test_rm_removes_a_tree_with_one_request(fs, directory, mounted, requests):
    """TR4"""
    fs.pipe({f"{directory}/{top}/{number}/file": b"1" for top in ("step-1", "step-2", "kept") for number in range(3)})
    os.symlink("../kept", mounted / "step-1/link")
    before = requests()
    fs.rm(f"{directory}/step-*", recursive=True)
    sent = requests() - before
    assert (sent["remove_small_tree"], sent["rmdir"]) == (2, 0)
    assert fs.find(directory) == [f"{directory}/kept/{number}/file" for number in range(3)]
    with pytest.raises(FileNotFoundError):
        fs.rm(f"{directory}/step-1", recursive=True)
