"""A file is renamed, and a new one is made under its name. Other machines must open the new one at once (juicedata/juicefs#6345)."""

import os

from case import V, W, end

path, other = os.path.join(W, "app.log"), os.path.join(V, "app.log")
old = 0
for n in range(20):
    with open(path, "w") as file:
        file.write(f"day {n}")
    open(other).read()
    os.rename(path, f"{path}.{n}")  # as logrotate does
    with open(path, "w") as file:
        file.write(f"day {n + 1}")
    old += open(other).read() != f"day {n + 1}"
    os.unlink(path)
end(old == 0, f"{old} of 20 opens by name got the file that had been renamed away")
