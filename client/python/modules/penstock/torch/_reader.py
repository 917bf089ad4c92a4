"""Loads a checkpoint or a model with few large requests."""

import errno
import io
import math
import mmap
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import numpy
import torch
from torch import _weights_only_unpickler, serialization
from torch.distributed.checkpoint.filesystem import FileSystemReader
from torch.distributed.checkpoint.metadata import Metadata, MetadataIndex
from torch.distributed.checkpoint.planner import LoadItemType, LoadPlan, LoadPlanner, ReadItem
from torch.futures import Future

from penstock.torch import _files, _safetensors
from penstock.torch._files import StrPath

Part = TypeVar("Part")

# How much is read at once. A load needs this much memory besides the tensors, or as much as its largest item.
BATCH_BYTES = 64 << 20
BATCH_ITEMS = 1024

# Each item starts at a multiple of this in memory, which suits all types of tensors.
ALIGNMENT = 64

# `torch.save` writes about 1 KiB before and after the elements of a tensor. For a large item, these edges are read first.
EDGE_BYTES = 8 << 10
LARGE_BYTES = 256 << 10


class _Piece(NamedTuple):
    """The range of a file that an item of the plan needs."""

    file: Path
    offset: int
    length: int
    item: ReadItem
    # The whole rows that the range contains, if it has nothing else.
    rows: _safetensors.Stored | None


class CheckpointReader(FileSystemReader):  # type: ignore[misc]
    """The `storage_reader` for `dcp.load`. It also loads what DCP's own writer has saved.

    If the checkpoint is replaced during the load, the load fails. Some tensors may have been changed by then. A save by
    DCP's own writer that is still under way is not noticed, because it changes the files in place.
    """

    def __init__(self, path: StrPath, cluster: StrPath | None = None) -> None:
        super().__init__(path)
        self._cluster = cluster
        self.reset(path)

    def reset(self, checkpoint_id: StrPath | None = None) -> None:
        super().reset()
        if checkpoint_id:
            self.fs = _files.select(checkpoint_id, self._cluster)
            self.path = self.fs.init_path(checkpoint_id)

    @property
    def checkpoint_id(self) -> str:
        return self.fs.checkpoint_id(self.path)

    def read_metadata(self, *args: Any, **kwargs: Any) -> Metadata:
        self._metadata_path = self._get_metadata_path(kwargs.get("rank"))
        self._version = _files.version(self.fs, self._metadata_path)
        return super().read_metadata(*args, **kwargs)

    def read_data(self, plan: LoadPlan, planner: LoadPlanner) -> "Future[None]":
        try:
            scratch = _allocate(BATCH_BYTES)
            for batch in _batches(self._pieces(plan.items), lambda piece: piece.length):
                needed = sum(_aligned(piece.length) for piece in batch)
                if len(scratch) < needed:
                    scratch = _allocate(needed)
                self._load(batch, scratch, planner)
        finally:
            # All ranks have read the metadata before any of them gets here. So if none of them sees a change, all have
            # read the same checkpoint, and none of its files was removed meanwhile.
            if _files.version(self.fs, self._metadata_path) != self._version:
                raise RuntimeError(f"the checkpoint {self.path} was replaced or removed during the load; load it again")
        done: Future[None] = Future()
        done.set_result(None)
        return done

    def _pieces(self, items: Sequence[ReadItem]) -> list[_Piece]:
        """What the items need, in the order of files and offsets."""
        stored = self._stored(items)
        pieces = []
        for item in items:
            where = self.storage_data[item.storage_index]
            file = self.path / where.relative_path
            if item.type == LoadItemType.BYTE_IO or item.storage_index not in stored:
                pieces.append(_Piece(file, where.offset, where.length, item, None))
                continue
            offset, dtype, shape = stored[item.storage_index]
            if shape:
                if item.storage_offsets[0] + item.lengths[0] > shape[0]:
                    raise ValueError(f"the checkpoint is damaged: {item.storage_index.fqn} has too few rows in {file}")
                offset += item.storage_offsets[0] * math.prod(shape[1:]) * dtype.itemsize
                shape = [item.lengths[0], *shape[1:]]
            rows = _safetensors.Stored(offset, dtype, shape)
            pieces.append(_Piece(file, offset, rows.length, item, rows))
        return sorted(pieces, key=lambda piece: (piece.file, piece.offset))

    def _stored(self, items: Sequence[ReadItem]) -> dict[MetadataIndex, _safetensors.Stored]:
        """Where the elements of tensors are: of all with the format safetensors, and of large ones that `torch.save` wrote."""
        places = {it.storage_index: self.storage_data[it.storage_index] for it in items if it.type != LoadItemType.BYTE_IO}
        places = {index: at for index, at in places.items() if not at.transform_descriptors}
        offsets = {self.path / at.relative_path: at.offset for at in places.values()}
        starts = _files.read_bytes(self.fs, {file: (file, offset, _safetensors.START) for file, offset in offsets.items()})
        lengths = {file: _safetensors.header_length(start) for file, start in starts.items()}
        headers = _files.read_bytes(self.fs, {file: (file, offsets[file], length) for file, length in lengths.items() if length})
        tensors = {file: _safetensors.tensors(header, offsets[file]) for file, header in headers.items()}
        stored, edges = {}, {}
        for index, at in places.items():
            file = self.path / at.relative_path
            if file in tensors:
                stored[index] = tensors[file][index.fqn]
            elif at.length >= LARGE_BYTES:
                edges[index, 0] = file, at.offset, EDGE_BYTES
                edges[index, 1] = file, at.offset + at.length - EDGE_BYTES, EDGE_BYTES
        read = _files.read_bytes(self.fs, edges)
        for index, at in places.items():
            if (index, 0) in read and (found := _between(read[index, 0], read[index, 1], at.offset, at.length)):
                stored[index] = found
        return stored

    def _load(self, batch: Sequence[_Piece], scratch: torch.Tensor, planner: LoadPlanner) -> None:
        """Reads pieces into their tensors if possible, and otherwise by way of `scratch`."""
        targets = _targets(batch, planner)
        memories, used = [], 0
        for piece, target in zip(batch, targets):
            if target is None:
                memories.append(scratch[used : used + piece.length])
                used += _aligned(piece.length)
            else:
                memories.append(target.as_strided([target.numel()], [1]).view(torch.uint8))
        ranges = [(it.file, it.offset, memory.numpy().data) for it, memory in zip(batch, memories) if it.length]
        _files.read_exactly(self.fs, ranges)
        for piece, target, memory in zip(batch, targets, memories):
            if piece.item.type == LoadItemType.BYTE_IO:
                planner.load_bytes(piece.item, self._decode(piece, memory))
                continue
            if target is None:
                tensor = self._decode(piece, memory)
                target = self._resolve_item(piece.item, tensor, planner)
                target.copy_(tensor)
            planner.commit_tensor(piece.item, target)

    def _decode(self, piece: _Piece, memory: torch.Tensor) -> Any:
        """The tensor of an item, or a stream with its bytes."""
        item = piece.item
        if item.type == LoadItemType.BYTE_IO or self.storage_data[item.storage_index].transform_descriptors:
            return self._load_item(item, io.BytesIO(memory.numpy().data))
        if piece.rows is None:
            tensor, first = _saved_tensor(memory.numpy().data), 0
        else:
            tensor, first = memory.view(piece.rows.dtype).view(piece.rows.shape), 1
        for dimension in range(first, tensor.dim()):
            offset, length = item.storage_offsets[dimension], item.lengths[dimension]
            # Some kinds of tensors cannot be sliced.
            if (offset, length) != (0, tensor.size(dimension)):
                tensor = tensor.narrow(dimension, offset, length)
        return tensor


class _MemoryFile(io.RawIOBase):
    """Reads from memory. `io.BytesIO` would copy all of it first."""

    def __init__(self, memory: memoryview) -> None:
        self._memory = memory
        self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._position = offset + (0, self._position, len(self._memory))[whence]
        return self._position

    def readinto(self, buffer: Any) -> int:
        part = self._memory[self._position : self._position + len(buffer)]
        buffer[: len(part)] = part
        self._position += len(part)
        return len(part)


def _saved_tensor(memory: memoryview) -> torch.Tensor:
    """What `torch.load` returns with `weights_only`, but as a view of the memory. PyTorch has no public function for it."""
    with serialization._open_zipfile_reader(_MemoryFile(memory)) as archive:
        storage = torch.frombuffer(memory, dtype=torch.uint8).untyped_storage()
        return serialization._load(archive, "cpu", _weights_only_unpickler, overall_storage=storage, weights_only=True)


def _between(first: bytes, last: bytes, offset: int, length: int) -> _safetensors.Stored | None:
    """The tensor of an item that has these edges, if all bytes between them are its elements, as they are in memory."""
    # Pages that are not touched take no memory.
    memory = memoryview(mmap.mmap(-1, length, flags=mmap.MAP_PRIVATE))
    memory[: len(first)], memory[-len(last) :] = first, last
    try:
        with serialization._open_zipfile_reader(_MemoryFile(memory)) as archive:
            is_native = archive.get_record("byteorder") == sys.byteorder.encode()
        tensor = _saved_tensor(memory) if is_native else None
    except Exception:
        # Such an item has more than a tensor between its edges. It is read as a whole, which also reports damage.
        return None
    if tensor is None or not _is_plain(tensor):
        return None
    start = tensor.data_ptr() - torch.frombuffer(memory, dtype=torch.uint8).data_ptr()
    fills = 0 <= start <= len(first) and length - len(last) <= start + tensor.nbytes <= length
    return _safetensors.Stored(offset + start, tensor.dtype, list(tensor.shape)) if fills else None


def _is_plain(tensor: torch.Tensor) -> bool:
    """Whether the memory of a tensor is just its elements in their order."""
    is_dense = type(tensor) is torch.Tensor and tensor.layout == torch.strided and not (tensor.is_quantized or tensor.is_nested)
    return is_dense and tensor.is_cpu and tensor.is_contiguous() and not (tensor.is_conj() or tensor.is_neg())


def load_file(path: StrPath, device: str | torch.device = "cpu", cluster: StrPath | None = None) -> dict[str, torch.Tensor]:
    """The tensors of a file with the format safetensors, as `safetensors.torch.load_file` returns them.

    Their bytes are read directly into them, with many requests at a time. The load fails if the file is replaced meanwhile.
    """
    files = _files.select(path, cluster)
    file = files.init_path(path)
    version = _files.version(files, file)
    if version is None:
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(file))
    length = _safetensors.header_length(_files.read_bytes(files, {0: (file, 0, min(version[1], _safetensors.START))})[0])
    if length is None or length > version[1]:
        raise ValueError(f"{file} does not have the format safetensors")
    stored = _safetensors.tensors(_files.read_bytes(files, {0: (file, 0, length)})[0], 0)
    tensors, names = {}, sorted(stored, key=lambda name: stored[name].offset)
    # Before any memory is allocated for them.
    if any(it.offset + it.length > version[1] for it in stored.values()):
        raise EOFError(f"{file} is damaged: it ends before its tensors do")
    for batch in _batches(names, lambda name: stored[name].length):
        memories = {name: _allocate(stored[name].length) for name in batch if stored[name].length}
        _files.read_exactly(files, [(file, stored[name].offset, memory.numpy().data) for name, memory in memories.items()])
        for name in batch:
            _, dtype, shape = stored[name]
            tensor = memories[name].view(dtype).view(shape) if name in memories else torch.empty(shape, dtype=dtype)
            tensors[name] = tensor.to(device)
    if _files.version(files, file) != version:
        raise RuntimeError(f"{file} was replaced or removed during the load; load it again")
    return tensors


def _allocate(length: int) -> torch.Tensor:
    # NumPy asks for huge pages, which saves most page faults.
    return torch.from_numpy(numpy.empty(length, dtype=numpy.uint8))


def _aligned(length: int) -> int:
    return length + -length % ALIGNMENT


def _batches(pieces: Sequence[Part], length_of: Callable[[Part], int]) -> Iterator[list[Part]]:
    batch: list[Part] = []
    length = 0
    for piece in pieces:
        if batch and (length + length_of(piece) > BATCH_BYTES or len(batch) == BATCH_ITEMS):
            yield batch
            batch, length = [], 0
        batch.append(piece)
        length += length_of(piece)
    if batch:
        yield batch


def _targets(batch: Sequence[_Piece], planner: LoadPlanner) -> list[torch.Tensor | None]:
    """For each piece, the tensor that its bytes can be read into as they are."""
    targets: list[torch.Tensor | None] = [None] * len(batch)
    if not planner.supports_batched_resolve:
        return targets
    suitable = {}
    for index, piece in enumerate(batch):
        if piece.rows is not None and piece.length:
            tensor = planner.resolve_tensor(piece.item).detach()
            is_same = tensor.dtype == piece.rows.dtype and list(tensor.shape) == piece.rows.shape == [*piece.item.lengths]
            if is_same and _is_plain(tensor):
                suitable[index] = tensor
    # Tied weights share their memory, and only one range at a time can be read into it.
    end = 0
    for index, tensor in sorted(suitable.items(), key=lambda entry: entry[1].data_ptr()):
        if tensor.data_ptr() >= end:
            targets[index], end = tensor, tensor.data_ptr() + tensor.nbytes
    return targets
