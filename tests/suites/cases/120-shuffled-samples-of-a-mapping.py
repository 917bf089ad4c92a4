"""A loader takes small samples of a large mapped file. The machine must not fetch a vast multiple of them."""

import mmap
import os
import random

from case import MIB, V, W, end, put, run

block, count = os.urandom(MIB), 16
put(f"{W}/tokens", block * 128)
with open(f"{V}/tokens", "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as pages:
    for at in random.sample(range(0, len(pages), 8192), count):
        assert pages[at : at + 8192] == block[at % MIB :][:8192]
    fetched = int(run("fincore", "--bytes", "--noheadings", "--output", "RES", f"{V}/tokens")) // count >> 10
end(8 <= fetched <= 1024, f"{fetched} KiB are fetched for each sample of 8 KiB")
