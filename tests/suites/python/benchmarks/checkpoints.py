"""Saves and loads checkpoints, and reads models. All reads are cold."""

import functools
import os
import warnings

import penstock
import ranks
import safetensors.torch
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from penstock.torch import CheckpointReader, CheckpointWriter, load_file
from torch.distributed.checkpoint.filesystem import SerializationFormat

from benchmarks import medians, report, seconds

MIB = 1 << 20
RANKS = 4
# Each layer has 16 MiB.
WIDTH = 2048
CHECKPOINT_LAYERS = 24
MODEL_LAYERS = 16

LOCAL = "local disk"


def run(bench):
    saves, loads = ranks.run(RANKS, save_and_load, bench)[0]
    for job, times, goal in [("save", saves, 3), ("load", loads, 1.3)]:
        base = LOCAL, times.pop(LOCAL)
        for way, time in times.items():
            report(f"DCP {job}, {RANKS} ranks, {16 * CHECKPOINT_LAYERS} MiB: {way}", time, "s", base, at_most=goal)
    read_model(bench)


def save_and_load(bench):
    """Runs on each rank. Each save replaces an earlier checkpoint."""
    warnings.filterwarnings("ignore", "Detected an existing checkpoint")
    with torch.device("meta"):
        model = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(CHECKPOINT_LAYERS)))
    state = ranks.shard(model).to_empty(device="cpu").state_dict()
    for tensor in state.values():
        tensor.to_local().uniform_()
    url = f"penstock://{bench.directory}"
    plain = dcp.FileSystemWriter, dcp.FileSystemReader
    ours = CheckpointWriter, CheckpointReader
    safe = functools.partial(CheckpointWriter, serialization_format=SerializationFormat.SAFETENSORS), CheckpointReader
    ways = {
        LOCAL: (bench.local / "plain", *plain),
        "mount, PyTorch's classes": (bench.mounted / "plain", *plain),
        "mount, `penstock.torch`": (bench.mounted / "mount", *ours),
        "`penstock://`, `penstock.torch`": (f"{url}/wheel", *ours),
        "the same with safetensors": (f"{url}/safetensors", *safe),
    }

    def save(path, writer, _reader):
        dist.barrier()
        return seconds(lambda: dcp.save(state, storage_writer=writer(path)))

    def load(path, _writer, reader):
        if dist.get_rank() == 0:
            bench.make_cold()
        dist.barrier()
        return seconds(lambda: dcp.load(state, storage_reader=reader(path)))

    for way in ways.values():
        save(*way)
    return [medians({name: functools.partial(job, *way) for name, way in ways.items()}) for job in (save, load)]


def read_model(bench):
    """TR12, TR13"""
    content = safetensors.torch.save({str(layer): torch.rand(WIDTH, WIDTH) for layer in range(MODEL_LAYERS)})
    local, mounted, remote = bench.local / "model", bench.mounted / "model", f"{bench.directory}/model"
    for path in (local, mounted):
        with open(path, "wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
    # Each way ends with all bytes of the model in new memory.
    def load(path):
        # These tensors are mapped, and are read only when they are used.
        with safetensors.safe_open(path, "pt") as file:
            return [file.get_tensor(name).clone() for name in file.keys()]

    def in_pieces(opener, path):
        with opener(path, "rb") as file:
            return list(iter(lambda: file.read(MIB), b""))

    def at_once(opener, path):
        with opener(path, "rb") as file:
            return file.read()

    def speed(*call):
        bench.make_cold()
        return len(content) / MIB / seconds(*call)

    with penstock.Client(bench.cluster) as client:
        calls = {}
        for place, opener, path in [(LOCAL, open, local), ("mount", open, mounted), ("wheel", client.open, remote)]:
            calls[place, "in pieces of 1 MiB"] = in_pieces, opener, path
            calls[place, "at once"] = at_once, opener, path
            if place != "wheel":
                calls[place, "safetensors"] = load, path
            calls[place, "`load_file`"] = load_file, path if place != "wheel" else f"penstock://{path}"
        speeds = medians({way: functools.partial(speed, *call) for way, call in calls.items()})

    model = f"model of {16 * MODEL_LAYERS} MiB"
    for (place, way), value in speeds.items():
        if place != LOCAL:
            report(f"{model}, {way}: {place}", value, "MiB/s", (LOCAL, speeds[LOCAL, way]))
    for place, way, goal in [("mount", "`load_file`", 0.8), ("wheel", "at once", 1)]:
        base = "in pieces", speeds[place, "in pieces of 1 MiB"]
        report(f"{model}, {way}: {place}", speeds[place, way], "MiB/s", base, at_least=goal)
