"""A storage backend for the hierarchical cache of SGLang 1.0. docs/use/serving.md has the command line."""

import ctypes
from typing import Any

import torch
from sglang.version import __version__

from penstock.engines._versions import require_version

# Other versions may lack what is imported below.
require_version("SGLang", __version__, supported="1.0")

from sglang.srt.mem_cache.hicache_storage import HiCacheStorage, HiCacheStorageConfig, PoolName
from sglang.srt.mem_cache.pool_host import HostKVCache
from sglang.srt.runtime_context import get_model, get_serving, get_spec

from penstock.client import Client
from penstock.engines._keys import key_prefix
from penstock.kv import Store

# The arguments of the server that change the keys and values of a model. The host pool does not show them: for example,
# its type is `uint8` for all formats of FP8.
MODEL_ARGUMENTS = (
    "model_path",
    "revision",
    "json_model_override_args",
    "dtype",
    "kv_cache_dtype",
    "quantization",
    "quantization_param_path",
)
# With speculative decoding, a page can have the keys and values of the draft model too.
DRAFT_ARGUMENTS = (
    "speculative_algorithm",
    "speculative_draft_model_path",
    "speculative_draft_model_revision",
    "speculative_draft_model_quantization",
    "speculative_draft_kv_cache_dtype",
    "speculative_draft_load_format",
)


class HiCachePenstock(HiCacheStorage):
    """Stores the pages of SGLang's host pool.

    With the setting `interface_v1`, pages are read and written in place. Each contiguous part of a page is a value then,
    such as its keys and its values, and a page exists if all parts do. Without the setting, SGLang copies each page
    into one tensor, and calls `batch_get` and `batch_set`.
    """

    def __init__(self, storage_config: HiCacheStorageConfig, kwargs: dict[str, Any]) -> None:
        self._config = storage_config
        self._settings = settings = storage_config.extra_config
        if not settings.get("directory"):
            raise ValueError("the Penstock backend has no directory; add `directory` to its settings")
        self._store = Store(
            settings["directory"],
            settings.get("cluster"),
            overwrite=False,
            max_bytes=settings.get("max_bytes"),
            max_age=settings.get("max_age"),
        )

    def register_mem_pool_host(self, mem_pool_host: HostKVCache) -> None:
        """SGLang calls this before all other methods."""
        if not isinstance(mem_pool_host, HostKVCache):
            # The indices of such a pool are not places in its memory.
            raise _unsupported(type(mem_pool_host).__name__)
        super().register_mem_pool_host(mem_pool_host)
        pool, config, model = mem_pool_host, self._config, get_model()
        self._parts = [""]
        if self._settings.get("interface_v1"):
            self._parts = [f"-{part}" for part in range(_count_parts(pool))]
        self._prefix = key_prefix(
            sglang=__version__,
            namespace=self._settings.get("namespace", ""),
            name=config.model_name,
            model={name: getattr(model, name) for name in MODEL_ARGUMENTS},
            draft={name: getattr(get_spec(), name) for name in DRAFT_ARGUMENTS},
            # The format `dummy` gives the model random weights.
            weights=(get_serving().weight_version, model.load_format == "dummy"),
            pool=(type(pool).__name__, pool.layout, pool.dtype, pool.page_size, pool.size_per_token),
            layers=(pool.start_layer, pool.end_layer),
            # With MLA, all ranks have the same pages, unless these contain the heads of a draft model with MHA.
            tp=(None if config.is_rank_replicated else config.tp_rank, config.tp_size),
            pp=(config.pp_rank, config.pp_size),
            cp=(config.attn_cp_rank, config.attn_cp_size, config.dcp_rank, config.dcp_size),
        )

    def register_mem_host_pool_v2(self, host_pool: HostKVCache, host_pool_name: PoolName) -> None:
        if host_pool_name != PoolName.KV:
            raise _unsupported(host_pool_name)

    def batch_exists(self, keys: list[str], extra_info: object = None) -> int:
        return self._store.prefix(self._part_keys(keys)) // len(self._parts)

    def batch_get_v1(self, keys: list[str], host_indices: torch.Tensor, extra_info: object = None) -> list[bool]:
        return self._by_page(self._load(self._part_keys(keys), self._part_buffers(host_indices)))

    def batch_set_v1(self, keys: list[str], host_indices: torch.Tensor, extra_info: object = None) -> list[bool]:
        return self._by_page(self._store.set(self._part_keys(keys), self._part_buffers(host_indices)))

    def batch_get(
        self, keys: list[str], target_locations: Any = None, target_sizes: object = None
    ) -> list[torch.Tensor | None]:
        results = self._load([self._prefix + key for key in keys], [_bytes_of(page) for page in target_locations])
        return [page if result else None for page, result in zip(target_locations, results)]

    def batch_set(
        self, keys: list[str], values: Any = None, target_locations: object = None, target_sizes: object = None
    ) -> bool:
        buffers = [_bytes_of(page.contiguous()) for page in values]
        return all(self._store.set([self._prefix + key for key in keys], buffers))

    def get(self, key: str, target_location: Any = None, target_sizes: object = None) -> torch.Tensor | None:
        return self.batch_get([key], [target_location])[0]

    def set(self, key: str, value: Any = None, target_location: object = None, target_sizes: object = None) -> bool:
        return self.batch_set([key], [value])

    def exists(self, key: str) -> bool:
        return self.batch_exists([key]) == 1

    def clear(self) -> None:
        """Removes the pages that this rank could load. Those of other models in the directory stay."""
        directory = self._settings["directory"]
        with Client(self._settings.get("cluster")) as client:
            # Our keys have no character that is escaped, so they are the names of their files.
            keys = [name for name in client.listdir(directory) if name.startswith(self._prefix)]
        self._store.delete(keys)

    def close(self) -> None:
        self._store.close()

    def _load(self, keys: list[str], buffers: list[memoryview]) -> list[bool]:
        results = self._store.get(keys, buffers)
        if failed := [key for key, result in zip(keys, results) if not result]:
            # A value that exists is never stored again, so one that cannot be read must go.
            self._store.start_delete(failed)
        return results

    def _part_keys(self, keys: list[str]) -> list[str]:
        return [self._prefix + key + part for key in keys for part in self._parts]

    def _part_buffers(self, host_indices: torch.Tensor) -> list[memoryview]:
        pointers, lengths = self.mem_pool_host.get_page_buffer_meta(host_indices)
        parts = zip(pointers, lengths, strict=True)
        return [memoryview((ctypes.c_ubyte * length).from_address(pointer)) for pointer, length in parts]

    def _by_page(self, results: list[bool]) -> list[bool]:
        count = len(self._parts)
        return [all(results[start : start + count]) for start in range(0, len(results), count)]


def _count_parts(pool: HostKVCache) -> int:
    """The number of contiguous parts of each page."""
    if pool.stores_page_envelope:
        # The pools of `--enable-unified-memory` have no address for a page that is not allocated yet.
        return 1
    pointers, _ = pool.get_page_buffer_meta(torch.arange(pool.page_size))
    return len(pointers)


def _unsupported(pool: str) -> NotImplementedError:
    message = f"the Penstock backend cannot store the pool `{pool}` of this model; use SGLang's backend `file` on a mount"
    return NotImplementedError(message)


def _bytes_of(page: torch.Tensor) -> memoryview:
    """The memory of a tensor. NumPy does not know types such as `bfloat16`."""
    return memoryview(page.view(torch.uint8).numpy())
