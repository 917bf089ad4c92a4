"""Checkpoints of a model that FSDP2 has divided among several ranks, with PyTorch's own `save` and `load`."""

import os
import signal
import subprocess

import pytest
import ranks
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from penstock.torch import CheckpointReader, CheckpointWriter
from torch.distributed.checkpoint.filesystem import SerializationFormat
from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType


def whole(step):
    """The weights are different for each step. No number of ranks divides all sizes, and some shards are empty."""
    torch.manual_seed(step)
    return torch.nn.Sequential(torch.nn.Linear(700, 1001), torch.nn.Linear(1001, 130), torch.nn.Linear(130, 2))


def state(step):
    return {"model": ranks.shard(whole(step)).state_dict(), "step": step}


def save(path, step, form=SerializationFormat.TORCH_SAVE):
    dcp.save(state(step), storage_writer=CheckpointWriter(path, serialization_format=form))


def load(reader):
    """The step of a checkpoint. All weights must be those of this step."""
    loaded = state(0)
    dcp.load(loaded, storage_reader=reader)
    for name, expected in whole(loaded["step"]).state_dict().items():
        assert torch.equal(loaded["model"][name].full_tensor(), expected), name
    return loaded["step"]


@pytest.mark.parametrize("form", SerializationFormat)
def test_other_numbers_of_ranks_load_it(checkpoint, form):
    """TR1, TR2"""
    ranks.run(4, save, checkpoint, 7, form)
    for count in (2, 3):
        assert ranks.run(count, load, CheckpointReader(checkpoint)) == [7] * count


def test_the_reader_of_pytorch_loads_it_through_the_mount(directory, mounted):
    """TR1"""
    ranks.run(4, save, f"penstock://{directory}/latest", 7)
    assert ranks.run(3, load, dcp.FileSystemReader(mounted / "latest")) == [7] * 3


class Dying(dcp.DefaultSavePlanner):
    """Kills its process when it has written some of the tensors."""

    resolved = 0

    def resolve_data(self, item):
        self.resolved += 1
        if self.resolved == 4:
            os.kill(os.getpid(), signal.SIGKILL)
        return super().resolve_data(item)


def save_and_die(path, victim):
    save(path, 1)
    planner = Dying() if dist.get_rank() == victim else None
    dcp.save(state(2), storage_writer=CheckpointWriter(path, thread_count=1), planner=planner)


def load_and_save(path):
    step = load(CheckpointReader(path))
    save(path, 3)
    return step, load(CheckpointReader(path))


@pytest.mark.parametrize("victim", [0, 2], ids=["coordinator", "other"])
def test_a_killed_rank_leaves_the_earlier_checkpoint(checkpoint, mounted, victim):
    """TR1"""
    results = ranks.attempt(4, save_and_die, checkpoint, victim)
    assert all(isinstance(result, ranks.Failure) for result in results)
    assert results[victim].args == (-signal.SIGKILL,)
    assert len(list(mounted.glob(".latest.*.saving/*.distcp"))) >= 1
    assert ranks.run(4, load_and_save, checkpoint) == [(1, 3)] * 4
    assert os.listdir(mounted) == ["latest"]


def save_in_the_background(path, kind):
    writer = CheckpointWriter(path)
    steps = []
    for step in (1, 2):
        saved = state(step)
        future = dcp.async_save(saved, storage_writer=writer, async_checkpointer_type=kind)
        for tensor in saved["model"].values():
            tensor.zero_()
        future.result()
        steps.append(load(CheckpointReader(path)))
    return steps


@pytest.mark.parametrize("kind", AsyncCheckpointerType)
def test_a_save_in_the_background(directory, kind):
    """TR1"""
    assert ranks.run(2, save_in_the_background, f"penstock://{directory}/latest", kind) == [[1, 2]] * 2


def save_with_cached_plans(path):
    steps = []
    for step, where in enumerate([path, path, f"{path}-other"], 1):
        planner = dcp.DefaultSavePlanner(enable_plan_caching=True)
        dcp.save(state(step), storage_writer=CheckpointWriter(where), planner=planner)
        steps.append(load(CheckpointReader(where)))
    return steps


def test_a_planner_may_cache_its_plans(checkpoint):
    """TR1: a cached plan has the staging directory of an earlier save."""
    assert ranks.run(2, save_with_cached_plans, checkpoint) == [[1, 2, 3]] * 2


def save_and_load_at_once(paths):
    path = paths[dist.get_rank()]
    writer, reader = CheckpointWriter(path, thread_count=1), CheckpointReader(path)
    steps = []
    for step in range(10):
        name = f"step of rank {dist.get_rank()}"
        dcp.save({name: step}, storage_writer=writer)
        loaded = {name: None}
        dcp.load(loaded, storage_reader=reader)
        steps.append(loaded[name])
    return steps


def test_all_hosts_find_what_was_published(directory, mounted, tmp_path):
    """TR5: two mounts and two clients, which have all used the earlier checkpoint a moment ago."""
    second = tmp_path / "mount"
    second.mkdir()
    subprocess.run(["penstock", "mount", second, "--log-file", tmp_path / "log"], check=True)
    try:
        url = f"penstock://{directory}/latest"
        paths = [mounted / "latest", second / directory[1:] / "latest", url, url]
        for coordinator_first in (paths, paths[::-1]):
            assert ranks.run(4, save_and_load_at_once, coordinator_first) == [list(range(10))] * 4
    finally:
        subprocess.run(["fusermount3", "-u", second], check=True)
