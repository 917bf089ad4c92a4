"""Two mounts take turns in writing a counter to two files, and SQLite works, while 100 snapshots are taken (protocol SN4)."""

import os
import random
import sqlite3
import time

from common import ONE, TWO, beside, penstock

files = [os.open(top / name, os.O_RDWR | os.O_CREAT) for top, name in [(ONE, "first"), (TWO, "second")]]
database = sqlite3.connect(TWO / "db", isolation_level=None, check_same_thread=False)
database.execute("create table t (id integer primary key, amount integer, word text)")
synced = 0


def count():
    global synced
    for file in files:
        os.pwrite(file, b"%10d" % (synced + 1), 0)
        os.fsync(file)
    synced += 1


def transfer():
    amount = random.randrange(1000)
    database.execute("begin")
    for it in [amount, -amount]:
        database.execute("insert into t values (null, ?, ?)", (it, "w" * amount))
    database.execute("commit")


def take():
    for number in range(100):
        before = synced
        while synced == before:
            time.sleep(0.002)
        least.append(synced)
        penstock("snapshot", "create", [ONE, TWO][number % 2], number)


least = []
penstock("snapshot", "create", ONE, "empty")
beside(take, count, transfer)
rows = []
for number in range(100):
    snapshot = [TWO, ONE][number % 2] / f".snapshots/{number}"
    first, second = (int((snapshot / name).read_text()) for name in ["first", "second"])
    assert least[number] <= second <= first <= second + 1, (number, least[number], first, second)
    # SQLite may have to roll a transaction back.
    clone = snapshot.parents[2] / f"clone-{number}"
    penstock("clone", snapshot, clone)
    copy = sqlite3.connect(clone / "db")
    assert copy.execute("pragma integrity_check").fetchall() == [("ok",)], number
    rows.append(copy.execute("select count(*), total(amount) from t").fetchone())
    copy.close()
assert rows == sorted(rows) and rows[0] != rows[-1] and all(total == 0 for _, total in rows), rows
