"""Saves a checkpoint that appears as a whole or not at all. `_staging` explains how."""

import contextlib
import copy
import dataclasses
import threading
import uuid
import weakref
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from torch.distributed.checkpoint.filesystem import FileSystemWriter, SerializationFormat
from torch.distributed.checkpoint.metadata import Metadata
from torch.distributed.checkpoint.planner import SavePlan, SavePlanner
from torch.distributed.checkpoint.storage import WriteResult
from torch.futures import Future

from penstock.torch import _files, _safetensors, _staging
from penstock.torch._files import StrPath


@dataclasses.dataclass
class _Assignment:
    """What the coordinator tells a rank in its plan."""

    rank: int
    # The name of the staging directory. It is `None` after its use, because a planner may cache the plan.
    staging: str | None

    # DCP begins the names of the files with this. No two checkpoints have a name in common, so a reader that has the
    # metadata of one never opens a file of another.
    prefix: str = ""


class _Selection(threading.local):
    """The `checkpoint_id` of the save in this thread. Another save may reset the same writer before this one writes."""

    writer: "weakref.ref[CheckpointWriter] | None" = None
    files: _files.Files
    path: StrPath


_selection = _Selection()


class CheckpointWriter(FileSystemWriter):  # type: ignore[misc]
    """The `storage_writer` for `dcp.save` and `dcp.async_save`.

    The checkpoint appears as a whole or not at all. An earlier one at the same path stays complete until the new one is
    durable, and is removed then. The path must not contain anything else.

    If two jobs save to the same path at the same time, the save that began first can fail.
    """

    def __init__(
        self,
        path: StrPath,
        cluster: StrPath | None = None,
        thread_count: int = 4,
        *,
        serialization_format: SerializationFormat = SerializationFormat.TORCH_SAVE,
        cache_staged_state_dict: bool = False,
    ) -> None:
        """Each rank writes `thread_count` files at the same time. The other options are those of DCP's own writer."""
        if thread_count < 1:
            raise ValueError(f"thread_count is {thread_count}, but must be at least 1")
        super().__init__(
            path,
            thread_count=thread_count,
            serialization_format=serialization_format,
            cache_staged_state_dict=cache_staged_state_dict,
        )
        self._cluster = cluster
        # On the coordinator: the saves that have begun, by thread. A program may start one before another has ended.
        self._saves: dict[int, CheckpointWriter] = {}
        if path:
            self._select(_files.select(path, cluster), path)

    def reset(self, checkpoint_id: StrPath | None = None) -> None:
        if checkpoint_id:
            files = _files.select(checkpoint_id, self._cluster)
            _selection.writer, _selection.files, _selection.path = weakref.ref(self), files, files.init_path(checkpoint_id)
            self._select(files, checkpoint_id)

    @property
    def checkpoint_id(self) -> str:
        return self.fs.checkpoint_id(self._destination)

    def set_up_storage_writer(self, is_coordinator: bool, *args: Any, **kwargs: Any) -> None:
        super().set_up_storage_writer(is_coordinator, *args, **kwargs)
        if not self.use_collectives:
            raise ValueError("a checkpoint cannot appear as a whole with use_collectives=False; remove that option")

    def prepare_local_plan(self, plan: SavePlan) -> SavePlan:
        if self.serialization_format == SerializationFormat.SAFETENSORS:
            # DCP would keep only one of the shards that go to the same file.
            for name, shards in Counter(item.index.fqn for item in plan.items).items():
                if shards > 1:
                    raise ValueError(f"safetensors cannot store {shards} shards of {name} on one rank; use TORCH_SAVE")
        return plan

    def prepare_global_plan(self, plans: list[SavePlan]) -> list[SavePlan]:
        save = self._copy()
        save.save_id = str(uuid.uuid4())
        save.path = _staging.begin(save.fs, save._destination)
        self._saves[threading.get_ident()] = save
        return [dataclasses.replace(plan, storage_data=_Assignment(rank, save.path.name)) for rank, plan in enumerate(plans)]

    def write_data(self, plan: SavePlan, planner: SavePlanner) -> "Future[list[WriteResult]]":
        assignment: _Assignment = plan.storage_data
        name, assignment.staging = assignment.staging, None
        assignment.prefix = f"__{assignment.rank}_{uuid.uuid4().hex}_"
        save = self._copy()
        _selection.writer = None
        save.path = save._destination.parent / name if name else _staging.find(save.fs, save._destination)
        if self.serialization_format == SerializationFormat.SAFETENSORS:
            planner = _safetensors.Planner(planner)
        with save._writing():
            written = FileSystemWriter.write_data(save, plan, planner)
            # DCP does not notice if one of its threads ends without an `Exception`.
            if len(written.wait()) != len(plan.items):
                raise RuntimeError(f"the checkpoint {save._destination} was not saved, because a thread has ended early")
        return written

    def finish(self, metadata: Metadata, results: list[list[WriteResult]]) -> None:
        save = self._saves.pop(threading.get_ident())
        with save._writing():
            FileSystemWriter.finish(save, metadata, results)
            written = {result.storage_data.relative_path for some in results for result in some}
            if missing := written.difference(save.fs.names(save.path)):
                raise RuntimeError(
                    f"the checkpoint {save._destination} was not saved, because {min(missing)} is missing in "
                    f"{save.path}; check that no other program removes files there"
                )
            _staging.publish(save.fs, save.path, save._destination)

    def _copy(self) -> "CheckpointWriter":
        """A writer for one save. DCP writes to its `path`, which is the staging directory."""
        save = copy.copy(self)
        if _selection.writer and _selection.writer() is self:
            save._select(_selection.files, _selection.path)
        return save

    def _select(self, files: _files.Files, path: StrPath) -> None:
        self.fs = files
        self._destination: Path = files.init_path(path)
        self.sync_files = isinstance(files, _files.HostFiles)

    @contextlib.contextmanager
    def _writing(self) -> Iterator[None]:
        """Explains the errors that the removal of the staging directory causes."""
        self.fs.refresh()
        try:
            yield
        except OSError as error:
            self.fs.refresh()
            if self.fs.exists(self.path):
                raise
            raise _staging.superseded(self._destination) from error
