"""TR10: vLLM's own factories and manager drive `PenstockTier`. The tests take the place of the scheduler and the GPU."""

import dataclasses
import hashlib
import json
import uuid

import numpy
import pytest
from servers import paused
from suite import until
from vllm.config.kv_transfer import KVTransferConfig
from vllm.v1.kv_offload import config as configs
from vllm.v1.kv_offload.base import LookupResult, ReqContext, ScheduleEndContext, StoreTrigger, make_offload_key
from vllm.v1.kv_offload.factory import OffloadingSpecFactory

KEYS = [make_offload_key(hashlib.sha256(bytes([at])).digest(), 0) for at in range(6)]
MODEL = configs.OffloadingModelConfig("Qwen/Qwen3-8B", "bfloat16")
GROUP = configs.OffloadingGroupConfig(16, ("layers.0", "layers.1"), 0)
PARALLEL = configs.OffloadingParallelConfig(
    rank=0,
    world_size=2,
    local_world_size=2,
    tp_size=2,
    pp_size=1,
    pcp_size=1,
    dcp_size=1,
    data_parallel_index=0,
    data_parallel_size=1,
    data_parallel_rank_local=None,
    is_parallelism_agnostic=False,
)


class Engine:
    def __init__(self, config):
        self.manager = OffloadingSpecFactory.create_spec(config).get_manager()
        (self.tier,) = self.manager.secondary_tiers

    def memory(self):
        return numpy.asarray(self.manager.primary_tier.get_kv_memoryview())

    def request(self):
        request = ReqContext(uuid.uuid4().hex)
        self.manager.on_new_request(request)
        return request

    def step(self):
        """Ends a step of the scheduler. Returns whether all jobs have ended."""
        self.manager.on_schedule_end(ScheduleEndContext((), (), ()))
        return not self.manager.has_pending_work()

    def compute(self, keys):
        """Fills chunks with random bytes, which vLLM then gives to the tier, and returns these."""
        request, trigger = self.request(), StoreTrigger.ON_COMPUTE
        prepared = self.manager.prepare_store(keys, request, trigger=trigger)
        assert list(prepared.keys_to_store) == keys
        memory = self.memory()
        values = [numpy.random.bytes(memory.shape[1]) for _ in keys]
        for row, value in zip(prepared.store_spec.chunk_ids, values):
            memory[row] = numpy.frombuffer(value, memory.dtype)
        self.manager.complete_store(keys, request, trigger=trigger)
        self.manager.on_request_finished(request)
        return values

    def store(self, keys):
        values = self.compute(keys)
        until("a step", self.step)
        return values

    def plan_load(self, keys):
        """Returns a request whose chunks the tier is to load at the end of this step."""
        request = self.request()
        until("hits", lambda: self.step() and {self.manager.lookup(key, request) for key in keys} == {LookupResult.HIT_PENDING})
        assert self.manager.commit_hits(keys, request)
        return request

    def load(self, keys, request=None):
        """Looks keys up until each is a hit or a miss. Returns what the GPU would get, or `None`."""
        request = request or self.request()

        def is_decided():
            self.step()
            results = {key: self.manager.lookup(key, request) for key in keys}
            if LookupResult.RETRY not in results.values():
                self.manager.commit_hits([key for key in keys if results[key] is not LookupResult.MISS], request)
            return set(results.values()) <= {LookupResult.HIT, LookupResult.MISS}

        until("a hit or a miss of each key", is_decided)
        hits = [key for key in keys if self.manager.lookup(key, request) is LookupResult.HIT]
        rows = self.manager.prepare_load(hits, request).chunk_ids
        values = {key: self.memory()[row].tobytes() for key, row in zip(hits, rows)}
        self.manager.complete_load(hits, request)
        self.manager.on_request_finished(request)
        return [values.get(key) for key in keys]


@pytest.fixture
def start(printed):
    """Starts the part of an engine that offloads, with the printed settings."""
    engines = []

    def start(settings=(), **changes):
        _, option, text = printed("vllm serve")
        assert option == "--kv-transfer-config"
        extra = KVTransferConfig(**json.loads(text)).kv_connector_extra_config
        extra["cpu_bytes_to_use"] = 4 << 20
        # A busy machine must not turn hits into misses.
        extra["secondary_tiers"][0].update({"lookup_timeout": 60, **dict(settings)})
        config = configs.OffloadingConfig(
            groups=(GROUP,),
            worker_kv_bytes_per_block=4096,
            enable_kv_cache_events=False,
            extra_config=extra,
            engine_id=uuid.uuid4().hex,
            model=MODEL,
            cache=configs.OffloadingCacheConfig(16, extra["block_size"] // 16),
            parallel=PARALLEL,
            kv_cache_layout="LBNHC",
        )
        engines.append(Engine(dataclasses.replace(config, **changes)))
        return engines[-1]

    yield start
    for engine in engines:
        engine.manager.shutdown()
        # vLLM cannot unmap its memory while a view of it exists.
        assert engine.manager.primary_tier._mmap_region.mmap_obj is None


def test_tr10_another_engine_loads_the_chunks(start):
    values = start().store(KEYS[:5])
    replica = start(parallel=dataclasses.replace(PARALLEL, data_parallel_index=1, data_parallel_size=2))
    # In this order, the chunks get other places in memory.
    assert replica.load(KEYS[::-1]) == [None, *values[::-1]]


def test_tr10_other_models_and_layouts_are_kept_apart(start):
    first = start()
    first.store(KEYS[:1])
    replace = dataclasses.replace
    for changes in [
        {"model": replace(MODEL, name="Qwen/Qwen3-8B-Base")},
        {"model": replace(MODEL, dtype="float16")},
        {"model": replace(MODEL, max_model_len=4096)},
        {"kv_cache_layout": "LBHNC"},
        {"canonical_layout": True},
        {"parallel": replace(PARALLEL, tp_size=1, pp_size=2)},
        {"parallel": replace(PARALLEL, dcp_size=2)},
        {"groups": (replace(GROUP, layer_names=("layers.1", "layers.0")),)},
        {"settings": {"namespace": "step 2000"}},
    ]:
        other = start(**changes)
        # The length of the value would not prevent the mistake.
        assert other.tier.block_size_bytes == first.tier.block_size_bytes
        assert other.load(KEYS[:1]) == [None], changes
    assert start().load([make_offload_key(KEYS[0][:-4], 1)]) == [None]
    assert start().load(KEYS[:1]) != [None]


def test_tr10_a_chunk_that_is_removed_after_the_lookup_is_a_miss(start, client, directory):
    values = start().store(KEYS[:3])
    engine = start()
    request = engine.request()
    until("three hits", lambda: engine.step() and {engine.tier.lookup(key, request) for key in KEYS[:3]} == {LookupResult.HIT})
    (name,) = [name for name in client.listdir(directory) if name.endswith(KEYS[1].hex())]
    client.remove(f"{directory}/{name}")
    assert engine.load(KEYS[:3], request) == [values[0], None, values[2]]


def test_tr10_a_chunk_that_cannot_be_read_is_stored_again(start, client, directory):
    start().store(KEYS[:1])
    (name,) = client.listdir(directory)
    client.open(f"{directory}/{name}", "wb").close()
    reader = start({"access_mode": "read"})
    assert reader.load(KEYS[:1]) == [None]
    reader.tier.shutdown()
    assert client.listdir(directory) == [name]
    engine = start()
    assert engine.load(KEYS[:1]) == [None]
    until("an empty directory", lambda: not client.listdir(directory))
    values = engine.store(KEYS[:1])
    assert start().load(KEYS[:1]) == values


def test_tr10_a_load_that_gets_no_memory_ends_and_leaves_its_chunk(start):
    values = start().store(KEYS[:1])
    engine = start()
    request = engine.plan_load(KEYS[:1])
    # The GPU begins to write to all memory before the step ends.
    others, writer = [make_offload_key(bytes([at]) * 32, 0) for at in range(len(engine.memory()))], engine.request()
    assert list(engine.manager.prepare_store(others, writer, trigger=StoreTrigger.ON_COMPUTE).keys_to_store) == others
    assert not engine.step() and engine.tier.has_pending_work()
    assert engine.load(KEYS[:1], request) == [None] and not engine.tier.has_pending_work()
    engine.manager.complete_store(others, writer, trigger=StoreTrigger.ON_COMPUTE, success=False)
    assert engine.load(KEYS[:1]) == values


@pytest.mark.parametrize("computed", [1, 2])
def test_tr10_a_load_skips_the_chunks_that_were_computed_meanwhile(start, computed):
    values = start().store(KEYS[:2])
    engine = start()
    request = engine.plan_load(KEYS[:2])
    values[:computed] = engine.compute(KEYS[:computed])
    assert engine.load(KEYS[:2], request) == values
    until("the end of all jobs", engine.step)


def test_tr10_the_scheduler_never_waits_for_the_cluster(start):
    values = start().store(KEYS[:1])
    engine = start()
    request = engine.plan_load(KEYS[:1])
    with paused("meta", "storage"):
        values += engine.compute(KEYS[1:2])
        for _ in range(10):
            assert engine.manager.lookup(KEYS[0], request) is LookupResult.HIT_PENDING
            assert engine.manager.lookup(KEYS[2], request) is LookupResult.RETRY
            assert not engine.step()
    # This fails if a job is left after `drain_jobs`.
    engine.manager.reset_cache()
    engine.manager.on_reset_flushed()
    assert engine.load(KEYS[:2]) == values


def test_tr10_requests_go_on_while_the_cluster_does_not_answer(start, caplog):
    values = start().store(KEYS[:1])
    engine = start({"lookup_timeout": 0.2})
    with paused("meta"):
        for _ in range(5):
            assert engine.load(KEYS[:1]) == [None]
    # Only the first request has waited.
    assert sum("has not answered" in message for message in caplog.messages) == 1
    until("the values", lambda: engine.load(KEYS[:1]) == values)


def test_tr6_the_limits_reach_the_cluster(start, directory, set_cache_calls):
    start()
    assert set_cache_calls == []
    assert start({"max_bytes": 1 << 30, "max_age": 3600}).store(KEYS[:1])
    assert set_cache_calls == [(directory, {"max_bytes": 1 << 30, "max_age": 3600})]
