"""TR10: LMCache's own adapter for native plugins drives `BatchClient`."""

import argparse
import select

import pytest
import torch
from lmcache.v1.distributed.api import ObjectKey
from lmcache.v1.distributed.config import add_storage_manager_args, parse_args_to_config
from lmcache.v1.distributed.l2_adapters import create_l2_adapter
from lmcache.v1.memory_management import MemoryObjMetadata, TensorMemoryObj
from suite import until


@pytest.fixture
def start(printed):
    adapters = []

    def start():
        parser = add_storage_manager_args(argparse.ArgumentParser())
        (config,) = parse_args_to_config(parser.parse_args(printed("lmcache server"))).l2_adapter_config.adapters
        adapters.append(create_l2_adapter(config))
        return adapters[-1]

    yield start
    for adapter in adapters:
        adapter.close()


def chunk(data):
    return TensorMemoryObj(data, MemoryObjMetadata(data.shape, data.dtype, 0, data.nbytes, 1), None)


def bits(query, task, count):
    (bitmap,) = until("the result of the task", lambda: [result] if (result := query(task)) is not None else None)
    return [bitmap.test(at) for at in range(count)]


def test_tr10_another_server_loads_the_chunks(start):
    # The keys of the last model are longer than the name of a file.
    models = [("Qwen/Qwen3-8B", 0), ("Qwen/Qwen3-8B", 1), ("/models" * 30, 0), ("Qwen/Qwen3-4B", 0)]
    keys = [ObjectKey(bytes(32), model, rank) for model, rank in models]
    values = [torch.randint(256, [300_000], dtype=torch.uint8) for _ in range(3)]
    first, second = start(), start()
    task = first.submit_store_task(keys[:3], [chunk(value) for value in values])
    assert select.select([first.get_store_event_fd()], [], [], 60)[0]
    assert first.pop_completed_store_tasks()[task].is_successful()

    task = second.submit_lookup_and_lock_task(keys, {})
    assert bits(second.query_lookup_and_lock_result, task, 4) == [True, True, True, False]
    first.delete(keys[1:2])
    loaded = [torch.zeros_like(value) for value in values]
    task = second.submit_load_task(keys[:3], [chunk(value) for value in loaded])
    assert bits(second.query_load_result, task, 3) == [True, False, True]
    assert loaded[0].equal(values[0]) and loaded[2].equal(values[2])
