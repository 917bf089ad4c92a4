"""A secondary tier for the offloading connector of vLLM 0.36. docs/use/serving.md has the command line."""

import dataclasses
from collections.abc import Iterable
from itertools import compress
from typing import Any

from vllm.version import __version__

from penstock.engines._versions import require_version

# Other versions may lack what is imported below.
require_version("vLLM", __version__, supported="0.36")

from vllm.v1.kv_offload.async_lookup import AsyncLookupManager
from vllm.v1.kv_offload.base import (
    Locality,
    LookupResult,
    Medium,
    OffloadingSpec,
    ReqContext,
    ScheduleEndContext,
)
from vllm.v1.kv_offload.tiering.base import JobResult, ParentContext, SecondaryTierManager, TransferJob

from penstock._batches import log
from penstock.engines._keys import key_prefix
from penstock.kv import Batch, Store


class PenstockTier(SecondaryTierManager):
    """Stores each chunk of vLLM's cache in CPU memory as one value.

    The methods run in the scheduler. After the constructor, only `drain_jobs` and `shutdown` wait for the cluster.
    """

    medium = Medium.STORAGE

    def __init__(
        self,
        offloading_spec: OffloadingSpec,
        parent_ctx: ParentContext,
        tier_type: str,
        *,
        directory: str,
        cluster: str | None = None,
        namespace: str = "",
        max_bytes: int | None = None,
        max_age: float | None = None,
        lookup_timeout: float = 2.0,
        locality: str = "REMOTE",
        **common: Any,
    ) -> None:
        """`common` has the settings of all tiers, such as `access_mode`."""
        super().__init__(offloading_spec, parent_ctx, tier_type, **common)
        self.locality = Locality(locality)
        config = offloading_spec.config
        parallel = config.parallel
        self._prefix = key_prefix(
            vllm=__version__,
            namespace=namespace,
            model=config.model.name,
            dtype=config.model.dtype,
            # With LongRoPE, as in Phi-3, this selects the factors for the positions of all tokens.
            length=config.model.max_model_len,
            groups=[dataclasses.asdict(group) for group in config.groups],
            cache=dataclasses.asdict(config.cache),
            layout=(config.kv_cache_layout, config.canonical_layout, config.replicated_layout),
            bytes=(config.worker_kv_bytes_per_block, self.block_size_bytes),
            # A chunk has the parts of all workers. Replicas for data parallelism compute the same chunks.
            workers=(parallel.rank, parallel.world_size),
            parallel=(parallel.tp_size, parallel.pp_size, parallel.pcp_size, parallel.dcp_size),
        )
        self._store = Store(directory, cluster, overwrite=False, max_bytes=max_bytes, max_age=max_age)
        self._lookups = _Lookups(self, lookup_timeout)
        self._jobs: list[tuple[TransferJob, Batch]] = []
        self._skipped_loads: list[JobResult] = []

    def lookup(self, key: bytes, req_context: ReqContext) -> LookupResult:
        is_found = self._lookups.lookup(key, req_context)
        if is_found is None:
            return LookupResult.RETRY
        return LookupResult.HIT if is_found else LookupResult.MISS

    def on_schedule_end(self, context: ScheduleEndContext) -> None:
        self._lookups.flush()

    def on_request_finished(self, req_context: ReqContext) -> None:
        self._lookups.cleanup(req_context.req_id)

    def submit_store(self, job_metadata: TransferJob) -> None:
        batch = self._store.start_set(self._keys(job_metadata.keys), self._chunks(job_metadata))
        self._jobs.append((job_metadata, batch))

    def submit_load(self, job_metadata: TransferJob) -> None:
        # This allocates the memory of the job. It needs the manager's lock, which vLLM holds during this call.
        if not job_metadata.materialize():
            # The memory is full. vLLM computes the chunks instead, and expects a success from the tier.
            self._skipped_loads.append(JobResult(job_metadata.job_id, success=True))
            return
        batch = self._store.start_get(self._keys(job_metadata.keys), self._chunks(job_metadata))
        self._jobs.append((job_metadata, batch))

    def get_finished_jobs(self) -> list[JobResult]:
        ended: list[tuple[TransferJob, Batch]] = []
        running: list[tuple[TransferJob, Batch]] = []
        for job, batch in self._jobs:
            (ended if batch.has_ended() else running).append((job, batch))
        self._jobs = running
        skipped, self._skipped_loads = self._skipped_loads, []
        return skipped + [self._finish(job, batch) for job, batch in ended]

    def has_pending_work(self) -> bool:
        return bool(self._jobs or self._skipped_loads)

    def drain_jobs(self) -> None:
        for _, batch in self._jobs:
            batch.wait()

    def shutdown(self) -> None:
        self._lookups.shutdown()
        self._store.close()

    def _keys(self, keys: Iterable[bytes]) -> list[str]:
        return [self._prefix + key.hex() for key in keys]

    def _chunks(self, job: TransferJob) -> list[memoryview]:
        """The view has one row for each chunk."""
        return [self._primary_kv_view[row : row + 1] for row in job.chunk_ids.tolist()]

    def _finish(self, job: TransferJob, batch: Batch) -> JobResult:
        results = batch.wait()
        good = list(compress(job.keys, results))
        failed = [key for key, result in zip(job.keys, results) if not result]
        if not job.is_promotion:
            self._lookups.mark_present(good)
        elif failed:
            # Otherwise the request would try to load these chunks forever, instead of computing them.
            self._lookups.mark_miss(failed)
            if self.access_mode.can_write:
                # A value that exists is never stored again, so one that cannot be read must go.
                self._store.start_delete(self._keys(failed))
        return JobResult(
            job.job_id,
            success=not failed,
            successful_keys=good if job.is_promotion and failed else None,
            transfer_time=batch.seconds,
            transfer_bytes=len(good) * self.block_size_bytes,
        )


class _Lookups(AsyncLookupManager):
    """vLLM collects the keys of one step, asks for them in a thread of its own, and keeps the answers.

    A request is not scheduled before it has its answers. So a lookup that takes too long is a miss, and so are all further
    ones until it has ended. Otherwise a cluster that is down would stop the engine.
    """

    def __init__(self, tier: PenstockTier, timeout: float) -> None:
        self._tier = tier
        self._timeout = timeout
        self._latest: Batch | None = None
        super().__init__(tier.tier_type)

    def batch_lookup(self, keys: list[bytes], req_context: ReqContext) -> list[bool]:
        if self._latest is None or self._latest.has_ended():
            self._latest = self._tier._store.start_exists(self._tier._keys(keys))
            try:
                return self._latest.wait(self._timeout)
            except TimeoutError:
                message = "the cluster has not answered a lookup in %s seconds; all chunks are computed until it does"
                log.warning(message, self._timeout)
        return [False] * len(keys)
