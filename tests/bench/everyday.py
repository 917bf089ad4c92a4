"""Everyday work with small files, for the page of results and for tests/suites/programs."""

import os
import random
import sqlite3
import sys

from suite import run


def make_tree(path, files, seed):
    """Text files of up to 30 KB, most of them small, with 20 in each directory."""
    words = random.Random(seed)
    for number in range(files):
        directory = f"{path}/part-{number // 400}/module-{number // 20}"
        os.makedirs(directory, exist_ok=True)
        length = int(min(30_000, words.expovariate(1 / 4000)))
        with open(f"{directory}/file-{number}.txt", "w") as file:
            file.write(words.randbytes(length // 2).hex())


def make_sources(source, files):
    """Makes the same files three times in `source`: as `tree`, `tree.tar` and `repository`."""
    make_tree(f"{source}/tree", files, 1)
    run("tar", "--create", "--file", f"{source}/tree.tar", "--directory", f"{source}/tree", ".")
    run("cp", "-r", f"{source}/tree", f"{source}/repository")
    git = ["git", "-C", f"{source}/repository", "-c", "user.name=test", "-c", "user.email=test@localhost"]
    run(*git, "init", "--quiet")
    run(*git, "add", ".")
    run(*git, "commit", "--quiet", "--message", "all files")


def drop_caches():
    run("sync")
    try:
        open("/proc/sys/vm/drop_caches", "w").write("3")
    except PermissionError:
        sys.exit("this needs root to empty the caches before files are read")


def transactions(directory, count, journal="delete"):
    database = sqlite3.connect(f"{directory}/test.db", isolation_level=None)
    database.execute(f"pragma journal_mode = {journal}")
    database.execute("create table t (id integer primary key, word text)")
    for number in range(count):
        database.execute("insert into t values (?, ?)", (number, "w" * (number % 300)))
    database.close()
