#!/usr/bin/env python3
"""Reads a file of 256 MiB with the wheel, at once and in pieces, and prints the best of five runs of each way (protocol TR12).

usage: read_whole.py CLUSTER_FILE
"""

import os
import sys
import timeit
import uuid

import penstock

PIECE = 1 << 20
LENGTH = 256 * PIECE

with penstock.Client(sys.argv[1]) as client:
    path, memory = f"/{uuid.uuid4().hex}", bytearray(LENGTH)
    with client.open(path, "wb") as file:
        file.write(os.urandom(LENGTH))
    with client.open(path, "rb") as file:
        ways = {
            "in pieces of 1 MiB": lambda: [len(file.read(PIECE)) for _ in range(LENGTH // PIECE)],
            "at once, to new bytes": file.read,
            "at once, to memory that was used before": lambda: file.readinto(memory),
        }
        for name, read in ways.items():
            seconds = min(timeit.repeat(read, setup=lambda: file.seek(0), number=1, repeat=5))
            print(f"{LENGTH / seconds / 1e6:6.0f} MB/s  {name}")
    client.remove(path)
