"""Writes a safetensors file with ordinary system calls, and loads it with a reader that was compiled for 3FS.

usage: safetensors.py MOUNT
"""

import ctypes
import json
import os
import random
import sys

import fastsafetensor_3fs_reader as reader

mount = sys.argv[1]
path = os.path.join(mount, "model.safetensors")
tensors = {"small": 1000, "large": 150_000_001, "last": 4096}

header, end = {}, 0
for name, length in tensors.items():
    header[name] = {"dtype": "U8", "shape": [length], "data_offsets": [end, end + length]}
    end += length
header = json.dumps(header).encode()
content = len(header).to_bytes(8, "little") + header + random.Random(1).randbytes(end)
with open(path, "wb") as file:
    file.write(content)

assert reader.get_backend() == "cpp", reader.get_backend()
assert reader.get_hf3fs_lib_path() == os.path.join(os.environ["HF3FS_LIB_DIR"], "libhf3fs_api_shared.so")
loader = reader.ThreeFSFileReader(mount)
found, start, size = loader.read_headers_batch([path])[path]
assert json.loads(found) == json.loads(header)
assert (start, size) == (8 + len(header), len(content))

for name, length in tensors.items():
    offset = start + json.loads(found)[name]["data_offsets"][0]
    memory = ctypes.create_string_buffer(length)
    count = loader.read_chunked(path, ctypes.addressof(memory), offset, length)
    assert count == length, f"{name}: {count} of {length} bytes"
    assert memory.raw == content[offset : offset + length], f"{name} differs"
loader.close()
os.unlink(path)
print(f"capi: fastsafetensor-3fs-reader has loaded {size} bytes")
