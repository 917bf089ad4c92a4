"""A cache removes a model as a whole. Programs take a directory with some of its files for a hit."""

import os
import time

from case import INSIDE, MIB, V, W, admin, end, put
from suite import FACTOR

os.mkdir(os.path.join(W, "cache"))
admin("file", "set-cache", INSIDE + "/cache", "--max-bytes", "32MiB")
FILES = {"config.json": 1000, "weights/0": 3 * MIB, "weights/1": 3 * MIB, "vocabulary": MIB}
for n in range(10):  # as uv, TensorFlow Hub and the datasets of Hugging Face do: unpack, then one rename
    unpacked = os.path.join(W, "cache", f"model-{n}.tmp")
    os.makedirs(os.path.join(unpacked, "weights"))
    for name, length in FILES.items():
        put(os.path.join(unpacked, name), b"x" * length)
    os.rename(unpacked, unpacked[:-4])
    time.sleep(0.1)
time.sleep(3 * FACTOR)
models = [os.path.join(V, "cache", name) for name in os.listdir(os.path.join(V, "cache"))]
left = [sum(os.path.exists(os.path.join(model, name)) for name in FILES) for model in models]
whole = left.count(len(FILES))
end(
    0 < whole == len(left),
    f"{len(left)} directories of models are there: {whole} whole, {len(left) - whole - left.count(0)} with some of their files, {left.count(0)} without any",
)
