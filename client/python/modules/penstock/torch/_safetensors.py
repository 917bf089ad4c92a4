"""The files that DCP writes with `SerializationFormat.SAFETENSORS`: which tensors they can have, and where these are.

Such a file has the values that are no tensors first. The rest has the format of safetensors: the length of a header in 8
bytes, the header in JSON, and the data. For every tensor, the metadata of DCP has only the offset of that rest.
"""

import json
import math
from typing import Any, NamedTuple

import torch
from torch.distributed.checkpoint.planner import SavePlanner, WriteItem

# The length of the header, and its first character. What `torch.save` writes has a zero there.
START = 9

TYPES = {
    "BOOL": torch.bool,
    "U8": torch.uint8,
    "U16": torch.uint16,
    "U32": torch.uint32,
    "U64": torch.uint64,
    "I8": torch.int8,
    "I16": torch.int16,
    "I32": torch.int32,
    "I64": torch.int64,
    "F8_E4M3": torch.float8_e4m3fn,
    "F8_E4M3FNUZ": torch.float8_e4m3fnuz,
    "F8_E5M2": torch.float8_e5m2,
    "F8_E5M2FNUZ": torch.float8_e5m2fnuz,
    "F8_E8M0": torch.float8_e8m0fnu,
    "F16": torch.float16,
    "BF16": torch.bfloat16,
    "F32": torch.float32,
    "F64": torch.float64,
    "C64": torch.complex64,
}


class Stored(NamedTuple):
    """A contiguous tensor in a file."""

    offset: int
    dtype: torch.dtype
    shape: list[int]

    @property
    def length(self) -> int:
        """In bytes."""
        return math.prod(self.shape) * int(self.dtype.itemsize)


class Planner:
    """The part of a planner that DCP uses while it writes. It returns only tensors that can be loaded again."""

    def __init__(self, planner: SavePlanner) -> None:
        self._planner = planner

    def resolve_data(self, item: WriteItem) -> Any:
        data = self._planner.resolve_data(item)
        if not isinstance(data, torch.Tensor):
            return data
        if data.dtype not in TYPES.values():
            raise ValueError(f"cannot save {item.index.fqn} with safetensors, because its type is {data.dtype}; use TORCH_SAVE")
        # The format has only the memory of a tensor, and not the flags that change its sign.
        return data.resolve_conj().resolve_neg()


def header_length(start: bytes) -> int | None:
    """The bytes before the data. `None` if this is not the start of the format."""
    return 8 + int.from_bytes(start[:8], "little") if start[8:] == b"{" else None


def tensors(header: bytes, offset: int) -> dict[str, Stored]:
    """The tensors of a header that is at this offset of its file."""
    entries = json.loads(header[8:])
    entries.pop("__metadata__", None)
    found = {}
    for name, entry in entries.items():
        if entry["dtype"] not in TYPES:
            raise ValueError(f"cannot load {name}, which has the type {entry['dtype']}; use the package safetensors")
        start, end = entry["data_offsets"]
        found[name] = Stored(offset + len(header) + start, TYPES[entry["dtype"]], entry["shape"])
        if min(start, *entry["shape"], 0) < 0 or found[name].length != end - start:
            raise ValueError(f"the checkpoint is damaged: the shape of {name} does not fit its bytes")
    return found
