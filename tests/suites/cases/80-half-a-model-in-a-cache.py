"""A cache removes a model as a whole. Programs take a directory with some of its files for a hit."""

import os
import time

from case import INSIDE, MIB, V, W, fileset, end, put
from suite import until

os.mkdir(os.path.join(W, "cache"))
fileset("set", INSIDE + "/cache", "--cache", "32MiB")
FILES = {"config.json": 1000, "weights/0": 3 * MIB, "weights/1": 3 * MIB, "vocabulary": MIB}
MODELS, FITTING = 10, 4


def look():
    """Checks each model through the other mount. Returns the names in the cache."""
    names = os.listdir(os.path.join(V, "cache"))
    for model in (os.path.join(V, "cache", name) for name in names if name.startswith("model-")):
        missing = [name for name in FILES if not os.path.exists(os.path.join(model, name))]
        # The cache may have removed the whole directory while its files were looked at.
        if missing and os.path.exists(model):
            end(False, f"{os.path.basename(model)} is there without {missing}")
    return names


for n in range(MODELS):  # as uv, TensorFlow Hub and the datasets of Hugging Face do: unpack, then one rename
    unpacked = os.path.join(W, "cache", f"model-{n}.tmp")
    os.makedirs(os.path.join(unpacked, "weights"))
    for name, length in FILES.items():
        put(os.path.join(unpacked, name), b"x" * length)
    os.rename(unpacked, unpacked[:-4])
    look()
    time.sleep(0.1)
until("the cache to keep its limit", lambda: len(look()) <= FITTING, limit=20)
left = sorted(look())
end(left and all(name.startswith("model-") for name in left), f"no model was ever there in part; {left} are left")
