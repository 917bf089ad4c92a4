#!/usr/bin/env python3
"""Reads all samples of a data set for two epochs with a PyTorch DataLoader: as files, from the bucket, and from a plain copy.

usage: training.py DATA_SET BUCKET_URL COPY SECOND_DATA_SET    (prints the samples per second of each epoch)
"""

import http.client
import pathlib
import shutil
import sys
import time
import urllib.parse
from concurrent.futures import ThreadPoolExecutor

import torch
from penstock.torch import Announcing

WORKERS = 4


class Files(torch.utils.data.Dataset):
    """The files of a directory."""

    def __init__(self, directory):
        self.paths = sorted(pathlib.Path(directory).iterdir())

    def __len__(self):
        return len(self.paths)

    def __getitem__(self, index):
        return mean(self.paths[index].read_bytes())


class Objects(torch.utils.data.Dataset):
    """The objects of a bucket. Each worker keeps its connection."""

    def __init__(self, url, keys):
        self.url = urllib.parse.urlsplit(url)
        self.keys = keys
        self.connection = None

    def __len__(self):
        return len(self.keys)

    def read(self, index):
        self.connection = self.connection or http.client.HTTPConnection(self.url.netloc)
        self.connection.request("GET", f"{self.url.path}/{self.keys[index]}")
        return self.connection.getresponse().read()

    def __getitem__(self, index):
        return mean(self.read(index))


def mean(data):
    return torch.frombuffer(bytearray(data), dtype=torch.uint8).double().mean()


def train(name, samples):
    """Reads two epochs in random order. Returns what all samples add up to."""
    loader = torch.utils.data.DataLoader(
        samples, batch_size=50, shuffle=True, num_workers=WORKERS, persistent_workers=True
    )
    sums = []
    for epoch in (1, 2):
        begin = time.monotonic()
        sums.append(sum(batch.sum().item() for batch in loader))
        rate = len(samples) / (time.monotonic() - begin)
        print(f"{name}, epoch {epoch}: {rate:.0f} samples/s", flush=True)
    return [round(value, 3) for value in sums]


def copy_object(objects, index, directory):
    reader = Objects(objects.url.geturl(), objects.keys)
    (directory / objects.keys[index]).write_bytes(reader.read(index))


def main(data_set, url, copy, second):
    files = Files(data_set)
    seen = train("data set", files)
    again = Files(second)
    seen += train("data set with Announcing", Announcing(again, again.paths.__getitem__))
    objects = Objects(url, [path.name for path in files.paths])
    seen += train("bucket", objects)
    copy = pathlib.Path(copy)
    shutil.rmtree(copy, ignore_errors=True)
    copy.mkdir(parents=True)
    begin = time.monotonic()
    with ThreadPoolExecutor(WORKERS) as threads:
        list(threads.map(lambda index: copy_object(objects, index, copy), range(len(objects))))
    print(f"copying first: {time.monotonic() - begin:.1f} s with {WORKERS} threads", flush=True)
    seen += train("copy", Files(copy))
    assert len(set(seen)) == 1, f"the samples differ: {seen}"


main(*sys.argv[1:])
