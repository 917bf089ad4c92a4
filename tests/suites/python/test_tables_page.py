"""The examples of docs/use/tables.md run as they are printed."""

import os
import re
from pathlib import Path

import duckdb
import fsspec
import pyarrow
import pyarrow.parquet
import pytest
from penstock.filesystem import PenstockFileSystem

PAGE = (Path(__file__).parents[3] / "docs/use/tables.md").read_text()
PYARROW, DUCKDB, CACHE = re.findall(r"^```python\n(.*?)^```", PAGE, re.DOTALL | re.MULTILINE)
CHANGES = ["renamed with the old time", "overwritten", "overwritten with the old time"]


@pytest.fixture
def run(directory, tmp_path, monkeypatch, capsys):
    """Runs an example with a directory of its own in place of `/tables`, and returns its output."""
    monkeypatch.chdir(tmp_path)

    def run(example):
        exec(example.replace("/tables", directory), {})
        return capsys.readouterr().out

    yield run
    # fsspec would reuse these objects, and with them the cache directory of this test.
    for protocol in "filecache", "simplecache":
        fsspec.get_filesystem_class(protocol).clear_instance_cache()


def parquet(numbers):
    """The bytes of a file. Its length depends only on the count of the numbers."""
    pyarrow.parquet.write_table(pyarrow.table({"total": numbers}), sink := pyarrow.BufferOutputStream(), compression="none", use_dictionary=False)
    return sink.getvalue().to_pybytes()


def replace(path, content, change):
    """Gives a file other bytes of the same length, in one of the ways of `CHANGES`."""
    before, target = path.stat(), path.with_name("next") if change.startswith("renamed") else path
    assert target.write_bytes(content) == before.st_size
    if change.endswith("old time"):
        # `cp -p` and `tar` do this if both versions have the same time, as in reproducible archives.
        os.utime(target, ns=(before.st_atime_ns, before.st_mtime_ns))
    target.rename(path)


def test_the_examples_read_what_the_earlier_ones_have_written(run, mounted):
    assert run(PYARROW) == "[120, 300]\n"
    assert sorted(os.listdir(mounted / "texts")) == ["language=de", "language=en"]
    assert run(DUCKDB) == "[('de', 80), ('en', 420)]\n"
    assert run(CACHE) == "2\n"


@pytest.mark.parametrize("change", CHANGES)
def test_the_cache_returns_the_new_bytes_of_a_changed_file(run, mounted, change):
    read = CACHE.replace(".num_rows", '["total"].to_pylist()')
    path = mounted / "totals.parquet"
    path.write_bytes(parquet([1]))
    assert run(read) == "[1]\n"
    replace(path, parquet([2]), change)
    assert run(read) == "[2]\n"


@pytest.mark.parametrize("example", [CACHE.replace("filecache", "simplecache"), CACHE.replace("True", "False")], ids=["simple", "unchecked"])
def test_the_caches_of_which_the_page_warns_return_old_bytes(run, mounted, example):
    for numbers in [1], [1, 2]:
        (mounted / "totals.parquet").write_bytes(parquet(numbers))
        assert run(example) == "1\n"


def test_the_cache_reads_an_unchanged_file_only_once(run, mounted, monkeypatch):
    (mounted / "totals.parquet").write_bytes(parquet([1]))
    assert run(CACHE) == "1\n"
    monkeypatch.setattr(PenstockFileSystem, "_open", None)
    assert run(CACHE) == "1\n"


@pytest.mark.parametrize("change", CHANGES)
def test_duckdb_returns_the_new_rows_of_a_changed_file(directory, mounted, change):
    query = f"FROM 'penstock://{directory}/totals.parquet'"
    with duckdb.connect() as database:
        database.register_filesystem(fsspec.filesystem("penstock"))
        (mounted / "totals.parquet").write_bytes(parquet([1]))
        # A cache could distrust a file that was changed just now.
        os.utime(mounted / "totals.parquet", (1e9, 1e9))
        assert database.sql(query).fetchall() == [(1,)]
        replace(mounted / "totals.parquet", parquet([2]), change)
        assert database.sql(query).fetchall() == [(2,)]
