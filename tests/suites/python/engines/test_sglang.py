"""TR10: SGLang's own cache controller makes `HiCachePenstock`, and stores and loads the pages of real host pools."""

import argparse
import hashlib
import json
import threading

import pytest
import torch
from suite import until
from sglang.srt.managers.cache_controller import HiCacheController, PrefetchOperation
from sglang.srt.mem_cache.allocator import TokenToKVPoolAllocator
from sglang.srt.mem_cache.hicache_storage import PoolName
from sglang.srt.mem_cache.kv.decl import DraftPartDecl, FullLifetime, MHAGeometry, MLAGeometry
from sglang.srt.mem_cache.kv.layout.base import HostPoolOptions
from sglang.srt.mem_cache.kv.layout.mla import MLASubPoolSpec, MLAView
from sglang.srt.mem_cache.kv.memory.arena import ArenaBand, KVArena
from sglang.srt.mem_cache.memory_pool import MHATokenToKVPool, MLATokenToKVPool
from sglang.srt.mem_cache.memory_pool_host import LogicalHostPool
from sglang.srt.mem_cache.pool_host.mha import MHATokenToKVPoolHost
from sglang.srt.mem_cache.pool_host.mla import MLATokenToKVPoolHost
from sglang.srt.runtime_context import get_context, get_parallel
from sglang.srt.server_args import ServerArgs

KEYS = [hashlib.sha256(bytes([at])).hexdigest() for at in range(4)]
LAYERS = 3
PAGES = 8
MHA_DRAFT = MHAGeometry(head_num=2, head_dim=16, v_head_dim=16, kv_cache_dtype=torch.bfloat16)
MLA_DRAFT = MLAGeometry(kv_lora_rank=32, qk_rope_head_dim=16, kv_cache_dtype=torch.bfloat16)


def make_pools(is_mla, dtype, page_size, layout):
    """The pool of the device, which is the CPU here, and that of the host."""
    size = PAGES * page_size
    common = {"device_capacity_tokens": size, "start_layer": 0, "end_layer": LAYERS - 1, "pin_memory": False}
    if is_mla:
        device = MLATokenToKVPool(size, page_size, dtype, 32, 16, LAYERS, "cpu", False)
        kind, common = MLATokenToKVPoolHost, {**common, "target_layer_num": LAYERS}
    else:
        device = MHATokenToKVPool(size, page_size, dtype, 2, 16, LAYERS, "cpu", False)
        kind = MHATokenToKVPoolHost
    return device, kind(device.get_device_pool_infos()[0].buffer_info, 2, 0, page_size, layout, **common)


def make_pools_with_draft(geometry, dtype, page_size, layout):
    """The pools of `--enable-unified-memory` for a model with MLA. Each page has the values of a draft model too."""
    draft = DraftPartDecl(name="draft.full", lifetime=FullLifetime(), geometry=geometry, runner_layers=((0,),))
    spec = MLASubPoolSpec(name="full", layer_num=LAYERS, grow_direction="down", draft_part=draft, kv_lora_rank=32, qk_rope_head_dim=16, store_dtype=dtype)
    band = ArenaBand(name="full", entry_bytes=spec.entry_bytes(), unit_entries=page_size, grow_direction="down", zero_on_handout=True)
    arena = KVArena(bands=[band], total_bytes=(PAGES + 1) * band.unit_bytes, sink_bytes=band.unit_bytes, device="cpu")
    device = MLAView(arena=arena, spec=spec, kv_cache_dtype=dtype, page_size=page_size)
    options = HostPoolOptions(ratio=2, size=0, page_size=page_size, layout=layout, allocator_type="default", pool_label="kv", pin_memory=False)
    return device, device.host_layout().build(options)


class Engine:
    def __init__(self, controller):
        self.controller, self.pool, self.backend = controller, controller.mem_pool_host, controller.storage_backend
        self.memory = self.pool.kv_buffer.view(torch.uint8)
        self.memory.random_(256)
        # Some pools give a page its location only now.
        assert self.pool.alloc(2 * PAGES * self.pool.page_size) is not None

    def indices(self, pages):
        size = self.pool.page_size
        return torch.cat([torch.arange(page * size, (page + 1) * size) for page in pages])

    def pages(self, pages=range(2 * PAGES)):
        """The bytes of pages, by other code than that which gives the backend its pointers."""
        found = [self.pool.get_data_page(page * self.pool.page_size) for page in pages]
        return [page.view(torch.uint8).numpy().tobytes() for page in found]

    def store(self, keys, pages):
        self.controller.write_storage(self.indices(pages), [], keys)
        assert self.controller.ack_backup_queue.get(timeout=60).completed_tokens == len(keys) * self.pool.page_size
        return self.pages(pages)

    def load(self, keys, pages):
        """How many pages SGLang takes as loaded."""
        return self.controller.page_get_func(PrefetchOperation("request", []), keys, self.indices(pages))


@pytest.fixture(scope="module")
def parser():
    parser = argparse.ArgumentParser()
    ServerArgs.add_cli_args(parser)
    return parser


@pytest.fixture
def start(printed, parser, monkeypatch):
    """Starts the cache controller of one rank, with the printed command line and further arguments."""
    # The controller would compile C++ to hash tokens, but the tests bring their own keys.
    monkeypatch.setattr("sglang.srt.managers.cache_controller.ensure_native_hash", lambda: None)
    controllers = []

    def start(more="", *, settings=(), is_mla=False, draft=None, dtype=torch.bfloat16, tp=(0, 1), pp=(0, 1)):
        arguments = parser.parse_args(printed("python -m sglang.launch_server") + more.split())
        shape = dtype, arguments.page_size, arguments.hicache_mem_layout
        device, host = make_pools_with_draft(draft, *shape) if draft else make_pools(is_mla, *shape)
        names = ("model_path", "revision", "weight_version", "load_format", "kv_cache_dtype", "quantization")
        names += ("speculative_draft_model_path", "speculative_draft_model_revision")
        model = {name: getattr(arguments, name) for name in names}
        ranks = {"tp_rank": tp[0], "pp_rank": pp[0], "attn_dcp_rank": 0}
        with get_context().override_server_args(tp_size=tp[1], pp_size=pp[1], **model), get_parallel().override(**ranks):
            controller = HiCacheController(
                TokenToKVPoolAllocator(device.size, dtype, "cpu", device, False),
                host,
                arguments.page_size,
                tp_group=None,
                load_cache_event=threading.Event(),
                storage_backend=arguments.hicache_storage_backend,
                # Servers of different models can have the same name.
                model_name="default",
                storage_backend_extra_config=json.loads(arguments.hicache_storage_backend_extra_config) | dict(settings),
            )
        controllers.append(controller)
        return Engine(controller)

    yield start
    for controller in controllers:
        controller.detach_storage_backend()
    assert "penstock.kv" not in [thread.name for thread in threading.enumerate()]


@pytest.mark.parametrize("interface_v1", [1, 0])
@pytest.mark.parametrize("layout", ["page_first", "page_first_direct", "layer_first"])
@pytest.mark.parametrize("is_mla", [False, True])
def test_tr10_another_engine_loads_the_pages(start, is_mla, layout, interface_v1):
    first, second = (
        start(f"--hicache-mem-layout {layout}", is_mla=is_mla, settings={"interface_v1": interface_v1}) for _ in range(2)
    )
    values = first.store(KEYS[:3], [5, 0, 2])
    assert [second.backend.batch_exists(keys) for keys in (KEYS, KEYS[::-1], KEYS[1:3])] == [3, 0, 2]
    assert [second.backend.exists(key) for key in KEYS[2:]] == [True, False]
    expected = second.pages()
    expected[1], expected[7], expected[6] = values
    assert second.load(KEYS, [1, 7, 6, 3]) == 3
    assert second.pages() == expected


def test_tr10_other_models_layouts_and_ranks_are_kept_apart(start):
    # The pages of most of them have the same length, so only the keys can prevent a mistake.
    variants = [
        start(),
        start("--model-path Qwen/Qwen3-8B-Base"),
        start("--revision older"),
        start("--quantization fp8"),
        start("--load-format dummy"),
        start("--weight-version 2"),
        start("--speculative-draft-model-path draft"),
        start("--speculative-draft-model-path draft --speculative-draft-model-revision older"),
        start(dtype=torch.float16),
        start("--kv-cache-dtype fp8_e5m2", dtype=torch.float8_e5m2),
        start("--kv-cache-dtype fp8_e4m3", dtype=torch.float8_e4m3fn),
        start("--hicache-mem-layout page_first_direct"),
        start("--page-size 32"),
        start(settings={"interface_v1": 0}),
        start(settings={"namespace": "step 2000"}),
        *(start(tp=(rank, 2)) for rank in range(2)),
        *(start(pp=(rank, 2)) for rank in range(2)),
    ]
    values = []
    for at, engine in enumerate(variants):
        assert engine.backend.batch_exists(KEYS) == 0, at
        values.append(engine.store(KEYS[:1], [0]))
    for engine, value in zip(variants, values):
        assert engine.load(KEYS[:1], [1]) == 1 and engine.pages([1]) == value


@pytest.mark.parametrize("draft", [None, MLA_DRAFT], ids=["alone", "draft"])
def test_tr10_with_mla_all_ranks_load_what_the_first_has_stored(start, draft):
    first, second = (start(is_mla=True, draft=draft, tp=(rank, 2)) for rank in range(2))
    values = first.store(KEYS[:1], [0])
    assert second.load(KEYS[:1], [4]) == 1 and second.pages([4]) == values


@pytest.mark.parametrize("interface_v1", [1, 0])
def test_tr10_with_mla_and_a_draft_model_with_mha_each_rank_loads_its_own_pages(start, interface_v1):
    ranks = [start(draft=MHA_DRAFT, tp=(rank, 2), settings={"interface_v1": interface_v1}) for rank in range(2)]
    values = [rank.store(KEYS[:2], [3, 0]) for rank in ranks]
    assert values[0] != values[1]
    assert [rank.load(KEYS[:2], [4, 6]) for rank in ranks] == [2, 2]
    assert [rank.pages([4, 6]) == own for rank, own in zip(ranks, values)] == [True, True]


@pytest.mark.parametrize("damage", ["removed", "cut"])
def test_tr10_half_a_page_is_a_miss_and_is_stored_again(start, client, directory, damage):
    first, second = start(), start()
    values = first.store(KEYS[:3], [0, 1, 2])
    path = f"{directory}/{max(name for name in client.listdir(directory) if KEYS[1] in name)}"
    if damage == "removed":
        client.remove(path)
    else:
        client.open(path, "wb").close()
    assert second.backend.batch_get_v1(KEYS[:3], second.indices([0, 1, 2])) == [True, False, True]
    until("the first key", lambda: second.backend.batch_exists(KEYS) == 1)
    second.controller.detach_storage_backend()
    first.store(KEYS[:3], [0, 1, 2])
    assert first.load(KEYS[:3], [3, 4, 5]) == 3 and first.pages([3, 4, 5]) == values


def test_tr10_single_tensors_come_back(start):
    backend = start(settings={"interface_v1": 0}).backend
    value = torch.rand(100, 2).to(torch.bfloat16)[:, 0]
    assert backend.set(KEYS[0], value)
    assert backend.get(KEYS[0], torch.zeros(100, dtype=torch.bfloat16)).equal(value)
    assert backend.get(KEYS[1], torch.zeros(100)) is None


def test_tr10_clearing_leaves_other_models(start):
    engines = [start(), start("--model-path other")]
    for engine in engines:
        engine.store(KEYS, range(4))
    engines[0].backend.clear()
    assert [sum(map(engine.backend.exists, KEYS)) for engine in engines] == [0, 4]


def test_tr10_what_cannot_work_is_refused_at_the_start(start):
    engine = start()
    engine.backend.register_mem_host_pool_v2(engine.pool, PoolName.KV)
    with pytest.raises(NotImplementedError, match="`mamba`"):
        engine.backend.register_mem_host_pool_v2(engine.pool, PoolName.MAMBA)
    with pytest.raises(NotImplementedError, match="`LogicalHostPool`"):
        engine.backend.register_mem_pool_host(LogicalHostPool(64, 64))
    with pytest.raises(ValueError, match="add `directory`"):
        start(settings={"directory": None})


def test_tr6_the_limits_reach_the_cluster(start, directory, set_cache_calls):
    start(settings={"max_bytes": 1 << 30}).store(KEYS[:1], [0])
    assert set_cache_calls == [(directory, {"max_bytes": 1 << 30, "max_age": None})]
