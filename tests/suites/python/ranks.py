"""Runs a function on several ranks of PyTorch, each in a process of its own."""

import multiprocessing
import os
import pickle
import tempfile
import traceback
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

# Importing PyTorch takes seconds, so all ranks are forks of one process that has done it.
CONTEXT = multiprocessing.get_context("forkserver")
CONTEXT.set_forkserver_preload(["penstock.torch", "pytest", "torch.distributed.fsdp", "torch._dynamo"])


def attempt(count, function, *arguments):
    """What each rank has returned. For a rank that has failed, its traceback, or its exit code if it was killed."""
    with tempfile.TemporaryDirectory() as work:
        ranks = [CONTEXT.Process(target=_rank, args=(rank, count, work, function, arguments)) for rank in range(count)]
        for process in ranks:
            process.start()
        for process in ranks:
            process.join()
        return [
            pickle.loads(Path(work, str(rank)).read_bytes()) if process.exitcode == 0 else Failure(process.exitcode)
            for rank, process in enumerate(ranks)
        ]


def run(count, function, *arguments):
    """What each rank has returned. No rank may fail."""
    results = attempt(count, function, *arguments)
    for result in results:
        if isinstance(result, Failure):
            raise result
    return results


class Failure(Exception):
    """A rank has raised an exception, or has ended with an exit code."""


def shard(model):
    """Divides the layers of a model among the ranks with FSDP2."""
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    for layer in model:
        fully_shard(layer, mesh=mesh)
    return fully_shard(model, mesh=mesh)


def _rank(rank, count, work, function, arguments):
    torch.set_num_threads(1)
    os.environ.update(MASTER_ADDR="127.0.0.1", GLOO_SOCKET_IFNAME="lo")
    dist.init_process_group("gloo", init_method=f"file://{work}/store", rank=rank, world_size=count)
    try:
        result = function(*arguments)
        dist.barrier()
    # The exceptions of DCP are no `Exception`.
    except BaseException:
        result = Failure(traceback.format_exc())
    Path(work, str(rank)).write_bytes(pickle.dumps(result))
